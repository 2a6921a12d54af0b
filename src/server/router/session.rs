//! The router's handle of a client: what it has, what it waits for, and the way to its outbox.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ringpost_base::error::{CloseCode, ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::{Set, secret_hash};
use ringpost_chat::{Position, Resume};
use ringpost_messaging::auth::access::{Access, Action, Lease, Leased, Question, Subject};
use ringpost_messaging::auth::login::{Principal, SessionClaims};
use ringpost_messaging::delivery::PACED_BYTES;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::limits::user_work::UserBudget;
use ringpost_messaging::subsystem::{
    MemberStatus, ProtocolNeeds, Queued, Recovery, SessionHandle, Subscriptions,
};
use ringpost_protocol::client::centrifugo::INBOX;
use ringpost_protocol::client::room::PAGE_BYTES;
use ringpost_protocol::client::{
    Close, Event, JoinRoom, Outgoing, Receipt, Reply, SendRequest, Shared,
};
use ringpost_protocol::inspect::{ActivityKind, ClientInfo, Observation};
use ringpost_protocol::link::Contents;

use super::backlog::Kind;
use super::observer::Observer;
use super::outbox::Outbox;
use super::user_work::UserWork;

/// Recent sends that are remembered, to detect one id for two recipients. A guess at a client's sends in flight.
const RECENT_MAX: usize = 64;

/// What all sessions of a node share.
#[derive(Debug)]
pub(super) struct SessionServices {
    pub observer: Arc<Observer>,
    pub counters: Arc<Counters>,
    pub user_work: UserWork,
    pub access: Arc<ArcSwap<Access>>,
}

/// The part of a client's session that the router and other tasks share.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    user: UserId,
    inbox: StreamKey,
    principal: Mutex<Principal>,
    /// See [`Self::info`].
    info: Mutex<Option<Arc<str>>>,
    pub(super) onward: Box<str>,
    is_raw: bool,
    needs: ProtocolNeeds,
    pub(super) may_move: bool,
    gone: AtomicBool,
    /// See [`Self::first_conversations`]. Changed and read under the lock of the subscriptions.
    has_first_conversations: AtomicBool,
    has_inbox: bool,
    /// The webhooks have got a `connected` event.
    event_sent: AtomicBool,
    /// The inbox or a room waits until the client has read more.
    delivery_paused: AtomicBool,
    /// A room has fetched a page, so the inbox may add one delivery to a full outbox. Otherwise rooms could starve it.
    is_inbox_next: AtomicBool,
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
    pub(crate) permissions_due_at: Mutex<Option<Instant>>,
    /// See [`Self::set_awaited`]; `None` without any, to save memory. Locked before any other lock.
    awaited: Mutex<Option<Box<Set<RoomName>>>>,
    /// `None` until first used, to save memory.
    subscriptions: Mutex<Option<Box<Subscriptions>>>,
    outbox: Outbox,
    outbound_bytes_max: usize,
    budget: UserBudget,
    /// Set by the connection; empty in unit tests.
    pub(crate) client: OnceLock<ClientInfo>,
    services: Arc<SessionServices>,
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
    /// The session is told which clients join and leave, not which users; see [`ringpost_protocol::client::presence`].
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

impl Session {
    pub(super) fn new(
        id: SessionId,
        config: SessionConfig,
        outbound_bytes_max: usize,
        budget: UserBudget,
        services: Arc<SessionServices>,
    ) -> Self {
        let has_inbox = config.has_inbox();
        let subscriptions = Subscriptions::with_positions(config.room_positions);
        Self {
            id,
            inbox: StreamKey::from(&config.principal.user),
            user: config.principal.user.clone(),
            info: Mutex::new(config.principal.info().cloned()),
            principal: Mutex::new(config.principal),
            onward: config.onward,
            is_raw: config.is_raw,
            needs: ProtocolNeeds {
                sees_clients: config.sees_clients,
                needs_subscriptions: config.needs_subscriptions,
                recovery: config.recovery,
            },
            may_move: config.may_move,
            gone: AtomicBool::new(false),
            has_first_conversations: AtomicBool::new(false),
            has_inbox,
            event_sent: AtomicBool::new(false),
            delivery_paused: AtomicBool::new(false),
            is_inbox_next: AtomicBool::new(false),
            pending: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            pending_pages: AtomicU32::new(0),
            failed_parts: AtomicU32::new(0),
            recent: Mutex::default(),
            recheck: AtomicBool::new(false),
            permissions_due_at: Mutex::default(),
            awaited: Mutex::default(),
            subscriptions: Mutex::new((!subscriptions.is_empty()).then(|| Box::new(subscriptions))),
            outbox: Outbox::default(),
            outbound_bytes_max,
            budget,
            client: OnceLock::new(),
            services,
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

    /// Replaces the expiry of the token, and returns the one before.
    pub(crate) fn replace_expiry(&self, expires_at: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut locked(&self.principal).expires_at, expires_at)
    }

    /// Replaces [`Self::info`] until the next token that has one.
    pub(crate) fn set_info(&self, info: Arc<str>) {
        *locked(&self.info) = Some(info);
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

    /// Returns the counter of the CPU time that the user's requests take.
    pub(crate) fn cpu(&self) -> &CpuCounter {
        self.budget.measured()
    }

    /// Returns the queue to the client.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Returns whether the router has removed the session.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Records that the router removes the session, and takes its subscriptions. Returns `None` if that has happened before.
    pub(super) fn end(&self) -> Option<Subscriptions> {
        let was_gone = self.gone.swap(true, Ordering::Relaxed);
        let subscriptions = || locked(&self.subscriptions).take();
        (!was_gone).then(|| subscriptions().map_or_else(Subscriptions::default, |all| *all))
    }

    /// Records that the webhooks get a `connected` event.
    pub(super) fn note_connected_event(&self) {
        self.event_sent.store(true, Ordering::Relaxed);
    }

    /// Returns whether they have got one.
    pub(super) fn has_connected_event(&self) -> bool {
        self.event_sent.load(Ordering::Relaxed)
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

    /// Returns whether the session waits for a page or a list.
    pub(crate) fn awaits_page(&self) -> bool {
        self.pending_pages.load(Ordering::Relaxed) > 0
    }

    /// Notes that the session sends a stored message. Refuses an id that it has recently used for another recipient.
    pub(super) fn begin_stored(
        &self,
        to: &StreamKey,
        send: &SendRequest<'_>,
    ) -> Result<(), Rejection> {
        if !self.may_use(&send.id, to) {
            return Err(ErrorCode::IdReused.into());
        }
        if !send.echo {
            self.change_subscriptions(|all| all.mute(to, &send.id));
        }
        Ok(())
    }

    /// Returns whether an id is new or was used for the same recipient.
    fn may_use(&self, id: &str, to: &StreamKey) -> bool {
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
    pub(crate) fn note_unsubscribe(&self, room: Option<&RoomName>) {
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
        let is_awaited = |room| {
            awaited
                .as_ref()
                .is_some_and(|awaited| awaited.contains(room))
        };
        rooms.iter().all(is_awaited).then(enter)
    }

    /// Returns whether the session reads an inbox. Only then do memberships apply to it.
    pub(crate) fn has_inbox(&self) -> bool {
        self.has_inbox
    }

    /// Returns the conversations of a session that has just got its `welcome`, each from the client's position. The caller
    /// joins them. From now on the router joins those that are confirmed later.
    ///
    /// Only a session whose protocol knows nothing but subscriptions has conversations. A membership itself brings it no
    /// messages, but a subscription on [`Basis::Conversation`](ringpost_messaging::auth::access::Basis::Conversation), which is like any other.
    pub(crate) fn first_conversations(&self) -> Vec<JoinRoom> {
        if !self.needs.needs_subscriptions {
            return Vec::new();
        }
        let mut rooms = self.change_subscriptions(|all| {
            self.has_first_conversations.store(true, Ordering::Relaxed);
            all.offer_memberships()
        });
        rooms.retain(|room| self.may_have_conversation(room));
        let join = |room| {
            let position = self.change_subscriptions(|all| all.take_position(&room));
            JoinRoom::conversation(room, position)
        };
        rooms.into_iter().map(join).collect()
    }

    /// Returns whether the session has to stay in a room although its own right ends. If the `status` is in doubt, the check
    /// ends the subscription when it finds no membership.
    pub(crate) fn needs_conversation(&self, room: &RoomName, status: MemberStatus) -> bool {
        self.needs.needs_subscriptions
            && status != MemberStatus::NoMember
            && self.may_have_conversation(room)
    }

    /// Returns false if a rule lets nobody into a room, or its name would stand for an inbox.
    pub(super) fn may_have_conversation(&self, room: &RoomName) -> bool {
        let claims = self.claims();
        let subject = Subject::new(&self.user, claims.as_deref());
        !room.as_str().starts_with(INBOX) && !self.services.access.load().is_closed(&subject, room)
    }

    /// Returns the rooms that the session has joined, and those in which it listens as that of a member, each once.
    pub(crate) fn all_rooms(&self) -> Vec<RoomName> {
        self.subscriptions(Subscriptions::all_rooms)
    }

    /// Sets or removes what the client has sent along with its `join` of a room. It is removed with the room.
    pub(crate) fn set_room_data(&self, room: &RoomName, data: Option<Arc<str>>) {
        self.change_subscriptions(|all| all.set_room_data(room, data));
    }

    /// Returns the question for the backend whether the session may do something.
    pub(crate) fn question(&self, subject: &Subject<'_>, action: &Action<'_>) -> Question {
        let data = match action {
            Action::Join(room) => self.subscriptions(|all| all.room_data(room)),
            _ => None,
        };
        Question::with_data(subject, action, data.as_deref())
    }

    /// Returns the session's rooms and presence subscriptions.
    pub(crate) fn leased(&self) -> Vec<Leased> {
        self.subscriptions(Subscriptions::leased)
    }

    /// See [`Subscriptions::leases_due`].
    pub(crate) fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        self.subscriptions(|all| all.leases_due(now))
    }

    /// See [`Subscriptions::update_lease`]. `change` runs under the lock of the subscriptions.
    pub(crate) fn update_lease(
        &self,
        leased: &Leased,
        change: impl FnOnce(Lease, MemberStatus) -> Result<Lease, Rejection>,
    ) -> Option<Result<Lease, Rejection>> {
        self.change_subscriptions(|all| all.update_lease(leased, change))
    }

    /// Queues something that must not be dropped, and closes the session if too much of that waits. Returns whether the
    /// outbox took it.
    pub fn push(&self, outgoing: impl Into<Outgoing>) -> bool {
        self.push_about(&self.observed(), outgoing.into())
    }

    /// Like [`Self::push`]. Operators find a refusal in it with what `request` says.
    fn push_about(&self, request: &Observation<'_>, outgoing: Outgoing) -> bool {
        self.services.observer.rejections_in(request, &outgoing);
        self.outbox
            .queue(outgoing, Kind::Reply, self.outbound_bytes_max)
            == Queued::Yes
    }

    /// Queues what others have sent, unless the session is raw.
    fn queue(&self, outgoing: Outgoing, kind: Kind) -> Queued {
        if self.is_raw {
            return Queued::Closed;
        }
        self.outbox.queue(outgoing, kind, self.outbound_bytes_max)
    }

    /// Queues the receipt of the message `id`.
    pub(crate) fn send_receipt(&self, id: &str, receipt: Receipt) {
        let ids = smallvec::smallvec![id.into()];
        self.send_reply(Reply::Receipts { ids, receipt });
    }

    /// Like [`Self::fail`], for a message. Operators also find the refusal by its recipient.
    pub(crate) fn fail_send(&self, send: &SendRequest<'_>, rejection: impl Into<Rejection>) {
        let (request, rejection) = (
            self.observed().with_send(&self.user, send),
            rejection.into(),
        );
        if send.id.is_empty() {
            return self
                .services
                .observer
                .rejected(&request, rejection.code, &rejection.message);
        }
        let id = (&*send.id).into();
        self.push_about(&request, Reply::Failed { id, rejection }.into());
    }

    /// Queues the refusal of a `join`. Operators also find it by its room.
    pub(crate) fn fail_join(&self, room: &RoomName, rejection: Reply) {
        let room = StreamKey::Room(room.clone());
        let to = Some(&room);
        self.push_about(
            &Observation {
                to,
                ..self.observed()
            },
            rejection.into(),
        );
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
}

impl SessionHandle for Session {
    fn id(&self) -> SessionId {
        self.id
    }

    fn user(&self) -> &UserId {
        &self.user
    }

    fn inbox(&self) -> &StreamKey {
        &self.inbox
    }

    fn needs(&self) -> ProtocolNeeds {
        self.needs
    }

    fn claims(&self) -> Option<Arc<SessionClaims>> {
        locked(&self.principal).claims.clone()
    }

    fn info(&self) -> Option<Arc<str>> {
        locked(&self.info).clone()
    }

    fn renews_at(&self) -> Option<u64> {
        // A client that the backend has logged in has no token to renew.
        let principal = locked(&self.principal);
        principal.expires_at.filter(|_| !principal.is_of_backend)
    }

    fn welcome(&self, welcome: Outgoing) -> bool {
        self.outbox.open(Some(welcome))
    }

    fn is_welcomed(&self) -> bool {
        !self.outbox.is_held()
    }

    fn close(&self, close: Close) -> bool {
        self.outbox.close(close)
    }

    fn is_closing(&self) -> bool {
        self.outbox.is_closing()
    }

    fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    fn push(&self, outgoing: Outgoing) -> bool {
        self.push_about(&self.observed(), outgoing)
    }

    fn push_paced(&self, outgoing: Outgoing) -> bool {
        self.queue(outgoing, Kind::Paced) == Queued::Yes
    }

    fn offer(&self, contents: &Contents) -> Queued {
        let messages = match contents {
            Contents::Messages(messages) => messages,
            Contents::Clients(_) if !self.needs.sees_clients => return Queued::Closed,
            Contents::Clients(changes) => {
                return self.offer_event(Shared::new(Event::Clients(changes.clone())));
            }
            Contents::Delivered { id, user } => {
                let (id, user) = (id.clone(), user.clone());
                return self.offer_event(Shared::new(Event::Delivered { id, user }));
            }
        };
        let queued = self.queue(Outgoing::Transient(messages.clone()), Kind::Transient);
        if queued == Queued::Dropped {
            let SessionServices {
                counters, observer, ..
            } = &*self.services;
            counters
                .slow_reader_messages_dropped
                .inc_by(messages.count());
            observer.dropped(&self.observed(), messages, "the client reads too slowly");
        }
        queued
    }

    fn offer_event(&self, event: Shared<Event>) -> Queued {
        let kind = match *event {
            Event::EventsDropped => Kind::EventGap,
            _ => Kind::Event,
        };
        let queued = self.queue(Outgoing::Event(event), kind);
        if queued == Queued::Dropped {
            self.services.counters.slow_reader_events_dropped.inc();
        }
        queued
    }

    fn queued_bytes(&self) -> usize {
        self.outbox.bytes()
    }

    fn pending_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    fn is_lagging(&self) -> bool {
        self.outbox.is_full(self.outbound_bytes_max)
    }

    fn has_space_for_inbox(&self) -> bool {
        let has_space = || self.outbox.bytes() <= PACED_BYTES / 2;
        if has_space() || self.is_inbox_next.swap(false, Ordering::Relaxed) {
            return true;
        }
        self.pause_delivery();
        // The writer may have emptied the outbox before the flag was set, and would not resume the delivery. So check again.
        has_space() && self.take_delivery_paused()
    }

    fn pause_delivery(&self) {
        self.delivery_paused.store(true, Ordering::Relaxed);
    }

    fn let_inbox_go_next(&self) {
        self.is_inbox_next.store(true, Ordering::Relaxed);
    }

    fn budget(&self) -> &UserBudget {
        &self.budget
    }

    fn charge(&self, cost: u32) -> Duration {
        self.services
            .user_work
            .charge(&self.user, &self.budget, cost)
    }

    fn book(&self, cost: u32, wait_max: Duration) -> Option<Duration> {
        self.services.user_work.book(&self.budget, cost, wait_max)
    }

    fn begin_page(&self, estimate: u32) -> u32 {
        self.pending_pages.fetch_add(1, Ordering::Relaxed);
        self.add_pending(PAGE_BYTES);
        self.services.user_work.reserve(&self.budget, estimate)
    }

    fn end_page(&self, reserved_us: u32) {
        self.services.user_work.refund(&self.budget, reserved_us);
        // The session may have ended, and would then never charge what was measured for the page.
        self.charge(0);
        self.pending_pages.fetch_sub(1, Ordering::Relaxed);
        self.take_pending(PAGE_BYTES);
        // The client may get nothing, but may be read again.
        self.outbox.wake();
    }

    fn subscriptions<T>(&self, read: impl FnOnce(&Subscriptions) -> T) -> T {
        static NONE: LazyLock<Subscriptions> = LazyLock::new(Subscriptions::default);
        read(locked(&self.subscriptions).as_deref().unwrap_or(&NONE))
    }

    fn change_subscriptions<T>(&self, change: impl FnOnce(&mut Subscriptions) -> T) -> T {
        let mut stored = locked(&self.subscriptions);
        if let Some(all) = stored.as_deref_mut() {
            return change(all);
        }
        let mut all = Subscriptions::default();
        let result = change(&mut all);
        *stored = (!all.is_empty()).then(|| Box::new(all));
        result
    }

    fn note_index_read(&self) {
        self.change_subscriptions(Subscriptions::forget_other_positions);
    }

    fn offer_membership(&self, room: &RoomName, is_another: bool) -> bool {
        self.change_subscriptions(|all| {
            if is_another {
                all.withdraw_offer(room);
            }
            self.has_first_conversations.load(Ordering::Relaxed) && all.offer_membership(room)
        })
    }

    fn note_acknowledged(&self, stream: &StreamKey, position: Option<Position>) {
        let seen = Observation {
            to: Some(stream),
            position,
            ..self.observed()
        };
        self.services
            .observer
            .show(ActivityKind::Acknowledged, &seen);
    }
}
