//! Links: the long-lived gRPC streams that carry requests and replies between nodes.
//!
//! Every node opens a link to every other live member. [`OutgoingLink`] sends requests and receives
//! replies, and [`IncomingLink`] is its counterpart on the peer.
//!
//! The life of an outgoing link is:
//!
//! 1. Connect, and start a `Link` call. The peer responds with its keys.
//! 2. Tell the router that the link is up, then stream batches of requests.
//! 3. The peer passes each batch to its router, and streams batches of replies back.
//! 4. If the call fails, tell the router that the link is down, back off and start again.
//!
//! A batch consists of whatever requests are queued when the stream becomes ready to send, so
//! batching needs no timer and adds no latency. What is not urgent does not wake the stream,
//! and goes with the next batch or tick.
//!
//! A link starts on the first route that works. When a better route is found, the link *moves*: its
//! `Link` call ends cleanly, and a new call on the new connection continues where it left off. A
//! move is invisible to the router, and no request is lost or duplicated.
//!
//! A move works as follows:
//!
//! 1. We end the request stream of the old call.
//! 2. The peer handles the remaining requests, *suspends* the link by saving its ID and reply
//!    queue, and ends the reply stream.
//! 3. Having read the last reply, we start a call with the same ID on the new connection.
//! 4. The peer picks up the saved queue, and echoes the ID to confirm that it *continues* the link.
//!    If it does not, we treat the link as broken.
//!
//! # Terms
//!
//! - A *route* is either direct, or goes through a third node, called a *relay*.
//! - A *path* is one connection over a route.
//! - A *call* is one `Link` RPC on a path. A link that moves spans several calls.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use ringpost_base::id::{NodeId, Quoted};
use ringpost_base::util::backoff::Backoff;
use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_common::util::span;
use ringpost_engine::router::{PeerLink, ReplyQueue, Topology};
use ringpost_messaging::auth::login::TicketKey;
use ringpost_net::peer::REASON_CHARS_MAX;
use ringpost_net::peer::keepalive;
use ringpost_net::peer::metadata;
use ringpost_net::peer::subtasks::Spawner;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_protocol::link::{self, PeerId, Reply, ReplyBody};
use ringpost_protocol::wire::proto::{RawBytes, ReplyBatch, RequestBatch};
use ringpost_protocol::wire::{Replies, Requests, Wire};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::Peers;
use super::path::{Path, Paths, with_open_timeout};
use super::route::{Route, RoutePolicy};

// Metadata keys, which `peer.proto` also documents.
/// In a `Link` request: the link's random ID, which stays the same when the link moves. The
/// response echoes it if the call continues an earlier one.
const LINK_ID: &str = "link-id-bin";
/// In a `Link` response: the key for tickets that redirect to the responding node.
const TICKET_KEY: &str = "ticket-key-bin";
/// In a `Link` response: the key that verifies the responding node's session names.
const SESSION_KEY: &str = "session-key-bin";

/// How long a moving link waits for its old call to finish before the link is considered broken.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer's requests are not read while this many replies (about 5 MB) are queued for it. This
/// cannot deadlock, because the peer always reads its replies.
const REPLIES_MAX: usize = 64 * 1024;
const BATCH_ITEMS: usize = 256;
/// Soft limit on the size of a batch. A single request or reply may exceed it.
const BATCH_BYTES: usize = 256 * 1024;

/// A link's random ID. After a move, the new call presents the same ID so that the peer continues
/// the link.
type LinkId = [u8; 16];

/// Validates and converts a received batch. An error closes the link.
fn decode_batch<T: Wire>(batch: T::Proto) -> Result<T, Status> {
    T::from_proto(batch).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Returns true for a call that needs no reply, such as a status report. Reports go to every peer,
/// and following each with a ping would double the cost of starting a large cluster.
fn is_notification((seq, request): &(u64, link::Request)) -> bool {
    *seq == 0 && matches!(request, link::Request::Call(_))
}

fn closed() -> Status {
    Status::unavailable("the peer closed it")
}

/// Spawns a task on the current runtime for each link that is in `now` but not in `before`.
pub fn spawn_links(peers: &Arc<Peers>, before: &Topology, now: &Topology, tasks: &Tasks) {
    let is_new = |link: &&Arc<PeerLink>| {
        let known = before.link(link.node());
        known.is_none_or(|known| !Arc::ptr_eq(known, link))
    };
    for link in now.links().filter(is_new) {
        let peers = Arc::clone(peers);
        let link = Arc::clone(link);
        let gone = link.gone.clone();
        let span = span::link(peers.router.me(), link.node());
        let driving = OutgoingLink { peers, link }.run().instrument(span);
        tasks.spawn_essential("link", gone.run_until_cancelled_owned(driving));
    }
}

/// The client side of a link.
struct OutgoingLink {
    peers: Arc<Peers>,
    link: Arc<PeerLink>,
}

/// A `Link` call that the peer has accepted. Each call has its own connection, so an old call can
/// never consume a batch meant for its successor.
struct Call {
    path: Path,
    id: LinkId,
    /// Whether the peer is continuing an earlier call with the same ID.
    is_continued: bool,
    replies: Streaming<ReplyBatch>,
    /// Starts the request stream.
    start: oneshot::Sender<()>,
    /// Ends the request stream after the current batch.
    finish: oneshot::Sender<()>,
    /// Notified whenever the request stream yields requests other than notifications.
    has_sent: Arc<Notify>,
}

impl OutgoingLink {
    /// Connects and sends requests, reconnecting with backoff until the task is canceled.
    async fn run(self) {
        let backoff_min = Duration::from_millis(20);
        let mut backoff = Backoff::spread(backoff_min, backoff_min, Duration::from_secs(1));
        let mut rejection_log = LogThrottle::default();
        let mut policy = RoutePolicy::default();
        loop {
            if let Some(call) = self.connect(policy, &mut rejection_log).await {
                self.drive(call, &mut policy).await;
                backoff.reset();
            } else {
                policy.round_failed();
            }
            let delay = backoff.next(rand::random());
            tokio::time::sleep(self.peers.gate.slowdown().stretch(delay)).await;
        }
    }

    fn paths(&self) -> Paths<'_> {
        let peers = &self.peers;
        let link = &*self.link;
        Paths { peers, link }
    }

    /// Tries one round of routes in order, and returns a call on the first that works.
    async fn connect(&self, policy: RoutePolicy, rejection_log: &mut LogThrottle) -> Option<Call> {
        let paths = self.paths();
        for route in policy.round(paths.relays()) {
            let path = paths.open(route.clone(), policy.tcp_timeout());
            let error = match async { self.call(path.await?, rand::random()).await }.await {
                Ok(call) => return Some(call),
                Err(error) => error,
            };
            self.link.set_reachable(false);
            if route == Route::Direct && ringpost_net::peer::is_rejection(&error) {
                if rejection_log.allow().is_some() {
                    let reason = Quoted::up_to(REASON_CHARS_MAX, error.message());
                    tracing::warn!(%reason, "a peer rejected this node");
                }
                // The peer would reject this node on every other route as well.
                break;
            }
            tracing::debug!(?route, error = %ringpost_net::peer::format_status(&error), "cannot reach a peer");
        }
        None
    }

    /// Sends requests on `call`, and on any calls that continue it, until the link goes down.
    async fn drive(&self, mut call: Call, policy: &mut RoutePolicy) {
        tracing::info!("link is up");
        self.record_route(&call.path.route);
        self.link.set_reachable(true);
        // Notify the router before the first batch is sent. The peer discards what we registered
        // with it on an earlier link, so the router registers its readers again here. Queued
        // messages must not reach the peer ahead of those registrations.
        self.peers.router.link_connected(&self.link);
        let _connected = Connected(self);
        // Each iteration drives one call. The loop repeats when the link moves.
        let ended = loop {
            let route = call.path.route.clone();
            let since = Instant::now();
            call = match self.drive_until_moved(call, policy.hold()).await {
                Ok(next) => next,
                Err(ended) => {
                    policy.link_ended(&route, since.elapsed());
                    break ended;
                }
            };
            self.record_route(&call.path.route);
        };
        // tonic reports every broken connection as an h2 protocol error, which would be misleading
        // in the log. Transport errors have a source, whereas a status sent by the peer does not.
        let is_broken = std::error::Error::source(&ended).is_some();
        tracing::debug!(error = %ringpost_net::peer::format_status(&ended), "outgoing link call ended");
        let reason = if is_broken {
            "the connection was closed"
        } else {
            ended.message()
        };
        let reason = Quoted::up_to(REASON_CHARS_MAX, reason);
        tracing::info!(%reason, "link has closed");
    }

    fn record_route(&self, route: &Route) {
        let was_relayed = self.link.set_relayed(*route != Route::Direct);
        match route {
            Route::Via(relay) => tracing::warn!(%relay, address = &*self.link.address,
                "link is relayed through a third node, because the direct connection fails"),
            Route::Direct if was_relayed => tracing::info!("link is direct again"),
            Route::Direct => {}
        }
    }

    /// Sends requests on a single call. Returns its successor if the link moved to a better route,
    /// or the reason the link went down.
    async fn drive_until_moved(&self, mut call: Call, hold: Duration) -> Result<Call, Status> {
        // Fails only if the call has already ended, which the reply stream will report.
        let _ = call.start.send(());
        let paths = self.paths();
        let route = &call.path.route;
        // Even an error shows that the path works. If the connection has failed, so does the call.
        let ping = || {
            paths
                .probe(call.path.client.clone(), RawBytes::default())
                .map(drop)
        };
        let links = || self.peers.router.topology().links().count();
        let silence = keepalive::until_silent(
            &call.path.activity,
            &call.has_sent,
            self.peers.gate.slowdown(),
            links,
            ping,
        );
        let driving = async {
            // Receive replies until the call ends or a better route turns up.
            let mut receiving = std::pin::pin!(self.receive(call.replies));
            let better = tokio::select! {
                biased;
                ended = &mut receiving => return Err(ended.err().unwrap_or_else(closed)),
                () = silence => return Err(Status::unavailable("the peer did not respond to a ping")),
                // Boxed because the future is large and most links never need it.
                better = paths.find_better_than(route, hold).boxed() => better,
            };
            // Move the link: end the request stream, then drain the old call's replies so that none
            // is lost or reordered.
            let _ = call.finish.send(());
            let timed_out = |_| Status::deadline_exceeded("the peer did not end the old call");
            timeout(MOVE_TIMEOUT, receiving)
                .await
                .map_err(timed_out)??;
            Ok(better)
        };
        let better = call.path.subtasks.run(driving).await?;
        drop(call.path);
        // Present the same ID on the new path, so that the peer continues the link.
        let next = self.call(better, call.id).await?;
        if !next.is_continued {
            return Err(Status::aborted("the peer did not continue it"));
        }
        Ok(next)
    }

    /// Starts a `Link` call on `path`, and stores the keys from the peer's response metadata.
    async fn call(&self, mut path: Path, id: LinkId) -> Result<Call, Status> {
        let ((start, may_send), (finish, finished)) = (oneshot::channel(), oneshot::channel());
        let has_sent = Arc::<Notify>::default();
        let mut call = Request::new(self.requests(may_send, finished, Arc::clone(&has_sent)));
        metadata::set_caller(call.metadata_mut(), &self.peers.gate.caller());
        metadata::set(call.metadata_mut(), LINK_ID, &id);
        // Boxed because the compiler cannot otherwise prove that the future is `Send`.
        let calling = with_open_timeout(&self.peers, path.client.link(call).boxed());
        let (headers, replies, _) = path.subtasks.run(calling).await?.into_parts();
        // The keys are fixed for the lifetime of a link.
        if let Some(key) = metadata::get_array(&headers, TICKET_KEY) {
            let _ = self.link.ticket_key.set(TicketKey(key));
        }
        if let Some(key) = metadata::get_array(&headers, SESSION_KEY) {
            let _ = self.link.session_key.set(key);
        }
        Ok(Call {
            path,
            id,
            is_continued: metadata::get_array(&headers, LINK_ID) == Some(id),
            replies,
            start,
            finish,
            has_sent,
        })
    }

    /// Returns the stream of request batches, which starts when `may_send` fires and ends when
    /// `finished` does.
    ///
    /// Under backpressure, hyper buffers one batch and does not poll for the next until the peer
    /// has capacity.
    fn requests(
        &self,
        may_send: oneshot::Receiver<()>,
        finished: oneshot::Receiver<()>,
        has_sent: Arc<Notify>,
    ) -> BoxStream<'static, RequestBatch> {
        let link = Arc::clone(&self.link);
        let queued =
            stream::poll_fn(move |cx| link.poll_batch(cx, BATCH_ITEMS, BATCH_BYTES).map(Some));
        // The first batch is empty. The peer waits for it before resending its own requests.
        let first = stream::once(async {
            if may_send.await.is_err() {
                std::future::pending::<()>().await;
            }
            Vec::new()
        });
        first
            .chain(queued.take_until(finished))
            .inspect(move |items| {
                if !items.iter().all(is_notification) {
                    has_sent.notify_one();
                }
            })
            .map(|items| Requests::new(items).into_proto())
            .boxed()
    }

    /// Processes replies until the call ends. `Ok` means that every reply the peer sent on this
    /// call was received.
    async fn receive(&self, mut replies: Streaming<ReplyBatch>) -> Result<(), Status> {
        let router = &self.peers.router;
        let link = &self.link;
        let mut warnings = LogThrottle::default();
        while let Some(batch) = replies.message().await? {
            let batch: Replies = decode_batch(batch)?;
            // Turn each invalid reply into an `Unknown` outcome, so that its request still
            // completes.
            let invalid = batch.rejected.into_iter().map(|(seq, error)| {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid reply");
                }
                Reply::new(seq, Outcome::Unknown, ReplyBody::None)
            });
            for reply in batch.items.into_iter().chain(invalid) {
                router.link_reply(link, reply);
            }
        }
        // A reset stream can look like a cleanly finished one, except that it has no trailers.
        replies.trailers().await?.map(drop).ok_or_else(closed)
    }
}

/// A guard that marks the link as disconnected when dropped, even if the task is canceled.
struct Connected<'a>(&'a OutgoingLink);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let OutgoingLink { peers, link } = self.0;
        link.set_reachable(false);
        peers.router.link_disconnected(link);
    }
}

/// The newest incoming `Link` call from each peer.
///
/// When a new call replaces a link, this node discards the state that the peer reported on the
/// previous call. Normally the peer has abandoned that call, and resends its state on the new one.
///
/// However, calls can arrive out of order, so the peer may still be using the call that we
/// replaced. If it is idle, it would never notice that its state is gone. We therefore cancel the
/// previous call immediately instead of at its next batch, which forces the peer to reconnect and
/// resend its state.
///
/// The inner lock is held while a batch is processed, so an old call never has any effect after a
/// new one has started.
pub(super) type NewestCalls = Mutex<HashMap<NodeId, Arc<Mutex<NewestCall>>>>;

/// One peer's entry in [`NewestCalls`].
#[derive(Default)]
pub(super) struct NewestCall {
    /// Cancels the call.
    ended: CancellationToken,
    /// Set once the peer has ended its request stream and every request has been handled. The
    /// peer's next call may then continue the link.
    suspended: Option<Suspended>,
}

/// A link in the middle of a move: the old call has ended, and the new one has not started yet.
struct Suspended {
    id: LinkId,
    /// Holds unsent replies, and collects the replies to requests that are still in progress.
    replies: Arc<ReplyQueue>,
}

/// The stream of reply batches on a link.
pub(super) type ReplyStream = BoxStream<'static, Result<ReplyBatch, Status>>;

/// Accepts a link from `peer`. A subtask handles its requests until the stream ends or the peer
/// opens a newer link.
pub(super) fn accept(
    peers: &Arc<Peers>,
    peer: PeerId,
    call: Request<Streaming<RequestBatch>>,
    spawner: &Spawner,
) -> Response<ReplyStream> {
    let id: Option<LinkId> = metadata::get_array(call.metadata(), LINK_ID);
    let newest = Arc::clone(locked(&peers.newest).entry(peer.node.clone()).or_default());
    // Cancel the peer's previous call. If it was suspended under the same ID, this is a move, and
    // we inherit its reply queue.
    let (ended, continued) = {
        let mut newest = locked(&newest);
        let old = std::mem::take(&mut *newest);
        old.ended.cancel();
        let continued = old.suspended.filter(|old| Some(old.id) == id);
        (newest.ended.clone(), continued)
    };
    let replies = continued.as_ref().map(|old| Arc::clone(&old.replies));
    let link = Arc::new(IncomingLink {
        peers: Arc::clone(peers),
        peer,
        newest,
        ended,
        id,
        is_continued: continued.is_some(),
        replies: replies.unwrap_or_default(),
        replies_taken: Notify::new(),
    });
    let span = span::link(peers.router.me(), &link.peer.node);
    spawner.spawn(Arc::clone(&link).run(call.into_inner()).instrument(span));
    // The response metadata carries our keys and, after a move, echoes the link's ID.
    let mut response = Response::new(link.into_replies());
    if let Some(key) = peers.router.sessions.redirects.ticket_key() {
        metadata::set(response.metadata_mut(), TICKET_KEY, &key.0);
    }
    if let Some(continued) = continued {
        metadata::set(response.metadata_mut(), LINK_ID, &continued.id);
    }
    metadata::set(response.metadata_mut(), SESSION_KEY, &peers.session_key);
    response
}

/// The server side of a link.
struct IncomingLink {
    peers: Arc<Peers>,
    peer: PeerId,
    /// The peer's entry in [`NewestCalls`].
    newest: Arc<Mutex<NewestCall>>,
    /// `None` if the link cannot move.
    id: Option<LinkId>,
    /// Whether this call continues an earlier one, in which case the state that the peer reported
    /// is still valid.
    is_continued: bool,
    /// Closes both directions of the call.
    ended: CancellationToken,
    replies: Arc<ReplyQueue>,
    /// Notified whenever `replies` is drained.
    replies_taken: Notify,
}

impl IncomingLink {
    async fn run(self: Arc<Self>, requests: Streaming<RequestBatch>) {
        let receiving = self.ended.run_until_cancelled(self.receive(requests));
        if let Some(Err(reason)) = receiving.await {
            let reason = ringpost_net::peer::format_status(&reason);
            tracing::debug!(reason, "incoming link ended");
        }
        self.ended.cancel();
    }

    /// Handles requests until the stream ends, then suspends the link. A link that ends with an
    /// error cannot be continued.
    async fn receive(&self, mut requests: Streaming<RequestBatch>) -> Result<(), Status> {
        let router = &self.peers.router;
        let peer = &self.peer;
        let mut is_first = !self.is_continued;
        let mut warnings = LogThrottle::default();
        loop {
            // Apply backpressure: stop reading requests while too many replies are queued.
            while self.replies.count() >= REPLIES_MAX {
                self.replies_taken.notified().await;
            }
            let batch = requests.message().await?;
            let batch: Option<Requests> = batch.map(decode_batch).transpose()?;
            // A newer call cancels this one under the same lock, so a batch that passes this check
            // is fully handled before the newer call starts.
            let mut newest = locked(&self.newest);
            if self.ended.is_cancelled() {
                return Err(Status::aborted("the peer has opened a newer one"));
            }
            // A clean end of the stream may be the start of a move, so save the reply queue.
            let Some(batch) = batch else {
                let replies = Arc::clone(&self.replies);
                newest.suspended = self.id.map(|id| Suspended { id, replies });
                return Ok(());
            };
            if std::mem::take(&mut is_first) {
                // Notifying the router makes it resend its own requests to the peer. The peer drops
                // its responses until it knows that this stream is open, so we wait for its first
                // batch, which shows that it does.
                router.peer_opened(&peer.node);
            }
            for (seq, error) in batch.rejected {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid request");
                }
                let reply = Reply::new(seq, Outcome::Unreachable, ReplyBody::None);
                self.replies.push(reply, None);
            }
            router.peer_requests(peer, batch.items, &self.replies);
        }
    }

    /// Returns the stream of reply batches. Under backpressure, hyper buffers one batch.
    fn into_replies(self: Arc<Self>) -> ReplyStream {
        let mut ended = Box::pin(self.ended.clone().cancelled_owned());
        let mut taken = Vec::new().into_iter();
        let batches = stream::poll_fn(move |cx| {
            if taken.as_slice().is_empty() {
                // End the stream only after sending every reply already taken from the queue. A
                // call that continues this one sees only the replies that are still queued.
                if ended.poll_unpin(cx).is_ready() {
                    return Poll::Ready(None);
                }
                taken = ready!(self.replies.poll_take(cx)).into_iter();
                self.replies_taken.notify_one();
            }
            let batch = Replies::new(next_batch(&mut taken));
            Poll::Ready(Some(Ok(batch.into_proto())))
        });
        batches.fuse().boxed()
    }
}

/// Takes replies until the batch limits are reached. Only reply types that can be large count
/// toward the byte limit.
fn next_batch(replies: &mut impl Iterator<Item = Reply>) -> Vec<Reply> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_ITEMS
        && bytes < BATCH_BYTES
        && let Some(mut reply) = replies.next()
    {
        let size: usize = match &mut reply.body {
            ReplyBody::Call(payload) => payload.encode(),
            _ => 0,
        };
        bytes += size;
        batch.push(reply);
    }
    batch
}
