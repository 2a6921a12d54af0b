//! Requests from backends: to send messages in a user's name, to list and close sessions, and to remove stored
//! messages. Messages from backends at this node in one user's name to one recipient share a send queue, and stay in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::messages::{Sender, Waiter};
use super::peers::{Origin, ReplyTo};
use super::{PeerLink, Router};
use crate::error::{CloseCode, ErrorCode};
use crate::id::{NodeId, RoomName, StreamKey, UserId};
use crate::link::{
    Answer, InboxReport, Outcome, Question, Removal, Request, Source, UserReport, UserSession,
};
use crate::partition::Partition;
use crate::protocol::{Messages, Page, Qos, Receipt, Recipient, Send};
use crate::store;
use crate::subscriptions::roster::RosterPage;
use crate::util::lock::locked;
use crate::util::trace::TraceContext;

/// Maximum bytes of messages from backends without a receipt on one node, a guess. Above it they get `rate_limited`.
pub(super) const ROOM_BYTES: usize = 64 * 1024 * 1024;
/// Approximate memory of a message in addition to its body, in bytes.
const MESSAGE_BYTES: usize = 256;
/// Tolerated difference between the clocks of two nodes when sessions are selected by their start, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// Pause before a question is repeated, because a new view may lead to an answer.
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// Maximum time of one search for the messages of one sender. Sessions on the same thread wait for so long.
const SEARCH_TIME: Duration = Duration::from_millis(1);

/// A message from a backend without a receipt.
#[derive(Debug)]
pub struct Pending {
    receipt: oneshot::Sender<Receipt>,
    /// Part of the memory for backends' messages, released on drop.
    _room: OwnedSemaphorePermit,
}

impl Pending {
    pub(super) fn settle(self, receipt: Receipt) {
        // The backend may have closed its connection.
        let _ = self.receipt.send(receipt);
    }
}

/// A removal in progress on this node. The caller gets the answer when all parts are settled or dropped.
#[derive(Debug)]
struct Removing {
    removed: AtomicU64,
    /// Number of parts that are not done.
    undone: AtomicU64,
    /// The partition where the search has to go on, or 0.
    next: AtomicU32,
    reply_to: Option<ReplyTo>,
}

/// A part of a removal: either the search for streams, or the removal from one stream, which waits for all replicas.
/// If a part is dropped before it is settled, the removal has failed.
#[derive(Debug)]
pub struct RemovalPart {
    removing: Arc<Removing>,
    messages: u64,
}

impl RemovalPart {
    fn first(reply_to: ReplyTo) -> Self {
        let removing = Removing {
            removed: AtomicU64::new(0),
            undone: AtomicU64::new(1),
            next: AtomicU32::new(0),
            reply_to: Some(reply_to),
        };
        let (removing, messages) = (Arc::new(removing), 0);
        Self { removing, messages }
    }

    fn another(&self, messages: u64) -> Self {
        let removing = Arc::clone(&self.removing);
        removing.undone.fetch_add(1, Ordering::Relaxed);
        Self { removing, messages }
    }

    /// Ends this part. It is done if all replicas have removed the messages.
    pub(super) fn settle(self, outcome: Outcome) {
        if outcome == Outcome::Done {
            let removing = &*self.removing;
            (removing.removed).fetch_add(self.messages, Ordering::Relaxed);
            removing.undone.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Removing {
    fn drop(&mut self) {
        // Report the number after a failure too, because the next try does not find these messages again.
        let answer = Answer::Removed {
            messages: *self.removed.get_mut(),
            next: *self.next.get_mut(),
        };
        let outcome = match *self.undone.get_mut() {
            0 => Outcome::Done,
            _ => Outcome::Busy,
        };
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.answer(outcome, answer);
        }
    }
}

impl Router {
    /// Sends a backend's message in the name of a user. If the node stops before the receipt, the outcome is unknown.
    /// Only the owner of the stream recognises repeats, so one id may go to several recipients.
    pub(crate) fn send_of_backend(
        &self,
        from: &UserId,
        send: &Send<'_>,
        trace: Option<TraceContext>,
    ) -> oneshot::Receiver<Receipt> {
        self.counters.messages_of_backends.add();
        let bytes = send.body.len() as u64;
        self.counters.received_bytes.add_many(bytes);
        let (sender, receipt) = oneshot::channel();
        let room = match self.room_for(send) {
            Ok(room) => room,
            Err(code) => {
                // The caller holds the receiver.
                let _ = sender.send(code.into());
                return receipt;
            }
        };
        let pending = Box::new(Pending {
            receipt: sender,
            _room: room,
        });
        match (&send.to, send.qos) {
            (Recipient::Stream(to), Qos::AtLeastOnce) => {
                let mut message = self.kept(from, send);
                message.mark_of_backend();
                let send_queue = (to.clone(), Source::Backends(from.clone()));
                self.send_in_send_queue(send_queue, [(Sender::Backend(pending), message)], trace);
            }
            (Recipient::Stream(to), Qos::AtMostOnce) => {
                let taken = self.clock.now();
                let origin = Origin::Backend { pending, taken };
                self.route(self.envelope(from, to, send, trace), Some(origin));
            }
            (Recipient::Everyone, _) => {
                self.broadcast(from, &send.id, send.body);
                pending.settle(Receipt::Sent);
            }
        }
        receipt
    }

    fn room_for(&self, send: &Send<'_>) -> Result<OwnedSemaphorePermit, ErrorCode> {
        let bytes = u32::try_from(MESSAGE_BYTES + send.body.len()).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.backend_capacity).try_acquire_many_owned(bytes);
        room.map_err(|_| ErrorCode::RateLimited)
    }

    /// Returns the sessions and the state of the inbox of a user, as known to the user's owner.
    pub(crate) async fn user(&self, user: &UserId) -> Result<UserReport, ErrorCode> {
        let question = Question::Sessions(user.clone());
        match self.ask_owner_of(user.as_str(), question).await? {
            Answer::Sessions(known) => Ok(known),
            _ => Err(ErrorCode::Unreachable),
        }
    }

    /// Returns the users in a room, as known to its owner: at most `max` users whose ids sort after `after`.
    pub(crate) async fn room(
        &self,
        room: &RoomName,
        after: Option<&UserId>,
        max: u32,
    ) -> Result<RosterPage, ErrorCode> {
        let question = Question::Roster {
            room: room.clone(),
            after: after.cloned(),
            max,
        };
        match self.ask_owner_of(room.as_str(), question).await? {
            Answer::Roster(page) => Ok(page),
            _ => Err(ErrorCode::Unreachable),
        }
    }

    pub(crate) async fn messages(
        &self,
        key: &StreamKey,
        page: Page,
    ) -> Result<Messages, ErrorCode> {
        let question = Question::page(key.clone(), page);
        match self.ask_owner_of(key.as_str(), question).await? {
            Answer::History(history) => Ok(page.of(&history)),
            _ => Err(ErrorCode::Unreachable),
        }
    }

    /// Asks the owner of a user or room, which may change meanwhile, until it answers or the request timeout is over.
    async fn ask_owner_of(&self, name: &str, question: Question) -> Result<Answer, ErrorCode> {
        let deadline = self.deadline();
        loop {
            let (reply_to, answer) = oneshot::channel();
            let owner = self.topology.load().owner(name);
            let origin = Origin::ReplyTo(ReplyTo::Task(reply_to));
            self.ask(&owner, question.clone(), origin, deadline);
            if let Ok((Outcome::Done, answer)) = answer.await {
                return Ok(answer);
            }
            self.pause(deadline, ErrorCode::Unreachable).await?;
        }
    }

    /// Closes every session of a user with 4510, and returns their number. Asks all members, because right after a ring
    /// change the owner may not know all sessions yet. Fails with [`ErrorCode::Unknown`] if a member has not answered
    /// in time. The other members have closed their sessions.
    pub(crate) async fn disconnect(&self, user: &UserId) -> Result<u64, ErrorCode> {
        let mut closed = self.close_sessions_of(user, None);
        let deadline = self.deadline();
        self.remember_disconnect(user);
        let node = |link: &Arc<PeerLink>| link.node().clone();
        let mut members: Vec<_> = self.topology.load().links().map(node).collect();
        let (user, begun_by_ms) = (user.clone(), None);
        let request = Request::Disconnect { user, begun_by_ms };
        loop {
            let ask = |node| self.request_of_task(node, request.clone(), deadline);
            let mut answers = join_all(members.iter().map(ask)).await.into_iter();
            members.retain(|node| match answers.next() {
                Some(Ok((Outcome::Done, Answer::Closed(sessions)))) => {
                    closed += sessions;
                    false
                }
                _ => self.topology.load().link(node).is_some(),
            });
            if members.is_empty() {
                return Ok(closed);
            }
            self.pause(deadline, ErrorCode::Unknown).await?;
        }
    }

    /// Keeps a request to close a user's sessions for members that are down. Every member keeps it, because the one that
    /// the backend has called may be down when a lost member returns.
    pub(super) fn remember_disconnect(&self, user: &UserId) {
        let (user, begun_by_ms) = (user.clone(), Some(self.unix_ms()));
        let repeat = Request::Disconnect { user, begun_by_ms };
        locked(&self.missed).asked(self.since_start(), repeat);
    }

    /// Sends a returning member the requests that it has missed.
    pub(super) fn tell_what_was_missed(&self, link: &PeerLink) {
        let member = &link.member;
        let missed = locked(&self.missed).by(member);
        let Some(last) = missed.len().checked_sub(1) else {
            return;
        };
        tracing::info!(node = %self.me, peer = %member.node, requests = missed.len(),
            "a node that was considered dead has returned; sending it the requests that it missed");
        let deadline = self.deadline();
        for (index, request) in missed.into_iter().enumerate() {
            // Requests are handled in order, so the last answer is enough.
            let origin = (index == last).then(|| Origin::Missed(member.clone()));
            if link.push(request, origin, deadline).is_err() {
                // The queue is full. The next connection sends all of them again.
                return;
            }
        }
    }

    /// Returns the sessions and the state of the inbox of a user, or `None` if this node may not serve the user.
    pub(super) fn known_user(&self, user: &UserId) -> Option<UserReport> {
        let inbox = StreamKey::from(user);
        self.with_shard(&inbox, |shard, ctx, _| {
            if !ctx.may_serve(&inbox) {
                return None;
            }
            let open = self.open_sessions(shard, &inbox).into_iter();
            let open = open.map(|it| UserSession {
                node: it.node.clone(),
                session: it.session,
                since_ms: it.since_ms,
            });
            let mut sessions: Vec<_> = open.collect();
            sessions.sort();
            let served = shard.streams.served(ctx, &inbox);
            let inbox = served
                .filter(|served| served.copy.last_dropped(&inbox) > 0 || served.stream.is_some());
            let inbox = inbox.map(|served| InboxReport {
                position: served.position(served.committed),
                acked: served.stream.map_or(served.committed, |it| it.read),
                waiting: (served.stream).map_or(0, |it| it.waiting().messages as u64),
            });
            Some(UserReport { sessions, inbox })
        })
    }

    /// Closes the sessions of a user on this node, or only those that had started at `begun_by_ms` (milliseconds
    /// since the Unix epoch). Returns the number of sessions that were not closing already. The backend is asked anew
    /// about the user's next requests.
    pub(super) fn close_sessions_of(&self, user: &UserId, begun_by_ms: Option<u64>) -> u64 {
        // First, so that a session that escapes the close cannot use an old answer.
        if self.config.node.access.url.is_some() {
            self.with_answers(|answers, now| answers.forget(now, user));
        }
        let inbox = StreamKey::from(user);
        let shard = self.shard(&inbox);
        let latest = begun_by_ms.map_or(u64::MAX, |at| at.saturating_add(CLOCKS_DIFFER_MS));
        let sessions = shard.directory.readers(&inbox).iter();
        let sessions = sessions.filter(|reader| reader.since_ms <= latest);
        let sessions = sessions.filter_map(|reader| reader.session.as_ref());
        let (code, reason) = (CloseCode::Disconnected, "disconnected by a backend");
        let closed = sessions.filter(|session| session.outbox().finish(code, reason));
        let closed = closed.count() as u64;
        self.counters.disconnected.add_many(closed);
        closed
    }

    /// Removes stored messages on all nodes and returns their number. The copies of all members are removed by then. A repeat of a
    /// removed message within the dedupe window does not bring it back. Fails with [`ErrorCode::Unknown`] if a node has
    /// not answered in time. The other nodes have removed their messages.
    pub(crate) async fn remove(&self, removal: &Removal) -> Result<u64, ErrorCode> {
        let (deadline, mut removed) = (self.deadline(), 0);
        loop {
            let topology = self.topology.load_full();
            let nodes: Vec<NodeId> = match removal {
                Removal::AllIn(key) => vec![topology.owner(key.as_str())],
                Removal::SentBy(_) => {
                    let others = topology.links().map(|link| link.node());
                    others.chain([&self.me]).cloned().collect()
                }
            };
            let mut is_done = true;
            for answer in join_all(nodes.iter().map(|node| self.remove_at(node, removal))).await {
                removed += answer.0;
                is_done &= answer.1;
            }
            // A new view may have changed the owners of streams.
            if is_done && Arc::ptr_eq(&self.topology.load(), &topology) {
                return Ok(removed);
            }
            self.pause(deadline, ErrorCode::Unknown).await?;
        }
    }

    /// Removes the messages in a node's streams. Returns their number, and whether the node has searched all streams.
    async fn remove_at(&self, node: &NodeId, removal: &Removal) -> (u64, bool) {
        let (mut removed, mut is_done, mut from) = (0, true, 0);
        loop {
            let answer = if *node == self.me {
                let (reply_to, answer) = oneshot::channel();
                self.remove_here(removal, from, ReplyTo::Task(reply_to));
                tokio::task::yield_now().await;
                answer
            } else {
                let removal = removal.clone();
                let request = Request::Remove { removal, from };
                self.request_of_task(node, request, self.deadline())
            };
            let Ok((outcome, Answer::Removed { messages, next })) = answer.await else {
                return (removed, false);
            };
            removed += messages;
            is_done &= outcome == Outcome::Done;
            // The places of an honest node rise until the search ends.
            if next <= from {
                return (removed, is_done && next == 0);
            }
            from = next;
        }
    }

    /// Removes messages from the streams that this node owns. A search for a user's messages may cover millions of
    /// streams. It starts at the partition `from`, and the answer says where to go on.
    pub(super) fn remove_here(&self, removal: &Removal, from: u32, reply_to: ReplyTo) {
        let part = RemovalPart::first(reply_to);
        let user = match removal {
            Removal::AllIn(key) => {
                let outcome = self.remove_from(key, None, &part);
                return part.settle(outcome);
            }
            Removal::SentBy(user) => user,
        };
        let until = self.clock.now() + SEARCH_TIME;
        for (next, partition) in (1u32..).zip(self.partitions()).skip(from as usize) {
            let keys = |it: &Partition<Waiter>| -> Vec<StreamKey> {
                let streams = it.copy().into_iter().flat_map(store::PartitionLog::streams);
                streams.map(|(key, _)| key.clone()).collect()
            };
            for key in self.look_at(partition, keys) {
                // Ignore streams of other owners, because these nodes are asked as well.
                if self.remove_from(&key, Some(user), &part) == Outcome::Busy {
                    // A part that is not settled has failed.
                    drop(part.another(0));
                }
            }
            if self.clock.now() >= until && next < u32::from(self.owners.partitions.count()) {
                part.removing.next.store(next, Ordering::Relaxed);
                break;
            }
        }
        part.settle(Outcome::Done);
    }

    fn remove_from(&self, key: &StreamKey, from: Option<&UserId>, part: &RemovalPart) -> Outcome {
        let waiter = |messages| Waiter::Removal(part.another(messages));
        let removed = self.with_shard(key, |shard, ctx, _| {
            shard.streams.remove_messages(ctx, key, from, waiter)
        });
        removed.err().unwrap_or(Outcome::Done)
    }

    /// Waits before the next try. Fails with `late` if the deadline is too close.
    async fn pause(&self, deadline: Instant, late: ErrorCode) -> Result<(), ErrorCode> {
        if self.clock.now() + ASK_AGAIN >= deadline {
            return Err(late);
        }
        tokio::time::sleep(ASK_AGAIN).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{session, starting_with};
    use super::super::{Clock, SystemClock};
    use super::*;

    /// A clock that advances by a millisecond with each call.
    #[derive(Debug)]
    struct Looked(Instant, AtomicU64);

    impl Clock for Looked {
        fn now(&self) -> Instant {
            self.0 + Duration::from_millis(self.1.fetch_add(1, Ordering::Relaxed))
        }

        fn unix_ms(&self) -> u64 {
            1_732_350_000_000
        }
    }

    const INBOXES: u64 = 100;

    #[tokio::test]
    async fn the_messages_of_one_sender_are_removed_in_small_steps() {
        let (mut router, _) = starting_with(1 << 20);
        router.join();
        let spammer = UserId::new("spammer").unwrap();
        let sender = session(&router, &spammer);
        for number in 0..INBOXES {
            let to = StreamKey::Inbox(UserId::new(&format!("u{number}")).unwrap());
            let send = Send {
                id: number.to_string().into(),
                to: Recipient::Stream(to),
                body: "1",
                qos: Qos::AtLeastOnce,
                notify: false,
                echo: true,
            };
            router.send(&sender, &send);
        }
        router.clock = Arc::new(Looked(SystemClock.now(), AtomicU64::new(0)));
        let removal = Removal::SentBy(spammer);
        let (reply_to, first) = oneshot::channel();
        router.remove_here(&removal, 0, ReplyTo::Task(reply_to));
        let Ok((Outcome::Done, Answer::Removed { messages, next })) = first.await else {
            panic!("the first step has failed");
        };
        assert!(messages < INBOXES && next > 0);
        assert_eq!(router.remove(&removal).await, Ok(INBOXES - messages));
        assert_eq!(router.remove(&removal).await, Ok(0));
    }

    #[test]
    fn a_removal_with_an_unfinished_part_fails() {
        let (reply_to, mut answer) = oneshot::channel();
        let first = RemovalPart::first(ReplyTo::Task(reply_to));
        first.another(3).settle(Outcome::Done);
        drop(first.another(5));
        first.settle(Outcome::Done);
        let (messages, next) = (3, 0);
        let answer = answer.try_recv();
        assert_eq!(
            answer,
            Ok((Outcome::Busy, Answer::Removed { messages, next }))
        );
    }
}
