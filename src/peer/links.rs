//! The links between nodes: each node has a long-lived stream to every live member, for requests and their replies.
//!
//! A batch has the requests that are queued when the stream is ready for one. So it needs no timer and adds no latency.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use super::channel::Channel;
use super::connection::Connector;
use super::subtasks::{Spawner, Subtasks};
use super::{Gate, MESSAGE_BYTES_MAX, REASON_CHARS_MAX, endpoint};
use crate::auth::login::TicketKey;
use crate::error::Outcome;
use crate::id::{NodeId, Shown};
use crate::link::{Answer, PeerId, Reply};
use crate::router::{PeerLink, ReplyQueue, Topology};
use crate::runtime::log_throttle::LogThrottle;
use crate::runtime::tasks::Tasks;
use crate::util::backoff::Backoff;
use crate::util::lock::locked;
use crate::util::span;
use crate::wire::proto::links_client::LinksClient;
use crate::wire::proto::{Caller, ReplyBatch, RequestBatch};
use crate::wire::{Replies, Requests, Wire};

/// Metadata of the call: the calling node.
const CALLER: &str = "caller-bin";
/// Metadata of the answer: the key of tickets for the called node.
const TICKET_KEY: &str = "ticket-key-bin";
/// Metadata of the answer: the key that verifies the names of the called node's sessions.
const SESSION_KEY: &str = "session-key-bin";
/// Maximum time for the connection and the answer that opens the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// No requests of a peer are read while so many replies wait for it, about 5 MB. The peer always reads its replies.
const REPLIES_MAX: usize = 64 * 1024;
const BATCH_ITEMS: usize = 256;
/// Approximate bytes in one batch; a single request or reply may exceed them.
const BATCH_BYTES: usize = 256 * 1024;

/// Checks a received batch. The error ends the link.
fn checked<T: Wire>(batch: Option<T::Proto>) -> Result<T, Status> {
    let batch = T::from_proto(batch.ok_or_else(closed)?);
    batch.map_err(|error| Status::invalid_argument(error.to_string()))
}

fn insert(metadata: &mut MetadataMap, key: &'static str, value: &[u8]) {
    metadata.insert_bin(key, BinaryMetadataValue::from_bytes(value));
}

fn closed() -> Status {
    Status::unavailable("the peer closed it")
}

// ---- the calling node ---------------------------------------------------------------------------

/// Runs the links that are new in the topology `now`, on the present runtime.
pub(crate) fn spawn_links(gate: &Arc<Gate>, before: &Topology, now: &Topology, tasks: &Tasks) {
    let is_new = |link: &&Arc<PeerLink>| !before.links().any(|known| Arc::ptr_eq(known, link));
    for link in now.links().filter(is_new) {
        let (gate, link) = (Arc::clone(gate), Arc::clone(link));
        let (gone, span) = (link.gone.clone(), span::link(gate.router.me(), link.node()));
        let carrying = Carrier { gate, link }.run().instrument(span);
        tasks.spawn_essential("link", gone.run_until_cancelled_owned(carrying));
    }
}

/// The calling node's end of a link.
struct Carrier {
    gate: Arc<Gate>,
    link: Arc<PeerLink>,
}

impl Carrier {
    /// Connects and carries requests, again and again, until the task is cancelled.
    async fn run(self) {
        let pause_min = Duration::from_millis(20);
        let mut backoff = Backoff::spread(pause_min, pause_min, Duration::from_secs(1));
        let mut refused = LogThrottle::default();
        loop {
            // Each attempt has a connection of its own, so that an old call never takes a batch of the next one.
            let (subtasks, spawner) = Subtasks::new();
            match subtasks.run_until(self.call(spawner)).await {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    self.link.set_reachable(false);
                    if !super::is_refusal(&error) {
                        tracing::debug!(error = %super::short(&error), "cannot reach a peer");
                    } else if refused.allow().is_some() {
                        let reason = Shown::up_to(REASON_CHARS_MAX, error.message());
                        tracing::warn!(%reason, "a peer refuses this node");
                    }
                }
            }
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    }

    /// Opens the link, and carries requests until it is down again. Returns an error if it could not be opened.
    async fn call(&self, spawner: Spawner) -> Result<(), Status> {
        let (start_sending, may_send) = oneshot::channel();
        let opening = timeout(OPEN_TIMEOUT, self.open(spawner, self.requests(may_send)));
        let too_late = |_| Status::deadline_exceeded("no answer to the link call");
        let replies = opening.await.map_err(too_late)??;

        tracing::info!("link is up");
        self.link.set_reachable(true);
        // Before the first batch: messages that waited must not reach the peer before the readers are registered again.
        self.gate.router.link_connected(&self.link);
        let _connected = Connected(self);
        // Fails only if the call has ended, which the replies report.
        let _ = start_sending.send(());
        let Err(ended) = self.receive(replies).await;
        // tonic calls every broken connection a protocol error of h2. Only a status that the peer has sent has no source.
        let is_broken = std::error::Error::source(&ended).is_some();
        tracing::debug!(error = %super::short(&ended), "the call of a link has ended");
        let reason = if is_broken {
            "the connection has ended"
        } else {
            ended.message()
        };
        let reason = Shown::up_to(REASON_CHARS_MAX, reason);
        tracing::info!(%reason, "link is down");
        Ok(())
    }

    /// Connects, makes the call, and stores the keys in the peer's answer. Returns the stream of replies.
    async fn open(
        &self,
        spawner: Spawner,
        requests: BoxStream<'static, RequestBatch>,
    ) -> Result<Streaming<ReplyBatch>, Status> {
        let connector = Connector::new(&self.gate, Some(self.link.node().clone()));
        let endpoint = endpoint(&self.link.address)?.executor(spawner);
        let mut client = LinksClient::new(Channel::new(&endpoint, connector))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let mut call = Request::new(requests);
        let caller = self.gate.caller().encode_to_vec();
        insert(call.metadata_mut(), CALLER, &caller);
        // Boxed, because the compiler cannot prove otherwise that this future is `Send`.
        let (answer, replies, _) = client.link(call).boxed().await?.into_parts();
        let key = |name: &str| answer.get_bin(name)?.to_bytes().ok()?[..].try_into().ok();
        // The keys never change during the life of a link.
        if let Some(key) = key(TICKET_KEY) {
            let _ = self.link.ticket_key.set(TicketKey(key));
        }
        if let Some(key) = key(SESSION_KEY) {
            let _ = self.link.session_key.set(key);
        }
        Ok(replies)
    }

    /// Returns the batches of requests, which begin with `may_send`. hyper holds one batch while the peer can take no
    /// more, and asks for the next only afterwards.
    fn requests(&self, may_send: oneshot::Receiver<()>) -> BoxStream<'static, RequestBatch> {
        let link = Arc::clone(&self.link);
        let queued =
            stream::poll_fn(move |cx| link.poll_batch(cx, BATCH_ITEMS, BATCH_BYTES).map(Some));
        // The peer waits for the first batch before it repeats its own requests.
        let first = stream::once(async {
            if may_send.await.is_err() {
                std::future::pending::<()>().await;
            }
            Vec::new()
        });
        first
            .chain(queued)
            .map(|items| Requests::new(items).into_proto())
            .boxed()
    }

    /// Handles the replies until the call ends, and returns the reason.
    async fn receive(&self, mut replies: Streaming<ReplyBatch>) -> Result<Infallible, Status> {
        let (router, link) = (&self.gate.router, &self.link);
        let mut warnings = LogThrottle::default();
        loop {
            let batch: Replies = checked(replies.message().await?)?;
            let invalid = batch.refused.into_iter().map(|(seq, error)| {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid reply");
                }
                Reply {
                    seq,
                    outcome: Outcome::Unknown,
                    answer: Answer::None,
                }
            });
            for reply in batch.items.into_iter().chain(invalid) {
                router.link_reply(link, reply);
            }
        }
    }
}

/// Marks the link as disconnected on drop, even if its task is cancelled.
struct Connected<'a>(&'a Carrier);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let Carrier { gate, link } = self.0;
        link.set_reachable(false);
        gate.router.link_disconnected(link);
    }
}

// ---- the called node ----------------------------------------------------------------------------

/// For each peer, the token that ends its newest stream. An older stream must end at once, not at its next batch: this
/// node has discarded the state that the peer reported on it, and a peer with nothing to send would not notice. The
/// peer then connects again and repeats its state. The newer stream may be a call that the peer has already given up.
///
/// The inner lock is held while a batch is handled, so that an old stream never acts after a new one has begun.
pub(super) type Newest = Mutex<HashMap<NodeId, Arc<Mutex<CancellationToken>>>>;

/// The batches of replies on a link.
pub(super) type ReplyStream = BoxStream<'static, Result<ReplyBatch, Status>>;

/// Returns the node that a call names as its caller.
pub(super) fn caller(call: &MetadataMap) -> Option<Caller> {
    Caller::decode(call.get_bin(CALLER)?.to_bytes().ok()?).ok()
}

/// Accepts the link of `peer`. A subtask handles its requests, until they end or the peer opens a newer link.
pub(super) fn answer(
    gate: &Arc<Gate>,
    peer: PeerId,
    requests: Streaming<RequestBatch>,
    spawner: &Spawner,
) -> Response<ReplyStream> {
    let newest = Arc::clone(locked(&gate.newest).entry(peer.node.clone()).or_default());
    let ended = CancellationToken::new();
    std::mem::replace(&mut *locked(&newest), ended.clone()).cancel();
    let link = Arc::new(IncomingLink {
        gate: Arc::clone(gate),
        peer,
        newest,
        ended,
        replies: Arc::default(),
        replies_taken: Notify::new(),
    });
    let span = span::link(gate.router.me(), &link.peer.node);
    spawner.spawn(Arc::clone(&link).run(requests).instrument(span));
    let mut answer = Response::new(link.into_replies());
    if let Some(key) = gate.router.redirects().ticket_key() {
        insert(answer.metadata_mut(), TICKET_KEY, &key.0);
    }
    insert(answer.metadata_mut(), SESSION_KEY, &gate.session_key);
    answer
}

/// The called node's end of a link.
struct IncomingLink {
    gate: Arc<Gate>,
    peer: PeerId,
    /// The peer's entry in [`Newest`].
    newest: Arc<Mutex<CancellationToken>>,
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

    /// Handles the requests until the call ends, and returns the reason.
    async fn receive(&self, mut requests: Streaming<RequestBatch>) -> Result<Infallible, Status> {
        let (router, peer) = (&self.gate.router, &self.peer);
        let mut is_first = true;
        let mut warnings = LogThrottle::default();
        loop {
            while self.replies.len() >= REPLIES_MAX {
                self.replies_taken.notified().await;
            }
            let batch: Requests = checked(requests.message().await?)?;
            let _newest = locked(&self.newest);
            if self.ended.is_cancelled() {
                return Err(Status::aborted("the peer has opened a newer one"));
            }
            if std::mem::take(&mut is_first) {
                // Not before: the peer drops its answers until it knows that the stream is open.
                router.peer_opened(&peer.node);
            }
            for (seq, error) in batch.refused {
                if let Some(count) = warnings.allow() {
                    tracing::warn!(%error, count,
                        "a peer sent an invalid request");
                }
                self.replies.push(seq, Outcome::Unreachable, Answer::None);
            }
            router.peer_requests(peer, batch.items, &self.replies);
        }
    }

    /// Returns the batches of replies. hyper holds one batch while the peer can take no more.
    fn into_replies(self: Arc<Self>) -> ReplyStream {
        let ended = self.ended.clone().cancelled_owned();
        let mut taken = Vec::new().into_iter();
        let batches = stream::poll_fn(move |cx| {
            if taken.as_slice().is_empty() {
                taken = ready!(self.replies.poll_take(cx)).into_iter();
                self.replies_taken.notify_one();
            }
            let batch = Replies::new(next_batch(&mut taken));
            Poll::Ready(Some(Ok(batch.into_proto())))
        });
        batches.take_until(ended).boxed()
    }
}

fn next_batch(replies: &mut impl Iterator<Item = Reply>) -> Vec<Reply> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_ITEMS
        && bytes < BATCH_BYTES
        && let Some(reply) = replies.next()
    {
        if let Answer::History(history) = &reply.answer {
            let messages = history.messages.iter();
            bytes += messages.map(|(_, message)| message.size()).sum::<usize>();
        }
        batch.push(reply);
    }
    batch
}
