//! Takes a request to its target, in two steps.
//!
//! [`Forwarder::route`] finds a connection, and tries again for as long as no app can have seen the
//! request. [`Forwarder::send`] then sends it, exactly once. The entry node and the owner run the
//! same code: the only difference is whether a [`Route`] leads to a peer or to the app.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::{Request, Response, StatusCode};
use ringpost_base::id::NodeId;
use ringpost_base::metrics::gauges::Gauges;
use ringpost_base::metrics::proxy::ProxyMetrics;
use ringpost_base::util::backoff::Backoff;
use ringpost_cluster::ring::view::{Member, View};
use ringpost_net::runtime::tasks::Tasks;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::cluster::Cluster;
use crate::config::ProxyConfig;
use crate::error::{Body, Error, full};
use crate::rules::headers::prepare_response;
use crate::rules::target::Target;
use crate::tunnel::{GRACE, Tunnel, Upgraded};
use crate::upstream::{Peers, Upstream};

/// How long a request waits for an app. This outlasts the detection of a dead node (about 2 s) and
/// of a dead app (about 6 s).
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The state that all of a node's connections share.
pub struct Forwarder {
    pub config: ProxyConfig,
    pub cluster: Arc<Cluster>,
    pub peers: Peers,
    pub metrics: ProxyMetrics,
    pub gauges: Arc<Gauges>,
    pub tasks: Tasks,
    /// Tracks what a stopping node waits for: client connections, responses and WebSockets.
    pub in_progress: TaskTracker,
}

/// A connection that is ready for one request.
pub struct Route {
    upstream: Upstream,
    lease: Lease,
}

/// What a connection is for, and which node it leads to. It is valid until the target moves.
pub struct Lease {
    target: Target,
    node: NodeId,
    /// When the target moved, if it has.
    moved_at: OnceLock<Instant>,
    _in_progress: TaskTrackerToken,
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
    /// Finds a route to `target`, waiting up to [`ROUTE_TIMEOUT`] for the nodes to agree on one.
    pub async fn route(&self, target: &Target) -> Result<Route, Error> {
        let mut backoff = Backoff::spread(RETRY_DELAY_MIN, RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let retrying = async {
            loop {
                let view = self.cluster.view();
                if let Some(route) = self.try_route(target, &view).await {
                    return route;
                }
                let has_changed = self
                    .cluster
                    .until(|new| !Arc::ptr_eq(&new.ring, &view.ring));
                let _ = timeout(backoff.next(rand::random()), has_changed).await;
            }
        };
        timeout(ROUTE_TIMEOUT, retrying).await.map_err(|_| {
            self.metrics.unavailable.inc();
            Error::Unavailable
        })
    }

    /// Tries each of the target's candidates once.
    pub async fn try_route(&self, target: &Target, view: &View) -> Option<Route> {
        for member in target.candidates(view) {
            // A node that is paused or cut off never answers, so wait only until gossip says so.
            let is_replaced = |view: &View| {
                let mut candidates = target.candidates(view).into_iter();
                !candidates.any(|other| other.id == member.id && other.peer == member.peer)
            };
            let result = tokio::select! {
                result = self.connect(member, target) => result,
                () = self.cluster.until(is_replaced) => continue,
            };
            match result {
                Ok(route) => return Some(route),
                Err(error) => tracing::debug!(to = %member.id, %error, "cannot forward a request"),
            }
        }
        None
    }

    async fn connect(&self, member: &Member, target: &Target) -> io::Result<Route> {
        let lease = Lease {
            target: target.clone(),
            node: member.id.clone(),
            moved_at: OnceLock::new(),
            _in_progress: self.in_progress.token(),
        };
        let upstream = if self.is_local(&lease) {
            Upstream::to_app(&self.config).await?
        } else {
            self.peers.offer(member, target).await?
        };
        Ok(Route { upstream, lease })
    }

    fn is_local(&self, lease: &Lease) -> bool {
        lease.node == self.config.node.id
    }

    /// Completes once the lease's connection must be closed, which may be the case already.
    async fn moved(&self, lease: &Lease) {
        let has_moved = |view: &View| lease.target.has_moved(view, &lease.node);
        self.cluster.until(has_moved).await;
    }

    /// Completes once a response has run out of time, because its target has moved.
    async fn overdue(&self, lease: &Lease) {
        if lease.moved_at.get().is_none() {
            self.moved(lease).await;
        }
        sleep_until(*lease.moved_at.get_or_init(Instant::now) + GRACE).await;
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
        if self.is_local(&lease) {
            self.metrics.requests.inc();
            let close = HeaderValue::from_static("close");
            request.headers_mut().entry(CONNECTION).or_insert(close);
        } else {
            self.metrics.forwarded.inc();
        }
        let broken = |error: hyper::Error| {
            tracing::debug!(to = %lease.node, ?error, "a request failed");
            self.fail("the connection to it failed")
        };
        let mut response = tokio::select! {
            response = upstream.send(request) => response.map_err(broken)?,
            () = self.overdue(&lease) => return Err(self.fail("its key moved before it responded")),
        };
        let mut upgraded = None;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            upgraded = Some(Upstream::upgrade(&mut response).await.map_err(broken)?);
        }
        let (mut head, body) = response.into_parts();
        prepare_response(&mut head, is_handshake).map_err(|reason| self.fail(reason))?;
        Ok(match upgraded {
            None => {
                let body = self.stream(Route { upstream, lease }, body, reset.clone());
                Response::from_parts(head, body).into()
            }
            Some(upgraded) => Reply {
                response: Response::from_parts(head, full("")),
                upgrade: Some((upgraded, lease)),
            },
        })
    }

    fn fail(&self, reason: &'static str) -> Error {
        self.metrics.failed.inc();
        Error::Failed(reason)
    }

    /// Keeps a route open for as long as the returned body exists. This needs a task, because
    /// nothing polls the body while the client is stalled.
    fn stream(self: &Arc<Self>, route: Route, body: Incoming, reset: CancellationToken) -> Body {
        let (held, dropped) = oneshot::channel::<()>();
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            let Route { upstream, lease } = route;
            tokio::select! {
                () = this.overdue(&lease) => reset.cancel(),
                _ = dropped => if !this.is_local(&lease) {
                    this.peers.recycle(&lease.node, upstream).await;
                },
            }
        });
        // Unlike `map_frame`, `map_err` preserves the body's size hint.
        let body = body.map_err(move |error| {
            let _held_by_the_body = &held;
            error
        });
        body.boxed()
    }

    /// Relays a WebSocket until it ends, or until its target moves.
    pub async fn relay(&self, tunnel: &mut Tunnel, lease: &Lease) {
        self.metrics.websockets.replace(0, 1);
        tokio::select! {
            // Box the endings, so that their timers take no memory while the tunnel is open.
            () = tunnel.relay() => Box::pin(tunnel.finish()).await,
            () = self.moved(lease) => {
                self.metrics.moved.inc();
                Box::pin(tunnel.close()).await;
            }
        }
        self.metrics.websockets.replace(1, 0);
    }
}
