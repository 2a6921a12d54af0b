//! One socket type for clients, peers and the app, and the TCP options of each.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use ringpost_base::tls::poll_write_parts;
use ringpost_base::util::lock::locked;
use ringpost_net::listen::accept::limit_unsent_bytes;
use ringpost_net::listen::idle::{keep_alive, keep_client_alive};
use ringpost_net::peer::connection::PeerStream;
use ringpost_net::runtime::local_ports;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::rules::lifecycle::GRACE;

/// The kernel's receive buffer for the app's and the peers' sockets, which Linux doubles. It would
/// otherwise grow to megabytes on every hop behind a stalled client. Those hops are short, so this
/// does not limit their speed.
const RECEIVE_BUFFER_BYTES: usize = 128 * 1024;
/// The most that is read from a socket at once. Smaller reads cost large bodies twice the CPU.
pub const BUFFER_BYTES: usize = 64 * 1024;

/// A TCP connection, with or without TLS, or a Unix socket.
pub type Socket = Box<dyn Stream>;

type Polled<T> = Poll<io::Result<T>>;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    fn tcp(&self) -> Option<&TcpStream>;

    /// Returns whether the other end has closed or reset the connection, even if data is unread.
    fn has_hung_up(&self) -> bool {
        let ready = self
            .tcp()
            .and_then(|tcp| tcp.ready(Interest::READABLE).now_or_never());
        ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
    }

    /// Acknowledges what has arrived now, rather than up to 40 ms later.
    fn acknowledge(&self) {
        #[cfg(target_os = "linux")]
        if let Some(tcp) = self.tcp() {
            // Fails only if the connection has already closed.
            let _ = SockRef::from(tcp).set_tcp_quickack(true);
        }
    }

    /// Makes dropping the socket reset its connection, which discards unsent data.
    fn reset_on_drop(&self) {
        if let Some(tcp) = self.tcp() {
            // Fails only if the connection has already closed.
            let _ = SockRef::from(tcp).set_linger(Some(Duration::ZERO));
        }
    }
}

impl Stream for ringpost_base::tls::Socket {
    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Left(tcp) => Some(tcp),
            Self::Right(tls) => Some(tls.get_ref().0),
        }
    }
}

impl Stream for PeerStream {
    fn tcp(&self) -> Option<&TcpStream> {
        self.tcp()
    }
}

fn limit_buffers(tcp: &TcpStream) -> io::Result<()> {
    limit_unsent_bytes(tcp);
    SockRef::from(tcp).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)
}

#[cfg(unix)]
impl Stream for tokio::net::UnixStream {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

/// Connects to the app. The caller is responsible for applying a timeout.
pub async fn connect_tcp(address: SocketAddr) -> io::Result<Socket> {
    let tcp = local_ports::connect(address).await?;
    tcp.set_nodelay(true)?;
    limit_buffers(&tcp)?;
    Ok(Box::new(ringpost_base::tls::Socket::Left(tcp)))
}

/// Connects to the app's Unix socket.
pub async fn connect_unix(path: &Path) -> io::Result<Socket> {
    #[cfg(unix)]
    return Ok(Box::new(tokio::net::UnixStream::connect(path).await?));
    #[cfg(not(unix))]
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether connecting failed because this machine is out of ports or file descriptors.
pub fn is_exhaustion(error: &io::Error) -> bool {
    /// `ENFILE` and `EMFILE`, which have no `ErrorKind`. The numbers are the same on every Unix.
    const OUT_OF_FILES: [Option<i32>; 2] = [Some(23), Some(24)];
    error.kind() == io::ErrorKind::AddrNotAvailable || OUT_OF_FILES.contains(&error.raw_os_error())
}

/// Sets up a client's socket. Its receive buffer must be free to grow, or it would limit the uploads
/// of a distant client.
pub fn configure_client(tcp: &TcpStream) -> io::Result<()> {
    keep_client_alive(tcp)?;
    limit_unsent_bytes(tcp);
    Ok(())
}

/// Sets up a socket between two nodes.
///
/// A reset can get lost in a network partition, and the owner would then keep a dead session at its
/// app. Frequent probes find that out soon after the network heals.
pub fn configure_peer(stream: PeerStream) -> io::Result<Socket> {
    let tcp = stream.tcp().ok_or(io::ErrorKind::Unsupported)?;
    keep_alive(tcp, Duration::from_secs(10), Duration::from_secs(1))?;
    limit_buffers(tcp)?;
    Ok(Box::new(stream))
}

/// Closes a connection in stages (RFC 9112, section 9.6). If the client is still uploading, closing
/// at once would reset it, and it could lose the response.
pub async fn linger(mut socket: Socket) {
    let closing = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = timeout(GRACE, closing).await;
}

/// A socket that hyper uses while its owner can still inspect it.
///
/// The flag is set whenever hyper has written all that it has.
pub struct Lent<'a>(pub &'a Mutex<Socket>, pub &'a AtomicBool);

impl AsyncRead for Lent<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        Pin::new(&mut *locked(self.0)).poll_read(cx, buf)
    }
}

impl AsyncWrite for Lent<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        Pin::new(&mut *locked(self.0)).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Polled<usize> {
        poll_write_parts(&mut *locked(self.0), cx, parts)
    }

    /// Otherwise, hyper copies every body into a buffer of its own.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        ready!(Pin::new(&mut *locked(self.0)).poll_flush(cx))?;
        self.1.store(true, Relaxed);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut *locked(self.0)).poll_shutdown(cx)
    }
}

/// A socket that can keep a copy of what is read from it.
pub struct Tapped {
    pub socket: Socket,
    /// Dropped if it outgrows [`COPY_BYTES_MAX`].
    pub copy: Option<Vec<u8>>,
}

/// Room for the largest response head, and for what hyper reads along with it.
const COPY_BYTES_MAX: usize = 8 * BUFFER_BYTES;

/// A socket whose failed writes appear to succeed, so that only reads report a broken connection.
///
/// An app that rejects an upload responds and hangs up without reading it. hyper would report the
/// failed write, and the client would get our 502 in place of the app's 413.
pub struct IgnoreWriteErrors(pub Arc<Mutex<Tapped>>);

impl AsyncRead for IgnoreWriteErrors {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        let (Tapped { socket, copy }, start) = (&mut *locked(&self.0), buf.filled().len());
        ready!(Pin::new(socket).poll_read(cx, buf))?;
        copy.take_if(|copy| {
            copy.extend_from_slice(&buf.filled()[start..]);
            copy.len() > COPY_BYTES_MAX
        });
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for IgnoreWriteErrors {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        let written = Pin::new(&mut locked(&self.0).socket).poll_write(cx, buf);
        written.map(|result| Ok(result.unwrap_or(buf.len())))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Polled<usize> {
        let all = |_| parts.iter().map(|part| part.len()).sum();
        poll_write_parts(&mut locked(&self.0).socket, cx, parts)
            .map(|result| Ok(result.unwrap_or_else(all)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut locked(&self.0).socket)
            .poll_flush(cx)
            .map(|_| Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut locked(&self.0).socket)
            .poll_shutdown(cx)
            .map(|_| Ok(()))
    }
}

/// The end of the node's lease, after which no byte may reach its app.
pub struct Fence {
    origin: Instant,
    /// In nanoseconds since `origin`.
    end_ns: AtomicU64,
}

impl Fence {
    pub fn new(origin: Instant) -> Self {
        let end_ns = AtomicU64::new(u64::MAX);
        Self { origin, end_ns }
    }

    pub fn set(&self, end: Option<Duration>) {
        let end_ns = end.and_then(|end| end.as_nanos().try_into().ok());
        self.end_ns.store(end_ns.unwrap_or(u64::MAX), Relaxed);
    }

    fn is_closed(&self) -> bool {
        let end_ns = self.end_ns.load(Relaxed);
        end_ns != u64::MAX && self.origin.elapsed() >= Duration::from_nanos(end_ns)
    }
}

/// A socket to the app that checks the [`Fence`] before each write.
///
/// A node that wakes from a pause finds its clients' messages queued up. Its app would apply them to
/// a stale copy, and save that over the work of the key's new instance.
pub struct Fenced {
    socket: Socket,
    fence: Arc<Fence>,
    /// A renewal can race with a write, which must not leave a gap in the stream.
    has_failed: bool,
}

impl Fenced {
    pub fn wrap(socket: Socket, fence: &Arc<Fence>) -> Socket {
        Box::new(Self {
            socket,
            fence: Arc::clone(fence),
            has_failed: false,
        })
    }

    fn writable(&mut self) -> io::Result<Pin<&mut Socket>> {
        self.has_failed |= self.fence.is_closed();
        if self.has_failed {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(Pin::new(&mut self.socket))
    }
}

impl Stream for Fenced {
    fn tcp(&self) -> Option<&TcpStream> {
        self.socket.tcp()
    }
}

impl AsyncRead for Fenced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for Fenced {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        self.writable()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Polled<usize> {
        self.writable()?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
