//! The router's handle of a client: what it has, what it waits for, and the way to its outbox.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Instant;

use super::backlog::Kind;
use super::memberships::{Attachment, Conversations, MemberStatus, Memberships};
use super::observer::Observer;
use super::outbox::{Outbox, Queued};
use super::room_turns::RoomTurns;
use crate::auth::access::{Action, Basis, Lease, Leased, Question, Subject};
use crate::auth::login::{Principal, SessionClaims};
use crate::config::{Limits, millis};
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use crate::inspect::{ClientInfo, Observation};
use crate::limits::user_work::UserBudget;
use crate::link::Contents;
use crate::metrics::counters::Counters;
use crate::protocol::presence::{ClientEntry, ProfileFields};
use crate::protocol::room::PAGE_BYTES;
use crate::protocol::{
    Close, Event, Outgoing, Receipt, Reply, SendRequest, Shared, TransientMessages, Welcome,
};
use crate::store::{Position, Resume};
use crate::util::lock::locked;
use crate::util::map::{Map, Set};

/// Maximum number of presence subscriptions of one session. A guess at the size of a few requests.
pub(super) const WATCHED_MAX: usize = 1024;
/// Recent sends that are remembered, to detect one id for two recipients. A guess at a client's sends in flight.
const RECENT_MAX: usize = 64;
/// Recent sends with `echo` off that are remembered. A guess at the sends without a receipt.
const MUTED_MAX: usize = 1024;

/// The part of a client's session that the router and other tasks share.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct Session {
    id: SessionId,
    user: UserId,
    pub(super) inbox: StreamKey,
    principal: Mutex<Principal>,
    /// See [`Self::info`].
    info: Mutex<Option<Arc<str>>>,
    pub(super) onward: Box<str>,
    is_raw: bool,
    pub(super) sees_clients: bool,
    pub(super) needs_subscriptions: bool,
    pub(super) may_move: bool,
    pub(super) recovery: Recovery,
    pub(super) gone: AtomicBool,
    /// See [`Self::offer_memberships`]. Changed and read under the lock of the rooms.
    has_first_conversations: AtomicBool,
    /// See [`Self::has_read_index`].
    has_read_index: AtomicBool,
    /// The webhooks have got a `connected` event.
    pub(super) event_sent: AtomicBool,
    /// The inbox or a room waits until the client has read more.
    pub(super) delivery_paused: AtomicBool,
    /// A room has fetched a page, so the inbox may add one delivery to a full outbox. Otherwise rooms could starve it.
    pub(super) is_inbox_next: AtomicBool,
    /// Number of `qos` 1 sends and requested pages without an answer.
    pending: AtomicUsize,
    /// Bytes of their bodies.
    pending_bytes: AtomicUsize,
    /// Number of the pages among them.
    pending_pages: AtomicU32,
    /// Number of the failed appends and opening sends that the send queues of all shards remember for this session.
    failed_parts: AtomicU32,
    /// Hashes of the id and the recipient of recent `qos` 1 sends.
    recent: Mutex<VecDeque<(u64, u64)>>,
    /// The token has other claims, and the rooms and subscriptions are not yet checked against them.
    recheck: AtomicBool,
    /// The next check of the token and the leases. Locked before the timers of all sessions.
    pub(crate) rights_due_at: Mutex<Option<Instant>>,
    /// See [`Self::set_awaited`]; `None` without any, to save memory. Locked before any other lock.
    awaited: Mutex<Option<Box<Set<RoomName>>>>,
    /// `None` until first used, to save memory.
    rooms: Mutex<Option<Box<SessionRooms>>>,
    outbox: Outbox,
    outbound_bytes_max: usize,
    pub(super) budget: UserBudget,
    /// Set by the connection; empty in unit tests.
    pub(crate) client: OnceLock<ClientInfo>,
    observer: Arc<Observer>,
}

/// Rooms, presence subscriptions and muted messages of a session.
#[derive(Debug, Default)]
struct SessionRooms {
    names: Set<RoomName>,
    memberships: Memberships,
    /// `None` until first used, to save memory.
    conversations: Option<Box<Conversations>>,
    watched: Set<StreamKey>,
    /// What tokens for some of `names` say about the session.
    infos: Map<RoomName, Arc<str>>,
    /// The leases of `names` and `watched`, except those that are the default.
    leases: Map<Leased, Lease>,
    /// See [`JoinRoom::data`](crate::protocol::JoinRoom::data).
    data: Map<RoomName, Arc<str>>,
    /// Hashes of the ids of recent messages that the session does not want back.
    muted: VecDeque<u64>,
    /// `None` until a room has to catch up, to save memory.
    turns: Option<Box<RoomTurns>>,
}

impl SessionRooms {
    /// Replaces a lease, and keeps the count of conversations.
    fn set_lease(&mut self, leased: &Leased, lease: Lease) {
        let before = if lease == Lease::default() {
            self.leases.swap_remove(leased)
        } else {
            self.leases.insert(leased.clone(), lease)
        };
        let was_one = before.is_some_and(|it| it.basis == Basis::Conversation);
        match (was_one, lease.basis == Basis::Conversation) {
            (false, true) => self.conversations.get_or_insert_default().count += 1,
            (true, false) => self.conversations.get_or_insert_default().count -= 1,
            _ => {}
        }
    }

    /// Returns the number of `names` that count in no limit.
    fn uncounted(&self) -> usize {
        self.conversations.as_ref().map_or(0, |it| it.count)
    }

    /// Removes a room or a presence subscription with its lease. Returns whether it was there.
    fn remove(&mut self, leased: &Leased) -> bool {
        self.set_lease(leased, Lease::default());
        match leased {
            Leased::Room(room) => {
                if let Some(turns) = &mut self.turns
                    && !self.memberships.contains_key(room)
                {
                    turns.remove(room);
                }
                self.data.swap_remove(room);
                self.infos.swap_remove(room);
                self.names.swap_remove(room)
            }
            Leased::Presence(key) => self.watched.swap_remove(key),
        }
    }
}

/// Numbers of joined rooms, without conversations, and of presence subscriptions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Subscriptions {
    pub rooms: usize,
    pub watched: usize,
}

/// What the handshake has found out about a client.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct SessionConfig {
    /// The authenticated user with the token's expiry and claims.
    pub principal: Principal,
    /// Query string for the URL of a redirect, without a position.
    pub onward: Box<str>,
    /// The program's handler has a protocol of its own, so the session has no inbox and gets no messages of others.
    pub is_raw: bool,
    /// The session is told which clients join and leave, not which users; see [`crate::protocol::presence`].
    pub sees_clients: bool,
    /// The session's protocol knows only subscriptions, so it gets one for each room of which its user is a member.
    pub needs_subscriptions: bool,
    /// Start positions in such rooms.
    pub room_positions: Vec<(RoomName, Resume)>,
    /// Start position in the user's inbox.
    pub resume: Resume,
    /// The session may be told to move to the user's owner. Clients forbid it with `redirect=never`.
    pub may_move: bool,
    pub recovery: Recovery,
}

impl SessionConfig {
    /// Returns whether the session reads an inbox. Only then can its user be a member of rooms.
    pub(super) fn has_inbox(&self) -> bool {
        !self.is_raw && !self.principal.user.is_anonymous()
    }
}

/// How a client continues from its position after a break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// The client recognises repeats. So after a gap it gets all messages that are still stored.
    Partial,
    /// The client recognises no repeats, and loads its state anew after a gap. So it gets all that it has missed in a room,
    /// or nothing; of its inbox at least the unread messages. It also gets [`Event::Position`], so that it sees no gap in a
    /// quiet stream.
    AllOrNothing,
}

impl Session {
    pub(super) fn new(
        id: SessionId,
        config: SessionConfig,
        outbound_bytes_max: usize,
        budget: UserBudget,
        observer: Arc<Observer>,
    ) -> Self {
        // Without an inbox there is no index to read.
        let has_read_index = !config.has_inbox();
        let rooms = (!config.room_positions.is_empty()).then(|| {
            let positions = config.room_positions.into_iter().collect();
            Box::new(SessionRooms {
                conversations: Some(Box::new(Conversations {
                    count: 0,
                    positions,
                })),
                ..SessionRooms::default()
            })
        });
        Self {
            id,
            inbox: StreamKey::from(&config.principal.user),
            user: config.principal.user.clone(),
            info: Mutex::new(config.principal.info().cloned()),
            principal: Mutex::new(config.principal),
            onward: config.onward,
            is_raw: config.is_raw,
            sees_clients: config.sees_clients,
            needs_subscriptions: config.needs_subscriptions,
            may_move: config.may_move,
            recovery: config.recovery,
            gone: AtomicBool::new(false),
            has_first_conversations: AtomicBool::new(false),
            has_read_index: AtomicBool::new(has_read_index),
            event_sent: AtomicBool::new(false),
            delivery_paused: AtomicBool::new(false),
            is_inbox_next: AtomicBool::new(false),
            pending: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            pending_pages: AtomicU32::new(0),
            failed_parts: AtomicU32::new(0),
            recent: Mutex::default(),
            recheck: AtomicBool::new(false),
            rights_due_at: Mutex::default(),
            awaited: Mutex::default(),
            rooms: Mutex::new(rooms),
            outbox: Outbox::default(),
            outbound_bytes_max,
            budget,
            client: OnceLock::new(),
            observer,
        }
    }

    /// Returns the id, which is unique on this node.
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Returns the session's user, who never changes.
    pub fn user(&self) -> &UserId {
        &self.user
    }

    /// Returns an observation that names this session.
    pub(crate) fn observed(&self) -> Observation<'_> {
        Observation {
            user: Some(&self.user),
            session: Some(self.id),
            ..Observation::default()
        }
    }

    /// Returns the user with the expiry and the claims of the present token.
    pub(crate) fn principal(&self) -> Principal {
        locked(&self.principal).clone()
    }

    /// Returns the expiry of the token in milliseconds since the Unix epoch, or `None` if it does not expire.
    pub fn expires_at(&self) -> Option<u64> {
        locked(&self.principal).expires_at
    }

    /// Returns when the client needs a fresh token. That is [`Self::expires_at`], unless the backend has logged it in.
    pub(crate) fn renews_at(&self) -> Option<u64> {
        let principal = locked(&self.principal);
        principal.expires_at.filter(|_| !principal.is_of_backend)
    }

    /// Replaces the expiry of the token, and returns the one before.
    pub(super) fn replace_expiry(&self, expires_at: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut locked(&self.principal).expires_at, expires_at)
    }

    /// Returns the claims of the present token; `None` without a token.
    pub(crate) fn claims(&self) -> Option<Arc<SessionClaims>> {
        locked(&self.principal).claims.clone()
    }

    /// Returns what a token or a backend has last said about the session, a JSON value.
    pub(crate) fn info(&self) -> Option<Arc<str>> {
        locked(&self.info).clone()
    }

    /// Replaces [`Self::info`] until the next token that has one.
    pub(super) fn set_info(&self, info: Arc<str>) {
        *locked(&self.info) = Some(info);
    }

    /// Returns the session as a client of its user's inbox.
    pub(super) fn entry(&self) -> ClientEntry {
        let profile = ProfileFields {
            session_info: self.info(),
            ..ProfileFields::default()
        };
        ClientEntry {
            user: self.user.clone(),
            session: self.id,
            profile: profile.into(),
        }
    }

    /// Replaces the token. One without an info leaves [`Self::info`] as it is. Returns `None` if the new token is for another user.
    pub fn renew(&self, principal: Principal) -> Option<()> {
        if principal.user != self.user {
            return None;
        }
        if let Some(info) = principal.info() {
            self.set_info(Arc::clone(info));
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

    /// Returns whether the program's handler has a protocol of its own.
    pub fn is_raw(&self) -> bool {
        self.is_raw
    }

    /// Returns whether the session can be told to move. Raw sessions, those with `redirect=never`, and those with too many
    /// claims for a ticket cannot.
    pub(crate) fn can_be_redirected(&self) -> bool {
        self.may_move && !self.is_raw() && self.principal().fits_into_ticket()
    }

    /// Returns the queue to the client.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Returns whether the router has removed the session.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Returns whether the inbox or a room waits until the client has read more, and clears the mark.
    pub fn take_delivery_paused(&self) -> bool {
        self.delivery_paused.load(Ordering::Relaxed)
            && self.delivery_paused.swap(false, Ordering::Relaxed)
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

    /// Returns the number of failed appends and opening sends that the node remembers for this session.
    pub fn failed_parts(&self) -> u32 {
        self.failed_parts.load(Ordering::Relaxed)
    }

    /// Counts `after` failed parts of a text instead of `before`.
    pub(super) fn count_failed_parts(&self, before: usize, after: usize) {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the addition wraps, so the sum is right again"
        )]
        let difference = after.wrapping_sub(before) as u32;
        self.failed_parts.fetch_add(difference, Ordering::Relaxed);
    }

    /// Counts a page of messages or members that the session waits for.
    pub(super) fn await_page(&self) {
        self.pending_pages.fetch_add(1, Ordering::Relaxed);
        self.add_pending(PAGE_BYTES);
    }

    /// Returns whether the session waits for a page or a list.
    pub(crate) fn awaits_page(&self) -> bool {
        self.pending_pages.load(Ordering::Relaxed) > 0
    }

    pub(super) fn end_page(&self) {
        self.pending_pages.fetch_sub(1, Ordering::Relaxed);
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

    /// Replaces the rooms for which joins wait for their permission.
    pub(crate) fn set_awaited(&self, rooms: impl IntoIterator<Item = RoomName>) {
        let rooms: Set<_> = rooms.into_iter().collect();
        *locked(&self.awaited) = (!rooms.is_empty()).then(|| Box::new(rooms));
    }

    /// Records that a backend orders the session out of a room, or out of all, before that is carried out.
    pub(super) fn note_unsubscribe(&self, room: Option<&RoomName>) {
        match (&mut *locked(&self.awaited), room) {
            (Some(awaited), Some(room)) => _ = awaited.swap_remove(room),
            (awaited, _) => *awaited = None,
        }
    }

    /// Calls `enter` unless such an order has named one of `rooms` since [`Self::set_awaited`]. A later order finds the rooms
    /// that it has added.
    pub(crate) fn unless_unsubscribed<T>(
        &self,
        rooms: &[RoomName],
        enter: impl FnOnce() -> T,
    ) -> Option<T> {
        let awaited = locked(&self.awaited);
        let is_awaited = |room| awaited.as_ref().is_some_and(|it| it.contains(room));
        rooms.iter().all(is_awaited).then(enter)
    }

    /// Adds rooms to the session. Adds none and returns `false` if the session would have more than `max`. A conversation
    /// among them becomes a room like any other, which counts, and gets its lease from the caller.
    pub(super) fn enter(&self, rooms: &[RoomName], max: usize) -> bool {
        let mut all = locked(&self.rooms);
        let all = all.get_or_insert_default();
        let is_conversation = |it: &Leased| {
            (all.leases.get(it)).is_some_and(|lease| lease.basis == Basis::Conversation)
        };
        let leased = rooms.iter().cloned().map(Leased::Room);
        let taken_over: Set<_> = leased.filter(is_conversation).collect();
        let max = max.saturating_add(all.uncounted() - taken_over.len());
        let has_space = taken_over.is_empty() || all.names.len() <= max;
        if !(has_space && extend(&mut all.names, rooms, max)) {
            return false;
        }
        for leased in &taken_over {
            all.set_lease(leased, Lease::default());
        }
        true
    }

    /// Adds a room of which the user is a member, whatever the limits. Returns false if the session is in it already.
    pub(super) fn enter_conversation(&self, room: &RoomName) -> bool {
        let mut all = locked(&self.rooms);
        let all = all.get_or_insert_default();
        let is_new = all.names.insert(room.clone());
        if is_new {
            all.set_lease(
                &Leased::Room(room.clone()),
                Lease::new(Basis::Conversation, None),
            );
        }
        is_new
    }

    /// Returns the rooms of which the user is known to be a member. [`Self::offer_membership`] has all others.
    pub(super) fn offer_memberships(&self) -> Vec<RoomName> {
        let mut all = locked(&self.rooms);
        self.has_first_conversations.store(true, Ordering::Relaxed);
        let known = all.iter_mut().flat_map(|it| &mut it.memberships);
        known
            .filter_map(|(room, it)| it.offer().then(|| room.clone()))
            .collect()
    }

    /// Returns whether the session needs a subscription for a membership that was just checked. That is true once for each
    /// membership, and never before [`Self::offer_memberships`]. `is_another` if an earlier one has ended.
    pub(super) fn offer_membership(&self, room: &RoomName, is_another: bool) -> bool {
        let mut all = locked(&self.rooms);
        let known = all.as_mut().and_then(|it| it.memberships.get_mut(room));
        known.is_some_and(|it| {
            it.is_offered &= !is_another;
            self.has_first_conversations.load(Ordering::Relaxed) && it.offer()
        })
    }

    /// Takes the position in a room that the client has come with.
    pub(super) fn take_position(&self, room: &RoomName) -> Option<Resume> {
        let mut all = locked(&self.rooms);
        let positions = &mut all.as_mut()?.conversations.as_mut()?.positions;
        let position = positions.swap_remove(room);
        if positions.is_empty() {
            positions.shrink_to_fit();
        }
        position
    }

    /// Returns whether the session has found its user's rooms in the index. Until then, [`MemberStatus::NoMember`] may be wrong for
    /// any room. That lasts as long as the user's inbox is unavailable, because the index is stored with it.
    pub(crate) fn has_read_index(&self) -> bool {
        self.has_read_index.load(Ordering::Acquire)
    }

    /// Notes that the session is in all rooms of the user's index, and forgets the client's positions in others.
    pub(super) fn note_index_read(&self) {
        self.has_read_index.store(true, Ordering::Release);
        if let Some(all) = locked(&self.rooms).as_deref_mut()
            && let Some(conversations) = &mut all.conversations
        {
            (conversations.positions).retain(|room, _| all.memberships.contains_key(room));
            conversations.positions.shrink_to_fit();
        }
    }

    pub(super) fn subscriptions(&self) -> Subscriptions {
        let all = locked(&self.rooms);
        all.as_ref()
            .map_or_else(Subscriptions::default, |all| Subscriptions {
                rooms: all.names.len() - all.uncounted(),
                watched: all.watched.len(),
            })
    }

    /// Returns whether the session has joined or is joining a room. An ended session is in no room.
    pub(crate) fn is_in(&self, room: &RoomName) -> bool {
        let all = locked(&self.rooms);
        // Check `is_gone` last: a join can still add a name after the end.
        (all.as_ref()).is_some_and(|rooms| rooms.names.contains(room)) && !self.is_gone()
    }

    /// Returns whether the session's user is a member of a room, as far as this node knows.
    pub fn member_status(&self, room: &RoomName) -> MemberStatus {
        let all = locked(&self.rooms);
        let known = all.as_ref().and_then(|it| it.memberships.get(room));
        known.map(|it| it.status).unwrap_or_default()
    }

    /// Returns the position after which a membership brings the session the messages of its room.
    pub(super) fn member_start(&self, room: &RoomName) -> Option<Position> {
        let all = locked(&self.rooms);
        let start = all.as_ref()?.memberships.get(room)?.start;
        // There the subscription has a position of its own.
        start.filter(|_| !self.needs_subscriptions)
    }

    /// Returns whether the session has joined a room, and may do so only because its user is a member.
    pub(crate) fn has_joined_as_member(&self, room: &RoomName) -> bool {
        let all = locked(&self.rooms);
        let lease = (all.as_ref()).and_then(|it| it.leases.get(&Leased::Room(room.clone())));
        lease.is_some_and(|lease| matches!(lease.basis, Basis::Membership | Basis::Conversation))
    }

    /// Returns whether the session has joined a room by another right than a membership.
    pub(crate) fn has_own_right(&self, room: &RoomName) -> bool {
        self.is_in(room) && !self.has_joined_as_member(room)
    }

    /// Changes what the session knows of a membership, which is added if it is new. Returns `None` if the session has
    /// ended. `change` runs under the lock of the rooms.
    pub(super) fn with_attachment<T>(
        &self,
        room: &RoomName,
        change: impl FnOnce(&mut Attachment) -> T,
    ) -> Option<T> {
        let mut all = locked(&self.rooms);
        // Under this lock: a session that ends later finds the entry.
        if self.is_gone() {
            return None;
        }
        let known = &mut all.get_or_insert_default().memberships;
        Some(change(known.entry(room.clone()).or_default()))
    }

    /// Forgets a membership, and returns what the session knew of it.
    pub(super) fn detach(&self, room: &RoomName) -> Option<Attachment> {
        let mut all = locked(&self.rooms);
        let rooms = all.as_mut()?;
        if let Some(turns) = rooms.turns.as_mut().filter(|_| !rooms.names.contains(room)) {
            turns.remove(room);
        }
        rooms.memberships.swap_remove(room)
    }

    /// Returns the rooms in which the session listens as that of a member.
    pub(super) fn attached(&self) -> Vec<RoomName> {
        let all = locked(&self.rooms);
        let rooms = all.iter().flat_map(|it| it.memberships.keys());
        rooms.cloned().collect()
    }

    /// Returns the number of [`Self::attached`] rooms.
    pub(super) fn count_attached(&self) -> usize {
        let all = locked(&self.rooms);
        all.as_ref().map_or(0, |rooms| rooms.memberships.len())
    }

    /// Returns the rooms that the session has joined, and those in which it listens as that of a member, each once.
    pub(crate) fn all_rooms(&self) -> Vec<RoomName> {
        let all = locked(&self.rooms);
        let names = all.iter().flat_map(|rooms| {
            let attached = rooms.memberships.keys();
            (rooms.names.iter()).chain(attached.filter(|room| !rooms.names.contains(*room)))
        });
        names.cloned().collect()
    }

    /// Sets or removes what the client has sent along with its `join` of a room. It is removed with the room.
    pub(crate) fn set_room_data(&self, room: &RoomName, data: Option<Arc<str>>) {
        let mut all = locked(&self.rooms);
        let known = &mut all.get_or_insert_default().data;
        match data {
            Some(data) => _ = known.insert(room.clone(), data),
            None => _ = known.swap_remove(room),
        }
    }

    /// Returns the question for the backend whether the session may do something.
    pub(crate) fn question(&self, subject: &Subject<'_>, action: &Action<'_>) -> Question {
        let data = match action {
            Action::Join(room) => {
                (locked(&self.rooms).as_ref()).and_then(|rooms| rooms.data.get(*room).cloned())
            }
            _ => None,
        };
        Question::with_data(subject, action, data.as_deref())
    }

    /// Changes the rooms that wait for a page, if the session listens in `room`. `change` runs under the lock of the rooms.
    pub(super) fn with_turns<T>(
        &self,
        room: &RoomName,
        change: impl FnOnce(&mut RoomTurns) -> T,
    ) -> Option<T> {
        let mut all = locked(&self.rooms);
        let rooms = (all.as_mut())
            .filter(|it| it.names.contains(room) || it.memberships.contains_key(room))?;
        Some(change(rooms.turns.get_or_insert_default()))
    }

    /// Reads the rooms that wait for a page, if any ever has.
    pub(super) fn read_turns<T>(&self, read: impl FnOnce(&RoomTurns) -> Option<T>) -> Option<T> {
        read(locked(&self.rooms).as_ref()?.turns.as_ref()?)
    }

    /// Returns the rooms that the session has joined or is joining.
    pub(super) fn room_names(&self) -> Vec<RoomName> {
        let all = locked(&self.rooms);
        all.iter().flat_map(|it| &it.names).cloned().collect()
    }

    /// Returns what the token for a room says about the session, a JSON value.
    pub(super) fn room_info(&self, room: &RoomName) -> Option<Arc<str>> {
        locked(&self.rooms).as_ref()?.infos.get(room).cloned()
    }

    /// Replaces [`Self::room_info`], if the session is in the room.
    pub(super) fn set_room_info(&self, room: &RoomName, info: Option<Arc<str>>) {
        let mut all = locked(&self.rooms);
        match (all.as_mut(), info) {
            (Some(it), Some(info)) if it.names.contains(room) => {
                it.infos.insert(room.clone(), info);
            }
            (Some(it), _) => _ = it.infos.swap_remove(room),
            (None, _) => {}
        }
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
    pub(crate) fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        let all = locked(&self.rooms);
        let leases = all.iter().flat_map(|rooms| &rooms.leases);
        let times = leases.filter_map(|(leased, lease)| Some((leased, lease.due_at()?)));
        let due = times.clone().filter(|(_, at)| *at <= now);
        let next = times.map(|(_, at)| at).filter(|at| *at > now).min();
        (due.map(|(leased, _)| leased.clone()).collect(), next)
    }

    /// Replaces a lease by the result of `change`, or removes the room or subscription if that is a refusal. Returns the
    /// result, or `None` if the session has no such room or subscription. `change` runs under the lock of the rooms, and
    /// also gets the user's status in the room whose lease this is.
    pub(crate) fn update_lease(
        &self,
        leased: &Leased,
        change: impl FnOnce(Lease, MemberStatus) -> Result<Lease, Refusal>,
    ) -> Option<Result<Lease, Refusal>> {
        let mut all = locked(&self.rooms);
        let rooms = all.as_mut().filter(|rooms| match leased {
            Leased::Room(room) => rooms.names.contains(room),
            Leased::Presence(key) => rooms.watched.contains(key),
        })?;
        let status = match leased {
            Leased::Room(room) => rooms.memberships.get(room).map(|it| it.status),
            Leased::Presence(_) => None,
        };
        let lease = rooms.leases.get(leased).copied().unwrap_or_default();
        let changed = change(lease, status.unwrap_or_default());
        match changed {
            Ok(lease) => rooms.set_lease(leased, lease),
            Err(_) => _ = rooms.remove(leased),
        }
        Some(changed)
    }

    /// Removes all rooms, memberships and presence subscriptions, and returns them.
    pub(super) fn take_rooms(&self) -> (Set<RoomName>, Memberships, Set<StreamKey>) {
        let rooms = locked(&self.rooms).take();
        rooms.map_or_else(Default::default, |it| {
            (it.names, it.memberships, it.watched)
        })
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

    /// Returns the `welcome`, which opens the outbox. `start` is the position in the user's inbox, and whether all messages
    /// since the client's position are there.
    pub(super) fn welcome(
        &self,
        node: &NodeId,
        limits: &Limits,
        start: Option<(Position, Option<bool>)>,
    ) -> Outgoing {
        let welcome = Welcome {
            user: self.user.clone(),
            session: self.id,
            node: node.clone(),
            start,
            heartbeat_ms: millis(limits.heartbeat_interval),
            message_bytes_max: limits.message_bytes_max,
            expires_at: self.renews_at(),
        };
        Event::Welcome(Box::new(welcome)).into()
    }

    /// Queues something that must not be dropped, and closes the session if too much of that waits. Returns whether the
    /// outbox took it.
    pub fn push(&self, outgoing: impl Into<Outgoing>) -> bool {
        self.push_about(&self.observed(), outgoing.into())
    }

    /// Like [`Self::push`]. Operators find a refusal in it with what `request` says.
    fn push_about(&self, request: &Observation<'_>, outgoing: Outgoing) -> bool {
        self.observer.refusals_in(request, &outgoing);
        (self.outbox).queue(outgoing, Kind::Reply, self.outbound_bytes_max) == Queued::Yes
    }

    /// Queues what others have sent, unless the session is raw.
    fn queue(&self, outgoing: Outgoing, kind: Kind) -> Queued {
        if self.is_raw {
            return Queued::Closed;
        }
        self.outbox.queue(outgoing, kind, self.outbound_bytes_max)
    }

    /// Queues stored messages or a page. The caller has waited for space. Returns whether the outbox took them.
    pub(super) fn push_paced(&self, outgoing: Outgoing) -> bool {
        self.queue(outgoing, Kind::Paced) == Queued::Yes
    }

    /// Queues messages with `qos` 0, or drops and counts them.
    pub(super) fn offer(
        &self,
        messages: &Shared<TransientMessages>,
        counters: &Counters,
    ) -> Queued {
        let queued = self.queue(Outgoing::Transient(messages.clone()), Kind::Transient);
        if queued == Queued::Dropped {
            counters
                .slow_reader_messages_dropped
                .add_many(messages.count());
            (self.observer).dropped(&self.observed(), messages, "the client reads too slowly");
        }
        queued
    }

    /// Queues an event, or drops and counts it.
    pub(super) fn offer_event(&self, event: Shared<Event>, counters: &Counters) -> Queued {
        let queued = self.queue(Outgoing::Event(event), Kind::Event);
        if queued == Queued::Dropped {
            counters.slow_reader_events_dropped.add();
        }
        queued
    }

    /// Queues the payload of an envelope, or drops and counts it.
    pub(super) fn offer_payload(&self, payload: &Contents, counters: &Counters) -> Queued {
        match payload {
            Contents::Messages(messages) => self.offer(messages, counters),
            Contents::Clients(_) if !self.sees_clients => Queued::Closed,
            Contents::Clients(changes) => {
                self.offer_event(Shared::new(Event::Clients(changes.clone())), counters)
            }
            Contents::Delivered { id, user } => {
                let (id, user) = (id.clone(), user.clone());
                self.offer_event(Shared::new(Event::Delivered { id, user }), counters)
            }
        }
    }

    /// Returns whether so much waits for the client that it must get no more stored messages of rooms.
    pub(super) fn is_lagging(&self) -> bool {
        self.outbox.is_full(self.outbound_bytes_max)
    }

    /// Queues a reply, unless it answers a send without an id.
    pub(crate) fn send_reply(&self, reply: Reply) {
        if !matches!(reply.ids(), [id] if id.is_empty()) {
            self.push(reply);
        }
    }

    /// Queues the receipt of the message `id`.
    pub(crate) fn send_receipt(&self, id: &str, receipt: Receipt) {
        let ids = smallvec::smallvec![id.into()];
        self.send_reply(Reply::Receipts { ids, receipt });
    }

    /// Answers the request `id` with an error.
    pub(crate) fn fail(&self, id: &str, refusal: impl Into<Refusal>) {
        let (id, refusal) = (id.into(), refusal.into());
        self.send_reply(Reply::Failed { id, refusal });
    }

    /// Like [`Self::fail`], for a message. Operators also find the refusal by its recipient.
    pub(crate) fn fail_send(&self, send: &SendRequest<'_>, refusal: impl Into<Refusal>) {
        let (request, refusal) = (self.observed().with_send(&self.user, send), refusal.into());
        if send.id.is_empty() {
            return (self.observer).refused(&request, refusal.code, &refusal.message);
        }
        let id = (&*send.id).into();
        self.push_about(&request, Reply::Failed { id, refusal }.into());
    }

    /// Queues the refusal of a `join`. Operators also find it by its room.
    pub(crate) fn fail_join(&self, room: &RoomName, refusal: Reply) {
        let room = StreamKey::Room(room.clone());
        let to = Some(&room);
        self.push_about(
            &Observation {
                to,
                ..self.observed()
            },
            refusal.into(),
        );
    }

    /// Tells the client that another node did not answer.
    pub(super) fn unanswered(&self, id: &str, message: &'static str) {
        self.fail(id, Refusal::new(ErrorCode::Unreachable, message));
    }

    /// Closes the session because its token, or its login by the backend, has expired. Returns false if it was closing already.
    pub(crate) fn expire(&self) -> bool {
        if locked(&self.principal).is_of_backend {
            let reason = "the login has expired: connect again";
            return self.outbox.finish(CloseCode::LoginExpired, reason);
        }
        self.outbox.close(Close {
            error: Some(ErrorCode::NotAllowed),
            ..Close::new(CloseCode::Unauthorized.number(), "the token has expired")
        })
    }

    /// Closes the session after an error for its client.
    pub fn refuse(&self, code: ErrorCode, message: &str, close: CloseCode) {
        let error = Some(code);
        self.outbox.close(Close {
            error,
            ..Close::new(close.number(), message)
        });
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
