//! The way of a message through this node, in its order: from the sender to the owner of the recipient's stream, and
//! from there to the sessions.
//!
//! A kept message (`qos` 1) waits in a send queue until the owner has stored it. Then the owner sends it to all readers of
//! the stream. A message with `qos` 0 is delivered at once or not at all. A message to many members of a room takes
//! several turns, and others can use the lock and the thread in between.
//!
//! All work on a stream runs under the lock of its shard. This keeps the order of messages to one node or session.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::backend::{Pending, RemovalPart};
use super::peers::{Origin, ReplyTo};
use super::rooms::{self, LocalRoom, LocalRooms};
use super::session::Queued;
use super::webhooks::Watched;
use super::{Batches, Histogram, Locked, PeerLink, Router, Session, Shard, Topology};
use crate::error::ErrorCode;
use crate::id::{NodeId, SessionId, Shown, StreamKey, UserId};
use crate::limits::work;
use crate::link::{
    Answer, Append, Delivery, Envelope, HOPS_MAX, Item, Outcome, Request, Source, Ticket, Traced,
};
use crate::partition::{Context, Effect, ReplicaMessage};
use crate::protocol::{self, Qos, Receipt, Recipient, Reply, Send, check_promise, receipts};
use crate::ring::PartitionId;
use crate::store::{Message, Position, Resume};
use crate::subscriptions::directory::{DELIVERY_BYTES, Progress};
use crate::subscriptions::rooms::{Content, Posted};
use crate::util::lock::locked;
use crate::util::trace::TraceContext;

/// Maximum time of a replication message in a link's queue. The replication protocol has timeouts of its own.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);
/// With so many queued bytes, a session gets no earlier messages of rooms until its client has read more. With half of
/// them, it gets no kept messages of its inbox.
pub const FEED_BYTES: usize = 2 * DELIVERY_BYTES;

/// The sender of a stored message, who gets the receipt.
#[derive(Debug)]
pub(super) enum Sender {
    Session(Arc<Session>),
    Backend(Box<Pending>),
}

/// The receiver of a stored message's outcome.
#[derive(Debug)]
pub enum Waiter {
    SendQueue(Ticket),
    /// A task of this node, or another node.
    ReplyTo(ReplyTo),
    /// A backend that removes messages.
    Removal(RemovalPart),
    /// Another waiter, and the webhooks.
    Watched(Box<Watched>),
}

impl Router {
    /// Sends a client's message. The caller has checked the rights. The receipt goes to the client, now or later.
    pub fn send(&self, session: &Arc<Session>, send: &Send<'_>) {
        let mut batches = Batches::default();
        self.enqueue(session, send, &mut batches);
        self.flush_batches(session, &mut batches);
    }

    /// Like [`Self::send`], but the message may wait in `batches` until the next [`Self::flush_batches`].
    pub fn enqueue(&self, session: &Arc<Session>, send: &Send<'_>, batches: &mut Batches) {
        if let (Recipient::Stream(to), Qos::AtMostOnce) = (&send.to, send.qos) {
            return self.batch_unkept(session, to, send, batches);
        }
        self.count_received(1, send.body.len());
        match &send.to {
            Recipient::Stream(to) => {
                if session.may_use(&send.id, to) {
                    if !send.echo {
                        session.mute(to, &send.id);
                    }
                    session.add_pending(send.body.len());
                    self.batch_kept(session, to, send, batches);
                } else {
                    session.fail(&send.id, ErrorCode::IdReused);
                }
            }
            Recipient::Everyone => {
                self.flush_batches(session, batches);
                let id = match &*send.id {
                    "" => &random_id().to_string(),
                    id => id,
                };
                self.broadcast(session.user(), id, send.body);
                if !send.id.is_empty() {
                    session.tell_receipt(&send.id, &Receipt::Sent);
                }
            }
        }
    }

    /// Counts messages of a client.
    pub(super) fn count_received(&self, messages: u64, body_bytes: usize) {
        self.counters.messages_in.add_many(messages);
        (self.counters.received_bytes).add_many(body_bytes as u64);
    }

    /// Sends a client's message that a handler has changed, like [`Self::send`].
    pub(crate) fn send_rewritten(&self, session: &Arc<Session>, mut send: Send<'_>) {
        send.notify &= check_promise(&send.to, send.qos, true).is_ok();
        // The program may send to everyone, even if its clients may not.
        self.send(session, &send);
    }

    /// Makes the message to be kept.
    pub(super) fn kept(&self, from: &UserId, send: &Send<'_>) -> Message {
        Message::new(from, &send.id, send.body, self.clock.unix_ms(), send.notify)
    }

    /// Sends kept messages after the earlier ones in their send queue. `trace` is that of the first one.
    pub(super) fn send_in_send_queue(
        &self,
        send_queue: (StreamKey, Source),
        messages: impl IntoIterator<Item = (Sender, Message)>,
        trace: Option<TraceContext>,
    ) {
        self.with_shard(&send_queue.0.clone(), |shard, ctx, _| {
            let deadline = ctx.now + self.config.node.limits.request_timeout;
            (shard.send_queues).push(send_queue, messages, trace.map(Box::new), deadline);
        });
    }

    /// Calls `f` with the shard of a key and its context, and then carries out the effects.
    pub(super) fn with_shard<R>(
        &self,
        key: &StreamKey,
        f: impl FnOnce(&mut Shard, &Context<'_>, &Topology) -> R,
    ) -> R {
        self.with_locked(self.mutex_of_key(key), f)
    }

    /// Calls `f` with each shard in turn, like [`Self::with_shard`].
    pub(super) fn with_each_shard(&self, mut f: impl FnMut(&mut Shard, &Context<'_>, &Topology)) {
        for shard in &self.shards {
            self.with_locked(shard, &mut f);
        }
    }

    pub(super) fn with_locked<R>(
        &self,
        shard: &Locked,
        f: impl FnOnce(&mut Shard, &Context<'_>, &Topology) -> R,
    ) -> R {
        let mut shard = locked(shard);
        // Load the topology under the shard's lock: a newer one is applied to this shard after the lock is released.
        let topology = self.topology.load();
        let access = self.config.access.load();
        let ctx = Context {
            now: self.since_start(),
            view: &topology.view,
            placement: &topology.placement,
            owners: &self.owners,
            config: &self.config.streams,
            rules: &access.rules,
        };
        let result = f(&mut shard, &ctx, &topology);
        self.carry_out(&mut shard, &ctx, &topology);
        let notices = std::mem::take(&mut shard.notices);
        drop(shard);
        self.wake_writer();
        for notice in notices {
            self.route(notice, None);
        }
        result
    }

    /// Carries out the effects of the streams, and sends the messages of the send queues, until nothing is left.
    fn carry_out(&self, shard: &mut Shard, ctx: &Context<'_>, topology: &Topology) {
        loop {
            let Some(effect) = shard.streams.next_effect() else {
                let Some((append, ticket)) = shard.send_queues.next_attempt() else {
                    return;
                };
                self.attempt(shard, ctx, append, ticket);
                continue;
            };
            match effect {
                Effect::Send(to, partition, message) => {
                    let member = ctx.placement.member(ctx.view, to);
                    let link = member.and_then(|member| topology.link(&member.id));
                    // Without a connection drop the message: each new connection begins by comparing both copies.
                    if let Some(link) = link.filter(|link| link.is_connected()) {
                        let now = self.clock.now();
                        if let ReplicaMessage::Append { offset, .. } = message {
                            shard.copying.get_or_insert((to, partition, offset, now));
                        }
                        let request = Request::Replica(partition, Box::new(message));
                        let _ = link.push(request, None, now + REPLICA_TIMEOUT);
                    }
                }
                Effect::Answer(to, outcome, answer) => {
                    self.answer_waiter(shard, ctx, to, outcome, answer);
                }
                Effect::Committed(key) => self.feed(shard, ctx, &key),
                Effect::Read(sender, id, by) => {
                    if let StreamKey::Inbox(user) = &by {
                        shard.notices.push(Envelope {
                            to: StreamKey::Inbox(sender),
                            frames: Reply::Delivered { id: &id, user }.frame(),
                            body_bytes: 0,
                            except: None,
                            hops: 0,
                            to_guests: false,
                            trace: None,
                        });
                    }
                }
                Effect::Expired(count) => self.counters.expired.add_many(count as u64),
                Effect::Evicted(count) => self.counters.history_evicted.add_many(count as u64),
                Effect::Displaced(count) => self.counters.unread_dropped.add_many(count as u64),
                Effect::Silent(process) => {
                    self.counters.holders_passed_over.add();
                    let peer = ctx.placement.member(ctx.view, process);
                    tracing::debug!(node = %self.me, peer = ?peer.map(|member| &member.id),
                        "a replica does not acknowledge; another node takes its place");
                }
            }
        }
    }

    /// Sends messages of a send queue to the owner of their stream.
    fn attempt(&self, shard: &mut Shard, ctx: &Context<'_>, append: Append, ticket: Ticket) {
        let Some(owner) = ctx.owner_elsewhere(ctx.partition(&append.to)) else {
            return self.append(shard, ctx, append, Waiter::SendQueue(ticket));
        };
        let count = append.messages.len() as u64;
        let bytes = append.messages.iter().map(Message::body_len).sum();
        let (request, origin) = (Request::Append(append), Some(Origin::Append(ticket)));
        if let Err(Some(Origin::Append(ticket))) = self.push_to(&owner.id, request, origin) {
            // The messages have not failed yet: the send queue waits and tries again.
            let busy = (Outcome::Busy, &Answer::None);
            shard.send_queues.outcome(ctx.now, &ticket, busy, |_, _| ());
        } else {
            self.counters.sent_on(count, bytes);
        }
    }

    /// Appends messages to a stream that this node owns. `waiter` gets the outcome.
    pub(super) fn append(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        append: Append,
        waiter: Waiter,
    ) {
        self.log_trace(append.trace.as_deref(), append.messages[0].id());
        let waiter = self.watched(&append.to, &append.messages, waiter);
        (shard.streams).append(ctx, &append.to, append.messages, append.previous, waiter);
    }

    pub(super) fn answer_waiter(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        waiter: Waiter,
        outcome: Outcome,
        answer: Answer,
    ) {
        match waiter {
            Waiter::ReplyTo(reply_to) => reply_to.answer(outcome, answer),
            Waiter::SendQueue(ticket) => {
                self.answer_send_queue(shard, ctx, &ticket, outcome, &answer, &self.timings.local);
            }
            Waiter::Removal(part) => part.settle(outcome),
            Waiter::Watched(it) => self.answer_watched(shard, ctx, *it, outcome, answer),
        }
    }

    /// Handles the outcome of a send queue's attempt. `deliveries` records the time of accepted messages.
    pub(super) fn answer_send_queue(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        ticket: &Ticket,
        outcome: Outcome,
        answer: &Answer,
        deliveries: &Histogram,
    ) {
        // Messages that were sent together and have the same outcome get their receipts together.
        let (mut alike, mut last) = (Vec::<Item<Sender>>::new(), outcome);
        (shard.send_queues).outcome(ctx.now, ticket, (outcome, answer), |item, outcome| {
            if (alike.first()).is_some_and(|it| (it.deadline, last) != (item.deadline, outcome)) {
                self.tell_sender(std::mem::take(&mut alike), last, answer, deliveries);
            }
            last = outcome;
            alike.push(item);
        });
        self.tell_sender(alike, last, answer, deliveries);
    }

    /// Sends the receipts of messages that have the same send queue, deadline and outcome.
    pub(super) fn tell_sender(
        &self,
        items: Vec<Item<Sender>>,
        outcome: Outcome,
        answer: &Answer,
        deliveries: &Histogram,
    ) {
        let Some(first) = items.first() else { return };
        let (count, left) = (
            items.len() as u64,
            first.deadline.saturating_sub(self.since_start()),
        );
        let took = self.config.node.limits.request_timeout.saturating_sub(left);
        self.timings.receipts[1].record_many(took, count);
        let (code, mut is_refused) = (self.error_of(outcome, count), false);
        let receipt = if let (None, &Answer::Appended { copies, .. }) = (code, answer) {
            let duplicate = outcome == Outcome::Repeated;
            if duplicate {
                self.counters.repeats.add_many(count);
            } else {
                self.counters.accepted.add_many(count);
                deliveries.record_many(took, count);
            }
            Receipt::Accepted { copies, duplicate }
        } else {
            let code = code.unwrap_or(ErrorCode::Unknown);
            is_refused = code != ErrorCode::Unknown;
            if outcome == Outcome::OverNodeShare
                && let Some(refused) = locked(&self.over_share).allow()
            {
                tracing::warn!(node = %self.me, user = %Shown::new(first.message.from()), refused,
                    "a user's messages have filled its share of a node's memory; more are refused");
            }
            let message = why(outcome, code).into();
            Receipt::Failed { code, message }
        };
        let session = match &first.sender {
            Sender::Session(session) => Some(Arc::clone(session)),
            Sender::Backend(_) => None,
        };
        let ids = items.iter().map(|item| item.message.id());
        let frames = session.map(|session| (session, receipts(ids, &receipt)));
        // The id of a refused message may be used for another recipient.
        for Item {
            sender, message, ..
        } in items
        {
            match sender {
                Sender::Session(session) => {
                    if is_refused {
                        session.free(message.id());
                    }
                    session.take_pending(message.body_len());
                }
                Sender::Backend(pending) => pending.settle(receipt.clone()),
            }
        }
        if let Some((session, frames)) = frames {
            session.pass_on(&frames);
        }
    }

    /// Sends new messages of a stream to all subscribers that have read the earlier ones.
    pub(super) fn feed(&self, shard: &mut Shard, ctx: &Context<'_>, key: &StreamKey) {
        let mut goes_on = true;
        while goes_on {
            goes_on = false;
            for (node, delivery) in Self::next_deliveries(shard, ctx, key) {
                let (session, nonce) = (delivery.session, delivery.nonce);
                let position = delivery.position;
                let mut outcome = Outcome::Unreachable;
                if node == self.me {
                    outcome = self.take_delivery(shard, &delivery);
                } else {
                    let origin = Some(Origin::Delivery {
                        key: key.clone(),
                        session,
                        nonce,
                        position,
                        sent: self.clock.now(),
                    });
                    if (self.push_to(&node, Request::Deliver(delivery), origin)).is_ok() {
                        self.counters.deliveries.add();
                        continue;
                    }
                }
                goes_on |= outcome == Outcome::Done;
                Self::delivered(shard, ctx, key, (&node, session, nonce), position, outcome);
            }
        }
        let Some(served) = shard.streams.served(ctx, key).filter(|_| key.is_room()) else {
            return;
        };
        if shard.awaited.contains_key(key) {
            // Try again on the next tick.
            shard.hungry.insert(key.clone());
            return;
        }
        // Messages that all nodes with members have received are history.
        let subscribers = shard.directory.subscribers(key).iter();
        let cursors = subscribers.filter_map(|it| it.progress.as_ref().map(Progress::cursor));
        let upto = cursors.min().unwrap_or(served.committed);
        shard.streams.delivered(ctx, key, upto);
    }

    /// Returns the next delivery to each subscriber of a stream, with its node.
    fn next_deliveries(
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
    ) -> Vec<(NodeId, Delivery)> {
        let mut deliveries = Vec::new();
        if let Some(served) = shard.streams.served(ctx, key) {
            for subscriber in shard.directory.subscribers_mut(key) {
                let progress = subscriber.progress.as_ref();
                if progress.is_some_and(|progress| ctx.now < progress.wait_until) {
                    shard.hungry.insert(key.clone());
                } else {
                    let next = subscriber.next_delivery(&served, key);
                    deliveries.extend(next.map(|next| (subscriber.node.clone(), next)));
                }
            }
        }
        deliveries
    }

    /// Gives a part of a stream to a reader of this node.
    pub(super) fn take_delivery(&self, shard: &mut Shard, delivery: &Delivery) -> Outcome {
        let (key, id) = (&delivery.key, delivery.session);
        let reader = shard.directory.reader_mut(key, id);
        let Some(reader) = reader.filter(|reader| reader.nonce == delivery.nonce) else {
            return Outcome::NotOwner;
        };
        if !reader.registered {
            // The owner's answer to the registration has not arrived yet.
            return Outcome::Busy;
        }
        // All offsets of one registration belong to the same history, so they can be compared.
        let at = reader.resume.and_then(Resume::position);
        let Some(at) = at.filter(|at| delivery.after.offset <= at.offset) else {
            // Messages in between are missing here, so the reader registers again from its position.
            reader.registered = false;
            shard.directory.unregistered.insert((key.clone(), id));
            return Outcome::OutOfOrder;
        };
        let session = reader.session.clone();
        let is_full = match &session {
            Some(session) => is_full(session),
            None => !room_at(&mut shard.rooms, key).is_none_or(|room| room.takes_more()),
        };
        if is_full {
            return Outcome::Busy;
        }
        reader.resume = Some(Resume::After(delivery.position));
        let epoch = delivery.position.epoch;
        let new = delivery.messages.iter();
        let new = new.filter(|(offset, _)| *offset > at.offset);
        let new = new.map(|&(offset, ref message)| (message, Position { epoch, offset }));
        if let Some(session) = session {
            let new = new.map(|(message, at)| protocol::Message::of(key, message, Some(at)));
            let mut frames = Vec::with_capacity(new.clone().map(|it| it.frame_bytes()).sum());
            let (mut count, mut bytes, mut replayed) = (0, 0, 0);
            for message in new {
                message.append_frame(&mut frames);
                replayed += usize::from(message.ts < reader.since_ms);
                (count, bytes) = (count + 1, bytes + message.body.len());
            }
            frames.shrink_to_fit();
            if replayed > 0 {
                // The user has asked for these by connecting. New messages count for their senders.
                self.charge_user(&session, work::of_stored(replayed, bytes));
            }
            let taken = count > 0 && session.push_paced(&frames.into());
            (self.counters).handed(u64::from(taken), count, bytes);
        } else {
            members_moved(&mut shard.rooms, key, Resume::After(at), delivery.position);
            self.post(&mut shard.rooms, key, |room| {
                for (message, at) in new {
                    room.post(Content::Kept(message.clone(), None), Some(at), None);
                }
            });
        }
        Outcome::Done
    }

    /// Handles the answer to a delivery up to `position`.
    pub(super) fn delivered(
        shard: &mut Shard,
        ctx: &Context<'_>,
        key: &StreamKey,
        (node, session, nonce): (&NodeId, SessionId, u64),
        position: Position,
        outcome: Outcome,
    ) {
        let mut subscribers = shard.directory.subscribers_mut(key).iter_mut();
        let subscriber =
            subscribers.find(|it| it.session == session && it.nonce == nonce && it.node == *node);
        let Some(subscriber) = subscriber else { return };
        let Some(progress) = &mut subscriber.progress else {
            return;
        };
        progress.answered(ctx.now, position, outcome);
        match outcome {
            Outcome::Done => return,
            Outcome::NotOwner => shard.directory.unregister(key, node, session),
            // The reader registers again. Until then it gets only messages that are not kept.
            Outcome::OutOfOrder => subscriber.progress = None,
            // Try again on the next tick or later.
            _ => {
                shard.hungry.insert(key.clone());
                return;
            }
        }
        if key.is_room() {
            shard.await_members(ctx.now, key.clone());
        }
    }

    /// Continues to feed a session after its client has read more.
    pub fn feed_session(&self, session: &Session) {
        self.feed_rooms(session);
        let inbox = &session.inbox;
        self.with_shard(inbox, |shard, ctx, _| self.feed_readers(shard, ctx, inbox));
    }

    /// Continues to feed the readers of this node, because one that had no space has some now.
    fn feed_readers(&self, shard: &mut Shard, ctx: &Context<'_>, key: &StreamKey) {
        let subscribers = shard.directory.subscribers_mut(key).iter_mut();
        for subscriber in subscribers.filter(|it| it.node == self.me) {
            if let Some(progress) = &mut subscriber.progress {
                progress.wait_until = Duration::ZERO;
            }
        }
        self.feed(shard, ctx, key);
    }

    /// Handles a client's acknowledgement of everything up to a position.
    pub fn ack(&self, session: &Session, position: Position) {
        let inbox = &session.inbox;
        self.with_shard(inbox, |shard, ctx, topology| {
            let Some(owner) = ctx.owner_elsewhere(ctx.partition(inbox)) else {
                return shard.streams.ack(ctx, inbox, position);
            };
            // The next acknowledgement makes up for a lost one. Half of the queue is reserved for other requests.
            if (topology.link(&owner.id)).is_some_and(|link| link.lock().has_room()) {
                let user = session.user().clone();
                let _ = self.push_to(&owner.id, Request::Ack(user, position), None);
            }
        });
    }
}

/// Returns whether a session takes no more stored messages, because its client has to read first.
fn is_full(session: &Session) -> bool {
    let outbox = session.outbox();
    if outbox.bytes() <= FEED_BYTES / 2 || session.is_inbox_next.swap(false, Ordering::Relaxed) {
        return false;
    }
    session.hungry.store(true, Ordering::Relaxed);
    // The writer may have emptied the outbox before the flag was set, and would not call `feed_session`. So check again.
    outbox.bytes() > FEED_BYTES / 2 || !session.take_hungry()
}

/// A message to several nodes where the user is a guest. The outcome is `Done` as soon as one node has delivered the
/// message, and otherwise the least certain of all answers.
#[derive(Debug)]
pub(super) struct GuestCopies {
    /// Number of missing answers, the outcome so far, and the origin until it has the outcome.
    state: Mutex<(usize, Outcome, Option<Origin>)>,
    pub sent: Instant,
}

impl GuestCopies {
    /// Creates the state for `count` copies of a message from `origin`.
    /// `here` is the outcome for the sessions of this node.
    pub fn new(count: usize, here: Outcome, origin: Origin, sent: Instant) -> Self {
        Self {
            state: Mutex::new((count, here, Some(origin))),
            sent,
        }
    }

    /// Adds an answer. Returns the origin and the outcome once the outcome is certain.
    pub fn answered(&self, outcome: Outcome) -> Option<(Origin, Outcome)> {
        let mut state = locked(&self.state);
        let (left, so_far, origin) = &mut *state;
        *left -= 1;
        *so_far = match (outcome, *so_far) {
            (Outcome::Done, _) | (_, Outcome::Done) => Outcome::Done,
            (Outcome::Unknown, _) | (_, Outcome::Unknown) => Outcome::Unknown,
            (Outcome::Unreachable | Outcome::Busy, _) => Outcome::Unreachable,
            (_, so_far) => so_far,
        };
        let is_certain = *so_far == Outcome::Done || *left == 0;
        Some((origin.take_if(|_| is_certain)?, *so_far))
    }
}

impl Router {
    /// Makes the envelope of a `qos` 0 message.
    pub(super) fn envelope(
        &self,
        from: &UserId,
        to: &StreamKey,
        send: &Send<'_>,
        trace: Option<TraceContext>,
    ) -> Envelope {
        let message = self.unkept(from, Some(to), &send.id, send.body);
        Envelope {
            to: to.clone(),
            frames: Reply::Message(message).frame(),
            body_bytes: send.body.len(),
            except: None,
            hops: 0,
            to_guests: false,
            trace: trace.map(|context| {
                let id = Box::from(&*send.id);
                Box::new(Traced { context, id })
            }),
        }
    }

    /// Delivers an envelope to the sessions here, or forwards it to the next node.
    pub(super) fn route(&self, envelope: Envelope, origin: Option<Origin>) {
        self.route_until(envelope, origin, None);
    }

    /// Like [`Self::route`], for a message that has waited before, and may do so `until` then.
    pub(super) fn route_until(
        &self,
        envelope: Envelope,
        origin: Option<Origin>,
        until: Option<Instant>,
    ) {
        let topology = self.topology.load();
        let partition = topology.view.partition(envelope.to.as_str());
        let owner = topology.link_to_owner(partition);
        let Some(owner) = owner.filter(|_| !envelope.to_guests) else {
            if let Some((envelope, origin)) = self.put_off(partition, envelope, origin, until) {
                self.deliver(&topology, partition, &envelope, origin);
            }
            return;
        };
        if envelope.hops > 0 {
            self.counters.strays.add_many(envelope.messages());
        }
        self.forward(Some(owner), envelope, origin);
    }

    fn forward(
        &self,
        link: Option<&Arc<PeerLink>>,
        mut envelope: Envelope,
        mut origin: Option<Origin>,
    ) {
        let (messages, bytes, to_guests) =
            (envelope.messages(), envelope.body_bytes, envelope.to_guests);
        if let Some(link) = link.filter(|_| envelope.hops < HOPS_MAX) {
            envelope.hops += 1;
            match link.push(Request::Envelope(envelope), origin, self.deadline()) {
                Ok(()) => return self.counters.sent_on(messages, bytes),
                Err(unsent) => origin = unsent,
            }
        }
        let messages = if to_guests { 0 } else { messages };
        self.settle_unkept(messages, origin, Outcome::Unreachable);
    }

    /// Delivers an envelope to the stream's subscribers on this node. The owner also sends it to those on other nodes.
    fn deliver(
        &self,
        topology: &Topology,
        partition: PartitionId,
        envelope: &Envelope,
        mut origin: Option<Origin>,
    ) {
        if let Some(traced) = &envelope.trace {
            self.log_trace(Some(&traced.context), &traced.id);
        }
        let (to, to_guests) = (&envelope.to, envelope.to_guests);
        let (mut handed, mut nodes, messages) = (0, Vec::new(), envelope.messages());
        let mut here = Outcome::Offline;
        {
            let shard = &mut *locked(self.mutex_of(partition));
            for reader in shard.directory.readers(to) {
                // The members of a room may get the message later, so the room takes the origin and answers it then.
                if let Some(session) = &reader.session {
                    match session.offer_enveloped(&envelope.frames, messages, &self.counters) {
                        Queued::Yes => handed += 1,
                        Queued::Dropped => here = Outcome::Busy,
                        Queued::Closed => {}
                    }
                } else if !self.post_unkept(&mut shard.rooms, envelope, &mut origin) {
                    // The room was full. Do not forward the message, because the sender may repeat it.
                    return;
                }
            }
            if !to_guests {
                nodes = shard.directory.guest_nodes(to);
            }
        }
        self.counters.handed(handed, messages, envelope.body_bytes);
        // A message to a room counts as sent even if the room is empty.
        let sent = handed > 0 || to.is_room();
        let outcome = if sent || !nodes.is_empty() {
            Outcome::Done
        } else if to_guests || self.owners.is_ready(partition) {
            here
        } else {
            // Other nodes may have sessions that they have not registered here yet.
            Outcome::Unreachable
        };
        // If a session here has the message, the receipt does not depend on the guests.
        if sent || nodes.is_empty() {
            let messages = if to_guests { 0 } else { messages };
            self.settle_unkept(messages, origin.take(), outcome);
        }
        let copies = origin.map(|origin| {
            let sent = self.clock.now();
            Arc::new(GuestCopies::new(nodes.len(), here, origin, sent))
        });
        for node in &nodes {
            let mut copy = envelope.clone();
            copy.to_guests = true;
            let origin = copies.clone().map(Origin::Guests);
            self.forward(topology.link(node), copy, origin);
        }
    }

    /// Reports an outcome to the origin. Messages without an origin are only counted.
    fn settle_unkept(&self, messages: u64, origin: Option<Origin>, outcome: Outcome) {
        if origin.is_none() {
            self.error_of(outcome, messages);
        }
        self.settle(origin, outcome, None);
    }

    /// Records the receipts of `qos` 0 messages, and their delivery on `path` unless it failed. Returns their receipt.
    pub(super) fn unkept_receipt(
        &self,
        (taken, messages): (Instant, usize),
        path: Option<&Histogram>,
        outcome: Outcome,
    ) -> Receipt {
        let (took, count) = (self.since(taken), messages as u64);
        let code = self.error_of(outcome, count);
        self.timings.receipts[0].record_many(took, count);
        if let Some(path) = path.filter(|_| code.is_none()) {
            path.record_many(took, count);
        }
        code.map_or(Receipt::Sent, Into::into)
    }

    /// Queues a message of the program for one session, without storing it. Returns whether the session took it.
    pub(crate) fn say(&self, session: &Session, from: &UserId, id: &str, body: &str) -> bool {
        let message = self.unkept(from, Some(&session.inbox), id, body);
        let frame = Reply::Message(message).frame();
        let taken = session.offer(&frame, 1, &self.counters) == Queued::Yes;
        self.counters.handed(u64::from(taken), 1, body.len());
        taken
    }

    /// Sends a message to every session in the cluster. Deliveries are not confirmed.
    pub(super) fn broadcast(&self, from: &UserId, id: &str, body: &str) {
        let frame = Reply::Message(self.unkept(from, None, id, body)).frame();
        let body_bytes = body.len();
        for link in self.topology.load().links() {
            let frame = frame.clone();
            let request = Request::Broadcast { frame, body_bytes };
            // Nodes without a connection miss the message.
            if link.is_connected() && link.push(request, None, self.deadline()).is_ok() {
                self.counters.sent_on(1, body_bytes);
            }
        }
        self.take_broadcast(&frame, body_bytes);
    }

    /// Sends a message to every session of this node.
    pub(super) fn take_broadcast(&self, frame: &Bytes, body_bytes: usize) {
        for shard in &self.shards {
            let shard = locked(shard);
            let sessions = shard.directory.sessions();
            let offer =
                |session: &&Arc<Session>| session.offer(frame, 1, &self.counters) == Queued::Yes;
            let taken = sessions.filter(offer).count();
            self.counters.handed(taken as u64, 1, body_bytes);
        }
    }

    /// Returns a message that is not kept, to a stream or to everyone.
    pub(super) fn unkept<'a>(
        &self,
        from: &'a UserId,
        to: Option<&'a StreamKey>,
        id: &'a str,
        body: &'a str,
    ) -> protocol::Message<'a> {
        protocol::Message {
            position: None,
            id,
            from: from.as_str(),
            to,
            body,
            ts: self.clock.unix_ms(),
        }
    }

    /// Posts messages to a room, and sends them to as many members as one turn allows.
    fn post(&self, rooms: &mut LocalRooms, key: &StreamKey, post: impl FnOnce(&mut LocalRoom)) {
        let Some(room) = room_at(rooms, key) else {
            return;
        };
        let was_quiet = room.is_quiet();
        post(room);
        // A room that already had messages to send has its next turn scheduled.
        if was_quiet {
            self.fan_out(rooms, key);
        }
    }

    /// Posts a `qos` 0 message to a room. The sender gets the receipt once the members have the message, so it cannot
    /// send faster than they receive. If the room is full, the message is refused. Returns whether it was posted.
    fn post_unkept(
        &self,
        rooms: &mut LocalRooms,
        envelope: &Envelope,
        origin: &mut Option<Origin>,
    ) -> bool {
        if room_at(rooms, &envelope.to).is_some_and(|room| !room.takes_more_unkept()) {
            (self.counters.room_messages_dropped).add_many(envelope.messages());
            self.settle(origin.take(), Outcome::Busy, None);
            return false;
        }
        self.post(rooms, &envelope.to, |room| {
            let messages = envelope.messages();
            // Members that still catch up get nothing from the queue.
            for session in room.behind(rooms::Ticket::let_in) {
                let taken = self.offer_to_member(session, envelope, messages);
                (self.counters).handed(taken.into(), messages, envelope.body_bytes);
            }
            let content = Content::Unkept(envelope.clone(), messages);
            room.post(content, None, origin.take().map(Box::new));
        });
        true
    }

    /// Gives the `messages` of an envelope to a member, unless it has sent them or reads too slowly. Returns whether it did.
    fn offer_to_member(&self, session: &Session, envelope: &Envelope, messages: u64) -> bool {
        envelope.except != Some(session.id())
            && session.offer_enveloped(&envelope.frames, messages, &self.counters) == Queued::Yes
    }

    pub(super) fn fan_out(&self, rooms: &mut LocalRooms, key: &StreamKey) {
        let Some(room) = room_at(rooms, key) else {
            return;
        };
        let (mut taken, mut bytes) = (0, 0);
        let give = |session: &Arc<Session>, posted: &mut Posted<_>| {
            let (is_taken, messages, body_bytes) = match &mut posted.content {
                Content::Kept(message, encoded) => (
                    !session.is_muted(key, message.from(), message.id())
                        && session.push_paced(
                            encoded.get_or_insert_with(|| told(key, message, posted.at).frame()),
                        ),
                    1,
                    message.body_len(),
                ),
                Content::Unkept(it, messages) => (
                    self.offer_to_member(session, it, *messages),
                    *messages,
                    it.body_bytes,
                ),
            };
            if is_taken {
                taken += messages;
                bytes += body_bytes as u64;
            }
        };
        // Settling these origins takes no other shard's lock.
        let sent = |origin: Box<Origin>| self.settle(Some(*origin), Outcome::Done, None);
        let behind = room.behind_count();
        let unfinished = room.fan_out(self.config.fan_out_work, |it| it.is_lagging(), give, sent);
        if let (lagging @ 1.., StreamKey::Room(name)) = (room.behind_count() - behind, key) {
            self.counters.slow_reader_catch_ups.add_many(lagging as u64);
            rooms.settled(name);
        }
        self.counters.messages_out.add_many(taken);
        self.counters.delivered_bytes.add_many(bytes);
        if unfinished {
            locked(&self.unfinished).push_back(key.clone());
            self.fan_out_wakes.notify_one();
        }
    }

    /// Runs the next turn of the room that has waited longest. Returns whether there was one.
    pub fn fan_out_next(&self) -> bool {
        let next = locked(&self.unfinished).pop_front();
        let Some(key) = next else { return false };
        self.with_shard(&key, |shard, ctx, _| {
            self.fan_out(&mut shard.rooms, &key);
            // The room may have space for more messages now.
            self.feed_readers(shard, ctx, &key);
        });
        true
    }

    /// Runs the turns of all rooms, and yields to other tasks in between. Never returns.
    pub async fn keep_fanning_out(&self) {
        loop {
            self.fan_out_wakes.notified().await;
            while self.fan_out_next() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns the client's error code for an outcome, or `None` for success. Counts it as the error of `messages` messages.
    fn error_of(&self, outcome: Outcome, messages: u64) -> Option<ErrorCode> {
        let (code, counter) = match outcome {
            Outcome::Done | Outcome::Repeated => return None,
            Outcome::Offline => (ErrorCode::Offline, &self.counters.offline),
            Outcome::Unknown => (ErrorCode::Unknown, &self.counters.unknown),
            Outcome::InboxFull | Outcome::NodeFull => {
                (ErrorCode::InboxFull, &self.counters.messages_inbox_full)
            }
            Outcome::OverInboxShare | Outcome::OverNodeShare => {
                (ErrorCode::InboxFull, &self.counters.messages_over_share)
            }
            Outcome::RateLimited => (
                ErrorCode::RateLimited,
                &self.counters.messages_over_room_rate,
            ),
            Outcome::Unreachable
            | Outcome::TooMany
            | Outcome::NotOwner
            | Outcome::Busy
            | Outcome::OutOfOrder => (ErrorCode::Unreachable, &self.counters.unreachable),
        };
        counter.add_many(messages);
        Some(code)
    }

    /// Logs a traced message where it is stored or delivered.
    fn log_trace(&self, trace: Option<&TraceContext>, id: &str) {
        if let Some(trace) = trace {
            tracing::debug!(node = %self.me, id, traceparent = %trace, "traced message");
        }
    }
}

/// Returns an id for a message that came without one. Recipients recognise repeats by the sender and the id. 48 bits are
/// enough for that.
pub(super) fn random_id() -> u64 {
    rand::random::<u64>() >> 16
}

/// Returns the client's frame for a message. `at` is the position of a stored message.
pub(super) fn told<'a>(to: &'a StreamKey, message: &'a Message, at: Option<Position>) -> Reply<'a> {
    Reply::Message(protocol::Message::of(to, message, at))
}

/// Tells a room that this node continues in another epoch of the stream. Its members may have to catch up.
pub(super) fn members_moved(rooms: &mut LocalRooms, key: &StreamKey, from: Resume, to: Position) {
    if let (StreamKey::Room(name), Some(from)) = (key, from.position())
        && from.epoch != to.epoch
    {
        rooms.node_moved(name, from);
    }
}

/// Returns a room with members on this node. Inboxes have none.
fn room_at<'r>(rooms: &'r mut LocalRooms, key: &StreamKey) -> Option<&'r mut LocalRoom> {
    match key {
        StreamKey::Room(name) => rooms.by_name.get_mut(name),
        StreamKey::Inbox(_) => None,
    }
}

/// Returns the explanation for the sender of a refused message.
fn why(outcome: Outcome, code: ErrorCode) -> &'static str {
    match outcome {
        Outcome::OverInboxShare => {
            "your messages have filled your share of the recipient's inbox; it takes more once the recipient has \
             acked some"
        }
        Outcome::NodeFull => "the recipient's node has no memory left for more messages",
        Outcome::OverNodeShare => {
            "your unread messages have filled your share of the memory of the recipient's node; it takes more once \
             some of them are acked or too old"
        }
        _ => code.message(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{later, session, starting_with};
    use super::*;
    use crate::id::RoomName;
    use crate::protocol::{Join, JoinRoom};

    const MEMBERS: u64 = 500;
    const TURN_MAX: u64 = 100;

    #[test]
    fn a_message_to_a_large_room_is_distributed_in_small_turns() {
        let (router, clock) = starting_with(1 << 20);
        router.join();
        later(&router, &clock, Duration::from_millis(250));
        let room = RoomName::new("lobby").unwrap();
        let join = |number| {
            let member = session(&router, &UserId::new(&format!("u{number}")).unwrap());
            let join = Join {
                id: "j".into(),
                rooms: vec![JoinRoom::new(room.clone(), None)],
                single: true,
            };
            let mut joining = router
                .begin_join(&member, join)
                .expect("the session may join");
            while router.join_next(&mut joining) {}
            member
        };
        let members: Vec<_> = (0..MEMBERS).map(join).collect();
        let handed = || router.counters.messages_out.get();
        for (id, qos) in [("m1", Qos::AtLeastOnce), ("m2", Qos::AtMostOnce)] {
            let before = handed();
            let send = Send {
                id: id.into(),
                to: Recipient::Stream(StreamKey::Room(room.clone())),
                body: "1",
                qos,
                notify: false,
                echo: true,
            };
            router.send(&members[0], &send);
            let mut last = before;
            loop {
                let new = handed() - last;
                assert!(new <= TURN_MAX, "{new} members in one turn");
                last += new;
                if !router.fan_out_next() {
                    break;
                }
            }
            assert_eq!(last - before, MEMBERS);
        }
    }
}
