//! Outgoing HTTP connections, to the [app](crate::app) and to [other nodes](crate::peers).

use std::collections::VecDeque;
use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use ringpost_base::util::lock::{POISONED, locked};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Body;
use crate::rules::reuse::{Fate, Origin};
use crate::socket::{BUFFER_BYTES, IgnoreWriteErrors, Socket};
use crate::tunnel::Upgraded;

/// An HTTP/1.1 client connection, which closes when it is dropped.
pub struct Upstream {
    sender: http1::SendRequest<Body>,
    socket: Weak<Mutex<Socket>>,
    /// Who may use an idle connection to the app. Anyone may use one to a peer.
    pub reserved_for: Option<Origin>,
    /// Set if the connection must not be kept after its first exchange.
    pub is_single_use: bool,
    pub opened_at: Instant,
    driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Upstream {
    pub async fn new(socket: Socket) -> io::Result<Self> {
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
            reserved_for: None,
            is_single_use: false,
            opened_at: Instant::now(),
            driver: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
        })
    }

    /// Returns whether the previous exchange is complete, and the connection is still open.
    pub fn is_ready(&self) -> bool {
        self.sender.is_ready()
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
        if !self.sender.is_closed() {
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

/// The idle connections to one destination. Those that have closed or expired are passed to `retire`.
pub struct Pool {
    /// Oldest first, with the time at which each expires.
    idle: VecDeque<(Instant, Upstream)>,
    idle_timeout: Duration,
    /// Beyond this many, the oldest is closed.
    idle_max: usize,
}

impl Pool {
    pub fn new(idle_timeout: Duration, idle_max: usize) -> Self {
        let idle = VecDeque::new();
        Self {
            idle,
            idle_timeout,
            idle_max,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.idle.is_empty()
    }

    pub fn put(&mut self, upstream: Upstream) {
        if self.idle.len() >= self.idle_max {
            self.idle.pop_front();
        }
        let expires_at = Instant::now() + self.idle_timeout;
        self.idle.push_back((expires_at, upstream));
    }

    /// Takes an open connection that is reserved for `origin`, or else for its address. It
    /// is the most recently used, which lets the surplus expire.
    pub fn take(
        &mut self,
        origin: Option<Origin>,
        mut retire: impl FnMut(Upstream),
    ) -> Option<Upstream> {
        self.expire(&mut retire);
        loop {
            let find = |origin| self.idle.iter().rposition(|it| it.1.reserved_for == origin);
            let index = find(origin).or_else(|| find(origin.map(Origin::any_connection)))?;
            let (_, upstream) = self.idle.remove(index)?;
            if !upstream.sender.is_closed() {
                return Some(upstream);
            }
            retire(upstream);
        }
    }

    /// Closes the connections that have expired, and returns when the next one will.
    pub fn expire(&mut self, mut retire: impl FnMut(Upstream)) -> Option<Instant> {
        let now = Instant::now();
        while self.idle.front()?.0 <= now {
            retire(self.idle.pop_front()?.1);
        }
        self.idle.front().map(|(expires_at, _)| *expires_at)
    }
}

/// Reads a body to its end, or until it fails.
pub async fn discard(mut body: impl hyper::body::Body + Unpin) {
    use http_body_util::BodyExt as _;
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
}
