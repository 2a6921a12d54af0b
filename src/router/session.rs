//! A session: its state, what it may do, and the queue of frames to its client.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;

use super::backlog::{Backlog, FrameKind};
use super::config::FEED_BYTES;
use super::state::Router;
use super::state::room_turns::RoomTurns;
use crate::auth::access::{Action, Basis, Lease, Leased, Question, Subject, Verdict};
use crate::auth::login::{KeptClaims, Principal};
use crate::config::{Limits, millis};
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use crate::limits::user_work::UserBudget;
use crate::limits::work::{self, Work};
use crate::metrics::counters::Counters;
use crate::protocol::room::PAGE_BYTES;
use crate::protocol::{Receipt, Recipient, Reply, Request};
use crate::store::{Position, Resume};
use crate::util::lock::locked;
use crate::util::map::{Map, Set};
use crate::websocket::frame;

/// Recent sends that are remembered, to detect one id for two recipients. A guess at a client's sends in flight.
const RECENT_MAX: usize = 64;
/// Recent sends with `echo` off that are remembered. A guess at the sends without a receipt.
const MUTED_MAX: usize = 1024;
/// Maximum number of buffers in one write. More would not fit into one `writev`. A buffer has one frame or several.
const BATCH_FRAMES: usize = 64;
/// A write ends after so many bytes. It may be compressed before, about 1 ms for this size.
const BATCH_BYTES: usize = 64 * 1024;
/// Up to so many waiting bytes all frames count as replies. So a client that keeps up needs no [`Backlog`].
const UNSORTED_BYTES_MAX: usize = 16 * 1024;

/// A client connection after its handshake.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    user: UserId,
    pub(super) inbox: StreamKey,
    principal: Mutex<Principal>,
    pub(super) onward: Box<str>,
    is_raw: bool,
    pub(super) may_move: bool,
    pub(super) gone: AtomicBool,
    /// The webhooks have got a `connected` event.
    pub(super) told: AtomicBool,
    /// The inbox or a room waits until the client has read more.
    pub(super) hungry: AtomicBool,
    /// A room has fetched a page, so the inbox may add one delivery to a full outbox. Otherwise rooms could starve it.
    pub(super) is_inbox_next: AtomicBool,
    /// Number of `qos` 1 sends and requested pages without an answer.
    pending: AtomicUsize,
    /// Bytes of their bodies.
    pending_bytes: AtomicUsize,
    /// Hashes of the id and the recipient of recent `qos` 1 sends.
    recent: Mutex<VecDeque<(u64, u64)>>,
    /// The token has other claims, and the rooms and subscriptions are not yet checked against them.
    recheck: AtomicBool,
    /// The next check of the token and the leases. Locked before the router's timers.
    pub(super) rights_due_at: Mutex<Option<Instant>>,
    /// `None` until first used, to save memory.
    rooms: Mutex<Option<Box<SessionRooms>>>,
    outbox: Outbox,
    outbound_bytes_max: usize,
    pub(super) budget: UserBudget,
}

/// Rooms, presence subscriptions and muted messages of a session.
#[derive(Debug, Default)]
struct SessionRooms {
    names: Set<RoomName>,
    watched: Set<StreamKey>,
    /// The leases of `names` and `watched`, except those that are the default.
    leases: Map<Leased, Lease>,
    /// Hashes of the ids of recent messages that the session does not want back.
    muted: VecDeque<u64>,
    /// `None` until a room has to catch up, to save memory.
    turns: Option<Box<RoomTurns>>,
}

impl SessionRooms {
    /// Removes a room or a presence subscription with its lease. Returns whether it was there.
    fn remove(&mut self, leased: &Leased) -> bool {
        self.leases.swap_remove(leased);
        match leased {
            Leased::Room(room) => {
                if let Some(turns) = &mut self.turns {
                    turns.remove(room);
                }
                self.names.swap_remove(room)
            }
            Leased::Presence(key) => self.watched.swap_remove(key),
        }
    }
}

/// Numbers of joined rooms and of presence subscriptions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Subscriptions {
    pub rooms: usize,
    pub watched: usize,
}

#[derive(Debug)]
pub struct SessionConfig {
    /// The authenticated user with the token's expiry and claims.
    pub principal: Principal,
    /// Query string for the URL of a redirect, without a position.
    pub onward: Box<str>,
    /// The program's handler defines the frames, instead of `ringpost.v1.json`.
    pub is_raw: bool,
    /// Start position in the user's inbox.
    pub resume: Resume,
    /// The session may be told to move to the user's owner. Clients forbid it with `redirect=never`.
    pub may_move: bool,
}

impl Session {
    pub(super) fn new(
        id: SessionId,
        config: SessionConfig,
        outbound_bytes_max: usize,
        budget: UserBudget,
    ) -> Self {
        Self {
            id,
            inbox: StreamKey::from(&config.principal.user),
            user: config.principal.user.clone(),
            principal: Mutex::new(config.principal),
            onward: config.onward,
            is_raw: config.is_raw,
            may_move: config.may_move,
            gone: AtomicBool::new(false),
            told: AtomicBool::new(false),
            hungry: AtomicBool::new(false),
            is_inbox_next: AtomicBool::new(false),
            pending: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            recent: Mutex::default(),
            recheck: AtomicBool::new(false),
            rights_due_at: Mutex::default(),
            rooms: Mutex::default(),
            outbox: Outbox::default(),
            outbound_bytes_max,
            budget,
        }
    }

    pub fn id(&self) -> SessionId {
        self.id
    }

    pub fn user(&self) -> &UserId {
        &self.user
    }

    pub(crate) fn principal(&self) -> Principal {
        locked(&self.principal).clone()
    }

    /// Returns the expiry of the token in milliseconds since the Unix epoch, or `None` if it does not expire.
    pub fn expires_at(&self) -> Option<u64> {
        locked(&self.principal).expires_at
    }

    pub(crate) fn claims(&self) -> Option<Arc<KeptClaims>> {
        locked(&self.principal).claims.clone()
    }

    /// Replaces the token. Returns `None` if the new token is for another user.
    pub fn renew(&self, principal: Principal) -> Option<()> {
        if principal.user != self.user {
            return None;
        }
        let before = std::mem::replace(&mut *locked(&self.principal), principal);
        let is_same = match (before.claims, self.claims()) {
            (Some(before), Some(now)) => now.says_the_same_as(&before),
            (before, now) => before == now,
        };
        if !is_same {
            self.recheck.store(true, Ordering::Relaxed);
        }
        Some(())
    }

    /// Returns whether a new token has changed the claims, and clears the mark.
    pub fn take_recheck(&self) -> bool {
        self.recheck.load(Ordering::Relaxed) && self.recheck.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the program's handler defines the frames.
    pub fn is_raw(&self) -> bool {
        self.is_raw
    }

    /// Returns whether the session can be told to move. Raw sessions, those with `redirect=never`, and those with too many
    /// claims for a ticket cannot.
    pub(crate) fn can_be_redirected(&self) -> bool {
        self.may_move && !self.is_raw() && self.principal().fits_into_ticket()
    }

    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Returns whether the inbox or a room waits until the client has read more, and clears the mark.
    pub fn take_hungry(&self) -> bool {
        self.hungry.load(Ordering::Relaxed) && self.hungry.swap(false, Ordering::Relaxed)
    }

    /// Returns the number of `qos` 1 sends and requested pages without an answer, and the bytes of their bodies.
    pub fn pending(&self) -> (usize, usize) {
        let bytes = self.pending_bytes.load(Ordering::Relaxed);
        (self.pending.load(Ordering::Relaxed), bytes)
    }

    /// Counts a send that waits for its receipt, or a page, with a body of `bytes` bytes.
    pub(super) fn add_pending(&self, bytes: usize) {
        self.pending.fetch_add(1, Ordering::Relaxed);
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn take_pending(&self, bytes: usize) {
        self.pending.fetch_sub(1, Ordering::Relaxed);
        self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Counts a page of messages or members that the session waits for.
    pub(super) fn await_page(&self) {
        self.add_pending(PAGE_BYTES);
    }

    pub(super) fn end_page(&self) {
        self.take_pending(PAGE_BYTES);
        // The client may get nothing, but may be read again.
        self.outbox.wake();
    }

    /// Returns whether an id is new or was used for the same recipient.
    pub(super) fn may_use(&self, id: &str, to: &StreamKey) -> bool {
        let (id, to) = (secret_hash(id), secret_hash(to));
        let mut recent = locked(&self.recent);
        if let Some((_, before)) = recent.iter().find(|(known, _)| *known == id) {
            return *before == to;
        }
        if recent.len() >= RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((id, to));
        true
    }

    /// Frees the id of a message that was refused.
    pub(super) fn free(&self, id: &str) {
        let id = secret_hash(id);
        locked(&self.recent).retain(|(known, _)| *known != id);
    }

    /// Adds rooms to the session. Adds none and returns `false` if the session would have more than `max`.
    pub(super) fn enter(&self, rooms: &[RoomName], max: usize) -> bool {
        let mut all = locked(&self.rooms);
        extend(&mut all.get_or_insert_default().names, rooms, max)
    }

    pub(super) fn subscriptions(&self) -> Subscriptions {
        let all = locked(&self.rooms);
        all.as_ref()
            .map_or_else(Subscriptions::default, |all| Subscriptions {
                rooms: all.names.len(),
                watched: all.watched.len(),
            })
    }

    /// Returns whether the session has joined or is joining a room. An ended session is in no room.
    pub(super) fn is_in(&self, room: &RoomName) -> bool {
        let all = locked(&self.rooms);
        // Check `is_gone` last: a join can still add a name after the end.
        (all.as_ref()).is_some_and(|rooms| rooms.names.contains(room)) && !self.is_gone()
    }

    /// Changes the rooms that wait for a page, if the session is in `room`. `change` runs under the lock of the rooms.
    pub(super) fn with_turns<T>(
        &self,
        room: &RoomName,
        change: impl FnOnce(&mut RoomTurns) -> T,
    ) -> Option<T> {
        let mut all = locked(&self.rooms);
        let rooms = all.as_mut().filter(|rooms| rooms.names.contains(room))?;
        Some(change(rooms.turns.get_or_insert_default()))
    }

    /// Reads the rooms that wait for a page, if any ever has.
    pub(super) fn read_turns<T>(&self, read: impl FnOnce(&RoomTurns) -> Option<T>) -> Option<T> {
        read(locked(&self.rooms).as_ref()?.turns.as_ref()?)
    }

    /// Removes a room from the session. Returns whether the session was in it.
    pub(super) fn leave(&self, room: &RoomName) -> bool {
        let mut all = locked(&self.rooms);
        (all.as_mut()).is_some_and(|rooms| rooms.remove(&Leased::Room(room.clone())))
    }

    /// Returns the session's rooms and presence subscriptions.
    pub(crate) fn leased(&self) -> Vec<Leased> {
        let all = locked(&self.rooms);
        all.as_ref().map_or_else(Vec::new, |rooms| {
            let watched = rooms.watched.iter().cloned().map(Leased::Presence);
            let joined = rooms.names.iter().cloned().map(Leased::Room);
            joined.chain(watched).collect()
        })
    }

    /// Returns the leases that are due, and when the first of the others is.
    pub(super) fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        let all = locked(&self.rooms);
        let leases = all.iter().flat_map(|rooms| &rooms.leases);
        let times = leases.filter_map(|(leased, lease)| Some((leased, lease.due_at()?)));
        let due = times.clone().filter(|(_, at)| *at <= now);
        let next = times.map(|(_, at)| at).filter(|at| *at > now).min();
        (due.map(|(leased, _)| leased.clone()).collect(), next)
    }

    /// Replaces a lease by the result of `change`, or removes the room or subscription if that is a refusal. Returns the
    /// result, or `None` if the session has no such room or subscription. `change` runs under the lock of the rooms.
    pub(super) fn update_lease(
        &self,
        leased: &Leased,
        change: impl FnOnce(Lease) -> Result<Lease, Refusal>,
    ) -> Option<Result<Lease, Refusal>> {
        let mut all = locked(&self.rooms);
        let rooms = all.as_mut().filter(|rooms| match leased {
            Leased::Room(room) => rooms.names.contains(room),
            Leased::Presence(key) => rooms.watched.contains(key),
        })?;
        let changed = change(rooms.leases.get(leased).copied().unwrap_or_default());
        match changed {
            Ok(lease) if lease == Lease::default() => _ = rooms.leases.swap_remove(leased),
            Ok(lease) => _ = rooms.leases.insert(leased.clone(), lease),
            Err(_) => _ = rooms.remove(leased),
        }
        Some(changed)
    }

    /// Removes all rooms and presence subscriptions, and returns them.
    pub(super) fn take_rooms(&self) -> (Set<RoomName>, Set<StreamKey>) {
        let rooms = locked(&self.rooms).take();
        rooms.map_or_else(Default::default, |rooms| (rooms.names, rooms.watched))
    }

    /// Adds presence subscriptions. Adds none and returns `false` if the session would have more than `max`.
    pub(super) fn watch(&self, keys: &[StreamKey], max: usize) -> bool {
        let mut all = locked(&self.rooms);
        extend(&mut all.get_or_insert_default().watched, keys, max)
    }

    /// Removes a presence subscription. Returns whether there was one.
    pub(super) fn unwatch(&self, key: &StreamKey) -> bool {
        let mut all = locked(&self.rooms);
        (all.as_mut()).is_some_and(|rooms| rooms.remove(&Leased::Presence(key.clone())))
    }

    /// Returns whether the session has this presence subscription. An ended session has none.
    pub(super) fn is_watching(&self, key: &StreamKey) -> bool {
        let all = locked(&self.rooms);
        (all.as_ref()).is_some_and(|rooms| rooms.watched.contains(key)) && !self.is_gone()
    }

    /// Records that the session does not want to receive its own message with this id in this stream.
    pub(super) fn mute(&self, stream: &StreamKey, id: &str) {
        let mut all = locked(&self.rooms);
        let muted = &mut all.get_or_insert_default().muted;
        if muted.len() >= MUTED_MAX {
            muted.pop_front();
        }
        muted.push_back(secret_hash(&(stream, id)));
    }

    /// Returns whether this is the session's own message, which it does not want to receive.
    pub(super) fn is_muted(&self, stream: &StreamKey, from: &str, id: &str) -> bool {
        self.user.as_str() == from
            && (locked(&self.rooms).as_ref()).is_some_and(|rooms| {
                !rooms.muted.is_empty() && rooms.muted.contains(&secret_hash(&(stream, id)))
            })
    }

    /// Accepts the session and sends the `welcome` frame. `start` is the position in the user's inbox, and whether
    /// all messages since the client's position are there. Returns `false` if the session was accepted before.
    pub(super) fn welcome(
        &self,
        node: &NodeId,
        limits: &Limits,
        start: Option<(Position, Option<bool>)>,
    ) -> bool {
        if !self.outbox.is_held() {
            return false;
        }
        let welcome = Reply::Welcome {
            user: &self.user,
            session: self.id,
            node,
            start,
            heartbeat_ms: millis(limits.heartbeat_interval),
            max_message_bytes: limits.message_bytes_max,
        };
        self.outbox.open((!self.is_raw).then(|| welcome.frame()))
    }

    /// Queues a whole frame. Returns whether the outbox took it.
    pub fn push(&self, frame: Bytes) -> bool {
        self.outbox.push(frame, self.outbound_bytes_max)
    }

    /// Queues frames of this kind, unless the session is raw.
    fn queue(&self, frames: &Bytes, kind: FrameKind) -> Queued {
        if self.is_raw() {
            return Queued::Closed;
        }
        (self.outbox).queue(frames.clone(), kind, self.outbound_bytes_max)
    }

    /// Queues stored messages or a page. The caller has waited for space. Returns whether the outbox took them.
    pub(super) fn push_paced(&self, frames: &Bytes) -> bool {
        self.queue(frames, FrameKind::Paced) == Queued::Yes
    }

    /// Queues messages with `qos` 0, or drops and counts them. `messages` is their number.
    pub(super) fn offer(&self, frames: &Bytes, messages: u64, counters: &Counters) -> Queued {
        let queued = self.queue(frames, FrameKind::Transient);
        if queued == Queued::Dropped {
            counters.slow_reader_messages_dropped.add_many(messages);
        }
        queued
    }

    /// Queues an event, or drops and counts it.
    pub(super) fn offer_event(&self, frame: &Bytes, counters: &Counters) -> Queued {
        let queued = self.queue(frame, FrameKind::Event);
        if queued == Queued::Dropped {
            counters.slow_reader_events_dropped.add();
        }
        queued
    }

    /// Queues what an envelope has: `messages` messages with `qos` 0, or an event if it has no message.
    pub(super) fn offer_enveloped(
        &self,
        frames: &Bytes,
        messages: u64,
        counters: &Counters,
    ) -> Queued {
        match messages {
            0 => self.offer_event(frames, counters),
            _ => self.offer(frames, messages, counters),
        }
    }

    /// Returns whether so much waits for the client that it must get no more stored messages of rooms.
    pub(super) fn is_lagging(&self) -> bool {
        self.outbox.is_full(self.outbound_bytes_max)
    }

    /// Queues the frames of replies, unless the session is raw. Returns whether the outbox took them.
    pub(super) fn pass_on(&self, frames: &Bytes) -> bool {
        !self.is_raw() && self.push(frames.clone())
    }

    /// Queues a reply, unless it answers a send without an `id` or the session is raw. Returns whether it was queued.
    pub(crate) fn tell(&self, reply: &Reply<'_>) -> bool {
        match reply {
            Reply::Failed { id: "", .. } | Reply::Receipt { id: "", .. } => false,
            _ => !self.is_raw() && self.push(reply.frame()),
        }
    }

    pub(crate) fn tell_receipt(&self, id: &str, receipt: &Receipt) {
        self.tell(&Reply::Receipt { id, receipt });
    }

    pub(crate) fn fail(&self, id: &str, refusal: impl Into<Refusal>) {
        let Refusal { code, message } = refusal.into();
        let message = &message;
        self.tell(&Reply::Failed { id, code, message });
    }

    /// Tells the client that another node did not answer.
    pub(super) fn unanswered(&self, id: &str, message: &'static str) {
        self.fail(id, Refusal::new(ErrorCode::Unreachable, message));
    }

    pub fn refuse(&self, code: ErrorCode, message: &str, close: CloseCode) {
        let error = (!self.is_raw()).then(|| Reply::Error { code, message }.frame());
        self.outbox.close(error, close.number(), message);
    }
}

/// Adds values to a set. Adds none and returns `false` if the set would have more than `max`.
fn extend<T: Hash + Eq + Clone>(set: &mut Set<T>, values: &[T], max: usize) -> bool {
    let new = values.iter().filter(|value| !set.contains(*value));
    let may = new.count() <= max.saturating_sub(set.len());
    if may {
        set.extend(values.iter().cloned());
    }
    may
}

/// Returns a short hash to store instead of a client's text. The key is random, so clients cannot construct collisions.
fn secret_hash<T: Hash + ?Sized>(text: &T) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(text)
}

/// The reason why an action is not allowed yet: the access rules refuse it, or the backend has to decide.
#[derive(Debug)]
pub enum Denial {
    Refused(Refusal),
    Ask(Question),
}

impl Denial {
    /// Returns the refusal for a caller that cannot ask the backend.
    pub fn unasked(self) -> Refusal {
        match self {
            Self::Refused(refusal) => refusal,
            Self::Ask(question) => question.unanswered(),
        }
    }
}

/// Returns the action that a request needs a right for. `place` is an index into its list of rooms or users, and 0
/// for requests without a list. Returns `None` after the last one, and for requests that need no right.
pub fn wanted<'r>(session: &Session, request: &'r Request<'_>, place: usize) -> Option<Action<'r>> {
    match request {
        Request::Join(join) => (join.rooms.get(place)).map(|join| Action::Join(&join.room)),
        Request::Presence { users, .. } => users.get(place).map(Action::UserPresence),
        Request::History { room, .. } if place == 0 => room.as_ref().map(Action::Join),
        Request::RoomPresence { room, .. } if place == 0 => Some(Action::RoomPresence(room)),
        Request::Send(send) if place == 0 => Some(match &send.to {
            Recipient::Stream(StreamKey::Inbox(user)) => Action::SendToUser(user),
            Recipient::Stream(StreamKey::Room(room)) => Action::SendToRoom {
                room,
                is_member: session.is_in(room),
            },
            Recipient::Everyone => Action::SendToEveryone,
        }),
        Request::RoomPresence { .. }
        | Request::History { .. }
        | Request::Send(_)
        | Request::Leave { .. }
        | Request::Ack { .. }
        | Request::Call(_)
        | Request::Auth { .. }
        | Request::Ping { .. } => None,
    }
}

impl Router {
    /// Checks one action of a client. Returns `None` if it is allowed. Adds the cost to `work`.
    pub(crate) fn denial(
        &self,
        session: &Session,
        basis: Basis,
        action: Action<'_>,
        work: &mut Work,
    ) -> Option<Denial> {
        let access = self.config.access.load();
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        work.add(work::of_check(access.patterns(&subject)));
        let decision = access.decide_on(basis, &subject, action);
        match decision.verdict {
            Verdict::Allowed => None,
            Verdict::Refused => {
                let refusal = Refusal::new(ErrorCode::NotAllowed, decision.to_string());
                Some(Denial::Refused(refusal))
            }
            Verdict::AskBackend => Some(Denial::Ask(Question::new(&subject, &action))),
        }
    }
}

/// The queue of frames to one session, bounded in bytes for each kind of frame. What others send never closes a
/// session here: it is dropped, or waits at its source. If the replies overflow, the queue is dropped and the session is
/// closed with 4413. The frames are held back until [`Self::open`].
#[derive(Debug, Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    frames: VecDeque<Bytes>,
    /// Bytes of the frames that are queued or being written.
    bytes: usize,
    /// The kinds of these bytes. `None` if they all count as replies.
    backlog: Option<Box<Backlog>>,
    /// The session is accepted or refused. Nothing is written before, so that the `welcome` frame is the first.
    open: bool,
    /// A Close frame is queued. No frame may follow it.
    closing: bool,
    /// Code of the Close frame, if the node has closed the session.
    close_code: Option<u16>,
    /// Waker of the writer while it has nothing to write.
    writer: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taken {
    /// There are frames to write, and more may follow.
    Frames,
    /// There are frames to write, and the last one is the Close frame.
    Last,
}

/// What has become of frames for a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Queued {
    Yes,
    /// The client reads too slowly. The session stays open.
    Dropped,
    /// The session is closing, or takes no such frames.
    Closed,
}

impl Outbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }

    /// Wakes the writer, like a new frame.
    pub fn wake(&self) {
        self.lock().wake();
    }

    /// Queues a frame, or closes the session if the queue would exceed `bytes_max`. Returns whether it is queued.
    pub fn push(&self, frame: Bytes, bytes_max: usize) -> bool {
        self.queue(frame, FrameKind::Reply, bytes_max) == Queued::Yes
    }

    /// Queues a frame. [`FrameKind`] says what happens if more than `bytes_max` of its kind would wait.
    fn queue(&self, frame: Bytes, kind: FrameKind, bytes_max: usize) -> Queued {
        let mut inner = self.lock();
        if inner.closing {
            return Queued::Closed;
        }
        let bytes_max = match kind {
            FrameKind::Paced => usize::MAX,
            // Stored messages are held back now. They get a larger part of the connection if less waits before them.
            FrameKind::Transient if inner.bytes_of(FrameKind::Paced) > FEED_BYTES / 2 => {
                bytes_max / 8
            }
            FrameKind::Event => bytes_max / 2,
            FrameKind::Reply | FrameKind::Transient | FrameKind::EventGap => bytes_max,
        };
        let waiting = inner.bytes_of(kind);
        let queued = if waiting == 0 || waiting + frame.len() <= bytes_max {
            inner.push_as(frame, kind);
            Queued::Yes
        } else if kind == FrameKind::Reply {
            inner.close_as_too_slow();
            Queued::Closed
        } else {
            inner.backlog().is_overrun = true;
            if kind != FrameKind::Event || inner.bytes_of(FrameKind::EventGap) > 0 {
                return Queued::Dropped;
            }
            let message = "events were dropped, because the client reads too slowly: ask for `presence` again";
            let code = ErrorCode::Unknown;
            inner.push_as(Reply::Error { code, message }.frame(), FrameKind::EventGap);
            Queued::Dropped
        };
        inner.wake();
        queued
    }

    /// Returns whether [`Self::bytes`] has reached `bytes_max`. The caller holds frames back then.
    fn is_full(&self, bytes_max: usize) -> bool {
        let mut inner = self.lock();
        let is_full = inner.reliable_bytes() >= bytes_max;
        if is_full {
            inner.backlog().is_overrun = true;
        }
        is_full
    }

    /// Closes the session with 4413 if frames were dropped or held back since the queue was last empty. For a client that
    /// has stopped reading.
    pub fn close_if_overrun(&self) {
        let mut inner = self.lock();
        if !inner.closing && inner.backlog.as_ref().is_some_and(|it| it.is_overrun) {
            inner.close_as_too_slow();
            inner.wake();
        }
    }

    /// Releases the frames that were held back, after `first`. Returns `false`, without any change, if the session was
    /// accepted or refused before.
    pub fn open(&self, first: Option<Bytes>) -> bool {
        let mut inner = self.lock();
        if inner.open {
            return false;
        }
        inner.open = true;
        if let Some(first) = first {
            inner.bytes += first.len();
            if let Some(backlog) = &mut inner.backlog {
                backlog.push_front(FrameKind::Reply, first.len());
            }
            inner.frames.push_front(first);
        }
        inner.wake();
        true
    }

    /// Queues a Close frame after all other frames. Returns `false` if one was queued before; then nothing changes.
    pub fn finish(&self, code: CloseCode, reason: &str) -> bool {
        self.close(None, code.number(), reason)
    }

    /// Like [`Self::finish`], with any code, and with the frame `last` before the Close frame.
    pub fn close(&self, last: Option<Bytes>, code: u16, reason: &str) -> bool {
        let mut inner = self.lock();
        let first = !inner.closing;
        inner.forgo();
        if first {
            if let Some(last) = last {
                inner.push(last);
            }
            inner.close_code = Some(code);
            inner.end(Some(code), reason);
        }
        inner.wake();
        first
    }

    /// Answers the client's Close frame with the same code, unless a Close frame is queued already.
    pub fn answer_close(&self, code: Option<u16>) {
        let mut inner = self.lock();
        inner.forgo();
        if !inner.closing {
            inner.end(code, "");
        }
    }

    /// Returns the bytes of replies and stored messages that are queued or being written. Frames that may be dropped do
    /// not count, so they hold up neither the client's requests nor its stored messages.
    pub fn bytes(&self) -> usize {
        self.lock().reliable_bytes()
    }

    /// Returns whether frames are held back, because the session was neither accepted nor refused.
    pub fn is_held(&self) -> bool {
        !self.lock().open
    }

    /// Returns whether a Close frame is queued or written.
    pub fn is_closing(&self) -> bool {
        self.lock().closing
    }

    pub fn close_code(&self) -> Option<u16> {
        self.lock().close_code
    }

    /// Returns [`Self::is_closing`], the number of queued buffers, and all waiting bytes. A new buffer wakes the caller.
    pub fn poll_state(&self, cx: &Context<'_>) -> (bool, usize, usize) {
        let mut inner = self.lock();
        inner.remember(cx.waker());
        (inner.closing, inner.frames.len(), inner.bytes)
    }

    /// Takes the next frames. If there are none, wakes the caller when a frame is queued.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<(VecDeque<Bytes>, Taken)> {
        let mut inner = self.lock();
        if !inner.open || inner.frames.is_empty() {
            inner.remember(cx.waker());
            return Poll::Pending;
        }
        let mut bytes = 0;
        let next = inner.frames.iter().take(BATCH_FRAMES).take_while(|frame| {
            let is_next = bytes < BATCH_BYTES;
            bytes += frame.len();
            is_next
        });
        let count = next.count();
        if count < inner.frames.len() {
            let batch = inner.frames.drain(..count).collect();
            return Poll::Ready((batch, Taken::Frames));
        }
        let taken = if inner.closing {
            Taken::Last
        } else {
            Taken::Frames
        };
        // An idle session keeps no buffer.
        Poll::Ready((std::mem::take(&mut inner.frames), taken))
    }

    /// Records that `bytes` bytes were written. Returns [`Self::bytes`].
    pub fn written(&self, bytes: usize) -> usize {
        let mut inner = self.lock();
        inner.bytes = inner.bytes.saturating_sub(bytes);
        if inner.bytes == 0 {
            inner.backlog = None;
        } else if let Some(backlog) = &mut inner.backlog {
            backlog.written(bytes);
        }
        inner.reliable_bytes()
    }
}

impl Inner {
    fn remember(&mut self, writer: &Waker) {
        match &mut self.writer {
            Some(waker) => waker.clone_from(writer),
            none => *none = Some(writer.clone()),
        }
    }

    fn push(&mut self, frame: Bytes) {
        self.push_as(frame, FrameKind::Reply);
    }

    fn push_as(&mut self, frame: Bytes, kind: FrameKind) {
        let is_much = self.bytes + frame.len() > UNSORTED_BYTES_MAX;
        if self.backlog.is_some() || is_much && kind != FrameKind::Reply {
            self.backlog().push_back(kind, frame.len());
        }
        self.bytes += frame.len();
        self.frames.push_back(frame);
    }

    fn backlog(&mut self) -> &mut Backlog {
        self.backlog.get_or_insert_with(|| {
            let mut backlog = Box::<Backlog>::default();
            backlog.push_back(FrameKind::Reply, self.bytes);
            backlog
        })
    }

    fn bytes_of(&self, kind: FrameKind) -> usize {
        match &self.backlog {
            Some(backlog) => backlog.bytes(kind),
            None if kind == FrameKind::Reply => self.bytes,
            None => 0,
        }
    }

    fn reliable_bytes(&self) -> usize {
        self.bytes_of(FrameKind::Reply) + self.bytes_of(FrameKind::Paced)
    }

    fn close_as_too_slow(&mut self) {
        self.frames.clear();
        self.open = true;
        self.close_code = Some(CloseCode::TooSlow.number());
        self.end(Some(CloseCode::TooSlow.number()), "reads too slowly");
    }

    /// Drops the frames that were held back for the `welcome` frame, which will not come.
    fn forgo(&mut self) {
        if !self.open {
            self.open = true;
            self.frames.clear();
            self.bytes = 0;
            self.backlog = None;
        }
    }

    fn end(&mut self, code: Option<u16>, reason: &str) {
        self.closing = true;
        self.push(frame::close(code, reason));
    }

    fn wake(&mut self) {
        if self.open
            && let Some(writer) = self.writer.take()
        {
            writer.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(outbox: &Outbox) -> (Poll<Taken>, Vec<Bytes>) {
        match outbox.poll_take(&Context::from_waker(Waker::noop())) {
            Poll::Ready((batch, taken)) => (Poll::Ready(taken), batch.into()),
            Poll::Pending => (Poll::Pending, Vec::new()),
        }
    }

    #[test]
    fn the_welcome_is_sent_before_all_queued_frames() {
        let outbox = Outbox::default();
        assert!(outbox.push(Bytes::from("message"), 100));
        assert_eq!(take(&outbox).0, Poll::Pending);
        outbox.open(Some(Bytes::from("welcome")));
        assert_eq!(take(&outbox).1, ["welcome", "message"]);
    }

    #[test]
    fn a_session_refused_before_its_welcome_gets_no_queued_messages() {
        let outbox = Outbox::default();
        outbox.push(Bytes::from("message"), 100);
        assert!(outbox.is_held());
        outbox.close(Some(Bytes::from("error")), 4509, "full");
        assert!(!outbox.is_held() && outbox.is_closing());
        let frames = take(&outbox).1;
        assert_eq!((&frames[0][..], frames.len()), (&b"error"[..], 2));
        let outbox = Outbox::default();
        outbox.push(Bytes::from("message"), 100);
        assert!(outbox.finish(CloseCode::Replaced, "replaced"));
        assert!(!outbox.close(Some(Bytes::from("error")), 4509, ""));
        assert_eq!(take(&outbox).1.len(), 1, "only the first Close frame");
        // An accepted session gets its queued frames first.
        let outbox = Outbox::default();
        outbox.open(Some(Bytes::from("welcome")));
        outbox.push(Bytes::from("message"), 100);
        outbox.close(None, 4509, "full");
        assert_eq!(take(&outbox).1[..2], ["welcome", "message"]);
    }

    #[test]
    fn an_overflow_leaves_only_a_close_frame() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(outbox.push(Bytes::from(vec![0; 60]), 100));
        assert!(!outbox.push(Bytes::from(vec![0; 60]), 100));
        assert!(!outbox.push(Bytes::from("later"), 100));
        let (taken, frames) = take(&outbox);
        assert_eq!(taken, Poll::Ready(Taken::Last));
        assert_eq!(frames.len(), 1);
    }

    #[test]
    fn an_empty_outbox_accepts_a_frame_above_its_limit() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(outbox.push(Bytes::from(vec![0; 200]), 100));
        assert_eq!(take(&outbox).0, Poll::Ready(Taken::Frames));
        outbox.written(200);
        assert!(outbox.push(Bytes::from(vec![0; 200]), 100));
    }

    #[test]
    fn no_frame_follows_a_close_frame() {
        let outbox = Outbox::default();
        outbox.open(None);
        assert!(outbox.finish(CloseCode::GoingAway, "bye"));
        assert!(!outbox.finish(CloseCode::TooSlow, "no"));
        assert!(!outbox.push(Bytes::from("x"), 100));
        assert_eq!(take(&outbox).0, Poll::Ready(Taken::Last));
    }
}
