//! Outgoing HTTP connections, to the [app](crate::app) and to [other nodes](crate::peers).

use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;

use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ringpost_base::util::lock::{POISONED, locked};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::capacity::Slot;
use crate::error::Body;
use crate::rules::reuse::Fate;
use crate::socket::{BUFFER_BYTES, IgnoreWriteErrors, Socket};
use crate::tunnel::Upgraded;

/// An HTTP/1.1 client connection, which closes when it is dropped.
pub struct Upstream {
    sender: http1::SendRequest<Body>,
    socket: Weak<Mutex<Socket>>,
    pub slot: Slot,
    /// Set if the connection must not be kept after its first exchange.
    pub is_single_use: bool,
    pub opened_at: Instant,
    driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Upstream {
    pub async fn new(socket: Socket, slot: Slot) -> io::Result<Self> {
        let shared = Arc::new(Mutex::new(socket));
        let socket = Arc::downgrade(&shared);
        let (sender, connection) = http1::Builder::new()
            .preserve_header_case(true)
            .title_case_headers(true)
            // This is also the largest response head.
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(IgnoreWriteErrors(shared)))
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            socket,
            slot,
            is_single_use: false,
            opened_at: Instant::now(),
            driver: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
        })
    }

    /// Returns whether the previous exchange is complete, and the connection is still open.
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Waits until the previous exchange is complete, or fails if the connection has closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.sender.ready().await
    }

    /// Sends a request, and returns as soon as the head of its response has arrived. The error
    /// contains the request if none of it was written.
    #[expect(clippy::result_large_err, reason = "hyper's own result, passed on")]
    pub async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, TrySendError<Request<Body>>> {
        // If the connection has closed, sending reports that too.
        let _ = self.ready().await;
        self.sender.try_send_request(request).await
    }

    /// Acknowledges the start of a response, if its rest has yet to arrive. A server without
    /// `TCP_NODELAY` waits for that, and on a reused connection, the kernel would delay it.
    pub async fn acknowledge_partial_response(&self) {
        // Let hyper parse what it has read. Tokio's `yield_now` would cost a system call.
        let mut has_yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        if !self.is_ready()
            && let Some(socket) = self.socket.upgrade()
        {
            locked(&socket).acknowledge();
        }
    }

    /// Closes an idle connection, and returns what had become of it.
    pub fn retire(self) -> Fate {
        if !self.is_closed() {
            return Fate::StayedOpen;
        }
        match self.driver.now_or_never() {
            // hyper has no test for this error. The others of an idle connection come from I/O.
            Some(Ok(Err(error))) if error.source().is_none() && !error.is_incomplete_message() => {
                Fate::GotSurplus
            }
            _ => Fate::Closed,
        }
    }

    /// Takes the socket back from hyper, after it has returned this 101 response.
    pub async fn upgrade(response: &mut Response<Incoming>) -> hyper::Result<Upgraded> {
        let upgraded = hyper::upgrade::on(response).await?;
        let parts = upgraded.downcast::<TokioIo<IgnoreWriteErrors>>();
        let parts = parts.expect("hyper returns the socket that it was given");
        let socket = Arc::into_inner(parts.io.into_inner().0).expect("only hyper owns it");
        Ok(Upgraded {
            socket: socket.into_inner().expect(POISONED),
            already_read: parts.read_buf,
        })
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
            let (expires_at, upstream) = self.idle.pop()?;
            if Instant::now() < expires_at && !upstream.is_closed() {
                return Some(upstream);
            }
            retire(upstream);
        }
    }

    /// Closes all but the `count` most recently used connections.
    pub fn limit(&mut self, count: usize) {
        self.idle.drain(..self.idle.len().saturating_sub(count));
    }

    pub fn expire(&mut self, now: Instant, retire: impl FnMut(Upstream)) {
        let is_over = |(at, upstream): &mut (Instant, Upstream)| *at <= now || upstream.is_closed();
        let over = self.idle.extract_if(.., is_over);
        over.map(|(_, upstream)| upstream).for_each(retire);
    }
}

/// Reads a body to its end, or until it fails.
pub async fn discard(mut body: impl hyper::body::Body + Unpin) {
    use http_body_util::BodyExt as _;
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
}
