//! Binds the addresses of a node, and says where others reach them.

use std::io;
use std::net::SocketAddr;

use ringpost_base::config::Config;
use ringpost_base::id::NodeId;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime;

use super::error::StartError;

/// Most connections that wait to be accepted, if the system allows so many. A client that finds the queue full waits a
/// second for its next try, and after a failure thousands connect at once.
const BACKLOG: u32 = 4096;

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
    /// Returns the advertised addresses, or else those to which the listeners are bound.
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

/// Returns the address at which clients reach a listener. A wildcard address is replaced by the host of `peer`
/// (`host:port`), because each member needs a URL that leads to it, even if `--redirect never` sends no client there.
fn reached_at(at: SocketAddr, peer: &str) -> String {
    match peer.rsplit_once(':') {
        Some((host, _)) if at.ip().is_unspecified() => format!("{host}:{}", at.port()),
        _ => at.to_string(),
    }
}

/// A socket that is bound but not listening yet, so that the system still refuses connections to it.
///
/// A node binds its addresses before it reads its disk, so that a wrong one fails the start at once. It listens only afterwards.
/// Otherwise a client would wait in the queue for that whole time, although other nodes could serve it.
#[derive(Debug)]
pub(super) struct BoundSocket {
    /// The name of the setting.
    key: &'static str,
    /// With the port that the system has chosen, if the setting has port 0.
    pub address: SocketAddr,
    socket: TcpSocket,
}

impl BoundSocket {
    /// Binds the address of a setting.
    pub fn new(key: &'static str, address: SocketAddr) -> Result<Self, StartError> {
        let bind = || {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            // The connections of the previous process may still be closing. On Windows this option would take a port that is in use.
            socket.set_reuseaddr(cfg!(unix))?;
            socket.bind(address)?;
            Ok(Self {
                key,
                address: socket.local_addr()?,
                socket,
            })
        };
        bind().map_err(failure(key, address))
    }

    /// Begins to take connections, which this runtime serves. Fails if another process has begun to listen there meanwhile.
    pub fn listen(self, runtime: &runtime::Handle) -> Result<TcpListener, StartError> {
        let _inside = runtime.enter();
        self.socket
            .listen(BACKLOG)
            .map_err(failure(self.key, self.address))
    }
}

fn failure(key: &'static str, address: SocketAddr) -> impl FnOnce(io::Error) -> StartError {
    move |error| StartError::Bind {
        key,
        address,
        error,
    }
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

    // Other systems do not answer at all.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_client_is_rejected_at_once_until_the_node_listens() {
        let bound = BoundSocket::new("listen", "127.0.0.1:0".parse().unwrap()).unwrap();
        let error = std::net::TcpStream::connect(bound.address).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn hundreds_of_clients_can_connect_at_once() {
        let runtime = runtime::Runtime::new().unwrap();
        let bound = BoundSocket::new("listen", "127.0.0.1:0".parse().unwrap()).unwrap();
        let address = bound.address;
        // Nobody accepts.
        let _listener = bound.listen(runtime.handle()).unwrap();
        let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
        let system_max = system_max.map_or(128, |text| text.trim().parse().unwrap());
        let connect =
            |_| std::net::TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Result<Vec<_>, _> = (0..system_max.min(500)).map(connect).collect();
        clients.unwrap();
    }
}
