//! Takes a request to its target, in two steps.
//!
//! [`Forwarder::route`] finds a connection, and tries again for as long as no app can have seen the
//! request. [`Forwarder::send`] then sends it, exactly once. The entry node and the holder run the
//! same code: the only difference is whether a [`Route`] leads to a peer or to the app.

use std::error::Error as _;
use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, UPGRADE};
use hyper::{Request, Response, StatusCode};
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::allowance::Allowance;
use crate::app::App;
use crate::capacity::Capacity;
use crate::cluster::Cluster;
use crate::config::ProxyConfig;
use crate::error::{Body, Cause, Error, full, owning, with_sources};
use crate::error_log::{ErrorLog, Summary};
use crate::events::{Broken, Sink, Source};
use crate::handoff_route::HandoffRoute;
use crate::health::AppHealth;
use crate::holder::Hold;
use crate::lease::{Destination, Lease};
use crate::membership::Membership;
use crate::peers::{Call, Offer, Peers};
use crate::rules::chunks::Decoder;
use crate::rules::headers::{
    CLOSE, EventSource, has_event_stream, is_last_message, prepare_response,
};
use crate::rules::holds::{Kind, Outcome};
use crate::rules::lifecycle::{GRACE, Lifecycle, Phase};
use crate::rules::member::{AppState, ProcessId};
use crate::rules::reuse::{Reuse, Usage};
use crate::rules::search::Search;
use crate::rules::target::{Key, Refusal, Target};
use crate::rules::view::{Member, View};
use crate::socket::{is_exhaustion, linger};
use crate::tunnel::{Tunnel, Upgraded};
use crate::upload::Tracked;
use crate::upstream::{Upstream, poll_now};

/// How long hyper gets to finish an exchange whose body has been dropped. It needs only to be polled.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(100);

/// The state that all of a node's connections share.
pub struct Forwarder {
    pub config: ProxyConfig,
    pub cluster: Arc<Cluster>,
    pub membership: Arc<Membership>,
    pub lifecycle: Mutex<Lifecycle>,
    pub app: App,
    pub health: AppHealth,
    pub handoff: Option<HandoffRoute>,
    /// The room for states from other nodes.
    pub arriving: Allowance,
    pub peers: Arc<Peers>,
    pub capacity: Arc<Capacity>,
    pub errors: ErrorLog,
    pub controls: Arc<dyn ProcessControls>,
    pub tasks: Tasks,
    pub slow_app_log: Mutex<LogThrottle>,
}

/// A connection that is ready for one request.
pub struct Route {
    upstream: Upstream,
    pub lease: Lease,
    usage: Usage,
}

/// What becomes of a connection once its exchange is complete.
#[derive(Clone, Copy)]
enum Afterward {
    Close,
    /// Both ends of a connection between nodes are ours, so anyone may use it.
    KeepForPeer(ProcessId),
    KeepForApp(Reuse),
}

/// A response, and what becomes of the connection that it is sent on.
pub struct Reply {
    pub response: Response<Body>,
    /// Set if the connection leaves hyper once the response's head has been written.
    pub takeover: Option<Box<(Takeover, Lease)>>,
}

/// The other half of a stream.
pub enum Takeover {
    WebSocket(Upgraded),
    Events(Source),
}

impl From<Response<Body>> for Reply {
    fn from(response: Response<Body>) -> Self {
        let takeover = None;
        Self { response, takeover }
    }
}

impl Forwarder {
    /// Returns why this node should get no clients, or `None` if it is ready.
    pub fn why_not_ready(&self) -> Option<String> {
        let phase = locked(&self.lifecycle).phase();
        let starting = || "the node is starting".to_owned();
        match phase {
            Phase::Joining => Some(
                self.membership
                    .obstacle()
                    .map_or_else(starting, |it| it.to_string()),
            ),
            Phase::Serving => {
                // The view follows the roster, and says whether requests can be routed.
                let me = &self.cluster.view().me.profile;
                let is_starting = !me.has_joined() || me.app == AppState::Starting;
                is_starting.then(|| self.health.why_starting().unwrap_or_else(starting))
            }
            Phase::Fenced => Some("the node has been fenced".to_owned()),
            Phase::Draining(_) | Phase::Left => Some("the node is stopping".to_owned()),
        }
    }

    /// Finds a route for a request with this key, or for one without a key.
    pub async fn route(&self, key: Option<Key>, usage: Usage) -> Result<Route, Error> {
        self.search(|view, node, referrer| async move {
            let offer = Offer {
                target: key.map_or(Target::Any, Target::Key),
                referrer,
                usage,
            };
            let members = match key {
                Some(_) => Vec::from_iter(view.member(node)),
                None => view.any_members(),
            };
            let mut first_refusal = None;
            for member in members {
                match self.offer(member, offer).await {
                    Ok(route) => return Ok(route),
                    Err(refusal) => first_refusal.get_or_insert(refusal),
                };
            }
            Err(first_refusal.unwrap_or_else(is_down))
        })
        .await
    }

    /// Finds the member that would get a request with this key, without creating a hold.
    pub async fn locate(&self, key: Key) -> Result<Arc<Member>, Error> {
        self.search(|view, node, referrer| async move {
            let member = view.member(node).ok_or_else(is_down)?;
            if node == view.me.process {
                self.cluster.holder.locate(key, referrer)?;
            } else {
                let upstream = self.call(member, &Call::Locate(key, referrer)).await?;
                self.peers.keep(member.process, upstream);
            }
            Ok(Arc::clone(member))
        })
        .await
    }

    /// Runs a [`Search`], calling `attempt` with the current view, the node to ask and its referrer.
    async fn search<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        attempt: impl Fn(Arc<View>, ProcessId, Option<ProcessId>) -> F,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let mut search = Search::new(self.cluster.process, self.config.timing.handoff_delay);
        // This lasts until the request has a lease, so a stopping node sees no gap.
        let _in_progress = self.cluster.traffic.all.token();
        let stopped = &self.cluster.traffic.has_stopped_routing;
        let mut pause = None;
        // Why the last round ended.
        let mut cause = None;
        while !stopped.initialized() {
            let deadline = started + search.timeout;
            let step = async {
                if let Some(pause) = pause.take() {
                    Box::pin(self.pause(&mut search, pause)).await;
                }
                attempt(self.cluster.view(), search.node, search.referrer).await
            };
            let result = tokio::select! {
                biased;
                result = step => result,
                () = sleep_until(deadline) => break,
                () = stopped.wait() => break,
            };
            let refusal = match result {
                Ok(found) => return Ok(found),
                Err(refusal) => refusal,
            };
            let (node, is_final) = (search.node, matches!(refusal, Refusal::Final(_)));
            pause = search.advance(&refusal, rand::random());
            if pause.is_some() {
                cause = Some(Cause::new(&self.cluster.view().name(node), refusal));
            }
            if is_final {
                break;
            }
        }
        if stopped.initialized() {
            cause.get_or_insert_with(|| Cause::new(&self.cluster.me, "it is stopping"));
        }
        let silent = || {
            Cause::new(
                &self.cluster.view().name(search.node),
                "it does not respond",
            )
        };
        Err(Error::Unavailable(cause.unwrap_or_else(silent)))
    }

    /// Waits for this long, or until the view changes.
    async fn pause(&self, search: &mut Search, pause: Duration) {
        let view = self.cluster.view();
        let has_changed = |new: &View| !std::ptr::eq(new, &raw const *view);
        if timeout(pause, self.cluster.until(has_changed))
            .await
            .is_ok()
        {
            search.on_view_change();
        }
    }

    /// Offers a request to one member, which may be this node.
    pub async fn offer(&self, member: &Arc<Member>, offer: Offer) -> Result<Route, Refusal> {
        let usage = offer.usage;
        let is_closed = self.cluster.traffic.closed_at.initialized();
        if is_closed && usage == Usage::Stream {
            return Err(Refusal::Final("it is stopping".to_owned()));
        }
        if member.process != self.cluster.process {
            self.check_capacity(usage, Some(member.process))?;
            let lease = Lease::new(&self.cluster, Destination::Peer(Arc::clone(member)));
            // A local request should not pay for the size of this future.
            let upstream = Box::pin(self.call(member, &Call::Offer(offer))).await?;
            return Ok(Route {
                upstream,
                lease,
                usage,
            });
        }
        // This node's app is the last resort of a request without a key, even outside the ring.
        let hold = match offer.target {
            Target::Any if !is_closed => None,
            _ => self.admit(&offer).map_err(|refusal| match refusal {
                // If the app itself is waiting for this request, it would never exit.
                Refusal::Releasing(_) if self.cluster.holder.with(|it, _| it.awaits_exit()) => {
                    Refusal::Final("it is stopping, and keeps the key until it exits".to_owned())
                }
                refusal => refusal,
            })?,
        };
        self.connect(hold, usage).await
    }

    fn check_capacity(&self, usage: Usage, peer: Option<ProcessId>) -> Result<(), Refusal> {
        // The log line names the request's target, which may have plenty of room.
        let full = |reason| Refusal::Final(format!("{} is full: {reason}", self.cluster.me));
        self.with_room(|capacity| capacity.admit(usage, peer))
            .map_err(full)
    }

    /// Runs a check of the capacity. Idle connections give way before it fails.
    pub fn with_room(&self, check: impl Fn(&Capacity) -> Result<(), String>) -> Result<(), String> {
        check(&self.capacity).or_else(|_| {
            self.app.make_room();
            self.peers.make_room();
            check(&self.capacity)
        })
    }

    async fn call(&self, member: &Member, call: &Call) -> Result<Upstream, Refusal> {
        let process = member.process;
        tokio::select! {
            biased;
            // A node that is paused or cut off never answers, so wait only until the roster says so.
            () = self.cluster.until(|view| view.is_unreachable(process)) => {
                let is_member = self.cluster.view().member(process).is_some();
                let cut = || Refusal::Final("it does not answer this node's heartbeats".to_owned());
                Err(if is_member { cut() } else { is_down() })
            }
            result = self.peers.offer(member, call) => result,
        }
    }

    /// Connects to the app if this node serves the target. It never forwards, so a request takes one
    /// hop even while the nodes disagree.
    pub async fn accept(&self, offer: &Offer) -> Result<Route, Refusal> {
        self.connect(self.admit(offer)?, offer.usage).await
    }

    fn admit(&self, offer: &Offer) -> Result<Option<Hold>, Refusal> {
        let holder = &self.cluster.holder;
        let kind = match offer.usage {
            Usage::Stream => Kind::Stream,
            Usage::Request(_) => Kind::Exchange,
        };
        match &offer.target {
            Target::Key(key) => holder.accept(*key, offer.referrer, kind).map(Some),
            _ if self.cluster.traffic.closed_at.initialized() => Err(Refusal::OutOfRing),
            Target::Own if holder.count() > 0 => Ok(None),
            _ if self.cluster.view().me.is_in_ring => Ok(None),
            _ => Err(Refusal::OutOfRing),
        }
    }

    async fn connect(&self, hold: Option<Hold>, usage: Usage) -> Result<Route, Refusal> {
        let keyless = || Destination::Keyless {
            _counted: self.cluster.traffic.count_keyless(),
        };
        let destination = hold.map_or_else(keyless, Destination::Held);
        self.check_capacity(usage, None)?;
        let lease = Lease::new(&self.cluster, destination);
        let connection = self.app.connection(usage).await;
        match connection.inspect_err(|_| self.health.record_failure()) {
            Ok(upstream) => Ok(Route {
                upstream,
                lease,
                usage,
            }),
            // Leave whatever becomes free to requests.
            Err(error) if usage == Usage::Stream && is_exhaustion(&error) => {
                Err(Refusal::Final(self.cannot_connect(&error)))
            }
            Err(error) => Err(Refusal::NotNow(self.cannot_connect(&error))),
        }
    }

    fn cannot_connect(&self, error: &io::Error) -> String {
        if is_exhaustion(error) {
            return format!("it is out of local ports or file descriptors: {error}");
        }
        format!("cannot connect to its app at {}: {error}", self.app.address)
    }

    /// Sends a prepared request, and returns the response with its body still streaming. Cancels
    /// `reset` if that body is overdue.
    pub async fn send(
        self: &Arc<Self>,
        mut route: Route,
        mut request: Request<Body>,
        summary: &Summary,
        reset: &CancellationToken,
    ) -> Result<Reply, Error> {
        if self.handoff.is_some()
            && let (Destination::Held(hold), Some(name)) = (&route.lease.destination, &summary.key)
            && !hold.set_name(name.as_bytes())
        {
            return Err(Error::BadRequest(
                "another key with the same hash is in use",
            ));
        }
        let (method, headers) = (request.method(), request.headers());
        let is_handshake = headers.contains_key(UPGRADE);
        let event_source = EventSource::of(method, headers);
        // This stands if the client leaves, which drops this future. An event stream may end at any
        // time, so nothing waits for its handler.
        route.lease.record(match event_source {
            Some(_) => Outcome::Served,
            None => Outcome::Abandoned,
        });
        let (lease, counts) = (&route.lease, &self.cluster.metrics.counts);
        let reuse = Reuse::after_request(route.usage, method, headers);
        let reuse = reuse.filter(|_| !route.upstream.is_single_use);
        let is_sent = (!request.body().is_end_stream()).then(Arc::<AtomicBool>::default);
        if let Some(is_sent) = &is_sent {
            request = request.map(|body| Tracked(body, Arc::clone(is_sent)).boxed());
        }
        if lease.peer().is_some() {
            counts.forwarded.inc();
        } else {
            counts.requests.inc();
            if reuse.is_none() {
                // Otherwise, the app might find a second request in a body that it ignores.
                request.headers_mut().entry(CONNECTION).or_insert(CLOSE);
            }
        }
        let may_stream = route.usage == Usage::Stream && is_sent.is_none();
        if may_stream {
            route.upstream.prepare_takeover();
        }
        // A client repeats only a GET, and would take any other cut stream for a whole one.
        let may_end_anywhere = may_stream && event_source.is_some();
        let response = tokio::select! {
            biased;
            () = lease.overdue(event_source.is_some()) => {
                let cause = self.cause(lease, lease.why_revoked());
                let error = Error::Failed("its key moved before it responded", cause);
                // For an event stream, this is a normal end.
                return match event_source {
                    Some(_) => Ok(error.to_response(event_source).into()),
                    None => Err(error),
                };
            }
            response = self.transmit(&mut route.upstream, lease, request, may_stream) => response,
        };
        route.lease.record(match &response {
            Ok(response) if response.status().is_client_error() => Outcome::Rejected,
            Err(Error::BadBody) => Outcome::Abandoned,
            _ => Outcome::Served,
        });
        let (lease, response) = (&route.lease, response?);
        if lease.peer().is_none() {
            self.health.record_answer();
        }
        let is_early = is_sent.is_some_and(|it| !it.load(Relaxed));
        let afterward = match lease.peer() {
            Some(_) if is_early || route.usage == Usage::Stream => Afterward::Close,
            Some(peer) => Afterward::KeepForPeer(peer.process),
            None if is_last_message(response.version(), response.headers()) => Afterward::Close,
            None => reuse
                .and_then(|it| it.after_response(response.status(), response.headers(), is_early))
                .map_or(Afterward::Close, Afterward::KeepForApp),
        };
        let (mut head, body) = response.into_parts();
        let is_event_stream =
            may_end_anywhere && head.status == StatusCode::OK && has_event_stream(&head);
        let events = is_event_stream
            .then(|| Decoder::of(&head.headers))
            .flatten();
        let failed = |reason| Error::Failed(reason, self.cause(lease, reason));
        prepare_response(&mut head, is_handshake).map_err(failed)?;
        if events.is_none() && head.status != StatusCode::SWITCHING_PROTOCOLS {
            if may_stream {
                route.upstream.cancel_takeover();
            }
            if is_early {
                // The rest of the request may never be read, and hyper would close silently.
                head.headers.insert(CONNECTION, CLOSE);
            }
            let body = self.stream(route, afterward, body, summary, reset);
            return Ok(Response::from_parts(head, body).into());
        }
        let taken = route.upstream.take_over();
        let (server, slot) = taken.ok_or_else(|| failed("its response's head is too large"))?;
        route.lease.slot = Some(slot);
        let (takeover, body) = match events {
            None => (Takeover::WebSocket(server), full("")),
            Some(decoder) => {
                head.headers.insert(CONNECTION, CLOSE);
                let endless = Body::new(StreamBody::new(stream::pending()));
                (Takeover::Events(Source { server, decoder }), endless)
            }
        };
        Ok(Reply {
            response: Response::from_parts(head, body),
            takeover: Some(Box::new((takeover, route.lease))),
        })
    }

    /// Writes a request. If the app turns out to have closed the connection before any of it was
    /// written, uses a new one.
    async fn transmit(
        &self,
        upstream: &mut Upstream,
        lease: &Lease,
        request: Request<Body>,
        may_stream: bool,
    ) -> Result<Response<Incoming>, Error> {
        let mut result = upstream.send(request).await;
        if let Err(error) = &mut result
            && lease.peer().is_none()
            && let Some(request) = error.take_message()
        {
            let retry = async {
                let unavailable =
                    |it| Error::Unavailable(self.cause(lease, self.cannot_connect(&it)));
                *upstream = self.app.connect().await.map_err(unavailable)?;
                if may_stream {
                    upstream.prepare_takeover();
                }
                Ok::<_, Error>(upstream.send(request).await)
            };
            result = Box::pin(retry).await?;
        }
        result.map_err(|error| self.broken(lease, error.error()))
    }

    /// Returns the node whose app a lease leads to.
    pub fn destination<'a>(&'a self, lease: &'a Lease) -> &'a NodeId {
        let peer = lease.peer().map(|peer| &peer.name);
        peer.unwrap_or(&self.cluster.me)
    }

    fn cause(&self, lease: &Lease, reason: impl Display) -> Cause {
        Cause::new(self.destination(lease), reason)
    }

    fn broken(&self, lease: &Lease, error: &hyper::Error) -> Error {
        // Clients abandon uploads all the time, which must not look like a failing app.
        let source = error.source().filter(|_| error.is_user());
        if source
            .and_then(|it| it.downcast_ref::<hyper::Error>())
            .is_some()
        {
            return Error::BadBody;
        }
        let other_end = if lease.peer().is_some() {
            "it"
        } else {
            self.health.record_failure();
            "its app"
        };
        let error = with_sources(error);
        let reason = format!("the connection to {other_end} failed: {error}");
        Error::Failed("the connection to it failed", self.cause(lease, reason))
    }

    /// Keeps a route open for as long as the returned body needs it.
    fn stream(
        self: &Arc<Self>,
        mut route: Route,
        afterward: Afterward,
        mut body: Incoming,
        summary: &Summary,
        reset: &CancellationToken,
    ) -> Body {
        // Most bodies arrive together with their head.
        let first = poll_now(body.frame()).flatten();
        let is_complete = body.is_end_stream() && !matches!(first, Some(Err(_)));
        if is_complete && (route.upstream.is_ready() || route.upstream.is_closed()) {
            self.keep(route.upstream, afterward);
            let data = first.and_then(|frame| frame.ok()?.into_data().ok());
            return full(data.unwrap_or_default());
        }
        // hyper decodes the next chunk once the first has been taken, and it is often the last.
        if route.upstream.refresh() && route.upstream.is_ready() {
            self.keep(route.upstream, afterward);
            return Body::new(StreamBody::new(
                stream::iter(first).chain(BodyStream::new(body)),
            ));
        }
        if route.lease.peer().is_none() && !is_complete {
            route.upstream.acknowledge();
        }
        let (mut end, ended) = oneshot::channel::<()>();
        let is_whole = Arc::new(AtomicBool::new(is_complete));
        let body = Tracked(body, Arc::clone(&is_whole));
        let (this, summary) = (Arc::clone(self), summary.clone());
        let node = self.destination(&route.lease).clone();
        let log = move |reason: &str| this.log_truncated(&summary, &node, reason);
        let (this, reset, log_overdue) = (Arc::clone(self), reset.clone(), log.clone());
        // Only a task can watch the lease, because nothing polls the body while the client is stalled.
        self.tasks.spawn(async move {
            let Route {
                mut upstream,
                mut lease,
                ..
            } = route;
            tokio::select! {
                () = lease.overdue(false) => {
                    log_overdue(lease.why_revoked());
                    reset.cancel();
                },
                () = upstream.during(end.closed()) => if !matches!(afterward, Afterward::Close)
                    && let Ok(ready) = timeout(SETTLE_TIMEOUT, upstream.ready()).await
                    // Otherwise, the client may have caused the close, by leaving.
                    && (ready.is_ok() || is_complete)
                {
                    this.keep(upstream, afterward);
                },
            }
            if !is_whole.load(Relaxed) {
                lease.abandon_response();
            }
        });
        if body.is_end_stream() && first.is_none() {
            // A body of unknown length would be sent in chunks.
            return owning(body, ended);
        }
        let frames = stream::iter(first).chain(BodyStream::new(body));
        let frames = frames.inspect_err(move |error| log(&with_sources(error)));
        owning(StreamBody::new(frames), ended)
    }

    fn log_truncated(&self, summary: &Summary, node: &NodeId, reason: impl Display) {
        let cause = Cause::new(node, format!("the response broke off: {reason}"));
        self.errors.record(summary, &Error::Truncated(cause));
    }

    /// Keeps a connection whose exchange is complete, if it may be reused.
    fn keep(&self, upstream: Upstream, afterward: Afterward) {
        match afterward {
            Afterward::Close => {}
            Afterward::KeepForPeer(peer) => self.peers.keep(peer, upstream),
            Afterward::KeepForApp(reuse) => self.app.keep(upstream, reuse),
        }
    }

    /// Relays an event stream until it ends, or until its lease is revoked.
    pub async fn relay_events(
        &self,
        mut sink: Sink,
        mut source: Source,
        lease: Lease,
        summary: Summary,
    ) {
        let _in_progress = self.cluster.traffic.all.token();
        let result = tokio::select! {
            result = sink.relay(&mut source) => result,
            _ = lease.revoked() => Ok(()),
        };
        if let Err(Broken::Server(error)) = &result {
            self.log_truncated(&summary, self.destination(&lease), error);
        }
        // A slow client must not hold up the key.
        drop((source, lease));
        // Box the ending, so that its timers take no memory while the stream is open.
        Box::pin(async {
            if result.is_ok() && matches!(timeout(GRACE, sink.finish()).await, Ok(Ok(()))) {
                linger(sink.socket).await;
            } else {
                // A clean close could make a truncated response look complete.
                sink.socket.reset_on_drop();
            }
        })
        .await;
    }

    /// Relays a WebSocket until it ends, or until its lease is revoked.
    pub async fn relay(&self, tunnel: &mut Tunnel, lease: &mut Lease) {
        let traffic = &self.cluster.traffic;
        self.cluster.metrics.counts.websockets.replace(0, 1);
        if lease.peer().is_some() {
            traffic.record_forwarded_websocket();
        }
        // Box the endings, so that their timers take no memory while the tunnel is open.
        let relaying = async {
            tunnel.relay().await;
            Box::pin(tunnel.finish()).await;
        };
        let revoked = async {
            let deadline = lease.revoked().await;
            if lease.peer().is_none() || !traffic.closed_at.initialized() {
                return deadline;
            }
            Box::pin(traffic.until_forwarded_may_close()).await;
            Instant::now() + GRACE
        };
        let deadline = tokio::select! {
            () = relaying => None,
            deadline = revoked => Some(deadline),
        };
        if let Some(deadline) = deadline {
            self.cluster.metrics.counts.moved.inc();
            let destination = std::mem::replace(&mut lease.destination, Destination::Closed);
            let is_release =
                matches!(&destination, Destination::Held(it) if it.released_at.initialized());
            Box::pin(tunnel.close(deadline, Some(destination))).await;
            if is_release
                && tunnel.is_server_behind()
                && let Some(count) = locked(&self.slow_app_log).allow()
            {
                tracing::warn!(node = %self.cluster.me, count,
                    "the app did not close a WebSocket within 5 s, so it may still be using a key \
                     that is moving");
            }
        }
        self.cluster.metrics.counts.websockets.replace(1, 0);
    }
}

fn is_down() -> Refusal {
    Refusal::NotNow("it is no member".to_owned())
}
