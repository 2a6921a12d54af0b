//! Outgoing HTTP connections, to the [app](crate::app) and to [other nodes](crate::peers).
//!
//! A connection has no task. It makes progress only while its owner awaits one of its methods, so a
//! request and its response pass through a node without waking a second task.

use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ringpost_base::util::lock::{POISONED, locked};
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use crate::capacity::Slot;
use crate::error::Body;
use crate::rules::reuse::Fate;
use crate::socket::{BUFFER_BYTES, IgnoreWriteErrors, Socket, Tapped};
use crate::tunnel::Upgraded;

/// An HTTP/1.1 client connection, which closes when it is dropped.
pub struct Upstream {
    sender: http1::SendRequest<Body>,
    /// `None` once hyper is done with the socket.
    connection: Option<Box<http1::Connection<TokioIo<IgnoreWriteErrors>, Body>>>,
    fate: Fate,
    socket: Arc<Mutex<Tapped>>,
    slot: Slot,
    /// Set if the connection must not be kept after its first exchange.
    pub is_single_use: bool,
    pub opened_at: Instant,
}

/// Polls a future once, without a waker, and even if the task has used up its budget.
pub fn poll_now<F: Future>(future: F) -> Option<F::Output> {
    unconstrained(future).now_or_never()
}

impl Upstream {
    pub async fn new(socket: Socket, slot: Slot) -> io::Result<Self> {
        let socket = Arc::new(Mutex::new(Tapped { socket, copy: None }));
        let (sender, connection) = http1::Builder::new()
            .preserve_header_case(true)
            .title_case_headers(true)
            // This is also the largest response head.
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(IgnoreWriteErrors(Arc::clone(&socket))))
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            connection: Some(Box::new(connection)),
            fate: Fate::StayedOpen,
            socket,
            slot,
            is_single_use: false,
            opened_at: Instant::now(),
        })
    }

    /// Reads and writes. Ready once the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(connection) = &mut self.connection {
            self.fate = match ready!(connection.poll_without_shutdown(cx)) {
                // hyper has no test for this error. The others of an idle connection come from I/O.
                Err(error) if error.source().is_none() && !error.is_incomplete_message() => {
                    Fate::GotSurplus
                }
                _ => Fate::Closed,
            };
            self.connection = None;
        }
        Poll::Ready(())
    }

    /// Handles what has arrived, and returns whether the connection is still open.
    pub fn refresh(&mut self) -> bool {
        poll_now(poll_fn(|cx| self.poll(cx))).is_none()
    }

    /// Runs a future that needs this connection, such as one that reads a response's body.
    pub async fn during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let _ = self.poll(cx);
            future.as_mut().poll(cx)
        })
        .await
    }

    /// Returns whether the previous exchange is complete, and the connection is still open.
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    pub fn is_closed(&self) -> bool {
        self.connection.is_none()
    }

    /// Waits until the previous exchange is complete, or fails if the connection has closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        poll_fn(|cx| {
            let _ = self.poll(cx);
            self.sender.poll_ready(cx)
        })
        .await
    }

    /// Sends a request, and returns as soon as the head of its response has arrived. The error
    /// contains the request if none of it was written.
    #[expect(clippy::result_large_err, reason = "hyper's own result, passed on")]
    pub fn send(
        &mut self,
        request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Body>>>> {
        // If the connection has closed, sending reports that too.
        self.refresh();
        let mut response = Box::pin(self.sender.try_send_request(request));
        poll_fn(move |cx| {
            let _ = self.poll(cx);
            // Only the line above can complete it. With a waker, this task would wake itself.
            poll_now(&mut response).map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Acknowledges the start of a response whose rest has yet to arrive. A server without
    /// `TCP_NODELAY` waits for that, and on a reused connection, the kernel would delay it.
    pub fn acknowledge(&self) {
        locked(&self.socket).socket.acknowledge();
    }

    /// Closes an idle connection, and returns what had become of it.
    pub fn retire(self) -> Fate {
        self.fate
    }

    /// Makes it possible to [take over](Self::take_over) after the next response's head.
    pub fn prepare_takeover(&self) {
        locked(&self.socket).copy = Some(Vec::new());
    }

    pub fn cancel_takeover(&self) {
        locked(&self.socket).copy = None;
    }

    /// Takes the socket back from hyper, and frees its buffers. hyper may have decoded some of a
    /// body by now, so the bytes after the head come from the socket's own copy.
    pub fn take_over(self) -> Option<(Upgraded, Slot)> {
        drop(self.connection);
        let socket = Arc::into_inner(self.socket).expect("hyper has let go");
        let Tapped { socket, copy } = socket.into_inner().expect(POISONED);
        let already_read = Bytes::copy_from_slice(after_head(&copy?)?);
        Some((
            Upgraded {
                socket,
                already_read,
            },
            self.slot,
        ))
    }
}

/// Skips any informational responses, and the head of the final one, with hyper's parser.
fn after_head(mut bytes: &[u8]) -> Option<&[u8]> {
    loop {
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut head = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(length) = head.parse(bytes).ok()? else {
            return None;
        };
        bytes = &bytes[length..];
        if !matches!(head.code?, 100 | 102..200) {
            return Some(bytes);
        }
    }
}

/// Idle connections that are interchangeable. Those that have closed or expired are passed to
/// `retire`.
#[derive(Default)]
pub struct Pool {
    /// Least recently used first, with the time at which each expires.
    idle: Vec<(Instant, Upstream)>,
}

impl Pool {
    pub fn is_empty(&self) -> bool {
        self.idle.is_empty()
    }

    pub fn put(&mut self, upstream: Upstream, expires_at: Instant) {
        // Most pools are one client's, and would otherwise get room for four.
        if self.idle.capacity() == 0 {
            self.idle.reserve_exact(1);
        }
        self.idle.push((expires_at, upstream));
    }

    /// Takes the most recently used connection, which lets the surplus expire.
    pub fn take(&mut self, mut retire: impl FnMut(Upstream)) -> Option<Upstream> {
        loop {
            let (expires_at, mut upstream) = self.idle.pop()?;
            if upstream.refresh() && Instant::now() < expires_at {
                return Some(upstream);
            }
            retire(upstream);
        }
    }

    /// Closes all but the `count` most recently used connections.
    pub fn limit(&mut self, count: usize) {
        self.idle.drain(..self.idle.len().saturating_sub(count));
    }

    /// Makes every connection expire no later than `deadline`.
    pub fn expire_by(&mut self, deadline: Instant) {
        for (expires_at, _) in &mut self.idle {
            *expires_at = deadline.min(*expires_at);
        }
    }

    pub fn expire(&mut self, now: Instant, retire: impl FnMut(Upstream)) {
        let is_over = |(at, upstream): &mut (Instant, Upstream)| !upstream.refresh() || *at <= now;
        let over = self.idle.extract_if(.., is_over);
        over.map(|(_, upstream)| upstream).for_each(retire);
    }
}

/// Reads a body to its end, or until it fails.
pub async fn discard(mut body: impl hyper::body::Body + Unpin) {
    use http_body_util::BodyExt as _;
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
}
