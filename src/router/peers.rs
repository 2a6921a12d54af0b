//! Links to the other nodes, requests from them, and the outcomes of all requests for their origins.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use futures_util::task::AtomicWaker;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::backend::Pending;
use super::messages::{GuestCopies, Waiter};
use super::{Counters, Histogram, Router, Session, Shard};
use crate::auth::login::TicketKey;
use crate::id::{NodeId, SessionId, StreamKey};
use crate::link::{Answer, Link, Outcome, PeerId, Question, Reply, Request, Ticket};
use crate::partition::ReplicaMessage;
use crate::protocol::api::route::ROOM_USERS_MAX;
use crate::protocol::receipts;
use crate::ring::PartitionId;
use crate::ring::view::Member;
use crate::store::{Position, Process, Resume};
use crate::subscriptions::rooms::PAGE_BYTES;
use crate::util::lock::locked;

/// The origin of a request, which gets the outcome.
#[derive(Debug)]
pub(super) enum Origin {
    /// A client, for its messages with `qos` 0. `taken` is the time at which the first one was read.
    Session {
        session: Arc<Session>,
        /// The client's ids of the messages.
        ids: Vec<Box<str>>,
        taken: Instant,
    },
    Backend {
        pending: Box<Pending>,
        taken: Instant,
    },
    ReplyTo(ReplyTo),
    /// A message that was copied to the nodes where the user is a guest.
    Guests(Arc<GuestCopies>),
    Registration {
        key: StreamKey,
        id: SessionId,
        nonce: u64,
    },
    /// Kept messages from a sender on this node.
    Append(Ticket),
    Delivery {
        key: StreamKey,
        session: SessionId,
        nonce: u64,
        /// Position of the reader after this delivery.
        position: Position,
        sent: Instant,
    },
    /// Requests that are repeated to a returning member.
    Missed(PeerId),
    /// Any other request. The function handles the answer.
    Then(OnAnswer),
}

type AnswerFn = dyn FnOnce(&Router, Outcome, Answer) + Send;

pub(super) struct OnAnswer(Box<AnswerFn>);

impl fmt::Debug for OnAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnAnswer")
    }
}

impl Origin {
    /// Handles the answer with a function. It is allocated, so frequent requests have variants of their own.
    pub fn then(handle: impl FnOnce(&Router, Outcome, Answer) + Send + 'static) -> Self {
        Self::Then(OnAnswer(Box::new(handle)))
    }
}

/// The link to one peer. A peer that restarts gets a new link.
#[derive(Debug)]
pub struct PeerLink {
    pub member: PeerId,
    /// Address at which the peer accepts links, as `host:port`.
    pub address: Arc<str>,
    link: Mutex<Link<Origin>>,
    counters: Arc<Counters>,
    /// The task that sends the requests.
    sender: AtomicWaker,
    /// The last connection has failed.
    broken: AtomicBool,
    /// Cancelled when the peer is no longer a member.
    pub gone: CancellationToken,
    /// Key of tickets for the peer, once the peer has sent it.
    pub ticket_key: OnceLock<TicketKey>,
    /// Verifies the names of the peer's sessions, once the peer has sent it.
    pub(crate) session_signer: OnceLock<super::SessionSigner>,
}

impl PeerLink {
    pub(super) fn new(member: &Member, link: Link<Origin>, counters: Arc<Counters>) -> Self {
        Self {
            member: member.into(),
            address: Arc::clone(&member.peer),
            link: Mutex::new(link),
            counters,
            sender: AtomicWaker::new(),
            broken: AtomicBool::new(false),
            gone: CancellationToken::new(),
            ticket_key: OnceLock::new(),
            session_signer: OnceLock::new(),
        }
    }

    pub fn node(&self) -> &NodeId {
        &self.member.node
    }

    pub fn is_connected(&self) -> bool {
        self.lock().is_connected()
    }

    /// Returns whether clients may be redirected to the peer. They may until a connection to the peer fails.
    pub fn is_reachable(&self) -> bool {
        !self.broken.load(Ordering::Relaxed)
    }

    /// Records whether the last attempt to connect has succeeded and the connection still exists.
    pub fn set_reachable(&self, reachable: bool) {
        self.broken.store(!reachable, Ordering::Relaxed);
    }

    /// Returns the number of queued requests and of unanswered ones.
    pub fn depth(&self) -> (usize, usize) {
        let link = self.lock();
        (link.waiting(), link.unanswered)
    }

    pub(super) fn is_for(&self, member: &Member) -> bool {
        self.member == PeerId::from(member) && self.address == member.peer
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Link<Origin>> {
        locked(&self.link)
    }

    /// Calls `act`. Counts if messages begin to wait for the window, and wakes the sender if they may go on.
    pub(super) fn with_window<R>(&self, act: impl FnOnce(&mut Link<Origin>) -> R) -> R {
        let mut link = self.lock();
        let waited = link.waits_for_window();
        let result = act(&mut link);
        match (waited, link.waits_for_window()) {
            (false, true) => self.counters.peer_window_full.add(),
            (true, false) => self.sender.wake(),
            _ => {}
        }
        result
    }

    /// Queues a request. If the queue is full, counts that and returns the origin as an error.
    pub(super) fn push(
        &self,
        request: Request,
        origin: Option<Origin>,
        deadline: Instant,
    ) -> Result<(), Option<Origin>> {
        let pushed = self.with_window(|link| link.push(request, origin, deadline));
        match &pushed {
            Ok(()) => self.sender.wake(),
            // A closed link refuses requests, but is not full.
            Err(_) if self.gone.is_cancelled() => {}
            Err(_) => self.counters.peer_queue_full.add(),
        }
        pushed
    }

    /// Takes the requests that may be sent now.
    pub fn take_batch(&self, requests_max: usize, bytes_max: usize) -> Vec<(u64, Request)> {
        self.with_window(|link| link.take_batch(requests_max, bytes_max))
    }

    /// Like [`Self::take_batch`]. If there are none, wakes the caller when there are some.
    pub fn poll_batch(
        &self,
        cx: &Context<'_>,
        requests_max: usize,
        bytes_max: usize,
    ) -> Poll<Vec<(u64, Request)>> {
        self.sender.register(cx.waker());
        unless_empty(self.take_batch(requests_max, bytes_max))
    }
}

/// Where the answer to a request goes.
#[derive(Debug)]
pub enum ReplyTo {
    Task(oneshot::Sender<(Outcome, Answer)>),
    /// Another node, with the queue for the answer and the number of the request on that connection.
    Peer(Arc<ReplyQueue>, u64),
}

impl ReplyTo {
    pub fn answer(self, outcome: Outcome, answer: Answer) {
        match self {
            // A task may have stopped waiting.
            Self::Task(reply_to) => drop(reply_to.send((outcome, answer))),
            Self::Peer(replies, seq) => replies.push(seq, outcome, answer),
        }
    }
}

/// The answers to one connection of a peer. While too many wait, the peer's requests are not read.
#[derive(Debug, Default)]
pub struct ReplyQueue {
    replies: Mutex<Vec<Reply>>,
    sender: AtomicWaker,
}

impl ReplyQueue {
    /// Queues an answer. Requests with number 0 need none.
    pub fn push(&self, seq: u64, outcome: Outcome, answer: Answer) {
        if seq != 0 {
            locked(&self.replies).push(Reply {
                seq,
                outcome,
                answer,
            });
            self.sender.wake();
        }
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.replies).len()
    }

    pub fn take(&self) -> Vec<Reply> {
        std::mem::take(&mut *locked(&self.replies))
    }

    /// Like [`Self::take`]. If there are none, wakes the caller when there are some.
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<Vec<Reply>> {
        self.sender.register(cx.waker());
        unless_empty(self.take())
    }
}

fn unless_empty<T>(items: Vec<T>) -> Poll<Vec<T>> {
    if items.is_empty() {
        return Poll::Pending;
    }
    Poll::Ready(items)
}

impl Router {
    /// Handles a new connection from a peer, which registers everything again. So the peer's earlier readers, room
    /// members and presence subscriptions are removed. The peer may have removed those of this node, too.
    pub fn peer_opened(&self, peer: &NodeId) {
        let now = self.since_start();
        for shard in &self.shards {
            let shard = &mut *locked(shard);
            for room in shard.directory.retain_nodes(|node| node != peer) {
                shard.await_members(now, room);
            }
            shard.rosters.retain_nodes(now, |node| node != peer);
            // The peer subscribes again to what it still needs. This also corrects a lost request to end one.
            shard.watchers.retain(|(_, node)| node != peer);
        }
        self.tell_again(peer);
    }

    /// Records the replication time when a replica acknowledges the measured operation.
    fn time_copy(&self, shard: &mut Shard, by: (Process, PartitionId), new: &[ReplicaMessage]) {
        let Some((node, partition, sent, at)) = shard.copying else {
            return;
        };
        let has_acked = |message: &ReplicaMessage| matches!(message, ReplicaMessage::Acked { offset, .. } if *offset >= sent);
        if (node, partition) == by && new.iter().any(has_acked) {
            self.timings.replication.record(self.since(at));
            shard.copying = None;
        }
    }

    /// Registers this node's readers, room members and presence subscriptions again after a new connection in either
    /// direction, and repeats replication messages, because earlier ones may be lost.
    fn tell_again(&self, peer: &NodeId) {
        self.with_each_shard(|shard, ctx, _| {
            for (key, id) in (shard.directory).readers_of(|_, owner| owner == Some(peer)) {
                self.register(shard, ctx, &key, id);
            }
            shard.rooms.forgotten_by(peer);
            self.send_reports(shard, ctx);
            (shard.watches).ask_again(|_, owner| owner == Some(peer));
        });
        if self.has_joined() {
            self.with_each_shard(|shard, ctx, topology| {
                if let Some(member) = topology.view.member(peer) {
                    // The measured operation may never be acknowledged.
                    shard.copying = None;
                    shard.streams.connected(ctx, member.into());
                }
            });
        }
    }

    /// Handles a batch of requests from a peer. The replies go to `replies`, now or later.
    pub fn peer_requests(
        &self,
        peer: &PeerId,
        batch: impl IntoIterator<Item = (u64, Request)>,
        replies: &Arc<ReplyQueue>,
    ) {
        let mut copies = BTreeMap::new();
        for (seq, request) in batch {
            if let Request::Replica(partition, message) = request {
                let messages: &mut Vec<_> = copies.entry(partition).or_default();
                messages.push(*message);
            } else {
                self.replicate(peer, &mut copies);
                self.peer_request(peer, seq, request, replies);
            }
        }
        self.replicate(peer, &mut copies);
    }

    /// Handles and removes these replication messages. Each partition gets all of its messages at once, so it answers many
    /// operations with one acknowledgement.
    fn replicate(&self, peer: &PeerId, copies: &mut BTreeMap<PartitionId, Vec<ReplicaMessage>>) {
        while let Some((partition, messages)) = copies.pop_first() {
            let from = Process::new(&peer.node, peer.generation);
            self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
                self.time_copy(shard, (from, partition), &messages);
                shard.streams.receive(ctx, from, partition, messages);
            });
        }
    }

    fn peer_request(&self, peer: &PeerId, seq: u64, request: Request, replies: &Arc<ReplyQueue>) {
        let (mut outcome, mut answer) = (Outcome::Done, Answer::None);
        let reply_to = || ReplyTo::Peer(Arc::clone(replies), seq);
        match request {
            Request::Envelope(envelope) => {
                return self.route(envelope, (seq != 0).then(|| Origin::ReplyTo(reply_to())));
            }
            Request::Append(append) => {
                return self.with_shard(&append.to.clone(), |shard, ctx, _| {
                    self.append(shard, ctx, append, Waiter::ReplyTo(reply_to()));
                });
            }
            Request::Remove { removal, from } => {
                return self.remove_here(&removal, from, reply_to());
            }
            Request::Replica(..) => unreachable!("`peer_requests` handles these"),
            Request::Register(registration) => {
                let key = registration.key.clone();
                (outcome, answer) = self.with_shard(&key, |shard, ctx, _| {
                    // Deliver messages on the next tick, when the reader's node has this answer.
                    shard.hungry.insert(key.clone());
                    self.register_subscriber(shard, ctx, &peer.node, registration)
                });
            }
            Request::Unregister(key, session) => {
                Self::unregister(&mut self.shard(&key), &peer.node, key, session);
            }
            Request::Deliver(delivery) => {
                outcome = self.take_delivery(&mut self.shard(&delivery.key), &delivery);
            }
            Request::Ack(user, position) => {
                let inbox = StreamKey::Inbox(user);
                self.with_shard(&inbox, |shard, ctx, _| {
                    shard.streams.ack(ctx, &inbox, position);
                });
            }
            Request::Evict(eviction) => {
                let shard = self.mutex_of(eviction.partition);
                self.with_locked(shard, |shard, ctx, _| Self::evict(shard, ctx, &eviction));
            }
            Request::UnderReplicated(streams, ring) => {
                locked(&self.waiting).insert(peer.node.clone(), (streams, ring));
            }
            Request::Members { room, whole, users } => {
                let key = StreamKey::Room(room.clone());
                outcome = self.with_shard(&key, |shard, ctx, _| {
                    self.take_members(shard, ctx, &peer.node, &room, (whole, &users))
                });
            }
            Request::Watch { key, ends } => {
                (outcome, answer) = self.take_watch(&peer.node, &key, ends);
            }
            Request::Presence { key, count, who } => self.with_shard(&key, |shard, ctx, _| {
                self.take_presence(shard, ctx, (&key, count), who.as_ref());
            }),
            Request::Command(key, command) => outcome = self.command_here(&key, command.into()),
            Request::Broadcast { frame, body_bytes } => self.take_broadcast(&frame, body_bytes),
            Request::Ask(question) => (outcome, answer) = self.answer(question),
            Request::Replace(user, session) => {
                let inbox = StreamKey::Inbox(user);
                self.shard(&inbox).replace_session(&inbox, session);
            }
            Request::Disconnect { user, begun_by_ms } => {
                if begun_by_ms.is_none() {
                    self.remember_disconnect(&user);
                }
                answer = Answer::Closed(self.close_sessions_of(&user, begun_by_ms));
            }
        }
        replies.push(seq, outcome, answer);
    }

    /// Answers a question about users or a room, if this node may serve them.
    pub(super) fn answer(&self, question: Question) -> (Outcome, Answer) {
        let answer = match question {
            Question::Online(users) => {
                let online = users.iter().map(|user| {
                    let inbox = StreamKey::from(user);
                    self.with_shard(&inbox, |shard, ctx, _| {
                        (ctx.may_serve(&inbox)).then(|| shard.directory.is_online(&inbox))
                    })
                });
                online.collect::<Option<_>>().map(Answer::Online)
            }
            Question::Sessions(user) => self.known_user(&user).map(Answer::Sessions),
            Question::Roster { room, after, max } => {
                let key = StreamKey::Room(room.clone());
                let max = usize::try_from(max.min(ROOM_USERS_MAX)).unwrap_or(usize::MAX);
                let page = self.with_shard(&key, |shard, ctx, _| {
                    (ctx.may_serve(&key)).then(|| shard.rosters.page(&room, after.as_ref(), max))
                });
                page.map(Answer::Roster)
            }
            Question::History { key, at, latest } => {
                let resume = at.map_or(Resume::Unknown, Resume::After);
                let page = self.with_shard(&key, |shard, ctx, _| match latest as usize {
                    0 => shard.streams.history(ctx, &key, resume, PAGE_BYTES),
                    count => (shard.streams).latest(ctx, &key, at, (count, PAGE_BYTES)),
                });
                return match page {
                    Ok(page) => (Outcome::Done, Answer::History(Box::new(page))),
                    Err(outcome) => (outcome, Answer::None),
                };
            }
        };
        answer.map_or((Outcome::NotOwner, Answer::None), |it| (Outcome::Done, it))
    }

    /// Asks an owner, which may be this node. The caller must not hold a shard's lock.
    pub(super) fn ask(
        &self,
        owner: &NodeId,
        question: Question,
        origin: Origin,
        deadline: Instant,
    ) {
        if *owner == self.me {
            let (outcome, answer) = self.answer(question);
            return self.settle_with(origin, outcome, answer, None);
        }
        self.request(owner, Request::Ask(question), origin, deadline);
    }

    /// Sends a request to another node. Returns the origin if there is no connection or the queue is full.
    pub(super) fn push_to(
        &self,
        node: &NodeId,
        request: Request,
        origin: Option<Origin>,
    ) -> Result<(), Option<Origin>> {
        let topology = self.topology.load();
        let Some(link) = topology.link(node).filter(|link| link.is_connected()) else {
            return Err(origin);
        };
        link.push(request, origin, self.deadline())
    }

    /// Queues a request to another node, also while there is no connection. The origin gets the outcome.
    pub(super) fn request(
        &self,
        node: &NodeId,
        request: Request,
        origin: Origin,
        deadline: Instant,
    ) {
        let refused = match self.topology.load().link(node) {
            None => Some(origin),
            Some(link) => link.push(request, Some(origin), deadline).err().flatten(),
        };
        self.settle(refused, Outcome::Unreachable, None);
    }

    /// Sends a request to another node and waits for the answer. Without an answer from the node, the outcome is `Unreachable` or `Unknown`.
    pub(super) fn request_of_task(
        &self,
        node: &NodeId,
        request: Request,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        let origin = Origin::ReplyTo(ReplyTo::Task(reply_to));
        self.request(node, request, origin, deadline);
        answer
    }

    /// Handles a new connection to a peer.
    pub fn link_connected(&self, link: &Arc<PeerLink>) {
        // The registrations below replace these requests.
        let outdated = link.lock().connected();
        drop(outdated);
        self.tell_what_was_missed(link);
        self.tell_again(link.node());
    }

    /// Handles a broken connection to a peer. The requests in flight get the outcome `Unknown`.
    pub fn link_disconnected(&self, link: &Arc<PeerLink>) {
        let sent = link.lock().disconnected();
        for origin in sent {
            self.settle(Some(origin), Outcome::Unknown, Some(link.node()));
        }
    }

    pub fn link_reply(&self, link: &Arc<PeerLink>, reply: Reply) {
        let origin = link.with_window(|link| link.reply(reply.seq));
        if let Some(origin) = origin {
            self.settle_with(origin, reply.outcome, reply.answer, Some(link.node()));
        }
    }

    /// Reports the outcome of a request to its origin. `by` is the node that was asked.
    pub(super) fn settle(&self, origin: Option<Origin>, outcome: Outcome, by: Option<&NodeId>) {
        if let Some(origin) = origin {
            self.settle_with(origin, outcome, Answer::None, by);
        }
    }

    /// Like [`Self::settle`], with the answer. The caller must not hold a shard's lock.
    fn settle_with(&self, origin: Origin, outcome: Outcome, answer: Answer, by: Option<&NodeId>) {
        let path = by.map_or(&self.timings.local, |_| &self.timings.hop);
        self.settle_on(Some(path), origin, outcome, answer, by);
    }

    /// Like [`Self::settle_with`]. `path` is the path of a message, or `None` if its delivery was recorded before.
    fn settle_on(
        &self,
        path: Option<&Histogram>,
        origin: Origin,
        outcome: Outcome,
        answer: Answer,
        by: Option<&NodeId>,
    ) {
        match origin {
            Origin::Session {
                session,
                ids,
                taken,
            } => {
                let receipt = self.unkept_receipt((taken, ids.len()), path, outcome);
                session.pass_on(&receipts(ids.iter().map(|id| &**id), &receipt));
            }
            Origin::Backend { pending, taken } => {
                pending.settle(self.unkept_receipt((taken, 1), path, outcome));
            }
            Origin::ReplyTo(reply_to) => reply_to.answer(outcome, answer),
            Origin::Guests(copies) => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.since(copies.sent));
                }
                if let Some((origin, outcome)) = copies.answered(outcome) {
                    self.settle_on(None, origin, outcome, Answer::None, by);
                }
            }
            Origin::Registration { key, id, nonce } => self.with_shard(&key, |shard, ctx, _| {
                self.registered(shard, ctx, &key, (id, nonce), outcome, &answer);
            }),
            Origin::Append(ticket) => self.with_shard(&ticket.send_queue.0, |shard, ctx, _| {
                self.answer_send_queue(shard, ctx, &ticket, outcome, &answer, &self.timings.hop);
            }),
            Origin::Delivery {
                key,
                session,
                nonce,
                position,
                sent,
            } => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.since(sent));
                }
                if let Some(by) = by {
                    self.with_shard(&key, |shard, ctx, _| {
                        let to = (by, session, nonce);
                        Self::delivered(shard, ctx, &key, to, position, outcome);
                        self.feed(shard, ctx, &key);
                    });
                }
            }
            Origin::Missed(member) if outcome == Outcome::Done => {
                locked(&self.missed).caught_up(&member);
            }
            Origin::Missed(_) => {}
            Origin::Then(OnAnswer(handle)) => handle(self, outcome, answer),
        }
    }
}
