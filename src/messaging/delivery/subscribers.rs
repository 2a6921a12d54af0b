//! The owner's side of delivery: the readers of its streams on all nodes, and what each of them gets next.

use std::time::Duration;

use ringpost_base::config::AtSessionLimit;
use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, SessionId, StreamKey, UserId};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::Position;
use ringpost_protocol::api::user::{InboxReport, UserReport, UserSession};
use ringpost_protocol::link::{Announcement, Answer, Registration, Request};
use ringpost_replication::PartitionSet;

use super::member_sessions::CHECK_TIME;
use super::subscriber::{Progress, Subscriber};
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, Response};

/// Time in which a node registers its listeners of a room again after a lost registration or a new connection. A guess.
const REGISTER_TIME: Duration = Duration::from_secs(1);

/// The subscribers of the streams that this node owns in one shard.
#[derive(Debug)]
pub struct Subscribers<C> {
    me: NodeId,
    by_key: Map<StreamKey, Vec<Subscriber>>,
    /// Number of sessions on other nodes whose users this node owns.
    guest_count: usize,
    /// Users who may have come or gone since the last tick.
    changed_users: Set<StreamKey>,
    /// Streams to deliver again on the next tick, because a delivery has failed or a room has lost a subscriber.
    to_deliver: Set<StreamKey>,
    /// Rooms that wait, until the given time, for nodes to register their listeners again. Until then, undelivered
    /// messages must not count as history.
    awaited_rooms: Map<StreamKey, Duration>,
    /// Those who wait until the sessions of a user have heard of a changed membership.
    announcements: Gathers<C>,
    effects: Effects<Effect<C>>,
}

/// What the subscribers want from others.
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Awaited>),
    Answer(C, Response),
}

/// A request of the owner without a response yet.
#[derive(Debug)]
pub enum Awaited {
    Delivery(SentDelivery),
    /// A changed membership on its way to the sessions of this user on one node.
    Announcement(StreamKey, GatherId),
}

/// Stored messages on their way to a subscriber.
#[derive(Debug)]
pub struct SentDelivery {
    key: StreamKey,
    node: NodeId,
    session: SessionId,
    nonce: u64,
    /// Position of the reader after this delivery.
    position: Position,
    sent_at: Duration,
}

impl<C> Subscribers<C> {
    /// Creates the subscribers of the node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            by_key: Map::default(),
            guest_count: 0,
            changed_users: Set::default(),
            to_deliver: Set::default(),
            awaited_rooms: Map::default(),
            announcements: Gathers::default(),
            effects: Effects::default(),
        }
    }

    pub fn next_effect(&mut self) -> Option<Effect<C>> {
        self.effects.pop()
    }

    pub fn resume<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        awaited: Awaited,
        outcome: Outcome,
    ) {
        match awaited {
            Awaited::Delivery(sent) => {
                if outcome == Outcome::Done && sent.node != self.me {
                    ctx.timings
                        .guest
                        .record(ctx.now.saturating_sub(sent.sent_at));
                }
                if outcome == Outcome::Busy && !ctx.links.is_connected(&sent.node) {
                    // The growing pause after `Busy` is for a reader that is behind. This one only waits for its connection,
                    // so each tick tries again.
                    return self.delivered(ctx, &sent, Outcome::Unreachable);
                }
                self.delivered(ctx, &sent, outcome);
                // The readers of this node all answer within one call. So one search after the last answer is enough.
                if sent.node != self.me || !self.awaits_own_reader(&sent.key) {
                    self.deliver(ctx, streams, &sent.key);
                }
            }
            Awaited::Announcement(inbox, id) => {
                if outcome != Outcome::Done {
                    // The sessions register again, and then read the user's index.
                    let me = self.me.clone();
                    self.outdate(&inbox, |subscriber| subscriber.node != me);
                    self.to_deliver.insert(inbox);
                }
                let waiter = self.announcements.end_part(id);
                self.effects
                    .extend(waiter.map(|to| Effect::Answer(to, Outcome::Done.into())));
            }
        }
    }

    /// Repeats the deliveries that have failed, and ends the waits that are over.
    pub fn tick<W>(&mut self, ctx: &Context<'_>, streams: &mut PartitionSet<W>) {
        self.awaited_rooms.retain(|_, until| ctx.now < *until);
        for key in std::mem::take(&mut self.to_deliver) {
            self.deliver(ctx, streams, &key);
        }
        for waiter in self.announcements.expire(ctx.now) {
            ctx.counters.member_waits_expired.inc();
            self.effects
                .push(Effect::Answer(waiter, Outcome::Done.into()));
        }
    }

    /// Returns true if the next tick has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.to_deliver.is_empty() && self.announcements.is_empty()
    }

    // ---- readers come and go --------------------------------------------------------------------

    /// Registers a reader of any node, if this node owns its stream. While the partition waits, the outcome is `Done` without
    /// a position. `is_open_here` says whether a session of this node still counts for its user's limit.
    pub fn register<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        (node, registration): (&NodeId, Registration),
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
        reply_to: C,
    ) {
        let key = registration.key.clone();
        let response = self.admit(ctx, streams, (node, registration), is_open_here);
        self.effects.push(Effect::Answer(reply_to, response));
        if *node == self.me {
            self.deliver(ctx, streams, &key);
        } else {
            // Answers and requests travel apart, so a delivery could overtake this answer.
            self.to_deliver.insert(key);
        }
    }

    fn admit<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        (node, reader): (&NodeId, Registration),
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> Response {
        let key = &reader.key;
        if !ctx.is_mine(key) {
            streams.note_rejected_reader(ctx);
            return Outcome::NotOwner.into();
        }
        let is_known = self.index_of(key, node, reader.session).is_some();
        if reader.new && !key.is_room() && !is_known {
            // The limit can be checked exactly only when all sessions have registered. One that is open already cannot wait for that.
            if !reader.is_admitted && !ctx.may_serve(key) {
                return Outcome::Busy.into();
            }
            if !self.make_place(ctx, key, is_open_here) {
                return Outcome::TooMany.into();
            }
        }
        let (mut progress, mut response) = (None, Response::from(Outcome::Done));
        if let Some(resume) = reader.resume {
            let resumed = streams.subscribe(ctx, key, resume, !reader.new);
            if resumed == Err(Outcome::Busy) {
                streams.refresh(ctx, key);
            }
            let is_online = !reader.new || (is_known || reader.is_admitted) && !key.is_room();
            match (resumed, streams.served(ctx, key)) {
                (Ok(resumed), Some(served)) => {
                    let recovered = resumed.recovered;
                    let (begun, checks_members) = if key.is_room() {
                        let members = streams.members_of(ctx, &served, key);
                        Progress::in_room(resumed, resume, (&served, key), members.as_ref())
                    } else {
                        let has_rooms = served.copy.count_live(key) > 0;
                        (Progress::new(resumed, &served, key), has_rooms)
                    };
                    response.answer = Answer::Registered {
                        position: begun.confirmed(),
                        recovered,
                        checks_members,
                    };
                    progress = Some(begun);
                }
                // In both cases the reader registers again. Until then it gets only transient messages, and its user is online.
                (Err(Outcome::Unreachable), _) => {}
                (Ok(_) | Err(Outcome::Busy), _) if is_online => response.outcome = Outcome::Busy,
                (resumed, _) => return resumed.err().unwrap_or(Outcome::Busy).into(),
            }
            if progress.is_none() && key.is_room() {
                self.await_listeners(ctx, key.clone());
            }
        }
        let subscriber = Subscriber {
            node: node.clone(),
            session: reader.session,
            nonce: reader.nonce,
            since_ms: reader.since_ms,
            leaving_until: ctx.now + Duration::from_millis(reader.leaving_ms),
            progress,
        };
        self.add(key, subscriber);
        response
    }

    /// Returns whether a user may have one more session. To make that possible, the oldest session may be closed.
    fn make_place(
        &mut self,
        ctx: &Context<'_>,
        inbox: &StreamKey,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> bool {
        let limits = &ctx.settings.limits;
        let mut sessions = self.open_sessions(inbox, is_open_here);
        // A session that was told to move may itself be replaced by the new one.
        sessions.retain(|session| session.leaving_until <= ctx.now);
        if sessions.len() < limits.sessions_per_user_max {
            return true;
        }
        let oldest = sessions.into_iter().min_by_key(|session| session.since_ms);
        let (Some(oldest), StreamKey::Inbox(user), AtSessionLimit::ReplaceOldest) =
            (oldest, inbox, limits.at_session_limit)
        else {
            return false;
        };
        ctx.counters.sessions_replaced.inc();
        let (node, session) = (oldest.node.clone(), oldest.session);
        let request = PeerRequest::new(ctx, &node, Request::Replace(user.clone(), session), None);
        self.effects.push(Effect::Request(request));
        // If the request may not be sent, the session must go on getting messages. The user then has one too many until it ends.
        if ctx.links.has_room(&node) {
            self.remove(inbox, &node, session);
        }
        true
    }

    /// Removes a subscriber whose reader has ended.
    pub fn unregister(&mut self, node: &NodeId, key: StreamKey, session: SessionId) {
        self.remove(&key, node, session);
        // A room may have kept messages only for this subscriber.
        if key.is_room() {
            self.to_deliver.insert(key);
        }
    }

    /// Removes the subscribers on nodes that are down. Returns the sessions among them.
    pub fn forget_dead_nodes(&mut self, ctx: &Context<'_>) -> Vec<(UserId, SessionId)> {
        let mut sessions = Vec::new();
        for (key, session) in self.remove_nodes(|node| !ctx.is_live(node)) {
            match key {
                StreamKey::Inbox(user) => sessions.push((user, session)),
                StreamKey::Room(_) => _ = self.to_deliver.insert(key),
            }
        }
        sessions
    }

    /// Handles a new connection from a peer, which registers all its readers again.
    pub fn peer_starts_over(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (key, _) in self.remove_nodes(|node| node == peer) {
            if key.is_room() {
                self.await_listeners(ctx, key);
            }
        }
    }

    /// Makes the readers of these streams register again, because this node has just begun to serve them from its own copy.
    pub fn serve_anew<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        is_opened: impl Fn(&StreamKey) -> bool,
    ) {
        let opened = self.by_key.keys().filter(|key| is_opened(key));
        for key in opened.cloned().collect::<Vec<_>>() {
            self.outdate(&key, |_| true);
            self.deliver(ctx, streams, &key);
        }
    }

    /// Keeps the undelivered messages of a room that has lost a subscriber, because its node may register it again.
    fn await_listeners(&mut self, ctx: &Context<'_>, room: StreamKey) {
        self.to_deliver.insert(room.clone());
        self.awaited_rooms.insert(room, ctx.now + REGISTER_TIME);
    }

    /// Lets the next delivery tell some subscribers of a stream that they have to register again.
    fn outdate(&mut self, key: &StreamKey, which: impl Fn(&Subscriber) -> bool) {
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            if which(subscriber)
                && let Some(progress) = &mut subscriber.progress
            {
                progress.is_outdated = true;
            }
        }
    }

    /// Adds a subscriber, or replaces its earlier registration. An outdated registration changes nothing.
    fn add(&mut self, key: &StreamKey, subscriber: Subscriber) {
        if !key.is_room() {
            self.changed_users.insert(key.clone());
        }
        let index = self.index_of(key, &subscriber.node, subscriber.session);
        let subscribers = self.by_key.entry(key.clone()).or_default();
        match index.map(|index| &mut subscribers[index]) {
            Some(known) if known.nonce <= subscriber.nonce => *known = subscriber,
            Some(_) => {}
            None => {
                self.guest_count += usize::from(!key.is_room() && subscriber.node != self.me);
                // Nearly every user has one session, and `Vec` would allocate four places.
                subscribers.reserve_exact(1);
                subscribers.push(subscriber);
            }
        }
    }

    fn remove(&mut self, key: &StreamKey, node: &NodeId, session: SessionId) {
        let index = self.index_of(key, node, session);
        let (Some(index), Some(subscribers)) = (index, self.by_key.get_mut(key)) else {
            return;
        };
        subscribers.remove(index);
        if subscribers.is_empty() {
            self.by_key.swap_remove(key);
        }
        if !key.is_room() {
            self.guest_count -= usize::from(*node != self.me);
            self.changed_users.insert(key.clone());
        }
    }

    /// Removes the subscribers on some other nodes, and returns them.
    fn remove_nodes(
        &mut self,
        is_removed: impl Fn(&NodeId) -> bool,
    ) -> Vec<(StreamKey, SessionId)> {
        let mut removed = Vec::new();
        self.by_key.retain(|key, subscribers| {
            let is_gone = |subscriber: &mut Subscriber| {
                subscriber.node != self.me && is_removed(&subscriber.node)
            };
            let gone = subscribers.extract_if(.., is_gone);
            removed.extend(gone.map(|subscriber| (key.clone(), subscriber.session)));
            !subscribers.is_empty()
        });
        for (inbox, _) in removed.iter().filter(|(key, _)| !key.is_room()) {
            self.guest_count -= 1;
            self.changed_users.insert(inbox.clone());
        }
        removed
    }

    // ---- stored messages ------------------------------------------------------------------------

    /// Sends the new messages of a stream to all subscribers that have confirmed the earlier ones.
    pub fn deliver<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        key: &StreamKey,
    ) {
        let Some(served) = streams.served(ctx, key) else {
            return;
        };
        let members = streams.members_of(ctx, &served, key);
        let mut lowest_cursor = None;
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            let Some(progress) = &mut subscriber.progress else {
                continue;
            };
            if let Some(members) = &members {
                progress.note_removals(members);
            }
            if ctx.now < progress.wait_until {
                self.to_deliver.insert(key.clone());
            } else if let Some(delivery) = subscriber.next_delivery(&served, key, members.as_ref())
            {
                let awaited = Awaited::Delivery(SentDelivery {
                    key: key.clone(),
                    node: subscriber.node.clone(),
                    session: delivery.session,
                    nonce: delivery.nonce,
                    position: delivery.position,
                    sent_at: ctx.now,
                });
                let request = Request::Deliver(delivery);
                let request = PeerRequest::new(ctx, &subscriber.node, request, Some(awaited));
                self.effects.push(Effect::Request(request));
            }
            let cursor = subscriber.progress.as_ref().map(Progress::cursor);
            lowest_cursor = lowest_cursor.into_iter().chain(cursor).min();
        }
        if !key.is_room() {
            return;
        }
        if self.awaited_rooms.contains_key(key) {
            self.to_deliver.insert(key.clone());
        } else {
            // Messages that all nodes with listeners have received are history.
            let delivered = lowest_cursor.unwrap_or(served.committed);
            streams.delivered(ctx, key, delivered);
        }
    }

    /// Like [`Self::deliver`], after a reader of this node that had no space has got some.
    pub fn resume_here<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        key: &StreamKey,
    ) {
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            if let Some(progress) = subscriber
                .progress
                .as_mut()
                .filter(|_| subscriber.node == self.me)
            {
                progress.wait_until = Duration::ZERO;
            }
        }
        self.deliver(ctx, streams, key);
    }

    /// Returns whether a reader of this node has yet to answer a delivery of a stream.
    fn awaits_own_reader(&self, key: &StreamKey) -> bool {
        let mut subscribers = self.by_key.get(key).into_iter().flatten();
        subscribers.any(|subscriber| {
            subscriber.node == self.me
                && subscriber
                    .progress
                    .as_ref()
                    .is_some_and(Progress::is_in_flight)
        })
    }

    fn delivered(&mut self, ctx: &Context<'_>, sent: &SentDelivery, outcome: Outcome) {
        let mut subscribers = self.by_key.get_mut(&sent.key).into_iter().flatten();
        let subscriber = subscribers.find(|known| {
            known.session == sent.session && known.nonce == sent.nonce && known.node == sent.node
        });
        let Some(subscriber) = subscriber else { return };
        let Some(progress) = &mut subscriber.progress else {
            return;
        };
        progress.answered(ctx.now, sent.position, outcome);
        match outcome {
            Outcome::NotOwner => self.remove(&sent.key, &sent.node, sent.session),
            // The reader registers again. Until then it gets only transient messages.
            Outcome::OutOfOrder => subscriber.progress = None,
            Outcome::Done => return,
            _ => {
                self.to_deliver.insert(sent.key.clone());
                return;
            }
        }
        if sent.key.is_room() {
            self.await_listeners(ctx, sent.key.clone());
        }
    }

    // ---- memberships ----------------------------------------------------------------------------

    /// Tells the sessions of a user on all nodes that an entry of the user's index is committed.
    ///
    /// `reply_to` gets `Done` once the sessions have the change. A node or a room's owner that does not answer holds that up for
    /// [`CHECK_TIME`]. Its sessions miss nothing and get nothing more for that, because they go by versions and by the room's own
    /// order.
    pub fn announce(&mut self, ctx: &Context<'_>, announcement: &Announcement, reply_to: C) {
        let inbox = StreamKey::from(&announcement.user);
        let mut nodes = self.other_nodes(&inbox);
        nodes.push(self.me.clone());
        let id = self
            .announcements
            .begin(nodes.len(), ctx.now + CHECK_TIME, reply_to);
        for node in nodes {
            let request = Request::Announce(Box::new(announcement.clone()));
            let awaited = Some(Awaited::Announcement(inbox.clone(), id));
            self.effects.push(Effect::Request(PeerRequest::new(
                ctx, &node, request, awaited,
            )));
        }
    }

    // ---- what others may know -------------------------------------------------------------------

    /// Returns whether a stream has a subscriber. For an inbox this means that its user is online.
    pub fn is_read(&self, key: &StreamKey) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns whether a room has no subscriber, and expects none.
    pub fn is_deserted(&self, room: &StreamKey) -> bool {
        !self.is_read(room) && !self.awaited_rooms.contains_key(room)
    }

    /// Returns the other nodes with subscribers of a stream, each once.
    pub fn other_nodes(&self, key: &StreamKey) -> Vec<NodeId> {
        if self.guest_count == 0 && !key.is_room() {
            return Vec::new();
        }
        let nodes = self.of(key).iter().map(|subscriber| &subscriber.node);
        let others: Set<&NodeId> = nodes.filter(|node| **node != self.me).collect();
        others.into_iter().cloned().collect()
    }

    /// Returns whether a node that reads a room may not know yet that a member was removed.
    pub(super) fn misses_removal(&self, room: &StreamKey, node: &NodeId) -> bool {
        let mut of_node = self
            .of(room)
            .iter()
            .filter(|subscriber| subscriber.node == *node);
        of_node.any(|subscriber| {
            subscriber
                .progress
                .as_ref()
                .is_none_or(Progress::misses_removal)
        })
    }

    /// Returns the number of sessions on other nodes whose users this node owns.
    pub fn guest_count(&self) -> usize {
        self.guest_count
    }

    /// Takes the users who may have come or gone since the last call.
    pub fn take_changed_users(&mut self) -> Set<StreamKey> {
        std::mem::take(&mut self.changed_users)
    }

    /// Returns the sessions of a user on all nodes, and the state of its inbox. `is_open_here` is as in [`Self::register`].
    pub fn user_report<W>(
        &self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        inbox: &StreamKey,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> UserReport {
        let open = self.open_sessions(inbox, is_open_here).into_iter();
        let sessions = open.map(|subscriber| UserSession {
            node: subscriber.node.clone(),
            session: subscriber.session,
            since_ms: subscriber.since_ms,
        });
        let mut sessions: Vec<_> = sessions.collect();
        sessions.sort();
        let served = streams.served(ctx, inbox);
        let used =
            served.filter(|served| served.copy.last_dropped(inbox) > 0 || served.stream.is_some());
        let inbox = used.map(|served| InboxReport {
            position: served.position(served.committed),
            acked: served.stream.map_or(served.committed, |stream| stream.read),
            waiting: served
                .stream
                .map_or(0, |stream| stream.waiting().messages as u64),
        });
        UserReport { sessions, inbox }
    }

    fn open_sessions(
        &self,
        inbox: &StreamKey,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> Vec<&Subscriber> {
        let all = self.of(inbox).iter();
        all.filter(|subscriber| {
            subscriber.node != self.me || is_open_here(inbox, subscriber.session)
        })
        .collect()
    }

    fn of(&self, key: &StreamKey) -> &[Subscriber] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    fn index_of(&self, key: &StreamKey, node: &NodeId, session: SessionId) -> Option<usize> {
        self.of(key)
            .iter()
            .position(|known| known.session == session && known.node == *node)
    }
}
