//! One room on this node: its listeners here, and the messages that they still have to get.
//!
//! A *listener* is a session of this node that gets the messages of a room: because it has joined (a *subscriber*), because its
//! user is a member ([`members`]), or both.
//!
//! A listener is first *joining*, until the node is registered at the room's owner, and the owner knows the session. If the
//! client wants older messages, it then *catches up* page by page. In the end it is *live*. A listener gets no message of the
//! room before the answer to its `join`. A listener that reads too slowly catches up again, from the room's history.
//!
//! Messages wait in the queue of the room until all listeners have them (*fan-out*). A round gives the first batch of them
//! to every listener, in small steps. It goes through the map from the end, since the last listener takes the place of one
//! that leaves, so no listener is skipped. Listeners know the number of their next message, so none gets a message twice.
//!
//! `H` is the handle by which the shell reaches a session, `J` answers its `join`, and `R` is the receipt of a message.

pub mod members;

use std::collections::VecDeque;
use std::hash::RandomState;

use ringpost_base::id::{SessionId, UserId};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::{Message, Position, Resume, StreamHistory, Version};
use ringpost_protocol::client::room::{PAGE_BYTES, Start};
use ringpost_protocol::client::{Event, Shared, StoredMessages};
use ringpost_protocol::link::{Envelope, MemberGrant};
use smallvec::SmallVec;

/// The work of one turn, about 0.1 ms. Then the lock is released.
pub const FAN_OUT_WORK: usize = 1024;
/// Maximum number of messages in a batch, which is the number of frames that a session writes at once.
const BATCH: usize = 64;
/// Maximum size of a batch without its last message, in bytes.
const BATCH_BYTES: usize = 64 * 1024;
/// Maximum size of the queue, in bytes. Transient messages may use half of it, so that stored ones always have
/// space. A guess: a burst of one sender.
const WAITING_BYTES: usize = 1024 * 1024;
/// Maximum number of stored messages in the queue. For the owner they count as delivered, so the stream may drop them.
/// It must be far below `--max-room-messages`, or a listener that reconnects would miss some.
const WAITING_STORED: usize = 256;
/// The work to wake up a listener, in addition to 1 for each message.
const LISTENER: usize = 16;

/// One room on this node: its listeners here, and the messages that they still have to get.
#[derive(Debug)]
pub struct Room<H, J, R = ()> {
    listeners: Map<SessionId, Listener<H, J>>,
    /// Listeners that are not live.
    waiting: Set<SessionId>,
    /// Number of the listeners that are subscribers.
    subscribers: usize,
    /// The listeners that have a [`Member`], by user.
    members: Map<UserId, SmallVec<[SessionId; 1]>>,
    fetches: u64,
    /// Messages that some listeners still need.
    queue: VecDeque<Posted<R>>,
    fan_out: FanOut,
}

#[derive(Debug)]
struct Listener<H, J> {
    handle: H,
    user: UserId,
    /// The session has joined, or is joining.
    is_subscriber: bool,
    /// Set if the user is a member, or may be one.
    member: Option<Box<Member>>,
    /// The owner of the room knows that the session has joined. Only then is the `join` answered, so that the client is in
    /// each list of the room's users that it asks for.
    is_reported: bool,
    stage: Stage,
    /// The `join`, until it is answered.
    join: Option<J>,
    /// Number of the fetch in flight, or 0.
    fetch: u64,
    /// The listener has fetched a page since it was last live. A page that ends early leaves each later changed message to
    /// its last change, for which a delivery may have only an append or a reaction. So only a last page lets it go live.
    needs_last_page: bool,
    /// The position of the node when the client asked for earlier messages, until the listener is live.
    replay_until: Option<Position>,
}

/// When a session has found a room of its user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// Before the client's `welcome`, so each list that the client asks for names the room.
    AtStart,
    /// The client may have got a list without the room.
    Later,
}

/// Whether a member has received the room's `member` and `read` events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Events {
    Complete,
    /// The client is told after the next check. Until then it can miss further ones.
    Missed,
}

/// What a listener knows of its user's membership.
#[derive(Debug)]
struct Member {
    /// `None` until an owner has confirmed the membership.
    grant: Option<MemberGrant>,
    /// The membership is in doubt. The listener is not live.
    needs_check: bool,
    /// The owner has known the membership at the last check. Otherwise `grant` is from before the room began again.
    is_known: bool,
    /// The membership brings the session no messages, although it gives rights and events.
    is_muted: bool,
    events: Events,
    found: Found,
    /// When the session began. Older messages are not replayed; the client asks for them with `history`.
    not_before: Version,
    /// Where the member goes on after a `join` without a position, or when a replay ends early.
    start: Option<Position>,
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    /// The `join` has no outcome for this room, or a member has no position yet. The client wants all messages after `since`.
    Joining { since: Option<Resume> },
    /// The listener has all messages up to this position. It gets the others once its `join` is answered for all rooms.
    CatchingUp { at: Position },
    Live {
        /// The listener already has the waiting messages up to this position.
        after: Option<Position>,
        /// Number of the next message for the listener.
        next: u64,
    },
}

/// An entry in the queue of a room.
#[derive(Debug)]
pub struct Posted<R> {
    pub content: Content,
    pub at: Option<Position>,
    number: u64,
    /// The version of a stored message, if it may be hidden from members.
    version: Option<Version>,
    /// Returned when all listeners have the message.
    receipt: Option<R>,
}

/// The messages of an entry in the queue.
#[derive(Debug)]
pub enum Content {
    /// A stored message, and the form that all listeners share, which is made on first use.
    Stored(Message, Option<Shared<StoredMessages>>),
    /// Transient messages, and their number.
    Transient(Envelope, u64),
    /// An event about a member, for the sessions of all other users.
    Event(UserId, Shared<Event>),
}

/// The state of a room's queue.
#[derive(Debug, Default)]
struct FanOut {
    bytes: usize,
    stored: usize,
    next: u64,
    batch: usize,
    /// The listeners before this index still need the batch.
    left: usize,
}

/// A task for the shell: fetch messages that a listener has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    pub session: SessionId,
    /// Unique among the fetches of the room.
    pub number: u64,
    pub from: Resume,
    /// The position of this node in the stream at the start of the fetch.
    pub live: Position,
    pub purpose: Purpose,
}

/// Why a listener needs a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The first page after the client's position, which decides the outcome of its `join`.
    Join,
    /// More of the messages that were sent before the `join`.
    Replay,
    /// Messages that were sent after the `join`, while the listener was not live.
    Lag,
    /// No page, but the owner's word on the user's membership; see [`Room::checked`].
    Check,
}

impl<H, J, R> Default for Room<H, J, R> {
    fn default() -> Self {
        Self {
            // Many rooms have one listener, and a map would allocate three places.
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
    /// Makes a session a subscriber, or lets one join again. It gets all messages after `since`, if given. If an earlier `join`
    /// has no outcome yet, and wants no other position, `join` takes it over.
    ///
    /// The caller first [pauses](Self::pause) the session of a member, which goes on from where it is.
    pub fn join(
        &mut self,
        (id, handle, user): (SessionId, H, &UserId),
        since: Option<Resume>,
        join: impl FnOnce(Option<J>) -> J,
    ) {
        let had = self.had_by(id);
        let listener = self
            .listeners
            .entry(id)
            .or_insert_with(|| Listener::new(handle, user));
        let had = listener.note_join(had);
        if !std::mem::replace(&mut listener.is_subscriber, true) {
            self.subscribers += 1;
        }
        self.waiting.insert(id);
        if let Stage::Joining { since: wanted } = &mut listener.stage
            && (wanted.is_none() || since.is_none() || since == *wanted)
        {
            *wanted = wanted.or(since);
            listener.join = Some(join(listener.join.take()));
            return;
        }
        // A listener that joins again still needs the messages that it has not got.
        let since = since.or(had.map(Resume::After));
        listener.stage = Stage::Joining { since };
        listener.join = Some(join(None));
        listener.fetch = 0;
        listener.replay_until = None;
    }

    /// Ends a subscription, and returns whether there was one. The session of a member stays a listener, and the caller
    /// advances it.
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

    /// Records that the owner of the room knows a subscriber, or all of them.
    pub fn mark_reported(&mut self, one: Option<SessionId>) {
        let mark = |listener: &mut Listener<H, J>| listener.is_reported = listener.is_subscriber;
        match one {
            None => self.listeners.values_mut().for_each(mark),
            Some(id) => self.listeners.get_mut(&id).into_iter().for_each(mark),
        }
    }

    /// Handles that the node has left the epoch of the stream in which it was at `from`. A listener that was further must fetch
    /// from its own position, since only the owner can compare positions of different epochs.
    pub fn node_moved(&mut self, from: Position) {
        // All listeners have the messages before the queue.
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

    /// Returns whether all listeners are live. If so, frees the memory for those that were not.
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

    /// The listeners whose `join` has waited too long, as `give_up` decides. That is also told whether the `join` needs stored data.
    pub fn late(&self, give_up: impl Fn(&J, bool) -> bool) -> Vec<H> {
        let waiting = self.waiting.iter().filter_map(|id| self.listeners.get(id));
        let joining = waiting.filter(|listener| matches!(listener.stage, Stage::Joining { .. }));
        let late = joining.filter(|listener| {
            listener
                .join
                .as_ref()
                .is_some_and(|join| give_up(join, listener.needs_past()))
        });
        late.map(|listener| listener.handle.clone()).collect()
    }

    /// Lets in the subscribers that need no stored data, because the room's is unavailable. Nobody knows its position, so they
    /// get [`Position::START`]. Returns true if some of them still wait: for the holders, or for other rooms of their `join`.
    pub fn let_in_without_past(&mut self, let_in: impl Fn(&J, Option<Start>) -> bool) -> bool {
        let (listeners, next) = (&mut self.listeners, self.fan_out.next);
        let mut are_some_left = false;
        self.waiting.retain(|id| {
            let Some(listener) = listeners.get_mut(id).filter(|one| !one.needs_past()) else {
                return true;
            };
            let is_in = listener.is_reported
                && listener.is_answered(Some((Position::START, None)), &let_in);
            if is_in {
                listener.stage = Stage::Live { after: None, next };
            }
            are_some_left |= !is_in;
            !is_in
        });
        are_some_left
    }

    /// Returns whether all listeners are live and have all messages.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.is_quiet()
    }

    /// Returns whether the room has no listeners.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty()
    }

    /// Returns the number of [`Self::sessions`], however many members listen.
    pub fn subscriber_count(&self) -> usize {
        self.subscribers
    }

    /// Returns the sessions of all subscribers, also those that are still joining.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        let subscribers = self
            .listeners
            .iter()
            .filter(|(_, listener)| listener.is_subscriber);
        subscribers.map(|(id, _)| *id)
    }

    /// Returns all listeners.
    pub fn listeners(&self) -> impl Iterator<Item = &H> {
        self.listeners.values().map(|listener| &listener.handle)
    }

    /// Returns the subscribers whose `join` is answered.
    pub fn joined(&self, let_in: impl Fn(&J, Option<Start>) -> bool) -> impl Iterator<Item = &H> {
        let all = self
            .listeners
            .values()
            .filter(|listener| listener.is_subscriber);
        let joined = all
            .filter(move |listener| listener.join.as_ref().is_none_or(|join| let_in(join, None)));
        joined.map(|listener| &listener.handle)
    }

    /// Returns whether a session is a subscriber whose `join` is answered.
    pub fn has_joined(&self, id: SessionId) -> bool {
        self.subscriber(id)
            .is_some_and(|listener| listener.join.is_none())
    }

    /// Returns the `join` of a listener, until it is answered.
    pub fn join_of(&self, id: SessionId) -> Option<&J> {
        self.listeners.get(&id)?.join.as_ref()
    }

    /// Returns the handle of a listener.
    pub fn listener(&self, id: SessionId) -> Option<&H> {
        self.listeners.get(&id).map(|listener| &listener.handle)
    }

    /// Returns the listeners that get new messages from the queue.
    pub fn live(&self) -> impl Iterator<Item = &H> {
        let served = self
            .listeners
            .values()
            .filter(|listener| listener.is_served());
        let live = served.filter(|listener| matches!(listener.stage, Stage::Live { .. }));
        live.map(|listener| &listener.handle)
    }

    /// Returns the listeners that may get transient messages, but get nothing from the queue because they still catch up.
    pub fn behind(&self, let_in: impl Fn(&J, Option<Start>) -> bool) -> impl Iterator<Item = &H> {
        let waiting = self.waiting.iter().filter_map(|id| self.listeners.get(id));
        let is_in = move |listener: &&Listener<H, J>| {
            listener.reads_as_member()
                || listener.join.as_ref().is_none_or(|join| let_in(join, None))
        };
        let behind = waiting
            .filter(|listener| listener.is_served() && !listener.is_in_doubt())
            .filter(is_in);
        behind.map(|listener| &listener.handle)
    }

    /// Returns the listeners that are not live.
    pub fn waiting(&self) -> impl Iterator<Item = SessionId> {
        self.waiting.iter().copied()
    }

    /// Returns the number of listeners that are not live.
    pub fn behind_count(&self) -> usize {
        self.waiting.len()
    }

    // ---- from `join` to live --------------------------------------------------------------------

    /// Advances a listener that is not live, and returns the fetch that it needs next.
    ///
    /// `live` is the position of this node in the stream. `has_room` returns whether a session may fetch a page now.
    /// `let_in` gives a `join` its outcome for this room, and returns whether the `join` is answered.
    pub fn advance(
        &mut self,
        id: SessionId,
        live: Position,
        has_room: impl FnOnce(&H, Purpose) -> bool,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<Fetch> {
        let listener = self.listeners.get_mut(&id)?;
        let is_unreported = listener.is_subscriber && !listener.is_reported;
        if listener.fetch > 0 || is_unreported && !listener.needs_check() {
            return None;
        }
        if listener.is_dormant() {
            self.waiting.swap_remove(&id);
            return None;
        }
        if let Stage::Joining { since: None } = listener.stage
            && let Some(at) = listener.take_start()
        {
            listener.is_answered(Some((at, None)), &let_in);
            listener.stage = Stage::CatchingUp { at };
        }
        let (from, purpose) = match listener.stage {
            _ if listener.needs_check() => (Resume::Now, Purpose::Check),
            Stage::Joining { since: Some(since) } => {
                listener.replay_until = Some(live);
                (since, Purpose::Join)
            }
            Stage::Joining { since: None } => {
                if listener.is_answered(Some((live, None)), let_in) {
                    // The queued messages are older than `live`.
                    let (after, next) = (None, self.fan_out.next);
                    listener.stage = Stage::Live { after, next };
                    self.waiting.swap_remove(&id);
                } else {
                    listener.stage = Stage::CatchingUp { at: live };
                }
                return None;
            }
            Stage::CatchingUp { at } => {
                if !listener.is_answered(None, let_in) {
                    return None;
                }
                let is_ahead =
                    |after: Position| after.epoch != at.epoch || after.offset > at.offset;
                if listener.member.is_some() && !listener.needs_last_page && !is_ahead(live) {
                    // The deliveries that the node still gets have all that the member lacks.
                    listener.go_live(at, self.fan_out.next);
                    self.waiting.swap_remove(&id);
                    return None;
                }
                if listener.replay_until.is_some_and(is_ahead) {
                    (Resume::After(at), Purpose::Replay)
                } else {
                    (Resume::After(at), Purpose::Lag)
                }
            }
            Stage::Live { .. } => return None,
        };
        if !has_room(&listener.handle, purpose) {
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

    /// Handles the result of a fetch: a page, or `None` if the fetch has failed and has to be repeated. Returns the
    /// listener's handle if the listener takes the page, and whether to report a gap. `let_in` is as in [`Self::advance`].
    ///
    /// The listener is live once the owner has no more messages for it, and the last page reaches the position of the
    /// node. If their epochs differ, the positions cannot be compared. Then an empty page is enough if the node has not
    /// moved since the start of the fetch.
    pub fn fetched(
        &mut self,
        fetch: &Fetch,
        page: Option<&StreamHistory>,
        live: Option<Position>,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> Option<(H, bool)> {
        let listener = self.listeners.get_mut(&fetch.session)?;
        if listener.fetch != fetch.number {
            return None;
        }
        listener.fetch = 0;
        let page = page?;
        let is_joining = matches!(listener.stage, Stage::Joining { .. });
        let joined = (page.position, Some(page.recovered));
        if is_joining && !listener.is_answered(Some(joined), let_in) {
            listener.stage = Stage::CatchingUp { at: page.position };
            return None;
        }
        let upto = page.upto;
        let sizes = page.messages.iter().map(|(_, message)| message.size());
        // The owner ends a page early only at this size.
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

    // ---- fan-out --------------------------------------------------------------------------------

    /// Returns true if no message waits for listeners.
    pub fn is_quiet(&self) -> bool {
        self.queue.is_empty()
    }

    /// The position before the first of these stored messages in the queue.
    fn before_first(&self, which: impl Fn(&Posted<R>) -> bool) -> Option<Position> {
        position_before(self.queue.iter().filter(|posted| which(posted)))
    }

    /// The last position that a listener has, if it still needs stored messages.
    fn had_by(&self, id: SessionId) -> Option<Position> {
        match self.listeners.get(&id)?.stage {
            Stage::Joining { .. } => None,
            Stage::CatchingUp { at } => Some(at),
            Stage::Live { after, next } => self.before_first(|posted| posted.is_for(after, next)),
        }
    }

    /// Returns whether the queue has space for stored messages.
    pub fn takes_more(&self) -> bool {
        self.fan_out.bytes < WAITING_BYTES && self.fan_out.stored < WAITING_STORED
    }

    /// Returns whether the queue has space for transient messages.
    pub fn takes_more_transient(&self) -> bool {
        self.fan_out.bytes < WAITING_BYTES / 2
    }

    /// Queues a message for the present listeners. [`Self::fan_out`] returns `receipt` when all have it.
    pub fn post(&mut self, content: Content, at: Option<Position>, receipt: Option<R>) {
        self.push(Posted {
            content,
            at,
            number: self.fan_out.next,
            version: None,
            receipt,
        });
    }

    /// Queues a stored message. With a `version`, members from whom it is hidden do not get it.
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
        self.fan_out.stored += usize::from(posted.at.is_some());
        self.queue.push_back(posted);
    }

    /// Gives queued messages to listeners until this amount of `work` is done, where a message is 1. `sent` takes the
    /// receipts. Returns whether the queue still has messages, which it never has without listeners.
    ///
    /// A listener that `is_lagging` gets no stored messages, and has to catch up.
    pub fn fan_out(
        &mut self,
        work: usize,
        is_lagging: impl Fn(&H) -> bool,
        mut give: impl FnMut(&H, &mut Posted<R>),
        mut sent: impl FnMut(R),
    ) -> bool {
        let mut done = 0;
        while done < work || self.listeners.is_empty() {
            done += 1;
            let Some(index) = self.fan_out.left.checked_sub(1) else {
                self.next_round(&mut sent);
                if self.queue.is_empty() {
                    return false;
                }
                continue;
            };
            self.fan_out.left = index;
            let Some((id, listener)) = self.listeners.get_index_mut(index) else {
                continue;
            };
            let (is_served, hidden_before) = (listener.is_served(), listener.hidden_before());
            let Stage::Live { after, next } = &mut listener.stage else {
                continue;
            };
            if is_served && self.fan_out.stored > 0 && is_lagging(&listener.handle) {
                let wanted = self
                    .queue
                    .iter()
                    .filter(|posted| posted.is_for(*after, *next));
                if let Some(at) = position_before(wanted) {
                    // It gets nothing from the queue from now on, and cannot fetch transient messages.
                    let transient = self.queue.iter_mut().filter(|posted| posted.at.is_none());
                    for posted in transient.filter(|posted| posted.is_for(*after, *next)) {
                        give(&listener.handle, posted);
                        done += 1;
                    }
                    listener.stage = Stage::CatchingUp { at };
                    self.waiting.insert(*id);
                    continue;
                }
            }
            for posted in self.queue.iter_mut().take(self.fan_out.batch) {
                if posted.is_for(*after, *next) {
                    if is_served && !posted.is_before(hidden_before) {
                        give(&listener.handle, posted);
                    }
                    done += 1;
                    if posted.at.is_some() {
                        // The listener has passed this position, so it must not fetch from there later.
                        *after = None;
                    }
                }
                *next = (*next).max(posted.number + 1);
            }
            done += LISTENER;
        }
        true
    }

    /// Removes the messages that all listeners have, and begins the next batch.
    fn next_round(&mut self, sent: &mut impl FnMut(R)) {
        let round = &mut self.fan_out;
        for posted in self.queue.drain(..round.batch) {
            round.bytes -= posted.bytes();
            round.stored -= usize::from(posted.at.is_some());
            if let Some(receipt) = posted.receipt {
                sent(receipt);
            }
        }
        let mut bytes = 0;
        let fits = |posted: &&Posted<R>| {
            let fits = bytes < BATCH_BYTES;
            bytes += posted.size();
            fits
        };
        round.batch = self.queue.iter().take(BATCH).take_while(fits).count();
        round.left = self.listeners.len();
        if self.queue.is_empty() {
            // Free the memory of a quiet room.
            self.queue = VecDeque::new();
        }
    }
}

/// The position before the first stored one of these messages.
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
            Content::Event(_, event) => event.size(),
        }
    }

    fn is_before(&self, version: Version) -> bool {
        self.version.is_some_and(|own| own < version)
    }

    /// Returns whether a live listener needs the message. The arguments are as in [`Stage::Live`].
    fn is_for(&self, after: Option<Position>, next: u64) -> bool {
        let had = |at: Position| {
            after.is_some_and(|after| after.epoch == at.epoch && after.offset >= at.offset)
        };
        self.number >= next && !self.at.is_some_and(had)
    }
}

impl<H, J> Listener<H, J> {
    /// Returns a listener that is neither a subscriber nor a member yet.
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

    /// Returns false for a subscriber that joins by a right of its own, and wants only new messages.
    fn needs_past(&self) -> bool {
        self.member.is_some() || !matches!(self.stage, Stage::Joining { since: None })
    }

    /// The listener has all messages up to `after`, and gets the others from the queue, from the number `next` on.
    fn go_live(&mut self, after: Position, next: u64) {
        let after = Some(after);
        self.stage = Stage::Live { after, next };
        (self.replay_until, self.needs_last_page) = (None, false);
        if let Some(member) = &mut self.member {
            member.start = None;
        }
    }

    /// Gives the `join` its outcome for this room, if there is one. Returns whether the `join` is answered.
    fn is_answered(
        &mut self,
        outcome: Option<Start>,
        let_in: impl Fn(&J, Option<Start>) -> bool,
    ) -> bool {
        self.join.take_if(|join| let_in(join, outcome));
        self.join.is_none()
    }
}

#[cfg(test)]
mod tests;
