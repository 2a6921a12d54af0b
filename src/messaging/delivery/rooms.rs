//! The rooms that have listeners on this node. The node is one reader of each, so a message crosses the link once.
//!
//! [`super::room`] has the states of a listener. This file drives them: it registers at the owners, fetches pages, checks
//! memberships, and gives messages to the listeners in turns, so that a large room does not hold up others.
//!
//! A change of a membership pauses the member's sessions before any later message is posted. So no message after a removal
//! reaches them, however late the node learns of it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Outcome, Rejection};
use ringpost_base::id::{Generation, NodeId, RoomName, SessionId, StreamKey, UserId};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::{EpochId, Offset, Permissions, Position, Resume, StreamHistory};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Outgoing, Shared, StoredMessages, TransientMessages};
use ringpost_protocol::link::{
    Answer, ChangedData, Contents, Delivery, Envelope, MemberCheck, MemberEvent, MemberNews,
    PageReader, PresenceState, Question, Request, UpdateKind,
};

use super::catch_up::{CatchUpBudget, Permission};
use super::fan_out::Giver;
use super::member_listeners::MemberListeners;
use super::member_sessions::{CHECK_TIME, Hint, HintSource};
use super::pages::no_member;
use super::readers::{Accepted, Reader, Readers, SentRegistration, tell_position};
use super::room::members::{Checked, News, Terms};
use super::room::{Content, Fetch, Found, Purpose, Room};
use crate::auth::access::Subject;
use crate::limits::work;
use crate::subsystem::{
    Context, Effects, MemberStatus, PeerRequest, Recovery, Response, SessionHandle,
};

/// Id of the reader that all listeners of a room share. Session ids are smaller.
pub const LISTENERS: SessionId = SessionId(u64::MAX);
/// Time in which a removal is expected with the messages of its room, so that the member still gets those before it.
const REMOVAL_TIME: Duration = Duration::from_millis(500);

/// One room of a `join`. The client gets one answer when all rooms of its request have an outcome. If a ticket is dropped
/// without one, that is `unknown`.
pub trait JoinTicket: Debug + Sized {
    /// Takes over an earlier `join` of the same session and room. Both get one outcome.
    fn take_over(&mut self, earlier: Self);
    /// Records the outcome of the room, if there is one. Returns whether the `join` is answered.
    fn let_in(&self, outcome: Option<Start>) -> bool;
    /// Gives the room an error as its outcome.
    fn reject(self, rejection: Rejection);
    /// Fails a `join` that is late or `is_hopeless`, and returns whether it has. The session is out of the room then.
    fn give_up(&self, now: Duration, is_hopeless: bool) -> bool;
    /// Returns whether this is the join of the token's rooms, before whose answer nothing is written to the client.
    fn is_claimed(&self) -> bool;
    /// Puts the messages of a page into the answer, if that has a place for them. Returns whether it has.
    fn add_missed(&self, page: &StreamHistory) -> bool;
}

/// A room with its listeners. The senders of transient messages are boxed, because most entries of a queue have none.
pub(crate) type LocalRoom<S, J, C> = Room<Arc<S>, J, Box<C>>;

/// The rooms of one shard that have listeners on this node.
#[derive(Debug)]
pub struct Rooms<S, J, C> {
    by_name: Map<RoomName, LocalRoom<S, J, C>>,
    /// One for each room.
    readers: Readers<()>,
    /// Rooms with listeners that are not live. Each tick tries to advance these.
    unsettled: Set<RoomName>,
    /// Listeners that may be able to go on now. One advances only when all effects are carried out, so that each page is charged
    /// before the next one is allowed.
    to_advance: Effects<(RoomName, SessionId)>,
    /// Those who wait for the next check of a listener's membership, each with the time at which it has given up.
    awaiting_check: Map<(RoomName, SessionId), Vec<(Duration, C)>>,
    /// Memberships whose removal was announced, and is expected with the messages of the room until some time.
    expected_removals: VecDeque<(Duration, RoomName, SessionId)>,
    /// Maximum work of one turn of fan-out.
    fan_out_work: usize,
    budget: Arc<CatchUpBudget>,
    member_listeners: Arc<MemberListeners>,
    effects: Effects<Effect<S, C>>,
}

/// What the rooms want from others.
#[derive(Debug)]
pub enum Effect<S, C> {
    Request(PeerRequest<Awaited<S>>),
    /// Answer a question from the copy that this node serves. Unlike a request, it does not wait for the replicas to confirm
    /// the owner: the listeners get their new messages from the same copy.
    Read(Question, Awaited<S>),
    Answer(C, Response),
    /// A session has a changed membership now. Tell the one who waits for that, but only after the earlier effects are carried
    /// out: the backend's call returns then, and its next message must find the session subscribed, or without its rights.
    MembershipApplied(C),
    /// A session has ended its subscription.
    Left(RoomName, SessionId, PresenceState),
    /// The followers of a room may have missed joins and leaves, because it has a new owner.
    NewOwner(RoomName),
    /// Call [`Rooms::fan_out`] again after others have had their turn.
    NextTurn(RoomName),
    /// Let a session wait for the node's [`CatchUpBudget`].
    AwaitsBudget(Arc<S>),
    /// Another node has sent a page, so the session's other rooms and other sessions may fetch theirs.
    PageArrived(Arc<S>),
    /// Join a room for a session whose protocol knows only subscriptions.
    Subscribe(NewConversation<S>),
    /// End the rights that a session had by a membership: its own, or that of a member whose presence it watches.
    MembershipEnded(Arc<S>, RoomName),
    /// Listeners were told that messages may be missing.
    Gap(RoomName),
    /// A full room has dropped messages whose sender wants no receipt.
    Dropped(Shared<TransientMessages>),
}

/// A request of a room without a response yet.
#[derive(Debug)]
pub enum Awaited<S> {
    Registration(SentRegistration),
    Fetch(Box<SentFetch<S>>),
}

/// A request for the messages that a listener has missed, or for its membership.
#[derive(Debug)]
pub struct SentFetch<S> {
    room: RoomName,
    session: Arc<S>,
    fetch: Fetch,
    /// The work that is charged until the page has arrived.
    charged: u32,
    is_owner_here: bool,
}

/// A membership for which an open session needs a subscription.
#[derive(Debug)]
pub struct NewConversation<S> {
    pub session: Arc<S>,
    pub room: RoomName,
    /// The position before the first message for the session, if the owner has named one.
    pub start: Option<Position>,
    /// The membership has begun while the session was open.
    pub has_begun: bool,
}

impl<S: SessionHandle, J: JoinTicket, C> Rooms<S, J, C> {
    /// Creates the rooms of a node in this generation.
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

    pub fn resume(&mut self, ctx: &Context<'_>, awaited: Awaited<S>, response: Response) {
        match awaited {
            Awaited::Registration(sent) => {
                if let Some(accepted) = self.readers.answered(ctx, &sent, &response)
                    && let StreamKey::Room(name) = &sent.key
                {
                    self.registered(ctx, name, accepted);
                    self.settle(name, None);
                }
            }
            Awaited::Fetch(sent) => self.fetched(ctx, *sent, response.answer),
        }
    }

    /// Repeats what has failed, and gives up the joins that are late. `has_news` if partitions may have got an owner.
    pub fn tick(&mut self, ctx: &Context<'_>, has_news: bool) {
        let mut due = self.readers.take_due(ctx, has_news);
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
            self.doubt_if_still_member(ctx, &name, id);
        }
        self.awaiting_check.retain(|_, waiters| {
            let late = waiters.extract_if(.., |(until, _)| *until <= ctx.now);
            self.effects
                .extend(late.map(|(_, to)| Effect::Answer(to, Outcome::Unknown.into())));
            !waiters.is_empty()
        });
    }

    /// Gives up the joins that are late, and lets all other listeners that are not live try again. It follows [`Self::tick`]
    /// when the effects of that are carried out.
    pub fn retry_listeners(&mut self, ctx: &Context<'_>) {
        for name in std::mem::take(&mut self.unsettled) {
            let is_waiting = self.reader(&name).is_some_and(Reader::is_waiting);
            let give_up =
                |ticket: &J, needs_past| ticket.give_up(ctx.now, is_waiting && needs_past);
            let late = self.by_name.get(&name).map(|room| room.late(give_up));
            for session in late.into_iter().flatten() {
                self.end_subscription(ctx, &name, session.id(), PresenceState::Gone);
            }
            // The other listeners of a room that waits go on with the next answer to its registration.
            if !is_waiting {
                self.settle(&name, None);
            } else if self
                .by_name
                .get_mut(&name)
                .is_some_and(|room| room.let_in_without_past(J::let_in))
            {
                self.note_unsettled(&name);
            }
        }
    }

    /// Returns true if the next tick has nothing urgent to do.
    pub fn is_idle(&self) -> bool {
        self.unsettled.is_empty() && self.expected_removals.is_empty()
    }

    pub fn get(&self, name: &RoomName) -> Option<&LocalRoom<S, J, C>> {
        self.by_name.get(name)
    }

    pub fn all(&self) -> impl Iterator<Item = (&RoomName, &LocalRoom<S, J, C>)> {
        self.by_name.iter()
    }

    // ---- the node as a reader of each room ------------------------------------------------------

    /// Registers at the new owners of rooms.
    pub fn follow_owners(&mut self, ctx: &Context<'_>) {
        for (key, _) in self.readers.with_new_owner(ctx) {
            self.register(ctx, &key);
        }
    }

    /// Registers again at a peer, which may have forgotten this node.
    pub fn start_over_at(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (key, _) in self.readers.registered_at(peer) {
            self.register(ctx, &key);
        }
    }

    /// Returns a room. If it is new, the node registers at its owner.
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
            // The senders of queued messages still need their receipts.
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
                requests.map(|request| Effect::Request(request.map(Awaited::Registration))),
            );
        }
    }

    /// Lets the listeners of a room go on from the owner's answer to a registration.
    fn registered(&mut self, ctx: &Context<'_>, name: &RoomName, accepted: Accepted) {
        let (Some((position, recovered)), Some(room)) =
            (accepted.start, self.by_name.get_mut(name))
        else {
            return;
        };
        let before = accepted.asked.and_then(Resume::position);
        let moved_from = before.filter(|before| before.epoch != position.epoch);
        if let Some(from) = moved_from {
            room.node_moved(from);
        }
        // Listeners that are live before this node has a position have joined while the room waited. Others may have stored
        // messages since then, and nobody can tell which.
        let has_late_start = before.is_none() && {
            // The last room of a list may have ended a `join` since this room was looked at.
            room.let_in_without_past(|ticket, _| ticket.let_in(None));
            room.live().next().is_some()
        };
        let live = room.live().map(Arc::as_ref);
        if recovered == Some(false) || has_late_start {
            self.effects.push(tell_of_gap(ctx, name, live));
        } else if room.is_quiet() {
            tell_position(ctx, &StreamKey::Room(name.clone()), position, live);
        } else {
            drop(live);
            // Followers learn of a new owner from their position, but messages still wait before it.
            self.effects
                .extend(moved_from.map(|_| Effect::NewOwner(name.clone())));
        }
        if accepted.checks_members {
            room.doubt_all(Some(position));
        }
    }

    fn reader(&self, name: &RoomName) -> Option<&Reader<()>> {
        self.readers.get(&StreamKey::Room(name.clone()), LISTENERS)
    }

    /// Returns the position up to which the node has posted the messages of a room, also while it registers again.
    fn position(&self, name: &RoomName) -> Option<Position> {
        self.reader(name)?.resume?.position()
    }

    /// Like [`Self::position`], if the owner knows it and sends what follows.
    fn live_position(&self, name: &RoomName) -> Option<Position> {
        let reader = self.reader(name).filter(|reader| reader.is_registered())?;
        reader.resume?.position()
    }

    // ---- joining and leaving --------------------------------------------------------------------

    /// Returns the ticket if a session may still join a room, as it was allowed to a moment ago. If not, the ticket has an error.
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
            ticket.reject(no_member(name));
            return None;
        }
        Some(ticket)
    }

    /// Makes a session a subscriber of a room, from the position `since` or from now on. The ticket gets its outcome after
    /// [`Self::mark_reported`].
    pub fn join(
        &mut self,
        ctx: &Context<'_>,
        (session, name): (&Arc<S>, &RoomName),
        since: Option<Resume>,
        mut ticket: J,
    ) {
        let id = session.id();
        self.flush_member(ctx, name, id);
        let position = self.position(name);
        let room = self.open(ctx, name);
        room.pause(id, position);
        room.join(
            (id, Arc::clone(session), session.user()),
            since,
            |earlier| {
                if let Some(earlier) = earlier {
                    ticket.take_over(earlier);
                }
                ticket
            },
        );
        // Only this session: the others wait for something else, and there may be many.
        self.settle(name, Some(id));
    }

    /// Records that the owner of a room knows `one` subscriber, or else all of them.
    pub fn mark_reported(&mut self, name: &RoomName, one: Option<SessionId>) {
        if let Some(room) = self.by_name.get_mut(name) {
            room.mark_reported(one);
            self.settle(name, one);
        }
    }

    /// Ends the subscription of a session that has left a room or has ended, unless it has joined again by now.
    pub fn leave(
        &mut self,
        ctx: &Context<'_>,
        session: &S,
        name: &RoomName,
        standing: PresenceState,
    ) {
        if !session.is_in(name) {
            self.end_subscription(ctx, name, session.id(), standing);
        }
    }

    /// Ends a subscription. The session of a member goes on listening.
    fn end_subscription(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        id: SessionId,
        standing: PresenceState,
    ) {
        if self
            .by_name
            .get_mut(name)
            .is_some_and(|room| room.leave(id))
        {
            self.effects.push(Effect::Left(name.clone(), id, standing));
        }
        self.note_unsettled(name);
        self.close_if_empty(ctx, name);
    }

    /// Tells the subscribers of a room that another user has joined it or has left, unless they see clients instead.
    pub fn tell_of_user(&self, ctx: &Context<'_>, name: RoomName, user: &UserId, joined: bool) {
        let Some(room) = self.by_name.get(&name) else {
            return;
        };
        let event = Shared::new(Event::Member {
            room: name,
            user: user.clone(),
            joined,
        });
        for session in room.joined(J::let_in) {
            if !session.needs().sees_clients && session.user() != user {
                session.offer_event(event.clone());
            }
        }
        ctx.counters.announcements.inc();
    }

    // ---- catching up ----------------------------------------------------------------------------

    /// Gives a room the turn that it has waited for in a session. Returns whether the session's next room may follow.
    pub fn take_turn(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) -> bool {
        let goes_on = self.advance(ctx, name, session.id());
        if goes_on {
            // The room may need no page any more.
            session.change_subscriptions(|all| all.give_up_turn(name));
        }
        goes_on
    }

    /// Lets `one` listener, or all that are not live, advance before this call's effects end.
    fn settle(&mut self, name: &RoomName, one: Option<SessionId>) {
        if let Some(id) = one {
            self.to_advance.push((name.clone(), id));
        } else if let Some(room) = self.by_name.get(name) {
            self.to_advance
                .extend(room.waiting().map(|id| (name.clone(), id)));
        }
    }

    /// Lets the next tick look at a room, if it has listeners that are not live.
    fn note_unsettled(&mut self, name: &RoomName) {
        if self
            .by_name
            .get_mut(name)
            .is_some_and(|room| !room.are_all_live())
        {
            self.unsettled.insert(name.clone());
        }
    }

    /// Lets a listener in, or asks for what it needs next. Returns false if it needs a page and may not fetch one now.
    fn advance(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) -> bool {
        let mut permission = Permission::Granted;
        // Listeners can join only after this node has registered.
        if let (Some(live), Some(room)) = (self.live_position(name), self.by_name.get_mut(name)) {
            let is_claimed = room.join_of(id).is_some_and(J::is_claimed);
            let may_fetch = |session: &Arc<S>, purpose| {
                permission = self
                    .budget
                    .ask(ctx.now, (&**session, name), purpose, is_claimed);
                if permission == Permission::Queue {
                    self.effects.push(Effect::AwaitsBudget(Arc::clone(session)));
                }
                permission == Permission::Granted
            };
            if let Some(fetch) = room.advance(id, live, may_fetch, J::let_in) {
                self.fetch(ctx, name, fetch);
            }
        }
        self.note_unsettled(name);
        permission == Permission::Granted
    }

    fn fetch(&mut self, ctx: &Context<'_>, name: &RoomName, fetch: Fetch) {
        let room = &self.by_name[name];
        let session = room
            .listener(fetch.session)
            .expect("only a listener fetches");
        let (key, user) = (StreamKey::Room(name.clone()), session.user().clone());
        let owner = ctx.owner_of(&key);
        let question = if fetch.purpose == Purpose::Check {
            Question::Membership {
                room: name.clone(),
                user,
                not_before: room.not_before(fetch.session).unwrap_or_default(),
            }
        } else {
            let grant = room.grant(fetch.session);
            Question::History {
                key,
                at: fetch.from.position(),
                latest: 0,
                reads_archive: false,
                around: None,
                reader: Some(Box::new(PageReader { user, grant })),
            }
        };
        let awaited = Awaited::Fetch(Box::new(SentFetch {
            room: name.clone(),
            session: Arc::clone(session),
            fetch,
            charged: self.budget.begin_fetch(&**session, fetch.purpose),
            is_owner_here: owner == ctx.me(),
        }));
        self.effects.push(if owner == ctx.me() {
            Effect::Read(question, awaited)
        } else {
            Effect::Request(PeerRequest::new(
                ctx,
                owner,
                Request::Ask(question),
                Some(awaited),
            ))
        });
    }

    /// Takes the answer to a fetch, which is [`Answer::None`] after a failure. A failed fetch is repeated on the next tick.
    fn fetched(&mut self, ctx: &Context<'_>, sent: SentFetch<S>, mut answer: Answer) {
        let (name, session, fetch) = (&sent.room, &sent.session, &sent.fetch);
        self.budget
            .end_fetch(&**session, fetch.purpose, sent.charged);
        // Many pages may be under way. Those that find the outbox full are fetched again.
        let join = || self.by_name.get(name)?.join_of(fetch.session);
        if let Answer::History(unused) = &answer
            && session.is_lagging()
            && !join().is_some_and(J::is_claimed)
        {
            self.budget
                .charge_page(&**session, fetch.purpose, work::of_history(unused), false);
            answer = Answer::None;
        }
        let has_page = matches!(answer, Answer::History(_));
        let goes_on = match (fetch.purpose, answer) {
            (Purpose::Check, Answer::Membership(check)) => {
                self.take_check(ctx, (session, name), fetch, Some(*check))
            }
            (Purpose::Check, _) => self.take_check(ctx, (session, name), fetch, None),
            // The membership has changed, and the delivery that says so has not arrived yet.
            (_, Answer::Membership(check)) => {
                if self
                    .by_name
                    .get(name)
                    .is_some_and(|room| room.awaits(fetch))
                {
                    let meanwhile =
                        (*check == MemberCheck::Removed).then_some(MemberStatus::Changing);
                    self.doubt(ctx, name, fetch.session, meanwhile);
                }
                true
            }
            (_, Answer::History(page)) => {
                self.take_page(ctx, (session, name), fetch, *page);
                true
            }
            _ => {
                if let Some(room) = self.by_name.get_mut(name) {
                    room.fetched(fetch, None, None, J::let_in);
                }
                false
            }
        };
        if goes_on {
            self.settle(name, Some(fetch.session));
        }
        // A page of this node was charged and paid within one call, so nobody has waited for it.
        if has_page && !sent.is_owner_here {
            self.effects.push(Effect::PageArrived(sent.session));
        }
    }

    fn take_page(
        &mut self,
        ctx: &Context<'_>,
        (session, name): (&S, &RoomName),
        fetch: &Fetch,
        mut page: StreamHistory,
    ) {
        let cost = work::of_history(&page);
        let is_recovery =
            fetch.purpose == Purpose::Join && session.needs().recovery == Recovery::AllOrNothing;
        if is_recovery && !page.recovered {
            page = page.skipped(fetch.live);
        }
        // Such a client expects what it has missed in the answer.
        let is_in_answer = Cell::new(false);
        let let_in = |ticket: &J, outcome: Option<Start>| {
            if is_recovery && outcome.is_some() {
                is_in_answer.set(ticket.add_missed(&page));
            }
            ticket.let_in(outcome)
        };
        let live = self.live_position(name);
        let taken = self
            .by_name
            .get_mut(name)
            .and_then(|room| room.fetched(fetch, Some(&page), live, let_in));
        self.budget
            .charge_page(session, fetch.purpose, cost, taken.is_some());
        let Some((_, has_gap)) = taken else { return };
        if has_gap {
            self.effects.push(tell_of_gap(ctx, name, [session]));
        }
        if is_in_answer.get() {
            let bytes = page
                .messages
                .iter()
                .map(|(_, message)| message.body_len())
                .sum();
            return ctx.counters.handed(1, page.messages.len() as u64, bytes);
        }
        let (key, epoch) = (StreamKey::Room(name.clone()), page.upto.epoch);
        for (offset, message) in page.messages {
            if !session.is_muted(&key, message.from(), message.id()) {
                let bytes = message.body_len();
                let stored = StoredMessages::one(&key, Position { epoch, offset }, message);
                let is_taken = session.push_paced(Outgoing::Stored(Shared::new(stored)));
                ctx.counters.handed(u64::from(is_taken), 1, bytes);
            }
        }
    }

    // ---- new messages ---------------------------------------------------------------------------

    /// Posts stored messages to a room. Returns the outcome for the owner.
    pub fn take_delivery(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        delivery: &Delivery,
    ) -> Outcome {
        let has_space = |(): &()| self.by_name.get(name).is_none_or(Room::takes_more);
        let had = match self.readers.take_delivery(delivery, has_space) {
            Ok((_, had)) => had,
            Err(outcome) => return outcome,
        };
        let epoch = delivery.position.epoch;
        if let Some(room) = self.by_name.get_mut(name).filter(|_| had.epoch != epoch) {
            room.node_moved(had);
            self.note_unsettled(name);
        }
        if let Some(news) = &delivery.members {
            self.post_with_members(ctx, (name, had.offset), delivery, news);
        } else {
            self.post(ctx, name, |room| {
                for &(offset, ref message) in &delivery.messages {
                    if offset > had.offset {
                        room.post_stored(message.clone(), Position { epoch, offset }, None);
                    }
                }
            });
        }
        Outcome::Done
    }

    /// Posts a transient message, and returns false if the room is full. A room with listeners takes the `sender`, and answers it
    /// when all of them have the message. So it cannot send faster than they receive.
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
            .is_some_and(|room| !room.takes_more_transient())
        {
            ctx.counters.room_messages_dropped.inc_by(messages);
            if let (None, Contents::Messages(dropped)) = (&sender, &envelope.payload) {
                self.effects.push(Effect::Dropped(dropped.clone()));
            }
            return false;
        }
        self.post(ctx, name, |room| {
            // Spares plain rooms a lookup for each listener.
            envelope.skips_members &= room.has_members();
            // Listeners that still catch up get nothing from the queue.
            let mut giver = Giver::new(ctx, name);
            for session in room.behind(J::let_in) {
                giver.offer(&**session, &envelope, messages);
            }
            giver.finish();
            let content = Content::Transient(envelope, messages);
            room.post(content, None, sender.take().map(Box::new));
        });
        true
    }

    /// Lets `post` add entries to the queue of a room, and sends them to as many listeners as one turn allows.
    fn post(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        post: impl FnOnce(&mut LocalRoom<S, J, C>),
    ) {
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        let was_quiet = room.is_quiet();
        post(room);
        // A room that already had messages to send has its next turn scheduled.
        if was_quiet {
            self.fan_out(ctx, name);
        }
    }

    /// Runs one turn of a room: gives queued messages to some listeners.
    pub fn fan_out(&mut self, ctx: &Context<'_>, name: &RoomName) {
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        let (mut giver, behind) = (Giver::new(ctx, name), room.behind_count());
        let is_unfinished = room.fan_out(
            self.fan_out_work,
            |session| session.is_lagging(),
            |session, posted| giver.give(&**session, posted),
            |sender| {
                self.effects
                    .push(Effect::Answer(*sender, Outcome::Done.into()));
            },
        );
        giver.finish();
        if let lagging @ 1.. = room.behind_count() - behind {
            ctx.counters.slow_reader_catch_ups.inc_by(lagging as u64);
            self.unsettled.insert(name.clone());
        }
        if is_unfinished {
            self.effects.push(Effect::NextTurn(name.clone()));
        }
    }

    /// Gives a member what is queued for it, out of turn, unless it reads too slowly.
    fn flush_member(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) {
        let room = self.by_name.get_mut(name).filter(|room| !room.is_quiet());
        if let Some(room) = room.filter(|room| {
            room.listener(id)
                .is_some_and(|session| !session.is_lagging())
        }) {
            let mut giver = Giver::new(ctx, name);
            room.flush(id, |session, posted| giver.give(&**session, posted));
            giver.finish();
        }
    }

    // ---- the sessions of members ----------------------------------------------------------------

    /// Asks the owner of a room for the membership of a session's user, if a hint suggests something new. `waiter` is answered
    /// when the session has the owner's word, or at once.
    pub fn take_hint(
        &mut self,
        ctx: &Context<'_>,
        (session, name): (&Arc<S>, &RoomName),
        hint: Hint,
        waiter: Option<C>,
    ) {
        let (id, room) = (session.id(), self.by_name.get(name));
        let is_listed = room.is_some_and(|room| room.not_before(id).is_some());
        let certain = room.and_then(|room| room.grant(id).filter(|_| !room.needs_check(id)));
        let status = session.member_status(name);
        let is_awaited = match (hint.source, certain) {
            // An announcement has brought the room since the index was read.
            (HintSource::Index, _) if status.grant().is_some() => false,
            (HintSource::Index, _) => {
                self.check(ctx, (session, name), hint, Some(MemberStatus::Unknown))
            }
            // The session has this change already, or a later one.
            (HintSource::Change(Some(permissions), _), Some(grant))
                if grant.permissions == permissions =>
            {
                false
            }
            (HintSource::Change(None, version), Some(grant)) if version < grant.since => false,
            (HintSource::Change(None, _), None) if !is_listed => false,
            // A check would end the membership at once, and the member would miss the messages before its removal.
            (HintSource::Change(None, _), Some(_)) => {
                self.expected_removals
                    .push_back((ctx.now + REMOVAL_TIME, name.clone(), id));
                true
            }
            (HintSource::Change(permissions, _), _) => {
                let meanwhile = match (status, permissions) {
                    (MemberStatus::Member(_), Some(_)) | (MemberStatus::Unknown, _) => None,
                    (_, Some(Permissions::Read)) => Some(MemberStatus::Unknown),
                    _ => Some(MemberStatus::Changing),
                };
                self.check(ctx, (session, name), hint, meanwhile)
            }
        };
        match waiter {
            Some(waiter) if is_awaited => {
                // An owner may be silent for long. The waiter has a shorter deadline of its own.
                let until = ctx.now + 2 * CHECK_TIME;
                self.awaiting_check
                    .entry((name.clone(), id))
                    .or_default()
                    .push((until, waiter));
            }
            Some(waiter) => self
                .effects
                .push(Effect::Answer(waiter, Outcome::Done.into())),
            None => {}
        }
    }

    /// Makes a session a listener whose user may be a member, and begins a check. Returns false if the session has ended, or is
    /// closed because the node has too many listeners.
    fn check(
        &mut self,
        ctx: &Context<'_>,
        (session, name): (&Arc<S>, &RoomName),
        hint: Hint,
        meanwhile: Option<MemberStatus>,
    ) -> bool {
        let id = session.id();
        let is_new = self
            .by_name
            .get(name)
            .is_none_or(|room| room.not_before(id).is_none());
        if is_new && !self.member_listeners.admit(ctx, &**session, 1) {
            return false;
        }
        // In one step: a session that ends later finds the membership, and removes this listener.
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
        // The rules are read only now. Whoever changes them from now on finds the membership, and calls `review_membership`.
        let terms = Terms {
            not_before: hint.not_before,
            is_muted: is_muted(ctx, &**session, name),
            found: if session.is_welcomed() {
                Found::Later
            } else {
                Found::AtStart
            },
        };
        self.open(ctx, name)
            .add_member((id, Arc::clone(session), session.user()), terms);
        self.doubt(ctx, name, id, meanwhile);
        self.settle(name, Some(id));
        true
    }

    /// Applies new rules or claims to a membership of a session.
    pub fn review_membership(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) {
        if let Some(room) = self.by_name.get_mut(name) {
            room.mute(session.id(), is_muted(ctx, session, name));
        }
    }

    /// Ends the listener that an ending session has in a room as that of a member, if it has one.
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
        self.end_waits_for_check(name, session.id());
    }

    fn end_waits_for_check(&mut self, name: &RoomName, id: SessionId) {
        let waiters = self.awaiting_check.swap_remove(&(name.clone(), id));
        let waiters = waiters.into_iter().flatten();
        self.effects
            .extend(waiters.map(|(_, to)| Effect::MembershipApplied(to)));
    }

    /// Checks a membership whose announced removal has not come with the messages of its room.
    fn doubt_if_still_member(&mut self, ctx: &Context<'_>, name: &RoomName, id: SessionId) {
        let session = self.by_name.get(name).and_then(|room| room.listener(id));
        if session.is_some_and(|session| session.member_status(name).grant().is_some())
            && self.awaiting_check.contains_key(&(name.clone(), id))
        {
            self.doubt(ctx, name, id, Some(MemberStatus::Changing));
            self.settle(name, Some(id));
        }
    }

    /// Pauses a member until the owner has answered a check, which begins when the listener advances. The session's status is
    /// `meanwhile` until then, if given.
    fn doubt(
        &mut self,
        ctx: &Context<'_>,
        name: &RoomName,
        id: SessionId,
        meanwhile: Option<MemberStatus>,
    ) {
        self.flush_member(ctx, name, id);
        let position = self.position(name);
        let Some(room) = self.by_name.get_mut(name) else {
            return;
        };
        room.doubt(id, position);
        if let (Some(session), Some(status)) = (room.listener(id), meanwhile)
            && room.needs_check(id)
        {
            session.change_subscriptions(|all| all.set_member_status(name, status, None));
        }
    }

    /// Posts the messages of a delivery after the offset `had`, and applies the changes of members between them. The node's
    /// position follows step by step, because members are paused there.
    fn post_with_members(
        &mut self,
        ctx: &Context<'_>,
        (name, had): (&RoomName, Offset),
        delivery: &Delivery,
        news: &MemberNews,
    ) {
        let Position {
            epoch,
            offset: last,
        } = delivery.position;
        let messages = delivery.messages.iter().zip(&news.versions);
        let mut messages = messages.filter(|((offset, _), _)| *offset > had).peekable();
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
        for change in news.changes.iter().filter(|change| change.offset > had) {
            // A warning precedes the message that has its offset.
            let end = change.offset - Offset::from(change.kind == UpdateKind::RemovedLater);
            post_until(self, end.min(last));
            self.apply_change(ctx, (name, epoch), change, news.is_for_all);
        }
        post_until(self, last);
    }

    /// Applies one change of a membership, and tells the listeners if it `is_for_all`. All members hear of the room's data, and
    /// only their user of settings.
    fn apply_change(
        &mut self,
        ctx: &Context<'_>,
        (name, epoch): (&RoomName, EpochId),
        change: &MemberEvent,
        is_for_all: bool,
    ) {
        let Some(room) = self.by_name.get(name) else {
            return;
        };
        if change.kind == UpdateKind::Removed && is_for_all {
            for session in room
                .listeners()
                .filter(|session| *session.user() != change.user)
            {
                if session
                    .change_subscriptions(|all| all.unwatch_member(&change.user, |of| of == name))
                {
                    self.effects
                        .push(Effect::MembershipEnded(Arc::clone(session), name.clone()));
                }
            }
        }
        let (own, is_for_all): (Vec<_>, _) = match change.kind {
            UpdateKind::RoomData(_) => (
                room.waiting().filter(|id| room.needs_check(*id)).collect(),
                true,
            ),
            UpdateKind::Prefs(_) => (room.sessions_of(&change.user).to_vec(), false),
            _ => (room.sessions_of(&change.user).to_vec(), is_for_all),
        };
        if own.is_empty() && !is_for_all {
            return;
        }
        let event = event_of(name, change, epoch).map(Shared::new);
        for id in own {
            let room = &self.by_name[name];
            match (&change.kind, &event, room.listener(id).cloned()) {
                (UpdateKind::Read(_), Some(event), Some(session)) => {
                    if room.grant(id).is_some() {
                        self.flush_member(ctx, name, id);
                        session.offer_event(event.clone());
                    }
                }
                // A session in doubt gets data from its check. That begins again below, or its answer could be older than this change.
                (UpdateKind::Prefs(_), Some(event), Some(session)) if !room.needs_check(id) => {
                    session.offer_event(event.clone());
                }
                (UpdateKind::Data, _, Some(session)) => {
                    if room.grant(id).is_some() {
                        tell_of_membership(&*session, name, true);
                    }
                }
                // The session has had this news from a check. It would have heard of a removal in between.
                (UpdateKind::Added, ..) if room.is_confirmed(id) => {}
                (kind, ..) => {
                    let ends = matches!(kind, UpdateKind::Removed | UpdateKind::RemovedLater);
                    self.doubt(ctx, name, id, ends.then_some(MemberStatus::Changing));
                    self.settle(name, Some(id));
                }
            }
        }
        // The user's own sessions hear of their membership from the check, so they hear of it once.
        if let Some(event) = event.filter(|_| is_for_all) {
            self.post(ctx, name, |room| {
                let giver = Giver::new(ctx, name);
                for session in room.behind(J::let_in) {
                    giver.offer_member_event(&**session, &change.user, &event);
                }
                room.post(Content::Event(change.user.clone(), event), None, None);
            });
        }
    }

    /// Takes the answer to a check, or `None` if it has failed. Returns whether the listener has waited for it.
    fn take_check(
        &mut self,
        ctx: &Context<'_>,
        (session, name): (&Arc<S>, &RoomName),
        fetch: &Fetch,
        answer: Option<MemberCheck>,
    ) -> bool {
        let (is_welcomed, has_own_right) = (session.is_welcomed(), session.has_own_right(name));
        let Some(room) = self.by_name.get_mut(name) else {
            return false;
        };
        let before = room.grant(fetch.session);
        let Some(checked) = room.checked(fetch, answer.clone(), is_welcomed, has_own_right) else {
            return false;
        };
        self.record_check(&**session, name, &checked);
        if checked.has_ended {
            if is_welcomed {
                tell_of_membership(&**session, name, false);
            }
            self.end_join_of_member(ctx, &**session, name);
            self.effects
                .push(Effect::MembershipEnded(Arc::clone(session), name.clone()));
        }
        if checked.has_missed_events && is_welcomed {
            session.offer_event(Shared::new(Event::EventsDropped));
        }
        let grants = before.zip(checked.grant);
        let has_other_permissions =
            grants.is_some_and(|(before, after)| before.permissions != after.permissions);
        if checked.news.is_some() || (is_welcomed && has_other_permissions) {
            tell_of_membership(&**session, name, true);
        }
        let (start, has_gap) = match answer {
            Some(MemberCheck::Member {
                start,
                has_gap,
                changed,
                ..
            }) => {
                // A client that hears of a membership only now asks for its list.
                if is_welcomed && checked.news.is_none() {
                    tell_of_data(&**session, name, changed);
                }
                (Some(start), has_gap)
            }
            _ => (None, false),
        };
        // A protocol that knows only subscriptions cannot say this before the subscription has begun.
        if has_gap && is_welcomed && checked.start.is_some() && !session.needs().needs_subscriptions
        {
            self.effects.push(tell_of_gap(ctx, name, [&**session]));
        }
        if checked.grant.is_none() {
            // The membership on which a `join` rests may have ended before this listener came.
            self.end_join_of_member(ctx, &**session, name);
        } else if session.offer_membership(name, checked.has_ended) {
            self.effects.push(Effect::Subscribe(NewConversation {
                session: Arc::clone(session),
                room: name.clone(),
                start,
                has_begun: checked.news == Some(News::Begun),
            }));
        }
        self.end_waits_for_check(name, fetch.session);
        self.close_if_empty(ctx, name);
        true
    }

    /// Gives a session the status that a check has found, which decides about its rights.
    fn record_check(&self, session: &S, name: &RoomName, checked: &Checked) {
        if checked.is_removed {
            self.member_listeners.remove(session);
            session.change_subscriptions(|all| all.remove_membership(name));
        } else {
            let status = checked
                .grant
                .map_or(MemberStatus::NoMember, MemberStatus::Member);
            session.change_subscriptions(|all| all.set_member_status(name, status, checked.start));
        }
    }

    /// Ends a subscription that has rested on a membership, and tells the client as when any other right ends.
    fn end_join_of_member(&mut self, ctx: &Context<'_>, session: &S, name: &RoomName) {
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
            rejection: no_member(name),
        };
        session.push(left.into());
        session.push(error.into());
    }
}

/// Returns whether a membership brings a session no messages: a rule lets nobody into the room, or the session's protocol knows
/// only subscriptions, and it [gets one](Effect::Subscribe).
fn is_muted(ctx: &Context<'_>, session: &impl SessionHandle, room: &RoomName) -> bool {
    let claims = session.claims();
    let subject = Subject::new(session.user(), claims.as_deref());
    session.needs().needs_subscriptions || ctx.access.load().is_closed(&subject, room)
}

/// Tells listeners that messages of a room may be missing. Returns the effect that logs this.
fn tell_of_gap<'a, S: SessionHandle, C>(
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

/// Tells a client of its own membership. The event may be dropped: it comes from a backend, which must not close a slow client.
fn tell_of_membership(session: &impl SessionHandle, room: &RoomName, is_member: bool) {
    session.offer_event(Shared::new(Event::Membership {
        room: room.clone(),
        user: session.user().clone(),
        is_member,
        start: session.member_start(room).filter(|_| is_member),
    }));
}

/// Tells a client of the data that has changed during its session.
fn tell_of_data(session: &impl SessionHandle, name: &RoomName, changed: ChangedData) {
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

/// Returns the event that tells listeners of a change. Only the user hears of its new rights, from the check.
fn event_of(room: &RoomName, change: &MemberEvent, epoch: EpochId) -> Option<Event> {
    let (room, user) = (room.clone(), change.user.clone());
    let is_member = match change.kind.clone() {
        UpdateKind::Added | UpdateKind::Data => true,
        UpdateKind::Prefs(prefs) => return Some(Event::Prefs { room, prefs }),
        UpdateKind::RoomData(data) => return Some(Event::RoomData { room, data }),
        UpdateKind::Removed => false,
        UpdateKind::Terms | UpdateKind::RemovedLater => return None,
        UpdateKind::Read(offset) => {
            let position = Position { epoch, offset };
            return Some(Event::Read {
                room,
                user,
                position,
            });
        }
    };
    Some(Event::Membership {
        room,
        user,
        is_member,
        start: None,
    })
}
