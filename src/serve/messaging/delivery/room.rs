//! A room's state on one node: its local listeners, and the messages queued for them.
//!
//! A *listener* is a local session that receives a room's messages, because it has joined the room
//! (a *subscriber*), because its user is a member (see [`members`]), or both.
//!
//! # Listener stages
//!
//! 1. *Joining*, until this node has registered with the room's owner and the owner knows about the
//!    session. A listener receives nothing from the room before the reply to its `join`.
//! 2. *Catching up*, page by page, if the client asked for older messages.
//! 3. *Live*, receiving messages from the queue. A listener that reads too slowly drops back to
//!    catching up from the room's history.
//!
//! # Fan-out
//!
//! A message stays in the room's queue until every listener has it. Each *round* delivers the batch
//! at the front of the queue to all listeners, a few at a time. Rounds iterate over the listener
//! map backward: removing a listener swaps the last one into its slot, so this order never skips
//! anyone. Each listener tracks the sequence number of its next message, so it never receives one
//! twice.
//!
//! # Type parameters
//!
//! `H` is a session handle, and `J` is the *ticket* through which a `join` is replied to. `R` is a
//! *receipt*, an opaque value that is handed back once every listener has the message.

pub mod members;

use std::collections::VecDeque;
use std::hash::RandomState;

use ringpost_base::util::map::{Map, Set};
use ringpost_chat::features::member_check::MemberGrant;
use ringpost_chat::{Message, Position, Resume, StreamHistory, Version};
use ringpost_common::id::{SessionId, UserId};
use ringpost_protocol::client::room::{PAGE_BYTES, Start};
use ringpost_protocol::client::{Event, Shared, StoredMessages};
use ringpost_protocol::link::Envelope;
use smallvec::SmallVec;

/// Units of fan-out work per turn, about 0.1 ms. The shard's lock is released between turns.
pub const FAN_OUT_WORK: usize = 1024;
/// Maximum number of messages per batch. This matches the number of frames that a session writes in
/// one go.
const BATCH_MESSAGES_MAX: usize = 64;
/// Maximum size of a batch in bytes, not counting its last message.
const BATCH_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of the queue in bytes, a rough estimate of one sender's burst. Transient messages
/// may fill only half of it, so that stored messages always fit.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of stored messages in the queue. The owner considers them delivered, so the
/// stream is free to drop them. This must stay well below `--max-room-messages`, or a reconnecting
/// listener would miss messages.
const QUEUE_STORED_MAX: usize = 256;
/// Cost of waking a listener, in work units. Each message costs one more unit.
const LISTENER_WORK: usize = 16;

/// A room's local listeners, and the messages queued for them.
#[derive(Debug)]
pub struct Room<H, J, R = ()> {
    listeners: Map<SessionId, Listener<H, J>>,
    /// Listeners that are not live.
    waiting: Set<SessionId>,
    /// Number of listeners that are subscribers.
    subscribers: usize,
    /// Listeners that have [`Member`] state, by user.
    members: Map<UserId, SmallVec<SessionId, 1>>,
    fetches: u64,
    /// Messages that have not yet reached every listener.
    queue: VecDeque<Posted<R>>,
    fan_out: FanOut,
}

#[derive(Debug)]
struct Listener<H, J> {
    handle: H,
    user: UserId,
    /// Whether the session has joined or is joining.
    is_subscriber: bool,
    /// Set if the user is, or may be, a member.
    member: Option<Box<Member>>,
    /// Whether the room's owner knows that the session has joined. The reply to `join` waits for
    /// this, so the client appears in any user list that it requests afterward.
    is_reported: bool,
    stage: Stage,
    /// The pending `join`, until it has been replied to.
    join: Option<J>,
    /// Sequence number of the fetch in flight, or 0 if there is none.
    fetch: u64,
    /// Whether the listener has fetched a page since it was last live. If so, it can only go live
    /// after a final page. A truncated page defers a message that was changed later to the offset
    /// of its last change, and a delivery may carry only an append or a reaction for that offset.
    needs_last_page: bool,
    /// The node's position when the client requested a replay. Cleared when the listener goes live.
    replay_until: Option<Position>,
}

/// When a session discovered one of its user's rooms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// Before `welcome` or through an activation, so every room list that the client has requested
    /// includes the room.
    AtStart,
    /// After `welcome`, so the client may have received a room list without it.
    Later,
}

/// Whether a member has received the room's `member` and `read` events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Events {
    Complete,
    /// The client will be notified after the next check, and may miss more events until then.
    Missed,
}

/// A listener's view of its user's membership.
#[derive(Debug)]
struct Member {
    /// `None` until an owner has confirmed the membership.
    grant: Option<MemberGrant>,
    /// Whether the membership is in doubt. If so, the listener is not live.
    needs_check: bool,
    /// Whether the owner knew of the membership at the last check. If not, `grant` predates the
    /// loss of the room's state.
    is_known: bool,
    /// If set, the membership provides permissions and events, but no messages.
    is_muted: bool,
    events: Events,
    found: Found,
    /// When the session started. Older messages are not replayed, but the client can request them
    /// with `history`.
    not_before: Version,
    /// Where the member resumes after a `join` without a position, or after a replay is cut short.
    start: Option<Position>,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The `join` has no outcome for this room yet, or a member has no position yet. The client
    /// wants all messages after `since`.
    Joining { since: Option<Resume> },
    /// The listener has every message up to `at`. It fetches the rest once its `join` has completed
    /// for all rooms.
    CatchingUp { at: Position },
    Live {
        /// The listener already has any queued messages up to this position.
        after: Option<Position>,
        /// Sequence number of the next entry to deliver.
        next: u64,
    },
}

/// An entry in a room's queue.
#[derive(Debug)]
pub struct Posted<R> {
    pub content: Content,
    pub at: Option<Position>,
    number: u64,
    /// A stored message's version, if the message may be hidden from some members.
    version: Option<Version>,
    /// Handed back once every listener has the message.
    receipt: Option<R>,
}

/// The payload of a queue entry.
#[derive(Debug)]
pub enum Content {
    /// A stored message, and a lazily built copy that all listeners share.
    Stored(Message, Option<Shared<StoredMessages>>),
    /// An envelope of transient messages, and how many it contains.
    Transient(Envelope, u64),
    /// An event about the room's members or data.
    Event(Shared<Event>),
}

/// Queue accounting, and the progress of the current fan-out round.
#[derive(Debug, Default)]
struct FanOut {
    bytes: usize,
    stored: usize,
    next: u64,
    batch: usize,
    /// Listeners below this index have yet to receive the batch.
    remaining: usize,
}

/// Instructs the caller to fetch messages that a listener has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    pub session: SessionId,
    /// Unique within the room.
    pub number: u64,
    pub from: Resume,
    /// This node's position in the stream when the fetch started.
    pub live: Position,
    pub purpose: Purpose,
}

/// The reason for a [`Fetch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The first page after the client's position, which determines the outcome of its `join`.
    Join,
    /// A further page of messages sent before the `join`.
    Replay,
    /// Messages sent after the `join`, while the listener was not live.
    Lag,
    /// A membership check rather than a page. See [`Room::apply_check`].
    Check,
}

impl<H, J, R> Default for Room<H, J, R> {
    fn default() -> Self {
        Self {
            // Many rooms have a single listener, but a map would allocate room for three.
            listeners: Map::with_capacity_and_hasher(1, RandomState::new()),
            waiting: Set::default(),
            subscribers: 0,
            members: Map::default(),
            fetches: 0,
            queue: VecDeque::new(),
            fan_out: FanOut::default(),
        }
    }
}

impl<H: Clone, J, R> Room<H, J, R> {
    /// Subscribes a session, or rejoins an existing subscriber. If `since` is set, the session
    /// receives every message after it.
    ///
    /// If an earlier `join` is still pending and does not ask for a different position, it is
    /// passed to `join` to be taken over. If the session belongs to a member, the caller must
    /// [pause](Self::pause) it first, so that it continues from its current position.
    pub fn join(
        &mut self,
        id: SessionId,
        handle: H,
        user: &UserId,
        since: Option<Resume>,
        join: impl FnOnce(Option<J>) -> J,
    ) {
        let reached = self.position_of(id);
        let listener = self
            .listeners
            .entry(id)
            .or_insert_with(|| Listener::new(handle, user));
        let reached = listener.note_join(reached);
        if !std::mem::replace(&mut listener.is_subscriber, true) {
            self.subscribers += 1;
        }
        self.waiting.insert(id);
        // Merge with a `join` that is still pending, unless the two ask for different positions.
        if let Stage::Joining { since: wanted } = &mut listener.stage
            && (wanted.is_none() || since.is_none() || since == *wanted)
        {
            *wanted = wanted.or(since);
            listener.join = Some(join(listener.join.take()));
            return;
        }
        // A listener that rejoins still needs the messages that it has not yet received.
        let since = since.or(reached.map(Resume::After));
        listener.stage = Stage::Joining { since };
        listener.join = Some(join(None));
        listener.fetch = 0;
        listener.replay_until = None;
    }

    /// Ends a subscription, and returns whether there was one. A member's session remains a
    /// listener, and the caller must advance it.
    pub fn leave(&mut self, id: SessionId) -> bool {
        let listener = self.listeners.get_mut(&id);
        let Some(listener) = listener.filter(|listener| listener.is_subscriber) else {
            return false;
        };
        if listener.member.is_some() {
            listener.end_subscription();
        } else {
            self.listeners.swap_remove(&id);
            self.waiting.swap_remove(&id);
        }
        self.subscribers -= 1;
        true
    }

    /// Records that the room's owner knows about the subscriber `only`, or about all subscribers if
    /// it is `None`.
    pub fn mark_reported(&mut self, only: Option<SessionId>) {
        let mark = |listener: &mut Listener<H, J>| listener.is_reported = listener.is_subscriber;
        match only {
            None => self.listeners.values_mut().for_each(mark),
            Some(id) => self.listeners.get_mut(&id).into_iter().for_each(mark),
        }
    }

    /// Handles the node's move to a new epoch, having reached `from` in the old one.
    ///
    /// A listener that was ahead of the node must fetch from its own position, since only the owner
    /// can compare positions across epochs.
    pub fn handle_epoch_change(&mut self, from: Position) {
        // Every listener has the messages that precede the queue.
        let from = self.before_first(|_| true).unwrap_or(from);
        for (id, listener) in &mut self.listeners {
            if let Stage::Live { after, .. } = &mut listener.stage
                && let Some(at) = after.take()
                && (at.epoch != from.epoch || at.offset > from.offset)
            {
                listener.stage = Stage::CatchingUp { at };
                self.waiting.insert(*id);
            }
        }
    }

    /// Returns whether all listeners are live, and if so frees the memory of the waiting set.
    pub fn are_all_live(&mut self) -> bool {
        if self.waiting.is_empty() {
            self.waiting.shrink_to_fit();
        }
        self.waiting.is_empty()
    }

    fn subscriber(&self, id: SessionId) -> Option<&Listener<H, J>> {
        self.listeners
            .get(&id)
            .filter(|listener| listener.is_subscriber)
    }

    /// Applies `fail_if_late` to each pending `join`, and returns the listeners for which it
    /// returned `true`. Its second argument is whether the `join` needs stored data.
    pub fn expire_joins(&self, fail_if_late: impl Fn(&J, bool) -> bool) -> Vec<H> {
        self.waiting
            .iter()
            .filter_map(|id| self.listeners.get(id))
            .filter(|listener| matches!(listener.stage, Stage::Joining { .. }))
            .filter(|listener| {
                listener
                    .join
                    .as_ref()
                    .is_some_and(|join| fail_if_late(join, listener.needs_history()))
            })
            .map(|listener| listener.handle.clone())
            .collect()
    }

    /// Admits the subscribers that need no stored data, for use while the room's data is
    /// unavailable. The room's position is unknown, so they are given [`Position::START`].
    ///
    /// Returns `true` if any of them are still waiting, either for their presence report to be
    /// confirmed or for other rooms in the same `join`.
    pub fn admit_without_history(
        &mut self,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> bool {
        let listeners = &mut self.listeners;
        let next = self.fan_out.next;
        let mut any_waiting = false;
        // Returning `true` keeps a listener in the waiting set.
        self.waiting.retain(|id| {
            let Some(listener) = listeners
                .get_mut(id)
                .filter(|listener| !listener.needs_history())
            else {
                return true;
            };
            let is_admitted = listener.is_reported
                && listener.try_complete_join(Some((Position::START, None)), &try_complete);
            if is_admitted {
                listener.stage = Stage::Live { after: None, next };
            }
            any_waiting |= !is_admitted;
            !is_admitted
        });
        any_waiting
    }

    /// Returns whether every listener is live and has received every message.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.is_drained()
    }

    /// Returns whether the room has no listeners.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty()
    }

    /// Returns the number of subscribers, which excludes listeners that are only members.
    pub fn subscriber_count(&self) -> usize {
        self.subscribers
    }

    /// Returns the session IDs of all subscribers, including those still joining.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.listeners
            .iter()
            .filter(|(_, listener)| listener.is_subscriber)
            .map(|(id, _)| *id)
    }

    /// Returns all listeners.
    pub fn listeners(&self) -> impl Iterator<Item = &H> {
        self.listeners.values().map(|listener| &listener.handle)
    }

    /// Returns the subscribers whose `join` has completed.
    pub fn joined(
        &self,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> impl Iterator<Item = &H> {
        self.listeners
            .values()
            .filter(|listener| listener.is_subscriber)
            .filter(move |listener| {
                listener
                    .join
                    .as_ref()
                    .is_none_or(|join| try_complete(join, None))
            })
            .map(|listener| &listener.handle)
    }

    /// Returns whether a session is a subscriber whose `join` has completed.
    pub fn has_joined(&self, id: SessionId) -> bool {
        self.subscriber(id)
            .is_some_and(|listener| listener.join.is_none())
    }

    /// Returns a listener's pending `join`, if any.
    pub fn join_of(&self, id: SessionId) -> Option<&J> {
        self.listeners.get(&id)?.join.as_ref()
    }

    /// Returns a listener's handle.
    pub fn listener(&self, id: SessionId) -> Option<&H> {
        self.listeners.get(&id).map(|listener| &listener.handle)
    }

    /// Returns the listeners that receive new messages from the queue.
    pub fn live(&self) -> impl Iterator<Item = &H> {
        self.listeners
            .values()
            .filter(|listener| listener.is_served())
            .filter(|listener| matches!(listener.stage, Stage::Live { .. }))
            .map(|listener| &listener.handle)
    }

    /// Returns the listeners that are still catching up, but are eligible for transient messages.
    /// They receive nothing from the queue, so the caller must deliver to them directly.
    pub fn behind(
        &self,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> impl Iterator<Item = &H> {
        let waiting = self.waiting.iter().filter_map(|id| self.listeners.get(id));
        let is_admitted = move |listener: &&Listener<H, J>| {
            listener.reads_as_member()
                || listener
                    .join
                    .as_ref()
                    .is_none_or(|join| try_complete(join, None))
        };
        waiting
            .filter(|listener| listener.is_served() && !listener.is_in_doubt())
            .filter(is_admitted)
            .map(|listener| &listener.handle)
    }

    /// Returns the listeners that are not live.
    pub fn waiting(&self) -> impl Iterator<Item = SessionId> {
        self.waiting.iter().copied()
    }

    /// Returns the number of listeners that are not live.
    pub fn behind_count(&self) -> usize {
        self.waiting.len()
    }

    // ---- Joining and catching up ----------------------------------------------------------------

    /// Advances a listener that is not live, and returns the fetch that it needs next, if any.
    ///
    /// - `live` is this node's position in the stream.
    /// - `may_fetch` returns whether the session may fetch a page now.
    /// - `try_complete` records a `join`'s outcome for this room, and returns whether the whole
    ///   `join` has completed.
    pub fn advance(
        &mut self,
        id: SessionId,
        live: Position,
        may_fetch: impl FnOnce(&H, Purpose) -> bool,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<Fetch> {
        let listener = self.listeners.get_mut(&id)?;
        // Wait if a fetch is in flight, or if the owner does not know about this subscriber yet. A
        // membership check may run before the owner knows.
        let is_unreported = listener.is_subscriber && !listener.is_reported;
        if listener.fetch > 0 || is_unreported && !listener.needs_check() {
            return None;
        }
        if listener.is_dormant() {
            self.waiting.swap_remove(&id);
            return None;
        }
        // A confirmed member that asked for no position continues from its saved start position.
        if let Stage::Joining { since: None } = listener.stage
            && let Some(at) = listener.take_start()
        {
            listener.try_complete_join(Some((at, None)), &try_complete);
            listener.stage = Stage::CatchingUp { at };
        }
        // Decide what to fetch. The arms that need no fetch return early.
        let (from, purpose) = match listener.stage {
            _ if listener.needs_check() => (Resume::Now, Purpose::Check),
            Stage::Joining { since: Some(since) } => {
                listener.replay_until = Some(live);
                (since, Purpose::Join)
            }
            Stage::Joining { since: None } => {
                if listener.try_complete_join(Some((live, None)), try_complete) {
                    // Everything in the queue predates `live`.
                    listener.stage = Stage::Live {
                        after: None,
                        next: self.fan_out.next,
                    };
                    self.waiting.swap_remove(&id);
                } else {
                    // Other rooms in the `join` are still pending. We will catch up from here.
                    listener.stage = Stage::CatchingUp { at: live };
                }
                return None;
            }
            Stage::CatchingUp { at } => {
                if !listener.try_complete_join(None, try_complete) {
                    return None;
                }
                let is_ahead =
                    |after: Position| after.epoch != at.epoch || after.offset > at.offset;
                if listener.member.is_some() && !listener.needs_last_page && !is_ahead(live) {
                    // Upcoming deliveries to this node contain everything that the member is
                    // missing.
                    listener.go_live(at, self.fan_out.next);
                    self.waiting.swap_remove(&id);
                    return None;
                }
                // The purpose determines who pays for the page: the user or the node.
                if listener.replay_until.is_some_and(is_ahead) {
                    (Resume::After(at), Purpose::Replay)
                } else {
                    (Resume::After(at), Purpose::Lag)
                }
            }
            Stage::Live { .. } => return None,
        };
        if !may_fetch(&listener.handle, purpose) {
            return None;
        }
        self.fetches += 1;
        listener.fetch = self.fetches;
        listener.needs_last_page |= purpose != Purpose::Check;
        Some(Fetch {
            session: id,
            number: listener.fetch,
            from,
            live,
            purpose,
        })
    }

    /// Handles the result of a fetch. `page` is `None` if the fetch failed and must be retried.
    /// `try_complete` is as in [`Self::advance`].
    ///
    /// If the page should be delivered, returns the listener's handle and whether to report a gap.
    ///
    /// The listener goes live once the owner has no more messages for it and the final page reaches
    /// the node's position. Positions from different epochs are not comparable, so in that case an
    /// empty page suffices, provided that the node has not moved since the fetch started.
    pub fn apply_page(
        &mut self,
        fetch: &Fetch,
        page: Option<&StreamHistory>,
        live: Option<Position>,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<(H, bool)> {
        let listener = self.listeners.get_mut(&fetch.session)?;
        if listener.fetch != fetch.number {
            return None;
        }
        listener.fetch = 0;
        let page = page?;
        // The first page decides this room's outcome in the `join`. If other rooms are still
        // pending, the client may not receive messages yet, so we drop the page and fetch it again
        // later.
        let is_joining = matches!(listener.stage, Stage::Joining { .. });
        let joined = (page.position, Some(page.recovered));
        if is_joining && !listener.try_complete_join(Some(joined), try_complete) {
            listener.stage = Stage::CatchingUp { at: page.position };
            return None;
        }
        let upto = page.upto;
        let sizes = page.messages.iter().map(|(_, message)| message.size());
        // The owner only truncates a page when it reaches this size.
        let is_last = sizes.sum::<usize>() < PAGE_BYTES;
        let reaches = |live: Position| {
            is_last && live.epoch == upto.epoch && live.offset <= upto.offset
                || live == fetch.live && page.messages.is_empty()
        };
        if live.is_some_and(reaches) {
            self.waiting.swap_remove(&fetch.session);
            listener.go_live(upto, self.fan_out.next);
        } else {
            listener.stage = Stage::CatchingUp { at: upto };
        }
        let has_gap = !is_joining && !page.recovered;
        listener
            .is_served()
            .then(|| (listener.handle.clone(), has_gap))
    }

    // ---- Fan-out --------------------------------------------------------------------------------

    /// Returns `true` if the queue is empty.
    pub fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the position just before the first queued stored message that matches `predicate`.
    fn before_first(&self, predicate: impl Fn(&Posted<R>) -> bool) -> Option<Position> {
        position_before(self.queue.iter().filter(|posted| predicate(posted)))
    }

    /// Returns the position that a listener has reached, if it is still missing stored messages.
    fn position_of(&self, id: SessionId) -> Option<Position> {
        match self.listeners.get(&id)?.stage {
            Stage::Joining { .. } => None,
            Stage::CatchingUp { at } => Some(at),
            Stage::Live { after, next } => self.before_first(|posted| posted.is_for(after, next)),
        }
    }

    /// Returns whether the queue can accept more stored messages.
    pub fn has_capacity(&self) -> bool {
        self.fan_out.bytes < QUEUE_BYTES_MAX && self.fan_out.stored < QUEUE_STORED_MAX
    }

    /// Returns whether the queue can accept more transient messages.
    pub fn has_transient_capacity(&self) -> bool {
        self.fan_out.bytes < QUEUE_BYTES_MAX / 2
    }

    /// Queues an entry for the current listeners. [`Self::fan_out`] hands back `receipt` once they
    /// all have it.
    pub fn post(&mut self, content: Content, at: Option<Position>, receipt: Option<R>) {
        self.push(Posted {
            content,
            at,
            number: self.fan_out.next,
            version: None,
            receipt,
        });
    }

    /// Queues a stored message. If `version` is set, members who may not see that version are
    /// skipped.
    pub fn post_stored(&mut self, message: Message, at: Position, version: Option<Version>) {
        self.push(Posted {
            content: Content::Stored(message, None),
            at: Some(at),
            number: self.fan_out.next,
            version,
            receipt: None,
        });
    }

    fn push(&mut self, posted: Posted<R>) {
        self.fan_out.next += 1;
        self.fan_out.bytes += posted.bytes();
        if posted.at.is_some() {
            self.fan_out.stored += 1;
        }
        self.queue.push_back(posted);
    }

    /// Delivers queued messages until `work` units have been spent, at one unit per message.
    /// Receipts for fully delivered messages are passed to `sent`.
    ///
    /// A listener for which `is_lagging` returns `true` receives no stored messages, and drops back
    /// to catching up.
    ///
    /// Returns whether messages remain queued. Without listeners, the queue is always drained.
    pub fn fan_out(
        &mut self,
        work: usize,
        is_lagging: impl Fn(&H) -> bool,
        mut deliver: impl FnMut(&H, &mut Posted<R>),
        mut sent: impl FnMut(R),
    ) -> bool {
        let mut done = 0;
        while done < work || self.listeners.is_empty() {
            done += 1;
            // Take the next listener of this round, or start a new round if none is left.
            let Some(index) = self.fan_out.remaining.checked_sub(1) else {
                self.next_round(&mut sent);
                if self.queue.is_empty() {
                    return false;
                }
                continue;
            };
            self.fan_out.remaining = index;
            let Some((id, listener)) = self.listeners.get_index_mut(index) else {
                continue;
            };
            let is_served = listener.is_served();
            let hidden_before = listener.hidden_before();
            let Stage::Live { after, next } = &mut listener.stage else {
                continue;
            };
            // A lagging listener goes back to catching up, from the first stored message that it
            // lacks.
            if is_served && self.fan_out.stored > 0 && is_lagging(&listener.handle) {
                let wanted = self
                    .queue
                    .iter()
                    .filter(|posted| posted.is_for(*after, *next));
                if let Some(at) = position_before(wanted) {
                    // The listener is about to stop reading the queue, and transient messages
                    // cannot be fetched later, so deliver them now.
                    let transient = self.queue.iter_mut().filter(|posted| posted.at.is_none());
                    for posted in transient.filter(|posted| posted.is_for(*after, *next)) {
                        deliver(&listener.handle, posted);
                        done += 1;
                    }
                    listener.stage = Stage::CatchingUp { at };
                    self.waiting.insert(*id);
                    continue;
                }
            }
            // Deliver the entries of this round's batch that the listener still needs.
            for posted in self.queue.iter_mut().take(self.fan_out.batch) {
                if posted.is_for(*after, *next) {
                    if is_served && !posted.is_before(hidden_before) {
                        deliver(&listener.handle, posted);
                    }
                    done += 1;
                    if posted.at.is_some() {
                        // The listener is now past `after`, so it must not fetch from there later.
                        *after = None;
                    }
                }
                *next = (*next).max(posted.number + 1);
            }
            done += LISTENER_WORK;
        }
        true
    }

    /// Removes the batch that every listener has received, and starts the next round.
    fn next_round(&mut self, sent: &mut impl FnMut(R)) {
        let round = &mut self.fan_out;
        for posted in self.queue.drain(..round.batch) {
            round.bytes -= posted.bytes();
            if posted.at.is_some() {
                round.stored -= 1;
            }
            if let Some(receipt) = posted.receipt {
                sent(receipt);
            }
        }
        // Size the next batch. The entry that crosses the byte limit is still included.
        let mut bytes = 0;
        let fits = |posted: &&Posted<R>| {
            let fits = bytes < BATCH_BYTES_MAX;
            bytes += posted.size();
            fits
        };
        round.batch = self
            .queue
            .iter()
            .take(BATCH_MESSAGES_MAX)
            .take_while(fits)
            .count();
        round.remaining = self.listeners.len();
        if self.queue.is_empty() {
            // Release the buffer while the room is idle.
            self.queue = VecDeque::new();
        }
    }
}

/// Returns the position just before the first stored message in `messages`.
fn position_before<'a, R: 'a>(
    mut messages: impl Iterator<Item = &'a Posted<R>>,
) -> Option<Position> {
    let mut at = messages.find_map(|posted| posted.at)?;
    at.offset = at.offset.saturating_sub(1);
    Some(at)
}

impl<R> Posted<R> {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.size()
    }

    fn size(&self) -> usize {
        match &self.content {
            Content::Stored(message, _) => message.size(),
            Content::Transient(envelope, _) => envelope.size(),
            Content::Event(event) => event.size(),
        }
    }

    fn is_before(&self, version: Version) -> bool {
        self.version.is_some_and(|own| own < version)
    }

    /// Returns whether a live listener still needs this entry. See [`Stage::Live`] for the
    /// arguments.
    fn is_for(&self, after: Option<Position>, next: u64) -> bool {
        let is_received = |at: Position| {
            after.is_some_and(|after| after.epoch == at.epoch && after.offset >= at.offset)
        };
        self.number >= next && !self.at.is_some_and(is_received)
    }
}

impl<H, J> Listener<H, J> {
    /// Creates a listener that is not yet a subscriber or a member.
    fn new(handle: H, user: &UserId) -> Self {
        Self {
            handle,
            user: user.clone(),
            is_subscriber: false,
            member: None,
            is_reported: false,
            stage: Stage::Joining { since: None },
            join: None,
            fetch: 0,
            needs_last_page: false,
            replay_until: None,
        }
    }

    /// Returns whether the listener depends on stored data. Only a non-member that joins without a
    /// position does not.
    fn needs_history(&self) -> bool {
        self.member.is_some() || !matches!(self.stage, Stage::Joining { since: None })
    }

    /// Switches to the live stage. The listener has every message up to `after`, and reads the
    /// queue from sequence number `next`.
    fn go_live(&mut self, after: Position, next: u64) {
        let after = Some(after);
        self.stage = Stage::Live { after, next };
        self.replay_until = None;
        self.needs_last_page = false;
        if let Some(member) = &mut self.member {
            member.start = None;
        }
    }

    /// Passes this room's `outcome`, if any, to the pending `join`. Returns whether the `join` has
    /// completed.
    fn try_complete_join(
        &mut self,
        outcome: Option<Start>,
        try_complete: impl Fn(&J, Option<Start>) -> bool,
    ) -> bool {
        self.join.take_if(|join| try_complete(join, outcome));
        self.join.is_none()
    }
}

#[cfg(test)]
mod tests;
