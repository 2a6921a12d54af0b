//! Binds the addresses of a node, and says where others reach them.

use std::net::SocketAddr;

use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::runtime;

use super::error::StartError;
use crate::config::Config;
use crate::id::NodeId;

/// Most connections that wait to be accepted, if the system allows so many. A client that finds the queue full waits a
/// second for its next try, and after a failure thousands connect at once.
const BACKLOG: i32 = 4096;

/// The addresses of a running node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    /// The node's id.
    pub id: NodeId,
    /// URL for clients.
    pub url: String,
    /// `host:port` for other nodes.
    pub peer: String,
    /// `host:port` for operators.
    pub admin: String,
}

impl Ready {
    /// Returns the advertised addresses, or those that the listeners have got.
    pub(super) fn new(
        config: &Config,
        client: SocketAddr,
        peer: SocketAddr,
        admin: SocketAddr,
    ) -> Self {
        let advertised = config.advertise_peer.clone();
        let peer = advertised.unwrap_or_else(|| peer.to_string());
        let scheme = config.tls_cert.as_ref().map_or("ws", |_| "wss");
        let url = config.advertise_url.clone();
        let url = url.unwrap_or_else(|| format!("{scheme}://{}", reached_at(client, &peer)));
        Self {
            id: config.id.clone(),
            url,
            peer,
            admin: admin.to_string(),
        }
    }
}

/// Returns the address where clients reach a listener. A wildcard gets the host of `peer`, `host:port`: with
/// `--redirect never` no client is sent there, but members need a URL that leads to this node.
fn reached_at(at: SocketAddr, peer: &str) -> String {
    match peer.rsplit_once(':') {
        Some((host, _)) if at.ip().is_unspecified() => format!("{host}:{}", at.port()),
        _ => at.to_string(),
    }
}

/// Binds the address of a setting. The listener belongs to the runtime in which it is created.
pub(super) async fn bind(
    key: &'static str,
    address: SocketAddr,
    runtime: &runtime::Handle,
) -> Result<(TcpListener, SocketAddr), StartError> {
    let binding = runtime.spawn(async move {
        let listener = TcpListener::bind(address).await?;
        // Only changes the length of the queue.
        SockRef::from(&listener).listen(BACKLOG)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    });
    let bound = binding.await.unwrap_or_else(|error| Err(error.into()));
    bound.map_err(|error| StartError::Bind {
        key,
        address,
        error,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_wildcard_address_is_reported_with_the_host_of_the_peer_address() {
        for (at, peer, reached) in [
            ("10.0.0.1:7001", "n1:7101", "10.0.0.1:7001"),
            ("0.0.0.0:7001", "n1.example:7101", "n1.example:7001"),
            ("[::]:7001", "[fd00::1]:7101", "[fd00::1]:7001"),
        ] {
            assert_eq!(reached_at(at.parse().unwrap(), peer), reached);
        }
    }

    #[test]
    fn hundreds_of_clients_can_connect_at_once() {
        let runtime = runtime::Runtime::new().unwrap();
        let address = "127.0.0.1:0".parse().unwrap();
        let binding = bind("listen", address, runtime.handle());
        // Nobody accepts.
        let (_listener, address) = runtime.block_on(binding).unwrap();
        let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
        let system_max = system_max.map_or(128, |text| text.trim().parse().unwrap());
        let connect =
            |_| std::net::TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Result<Vec<_>, _> = (0..system_max.min(500)).map(connect).collect();
        clients.unwrap();
    }
}
