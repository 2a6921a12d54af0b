//! Binds a node's listeners, and determines the addresses that it advertises.

use std::io;
use std::net::SocketAddr;

use ringpost_base::config::NodeConfig;
use ringpost_base::id::NodeId;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime;

/// Listen backlog, subject to the system limit. It is large because thousands of clients reconnect
/// together after a node fails, and a client that finds the backlog full waits a second before it
/// retries.
const BACKLOG: u32 = 4096;

/// The ID and addresses of a running node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ready {
    /// The node's ID.
    pub id: NodeId,
    /// The base URL that clients connect to.
    pub url: String,
    /// The `host:port` that other nodes connect to.
    pub peer: String,
    /// The `host:port` of the admin listener.
    pub admin: String,
}

impl Ready {
    /// Uses the advertised addresses from `config` where set, and the bound addresses otherwise.
    #[doc(hidden)]
    pub fn new(
        id: NodeId,
        config: &NodeConfig,
        client: SocketAddr,
        peer: SocketAddr,
        admin: SocketAddr,
    ) -> Self {
        let peer = config
            .advertise_peer
            .clone()
            .unwrap_or_else(|| peer.to_string());
        let scheme = if config.tls_cert.is_some() {
            "wss"
        } else {
            "ws"
        };
        let url = config
            .advertise_url
            .clone()
            .unwrap_or_else(|| format!("{scheme}://{}", reachable_address(client, &peer)));
        Self {
            id,
            url,
            peer,
            admin: admin.to_string(),
        }
    }
}

/// Returns the address that clients can use to reach a listener bound to `bound`.
///
/// A wildcard address is replaced with the host part of `peer` (`host:port`). Every member needs a
/// URL that resolves to it, even if no client is ever sent there.
fn reachable_address(bound: SocketAddr, peer: &str) -> String {
    match peer.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        _ => bound.to_string(),
    }
}

/// A socket that is bound but not yet listening, so connection attempts still fail immediately.
///
/// A node binds its sockets before it loads its state, so that a bad address fails startup
/// right away. It listens only once loading is done. Otherwise clients would sit in the backlog for
/// the whole time, when another node could have served them.
#[derive(Debug)]
pub struct BoundSocket {
    /// The name of the setting that specifies the address, for error messages.
    key: &'static str,
    /// The bound address, including the assigned port if the setting specified port 0.
    pub address: SocketAddr,
    socket: TcpSocket,
}

impl BoundSocket {
    /// Binds `address`, which comes from the setting named `key`.
    pub fn new(key: &'static str, address: SocketAddr) -> Result<Self, BindError> {
        let bind = || {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => {
                    let socket = TcpSocket::new_v6()?;
                    // `[::]` covers both families, whatever the system's default is.
                    socket2::SockRef::from(&socket).set_only_v6(false)?;
                    socket
                }
            };
            // The previous process may have left connections in `TIME_WAIT`. On Windows, this
            // option would instead allow binding a port that is in use.
            socket.set_reuseaddr(cfg!(unix))?;
            socket.bind(address)?;
            Ok(Self {
                key,
                address: socket.local_addr()?,
                socket,
            })
        };
        bind().map_err(bind_error(key, address))
    }

    /// Starts listening, and registers the socket with `runtime`. Fails if another process has
    /// started listening on the address since it was bound.
    pub fn listen(self, runtime: &runtime::Handle) -> Result<TcpListener, BindError> {
        let _guard = runtime.enter();
        self.socket
            .listen(BACKLOG)
            .map_err(bind_error(self.key, self.address))
    }
}

/// A failure to listen on `address`, which comes from the setting named `key`.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} (--{key}): {error}{}", bind_hint(.error))]
pub struct BindError {
    pub key: &'static str,
    pub address: SocketAddr,
    pub error: io::Error,
}

fn bind_error(key: &'static str, address: SocketAddr) -> impl FnOnce(io::Error) -> BindError {
    move |error| BindError {
        key,
        address,
        error,
    }
}

/// Returns a hint to append to the message of a bind error.
pub fn bind_hint(error: &io::Error) -> &'static str {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable, PermissionDenied};
    match error.kind() {
        AddrInUse => "; another process is using this port: stop it, or choose another port",
        AddrNotAvailable => "; this machine does not have this address",
        PermissionDenied => "; choose a port above 1023, or grant CAP_NET_BIND_SERVICE",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn wildcard_address_uses_the_peer_host() {
        for (bound, peer, expected) in [
            ("10.0.0.1:7001", "n1:7101", "10.0.0.1:7001"),
            ("0.0.0.0:7001", "n1.example:7101", "n1.example:7001"),
            ("[::]:7001", "[fd00::1]:7101", "[fd00::1]:7001"),
        ] {
            assert_eq!(reachable_address(bound.parse().unwrap(), peer), expected);
        }
    }

    // Other systems do not respond to the connection attempt at all.
    #[cfg(target_os = "linux")]
    #[test]
    fn connecting_fails_immediately_before_listen() {
        let bound = BoundSocket::new("listen", "127.0.0.1:0".parse().unwrap()).unwrap();
        let error = std::net::TcpStream::connect(bound.address).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn backlog_holds_hundreds_of_connections() {
        let runtime = runtime::Runtime::new().unwrap();
        let bound = BoundSocket::new("listen", "127.0.0.1:0".parse().unwrap()).unwrap();
        let address = bound.address;
        // Nothing accepts from this listener, so every connection stays in the backlog.
        let _listener = bound.listen(runtime.handle()).unwrap();
        let system_max = std::fs::read_to_string("/proc/sys/net/core/somaxconn");
        let system_max = system_max.map_or(128, |text| text.trim().parse().unwrap());
        let connect =
            |_| std::net::TcpStream::connect_timeout(&address, Duration::from_millis(900));
        let clients: Result<Vec<_>, _> = (0..system_max.min(500)).map(connect).collect();
        clients.unwrap();
    }
}
