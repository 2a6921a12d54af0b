//! The socket of a connection between nodes, plain or encrypted, direct or through a tunnel, and the connector that opens one.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper_util::rt::TokioIo;
use ringpost_base::id::NodeId;
use ringpost_base::tls::poll_write_parts;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::permits;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tower_service::Service;

use super::PeerGate;
use super::silence::WatchedSocket;
use crate::credentials::Admitted;

/// Maximum time to open a connection, including its TLS handshake. Without it an
/// attempt would go on after its caller has given up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// `TCP_USER_TIMEOUT` for gossip: the maximum time until the other host
/// acknowledges sent bytes. Other systems than Linux notice a broken path later.
#[cfg(target_os = "linux")]
const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// What carries the bytes of a connection: TCP (`Left`), or this node's end of a tunnel (`Right`).
pub(super) type Transport = Either<TcpStream, DuplexStream>;
/// A connection: plain (`Left`), or with TLS (`Right`).
pub(super) type Socket = Either<Transport, Box<TlsStream<Transport>>>;

/// A connection to or from another node, after the TLS handshake if there is one.
pub(super) struct PeerStream {
    io: WatchedSocket<Socket>,
    gate: Arc<PeerGate>,
    pub info: PeerInfo,
    /// Bytes that the listener has already read, the HTTP/2 preface. The next reads return them first.
    pub head: &'static [u8],
    /// Completes when the peer's certificate is no longer accepted.
    withdrawn: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// Receives the runtime that the connection is to move to; see [`Self::movable`].
    destination: Option<oneshot::Receiver<Handle>>,
}

/// What is known about the other end of a connection.
#[derive(Clone)]
pub(super) struct PeerInfo {
    pub remote: SocketAddr,
    /// `None` if peers are not authenticated.
    pub admitted: Option<Arc<Admitted>>,
}

impl PeerStream {
    /// Wraps a socket. Reads and writes fail as soon as the certificate in `info` is no longer accepted, or the peer is silent.
    pub fn new(io: Socket, gate: Arc<PeerGate>, info: PeerInfo) -> Self {
        let admitted = info.admitted.as_ref();
        let withdrawn =
            admitted.map(|admitted| Box::pin(admitted.withdrawn.clone().cancelled_owned()));
        Self {
            io: WatchedSocket::new(io),
            gate,
            info,
            head: &[],
            withdrawn,
            destination: None,
        }
    }

    /// Returns a sender with which to move the socket to another runtime, even after hyper has taken this stream. Without
    /// the move, the first runtime would keep polling the socket, and would have to wake the second one for each read.
    pub fn movable(&mut self) -> oneshot::Sender<Handle> {
        let (mover, destination) = oneshot::channel();
        self.destination = Some(destination);
        mover
    }

    /// Returns the socket, after moving it if that was asked for. Fails if the peer's certificate is withdrawn.
    fn socket(&mut self, cx: &mut Context<'_>) -> io::Result<&mut WatchedSocket<Socket>> {
        if let Some(withdrawn) = &mut self.withdrawn
            && withdrawn.as_mut().poll(cx).is_ready()
        {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        if let Some(Ok(runtime)) = self.destination.as_mut().map(oneshot::Receiver::try_recv) {
            self.destination = None;
            let transport = match self.io.get_mut() {
                Socket::Left(stream) => stream,
                Socket::Right(stream) => stream.get_mut().0,
            };
            let _inside = runtime.enter();
            // Tokio registers a socket with the runtime in which it is created. So replace it
            // by a duplicate that is created in the new one.
            if let Transport::Left(stream) = transport {
                let same = SockRef::from(&*stream).try_clone()?;
                *stream = TcpStream::from_std(same.into())?;
            }
            self.io.restart();
        }
        Ok(&mut self.io)
    }
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncRead for PeerStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        let this = self.get_mut();
        if !this.head.is_empty() {
            return Pin::new(&mut this.head).poll_read(cx, buf);
        }
        let polled = Pin::new(this.socket(cx)?).poll_read(cx, buf);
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
        Pin::new(self.get_mut().socket(cx)?).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Polled<usize> {
        poll_write_parts(self.get_mut().socket(cx)?, cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(self.get_mut().socket(cx)?).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(self.get_mut().socket(cx)?).poll_shutdown(cx)
    }
}

/// Opens the connections to one address.
#[derive(Clone)]
pub(super) struct Connector {
    gate: Arc<PeerGate>,
    /// Node at the other end of a link, which the certificate must name. `None` for gossip, which accepts any node.
    wanted: Option<NodeId>,
    /// The certificate of the last peer that answered.
    last_peer: Arc<Mutex<Option<Arc<Admitted>>>>,
    source: TransportSource,
}

/// How a [`Connector`] gets its [`Transport`].
#[derive(Clone)]
enum TransportSource {
    /// By TCP, with this time for its handshake.
    Tcp(Duration),
    /// From a tunnel, which serves one connection.
    Tunnel(Arc<Mutex<Option<DuplexStream>>>),
}

/// Connects to `host:port`, unless it is outside `--peer-networks`. `limit` is the time for the TCP handshake.
pub(super) async fn connect_tcp(
    gate: &PeerGate,
    address: &str,
    limit: Duration,
) -> io::Result<TcpStream> {
    let found = tokio::net::lookup_host(address).await?;
    let (inside, outside): (Vec<_>, Vec<_>) =
        found.partition(|address: &SocketAddr| permits(&gate.networks, address.ip()));
    if inside.is_empty()
        && let Some(outside) = outside.first()
    {
        let reason = "it is not in --peer-networks, and not called";
        gate.reject(outside, reason);
        return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
    }
    let stream = timeout(limit, TcpStream::connect(inside.as_slice())).await??;
    // Small batches are sent at once.
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Connector {
    /// Creates a connector for a link to the node `wanted`, or with `None` for gossip.
    pub fn new(gate: &Arc<PeerGate>, wanted: Option<NodeId>) -> Self {
        Self {
            gate: Arc::clone(gate),
            wanted,
            last_peer: Arc::default(),
            source: TransportSource::Tcp(CONNECT_TIMEOUT),
        }
    }

    /// Limits the time for the TCP handshake.
    pub fn with_tcp_timeout(self, limit: Duration) -> Self {
        let source = TransportSource::Tcp(limit);
        Self { source, ..self }
    }

    /// Makes the connector use a tunnel in place of TCP. It can then connect only once.
    pub fn through(self, tunnel: DuplexStream) -> Self {
        let source = TransportSource::Tunnel(Arc::new(Mutex::new(Some(tunnel))));
        Self { source, ..self }
    }

    /// Returns true if the last peer's certificate names `node`, or if peers use no TLS.
    pub fn is_certified_as(&self, node: &str) -> bool {
        let last_peer = locked(&self.last_peer);
        self.gate.tls.is_none()
            || last_peer
                .as_ref()
                .is_some_and(|admitted| admitted.names.has(node))
    }

    /// Returns the transport to `host:port`, and the address at its other end.
    async fn transport(&self, address: &str) -> io::Result<(Transport, SocketAddr)> {
        match &self.source {
            TransportSource::Tcp(limit) => {
                let stream = connect_tcp(&self.gate, address, *limit).await?;
                #[cfg(target_os = "linux")]
                if self.wanted.is_none() {
                    SockRef::from(&stream).set_tcp_user_timeout(Some(SILENCE_MAX))?;
                }
                let remote = stream.peer_addr()?;
                Ok((Transport::Left(stream), remote))
            }
            TransportSource::Tunnel(tunnel) => {
                let tunnel = locked(tunnel).take().ok_or(ErrorKind::NotConnected)?;
                // The relay resolves host names, so this node may not know the IP address. It is needed only for the log.
                let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
                Ok((Transport::Right(tunnel), address.parse().unwrap_or(unknown)))
            }
        }
    }

    async fn dial(self, uri: &Uri) -> io::Result<PeerStream> {
        let address = uri.authority().map_or("", |authority| authority.as_str());
        let (stream, remote) = self.transport(address).await?;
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
                    self.gate.reject(remote, &reason);
                    return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
                }
                *locked(&self.last_peer) = Some(Arc::clone(&admitted));
                (Socket::Right(Box::new(stream.into())), Some(admitted))
            }
        };
        let info = PeerInfo { remote, admitted };
        Ok(PeerStream::new(io, self.gate, info))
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
