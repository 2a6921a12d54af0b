//! The links between nodes: each node has a long-lived stream to every live member, for requests and their replies.
//!
//! A batch has the requests that are queued when the stream is ready for one. So it needs no timer and adds no latency.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use prost::Message as _;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};

use super::connection::{Connector, PeerStream};
use super::duplex::Duplex;
use super::{Gate, REASON_CHARS_MAX};
use crate::core::backoff::Backoff;
use crate::core::link::{Answer, Outcome, Reply};
use crate::core::trust::TicketKey;
use crate::dispatch::{PeerLink, ReplyQueue, SessionSigner, Topology};
use crate::id::{NodeId, Shown};
use crate::lock::locked;
use crate::seldom::Seldom;
use crate::tasks::Tasks;
use crate::wire::proto::Caller;
use crate::wire::{Replies, Requests};

/// The path of the call, and the keys of its metadata, as in `proto/peer.proto`.
const METHOD: &str = "/ringpost.peer.v1.Links/Link";
const CALLER: &str = "caller-bin";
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

// ---- the calling node ---------------------------------------------------------------------------

/// Runs the links that are new in the topology `now`, on the present runtime.
pub(crate) fn spawn_links(gate: &Arc<Gate>, before: &Topology, now: &Topology, tasks: &Tasks) {
    let is_new = |link: &&Arc<PeerLink>| !before.links().any(|known| Arc::ptr_eq(known, link));
    for link in now.links().filter(is_new) {
        let (gate, link) = (Arc::clone(gate), Arc::clone(link));
        let gone = link.gone.clone();
        tasks.spawn_essential(
            "link",
            gone.run_until_cancelled_owned(Carrier { gate, link }.run()),
        );
    }
}

struct Carrier {
    gate: Arc<Gate>,
    link: Arc<PeerLink>,
}

impl Carrier {
    /// Connects and carries requests, again and again, until the task is cancelled.
    async fn run(self) {
        let pause_min = Duration::from_millis(20);
        let mut backoff = Backoff::spread(pause_min, pause_min, Duration::from_secs(1));
        let mut refused = Seldom::default();
        loop {
            let too_late = || Status::deadline_exceeded("no answer to the link call");
            let call = timeout(OPEN_TIMEOUT, self.connect()).await;
            match call.unwrap_or_else(|_| Err(too_late())) {
                Ok(call) => {
                    backoff.reset();
                    self.carry(call).await;
                }
                Err(error) => {
                    self.link.set_reachable(false);
                    let peer = self.link.node().as_str();
                    if !super::is_refusal(&error) {
                        tracing::debug!(peer, error = %super::short(&error), "cannot reach a peer");
                    } else if refused.due().is_some() {
                        let reason = Shown::up_to(REASON_CHARS_MAX, error.message());
                        tracing::warn!(peer, %reason, "a peer refuses this node");
                    }
                }
            }
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    }

    async fn connect(&self) -> Result<Duplex, Status> {
        let uri = format!("http://{}{METHOD}", self.link.address).parse::<hyper::Uri>();
        let uri = uri.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let connector = Connector::new(&self.gate, Some(self.link.node().clone()));
        // Not `?`, which would report this node's own refusals as those of the peer.
        let socket = connector.dial(&uri).await;
        let socket = socket.map_err(|error| Status::unavailable(error.to_string()))?;
        let caller = metadata(CALLER, Some(&self.gate.caller().encode_to_vec()));
        let (call, answer) = Duplex::call(socket, uri, caller).await?;
        let key = |name: &str| answer.get_bin(name)?.to_bytes().ok()?[..].try_into().ok();
        // The keys never change during the life of a link.
        if let Some(key) = key(TICKET_KEY) {
            let _ = self.link.ticket_key.set(TicketKey(key));
        }
        if let Some(key) = key(SESSION_KEY) {
            let _ = self.link.session_signer.set(SessionSigner(key));
        }
        Ok(call)
    }

    /// Sends the requests and handles the replies until the call ends.
    async fn carry(&self, call: Duplex) {
        let (dispatch, link) = (Arc::clone(&self.gate.dispatch), Arc::clone(&self.link));
        let (node, peer) = (self.gate.dispatch.me(), self.link.node());
        tracing::info!(%node, %peer, "link is up");
        link.set_reachable(true);
        // Before the first batch: messages that waited must not reach the peer before the readers are registered again.
        dispatch.link_connected(&link);
        let _connected = Connected(self);
        // The peer waits for the first batch before it repeats its own requests.
        let (mut first, queue) = (Some(Poll::Ready(Vec::new())), Arc::clone(&link));
        let next = move |cx: &Context<'_>| {
            (first.take()).unwrap_or_else(|| queue.poll_batch(cx, BATCH_ITEMS, BATCH_BYTES))
        };
        let mut warnings = Seldom::default();
        let take = move |batch: Replies| {
            let invalid = batch.refused.into_iter().map(|(seq, error)| {
                if let Some(count) = warnings.due() {
                    tracing::warn!(node = %dispatch.me(), peer = %link.node(), %error, count,
                        "a peer sent an invalid reply");
                }
                Reply {
                    seq,
                    outcome: Outcome::Unknown,
                    answer: Answer::None,
                }
            });
            for reply in batch.items.into_iter().chain(invalid) {
                dispatch.link_reply(&link, reply);
            }
        };
        let ended = call.run(next, take, || false).await;
        let reason = Shown::up_to(REASON_CHARS_MAX, ended.message());
        tracing::info!(%node, %peer, %reason, "link is down");
    }
}

fn metadata(key: &'static str, value: Option<&[u8]>) -> MetadataMap {
    let mut metadata = MetadataMap::new();
    if let Some(value) = value {
        metadata.insert_bin(key, BinaryMetadataValue::from_bytes(value));
    }
    metadata
}

/// Marks the link as disconnected on drop, even if its task is cancelled.
struct Connected<'a>(&'a Carrier);

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let Carrier { gate, link } = self.0;
        link.set_reachable(false);
        gate.dispatch.link_disconnected(link);
    }
}

// ---- the called node ----------------------------------------------------------------------------

/// For each peer, the token that ends its newest stream. An older stream must end at once, not at its next batch: this
/// node has discarded the state that the peer reported on it, and a peer with nothing to send would not notice. The
/// peer then connects again and repeats its state. The newer stream may be a call that the peer has already given up.
///
/// The inner lock is held while a batch is handled, so that an old stream never acts after a new one has begun.
pub(super) type Newest = Mutex<HashMap<NodeId, Arc<Mutex<CancellationToken>>>>;

/// Handles the requests on a peer's connection, until it ends or the peer begins a newer stream.
pub(super) async fn answer(gate: Arc<Gate>, socket: PeerStream) {
    let (dispatch, info) = (Arc::clone(&gate.dispatch), socket.info.clone());
    let admit = |path: &str, call: MetadataMap| {
        if path != METHOD {
            return Err(Status::unimplemented("this connection is for a link"));
        }
        let caller = call.get_bin(CALLER);
        let caller = caller.and_then(|it| Caller::decode(it.to_bytes().ok()?).ok());
        let peer = gate.check(Some(&info), caller.as_ref(), None)?;
        let key = dispatch.ticket_key();
        let mut keys = metadata(TICKET_KEY, key.as_ref().map(|key| &key.0[..]));
        let signer = BinaryMetadataValue::from_bytes(&dispatch.session_signer.0);
        keys.insert_bin(SESSION_KEY, signer);
        Ok((keys, peer))
    };
    // The caller logs why it has no link.
    let Ok(Ok((call, peer))) = timeout(OPEN_TIMEOUT, Duplex::answer(socket, admit)).await else {
        return;
    };
    let newest = Arc::clone(locked(&gate.newest).entry(peer.node.clone()).or_default());
    let ended = CancellationToken::new();
    std::mem::replace(&mut *locked(&newest), ended.clone()).cancel();
    let queue = Arc::<ReplyQueue>::default();
    let (replies, mut left) = (Arc::clone(&queue), Vec::new().into_iter());
    let next = move |cx: &Context<'_>| {
        if left.as_slice().is_empty() {
            left = ready!(replies.poll_take(cx)).into_iter();
        }
        Poll::Ready(next_batch(&mut left))
    };
    let waiting = Arc::clone(&queue);
    let is_full = move || waiting.len() >= REPLIES_MAX;
    let (mut is_first, own, node) = (true, ended.clone(), peer.node.clone());
    let mut warnings = Seldom::default();
    let take = move |batch: Requests| {
        let _newest = locked(&newest);
        if own.is_cancelled() {
            return;
        }
        if std::mem::take(&mut is_first) {
            // Not before: the peer drops its answers until it knows that the stream is open.
            dispatch.peer_opened(&peer.node);
        }
        for (seq, error) in batch.refused {
            if let Some(count) = warnings.due() {
                tracing::warn!(node = %dispatch.me(), peer = %peer.node, %error, count,
                    "a peer sent an invalid request");
            }
            queue.push(seq, Outcome::Unreachable, Answer::None);
        }
        dispatch.peer_requests(&peer, batch.items, &queue);
    };
    if let Some(reason) = ended
        .run_until_cancelled(call.run(next, take, is_full))
        .await
    {
        let reason = super::short(&reason);
        tracing::debug!(node = %gate.dispatch.me(), peer = %node, reason, "the link of a peer has ended");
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
