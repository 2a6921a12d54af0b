//! Room delivery on the session's node.
//!
//! The node registers as a single reader of each room that has local listeners, so a message
//! crosses the link only once. [`super::room`] defines the listener state machine, and this module
//! drives it: it registers with owners, fetches pages, checks memberships, and fans messages out in
//! short turns so that a large room cannot delay the others.
//!
//! In the normal case:
//!
//! 1. A session joins a room. If it is the first local listener, we register with the room's owner.
//! 2. The owner responds with a position, and we reply to the `join`. If the client asked for older
//!    messages, we fetch them page by page until the listener has caught up.
//! 3. The owner pushes new messages in deliveries, which we *post* to the room's local queue.
//! 4. Fan-out copies each queued message to the outbox of every live listener.
//! 5. When the last listener leaves, we unregister.
//!
//! # Terms
//!
//! - *Listener*: a local session that receives a room's messages, because it has joined or because
//!   its user is a member. It is *live* once it has caught up and reads from the queue.
//! - *Ticket*: the handle through which we reply to a `join`. It is unrelated to redirect tickets.
//! - *Hint*: a sign that a membership may have changed, from the user's room index or from an
//!   *announcement* by the user's owner.
//! - *Check*: a query that asks the room's owner whether a user is a member. Until the response
//!   arrives, the listener is paused and the membership is *in doubt*.
//! - *Grant*: a membership as confirmed by a check, including its permissions.
//!
//! # Membership changes
//!
//! Membership changes travel in the same deliveries as messages, and the node pauses the member's
//! sessions before posting any later message. A removed member therefore never receives a message
//! sent after the removal, however late the node learns of it. Messages are delivered in their
//! current state, so if one was changed after the removal, the member is paused before that message
//! instead.
//!
//! The owner retains membership changes only briefly, and has none from a previous owner. A node
//! that may have missed some checks all of the room's members before delivering more to them.
//!
//! A session whose protocol supports only subscriptions receives no messages through its
//! membership. Instead, the node [joins the room](Effect::Subscribe) on its behalf, and that
//! subscription ends with the membership.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use crate::delivery::pages::{HistoryReply, PageReader, ReadHistory};
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::features::member_check::{ChangedData, CheckMember, MemberCheck};
use ringpost_chat::features::room_data;
use ringpost_chat::{
    EpochId, MemberChange, MemberChangeKind, Offset, Permissions, Position, Resume, StreamHistory,
};
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::Call;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Outgoing, Shared, StoredMessages, TransientMessages};
use ringpost_protocol::link::{Contents, Delivery, Envelope, MemberDelta, PresenceState, Request};

use super::catch_up::{CatchUpBudget, FetchDecision};
use super::fan_out::Distributor;
use super::member_listeners::MemberListeners;
use super::member_sessions::{CHECK_TIME, Hint, HintSource};
use super::pages::not_a_member;
use super::readers::{Accepted, Reader, Readers, SentRegistration, send_position};
use super::room::members::{CheckResult, Notice, Terms};
use super::room::{Content, Fetch, Found, Purpose, Room};
use crate::auth::access::Subject;
use crate::limits::work;
use crate::subsystem::{
    Context, Effects, MemberStatus, PeerRequest, Recovery, Response, SessionHandle,
};

/// The reader ID shared by all of a room's listeners on this node. Real session IDs are always
/// smaller.
pub const LISTENERS: SessionId = SessionId(u64::MAX);
/// How long to wait for an announced removal to arrive in the room's deliveries. Waiting lets the
/// member receive the messages that precede it.
const REMOVAL_TIME: Duration = Duration::from_millis(500);

/// One room's part of a `join` request.
///
/// The client receives a single reply once every room in the request has an outcome. Dropping a
/// ticket without an outcome reports `unknown`.
pub trait JoinTicket: Debug + Sized {
    /// Absorbs an earlier `join` for the same session and room, so that both share one outcome.
    fn take_over(&mut self, earlier: Self);
    /// Records this room's `outcome`, if given. Returns whether the whole `join` has completed.
    fn try_complete(&self, outcome: Option<Start>) -> bool;
    /// Fails this room with an error.
    fn reject(self, rejection: Rejection);
    /// Fails the `join` if it is overdue or `is_hopeless`. Returns `true` if so, in which case the
    /// session is no longer in the room.
    fn fail_if_late(&self, now: Duration, is_hopeless: bool) -> bool;
    /// Returns whether this is the join for the rooms listed in the token. Nothing is written to
    /// the client before its reply.
    fn is_token_join(&self) -> bool;
    /// Embeds a page's messages in the reply, if the reply can carry them. Returns whether it did.
    fn add_missed(&self, page: &StreamHistory) -> bool;
}

/// A room and its local listeners. The senders of transient messages are boxed because most queue
/// entries have none.
pub(crate) type LocalRoom<S, J, C> = Room<Arc<S>, J, Box<C>>;

/// The rooms in one shard that have listeners on this node.
#[derive(Debug)]
pub struct Rooms<S, J, C> {
    by_name: Map<RoomName, LocalRoom<S, J, C>>,
    /// One reader per room.
    readers: Readers<()>,
    /// Rooms with listeners that are not live. Every tick tries to advance them.
    unsettled: Set<RoomName>,
    /// Listeners that may be able to make progress. Each is advanced only after all earlier effects
    /// have been executed, so that one page is charged before the next is allowed.
    to_advance: Effects<(RoomName, SessionId)>,
    /// Callers waiting for a listener's next membership check, with their deadlines.
    awaiting_check: Map<(RoomName, SessionId), Vec<(Duration, C)>>,
    /// Announced removals that have not yet arrived in the room's deliveries, with their deadlines.
    expected_removals: VecDeque<(Duration, RoomName, SessionId)>,
    /// Maximum work per fan-out turn.
    fan_out_work: usize,
    budget: Arc<CatchUpBudget>,
    member_listeners: Arc<MemberListeners>,
    effects: Effects<Effect<S, C>>,
}

/// Actions for the router to perform on behalf of [`Rooms`].
#[derive(Debug)]
pub enum Effect<S, C> {
    Request(PeerRequest<Pending<S>>),
    /// Execute a query against the local replica. Unlike a request, this does not wait for the
    /// followers to confirm ownership, because the listeners receive their live messages from the
    /// same replica.
    Read(Call, Pending<S>),
    Respond(C, Response),
    /// A membership change has been applied to a session. Notify the waiter, but only after
    /// executing all earlier effects. The backend's request returns at that point, and its next
    /// message must find the session already subscribed, or its permissions already revoked.
    MembershipApplied(C),
    /// A session's subscription has ended.
    Left(RoomName, SessionId, PresenceState),
    /// The room has a new owner, so its client watchers may have missed joins and leaves.
    NewOwner(RoomName),
    /// Call [`Rooms::fan_out`] again after other work has had a turn.
    NextTurn(RoomName),
    /// Queue the session for the node's [`CatchUpBudget`].
    AwaitsBudget(Arc<S>),
    /// A page has arrived from another node, so other rooms and sessions may now fetch theirs.
    PageArrived(Arc<S>),
    /// Join a room on behalf of a session whose protocol supports only subscriptions.
    Subscribe(NewConversation<S>),
    /// Revoke the permissions that a session derived from its own membership.
    MembershipEnded(Arc<S>, RoomName),
    /// Stop this node's sessions from watching a user's presence as a member of the room.
    MemberRemoved(UserId, RoomName),
    /// Listeners were notified that messages may be missing.
    Gap(RoomName),
    /// A full room queue dropped messages whose sender did not request a receipt.
    Dropped(Shared<TransientMessages>),
}

/// A request that is awaiting its response.
#[derive(Debug)]
pub enum Pending<S> {
    Registration(SentRegistration),
    Fetch(Box<SentFetch<S>>),
}

/// An in-flight request for a listener's missed messages, or for its membership.
#[derive(Debug)]
pub struct SentFetch<S> {
    room: RoomName,
    session: Arc<S>,
    fetch: Fetch,
    /// The provisional charge, which is refunded when the page arrives.
    charged: u32,
    is_local: bool,
}

/// A membership for which an open session needs a subscription.
#[derive(Debug)]
pub struct NewConversation<S> {
    pub session: Arc<S>,
    pub room: RoomName,
    /// The position just before the session's first message, if the owner provided one.
    pub start: Option<Position>,
    /// Whether the membership started during the session.
    pub is_new_member: bool,
}

impl<S: SessionHandle, J: JoinTicket, C> Rooms<S, J, C> {
    /// Creates an empty set of rooms for a node running as `generation`.
    pub fn new(
        generation: Generation,
        fan_out_work: usize,
        budget: Arc<CatchUpBudget>,
        member_listeners: Arc<MemberListeners>,
    ) -> Self {
        Self {
            by_name: Map::default(),
            readers: Readers::new(generation),
            unsettled: Set::default(),
            to_advance: Effects::default(),
            awaiting_check: Map::default(),
            expected_removals: VecDeque::new(),
            fan_out_work,
            budget,
            member_listeners,
            effects: Effects::default(),
        }
    }

    pub fn next_effect(&mut self, ctx: &Context<'_>) -> Option<Effect<S, C>> {
        loop {
            if let Some(effect) = self.effects.pop() {
                return Some(effect);
            }
            let (name, id) = self.to_advance.pop()?;
            self.advance(ctx, &name, id);
        }
    }

    pub fn resume(&mut self, ctx: &Context<'_>, pending: Pending<S>, response: Response) {
        match pending {
            Pending::Registration(sent) => {
                if let Some(accepted) = self.readers.handle_response(ctx, &sent, &response)
                    && let StreamKey::Room(name) = &sent.key
                {
                    self.handle_registered(ctx, name, accepted);
                    self.schedule_advance(name, None);
                }
            }
            Pending::Fetch(sent) => self.handle_fetch(ctx, *sent, response),
        }
    }

    /// Retries failed registrations, and times out expected removals and callers waiting for a
    /// check. Set `owners_changed` if any partition may have gained an owner.
    pub fn tick(&mut self, ctx: &Context<'_>, owners_changed: bool) {
        let mut due = self.readers.take_due(ctx, owners_changed);
        due.extend(self.readers.next_quiet(ctx, |()| true));
        for (key, _) in due {
            self.register(ctx, &key);
        }
        while self
            .expected_removals
            .front()
            .is_some_and(|(until, ..)| *until <= ctx.now)
            && let Some((_, name, id)) = self.expected_removals.pop_front()
        {
            self.check_overdue_removal(ctx, &name, id);
        }
        self.awaiting_check.retain(|_, waiters| {
            let late = waiters.extract_if(.., |(until, _)| *until <= ctx.now);
            self.effects
                .extend(late.map(|(_, to)| Effect::Respond(to, Outcome::Unknown.into())));
            !waiters.is_empty()
        });
    }

    /// Times out overdue joins, and retries all other listeners that are not live. Call this after
    /// executing the effects of [`Self::tick`].
    pub fn retry_listeners(&mut self, ctx: &Context<'_>) {
        for name in std::mem::take(&mut self.unsettled) {
            let is_waiting = self.reader(&name).is_some_and(Reader::is_waiting);
            let fail_if_late = |ticket: &J, needs_history| {
                ticket.fail_if_late(ctx.now, is_waiting && needs_history)
            };
            let late = self
                .by_name
                .get(&name)
                .map(|room| room.expire_joins(fail_if_late));
            for session in late.into_iter().flatten() {
                self.end_subscription(ctx, &name, session.id(), PresenceState::Disconnected);
            }
            // While the room is unavailable, listeners that need its data resume with the next
            // registration response.
            if !is_waiting {
                self.schedule_advance(&name, None);
            } else if self
                .by_name
                .get_mut(&name)
                .is_some_and(|room| room.admit_without_history(J::try_complete))
            {
                self.note_unsettled(&name);
            }
        }
    }

    /// Returns `true` if the next tick has nothing urgent to do.
    pub fn is_idle(&self) -> bool {
        self.unsettled.is_empty() && self.expected_removals.is_empty()
    }

    pub fn get(&self, name: &RoomName) -> Option<&LocalRoom<S, J, C>> {
        self.by_name.get(name)
    }

    pub fn all(&self) -> impl Iterator<Item = (&RoomName, &LocalRoom<S, J, C>)> {
        self.by_name.iter()
    }

    // ---- Registration ---------------------------------------------------------------------------

    /// Re-registers the rooms that have a new owner.
    pub fn follow_owners(&mut self, ctx: &Context<'_>) {
        for (key, _) in self.readers.with_new_owner(ctx) {
            self.register(ctx, &key);
        }
    }

    /// Re-registers rooms with `peer`, which may have lost this node's registrations.
    pub fn resync_with(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (key, _) in self.readers.registered_at(peer) {
            self.register(ctx, &key);
        }
    }

    /// Returns a room, creating it and registering with its owner if necessary.
    fn open(&mut self, ctx: &Context<'_>, name: &RoomName) -> &mut LocalRoom<S, J, C> {
        if !self.by_name.contains_key(name) {
            let key = StreamKey::Room(name.clone());
            self.readers
                .open(ctx, (key.clone(), LISTENERS), (), Some(Resume::Now));
            self.register(ctx, &key);
        }
        self.by_name.entry(name.clone()).or_default()
    }

    fn close_if_empty(&mut self, ctx: &Context<'_>, name: &RoomName) {
        if self.by_name.get(name).is_some_and(Room::is_empty) {
            // Drain the queue first, because the senders of queued messages still need their
            // receipts.
            self.fan_out(ctx, name);
            self.by_name.swap_remove(name);
            let request = self
                .readers
                .close(ctx, &StreamKey::Room(name.clone()), LISTENERS);
            self.effects.extend(request.map(Effect::Request));
        }
    }

    fn register(&mut self, ctx: &Context<'_>, key: &StreamKey) {
        if let Some(requests) = self.readers.register(ctx, key, LISTENERS) {
            let requests = requests.unregister.into_iter().chain([requests.register]);
            self.effects.extend(
                requests.map(|request| Effect::Request(request.map(Pending::Registration))),
            );
        }
    }

    /// Resumes a room's listeners after the owner has accepted a registration.
    fn handle_registered(&mut self, ctx: &Context<'_>, name: &RoomName, accepted: Accepted) {
        let (Some((position, recovered)), Some(room)) =
            (accepted.start, self.by_name.get_mut(name))
        else {
            return;
        };
        let before = accepted.requested.and_then(Resume::position);
        // Handle a change of epoch first, since it can send listeners back to catching up.
        let moved_from = before.filter(|before| before.epoch != position.epoch);
        if let Some(from) = moved_from {
            room.handle_epoch_change(from);
        }
        // Any listener that is live before this node has a position must have joined while the room
        // was unavailable. Messages may have been stored since then, and there is no way to tell
        // which.
        let has_late_start = before.is_none() && {
            // Another room may have completed a multi-room `join` since this room was last visited.
            room.admit_without_history(|ticket, _| ticket.try_complete(None));
            room.live().next().is_some()
        };
        let live = room.live().map(Arc::as_ref);
        // Tell the live listeners where they stand: either there is a gap, or they are up to date.
        if recovered == Some(false) || has_late_start {
            self.effects.push(notify_gap(ctx, name, live));
        } else if room.is_drained() {
            send_position(ctx, &StreamKey::Room(name.clone()), position, live);
        } else {
            drop(live);
            // Client watchers normally detect a new owner from the position update, which cannot
            // be sent while earlier messages are queued.
            if moved_from.is_some() {
                self.effects.push(Effect::NewOwner(name.clone()));
            }
        }
        // The owner cannot send us the membership changes that we missed, so check every member.
        if accepted.checks_members {
            room.mark_all_in_doubt(Some(position));
        }
    }

    fn reader(&self, name: &RoomName) -> Option<&Reader<()>> {
        self.readers.get(&StreamKey::Room(name.clone()), LISTENERS)
    }

    /// Returns the position up to which this node has posted a room's messages, even while it is
    /// re-registering.
    fn position(&self, name: &RoomName) -> Option<Position> {
        self.reader(name)?.resume?.position()
    }

    /// Like [`Self::position`], but only while the node is registered and receiving deliveries.
    fn live_position(&self, name: &RoomName) -> Option<Position> {
        let reader = self.reader(name).filter(|reader| reader.is_registered())?;
        reader.resume?.position()
    }

    // ---- Joining and leaving --------------------------------------------------------------------

    /// Revalidates a join that was authorized a moment ago, and returns the ticket if it may
    /// proceed. Otherwise the ticket is failed.
    pub fn check_join(
        &mut self,
        ctx: &Context<'_>,
        session: &S,
        name: &RoomName,
        ticket: J,
    ) -> Option<J> {
        if !session.is_in(name) {
            return None;
        }
        if session.has_joined_as_member(name)
            && session.member_status(name) == MemberStatus::NoMember
        {
            session.leave(name);
            self.end_subscription(ctx, name, session.id(), PresenceState::Left);
            ticket.reject(not_a_member(name));
            return None;
        }
        Some(ticket)
    }

    /// Subscribes a session to a room, starting from `since` or else from now. The ticket completes
    /// only after [`Self::mark_reported`].
    pub fn join(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        name: &RoomName,
        since: Option<Resume>,
        mut ticket: J,
    ) {
        let id = session.id();
        self.flush_member(ctx, name, id);
        let position = self.position(name);
        let room = self.open(ctx, name);
        room.pause(id, position);
        room.join(id, Arc::clone(session), session.user(), since, |earlier| {
            if let Some(earlier) = earlier {
                ticket.take_over(earlier);
            }
            ticket
        });
        // Advance only this session. There may be many others, and they are waiting for something
        // else.
        self.schedule_advance(name, Some(id));
    }

    /// Records that a room's owner knows about the subscriber `only`, or about all subscribers if
    /// it is `None`.
    pub fn mark_reported(&mut self, name: &RoomName, only: Option<SessionId>) {
        if let Some(room) = self.by_name.get_mut(name) {
            room.mark_reported(only);
            self.schedule_advance(name, only);
        }
    }

    /// Ends the subscription of a session that has left the room or closed, unless it has since
    /// rejoined.
    pub fn leave(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName, state: PresenceState) {
        if !session.is_in(name) {
            self.end_subscription(ctx, name, session.id(), state);
        }
    }

    /// Ends a subscription. A member's session keeps listening.
    fn end_subscription(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        id: SessionId,
        state: PresenceState,
    ) {
        if self
            .by_name
            .get_mut(name)
            .is_some_and(|room| room.leave(id))
        {
            self.effects.push(Effect::Left(name.clone(), id, state));
        }
        self.note_unsettled(name);
        self.close_if_empty(ctx, name);
    }

    /// Notifies a room's subscribers that another user has joined or left. Sessions whose protocol
    /// tracks clients instead of users are skipped.
    pub fn announce_user(&self, ctx: &Context<'_>, name: RoomName, user: &UserId, joined: bool) {
        let Some(room) = self.by_name.get(&name) else {
            return;
        };
        let event = Shared::new(Event::Member {
            room: name,
            user: user.clone(),
            joined,
        });
        for session in room.joined(J::try_complete) {
            if !session.needs().sees_clients && session.user() != user {
                session.offer_event(event.clone());
            }
        }
        ctx.counters.announcements.inc();
    }

    // ---- Catching up ----------------------------------------------------------------------------

    /// Runs a room's catch-up turn for a session. Returns whether the session's next room may
    /// follow.
    pub fn take_turn(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) -> bool {
        let can_continue = self.advance(ctx, name, session.id());
        if can_continue {
            // The room may no longer need a page, so give up its turn explicitly.
            session.change_subscriptions(|all| all.cancel_turn(name));
        }
        can_continue
    }

    /// Schedules the listener `only`, or else every listener that is not live, to advance while the
    /// current effects are drained.
    fn schedule_advance(&mut self, name: &RoomName, only: Option<SessionId>) {
        if let Some(id) = only {
            self.to_advance.push((name.clone(), id));
        } else if let Some(room) = self.by_name.get(name) {
            self.to_advance
                .extend(room.waiting().map(|id| (name.clone(), id)));
        }
    }

    /// Marks a room for the next tick if any of its listeners are not live.
    fn note_unsettled(&mut self, name: &RoomName) {
        if self
            .by_name
            .get_mut(name)
            .is_some_and(|room| !room.are_all_live())
        {
            self.unsettled.insert(name.clone());
        }
    }

    /// Admits a listener, or starts its next fetch. Returns `false` if it needs a page but may not
    /// fetch one yet.
    fn advance(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) -> bool {
        let mut decision = FetchDecision::Granted;
        // Listeners cannot join until this node has registered.
        if let (Some(live), Some(room)) = (self.live_position(name), self.by_name.get_mut(name)) {
            let is_token_join = room.join_of(id).is_some_and(J::is_token_join);
            let may_fetch = |session: &Arc<S>, purpose| {
                decision =
                    self.budget
                        .request_fetch(ctx.now, &**session, name, purpose, is_token_join);
                if decision == FetchDecision::Queue {
                    self.effects.push(Effect::AwaitsBudget(Arc::clone(session)));
                }
                decision == FetchDecision::Granted
            };
            if let Some(fetch) = room.advance(id, live, may_fetch, J::try_complete) {
                self.fetch(ctx, name, fetch);
            }
        }
        self.note_unsettled(name);
        decision == FetchDecision::Granted
    }

    fn fetch(&mut self, ctx: &Context<'_>, name: &RoomName, fetch: Fetch) {
        let room = &self.by_name[name];
        let session = room
            .listener(fetch.session)
            .expect("only a listener fetches");
        let key = StreamKey::Room(name.clone());
        let user = session.user().clone();
        let owner = ctx.owner_of(&key);
        let call = if fetch.purpose == Purpose::Check {
            Call::new(CheckMember {
                room: name.clone(),
                user,
                not_before: room.not_before(fetch.session).unwrap_or_default(),
                is_stranger: false,
                watched: session.subscriptions(|all| all.watched_members(name)),
            })
        } else {
            let grant = room.grant(fetch.session);
            Call::new(ReadHistory {
                key,
                at: fetch.from.position(),
                latest: 0,
                archived: 0,
                around: None,
                reader: Some(PageReader { user, grant }),
            })
        };
        let pending = Pending::Fetch(Box::new(SentFetch {
            room: name.clone(),
            session: Arc::clone(session),
            fetch,
            charged: self.budget.begin_fetch(&**session, fetch.purpose),
            is_local: owner == ctx.me(),
        }));
        self.effects.push(if owner == ctx.me() {
            Effect::Read(call, pending)
        } else {
            Effect::Request(PeerRequest::new(
                ctx,
                owner,
                Request::Call(call),
                Some(pending),
            ))
        });
    }

    /// Handles the response to a fetch. If it failed, the next tick retries.
    fn handle_fetch(&mut self, ctx: &Context<'_>, sent: SentFetch<S>, response: Response) {
        let name = &sent.room;
        let session = &sent.session;
        let fetch = &sent.fetch;
        self.budget
            .end_fetch(&**session, fetch.purpose, sent.charged);
        let (check, mut history) = if fetch.purpose == Purpose::Check {
            (response.into_reply::<CheckMember>().ok(), None)
        } else {
            (None, response.into_reply::<ReadHistory>().ok())
        };
        // Many pages can be in flight. One that arrives at a full outbox is discarded and fetched
        // again.
        let join = || self.by_name.get(name)?.join_of(fetch.session);
        if let Some(HistoryReply::Stream(unused)) = &history
            && session.is_lagging()
            && !join().is_some_and(J::is_token_join)
        {
            self.budget
                .charge_page(&**session, fetch.purpose, work::replay_cost(unused), false);
            history = None;
        }
        let has_page = matches!(history, Some(HistoryReply::Stream(_)));
        let can_continue = match history {
            _ if fetch.purpose == Purpose::Check => {
                self.handle_check(ctx, session, name, fetch, check)
            }
            // We asked for a page, but the owner found our grant stale. The delivery that carries
            // the membership change has not arrived yet, so start a check now.
            Some(HistoryReply::StaleGrant(check)) => {
                if self
                    .by_name
                    .get(name)
                    .is_some_and(|room| room.awaits(fetch))
                {
                    let interim_status =
                        (check == MemberCheck::Removed).then_some(MemberStatus::Changing);
                    self.mark_in_doubt(ctx, name, fetch.session, interim_status);
                }
                true
            }
            Some(HistoryReply::Stream(page)) => {
                self.handle_page(ctx, session, name, fetch, page);
                true
            }
            // The fetch failed or its page was discarded. Clear it so that it can be retried.
            _ => {
                if let Some(room) = self.by_name.get_mut(name) {
                    room.apply_page(fetch, None, None, J::try_complete);
                }
                false
            }
        };
        if can_continue {
            self.schedule_advance(name, Some(fetch.session));
        }
        // A local page is charged and refunded within one call, so nothing can be waiting for it.
        if has_page && !sent.is_local {
            self.effects.push(Effect::PageArrived(sent.session));
        }
    }

    fn handle_page(
        &mut self,
        ctx: &Context<'_>,
        session: &S,
        name: &RoomName,
        fetch: &Fetch,
        mut page: StreamHistory,
    ) {
        let cost = work::replay_cost(&page);
        let is_recovery =
            fetch.purpose == Purpose::Join && session.needs().recovery == Recovery::AllOrNothing;
        // This client wants all missed messages or none, so after a gap we skip to the present.
        if is_recovery && !page.recovered {
            page = page.skipped(fetch.live);
        }
        // A recovering client expects the missed messages in the reply itself.
        let is_in_reply = Cell::new(false);
        let try_complete = |ticket: &J, outcome: Option<Start>| {
            if is_recovery && outcome.is_some() {
                is_in_reply.set(ticket.add_missed(&page));
            }
            ticket.try_complete(outcome)
        };
        // Move the listener past the page. `applied` is `None` if the page must not be delivered.
        let live = self.live_position(name);
        let applied = self
            .by_name
            .get_mut(name)
            .and_then(|room| room.apply_page(fetch, Some(&page), live, try_complete));
        self.budget
            .charge_page(session, fetch.purpose, cost, applied.is_some());
        // Deliver the page, preceded by a warning if there is a gap.
        let Some((_, has_gap)) = applied else { return };
        if has_gap {
            self.effects.push(notify_gap(ctx, name, [session]));
        }
        if is_in_reply.get() {
            let bytes = page
                .messages
                .iter()
                .map(|(_, message)| message.body_len())
                .sum();
            return ctx
                .counters
                .record_delivered(1, page.messages.len() as u64, bytes);
        }
        let key = StreamKey::Room(name.clone());
        let epoch = page.upto.epoch;
        for (offset, message) in page.messages {
            if message.except() != Some(session.id()) {
                let bytes = message.body_len();
                let stored = StoredMessages::one(&key, Position { epoch, offset }, message);
                let is_queued = session.push_paced(Outgoing::Stored(Shared::new(stored)));
                ctx.counters
                    .record_delivered(u64::from(is_queued), 1, bytes);
            }
        }
    }

    // ---- Live messages --------------------------------------------------------------------------

    /// Posts stored messages to a room. Returns the outcome to report to the owner.
    pub fn handle_delivery(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        delivery: &Delivery,
    ) -> Outcome {
        let has_capacity = |(): &()| self.by_name.get(name).is_none_or(Room::has_capacity);
        let previous = match self.readers.handle_delivery(delivery, has_capacity) {
            Ok((_, previous)) => previous,
            Err(outcome) => return outcome,
        };
        let epoch = delivery.position.epoch;
        if previous.epoch != epoch
            && let Some(room) = self.by_name.get_mut(name)
        {
            room.handle_epoch_change(previous);
            self.note_unsettled(name);
        }
        if let Some(news) = &delivery.members {
            self.post_with_members(ctx, name, previous.offset, delivery, news);
        } else {
            self.post(ctx, name, |room| {
                for &(offset, ref message) in &delivery.messages {
                    if offset > previous.offset {
                        room.post_stored(message.clone(), Position { epoch, offset }, None);
                    }
                }
            });
        }
        Outcome::Done
    }

    /// Posts a transient message. Returns `false` if the room's queue is full.
    ///
    /// If the room has listeners, this takes `sender` and responds to it once they all have the
    /// message, which applies backpressure to the sender.
    pub(super) fn post_transient(
        &mut self,
        ctx: &Context<'_>,
        mut envelope: Envelope,
        sender: &mut Option<C>,
    ) -> bool {
        let StreamKey::Room(name) = &envelope.to.clone() else {
            return true;
        };
        let messages = envelope.messages();
        if self
            .by_name
            .get(name)
            .is_some_and(|room| !room.has_transient_capacity())
        {
            ctx.counters.room_messages_dropped.inc_by(messages);
            if let (None, Contents::Messages(dropped)) = (&sender, &envelope.payload) {
                self.effects.push(Effect::Dropped(dropped.clone()));
            }
            return false;
        }
        self.post(ctx, name, |room| {
            // Saves a lookup per listener in rooms without members.
            envelope.skips_members &= room.has_members();
            // Listeners that are catching up do not read the queue, so deliver to them directly.
            let mut distributor = Distributor::new(ctx, name);
            for session in room.behind(J::try_complete) {
                distributor.offer(&**session, &envelope, messages);
            }
            distributor.finish();
            let content = Content::Transient(envelope, messages);
            room.post(content, None, sender.take().map(Box::new));
        });
        true
    }

    /// Calls `post` to add entries to a room's queue, then runs the first fan-out turn.
    fn post(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        post: impl FnOnce(&mut LocalRoom<S, J, C>),
    ) {
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        let was_drained = room.is_drained();
        post(room);
        // If the queue was not empty, a turn is already scheduled.
        if was_drained {
            self.fan_out(ctx, name);
        }
    }

    /// Runs one fan-out turn, which delivers queued messages to some of the room's listeners.
    pub fn fan_out(&mut self, ctx: &Context<'_>, name: &RoomName) {
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        let mut distributor = Distributor::new(ctx, name);
        let behind = room.behind_count();
        let is_unfinished = room.fan_out(
            self.fan_out_work,
            |session| session.is_lagging(),
            |session, posted| distributor.deliver(&**session, posted),
            |sender| {
                self.effects
                    .push(Effect::Respond(*sender, Outcome::Done.into()));
            },
        );
        distributor.finish();
        if let lagging @ 1.. = room.behind_count() - behind {
            ctx.counters.slow_reader_catch_ups.inc_by(lagging as u64);
            self.unsettled.insert(name.clone());
        }
        if is_unfinished {
            self.effects.push(Effect::NextTurn(name.clone()));
        }
    }

    /// Delivers a member's queued messages ahead of its turn, unless it is lagging.
    fn flush_member(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) {
        if let Some(room) = self.by_name.get_mut(name)
            && !room.is_drained()
            && room
                .listener(id)
                .is_some_and(|session| !session.is_lagging())
        {
            let mut distributor = Distributor::new(ctx, name);
            room.flush(id, |session, posted| {
                distributor.deliver(&**session, posted);
            });
            distributor.finish();
        }
    }

    // ---- Member listeners -----------------------------------------------------------------------

    /// Starts a membership check if `hint` suggests that something has changed. `waiter` is
    /// notified once the session has the owner's response, or immediately if no check is needed.
    pub fn handle_hint(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        name: &RoomName,
        hint: Hint,
        waiter: Option<C>,
    ) {
        let id = session.id();
        let room = self.by_name.get(name);
        // `is_listed` means that the session is a member listener. `confirmed` is its grant, unless
        // that is in doubt.
        let is_listed = room.is_some_and(|room| room.not_before(id).is_some());
        let confirmed = room.and_then(|room| room.grant(id).filter(|_| !room.needs_check(id)));
        let status = session.member_status(name);
        let must_wait = match (hint.source, confirmed) {
            // An announcement added the room after the index was read.
            (HintSource::Index, _) if status.grant().is_some() => false,
            (HintSource::Index, _) => {
                self.start_check(ctx, session, name, hint, Some(MemberStatus::Unknown))
            }
            // The session has already applied this change or a later one.
            (HintSource::Change(Some(permissions), _), Some(grant))
                if grant.permissions == permissions =>
            {
                false
            }
            // The removal predates the current membership.
            (HintSource::Change(None, version), Some(grant)) if version < grant.since => false,
            // There is no member listener to remove.
            (HintSource::Change(None, _), None) if !is_listed => false,
            // Checking now would end the membership immediately, and the member would miss the
            // messages sent before its removal.
            (HintSource::Change(None, _), Some(_)) => {
                self.expected_removals
                    .push_back((ctx.now + REMOVAL_TIME, name.clone(), id));
                true
            }
            // Anything else needs a check. Choose the status that applies until the owner responds.
            (HintSource::Change(permissions, _), _) => {
                let interim_status = match (status, permissions) {
                    (MemberStatus::Member(_), Some(_)) | (MemberStatus::Unknown, _) => None,
                    (_, Some(Permissions::Read)) => Some(MemberStatus::Unknown),
                    _ => Some(MemberStatus::Changing),
                };
                self.start_check(ctx, session, name, hint, interim_status)
            }
        };
        match waiter {
            Some(waiter) if must_wait => {
                // This only bounds memory if the owner stays silent. The waiter has its own,
                // shorter deadline.
                let until = ctx.now + 2 * CHECK_TIME;
                self.awaiting_check
                    .entry((name.clone(), id))
                    .or_default()
                    .push((until, waiter));
            }
            Some(waiter) => self
                .effects
                .push(Effect::Respond(waiter, Outcome::Done.into())),
            None => {}
        }
    }

    /// Adds a session as a member listener and starts a check. Returns `false` if the session has
    /// already closed, or is closed now for exceeding the listener limit.
    fn start_check(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        name: &RoomName,
        hint: Hint,
        interim_status: Option<MemberStatus>,
    ) -> bool {
        let id = session.id();
        let is_new = self
            .by_name
            .get(name)
            .is_none_or(|room| room.not_before(id).is_none());
        if is_new && !self.member_listeners.admit(ctx, &**session, 1) {
            return false;
        }
        // Check and insert atomically, so that a session that closes later sees the membership and
        // removes this listener.
        let is_open = session.change_subscriptions(|all| {
            let is_open = !session.is_gone();
            if is_open {
                all.add_membership(name);
            }
            is_open
        });
        if !is_open {
            return false;
        }
        if is_new {
            self.member_listeners.add(&**session);
        }
        // Read the access rules only after adding the membership. Any later rule change will see it
        // and call `review_membership`.
        let terms = Terms {
            not_before: hint.not_before,
            is_muted: is_muted(ctx, &**session, name),
            found: if session.is_welcomed() && !hint.is_activation {
                Found::Later
            } else {
                Found::AtStart
            },
        };
        self.open(ctx, name)
            .add_member(id, Arc::clone(session), session.user(), terms);
        self.mark_in_doubt(ctx, name, id, interim_status);
        self.schedule_advance(name, Some(id));
        true
    }

    /// Re-evaluates a session's membership after the access rules or its claims have changed.
    pub fn review_membership(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) {
        if let Some(room) = self.by_name.get_mut(name) {
            room.mute(session.id(), is_muted(ctx, session, name));
        }
    }

    /// Removes a closing session's member listener from a room, if it has one.
    pub fn remove_member(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) {
        if self
            .by_name
            .get_mut(name)
            .is_some_and(|room| room.remove_member(session.id()))
        {
            self.member_listeners.remove(session);
        }
        self.close_if_empty(ctx, name);
        session.change_subscriptions(|all| all.remove_membership(name));
        self.notify_check_waiters(name, session.id());
    }

    fn notify_check_waiters(&mut self, name: &RoomName, id: SessionId) {
        let waiters = self.awaiting_check.swap_remove(&(name.clone(), id));
        let waiters = waiters.into_iter().flatten();
        self.effects
            .extend(waiters.map(|(_, to)| Effect::MembershipApplied(to)));
    }

    /// Checks a membership whose announced removal did not arrive in the room's deliveries in time.
    fn check_overdue_removal(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) {
        let session = self.by_name.get(name).and_then(|room| room.listener(id));
        if session.is_some_and(|session| session.member_status(name).grant().is_some())
            && self.awaiting_check.contains_key(&(name.clone(), id))
        {
            self.mark_in_doubt(ctx, name, id, Some(MemberStatus::Changing));
            self.schedule_advance(name, Some(id));
        }
    }

    /// Pauses a member until the owner responds to a check, which starts when the listener next
    /// advances. If `interim_status` is set, it becomes the session's status until then.
    fn mark_in_doubt(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        id: SessionId,
        interim_status: Option<MemberStatus>,
    ) {
        self.flush_member(ctx, name, id);
        let position = self.position(name);
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        room.mark_in_doubt(id, position);
        if let (Some(session), Some(status)) = (room.listener(id), interim_status)
            && room.needs_check(id)
        {
            session.change_subscriptions(|all| all.set_member_status(name, status, None));
        }
    }

    /// Posts a delivery's messages after offset `previous`, interleaved with its membership
    /// changes. The node's position advances step by step, because members are paused at that
    /// position.
    fn post_with_members(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        previous: Offset,
        delivery: &Delivery,
        news: &MemberDelta,
    ) {
        let Position {
            epoch,
            offset: last,
        } = delivery.position;
        let messages = delivery.messages.iter().zip(&news.versions);
        let mut messages = messages
            .filter(|((offset, _), _)| *offset > previous)
            .peekable();
        // Moves the node's position to `end`, and posts the remaining messages up to there.
        let mut post_until = |rooms: &mut Self, end: Offset| {
            if let Some(reader) = rooms.readers.get_mut(&delivery.key, LISTENERS) {
                reader.resume = Some(Resume::After(Position { epoch, offset: end }));
            }
            rooms.post(ctx, name, |room| {
                while let Some((&(offset, ref message), version)) =
                    messages.next_if(|((offset, _), _)| *offset <= end)
                {
                    room.post_stored(message.clone(), Position { epoch, offset }, Some(*version));
                }
            });
        };
        let is_read = |change: &MemberChange| matches!(change.kind, MemberChangeKind::Read(_));
        // Reads that no message separates go to the listeners in one event.
        let offsets = || delivery.messages.iter().map(|(offset, _)| *offset);
        let are_combined = |one: &MemberChange, next: &MemberChange| {
            news.is_for_all
                && is_read(one)
                && is_read(next)
                && (one.offset == next.offset
                    || !offsets().any(|offset| (one.offset..next.offset).contains(&offset)))
        };
        let known = news.changes.partition_point(|it| it.offset <= previous);
        for changes in news.changes[known..].chunk_by(are_combined) {
            let change = &changes[changes.len() - 1];
            // A `RemovedLater` warning applies before the message at the same offset.
            let end = if change.kind == MemberChangeKind::RemovedLater {
                change.offset - 1
            } else {
                change.offset
            };
            post_until(self, end.min(last));
            if is_read(change) {
                self.apply_reads(ctx, name, epoch, changes, news.is_for_all);
            } else {
                self.apply_change(ctx, name, change, news.is_for_all);
            }
        }
        post_until(self, last);
    }

    /// Reports new read positions to their own users, and to all listeners if `is_for_all`.
    fn apply_reads(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        epoch: EpochId,
        changes: &[MemberChange],
        is_for_all: bool,
    ) {
        let reads = changes.iter().filter_map(|change| match change.kind {
            MemberChangeKind::Read(offset) => {
                Some((change.user.clone(), Position { epoch, offset }))
            }
            _ => None,
        });
        let reads: Vec<_> = reads.collect();
        let event = |reads| {
            let room = name.clone();
            Shared::new(Event::Read { room, reads })
        };
        for read @ (user, _) in &reads {
            let Some(room) = self.by_name.get(name) else {
                return;
            };
            // The room's queue does not reach a member who is in doubt.
            let own = room.sessions_of(user).iter().copied();
            let own = own.filter(|id| !is_for_all || room.needs_check(*id));
            let own = own.filter_map(|id| room.grant(id).and(room.listener(id)).cloned());
            for session in own.collect::<Vec<_>>() {
                self.flush_member(ctx, name, session.id());
                session.offer_event(event(vec![read.clone()]));
            }
        }
        if is_for_all {
            self.post_event(ctx, name, event(reads));
        }
    }

    /// Posts an event about a room's members or data.
    fn post_event(&mut self, ctx: &Context<'_>, name: &RoomName, event: Shared<Event>) {
        self.post(ctx, name, |room| {
            let distributor = Distributor::new(ctx, name);
            for session in room.behind(J::try_complete) {
                distributor.offer_member_event(&**session, &event);
            }
            room.post(Content::Event(event), None, None);
        });
    }

    /// Applies one membership change, and broadcasts it to the listeners if `is_for_all`. Room data
    /// always goes to all members, while a member's settings go only to that user.
    fn apply_change(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        change: &MemberChange,
        is_for_all: bool,
    ) {
        let Some(room) = self.by_name.get(name) else {
            return;
        };
        if change.kind == MemberChangeKind::Removed {
            let removed = Effect::MemberRemoved(change.user.clone(), name.clone());
            self.effects.push(removed);
        }
        // Find the listeners that need individual handling. These are the user's own sessions,
        // except that room data concerns every listener with a pending check.
        let (affected, is_for_all): (Vec<_>, _) = match change.kind {
            MemberChangeKind::Row(_) => (
                room.waiting().filter(|id| room.needs_check(*id)).collect(),
                true,
            ),
            MemberChangeKind::Prefs(_) => (room.sessions_of(&change.user).to_vec(), false),
            _ => (room.sessions_of(&change.user).to_vec(), is_for_all),
        };
        if affected.is_empty() && !is_for_all {
            return;
        }
        let event = event_for_change(name, change).map(Shared::new);
        for id in affected {
            let room = &self.by_name[name];
            match (&change.kind, &event, room.listener(id).cloned()) {
                // A session in doubt receives its data from the check. The last arm restarts that
                // check, since its response could otherwise predate this change.
                (MemberChangeKind::Prefs(_), Some(event), Some(session))
                    if !room.needs_check(id) =>
                {
                    session.offer_event(event.clone());
                }
                (MemberChangeKind::Data, _, Some(session)) => {
                    if room.grant(id).is_some() {
                        notify_membership(&*session, name, true);
                    }
                }
                // A check has already reported this addition. The session would have seen any
                // removal in between.
                (MemberChangeKind::Added, ..) if room.is_confirmed(id) => {}
                // For anything else, pause the listener and let a new check decide.
                (kind, ..) => {
                    let ends = matches!(
                        kind,
                        MemberChangeKind::Removed | MemberChangeKind::RemovedLater
                    );
                    self.mark_in_doubt(ctx, name, id, ends.then_some(MemberStatus::Changing));
                    self.schedule_advance(name, Some(id));
                }
            }
        }
        // The user's own sessions are skipped, because the check notifies them.
        if is_for_all && let Some(event) = event {
            self.post_event(ctx, name, event);
        }
    }

    /// Handles the response to a check, or `None` if it failed. Returns whether the result was
    /// applied.
    fn handle_check(
        &mut self,
        ctx: &Context<'_>,
        session: &Arc<S>,
        name: &RoomName,
        fetch: &Fetch,
        member_check: Option<MemberCheck>,
    ) -> bool {
        let is_welcomed = session.is_welcomed();
        let has_independent_access = session.has_independent_access(name);
        let Some(room) = self.by_name.get_mut(name) else {
            return false;
        };
        // Update the listener, and then the session's own record of the membership.
        let before = room.grant(fetch.session);
        let Some(result) = room.apply_check(
            fetch,
            member_check.clone(),
            is_welcomed,
            has_independent_access,
        ) else {
            return false;
        };
        self.record_check(&**session, name, &result);
        // Tell the client what changed, starting with the end of its previous membership.
        if result.has_ended {
            if is_welcomed {
                notify_membership(&**session, name, false);
            }
            self.end_member_subscription(ctx, &**session, name);
            self.effects
                .push(Effect::MembershipEnded(Arc::clone(session), name.clone()));
        }
        if result.has_missed_events && is_welcomed {
            session.offer_event(Shared::new(Event::EventsDropped));
        }
        let grants = before.zip(result.grant);
        let permissions_changed =
            grants.is_some_and(|(before, after)| before.permissions != after.permissions);
        if result.notice.is_some() || (is_welcomed && permissions_changed) {
            notify_membership(&**session, name, true);
        }
        let (start, has_gap) = match member_check {
            Some(MemberCheck::Member {
                start,
                has_gap,
                changed,
                ..
            }) => {
                let removed = changed.removed.iter().cloned();
                self.effects
                    .extend(removed.map(|user| Effect::MemberRemoved(user, name.clone())));
                // A client that is only now learning of the membership will request its room list
                // instead.
                if is_welcomed && result.notice.is_none() {
                    notify_data(&**session, name, changed);
                }
                (Some(start), has_gap)
            }
            _ => (None, false),
        };
        // A subscription-only protocol cannot report a gap before the subscription has started.
        if has_gap && is_welcomed && result.start.is_some() && !session.needs().needs_subscriptions
        {
            self.effects.push(notify_gap(ctx, name, [&**session]));
        }
        // Finally, end or start the subscription that depends on the membership.
        if result.grant.is_none() {
            // The membership that authorized a `join` may have ended before this listener was
            // added.
            self.end_member_subscription(ctx, &**session, name);
        } else if session.offer_membership(name, result.has_ended) {
            self.effects.push(Effect::Subscribe(NewConversation {
                session: Arc::clone(session),
                room: name.clone(),
                start,
                is_new_member: result.notice == Some(Notice::Added),
            }));
        }
        self.notify_check_waiters(name, fetch.session);
        self.close_if_empty(ctx, name);
        true
    }

    /// Stores a check's result as the session's member status, which determines its permissions.
    fn record_check(&self, session: &S, name: &RoomName, result: &CheckResult) {
        if result.is_removed {
            self.member_listeners.remove(session);
            session.change_subscriptions(|all| all.remove_membership(name));
        } else {
            let status = result
                .grant
                .map_or(MemberStatus::NoMember, MemberStatus::Member);
            session.change_subscriptions(|all| all.set_member_status(name, status, result.start));
        }
    }

    /// Ends a subscription that depended on a membership, and notifies the client as for any other
    /// revoked permission.
    fn end_member_subscription(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) {
        if !(session.has_joined_as_member(name) && session.leave(name)) {
            return;
        }
        self.end_subscription(ctx, name, session.id(), PresenceState::Left);
        let left = Event::Member {
            room: name.clone(),
            user: session.user().clone(),
            joined: false,
        };
        let error = Event::RoomError {
            room: name.clone(),
            rejection: not_a_member(name),
        };
        session.push(left.into());
        session.push(error.into());
    }
}

/// Returns whether a membership should deliver no messages to a session. Either an access rule
/// closes the room to everyone, or the session's protocol supports only subscriptions and it is
/// [given one](Effect::Subscribe) instead.
fn is_muted(ctx: &Context<'_>, session: &impl SessionHandle, room: &RoomName) -> bool {
    let claims = session.claims();
    let subject = Subject::new(session.user(), claims.as_deref());
    session.needs().needs_subscriptions || ctx.access.load().is_closed(&subject, room)
}

/// Notifies listeners that messages may be missing from a room. Returns the effect that logs the
/// gap.
fn notify_gap<'a, S: SessionHandle, C>(
    ctx: &Context<'_>,
    room: &RoomName,
    listeners: impl IntoIterator<Item = &'a S>,
) -> Effect<S, C> {
    let message = format!("messages of the room {room} may be missing");
    let error = Outgoing::from(Event::RoomError {
        room: room.clone(),
        rejection: Rejection::new(ErrorCode::Unknown, message),
    });
    for session in listeners {
        session.push(error.clone());
    }
    ctx.counters.room_gaps.inc();
    Effect::Gap(room.clone())
}

/// Notifies a client of a change to its own membership. The event is droppable, because a backend's
/// actions must not disconnect a slow client.
fn notify_membership(session: &impl SessionHandle, room: &RoomName, is_member: bool) {
    session.offer_event(Shared::new(Event::Membership {
        room: room.clone(),
        user: session.user().clone(),
        is_member,
        start: session.member_start(room).filter(|_| is_member),
    }));
}

/// Sends a client the room data and settings that have changed since its session started.
fn notify_data(session: &impl SessionHandle, name: &RoomName, changed: ChangedData) {
    let room = || name.clone();
    let data = changed
        .room
        .map(|data| Event::RoomData { room: room(), data });
    let prefs = changed.prefs.map(|prefs| Event::Prefs {
        room: room(),
        prefs,
    });
    for event in data.into_iter().chain(prefs) {
        session.offer_event(Shared::new(event));
    }
}

/// Converts a membership change into the event for listeners, if there is one. New permissions are
/// reported only to the affected user, by the check.
fn event_for_change(room: &RoomName, change: &MemberChange) -> Option<Event> {
    let room = room.clone();
    let user = change.user.clone();
    let is_member = match change.kind.clone() {
        MemberChangeKind::Added | MemberChangeKind::Data => true,
        MemberChangeKind::Prefs(prefs) => return Some(Event::Prefs { room, prefs }),
        MemberChangeKind::Row(row) => {
            return room_data::in_row(&row).map(|data| Event::RoomData { room, data });
        }
        MemberChangeKind::Removed => false,
        MemberChangeKind::Permissions
        | MemberChangeKind::RemovedLater
        | MemberChangeKind::Read(_) => return None,
    };
    Some(Event::Membership {
        room,
        user,
        is_member,
        start: None,
    })
}
