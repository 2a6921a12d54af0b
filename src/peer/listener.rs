//! Accepts the connections of other nodes: limits them, authenticates them, and passes them to the [`Server`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::connection::{PeerInfo, PeerStream, Socket, Transport};
use super::server::Server;
use crate::limits::admission::address_key;
use crate::net::accept::accept_all;
use crate::util::networks::permits;

/// Time from an accepted connection to the end of its HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Most handshakes at the same time; more are refused at once. A handshake takes milliseconds and some kilobytes.
const HANDSHAKES_MAX: usize = 256;
/// Most handshakes of one address, so that a single host cannot keep the nodes out.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;
/// Most connections after their handshake. A peer has up to three, or twice that while connections are replaced, and a
/// cluster has a few hundred nodes at most.
const CONNECTIONS_MAX: usize = 1024;
/// Every HTTP/2 connection begins with these bytes (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// First byte of a TLS connection: the type of a handshake record.
const TLS_RECORD: u8 = 22;

/// Serves the peers of a node until it stops. Handshakes run on the present runtime.
pub(crate) fn serve(socket: TcpListener, server: Server) {
    let tasks = server.tasks.clone();
    let listener = Arc::new(Listener {
        server,
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
    });
    let mut handshakes = Handshakes::new();
    tasks.spawn_essential("peer listener", async move {
        let Server { gate, tasks, .. } = &listener.server;
        let take = |stream, remote: SocketAddr| {
            if !permits(&gate.networks, remote.ip()) {
                gate.refuse(remote, "it is not in --peer-networks");
            } else if let Some(guard) = begin_handshake(&mut handshakes, remote.ip()) {
                tasks.spawn(Arc::clone(&listener).admit(stream, remote, guard));
            } else {
                gate.refuse(remote, "there are too many handshakes under way");
            }
        };
        accept_all(socket, gate.router.counters(), &tasks.stop, take).await;
    });
}

struct Listener {
    server: Server,
    /// Has a permit for each connection after its handshake.
    connections: Arc<Semaphore>,
}

impl Listener {
    /// Passes a connection to the server after its handshake.
    async fn admit(self: Arc<Self>, stream: TcpStream, remote: SocketAddr, guard: HandshakeGuard) {
        let gate = &self.server.gate;
        let stream = match timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, remote)).await {
            Ok(Some(stream)) => stream,
            // `handshake` has logged the reason, if there is one.
            Ok(None) => return,
            Err(_) => {
                let limit = HANDSHAKE_TIMEOUT;
                let reason = format!("it has not completed its handshake within {limit:?}");
                return gate.refuse(remote, reason);
            }
        };
        drop(guard);
        match Arc::clone(&self.connections).try_acquire_owned() {
            Ok(permit) => self.server.serve(stream, permit).await,
            Err(_) => gate.refuse(remote, "there are too many connections of peers"),
        }
    }

    /// Authenticates the other end, and reads the HTTP/2 preface. Returns `None` if the other end is not a peer.
    async fn handshake(&self, stream: TcpStream, remote: SocketAddr) -> Option<PeerStream> {
        let gate = &self.server.gate;
        let stream = Transport::Left(stream);
        let (io, admitted) = match &gate.tls {
            None => (Socket::Left(stream), None),
            Some(tls) => {
                let credentials = tls.load_full();
                let acceptor = TlsAcceptor::from(Arc::clone(&credentials.server));
                let accepted = acceptor.accept(stream).await;
                let stream = accepted.map_err(|error| gate.tls_failed(remote, &error));
                let stream = stream.ok()?;
                let admitted = credentials.admit(stream.get_ref().1.peer_certificates());
                let admitted = admitted.map_err(|reason| gate.refuse(remote, reason));
                (Socket::Right(Box::new(stream.into())), Some(admitted.ok()?))
            }
        };
        let info = PeerInfo { remote, admitted };
        let mut stream = PeerStream::new(io, Arc::clone(gate), info);
        // Port scans and health checks close the connection here, which is not worth a warning.
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await.ok()?;
        if preface != *PREFACE {
            let reason = if preface[0] == TLS_RECORD {
                "it speaks TLS: it has a cluster secret or certificates, and this node has neither --cluster-secret-file nor \
             --peer-ca"
            } else {
                "it does not speak HTTP/2"
            };
            gate.refuse(remote, reason);
            return None;
        }
        stream.head = PREFACE;
        Some(stream)
    }
}

/// A guard for a handshake under way. The handshake counts until the guard is dropped.
type HandshakeGuard = Arc<()>;
/// The handshakes under way, each with its address.
type Handshakes = Vec<(IpAddr, HandshakeGuard)>;

/// Counts a new handshake. Returns `None` if too many are under way, in total or from this address.
fn begin_handshake(handshakes: &mut Handshakes, ip: IpAddr) -> Option<HandshakeGuard> {
    // A count of 1 means that only this list still holds the guard, so the handshake has ended.
    handshakes.retain(|(_, guard)| Arc::strong_count(guard) > 1);
    // An IPv6 host has a whole /64 network.
    let ip = address_key(ip);
    let of_address = handshakes.iter().filter(|(other, _)| *other == ip).count();
    if handshakes.len() >= HANDSHAKES_MAX || of_address >= HANDSHAKES_PER_ADDRESS_MAX {
        return None;
    }
    let guard = HandshakeGuard::default();
    handshakes.push((ip, Arc::clone(&guard)));
    Some(guard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_has_a_bounded_number_of_handshakes() {
        let mut handshakes = Handshakes::new();
        let ip = IpAddr::from([10, 0, 0, 1]);
        let mut taken: Vec<_> =
            std::iter::from_fn(|| begin_handshake(&mut handshakes, ip)).collect();
        assert_eq!(taken.len(), HANDSHAKES_PER_ADDRESS_MAX);
        assert!(begin_handshake(&mut handshakes, IpAddr::from([10, 0, 0, 2])).is_some());
        taken.pop();
        assert!(
            begin_handshake(&mut handshakes, ip).is_some(),
            "one place is free again"
        );
        let hosts = (0..u16::MAX).map(|n| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]));
        let of_one: Vec<_> = hosts
            .map_while(|ip| begin_handshake(&mut handshakes, ip))
            .collect();
        assert_eq!(
            of_one.len(),
            HANDSHAKES_PER_ADDRESS_MAX,
            "all addresses are in one /64"
        );
        drop((of_one, taken));
        let _last = begin_handshake(&mut handshakes, ip);
        assert_eq!(
            handshakes.len(),
            1,
            "addresses without a handshake are removed"
        );
    }
}
