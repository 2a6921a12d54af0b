//! Sockets between nodes, and the connector that opens them.
//!
//! A connection runs over TCP or through a tunnel, in either case with or without TLS.
//! [`PeerStream`] hides these differences from hyper.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::Uri;
use hyper_util::rt::TokioIo;
use ringpost_base::id::NodeId;
use ringpost_base::tls::poll_write_parts;
use ringpost_base::util::lock::locked;
use ringpost_base::util::networks::permits;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::either::Either;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tower_service::Service;

use super::keepalive::{Activity, enable_tcp_keepalive};
use super::{PeerGate, Purpose};
use crate::credentials::{AuthenticatedPeer, server_name};
use crate::runtime::local_ports;

/// Timeout for opening a connection, including the TLS handshake. Without it, an attempt could
/// outlive the request that started it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one of a name's addresses has to respond, before the next is tried as well.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// `TCP_USER_TIMEOUT` for gossip connections: how long sent bytes may remain unacknowledged. The
/// option is set only on Linux, so other systems take longer to detect a broken path.
#[cfg(target_os = "linux")]
const GOSSIP_USER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The underlying byte stream: a TCP socket (`Left`) or the local end of a tunnel (`Right`).
pub(super) type Transport = Either<TcpStream, DuplexStream>;
/// A [`Transport`], either in plaintext (`Left`) or wrapped in TLS (`Right`).
pub(super) type Socket = Either<Transport, Box<TlsStream<Transport>>>;

/// An incoming or outgoing peer connection that has completed its TLS handshake, if any.
pub struct PeerStream {
    io: Socket,
    pub activity: Activity,
    gate: Arc<PeerGate>,
    pub(super) info: PeerInfo,
    /// The HTTP/2 preface, which the listener has already consumed. Reads return these bytes first.
    pub head: &'static [u8],
    /// Completes when the peer's certificate is no longer trusted.
    revoked: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// See [`Self::movable`].
    destination: Option<oneshot::Receiver<Purpose>>,
}

/// The address and identity of a connection's remote end.
#[derive(Clone)]
pub(super) struct PeerInfo {
    pub remote: SocketAddr,
    /// The peer's verified identity, or `None` if TLS between nodes is disabled.
    pub admitted: Option<Arc<AuthenticatedPeer>>,
}

impl PeerStream {
    /// Wraps a socket. Reads and writes fail once the certificate in `info` is no longer trusted.
    pub(super) fn new(io: Socket, gate: Arc<PeerGate>, info: PeerInfo) -> Self {
        let admitted = info.admitted.as_ref();
        // Polling a token takes its lock, so give each connection its own.
        let revoked = admitted.map(|peer| Box::pin(peer.revoked.child_token().cancelled_owned()));
        Self {
            io,
            activity: Activity::default(),
            gate,
            info,
            head: &[],
            revoked,
            destination: None,
        }
    }

    /// Returns the TCP socket, or `None` if the connection runs through a tunnel.
    pub fn tcp(&self) -> Option<&TcpStream> {
        let transport = match &self.io {
            Socket::Left(transport) => transport,
            Socket::Right(stream) => stream.get_ref().0,
        };
        match transport {
            Transport::Left(stream) => Some(stream),
            Transport::Right(_) => None,
        }
    }

    /// Returns a sender that moves the socket to another runtime, even after hyper has taken
    /// ownership of this stream.
    ///
    /// Without the move, the original runtime would keep polling the socket and would have to wake
    /// the new runtime for every read.
    pub fn movable(&mut self) -> oneshot::Sender<Purpose> {
        let (mover, destination) = oneshot::channel();
        self.destination = Some(destination);
        mover
    }

    /// Returns the socket, first moving it to another runtime if that was requested. Fails if the
    /// peer's certificate is no longer trusted.
    fn socket(&mut self, cx: &mut Context<'_>) -> io::Result<&mut Socket> {
        if let Some(revoked) = &mut self.revoked
            && revoked.as_mut().poll(cx).is_ready()
        {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        if let Some(Ok(destination)) = self.destination.as_mut().map(oneshot::Receiver::try_recv) {
            self.destination = None;
            let transport = match &mut self.io {
                Socket::Left(stream) => stream,
                Socket::Right(stream) => stream.get_mut().0,
            };
            let _guard = destination.runtime.enter();
            // Tokio binds a socket to the runtime in which it was created, so replace it with a
            // duplicate created in the new runtime.
            if let Transport::Left(stream) = transport {
                let duplicate = SockRef::from(&*stream).try_clone()?;
                *stream = TcpStream::from_std(duplicate.into())?;
                if destination.is_link {
                    enable_tcp_keepalive(stream)?;
                }
            }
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
        if polled.is_ready() {
            this.activity.record();
        }
        // In TLS 1.3, the client only finds out that the server rejected its certificate when it
        // reads.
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

/// Opens connections to a single peer address.
#[derive(Clone)]
pub struct Connector {
    gate: Arc<PeerGate>,
    /// The node that the peer's certificate must identify. `None` for gossip, which accepts any
    /// node.
    expected_node: Option<NodeId>,
    /// The verified identity from the most recent TLS handshake.
    last_peer: Arc<Mutex<Option<Arc<AuthenticatedPeer>>>>,
    source: TransportSource,
    /// Set if the connection carries a link.
    link_activity: Option<Activity>,
}

/// Where a [`Connector`] obtains its [`Transport`].
#[derive(Clone)]
enum TransportSource {
    /// Dials TCP, with this handshake timeout.
    Tcp(Duration),
    /// Uses an open tunnel, which is good for only one connection.
    Tunnel(Arc<Mutex<Option<DuplexStream>>>),
}

/// Connects to `host:port`, skipping any resolved address outside `--peer-networks`. `limit` is the
/// TCP handshake timeout.
pub async fn connect_tcp(gate: &PeerGate, address: &str, limit: Duration) -> io::Result<TcpStream> {
    let resolution = gate.seeds.names.resolve(address).await;
    if let Some(problem) = resolution
        .problem()
        .filter(|_| resolution.addresses.is_empty())
    {
        return Err(io::Error::new(ErrorKind::NotFound, problem));
    }
    let resolved = resolution.addresses.into_iter();
    let (allowed, denied): (Vec<_>, Vec<_>) =
        resolved.partition(|address: &SocketAddr| permits(&gate.networks, address.ip()));
    if allowed.is_empty()
        && let Some(denied) = denied.first()
    {
        let reason = "it is not in --peer-networks, so it was not dialed";
        gate.reject(denied, reason);
        return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
    }
    let stream = timeout(limit, connect_to_any(allowed)).await??;
    // Don't let Nagle's algorithm delay small batches.
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Tries each address once the previous one has failed or is slow, and alternates between families
/// (Happy Eyeballs, RFC 8305). An address that a firewall drops then costs only that delay.
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let first_family = addresses.first().map(SocketAddr::is_ipv4);
    let (first, second): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|it| Some(it.is_ipv4()) == first_family);
    let pairs =
        (0..first.len().max(second.len())).map(|index| [first.get(index), second.get(index)]);
    let mut addresses = pairs
        .flatten()
        .flatten()
        .copied()
        .collect::<Vec<_>>()
        .into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut error = io::Error::from(ErrorKind::NotFound);
    loop {
        attempts.extend(addresses.next().map(local_ports::connect));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(last)) => error = last,
                None => return Err(error),
            },
            () = sleep(ATTEMPT_DELAY), if addresses.len() > 0 => {}
        }
    }
}

impl Connector {
    /// Creates a connector that accepts only `expected_node`. Gossip passes `None` to accept any
    /// node.
    pub fn new(gate: &Arc<PeerGate>, expected_node: Option<NodeId>) -> Self {
        Self {
            gate: Arc::clone(gate),
            expected_node,
            last_peer: Arc::default(),
            source: TransportSource::Tcp(CONNECT_TIMEOUT),
            link_activity: None,
        }
    }

    /// Prepares the connection for carrying a link: it uses TCP keepalive, and records its reads in
    /// `activity`.
    #[must_use]
    pub fn for_link(self, activity: Activity) -> Self {
        let link_activity = Some(activity);
        Self {
            link_activity,
            ..self
        }
    }

    /// Sets the TCP handshake timeout.
    #[must_use]
    pub fn with_tcp_timeout(self, limit: Duration) -> Self {
        let source = TransportSource::Tcp(limit);
        Self { source, ..self }
    }

    /// Connects through `tunnel` instead of dialing TCP. The resulting connector can connect only
    /// once.
    #[must_use]
    pub fn through(self, tunnel: DuplexStream) -> Self {
        let source = TransportSource::Tunnel(Arc::new(Mutex::new(Some(tunnel))));
        Self { source, ..self }
    }

    /// Returns true if the most recent peer's certificate is valid for `node`, or if TLS between
    /// nodes is disabled.
    pub fn is_certified_as(&self, node: &str) -> bool {
        let last_peer = locked(&self.last_peer);
        self.gate.tls.is_none()
            || last_peer
                .as_ref()
                .is_some_and(|admitted| admitted.names.contains(node))
    }

    /// Opens a transport to `host:port`, and returns it with the remote address.
    async fn transport(&self, address: &str) -> io::Result<(Transport, SocketAddr)> {
        match &self.source {
            TransportSource::Tcp(limit) => {
                let stream = connect_tcp(&self.gate, address, *limit).await?;
                #[cfg(target_os = "linux")]
                if self.expected_node.is_none() {
                    SockRef::from(&stream).set_tcp_user_timeout(Some(GOSSIP_USER_TIMEOUT))?;
                }
                if self.link_activity.is_some() {
                    enable_tcp_keepalive(&stream)?;
                }
                let remote = stream.peer_addr()?;
                Ok((Transport::Left(stream), remote))
            }
            TransportSource::Tunnel(tunnel) => {
                let tunnel = locked(tunnel).take().ok_or(ErrorKind::NotConnected)?;
                // The relay resolves host names, so the IP address may be unknown here. It is only
                // needed for logging.
                let unknown = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
                Ok((Transport::Right(tunnel), address.parse().unwrap_or(unknown)))
            }
        }
    }

    /// Connects to `host:port`, and completes the TLS handshake, if any.
    pub(super) async fn connect(self, address: &str) -> io::Result<PeerStream> {
        let limit = self.gate.slowdown().stretch(CONNECT_TIMEOUT);
        timeout(limit, self.dial(address)).await?
    }

    async fn dial(self, address: &str) -> io::Result<PeerStream> {
        let (stream, remote) = self.transport(address).await?;
        let (io, admitted) = match &self.gate.tls {
            None => (Socket::Left(stream), None),
            Some(tls) => {
                let credentials = tls.load_full();
                let connector = TlsConnector::from(Arc::clone(&credentials.client));
                let connected = connector.connect(server_name(remote), stream).await;
                let stream = connected.map_err(|error| self.gate.tls_failed(remote, &error))?;
                let admitted = credentials.admit(stream.get_ref().1.peer_certificates());
                let admitted = admitted
                    .map_err(|reason| io::Error::new(ErrorKind::PermissionDenied, reason))?;
                let names = &admitted.names;
                if let Some(expected_node) = &self.expected_node
                    && !names.contains(expected_node.as_str())
                {
                    let reason =
                        format!("its certificate is for {names}, but expected {expected_node}");
                    self.gate.reject(remote, &reason);
                    return Err(io::Error::new(ErrorKind::PermissionDenied, reason));
                }
                *locked(&self.last_peer) = Some(Arc::clone(&admitted));
                (Socket::Right(Box::new(stream.into())), Some(admitted))
            }
        };
        let info = PeerInfo { remote, admitted };
        Ok(PeerStream {
            activity: self.link_activity.unwrap_or_default(),
            ..PeerStream::new(io, self.gate, info)
        })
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
        Box::pin(async move {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            connector.connect(address).await.map(TokioIo::new)
        })
    }
}
