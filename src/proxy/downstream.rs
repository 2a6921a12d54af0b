//! Serves an incoming HTTP/1.1 connection, on any of the three ports.
//!
//! hyper parses each request, and each is routed by itself. Raw bytes pass only once the app has
//! answered a WebSocket handshake with 101, when the connection becomes a [`Tunnel`].

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::UPGRADE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ringpost_base::util::lock::{POISONED, locked};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::forward::{Forwarder, Reply};
use crate::rules::headers::wants_event_stream;
use crate::rules::target::is_stopping;
use crate::socket::{Lent, Socket};
use crate::tunnel::{GRACE, Tunnel, Upgraded};

/// How long a connection may wait for a further request. Load balancers commonly give up on theirs
/// after 60 s, and must be the first to do so. nginx has the same default.
const KEEP_ALIVE: Duration = Duration::from_secs(75);
/// How often to look for a connection that is stuck in a way that wakes nobody.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Responds to the requests of one connection. It is dropped when that connection closes.
pub trait Handler: Send + Sync {
    /// Canceling `reset` resets the connection.
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        reset: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Reply, Error>>;

    /// Returns whether the connection must be reset, because it is holding up a release.
    fn delays_release(&self) -> bool {
        false
    }
}

/// How a port treats its connections.
pub struct Policy {
    /// When the head of the first request must have arrived.
    pub deadline: Instant,
    pub header_bytes_max: usize,
    pub headers_max: usize,
    /// Whether a stopping node closes the connection after its current request.
    pub closes_on_stop: bool,
}

/// Serves requests until the connection closes, or hands it to a new task as a tunnel.
pub async fn serve(
    node: &Arc<Forwarder>,
    socket: Socket,
    handler: Box<dyn Handler>,
    policy: Policy,
) {
    let (socket, upgrade) = (Mutex::new(socket), Mutex::new(None));
    let (has_request, reset) = (CancellationToken::new(), CancellationToken::new());
    let is_handshake = AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        has_request.cancel();
        is_handshake.store(request.headers().contains_key(UPGRADE), Relaxed);
        let wants_events = wants_event_stream(&request);
        let upgrade = &upgrade;
        handler.handle(request, &reset).map(move |result| {
            let reply = result.unwrap_or_else(|error| error.into_response(wants_events).into());
            *locked(upgrade) = reply.upgrade;
            Ok::<_, Infallible>(reply.response)
        })
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(KEEP_ALIVE)
        .max_header_size(policy.header_bytes_max)
        .max_buf_size(policy.header_bytes_max)
        .max_headers(policy.headers_max)
        .preserve_header_case(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(Lent(&socket)), service);

    let mut stopping = pin!(node.cluster.until(is_stopping).fuse());
    let mut first_request = pin!(timeout_at(policy.deadline, has_request.cancelled()).fuse());
    let is_intact = loop {
        tokio::select! {
            result = poll_fn(|cx| {
                ready!(connection.poll_without_shutdown(cx))?;
                // hyper may still hold the end of a response, which only its shutdown flushes.
                let is_upgraded = locked(&upgrade).is_some();
                if is_upgraded { Poll::Ready(Ok(())) } else { connection.poll_unpin(cx) }
            }) => {
                // hyper has already responded to a request that it could not parse.
                break result.err().is_none_or(|error| error.is_parse() || error.is_timeout());
            }
            // hyper would add `Connection: close` to a 101, which some clients reject. A handshake
            // ends the connection soon anyway, or else the node's exit does.
            () = &mut stopping, if policy.closes_on_stop => if !is_handshake.load(Relaxed) {
                std::pin::Pin::new(&mut connection).graceful_shutdown();
            },
            () = sleep(CHECK_INTERVAL) => {
                // hyper stops reading once it holds bytes of the next request or of an unread body.
                // It would then keep a long poll open forever for a client that has gone.
                let has_hung_up = locked(&socket).has_hung_up();
                // A client that reads nothing can keep its 101 from being written.
                let is_stuck = locked(&upgrade).as_ref().is_some_and(|it| it.1.delays_release());
                if has_hung_up || is_stuck || handler.delays_release() {
                    break false;
                }
            }
            Err(_) = &mut first_request => return,
            () = reset.cancelled() => break false,
        }
    };

    let already_read = connection.into_parts().read_buf;
    let socket = socket.into_inner().expect(POISONED);
    let upgrade = locked(&upgrade).take();
    match upgrade {
        // A clean close could make a truncated response look complete.
        _ if !is_intact => socket.reset_on_drop(),
        None => linger(socket).await,
        Some((server, mut lease)) => {
            let mut tunnel = Tunnel::new(
                Upgraded {
                    socket,
                    already_read,
                },
                server,
            );
            // This task is large, so let it end. The handler keeps the connection counted.
            let forwarder = Arc::clone(node);
            node.tasks.spawn(async move {
                forwarder.relay(&mut tunnel, &mut lease).await;
                drop(handler);
            });
        }
    }
}

/// Closes a connection in stages (RFC 9112, section 9.6). If the client is still uploading, closing
/// at once would reset it, and it could lose the response.
async fn linger(mut socket: Socket) {
    let closing = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = timeout(GRACE, closing).await;
}
