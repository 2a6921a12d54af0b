//! A TCP proxy that can drop its connections on demand. With several nodes, it acts as a load
//! balancer.

use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The response when no node is reachable.
const BAD_GATEWAY: &[u8] = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n";

/// Forwards connections to nodes.
pub struct Proxy {
    address: String,
    cuts: watch::Sender<u32>,
}

impl Proxy {
    /// Starts a proxy for the node at the given URL.
    pub async fn start(node: &str) -> Self {
        Self::load_balancer(&[node.to_owned()]).await
    }

    /// Starts a round-robin load balancer for the nodes at the given URLs.
    pub async fn load_balancer(nodes: &[String]) -> Self {
        let nodes = nodes.iter().map(|node| node.strip_prefix("ws://").unwrap());
        let mut nodes: Vec<_> = nodes.map(str::to_owned).collect();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let cuts = watch::Sender::new(0);
        let source = cuts.clone();
        tokio::spawn(async move {
            loop {
                let (mut client, _) = listener.accept().await.unwrap();
                nodes.rotate_left(1);
                let nodes = nodes.clone();
                let mut cut = source.subscribe();
                tokio::spawn(async move {
                    let Some(mut node) = connect_to_any(&nodes).await else {
                        let _ = client.write_all(BAD_GATEWAY).await;
                        return;
                    };
                    // Cutting the connection discards any bytes in transit.
                    tokio::select! {
                        _ = copy_bidirectional(&mut client, &mut node) => {}
                        _ = cut.changed() => {}
                    }
                });
            }
        });
        Self { address, cuts }
    }

    pub fn url(&self) -> String {
        format!("ws://{}", self.address)
    }

    /// Drops all current connections. New ones are still accepted.
    pub fn cut(&self) {
        self.cuts.send_modify(|cuts| *cuts += 1);
    }
}

/// Connects to the first reachable node.
async fn connect_to_any(nodes: &[String]) -> Option<TcpStream> {
    for node in nodes {
        if let Ok(stream) = TcpStream::connect(node).await {
            return Some(stream);
        }
    }
    None
}
