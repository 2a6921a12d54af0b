//! A proxy whose connections can be cut. In front of several nodes, it is a load balancer.

use tokio::io::{AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The load balancer's response if no node is available.
const NO_NODE: &[u8] = b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n";

/// Forwards connections to nodes.
pub struct Proxy {
    address: String,
    cuts: watch::Sender<u32>,
}

impl Proxy {
    /// Starts a proxy in front of the node at this URL.
    pub async fn start(node: &str) -> Self {
        Self::among(&[node.to_owned()]).await
    }

    /// Starts a proxy in front of the nodes at these URLs. Each connection goes to the next node.
    pub async fn among(nodes: &[String]) -> Self {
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
                let (nodes, mut cut) = (nodes.clone(), source.subscribe());
                tokio::spawn(async move {
                    let Some(mut node) = first_of(&nodes).await else {
                        let _ = client.write_all(NO_NODE).await;
                        return;
                    };
                    // A cut loses the bytes that are in transit.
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

    /// Ends all current connections. New ones are still accepted.
    pub fn cut(&self) {
        self.cuts.send_modify(|cuts| *cuts += 1);
    }
}

/// Connects to the first node that accepts.
async fn first_of(nodes: &[String]) -> Option<TcpStream> {
    for node in nodes {
        if let Ok(stream) = TcpStream::connect(node).await {
            return Some(stream);
        }
    }
    None
}
