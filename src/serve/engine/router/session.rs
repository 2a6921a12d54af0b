//! The router's handle to a client session: its identity, subscriptions, pending requests and
//! outbox.
//!
//! A session has two halves. `ClientSession`, in the session layer, belongs to the connection's
//! task and executes the client's requests. The `Session` defined here is shared, so that any
//! thread can queue data in its outbox for that task to write.
//!
//! # Terms
//!
//! - A *lease* records why the session may be in a room or watch presence, and until when.
//! - A *page* is one part of a long response, such as history or a member list.
//! - *Paced* entries are stored messages and pages. The outbox never drops them. Instead, their
//!   producers pause until the client has read more.
//! - A *part* is one of the sends that make up an open message: the opening send or an append.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::{Set, secret_hash};
use ringpost_chat::{Position, Resume};
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_messaging::auth::access::{Access, Action, Callback, Lease, Leased, Subject};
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

/// Number of recent sends remembered in order to detect an ID being reused for another recipient.
/// This is a guess at how many sends a client has in flight.
const RECENT_MAX: usize = 64;

/// Services shared by all sessions on a node.
#[derive(Debug)]
pub(super) struct SessionServices {
    pub observer: Arc<Observer>,
    pub counters: Arc<Counters>,
    pub user_work: UserWork,
    pub access: Arc<ArcSwap<Access>>,
}

/// A session's calls that await their replies.
#[derive(Debug, Default)]
struct Calls {
    pending: u32,
    /// The close to queue once none is pending.
    close: Option<Box<Close>>,
}

/// Counts as a pending call until it is dropped, which must happen after its reply is queued. It
/// does not keep a closed session in memory, because the backend may take long.
#[derive(Debug)]
pub(crate) struct PendingCall(Weak<Session>);

impl PendingCall {
    pub fn begin(session: &Arc<Session>) -> Self {
        locked(&session.calls).pending += 1;
        Self(Arc::downgrade(session))
    }

    /// Returns the caller's session, unless it has been freed.
    pub fn session(&self) -> Option<Arc<Session>> {
        self.0.upgrade()
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(session) = self.session() {
            session.change_calls(|calls| calls.pending -= 1);
        }
    }
}

/// The part of a client's session that is shared with the router and other tasks.
#[derive(Debug)]
pub struct Session {
    id: SessionId,
    user: UserId,
    inbox: StreamKey,
    principal: Mutex<Principal>,
    /// See [`Self::info`].
    info: Mutex<Option<Arc<str>>>,
    pub(super) onward: Box<str>,
    needs: ProtocolNeeds,
    pub(super) may_move: bool,
    gone: AtomicBool,
    /// See [`Self::first_conversations`]. Only accessed while `subscriptions` is locked.
    has_first_conversations: AtomicBool,
    has_inbox: bool,
    /// Whether a `connected` webhook event was emitted.
    event_sent: AtomicBool,
    /// Whether the inbox or a room is waiting for the client to read more.
    delivery_paused: AtomicBool,
    /// Set after a room fetches a page. It lets the inbox add one delivery to a full outbox, so
    /// that rooms cannot starve it.
    is_inbox_next: AtomicBool,
    /// Number of stored sends and page requests awaiting a reply.
    pending: AtomicUsize,
    /// Total size of their bodies.
    pending_bytes: AtomicUsize,
    /// How many of them are page requests.
    pending_pages: AtomicU32,
    /// Number of failed appends and opening sends that the shards' send queues are tracking for
    /// this session.
    failed_parts: AtomicU32,
    /// Hashes of the ID and recipient of recent stored sends.
    recent: Mutex<VecDeque<(u64, u64)>>,
    /// Whether the token's claims changed and the subscriptions have yet to be rechecked.
    recheck: AtomicBool,
    /// When the token and leases are next checked. Lock this before the node-wide timers.
    pub(crate) permissions_due_at: Mutex<Option<Instant>>,
    /// See [`Self::set_pending_joins`]. `None` when empty, to save memory. Lock this before any other
    /// lock.
    pending_joins: Mutex<Option<Box<Set<RoomName>>>>,
    /// `None` until first used, to save memory.
    subscriptions: Mutex<Option<Box<Subscriptions>>>,
    calls: Mutex<Calls>,
    outbox: Outbox,
    outbound_bytes_max: usize,
    budget: UserBudget,
    /// Set by the connection. Empty in unit tests.
    pub client: OnceLock<ClientInfo>,
    services: Arc<SessionServices>,
}

/// The session parameters established by the handshake.
#[derive(Debug)]
pub struct SessionConfig {
    /// The authenticated user, with the token's expiry and claims.
    pub principal: Principal,
    /// The query string for redirect URLs, without a position.
    pub onward: Box<str>,
    /// Whether presence events describe individual clients rather than users. See
    /// [`ringpost_protocol::client::presence`].
    pub sees_clients: bool,
    /// Whether the protocol only has subscriptions, in which case the session is subscribed to
    /// every room that its user is a member of.
    pub needs_subscriptions: bool,
    /// Starting positions in those rooms.
    pub room_positions: Vec<(RoomName, Resume)>,
    /// Starting position in the user's inbox.
    pub resume: Resume,
    /// Whether the session may be redirected to its user's owner. Clients opt out with
    /// `redirect=never`.
    pub may_move: bool,
    pub recovery: Recovery,
}

impl SessionConfig {
    /// Returns whether the session reads an inbox, which is a prerequisite for memberships.
    pub(super) fn has_inbox(&self) -> bool {
        !self.principal.user.is_anonymous()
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
            pending_joins: Mutex::default(),
            subscriptions: Mutex::new((!subscriptions.is_empty()).then(|| Box::new(subscriptions))),
            calls: Mutex::default(),
            outbox: Outbox::default(),
            outbound_bytes_max,
            budget,
            client: OnceLock::new(),
            services,
        }
    }

    /// Returns the session ID, which is unique on this node.
    pub fn id(&self) -> SessionId {
        self.id
    }

    /// Returns the session's user, which never changes.
    pub fn user(&self) -> &UserId {
        &self.user
    }

    /// Returns an observation that identifies this session.
    pub fn observed(&self) -> Observation<'_> {
        Observation {
            user: Some(&self.user),
            session: Some(self.id),
            ..Observation::default()
        }
    }

    /// Returns the user, along with the current token's expiry and claims.
    pub fn principal(&self) -> Principal {
        locked(&self.principal).clone()
    }

    /// Returns the token's expiry in milliseconds since the Unix epoch, or `None` if it never
    /// expires.
    pub fn expires_at(&self) -> Option<u64> {
        locked(&self.principal).expires_at
    }

    /// Replaces the token's expiry and returns the previous value.
    pub(crate) fn replace_expiry(&self, expires_at: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut locked(&self.principal).expires_at, expires_at)
    }

    /// Overrides [`Self::info`] until the next token that carries one.
    pub(crate) fn set_info(&self, info: Arc<str>) {
        *locked(&self.info) = Some(info);
    }

    /// Replaces the token, keeping [`Self::info`] if the new token has none. Returns `None` if the
    /// token belongs to another user.
    pub fn renew(&self, principal: Principal) -> Option<()> {
        if principal.user != self.user {
            return None;
        }
        if let Some(info) = principal.info() {
            self.set_info(Arc::clone(info));
        }
        let before = std::mem::replace(&mut *locked(&self.principal), principal);
        // The subscriptions were authorized under the old claims, so different claims require a
        // recheck.
        let is_same = match (before.claims, self.claims()) {
            (Some(before), Some(now)) => now.is_equivalent_to(&before),
            (before, now) => before == now,
        };
        if !is_same {
            self.recheck.store(true, Ordering::Relaxed);
        }
        Some(())
    }

    /// Returns whether a new token changed the claims, and clears the flag.
    pub fn take_recheck(&self) -> bool {
        self.recheck.load(Ordering::Relaxed) && self.recheck.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the session can be redirected. It cannot if it uses `redirect=never`, or has
    /// too many claims to fit in a ticket.
    pub fn can_be_redirected(&self) -> bool {
        self.may_move && self.principal().fits_in_ticket()
    }

    /// Returns the counter for CPU time spent on the user's requests.
    pub fn cpu(&self) -> &CpuCounter {
        self.budget.measured()
    }

    /// Returns the client's outgoing queue.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Closes the session as soon as no call awaits its reply. Unlike other requests, a call cannot
    /// be repeated on the client's next connection.
    pub fn finish_after_calls(&self, code: CloseCode, reason: &str) {
        let close = || Box::new(Close::new(code.number(), reason));
        self.change_calls(|calls| _ = calls.close.get_or_insert_with(close));
    }

    /// Returns whether the session only remains open for its pending calls.
    pub(crate) fn is_finishing(&self) -> bool {
        locked(&self.calls).close.is_some()
    }

    fn change_calls(&self, change: impl FnOnce(&mut Calls)) {
        let mut calls = locked(&self.calls);
        change(&mut calls);
        if calls.pending == 0
            && let Some(close) = calls.close.take()
        {
            drop(calls);
            self.outbox.close(*close);
        }
    }

    /// Returns whether the router has removed the session.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Marks the session as removed and takes its subscriptions. Returns `None` if it was already
    /// removed.
    pub(super) fn end(&self) -> Option<Subscriptions> {
        if self.gone.swap(true, Ordering::Relaxed) {
            return None;
        }
        let subscriptions = locked(&self.subscriptions).take();
        Some(subscriptions.map_or_else(Subscriptions::default, |all| *all))
    }

    /// Records that a `connected` webhook event was emitted.
    pub(super) fn note_connected_event(&self) {
        self.event_sent.store(true, Ordering::Relaxed);
    }

    /// Returns whether a `connected` webhook event was emitted.
    pub(super) fn has_connected_event(&self) -> bool {
        self.event_sent.load(Ordering::Relaxed)
    }

    /// Returns whether the inbox or a room is waiting for the client to read more, and clears the
    /// flag.
    pub fn take_delivery_paused(&self) -> bool {
        self.delivery_paused.load(Ordering::Relaxed)
            && self.delivery_paused.swap(false, Ordering::Relaxed)
    }

    /// Returns the number of stored sends and page requests awaiting a reply, and the total size of
    /// their bodies.
    pub fn pending(&self) -> (usize, usize) {
        let bytes = self.pending_bytes.load(Ordering::Relaxed);
        (self.pending.load(Ordering::Relaxed), bytes)
    }

    /// Counts a pending send or page request with a body of `bytes` bytes.
    pub(super) fn add_pending(&self, bytes: usize) {
        self.pending.fetch_add(1, Ordering::Relaxed);
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn take_pending(&self, bytes: usize) {
        self.pending.fetch_sub(1, Ordering::Relaxed);
        self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns the number of failed appends and opening sends that the node is tracking for this
    /// session.
    pub fn failed_parts(&self) -> u32 {
        self.failed_parts.load(Ordering::Relaxed)
    }

    /// Updates the total after one open message's count of failed parts changed from `before` to
    /// `after`.
    pub(super) fn count_failed_parts(&self, before: usize, after: usize) {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the addition wraps, so the total is still correct"
        )]
        let difference = after.wrapping_sub(before) as u32;
        self.failed_parts.fetch_add(difference, Ordering::Relaxed);
    }

    /// Returns whether the session is waiting for a page or a list.
    pub(crate) fn awaits_page(&self) -> bool {
        self.pending_pages.load(Ordering::Relaxed) > 0
    }

    /// Records a stored send. Fails if the session recently used the same ID for another recipient.
    pub(super) fn begin_stored(
        &self,
        to: &StreamKey,
        send: &SendRequest<'_>,
    ) -> Result<(), Rejection> {
        if !self.may_use_id(&send.id, to) {
            return Err(ErrorCode::IdReused.into());
        }
        Ok(())
    }

    /// Returns whether `id` is new or was last used for the same recipient.
    fn may_use_id(&self, id: &str, to: &StreamKey) -> bool {
        let id = secret_hash(id);
        let to = secret_hash(to);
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

    /// Makes a rejected message's ID available for reuse.
    pub(super) fn release_id(&self, id: &str) {
        let id = secret_hash(id);
        locked(&self.recent).retain(|(known, _)| *known != id);
    }

    /// Sets the rooms whose joins are awaiting authorization.
    pub(crate) fn set_pending_joins(&self, rooms: impl IntoIterator<Item = RoomName>) {
        let rooms: Set<_> = rooms.into_iter().collect();
        *locked(&self.pending_joins) = (!rooms.is_empty()).then(|| Box::new(rooms));
    }

    /// Records that a backend is about to unsubscribe the session from `room`, or from all rooms if
    /// it is `None`.
    pub(crate) fn note_unsubscribe(&self, room: Option<&RoomName>) {
        match (&mut *locked(&self.pending_joins), room) {
            (Some(rooms), Some(room)) => _ = rooms.swap_remove(room),
            (pending_joins, _) => *pending_joins = None,
        }
    }

    /// Calls `enter`, unless a backend has unsubscribed the session from any of `rooms` since
    /// [`Self::set_pending_joins`]. The lock is held during the call, so a later unsubscribe sees the
    /// rooms that `enter` added.
    pub(crate) fn unless_unsubscribed<T>(
        &self,
        rooms: &[RoomName],
        enter: impl FnOnce() -> T,
    ) -> Option<T> {
        let pending_joins = locked(&self.pending_joins);
        let is_pending = |room| {
            pending_joins
                .as_ref()
                .is_some_and(|pending| pending.contains(room))
        };
        rooms.iter().all(is_pending).then(enter)
    }

    /// Returns whether the session reads an inbox. Memberships only apply if it does.
    pub(crate) fn has_inbox(&self) -> bool {
        self.has_inbox
    }

    /// Returns the conversations that the caller must join after the session's `welcome`, each
    /// starting from the client's position. The router itself joins any that are confirmed later.
    ///
    /// This only applies to protocols that have nothing but subscriptions. For such a session, a
    /// membership does not deliver messages directly. Instead, it creates an ordinary subscription
    /// based on [`Basis::Conversation`](ringpost_messaging::auth::access::Basis::Conversation).
    pub fn first_conversations(&self) -> Vec<JoinRoom> {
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

    /// Returns whether the session must stay in a room as a member when its own permission ends. If
    /// `status` is uncertain, the pending check ends the subscription if it finds no membership.
    pub(crate) fn needs_conversation(&self, room: &RoomName, status: MemberStatus) -> bool {
        self.needs.needs_subscriptions
            && status != MemberStatus::NoMember
            && self.may_have_conversation(room)
    }

    /// Returns `false` if a rule closes the room to everyone, or if its name would denote an inbox.
    pub(super) fn may_have_conversation(&self, room: &RoomName) -> bool {
        let claims = self.claims();
        let subject = Subject::new(&self.user, claims.as_deref());
        !room.as_str().starts_with(INBOX) && !self.services.access.load().is_closed(&subject, room)
    }

    /// Returns the rooms that the session has joined or listens to as a member, without duplicates.
    pub(crate) fn all_rooms(&self) -> Vec<RoomName> {
        self.subscriptions(Subscriptions::all_rooms)
    }

    /// Sets or clears the data that the client sent with its `join`. Leaving the room also clears
    /// it.
    pub(crate) fn set_room_data(&self, room: &RoomName, data: Option<Arc<str>>) {
        self.change_subscriptions(|all| all.set_room_data(room, data));
    }

    /// Builds the authorization callback that asks the backend whether the session may perform
    /// `action`.
    pub fn question(&self, subject: &Subject<'_>, action: &Action<'_>) -> Callback {
        let data = match action {
            Action::Join(room) => self.subscriptions(|all| all.room_data(room)),
            _ => None,
        };
        Callback::with_data(subject, action, data.as_deref())
    }

    /// Returns the session's rooms and presence subscriptions.
    pub fn leased(&self) -> Vec<Leased> {
        self.subscriptions(Subscriptions::leased)
    }

    /// See [`Subscriptions::leases_due`].
    pub(crate) fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        self.subscriptions(|all| all.leases_due(now))
    }

    /// See [`Subscriptions::update_lease`]. `change` runs while the subscriptions are locked.
    pub(crate) fn update_lease(
        &self,
        leased: &Leased,
        change: impl FnOnce(Lease, MemberStatus) -> Result<Lease, Rejection>,
    ) -> Option<Result<Lease, Rejection>> {
        self.change_subscriptions(|all| all.update_lease(leased, change))
    }

    /// Queues an entry that must not be dropped, closing the session if too many are queued.
    /// Returns whether it was queued.
    pub fn push(&self, outgoing: impl Into<Outgoing>) -> bool {
        self.push_observed(&self.observed(), outgoing.into())
    }

    /// Like [`Self::push`], but attributes any rejection in `outgoing` to `request` for operators.
    fn push_observed(&self, request: &Observation<'_>, outgoing: Outgoing) -> bool {
        self.services.observer.record_rejections(request, &outgoing);
        self.outbox
            .queue(outgoing, Kind::Reply, self.outbound_bytes_max)
            == Queued::Yes
    }

    /// Queues traffic from other users.
    fn queue(&self, outgoing: Outgoing, kind: Kind) -> Queued {
        self.outbox.queue(outgoing, kind, self.outbound_bytes_max)
    }

    /// Queues the receipt for message `id`.
    pub(crate) fn send_receipt(&self, id: &str, receipt: Receipt) {
        let ids = [id.into()].into();
        self.send_reply(Reply::Receipts { ids, receipt });
    }

    /// Like [`Self::fail`], for a message. Operators can also find the rejection under its
    /// recipient.
    pub(crate) fn fail_send(&self, send: &SendRequest<'_>, rejection: impl Into<Rejection>) {
        let request = self.observed().with_send(&self.user, send);
        let rejection: Rejection = rejection.into();
        if send.id.is_empty() {
            return self
                .services
                .observer
                .rejected(&request, rejection.code, &rejection.message);
        }
        let id = (&*send.id).into();
        self.push_observed(&request, Reply::Failed { id, rejection }.into());
    }

    /// Queues the rejection of a `join`. Operators can also find it under the room.
    pub(crate) fn fail_join(&self, room: &RoomName, rejection: Reply) {
        let room = StreamKey::Room(room.clone());
        let to = Some(&room);
        self.push_observed(
            &Observation {
                to,
                ..self.observed()
            },
            rejection.into(),
        );
    }

    /// Closes the session because its token or backend login has expired. Returns `false` if it was
    /// already closing.
    pub fn expire(&self) -> bool {
        if locked(&self.principal).is_from_backend {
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
        // A client that logged in through the backend has no token to renew.
        let principal = locked(&self.principal);
        principal.expires_at.filter(|_| !principal.is_from_backend)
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
        self.push_observed(&self.observed(), outgoing)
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
                let id = id.clone();
                let user = user.clone();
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
        // Check again: the writer may have drained the outbox before the flag was set, in which
        // case it would never resume delivery.
        has_space() && self.take_delivery_paused()
    }

    fn pause_delivery(&self) {
        self.delivery_paused.store(true, Ordering::Relaxed);
    }

    fn prioritize_inbox(&self) {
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
        // Charge the page's measured time now, because a session that has ended would never do so.
        self.charge(0);
        self.pending_pages.fetch_sub(1, Ordering::Relaxed);
        self.take_pending(PAGE_BYTES);
        // Wake the connection even if nothing was queued, because it may be able to read again.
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

    fn mark_index_read(&self) {
        self.change_subscriptions(Subscriptions::drop_unused_positions);
    }

    fn offer_membership(&self, room: &RoomName, is_another: bool) -> bool {
        self.change_subscriptions(|all| {
            if is_another {
                all.withdraw_offer(room);
            }
            self.has_first_conversations.load(Ordering::Relaxed) && all.offer_membership(room)
        })
    }

    fn record_ack(&self, stream: &StreamKey, position: Option<Position>) {
        let observation = Observation {
            to: Some(stream),
            position,
            ..self.observed()
        };
        self.services
            .observer
            .report(ActivityKind::Acknowledged, &observation);
    }
}
