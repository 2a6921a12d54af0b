//! The links between nodes: each node has a long-lived stream to every live member, for requests and their replies.
//!
//! A batch takes the requests that are queued at the moment when the stream can
//! send. So batching needs no timer and adds no latency.
//!
//! A link runs on the first route that works. When a better route is found, the link *moves*: its call is ended cleanly,
//! and a call on the new connection continues it. The router notices nothing, and no request is lost or repeated.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, Quoted};
use ringpost_base::util::backoff::Backoff;
use ringpost_base::util::lock::locked;
use ringpost_base::util::span;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_protocol::link::conversations::StepAnswer;
use ringpost_protocol::link::{Answer, PeerId, Reply};
use ringpost_protocol::wire::proto::{ReplyBatch, RequestBatch};
use ringpost_protocol::wire::{Replies, Requests, Wire};
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::metadata::{self, LINK_ID, SESSION_KEY, TICKET_KEY};
use super::path::{Path, Paths, in_time};
use super::route::{Route, RoutePolicy};
use super::subtasks::Spawner;
use super::{PeerGate, REASON_CHARS_MAX};
use crate::router::{PeerLink, ReplyQueue, Topology};
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::Tasks;

/// Maximum time for the end of a call whose link moves. After it the link counts as broken.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer's requests are not read while this many replies wait for it, about 5 MB.
/// That cannot deadlock, because the peer always reads its replies.
const REPLIES_MAX: usize = 64 * 1024;
const BATCH_ITEMS: usize = 256;
/// Approximate bytes in one batch; a single request or reply may exceed them.
const BATCH_BYTES: usize = 256 * 1024;

/// A random id of a link. When the link moves, the new call has the same id, by which the peer knows to continue it.
type LinkId = [u8; 16];

/// Checks a received batch. The error ends the link.
fn checked<T: Wire>(batch: T::Proto) -> Result<T, Status> {
    T::from_proto(batch).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn closed() -> Status {
    Status::unavailable("the peer closed it")
}

// ---- the calling node ---------------------------------------------------------------------------

/// Runs the links that are new in the topology `now`, on the present runtime.
pub(crate) fn spawn_links(gate: &Arc<PeerGate>, before: &Topology, now: &Topology, tasks: &Tasks) {
    let is_new = |link: &&Arc<PeerLink>| !before.links().any(|known| Arc::ptr_eq(known, link));
    for link in now.links().filter(is_new) {
        let (gate, link) = (Arc::clone(gate), Arc::clone(link));
        let (gone, span) = (link.gone.clone(), span::link(gate.router.me(), link.node()));
        let carrying = OutgoingLink { gate, link }.run().instrument(span);
        tasks.spawn_essential("link", gone.run_until_cancelled_owned(carrying));
    }
}

/// The calling node's end of a link.
struct OutgoingLink {
    gate: Arc<PeerGate>,
    link: Arc<PeerLink>,
}

/// A call of `Link` that the peer has answered. It has a connection of its own, so that an old call never takes a batch of
/// the next one.
struct Call {
    path: Path,
    id: LinkId,
    /// The peer continues the earlier call with this id.
    is_continued: bool,
    replies: Streaming<ReplyBatch>,
    /// Tells the stream of requests to begin.
    start: oneshot::Sender<()>,
    /// Tells the stream of requests to end after the current batch.
    finish: oneshot::Sender<()>,
}

impl OutgoingLink {
    /// Connects and carries requests, again and again, until the task is cancelled.
    async fn run(self) {
        let pause_min = Duration::from_millis(20);
        let mut backoff = Backoff::spread(pause_min, pause_min, Duration::from_secs(1));
        let mut rejected = LogThrottle::default();
        let mut policy = RoutePolicy::default();
        loop {
            if let Some(call) = self.connect(policy, &mut rejected).await {
                self.carry(call, &mut policy).await;
                backoff.reset();
            } else {
                policy.round_failed();
            }
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    }

    fn paths(&self) -> Paths<'_> {
        let (gate, link) = (&self.gate, &*self.link);
        Paths { gate, link }
    }

    /// Tries the routes of one round. Returns the call on the first one that works.
    async fn connect(&self, policy: RoutePolicy, rejected: &mut LogThrottle) -> Option<Call> {
        let paths = self.paths();
        for route in policy.round(paths.relays()) {
            let path = paths.open(route.clone(), policy.tcp_timeout());
            let error = match async { self.call(path.await?, rand::random()).await }.await {
                Ok(call) => return Some(call),
                Err(error) => error,
            };
            self.link.set_reachable(false);
            if route == Route::Direct && super::is_rejection(&error) {
                if rejected.allow().is_some() {
                    let reason = Quoted::up_to(REASON_CHARS_MAX, error.message());
                    tracing::warn!(%reason, "a peer refuses this node");
                }
                // The peer would refuse this node on any other route too.
                break;
            }
            tracing::debug!(?route, error = %super::short(&error), "cannot reach a peer");
        }
        None
    }

    /// Carries requests, on this call and on those that continue it, until the link is down.
    async fn carry(&self, mut call: Call, policy: &mut RoutePolicy) {
        tracing::info!("link is up");
        self.note_route(&call.path.route);
        self.link.set_reachable(true);
        // This must precede the first batch: the router registers its readers again, and
        // messages that have waited must not reach the peer before that.
        self.gate.router.link_connected(&self.link);
        let _connected = Connected(self);
        let ended = loop {
            let (route, since) = (call.path.route.clone(), Instant::now());
            call = match self.carry_until_moved(call, policy.hold()).await {
                Ok(next) => next,
                Err(ended) => {
                    policy.link_ended(&route, since.elapsed());
                    break ended;
                }
            };
            self.note_route(&call.path.route);
        };
        // tonic reports every broken connection as a protocol error of h2, which would mislead
        // in the log. Such a status has a source; one that the peer has sent has none.
        let is_broken = std::error::Error::source(&ended).is_some();
        tracing::debug!(error = %super::short(&ended), "the call of a link has ended");
        let reason = if is_broken {
            "the connection has ended"
        } else {
            ended.message()
        };
        let reason = Quoted::up_to(REASON_CHARS_MAX, reason);
        tracing::info!(%reason, "link is down");
    }

    fn note_route(&self, route: &Route) {
        let was_relayed = self.link.set_relayed(*route != Route::Direct);
        match route {
            Route::Via(relay) => tracing::warn!(%relay, address = &*self.link.address,
                "link is relayed through a third node, because the direct connection fails"),
            Route::Direct if was_relayed => tracing::info!("link is direct again"),
            Route::Direct => {}
        }
    }

    /// Carries requests on one call. Returns the call on a better route that continues it, or why the link is down.
    async fn carry_until_moved(&self, mut call: Call, hold: Duration) -> Result<Call, Status> {
        // Fails only if the call has ended, which the replies report.
        let _ = call.start.send(());
        let (paths, route) = (self.paths(), &call.path.route);
        let carrying = async {
            let mut receiving = std::pin::pin!(self.receive(call.replies));
            let better = tokio::select! {
                biased;
                ended = &mut receiving => return Err(ended.err().unwrap_or_else(closed)),
                // Boxed, because it is large and most links never need it.
                better = paths.better_than(route, hold).boxed() => better,
            };
            // Move: end the requests, and read the old call's replies to their end, so that none is lost or overtaken.
            let _ = call.finish.send(());
            let too_late = |_| Status::deadline_exceeded("the peer does not end the old call");
            timeout(MOVE_TIMEOUT, receiving).await.map_err(too_late)??;
            Ok(better)
        };
        let better = call.path.subtasks.run(carrying).await?;
        drop(call.path);
        let next = self.call(better, call.id).await?;
        if !next.is_continued {
            return Err(Status::aborted("the peer does not continue it"));
        }
        Ok(next)
    }

    /// Makes the call, and stores the keys in the peer's answer.
    async fn call(&self, mut path: Path, id: LinkId) -> Result<Call, Status> {
        let ((start, may_send), (finish, finished)) = (oneshot::channel(), oneshot::channel());
        let mut call = Request::new(self.requests(may_send, finished));
        metadata::set_caller(call.metadata_mut(), &self.gate.caller());
        metadata::set(call.metadata_mut(), LINK_ID, &id);
        // Boxed, because the compiler cannot prove otherwise that this future is `Send`.
        let calling = in_time(path.client.link(call).boxed());
        let (answer, replies, _) = path.subtasks.run(calling).await?.into_parts();
        // The keys never change during the life of a link.
        if let Some(key) = metadata::get_array(&answer, TICKET_KEY) {
            let _ = self.link.ticket_key.set(TicketKey(key));
        }
        if let Some(key) = metadata::get_array(&answer, SESSION_KEY) {
            let _ = self.link.session_key.set(key);
        }
        Ok(Call {
            path,
            id,
            is_continued: metadata::get_array(&answer, LINK_ID) == Some(id),
            replies,
            start,
            finish,
        })
    }

    /// Returns the batches of requests, which begin with `may_send` and end with `finished`. hyper holds one batch while
    /// the peer can take no more, and asks for the next only afterwards.
    fn requests(
        &self,
        may_send: oneshot::Receiver<()>,
        finished: oneshot::Receiver<()>,
    ) -> BoxStream<'static, RequestBatch> {
        let link = Arc::clone(&self.link);
        let queued =
            stream::poll_fn(move |cx| link.poll_batch(cx, BATCH_ITEMS, BATCH_BYTES).map(Some));
        // The first batch is empty. The peer waits for it before it repeats its own requests.
        let first = stream::once(async {
            if may_send.await.is_err() {
                std::future::pending::<()>().await;
            }
            Vec::new()
        });
        first
            .chain(queued.take_until(finished))
            .map(|items| Requests::new(items).into_proto())
            .boxed()
    }

    /// Handles the replies until the call ends. `Ok` means that all replies which the peer has sent on it have arrived.
    async fn receive(&self, mut replies: Streaming<ReplyBatch>) -> Result<(), Status> {
        let (router, link) = (&self.gate.router, &self.link);
        let mut warnings = LogThrottle::default();
        while let Some(batch) = replies.message().await? {
            let batch: Replies = checked(batch)?;
            let invalid = batch.rejected.into_iter().map(|(seq, error)| {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid reply");
                }
                Reply::new(seq, Outcome::Unknown, Answer::None)
            });
            for reply in batch.items.into_iter().chain(invalid) {
                router.link_reply(link, reply);
            }
        }
        // A stream that is reset may look like one that has ended, but it has no trailers.
        replies.trailers().await?.map(drop).ok_or_else(closed)
    }
}

/// Marks the link as disconnected on drop, even if its task is cancelled.
struct Connected<'a>(&'a OutgoingLink);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let OutgoingLink { gate, link } = self.0;
        link.set_reachable(false);
        gate.router.link_disconnected(link);
    }
}

// ---- the called node ----------------------------------------------------------------------------

/// The newest incoming call of each peer's link.
///
/// When a new call arrives, the older one is cancelled at once, not at its next batch. This node discards the state that the
/// peer reported on the older call, and a peer with nothing to send would not notice that. Ending the call makes the peer
/// connect again and repeat its state. That matters because the newer call may be one that the peer has already given up.
///
/// The inner lock is held while a batch is handled, so that an old stream never acts after a new one has begun.
pub(super) type NewestCalls = Mutex<HashMap<NodeId, Arc<Mutex<NewestCall>>>>;

/// The newest call of a peer's link.
#[derive(Default)]
pub(super) struct NewestCall {
    /// Ends the call.
    ended: CancellationToken,
    /// Set if the peer has ended its requests, and all of them are handled. Its next call may continue the link.
    suspended: Option<Suspended>,
}

/// A link that is moving: its old call has ended, and the next one has not begun.
struct Suspended {
    id: LinkId,
    /// Holds the replies that were not sent yet, and receives those to requests that are still in progress.
    replies: Arc<ReplyQueue>,
}

/// The batches of replies on a link.
pub(super) type ReplyStream = BoxStream<'static, Result<ReplyBatch, Status>>;

/// Accepts the link of `peer`. A subtask handles its requests, until they end or the peer opens a newer link.
pub(super) fn answer(
    gate: &Arc<PeerGate>,
    peer: PeerId,
    call: Request<Streaming<RequestBatch>>,
    spawner: &Spawner,
) -> Response<ReplyStream> {
    let id: Option<LinkId> = metadata::get_array(call.metadata(), LINK_ID);
    let newest = Arc::clone(locked(&gate.newest).entry(peer.node.clone()).or_default());
    let (ended, continued) = {
        let mut newest = locked(&newest);
        let old = std::mem::take(&mut *newest);
        old.ended.cancel();
        let continued = old.suspended.filter(|old| Some(old.id) == id);
        (newest.ended.clone(), continued)
    };
    let replies = continued.as_ref().map(|old| Arc::clone(&old.replies));
    let link = Arc::new(IncomingLink {
        gate: Arc::clone(gate),
        peer,
        newest,
        ended,
        id,
        is_continued: continued.is_some(),
        replies: replies.unwrap_or_default(),
        replies_taken: Notify::new(),
    });
    let span = span::link(gate.router.me(), &link.peer.node);
    spawner.spawn(Arc::clone(&link).run(call.into_inner()).instrument(span));
    let mut answer = Response::new(link.into_replies());
    if let Some(key) = gate.router.sessions.redirects.ticket_key() {
        metadata::set(answer.metadata_mut(), TICKET_KEY, &key.0);
    }
    if let Some(continued) = continued {
        metadata::set(answer.metadata_mut(), LINK_ID, &continued.id);
    }
    metadata::set(answer.metadata_mut(), SESSION_KEY, &gate.session_key);
    answer
}

/// The called node's end of a link.
struct IncomingLink {
    gate: Arc<PeerGate>,
    peer: PeerId,
    /// The peer's entry in [`NewestCalls`].
    newest: Arc<Mutex<NewestCall>>,
    /// `None` if the link cannot move.
    id: Option<LinkId>,
    /// The call continues an earlier one, so the state that the peer has reported stays valid.
    is_continued: bool,
    /// Ends both directions.
    ended: CancellationToken,
    replies: Arc<ReplyQueue>,
    /// Notified when `replies` was emptied.
    replies_taken: Notify,
}

impl IncomingLink {
    async fn run(self: Arc<Self>, requests: Streaming<RequestBatch>) {
        let receiving = self.ended.run_until_cancelled(self.receive(requests));
        if let Some(Err(reason)) = receiving.await {
            let reason = super::short(&reason);
            tracing::debug!(reason, "the link of a peer has ended");
        }
        self.ended.cancel();
    }

    /// Handles the requests until they end, and then suspends the link. After an error it cannot be continued.
    async fn receive(&self, mut requests: Streaming<RequestBatch>) -> Result<(), Status> {
        let (router, peer) = (&self.gate.router, &self.peer);
        let mut is_first = !self.is_continued;
        let mut warnings = LogThrottle::default();
        loop {
            while self.replies.len() >= REPLIES_MAX {
                self.replies_taken.notified().await;
            }
            let batch = requests.message().await?;
            let batch: Option<Requests> = batch.map(checked).transpose()?;
            // A newer call cancels this one under the same lock. So after this check the batch
            // is handled before the newer call begins.
            let mut newest = locked(&self.newest);
            if self.ended.is_cancelled() {
                return Err(Status::aborted("the peer has opened a newer one"));
            }
            let Some(batch) = batch else {
                let replies = Arc::clone(&self.replies);
                newest.suspended = self.id.map(|id| Suspended { id, replies });
                return Ok(());
            };
            if std::mem::take(&mut is_first) {
                // This waits for the first batch, because the peer drops its answers until it knows that the stream is open.
                router.peer_opened(&peer.node);
            }
            for (seq, error) in batch.rejected {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid request");
                }
                let reply = Reply::new(seq, Outcome::Unreachable, Answer::None);
                self.replies.push(reply, None);
            }
            router.peer_requests(peer, batch.items, &self.replies);
        }
    }

    /// Returns the batches of replies. hyper holds one batch while the peer can take no more.
    fn into_replies(self: Arc<Self>) -> ReplyStream {
        let mut ended = Box::pin(self.ended.clone().cancelled_owned());
        let mut taken = Vec::new().into_iter();
        let batches = stream::poll_fn(move |cx| {
            if taken.as_slice().is_empty() {
                // End only when all taken replies are sent: a call that continues this one gets
                // only those that are still in the queue.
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

/// Takes replies up to the limits of a batch. Only the kinds of answers that can be large count towards its bytes.
fn next_batch(replies: &mut impl Iterator<Item = Reply>) -> Vec<Reply> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_ITEMS
        && bytes < BATCH_BYTES
        && let Some(reply) = replies.next()
    {
        if let Answer::History(history) = &reply.answer {
            let messages = history.messages.iter();
            bytes += messages.map(|(_, message)| message.size()).sum::<usize>();
        } else if let Answer::Steps(results) = &reply.answer {
            bytes += results
                .iter()
                .flatten()
                .map(StepAnswer::size)
                .sum::<usize>();
        }
        if let Answer::IndexNames(page) = &reply.answer {
            bytes += page
                .rooms
                .iter()
                .map(|room| room.as_str().len())
                .sum::<usize>();
        }
        batch.push(reply);
    }
    batch
}
