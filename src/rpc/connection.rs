//! Connections between nodes, in both directions: plain or encrypted, and then HTTP/2.
//!
//! Links are served by the network threads, and gossip by its own thread. A connection has to be assigned
//! before its first call, so a link begins with the byte [`LINK`].

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::transport::server::Connected;
use tower_service::Service;

use super::{Gate, links};
use crate::accept::accept_all;
use crate::core::admission::customer;
use crate::core::membership::is_in;
use crate::id::NodeId;
use crate::lock::locked;
use crate::tasks::Tasks;
use crate::tls::{Socket, poll_write_parts};
use crate::trust::Admitted;

/// Maximum time for an outgoing connection with its TLS handshake. An attempt would go on after its caller has given up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time until the other host acknowledges bytes of gossip. Other systems than Linux notice a broken path later.
#[cfg(target_os = "linux")]
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Time from an accepted connection to the end of its HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Most handshakes at the same time; more are refused at once. A handshake takes milliseconds and some kilobytes.
const HANDSHAKES_MAX: usize = 256;
/// Most handshakes of one address, so that a single host cannot keep the nodes out.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;
/// Most connections after their handshake. A peer has two, or up to four while connections are replaced, and a
/// cluster has a few hundred nodes at most.
const CONNECTIONS_MAX: usize = 1024;
/// Connections queued for the gRPC server.
const AHEAD: usize = 16;
/// First byte of a link. HTTP/2 follows.
const LINK: u8 = b'L';
/// Every HTTP/2 connection begins with these bytes (RFC 9113, section 3.4).
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// First byte of a TLS connection: the type of a handshake record.
const TLS_RECORD: u8 = 22;

pub(super) struct PeerStream {
    io: Socket,
    gate: Arc<Gate>,
    pub info: PeerInfo,
    /// Bytes that were read during the handshake, returned by the next reads.
    head: &'static [u8],
    /// Completes when the peer's certificate is no longer accepted.
    withdrawn: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Counts the connection against the limit.
    place: Option<OwnedSemaphorePermit>,
}

#[derive(Clone)]
pub(super) struct PeerInfo {
    pub remote: SocketAddr,
    /// `None` if peers are not authenticated.
    pub admitted: Option<Arc<Admitted>>,
}

impl PeerStream {
    fn new(io: Socket, gate: Arc<Gate>, info: PeerInfo) -> Self {
        let admitted = info.admitted.as_ref();
        let withdrawn = admitted.map(|it| Box::pin(it.withdrawn.clone().cancelled_owned()));
        Self {
            io,
            gate,
            info,
            head: &[],
            withdrawn,
            place: None,
        }
    }

    /// Makes the runtime `threads` wait for the bytes of this connection.
    fn move_to(&mut self, threads: &Handle) -> io::Result<()> {
        let stream = match &mut self.io {
            Socket::Left(stream) => stream,
            Socket::Right(stream) => stream.get_mut().0,
        };
        let same = SockRef::from(&*stream).try_clone()?;
        let _inside = threads.enter();
        *stream = TcpStream::from_std(same.into())?;
        Ok(())
    }
}

impl Connected for PeerStream {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.info.clone()
    }
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        let this = self.get_mut();
        if let Some(withdrawn) = &mut this.withdrawn
            && withdrawn.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(ErrorKind::ConnectionAborted.into()));
        }
        if !this.head.is_empty() {
            return Pin::new(&mut this.head).poll_read(cx, buf);
        }
        let polled = Pin::new(&mut this.io).poll_read(cx, buf);
        // In TLS 1.3 a client learns only here that the server refuses its certificate.
        if let Poll::Ready(Err(error)) = &polled
            && let Some(cause) = error.get_ref()
            && cause.is::<rustls::Error>()
        {
            this.gate.tls_failed(this.info.remote, error);
        }
        polled
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        Pin::new(&mut self.get_mut().io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Polled<usize> {
        poll_write_parts(&mut self.get_mut().io, cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

// ---- outgoing -----------------------------------------------------------------------------------

/// Opens the connections to one address.
#[derive(Clone)]
pub(super) struct Connector {
    gate: Arc<Gate>,
    /// Node at the other end of a link, which the certificate must name. `None` for gossip, which accepts any node.
    wanted: Option<NodeId>,
    /// Certificate names of the last peer that answered.
    met: Arc<Mutex<Option<Arc<Admitted>>>>,
}

impl Connector {
    pub fn new(gate: &Arc<Gate>, wanted: Option<NodeId>) -> Self {
        let (gate, met) = (Arc::clone(gate), Arc::default());
        Self { gate, wanted, met }
    }

    /// Returns true if the last peer's certificate names `node`, or if peers use no TLS.
    pub fn has_met(&self, node: &str) -> bool {
        let met = locked(&self.met);
        self.gate.tls.is_none() || met.as_ref().is_some_and(|it| it.names.has(node))
    }

    pub async fn dial(self, uri: &Uri) -> io::Result<PeerStream> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = uri.port_u16().unwrap_or_default();
        let found = tokio::net::lookup_host((host, port)).await?;
        let (inside, outside): (Vec<_>, Vec<_>) =
            found.partition(|address: &SocketAddr| is_in(&self.gate.networks, address.ip()));
        if inside.is_empty()
            && let Some(outside) = outside.first()
        {
            let reason = "it is not in --peer-networks, and not called";
            self.gate.refuse(outside, reason);
            return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
        }
        let stream = TcpStream::connect(inside.as_slice()).await?;
        // Small batches are sent at once.
        stream.set_nodelay(true)?;
        #[cfg(target_os = "linux")]
        if self.wanted.is_none() {
            SockRef::from(&stream).set_tcp_user_timeout(Some(SILENCE_MAX))?;
        }
        let remote = stream.peer_addr()?;
        let (io, admitted) = match &self.gate.tls {
            None => (Socket::Left(stream), None),
            Some(tls) => {
                let credentials = tls.load_full();
                // TLS needs a name here. It is neither sent nor verified: certificates name node ids, not addresses.
                let name = ServerName::IpAddress(remote.ip().into());
                let connector = TlsConnector::from(Arc::clone(&credentials.client));
                let connected = connector.connect(name, stream).await;
                let stream = connected.map_err(|error| self.gate.tls_failed(remote, &error))?;
                let admitted = credentials.admit(stream.get_ref().1.peer_certificates());
                let admitted = admitted
                    .map_err(|reason| io::Error::new(ErrorKind::PermissionDenied, reason))?;
                let names = &admitted.names;
                if let Some(wanted) = &self.wanted
                    && !names.has(wanted.as_str())
                {
                    let reason = format!("its certificate is for {names}, and {wanted} was called");
                    self.gate.refuse(remote, &reason);
                    return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
                }
                *locked(&self.met) = Some(Arc::clone(&admitted));
                (Socket::Right(Box::new(stream.into())), Some(admitted))
            }
        };
        let info = PeerInfo { remote, admitted };
        let mut stream = PeerStream::new(io, self.gate, info);
        if self.wanted.is_some() {
            stream.write_u8(LINK).await?;
        }
        Ok(stream)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<PeerStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<PeerStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        let dialling = async move { connector.dial(&uri).await.map(TokioIo::new) };
        Box::pin(async move { timeout(CONNECT_TIMEOUT, dialling).await? })
    }
}

// ---- incoming -----------------------------------------------------------------------------------

/// Accepts connections until the node stops, on the present runtime. Answers links on the runtime `network`, and returns
/// all other connections, which belong to `gossip`.
pub(super) fn accept(
    gate: Arc<Gate>,
    listener: TcpListener,
    [network, gossip]: [&Handle; 2],
    tasks: &Tasks,
) -> mpsc::Receiver<io::Result<PeerStream>> {
    let (others, incoming) = mpsc::channel(AHEAD);
    let door = Arc::new(Door {
        gate,
        network: network.clone(),
        gossip: gossip.clone(),
        others,
        tasks: tasks.clone(),
        connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
    });
    let mut turns = Turns::new();
    tasks.spawn_essential("peer listener", async move {
        let gate = &door.gate;
        let take = |stream, remote: SocketAddr| {
            if !is_in(&gate.networks, remote.ip()) {
                gate.refuse(remote, "it is not in --peer-networks");
            } else if let Some(turn) = take_turn(&mut turns, remote.ip()) {
                door.tasks
                    .spawn(Arc::clone(&door).pass(stream, remote, turn));
            } else {
                gate.refuse(remote, "there are too many handshakes under way");
            }
        };
        accept_all(listener, gate.dispatch.counters(), &door.tasks.stop, take).await;
    });
    incoming
}

struct Door {
    gate: Arc<Gate>,
    network: Handle,
    gossip: Handle,
    others: mpsc::Sender<io::Result<PeerStream>>,
    tasks: Tasks,
    connections: Arc<Semaphore>,
}

impl Door {
    /// Passes a connection on after its handshake.
    async fn pass(self: Arc<Self>, stream: TcpStream, remote: SocketAddr, turn: Turn) {
        let shaking = timeout(HANDSHAKE_TIMEOUT, self.shake(stream, remote));
        let (mut stream, is_link) = match shaking.await {
            Ok(Some(shaken)) => shaken,
            // `shake` has logged the reason, if there is one.
            Ok(None) => return,
            Err(_) => {
                let limit = HANDSHAKE_TIMEOUT;
                let reason = format!("it has not completed its handshake within {limit:?}");
                return self.gate.refuse(remote, reason);
            }
        };
        drop(turn);
        stream.place = Arc::clone(&self.connections).try_acquire_owned().ok();
        if stream.place.is_none() {
            let reason = "there are too many connections of peers";
            return self.gate.refuse(remote, reason);
        }
        let runtime = if is_link { &self.network } else { &self.gossip };
        if let Err(error) = stream.move_to(runtime) {
            self.gate.refuse(remote, error);
        } else if is_link {
            let _inside = runtime.enter();
            (self.tasks).spawn_essential("link", links::answer(Arc::clone(&self.gate), stream));
        } else {
            // Fails only if the node stops.
            let _ = self.others.send(Ok(stream)).await;
        }
    }

    /// Authenticates the other end, and reads the HTTP/2 preface. Returns the connection and whether it is a link, or
    /// `None` if the other end is not a peer.
    async fn shake(&self, stream: TcpStream, remote: SocketAddr) -> Option<(PeerStream, bool)> {
        let gate = &self.gate;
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
        let mut first = stream.read_u8().await.ok()?;
        let is_link = first == LINK;
        if is_link {
            first = stream.read_u8().await.ok()?;
        }
        let mut preface = [first; PREFACE.len()];
        stream.read_exact(&mut preface[1..]).await.ok()?;
        if preface != *PREFACE {
            let reason = if first == TLS_RECORD {
                "it speaks TLS: it has a cluster secret or certificates, and this node has neither --cluster-secret-file nor \
             --peer-ca"
            } else {
                "it does not speak HTTP/2"
            };
            gate.refuse(remote, reason);
            return None;
        }
        stream.head = PREFACE;
        Some((stream, is_link))
    }
}

/// A handshake under way, until this is dropped.
type Turn = Arc<()>;
/// The handshakes under way, each with its address.
type Turns = Vec<(IpAddr, Turn)>;

/// Returns `None` if there are too many handshakes, or too many of this address.
fn take_turn(turns: &mut Turns, ip: IpAddr) -> Option<Turn> {
    turns.retain(|(_, turn)| Arc::strong_count(turn) > 1);
    // An IPv6 host has a whole /64 network.
    let ip = customer(ip);
    let of_address = turns.iter().filter(|(other, _)| *other == ip).count();
    if turns.len() >= HANDSHAKES_MAX || of_address >= HANDSHAKES_PER_ADDRESS_MAX {
        return None;
    }
    let turn = Turn::default();
    turns.push((ip, Arc::clone(&turn)));
    Some(turn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_has_a_bounded_number_of_handshakes() {
        let mut turns = Turns::new();
        let ip = IpAddr::from([10, 0, 0, 1]);
        let mut taken: Vec<_> = std::iter::from_fn(|| take_turn(&mut turns, ip)).collect();
        assert_eq!(taken.len(), HANDSHAKES_PER_ADDRESS_MAX);
        assert!(take_turn(&mut turns, IpAddr::from([10, 0, 0, 2])).is_some());
        taken.pop();
        assert!(
            take_turn(&mut turns, ip).is_some(),
            "one place is free again"
        );
        let hosts = (0..u16::MAX).map(|n| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]));
        let of_one: Vec<_> = hosts.map_while(|ip| take_turn(&mut turns, ip)).collect();
        assert_eq!(
            of_one.len(),
            HANDSHAKES_PER_ADDRESS_MAX,
            "all addresses are in one /64"
        );
        drop((of_one, taken));
        let _last = take_turn(&mut turns, ip);
        assert_eq!(turns.len(), 1, "addresses without a handshake are removed");
    }
}
