//! Outgoing HTTP connections, to the app and to other nodes.
//!
//! A request must never be repeated once an app may have seen it. So it is only written to a
//! connection that has just been shown to work, and any failure before that is safe to retry:
//!
//! - A connection to the **app** is new, and serves one request. A reused one might be closing at
//!   that very moment, and we could not tell that from a crash.
//! - A **peer** first receives an *offer*, which names the target but holds nothing of the request.
//!   It accepts only if it serves that target and has connected to its app. The next request on the
//!   connection is then the real one. Connections to peers are reused, but never shared, so a
//!   stalled client holds up no other.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::Member;
use ringpost_cluster::ring::{PartitionId, Partitions};
use ringpost_net::peer::{PeerGate, raw};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::config::ProxyConfig;
use crate::error::{Body, full};
use crate::rules::target::Target;
use crate::socket::{IgnoreWriteErrors, Socket, configure_peer, connect_to_app};
use crate::tunnel::Upgraded;

/// Timeout for connecting to the app, which only expires if its listen backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most that a connection buffers in each direction, and so the largest response head.
const BUFFER_BYTES_MAX: usize = 64 * 1024;
/// How long an unused connection to a peer is kept. This bounds their number by the recent load.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum number of new connections in progress to one peer. Further requests wait. A peer evicts
/// unfinished handshakes beyond a few hundred, which a wave of reconnecting clients would exceed.
const DIALS_MAX: usize = 64;
const OFFER_METHOD: &str = "OFFER";

/// An HTTP/1.1 client connection, which closes when it is dropped.
pub struct Upstream {
    sender: http1::SendRequest<Body>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

impl Upstream {
    async fn new(socket: Socket) -> io::Result<Self> {
        let (sender, connection) = http1::Builder::new()
            .preserve_header_case(true)
            .title_case_headers(true)
            .max_buf_size(BUFFER_BYTES_MAX)
            .handshake(TokioIo::new(IgnoreWriteErrors(socket)))
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            _driver: AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades())),
        })
    }

    pub async fn to_app(config: &ProxyConfig) -> io::Result<Self> {
        Self::new(timeout(CONNECT_TIMEOUT, connect_to_app(&config.upstream)).await??).await
    }

    /// Sends a request, and returns as soon as the head of its response has arrived.
    pub async fn send(&mut self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        self.sender.ready().await?;
        self.sender.send_request(request).await
    }

    /// Takes the socket back from hyper, after it has returned this 101 response.
    pub async fn upgrade(response: &mut Response<Incoming>) -> hyper::Result<Upgraded> {
        let upgraded = hyper::upgrade::on(response).await?;
        let parts = upgraded.downcast::<TokioIo<IgnoreWriteErrors>>();
        let parts = parts.expect("hyper returns the socket that it was given");
        Ok(Upgraded {
            socket: parts.io.into_inner().0,
            already_read: parts.read_buf,
        })
    }

    /// Returns whether the peer accepts the next request, which is for `target`.
    async fn offer(&mut self, peer: &NodeId, target: &Target) -> io::Result<bool> {
        let path = match target {
            Target::Owner(partition) => format!("/partitions/{}", partition.0),
            Target::Node(_) | Target::Any => format!("/nodes/{peer}"),
        };
        let offer = Request::builder()
            .method(OFFER_METHOD)
            .uri(path)
            .body(full(""));
        let response = self
            .send(offer.expect("a node ID is a valid path segment"))
            .await;
        Ok(response.map_err(io::Error::other)?.status() == StatusCode::NO_CONTENT)
    }
}

/// Returns the target that a peer is offering, or `None` if the request is not a valid offer.
pub fn parse_offer<B>(request: &Request<B>) -> Option<Target> {
    let target = match request.uri().path().strip_prefix('/')?.split_once('/')? {
        ("partitions", number) => {
            let partition = PartitionId(number.parse().ok()?);
            Partitions::MAX
                .contains(partition)
                .then_some(Target::Owner(partition))
        }
        ("nodes", id) => NodeId::new(id).ok().map(Target::Node),
        _ => None,
    };
    target.filter(|_| request.method() == OFFER_METHOD)
}

/// Checks the app once, and fails if it is not healthy.
pub async fn check_app(config: &ProxyConfig) -> io::Result<()> {
    let mut app = Upstream::to_app(config).await?;
    let Some(path) = &config.health_path else {
        return Ok(());
    };
    let request = Request::get(path)
        .header(HOST, &config.upstream)
        .header(CONNECTION, "close");
    let request = request.body(full("")).map_err(io::Error::other)?;
    let response = app.send(request).await.map_err(io::Error::other)?;
    let status = response.status();
    if !status.is_success() && !status.is_redirection() {
        return Err(io::Error::other(format!("{path} returned {status}")));
    }
    // Hanging up on the body would make many apps log an error.
    discard(response.into_body()).await;
    Ok(())
}

/// Reads a body to its end, or until it fails.
pub async fn discard(mut body: impl hyper::body::Body + Unpin) {
    use http_body_util::BodyExt as _;
    while body.frame().await.is_some_and(|frame| frame.is_ok()) {}
}

/// The connections to other nodes.
pub struct Peers {
    gate: Arc<PeerGate>,
    peers: Mutex<HashMap<NodeId, Peer>>,
}

struct Peer {
    /// The unused connections, oldest first, with the time of their last use.
    idle: Vec<(Instant, Upstream)>,
    dials: Arc<Semaphore>,
}

impl Peers {
    pub fn new(gate: Arc<PeerGate>) -> Self {
        let peers = Mutex::default();
        Self { gate, peers }
    }

    /// Returns a connection on which `peer` has accepted a request for `target`.
    pub async fn offer(&self, peer: &Member, target: &Target) -> io::Result<Upstream> {
        let (upstream, is_accepted) = self.make_offer(peer, target).await?;
        if !is_accepted {
            self.release(&peer.id, upstream);
            return Err(io::Error::other("it declined"));
        }
        Ok(upstream)
    }

    async fn make_offer(&self, peer: &Member, target: &Target) -> io::Result<(Upstream, bool)> {
        let (idle, dials) = self.with(&peer.id, |peer| (peer.idle.pop(), Arc::clone(&peer.dials)));
        // If the connection has broken since its last use, the peer may still be up.
        if let Some((_, mut upstream)) = idle
            && let Ok(is_accepted) = upstream.offer(&peer.id, target).await
        {
            return Ok((upstream, is_accepted));
        }
        let _permit = dials.acquire().await;
        let socket = configure_peer(raw::connect(&self.gate, peer).await?)?;
        let mut upstream = Upstream::new(socket).await?;
        let is_accepted = upstream.offer(&peer.id, target).await?;
        Ok((upstream, is_accepted))
    }

    /// Keeps a connection for the next request, if its last one ends cleanly and soon.
    pub async fn recycle(&self, peer: &NodeId, mut upstream: Upstream) {
        if let Ok(Ok(())) = timeout(IDLE_MAX, upstream.sender.ready()).await {
            self.release(peer, upstream);
        }
    }

    fn release(&self, peer: &NodeId, upstream: Upstream) {
        self.with(peer, |peer| peer.idle.push((Instant::now(), upstream)));
    }

    fn with<R>(&self, id: &NodeId, f: impl FnOnce(&mut Peer) -> R) -> R {
        f(locked(&self.peers)
            .entry(id.clone())
            .or_insert_with(|| Peer {
                idle: Vec::new(),
                dials: Arc::new(Semaphore::new(DIALS_MAX)),
            }))
    }

    /// Closes idle connections, and forgets the peers that are not in use. Never returns.
    pub async fn expire(&self) {
        loop {
            sleep(IDLE_MAX).await;
            locked(&self.peers).retain(|_, peer| {
                peer.idle
                    .retain(|(used_at, _)| used_at.elapsed() < IDLE_MAX);
                !peer.idle.is_empty() || Arc::strong_count(&peer.dials) > 1
            });
        }
    }
}
