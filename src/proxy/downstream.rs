//! Serves an incoming HTTP/1.1 connection, on any of the three ports.
//!
//! hyper parses each request, and each is routed independently. Raw bytes pass only once the app has
//! answered a WebSocket handshake with 101, when the connection becomes a [`Tunnel`]. An
//! [event stream](crate::events) also leaves hyper, after its head.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONNECTION;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::{POISONED, locked};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::error::{Body, Cause, Error};
use crate::error_log::Summary;
use crate::events::Sink;
use crate::forward::{Forwarder, Reply, Takeover};
use crate::lease::Lease;
use crate::rules::headers::{
    CLOSE, EventSource, KEY, encode_key, wants_event_stream, wants_websocket,
};
use crate::rules::holds::handoff::KEY_BYTES_MAX;
use crate::rules::reuse::{Origin, Usage};
use crate::rules::target::Key;
use crate::socket::{BUFFER_BYTES, Lent, Socket, linger};
use crate::tunnel::{Tunnel, Upgraded};
use crate::upload::Upload;

/// How long a connection may wait for a further request. nginx has the same default.
const KEEP_ALIVE: Duration = Duration::from_secs(75);
/// How often to look for a connection that is stuck in a way that wakes nobody.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A client that leaves sooner has probably just changed its mind, which is not worth a log line.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// Responds to the requests of one connection. It is dropped when that connection closes.
pub trait Handler: Send + Sync {
    fn handle<'a>(
        &'a self,
        request: Request<Incoming>,
        exchange: &'a mut Exchange<'_>,
    ) -> BoxFuture<'a, Result<Reply, Error>>;

    /// Returns whether the connection must be reset, because it is holding up a release.
    fn delays_release(&self) -> bool {
        false
    }
}

/// One request's handle on its connection, and on the log.
pub struct Exchange<'a> {
    pub summary: Summary,
    /// Canceling this resets the connection.
    pub reset: &'a CancellationToken,
}

impl Exchange<'_> {
    /// Takes a prepared request from its entry node to the app that has this key, or to any app.
    pub async fn forward(
        &mut self,
        node: &Arc<Forwarder>,
        mut head: Parts,
        body: Incoming,
        key: Option<&[u8]>,
        origin: Option<Origin>,
    ) -> Result<Reply, Error> {
        if node.handoff.is_some() && key.is_some_and(|key| key.len() > KEY_BYTES_MAX) {
            return Err(Error::KeyTooLong);
        }
        self.summary.key = key.map(encode_key);
        head.headers
            .extend(self.summary.key.clone().map(|it| (KEY, it)));
        let key = key.map(|key| Key::new(&node.cluster.view(), key));
        let mut wait = Wait {
            node,
            summary: &self.summary,
            key,
            started: Instant::now(),
            sent_to: None,
            is_over: false,
        };
        let usage = Usage::of(&head.method, &head.headers, origin);
        let result = match node.route(key, usage).await {
            Ok(route) => {
                wait.sent_to = Some(node.destination(&route.lease).clone());
                let (body, stalled) = watch_progress(body, self.reset);
                let request = Request::from_parts(head, body);
                tokio::select! {
                    biased;
                    result = node.send(route, request, &self.summary, self.reset) => result,
                    Some(Ok(())) = stalled => Err(Error::Stalled),
                }
            }
            Err(error) => Err(error),
        };
        wait.is_over = true;
        result
    }
}

/// Returns the body, and a future that completes if it stalls. Once that future is gone, the
/// response has begun, so a stall cancels `reset` instead.
fn watch_progress(
    body: Incoming,
    reset: &CancellationToken,
) -> (Body, OptionFuture<oneshot::Receiver<()>>) {
    if body.is_end_stream() {
        return (body.boxed(), None.into());
    }
    let ((stall, stalled), reset) = (oneshot::channel(), reset.clone());
    let on_stall = move || stall.send(()).unwrap_or_else(|()| reset.cancel());
    (Upload::new(body, on_stall).boxed(), Some(stalled).into())
}

/// A client's wait for a response. It is recorded on drop, which also happens if the client leaves.
struct Wait<'a> {
    node: &'a Forwarder,
    summary: &'a Summary,
    key: Option<Key>,
    started: Instant,
    sent_to: Option<NodeId>,
    is_over: bool,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let (cluster, waited) = (&self.node.cluster, self.started.elapsed());
        cluster.metrics.request_durations.record(waited);
        if self.is_over || waited < LONG_WAIT {
            return;
        }
        let view = cluster.view();
        let (target, awaited) = if let Some(node) = &self.sent_to {
            (node, "its app to respond")
        } else {
            let owner = self
                .key
                .and_then(|key| view.owner(view.partitions.at(key.0)));
            (
                &owner.unwrap_or(&view.me).name,
                "an app to accept the request",
            )
        };
        let reason = format!("the client gave up after waiting {waited:.1?} for {awaited}");
        let error = Error::Abandoned(Cause::new(target, reason));
        self.node.errors.record(self.summary, &error);
    }
}

/// How a port treats its connections.
pub struct Policy {
    /// The address of the other end, unless it is a peer.
    pub client: Option<IpAddr>,
    /// When the head of the first request must have arrived. If `None`, the connection may be idle
    /// for any time.
    pub deadline: Option<Instant>,
    pub header_bytes_max: usize,
    pub headers_max: usize,
    /// Whether a stopping node closes the connection after its current request.
    pub closes_on_stop: bool,
}

/// Something that happens to a connection, and that hyper knows nothing about.
enum Alarm {
    Stopping,
    /// The first request is due.
    Deadline,
    Reset,
}

impl Policy {
    /// A set polls only what has been woken, so these cost a request nothing.
    fn alarms<'a>(
        &self,
        node: &'a Forwarder,
        reset: &'a CancellationToken,
        is_stuck: impl Fn() -> bool + Send + 'a,
    ) -> FuturesUnordered<BoxFuture<'a, Alarm>> {
        let closed_at = &node.cluster.traffic.closed_at;
        let stopping = || closed_at.wait().map(|_| Alarm::Stopping).boxed();
        let deadline = |at| sleep_until(at).map(|()| Alarm::Deadline).boxed();
        let checking = reset.run_until_cancelled(async move {
            sleep(CHECK_INTERVAL).await;
            while !is_stuck() {
                sleep(CHECK_INTERVAL).await;
            }
        });
        let alarms = [
            Some(checking.map(|_| Alarm::Reset).boxed()),
            self.closes_on_stop.then(stopping),
            self.deadline.map(deadline),
        ];
        alarms.into_iter().flatten().collect()
    }

    fn builder(&self) -> http1::Builder {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(self.deadline.map(|_| KEEP_ALIVE))
            .max_header_size(self.header_bytes_max)
            .max_buf_size(self.header_bytes_max.max(BUFFER_BYTES))
            .max_headers(self.headers_max)
            // The entry node adds it. A verdict then has no headers, which makes it cheap to parse.
            .auto_date_header(self.client.is_some())
            .preserve_header_case(true)
            .title_case_headers(true);
        builder
    }
}

/// A stream whose response hyper has, but may not have written yet.
struct Pending {
    takeover: Takeover,
    lease: Lease,
    summary: Summary,
    version: Version,
}

/// Serves requests until the connection closes, or hands it to a new task as a stream.
pub async fn serve(
    node: &Arc<Forwarder>,
    socket: Socket,
    handler: Box<dyn Handler>,
    policy: Policy,
) {
    let (socket, is_flushed) = (Mutex::new(socket), AtomicBool::new(false));
    let pending = Mutex::<Option<Box<Pending>>>::new(None);
    let reset = CancellationToken::new();
    let (has_request, is_handshake) = (AtomicBool::new(false), AtomicBool::new(false));
    let summarize = |line| Summary {
        line,
        key: None,
        client: policy.client,
    };
    let service = service_fn(|request: Request<Incoming>| {
        has_request.store(true, Relaxed);
        let (method, headers) = (request.method(), request.headers());
        let wants_upgrade = wants_websocket(headers);
        is_handshake.store(wants_upgrade, Relaxed);
        let wants_events = wants_event_stream(method, headers);
        let (event_source, version) = (EventSource::of(method, headers), request.version());
        let has_body = !request.body().is_end_stream();
        let mut exchange = Exchange {
            summary: summarize(Some((request.method().clone(), request.uri().clone()))),
            reset: &reset,
        };
        let (handler, pending, is_flushed) = (&handler, &pending, &is_flushed);
        Box::pin(async move {
            let result = handler.handle(request, &mut exchange).await;
            let mut reply = result.unwrap_or_else(|error| {
                node.errors.record(&exchange.summary, &error);
                let mut response = error.to_response(event_source);
                // hyper would close the connection over an unread body without saying so. And a
                // stream that a full node has rejected must not go on taking up room.
                if has_body || wants_upgrade || wants_events {
                    response.headers_mut().insert(CONNECTION, CLOSE);
                }
                response.into()
            });
            if let Some((takeover, lease)) = reply.takeover.map(|it| *it) {
                // Otherwise, hyper can replace `Connection: Upgrade` for an HTTP/1.0 client.
                *reply.response.version_mut() = version;
                let summary = exchange.summary.detached();
                *locked(pending) = Some(Box::new(Pending {
                    takeover,
                    lease,
                    summary,
                    version,
                }));
                is_flushed.store(false, Relaxed);
            }
            Ok::<_, Infallible>(reply.response)
        })
    });
    let io = TokioIo::new(Lent(&socket, &is_flushed));
    let mut connection = policy.builder().serve_connection(io, service);

    let is_stuck = || {
        // hyper stops reading once it holds bytes of the next request or of an unread body. It
        // would then keep a long poll open forever for a client that has gone.
        let has_hung_up = locked(&socket).has_hung_up();
        // A client that reads nothing can keep its 101 from being written.
        let is_late = locked(&pending)
            .as_ref()
            .is_some_and(|it| it.lease.delays_release());
        has_hung_up || is_late || handler.delays_release()
    };
    let mut alarms = policy.alarms(node, &reset, is_stuck);
    let is_intact = loop {
        tokio::select! {
            result = poll_fn(|cx| {
                let polled = connection.poll_without_shutdown(cx)?;
                if locked(&pending).is_some() {
                    let is_written = polled.is_ready() || is_flushed.load(Relaxed);
                    return if is_written { Poll::Ready(Ok(())) } else { Poll::Pending };
                }
                ready!(polled);
                // hyper may still hold the end of a response, which only its shutdown flushes.
                connection.poll_unpin(cx)
            }) => {
                let Err(error) = result else { break true };
                log_unparsed(node, &summarize(None), &error);
                break error.is_parse() || error.is_timeout();
            }
            Some(alarm) = alarms.next() => match alarm {
                // hyper would add `Connection: close` to a 101, which some clients reject. A
                // handshake ends the connection soon anyway, or else the node's exit does.
                Alarm::Stopping => if !is_handshake.load(Relaxed) {
                    std::pin::Pin::new(&mut connection).graceful_shutdown();
                },
                Alarm::Deadline => if !has_request.load(Relaxed) {
                    return;
                },
                Alarm::Reset => break false,
            },
        }
    };

    drop(alarms);
    let already_read = connection.into_parts().read_buf;
    let socket = socket.into_inner().expect(POISONED);
    let pending = locked(&pending).take();
    match pending {
        // A clean close could make a truncated response look complete.
        _ if !is_intact => socket.reset_on_drop(),
        None => linger(socket).await,
        Some(pending) => pending.spawn(node, socket, already_read, handler),
    }
}

/// Logs a request that hyper could not parse, and has already responded to.
fn log_unparsed(node: &Forwarder, summary: &Summary, error: &hyper::Error) {
    if error.is_parse_too_large() {
        node.errors.record(summary, &Error::HeadTooLarge);
    } else if error.is_parse() {
        let error = Error::BadRequest("the request is not valid HTTP/1.1");
        node.errors.record(summary, &error);
    }
}

impl Pending {
    /// The connection's task is large, so a stream gets a new one. The handler keeps it counted.
    fn spawn(
        self,
        node: &Arc<Forwarder>,
        socket: Socket,
        already_read: Bytes,
        handler: Box<dyn Handler>,
    ) {
        let (forwarder, mut lease, summary) = (Arc::clone(node), self.lease, self.summary);
        match self.takeover {
            Takeover::WebSocket(server) => {
                let client = Upgraded {
                    socket,
                    already_read,
                };
                let mut tunnel = Tunnel::new(client, server);
                node.tasks.spawn(async move {
                    forwarder.relay(&mut tunnel, &mut lease).await;
                    drop(handler);
                });
            }
            Takeover::Events(source) => {
                let sink = Sink::new(socket, self.version == Version::HTTP_11);
                node.tasks.spawn(async move {
                    forwarder.relay_events(sink, source, lease, summary).await;
                    drop(handler);
                });
            }
        }
    }
}
