//! Takes a request to its target, in two steps.
//!
//! [`Forwarder::route`] finds a connection, and tries again for as long as no app can have seen the
//! request. [`Forwarder::send`] then sends it, exactly once. The entry node and the holder run the
//! same code: the only difference is whether a [`Route`] leads to a peer or to the app.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::{Request, Response, StatusCode};
use ringpost_base::id::NodeId;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::{Member, PeerId, View};
use ringpost_net::runtime::controls::ProcessControls;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::config::ProxyConfig;
use crate::error::{Body, Cause, Error, full, owning, with_sources};
use crate::error_log::ErrorLog;
use crate::holder::Hold;
use crate::lease::Lease;
use crate::peers::{Call, Peers};
use crate::rules::headers::{has_event_stream, prepare_response, wants_event_stream};
use crate::rules::search::Search;
use crate::rules::target::{Key, Refusal, Target, any_members, is_gone, is_in_ring, is_stopping};
use crate::tunnel::{GRACE, Tunnel, Upgraded};
use crate::upstream::Upstream;

/// The state that all of a node's connections share.
pub struct Forwarder {
    pub config: ProxyConfig,
    pub cluster: Arc<Cluster>,
    pub peers: Arc<Peers>,
    pub errors: ErrorLog,
    pub controls: Box<dyn ProcessControls>,
    pub gauges: Arc<Gauges>,
    pub tasks: Tasks,
    pub slow_app_log: Mutex<LogThrottle>,
}

/// A connection that is ready for one request.
pub struct Route {
    upstream: Upstream,
    pub lease: Lease,
}

/// A response, and what becomes of the connection that it is sent on.
pub struct Reply {
    pub response: Response<Body>,
    /// For a 101, the other half of the tunnel.
    pub upgrade: Option<(Upgraded, Lease)>,
}

impl From<Response<Body>> for Reply {
    fn from(response: Response<Body>) -> Self {
        let upgrade = None;
        Self { response, upgrade }
    }
}

impl Forwarder {
    /// Finds a route for a request with this key, or for one without a key.
    pub async fn route(&self, key: Option<Key>) -> Result<Route, Error> {
        self.search(|view, node, referrer| async move {
            if let Some(key) = key {
                let member = view.member(&node).ok_or_else(is_down)?;
                return self.offer(member, Target::Key(key), referrer).await;
            }
            let mut first_refusal = None;
            for member in any_members(&view) {
                match self.offer(member, Target::Any, None).await {
                    Ok(route) => return Ok(route),
                    Err(refusal) => first_refusal.get_or_insert(refusal),
                };
            }
            Err(first_refusal.unwrap_or_else(is_down))
        })
        .await
    }

    /// Finds the member that would get a request with this key, without creating a hold.
    pub async fn locate(&self, key: Key) -> Result<Member, Error> {
        self.search(|view, node, referrer| async move {
            let member = view.member(&node).ok_or_else(is_down)?;
            if node == view.me {
                self.cluster.holder.locate(key, referrer.as_ref())?;
            } else {
                let upstream = self.call(member, &Call::Locate(key, referrer)).await?;
                self.peers.keep(&node, upstream);
            }
            Ok(member.clone())
        })
        .await
    }

    /// Runs a [`Search`], calling `attempt` with the current view, the node to ask and its referrer.
    async fn search<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        attempt: impl Fn(Arc<View>, NodeId, Option<NodeId>) -> F,
    ) -> Result<T, Error> {
        let started = Instant::now();
        let mut search = Search::new(&self.config.node.id, self.config.timing.handoff_delay);
        let mut stopped = std::pin::pin!(async {
            self.cluster.until(is_stopping).await;
            sleep(GRACE).await;
        });
        let mut pause = None;
        // Why the last round ended.
        let mut cause = None;
        loop {
            let deadline = started + search.timeout;
            let step = async {
                if let Some(pause) = pause.take() {
                    self.pause(&mut search, pause).await;
                }
                let (node, referrer) = (search.node.clone(), search.referrer.clone());
                attempt(self.cluster.view(), node, referrer).await
            };
            let result = tokio::select! {
                biased;
                result = step => result,
                () = sleep_until(deadline) => break,
                () = &mut stopped => break,
            };
            let refusal = match result {
                Ok(found) => return Ok(found),
                Err(refusal) => refusal,
            };
            let node = search.node.clone();
            if let Refusal::Full(reason) = refusal {
                return Err(Error::Unavailable(Cause { node, reason }));
            }
            pause = search.advance(&refusal, rand::random());
            if pause.is_some() {
                cause = Some(Cause::new(&node, refusal));
            }
        }
        let silent = || Cause::new(&search.node, "it does not respond");
        Err(Error::Unavailable(cause.unwrap_or_else(silent)))
    }

    /// Waits for this long, or until the ring changes.
    async fn pause(&self, search: &mut Search, pause: Duration) {
        let view = self.cluster.view();
        let has_changed = |new: &View| !Arc::ptr_eq(&new.ring, &view.ring);
        if timeout(pause, self.cluster.until(has_changed))
            .await
            .is_ok()
        {
            search.on_ring_change();
        }
    }

    /// Offers a request to one member, which may be this node.
    pub async fn offer(
        &self,
        member: &Member,
        target: Target,
        referrer: Option<NodeId>,
    ) -> Result<Route, Refusal> {
        if member.id != self.config.node.id {
            let lease = Lease::new(&self.cluster, Some(member.into()), None);
            let upstream = self.call(member, &Call::Offer(target, referrer)).await?;
            return Ok(Route { upstream, lease });
        }
        match target {
            // This node's app is the last resort, even outside the ring.
            Target::Any => self.connect(None).await,
            _ => self.accept(&target, referrer.as_ref()).await,
        }
    }

    async fn call(&self, member: &Member, call: &Call) -> Result<Upstream, Refusal> {
        let process = PeerId::from(member);
        tokio::select! {
            biased;
            // A node that is paused or cut off never answers, so wait only until gossip says so.
            () = self.cluster.until(|view| is_gone(view, &process)) => Err(is_down()),
            result = self.peers.offer(member, call) => result,
        }
    }

    /// Connects to the app if this node serves the target. It never forwards, so a request takes one
    /// hop even while the nodes disagree.
    pub async fn accept(
        &self,
        target: &Target,
        referrer: Option<&NodeId>,
    ) -> Result<Route, Refusal> {
        let (holder, me) = (&self.cluster.holder, &self.config.node.id);
        let hold = match target {
            Target::Key(key) => Some(holder.accept(*key, referrer)?),
            Target::Node(id) if id != me => return Err(is_down()),
            Target::Node(_) if holder.count() > 0 => None,
            _ if is_in_ring(&self.cluster.view(), me) => None,
            _ => return Err(Refusal::OutOfRing),
        };
        self.connect(hold).await
    }

    async fn connect(&self, hold: Option<Hold>) -> Result<Route, Refusal> {
        let lease = Lease::new(&self.cluster, None, hold);
        let upstream = Upstream::to_app(&self.config).await.map_err(|error| {
            let app = &self.config.upstream;
            Refusal::NotNow(format!("cannot connect to its app at {app}: {error}"))
        })?;
        Ok(Route { upstream, lease })
    }

    /// Sends a prepared request, and returns the response with its body still streaming. Cancels
    /// `reset` if that body is overdue.
    pub async fn send(
        self: &Arc<Self>,
        route: Route,
        mut request: Request<Body>,
        reset: &CancellationToken,
    ) -> Result<Reply, Error> {
        let Route {
            mut upstream,
            lease,
        } = route;
        let is_handshake = request.headers().contains_key(UPGRADE);
        let wants_events = wants_event_stream(&request);
        if lease.peer.is_none() {
            self.cluster.metrics.counts.requests.inc();
            let close = HeaderValue::from_static("close");
            request.headers_mut().entry(CONNECTION).or_insert(close);
        } else {
            self.cluster.metrics.counts.forwarded.inc();
        }
        lease.hold.iter().for_each(Hold::mark_used);
        let peer = lease.peer.as_ref().map(|peer| &peer.node);
        let cause = |reason: &str| Cause::new(peer.unwrap_or(&self.config.node.id), reason);
        let broken = |error: hyper::Error| {
            let other_end = if peer.is_some() { "it" } else { "its app" };
            let error = with_sources(&error);
            let reason = format!("the connection to {other_end} failed: {error}");
            Error::Failed("the connection to it failed", cause(&reason))
        };
        let mut response = tokio::select! {
            response = upstream.send(request) => response.map_err(broken)?,
            () = lease.overdue(wants_events) => {
                return Err(Error::Failed("its key moved before it responded", cause(lease.why_revoked())));
            }
        };
        let mut upgraded = None;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            upgraded = Some(Upstream::upgrade(&mut response).await.map_err(broken)?);
        }
        let (mut head, body) = response.into_parts();
        prepare_response(&mut head, is_handshake)
            .map_err(|reason| Error::Failed(reason, cause(reason)))?;
        Ok(match upgraded {
            None => {
                let is_event_stream = wants_events && has_event_stream(&head);
                let route = Route { upstream, lease };
                let body = self.stream(route, body, is_event_stream, reset.clone());
                Response::from_parts(head, body).into()
            }
            Some(upgraded) => Reply {
                response: Response::from_parts(head, full("")),
                upgrade: Some((upgraded, lease)),
            },
        })
    }

    /// Keeps a route open for as long as the returned body exists. This needs a task, because
    /// nothing polls the body while the client is stalled.
    fn stream(
        self: &Arc<Self>,
        route: Route,
        body: Incoming,
        is_event_stream: bool,
        reset: CancellationToken,
    ) -> Body {
        let (mut end, ended) = oneshot::channel::<()>();
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            let Route { upstream, lease } = route;
            tokio::select! {
                () = lease.overdue(is_event_stream) => if is_event_stream {
                    // End the body before `upstream` is dropped, which would make it fail.
                    drop(end);
                } else {
                    reset.cancel();
                },
                () = end.closed() => if let Some(peer) = &lease.peer {
                    this.peers.recycle(&peer.node, upstream).await;
                },
            }
        });
        if is_event_stream {
            // A client discards an incomplete event, so the stream can end anywhere.
            let frames = BodyStream::new(body).take_until(ended);
            return Body::new(StreamBody::new(frames));
        }
        owning(body, ended)
    }

    /// Relays a WebSocket until it ends, or until its lease is revoked.
    pub async fn relay(&self, tunnel: &mut Tunnel, lease: &mut Lease) {
        self.cluster.metrics.counts.websockets.replace(0, 1);
        // Box the endings, so that their timers take no memory while the tunnel is open.
        let relaying = async {
            tunnel.relay().await;
            Box::pin(tunnel.finish()).await;
        };
        let deadline = tokio::select! {
            () = relaying => None,
            deadline = lease.revoked() => Some(deadline),
        };
        if let Some(deadline) = deadline {
            self.cluster.metrics.counts.moved.inc();
            let hold = lease.hold.take();
            let is_release = hold.is_some();
            Box::pin(tunnel.close(deadline, hold)).await;
            if is_release
                && tunnel.is_server_behind()
                && let Some(count) = locked(&self.slow_app_log).allow()
            {
                tracing::warn!(node = %self.config.node.id, count,
                    "the app did not close a WebSocket within 5 s, so it may still be using a key \
                     that is moving");
            }
        }
        self.cluster.metrics.counts.websockets.replace(1, 0);
    }
}

fn is_down() -> Refusal {
    Refusal::NotNow("it is down".to_owned())
}
