//! The owner's side of delivery. Tracks each stream's readers across the cluster, enforces the
//! per-user session limit, and pushes stored messages.
//!
//! In the normal case:
//!
//! 1. A reader registers with the position that it wants to resume from. We record it as a
//!    subscriber, and respond with its starting position.
//! 2. Whenever the stream has new messages, we send the subscriber a delivery, unless it has to
//!    wait for an earlier one.
//! 3. The reader responds with `Done`, so we advance its cursor and send the next. Failed
//!    deliveries are retried on a later tick.
//!
//! # Deposed owners
//!
//! Another node may have replaced us as the owner, and erased messages since. Unless the replicas
//! have just acknowledged us (see [`Partition::may_push`]), we withhold a delivery, ask them to
//! confirm that we are the owner, and then build it again. New messages normally follow their own
//! commit, so only a backlog waits.
//!
//! # Terms
//!
//! - *Reader*: a session reading its inbox, or a node reading a room for all its sessions. A
//!   *subscriber* is our record of a reader.
//! - *Nonce*: identifies one registration, so that responses to an older one can be ignored.
//! - *Outdated*: a subscriber that we cannot continue from its cursor. It must register again.
//! - *Grace period*: a short time after a room loses a subscriber, during which we keep undelivered
//!   messages in case the node registers again.
//! - *Announcement*: a request that tells a user's sessions about a membership change.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::features::{history, inbox_positions};
use ringpost_chat::{Conversation, Position, Store};
use ringpost_chat::{Offset, Residency};
use ringpost_common::config::AtSessionLimit;
use ringpost_common::error::Outcome;
use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_protocol::api::user::{InboxReport, UserReport, UserSession};
use ringpost_protocol::link::{
    Announcement, DEFERRAL_MAX, Registration, ReplaceSession, ReplyBody, Request,
};
use ringpost_replication::Partition;

use super::member_sessions::CHECK_TIME;
use super::subscriber::{Progress, Subscriber};
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, Response};

/// Rough estimate of how long a node needs to re-register a room after a lost registration or a
/// reconnect.
const REGISTER_TIME: Duration = Duration::from_secs(1);

/// The subscribers to this node's streams in one shard.
#[derive(Debug)]
pub struct Subscribers<C> {
    me: NodeId,
    by_key: Map<StreamKey, Vec<Subscriber>>,
    /// Number of guest sessions, which are on other nodes but belong to users that this node owns.
    guest_count: usize,
    /// Users who may have come online or gone offline since the last tick.
    changed_users: Set<StreamKey>,
    /// Streams to revisit on the next tick, because a delivery failed or a room lost a subscriber.
    to_deliver: Set<StreamKey>,
    /// Rooms that are waiting for nodes to re-register, and until when. During this grace period,
    /// undelivered messages must not be treated as history.
    grace_periods: Map<StreamKey, Duration>,
    /// Rooms to deliver once every node has registered with their new owner.
    inherited: Set<StreamKey>,
    /// Callers waiting for a user's sessions to apply a membership change.
    announcements: Gathers<C>,
    effects: Effects<Effect<C>>,
}

/// Actions for the router to perform on behalf of [`Subscribers`].
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Pending>),
    Respond(C, Response),
    /// Ask the replicas to confirm that this node owns the stream, then call
    /// [`Subscribers::resume`].
    Confirm(StreamKey, Pending),
}

/// A request that is awaiting its response.
#[derive(Debug)]
pub enum Pending {
    Delivery(SentDelivery),
    /// A confirmation of the stream's owner, and the deliveries that were withheld for it.
    Confirmation(StreamKey, Vec<SentDelivery>),
    /// A membership change sent to this user's sessions on one node.
    Announcement(StreamKey, GatherId),
}

/// A delivery that is in flight to a subscriber, or withheld until the owner is confirmed.
#[derive(Debug)]
pub struct SentDelivery {
    key: StreamKey,
    node: NodeId,
    session: SessionId,
    nonce: u64,
    /// The reader's position once it accepts the delivery.
    position: Position,
    /// Set if the delivery goes to another node, which responds at once.
    sent_at: Option<Duration>,
}

impl SentDelivery {
    /// Returns whether the delivery belongs to a subscriber's current registration.
    fn is_for(&self, subscriber: &Subscriber) -> bool {
        self.session == subscriber.session
            && self.nonce == subscriber.nonce
            && self.node == subscriber.node
    }
}

impl<C> Subscribers<C> {
    /// Creates an empty set of subscribers for the node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            by_key: Map::default(),
            guest_count: 0,
            changed_users: Set::default(),
            to_deliver: Set::default(),
            grace_periods: Map::default(),
            inherited: Set::default(),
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
        streams: &mut Store<W>,
        pending: Pending,
        outcome: Outcome,
    ) {
        match pending {
            Pending::Delivery(sent) => {
                if let Some(sent_at) = sent.sent_at.filter(|_| outcome == Outcome::Done) {
                    ctx.timings.guest.record(ctx.now.saturating_sub(sent_at));
                }
                if outcome == Outcome::Busy && !ctx.links.is_connected(&sent.node) {
                    // The backoff after `Busy` is meant for slow readers. This one is only waiting
                    // for its link, so retry on every tick.
                    return self.handle_delivery_outcome(ctx, &sent, Outcome::Unreachable);
                }
                self.handle_delivery_outcome(ctx, &sent, outcome);
                // Local readers all respond within one call, so a single pass after the last
                // response is enough.
                if sent.node != self.me || !self.has_local_delivery_in_flight(&sent.key) {
                    self.deliver(ctx, streams, &sent.key);
                }
            }
            Pending::Confirmation(key, withheld) if outcome == Outcome::Done => {
                for subscriber in self.by_key.get_mut(&key).into_iter().flatten() {
                    if withheld.iter().any(|delivery| delivery.is_for(subscriber))
                        && let Some(progress) = &mut subscriber.progress
                    {
                        progress.end_delivery();
                    }
                }
                self.deliver_confirmed(ctx, streams, &key, &withheld);
            }
            Pending::Confirmation(key, withheld) => {
                for delivery in &withheld {
                    self.handle_delivery_outcome(ctx, delivery, Outcome::Busy);
                }
                self.to_deliver.insert(key);
            }
            Pending::Announcement(inbox, id) => {
                if outcome != Outcome::Done {
                    // Force the remote sessions to re-register, which makes them read the user's
                    // index.
                    let me = self.me.clone();
                    self.mark_outdated(&inbox, |subscriber| subscriber.node != me);
                    self.to_deliver.insert(inbox);
                }
                if let Some(waiter) = self.announcements.end_part(id) {
                    self.effects
                        .push(Effect::Respond(waiter, Outcome::Done.into()));
                }
            }
        }
    }

    /// Retries failed deliveries, and expires grace periods and announcements.
    pub fn tick<W>(&mut self, ctx: &Context<'_>, streams: &mut Store<W>) {
        self.grace_periods.retain(|_, until| ctx.now < *until);
        self.inherited.retain(|room| {
            let is_ready = ctx.may_serve(room) && streams.served(ctx, room).is_ok();
            if is_ready {
                self.to_deliver.insert(room.clone());
            }
            !is_ready && ctx.is_mine(room)
        });
        for key in std::mem::take(&mut self.to_deliver) {
            self.deliver(ctx, streams, &key);
        }
        for waiter in self.announcements.expire(ctx.now) {
            ctx.counters.member_waits_expired.inc();
            self.effects
                .push(Effect::Respond(waiter, Outcome::Done.into()));
        }
    }

    /// Returns `true` if the next tick has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.to_deliver.is_empty() && self.inherited.is_empty() && self.announcements.is_empty()
    }

    // ---- Registration ---------------------------------------------------------------------------

    /// Registers a reader on `node`, provided that this node owns the stream. If the partition is
    /// unavailable, the response is `Done` without a position.
    ///
    /// `is_open_here` returns whether a local session still counts toward its user's session limit.
    pub fn register<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut Store<W>,
        node: &NodeId,
        registration: Registration,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
        reply_to: C,
    ) {
        let response = self.admit(ctx, streams, node, &registration, is_open_here);
        let key = registration.key;
        self.effects.push(Effect::Respond(reply_to, response));
        if *node == self.me {
            self.deliver(ctx, streams, &key);
        } else {
            // Responses and requests travel separately, so an immediate delivery could overtake
            // this response.
            self.to_deliver.insert(key);
        }
    }

    fn admit<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut Store<W>,
        node: &NodeId,
        reader: &Registration,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> Response {
        let key = &reader.key;
        if !ctx.is_mine(key) {
            streams.replicate(ctx, |partitions| partitions.note_rejected_reader(ctx));
            return Outcome::NotOwner.into();
        }
        // Enforce the session limit on sessions that we have not counted yet.
        let is_known = self.index_of(key, node, reader.session).is_some();
        if reader.new && !key.is_room() && !is_known {
            // The limit can only be enforced exactly once all sessions have registered. A session
            // that is already open cannot wait for that.
            if !reader.is_admitted && !ctx.may_serve(key) {
                return Outcome::Busy.into();
            }
            if !self.make_room_for_session(ctx, key, is_open_here) {
                return Outcome::TooMany.into();
            }
        }
        // If the reader wants stored messages, find out where it resumes.
        let mut progress = None;
        let mut response = Response::from(Outcome::Done);
        if let Some(resume) = reader.resume {
            let subscribe = if key.is_room() {
                history::subscribe
            } else {
                inbox_positions::subscribe
            };
            let resumed = streams
                .view_of(ctx, key)
                .and_then(|view| subscribe(ctx, view, key, resume, !reader.new));
            if resumed == Err(Outcome::Busy) {
                streams.replicate(ctx, |partitions| {
                    partitions.change(ctx, ctx.partition(key), Partition::refresh);
                });
            }
            // A reader that was accepted before stays subscribed even if we cannot resume it yet.
            let is_online = !reader.new || (is_known || reader.is_admitted) && !key.is_room();
            match (resumed, streams.served(ctx, key).ok()) {
                (Ok(resumed), Some(served)) => {
                    let recovered = resumed.recovered;
                    let (initial, checks_members) = if key.is_room() {
                        let members = Conversation::of(served.view, key);
                        Progress::in_room(resumed, resume, &served, key, members.as_ref())
                    } else {
                        let has_rooms = served.replica.rows().live(key) > 0;
                        (Progress::new(resumed, &served, key), has_rooms)
                    };
                    response.body = ReplyBody::Registered {
                        position: initial.confirmed(),
                        recovered,
                        checks_members,
                    };
                    progress = Some(initial);
                }
                // In both cases the reader will register again. Until then, its user counts as
                // online and it receives only transient messages.
                (Err(Outcome::Unreachable), _) => {}
                (Ok(_) | Err(Outcome::Busy), _) if is_online => response.outcome = Outcome::Busy,
                (resumed, _) => return resumed.err().unwrap_or(Outcome::Busy).into(),
            }
            if progress.is_none() && key.is_room() {
                self.start_grace_period(ctx, key.clone());
            }
        }
        // Record the subscriber. Without `progress`, it receives only transient messages.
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

    /// Returns whether a user may open another session, closing the oldest one to make room if so
    /// configured.
    fn make_room_for_session(
        &mut self,
        ctx: &Context<'_>,
        inbox: &StreamKey,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> bool {
        let limits = &ctx.settings.limits;
        let mut sessions = self.open_sessions(inbox, is_open_here);
        // Ignore redirected sessions, since the new one may be their replacement.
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
        let node = oldest.node.clone();
        let session = oldest.session;
        let user = user.clone();
        let request = Request::call(ReplaceSession { user, session });
        let request = PeerRequest::new(ctx, &node, request, None);
        self.effects.push(Effect::Request(request));
        // If the request might not be sent, the session must keep receiving messages. The user is
        // then one over the limit until it closes.
        if ctx.links.has_capacity(&node) {
            self.remove(inbox, &node, session);
        }
        true
    }

    /// Removes a subscriber whose reader has closed.
    pub fn unregister(&mut self, node: &NodeId, key: StreamKey, session: SessionId) {
        self.remove(&key, node, session);
        // The room may have been retaining messages only for this subscriber.
        if key.is_room() {
            self.to_deliver.insert(key);
        }
    }

    /// Removes the subscribers on nodes that are down. Returns those that were sessions.
    pub fn remove_dead_nodes(&mut self, ctx: &Context<'_>) -> Vec<(UserId, SessionId)> {
        let mut sessions = Vec::new();
        for (key, session) in self.remove_nodes(|node| !ctx.is_live(node)) {
            match key {
                StreamKey::Inbox(user) => sessions.push((user, session)),
                StreamKey::Room(_) => _ = self.to_deliver.insert(key),
            }
        }
        sessions
    }

    /// Drops a peer's subscribers when it reconnects, since it is about to register them all again.
    pub fn handle_peer_reconnect(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        for (key, _) in self.remove_nodes(|node| node == peer) {
            if key.is_room() {
                self.start_grace_period(ctx, key);
            }
        }
    }

    /// Forces the readers of the streams matching `is_opened` to re-register, because this node has
    /// just started serving them from its own replica.
    pub fn restart_subscribers<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut Store<W>,
        is_opened: impl Fn(&StreamKey) -> bool,
    ) {
        let opened = self.by_key.keys().filter(|key| is_opened(key));
        for key in opened.cloned().collect::<Vec<_>>() {
            self.mark_outdated(&key, |_| true);
            self.deliver(ctx, streams, &key);
        }
    }

    /// Finds out how much of a room that this node has taken over its readers already have.
    pub fn inherit(&mut self, room: StreamKey) {
        self.inherited.insert(room);
    }

    /// Starts a grace period for a room that has lost a subscriber. Undelivered messages are
    /// retained in case its node registers again.
    fn start_grace_period(&mut self, ctx: &Context<'_>, room: StreamKey) {
        self.to_deliver.insert(room.clone());
        self.grace_periods.insert(room, ctx.now + REGISTER_TIME);
    }

    /// Marks the subscribers matching `predicate` as outdated, so that their next delivery makes
    /// them re-register.
    fn mark_outdated(&mut self, key: &StreamKey, predicate: impl Fn(&Subscriber) -> bool) {
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            if predicate(subscriber)
                && let Some(progress) = &mut subscriber.progress
            {
                progress.is_outdated = true;
            }
        }
    }

    /// Adds a subscriber, or replaces its earlier registration. A stale registration is ignored.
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
                if !key.is_room() && subscriber.node != self.me {
                    self.guest_count += 1;
                }
                // Almost every user has a single session, but `Vec` would allocate room for four.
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
            if *node != self.me {
                self.guest_count -= 1;
            }
            self.changed_users.insert(key.clone());
        }
    }

    /// Removes and returns the subscribers on the peers matching `is_removed`.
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

    // ---- Stored messages ------------------------------------------------------------------------

    /// Sends a stream's new messages to every subscriber that is ready for them.
    pub fn deliver<W>(&mut self, ctx: &Context<'_>, streams: &mut Store<W>, key: &StreamKey) {
        self.deliver_confirmed(ctx, streams, key, &[]);
    }

    /// Like [`Self::deliver`], but also sends the withheld deliveries that are now `confirmed`,
    /// even if the confirmation was slow. Otherwise, slow replicas would block delivery forever.
    fn deliver_confirmed<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut Store<W>,
        key: &StreamKey,
        confirmed: &[SentDelivery],
    ) {
        let Ok(served) = streams.served(ctx, key) else {
            return;
        };
        let members = Conversation::of(served.view, key);
        // A sync can unload a room whose readers are behind. They wait for its activation, because
        // until then the room looks empty.
        let passive_top = match served.residency(ctx, key) {
            Residency::Passive(top) => top,
            _ => 0,
        };
        let mut lowest_cursor = None;
        let partition = streams.partitions().of(ctx.partition(key));
        let may_push = partition.may_push(ctx.now_ms());
        let mut withheld = Vec::new();
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            let progress = subscriber.progress.as_mut();
            let Some(progress) = progress.filter(|progress| progress.cursor() >= passive_top)
            else {
                continue;
            };
            if let Some(members) = &members {
                progress.note_removals(members);
            }
            if ctx.now < progress.wait_until {
                self.to_deliver.insert(key.clone());
            } else if let Some(mut delivery) =
                subscriber.next_delivery(&served, key, members.as_ref())
            {
                let delta = delivery.members.as_ref();
                let has_data = !delivery.messages.is_empty()
                    || delta.is_some_and(|delta| !delta.changes.is_empty());
                let may_send = may_push
                    || !has_data
                    || confirmed.iter().any(|earlier| earlier.is_for(subscriber));
                let is_remote = subscriber.node != self.me;
                if let Some(progress) = &mut subscriber.progress {
                    progress.begin_delivery(&mut delivery, may_send && is_remote && key.is_room());
                }
                let sent = SentDelivery {
                    key: key.clone(),
                    node: subscriber.node.clone(),
                    session: delivery.session,
                    nonce: delivery.nonce,
                    position: delivery.position,
                    sent_at: (is_remote && !delivery.may_defer_reply).then_some(ctx.now),
                };
                if may_send {
                    let request = Request::Deliver(delivery);
                    let pending = Some(Pending::Delivery(sent));
                    let request = PeerRequest::new(ctx, &subscriber.node, request, pending)
                        .until(ctx.deadline() + DEFERRAL_MAX);
                    self.effects.push(Effect::Request(request));
                } else {
                    withheld.push(sent);
                }
            }
            // Track the cursor of the subscriber that is furthest behind.
            let cursor = subscriber.progress.as_ref().map(Progress::cursor);
            lowest_cursor = lowest_cursor.into_iter().chain(cursor).min();
        }
        if !withheld.is_empty() {
            let pending = Pending::Confirmation(key.clone(), withheld);
            self.effects.push(Effect::Confirm(key.clone(), pending));
        }
        if !key.is_room() {
            return;
        }
        if self.grace_periods.contains_key(key) {
            self.to_deliver.insert(key.clone());
        } else {
            // A message becomes history once every subscribed node has received it.
            let delivered = lowest_cursor.unwrap_or(served.committed);
            streams.mark_delivered(ctx, key, delivered);
        }
    }

    /// Like [`Self::deliver`], but first clears the backoff of local readers. Call this when one of
    /// them has capacity again.
    pub fn resume_local<W>(&mut self, ctx: &Context<'_>, streams: &mut Store<W>, key: &StreamKey) {
        for subscriber in self.by_key.get_mut(key).into_iter().flatten() {
            if subscriber.node == self.me
                && let Some(progress) = &mut subscriber.progress
            {
                progress.wait_until = Duration::ZERO;
            }
        }
        self.deliver(ctx, streams, key);
    }

    /// Returns whether a delivery of this stream to a local reader is still in flight.
    fn has_local_delivery_in_flight(&self, key: &StreamKey) -> bool {
        let mut subscribers = self.by_key.get(key).into_iter().flatten();
        subscribers.any(|subscriber| {
            subscriber.node == self.me
                && subscriber
                    .progress
                    .as_ref()
                    .is_some_and(Progress::is_in_flight)
        })
    }

    fn handle_delivery_outcome(
        &mut self,
        ctx: &Context<'_>,
        sent: &SentDelivery,
        outcome: Outcome,
    ) {
        let mut subscribers = self.by_key.get_mut(&sent.key).into_iter().flatten();
        let subscriber = subscribers.find(|known| sent.is_for(known));
        let Some(subscriber) = subscriber else { return };
        let Some(progress) = &mut subscriber.progress else {
            return;
        };
        progress.handle_response(ctx.now, sent.position, outcome);
        match outcome {
            Outcome::NotOwner => self.remove(&sent.key, &sent.node, sent.session),
            // The reader will register again. Until then it receives only transient messages.
            Outcome::OutOfOrder => subscriber.progress = None,
            Outcome::Done => return,
            _ => {
                self.to_deliver.insert(sent.key.clone());
                return;
            }
        }
        if sent.key.is_room() {
            self.start_grace_period(ctx, sent.key.clone());
        }
    }

    // ---- Memberships ----------------------------------------------------------------------------

    /// Notifies a user's sessions on all nodes of a committed change to the user's room index.
    ///
    /// `reply_to` receives `Done` once the sessions have applied the change, or after
    /// [`CHECK_TIME`] if a node or a room's owner does not respond. Timing out does not affect
    /// which messages those sessions receive, because that depends only on versions and the room's
    /// own order.
    pub fn announce(&mut self, ctx: &Context<'_>, announcement: &Announcement, reply_to: C) {
        let inbox = StreamKey::from(&announcement.user);
        let mut nodes = self.other_nodes(&inbox);
        nodes.push(self.me.clone());
        let id = self
            .announcements
            .begin(nodes.len(), ctx.now + CHECK_TIME, reply_to);
        for node in nodes {
            let request = Request::call(announcement.clone());
            let pending = Some(Pending::Announcement(inbox.clone(), id));
            self.effects.push(Effect::Request(PeerRequest::new(
                ctx, &node, request, pending,
            )));
        }
    }

    // ---- Queries --------------------------------------------------------------------------------

    /// Returns whether a stream has any subscribers. For an inbox, this means that the user is
    /// online.
    pub fn has_subscribers(&self, key: &StreamKey) -> bool {
        self.by_key.contains_key(key)
    }

    /// Returns whether a room has no subscribers and is not waiting for any to re-register.
    pub fn is_deserted(&self, room: &StreamKey) -> bool {
        !self.has_subscribers(room) && !self.grace_periods.contains_key(room)
    }

    /// Returns whether all of a room's readers have received everything up to `offset`.
    pub fn is_delivered(&self, room: &StreamKey, offset: Offset) -> bool {
        let mut readers = self
            .of(room)
            .iter()
            .filter_map(|subscriber| subscriber.progress.as_ref());
        !self.grace_periods.contains_key(room)
            && readers.all(|progress| progress.cursor() >= offset && !progress.is_in_flight())
    }

    /// Returns the distinct peers that have subscribers to a stream.
    pub fn other_nodes(&self, key: &StreamKey) -> Vec<NodeId> {
        if self.guest_count == 0 && !key.is_room() {
            return Vec::new();
        }
        let nodes = self.of(key).iter().map(|subscriber| &subscriber.node);
        let others: Set<&NodeId> = nodes.filter(|node| **node != self.me).collect();
        others.into_iter().cloned().collect()
    }

    /// Returns whether `node` reads the room and may still be unaware of a member's removal.
    pub(super) fn misses_removal(&self, room: &StreamKey, node: &NodeId) -> bool {
        self.of(room)
            .iter()
            .filter(|subscriber| subscriber.node == *node)
            .any(|subscriber| {
                subscriber
                    .progress
                    .as_ref()
                    .is_none_or(Progress::misses_removal)
            })
    }

    /// Returns the number of sessions on other nodes that belong to users owned by this node.
    pub fn guest_count(&self) -> usize {
        self.guest_count
    }

    /// Takes the users who may have come online or gone offline since the last call.
    pub fn take_changed_users(&mut self) -> Set<StreamKey> {
        std::mem::take(&mut self.changed_users)
    }

    /// Returns a user's sessions across the cluster, and the state of the inbox. `is_open_here` is
    /// as in [`Self::register`].
    pub fn user_report<W>(
        &self,
        ctx: &Context<'_>,
        streams: &Store<W>,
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
        let served = streams.served(ctx, inbox).ok();
        let used = served.filter(|served| {
            served.replica.streams().last_dropped(inbox) > 0 || served.stream.is_some()
        });
        let inbox = used.map(|served| InboxReport {
            position: served.position(served.committed),
            acked: served.stream.map_or(served.committed, |stream| stream.read),
            waiting: served
                .stream
                .map_or(0, |stream| stream.unread().messages as u64),
        });
        UserReport { sessions, inbox }
    }

    fn open_sessions(
        &self,
        inbox: &StreamKey,
        is_open_here: impl Fn(&StreamKey, SessionId) -> bool,
    ) -> Vec<&Subscriber> {
        self.of(inbox)
            .iter()
            .filter(|subscriber| {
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
