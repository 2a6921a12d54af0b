//! Requests from backends: to send messages in a user's name, to list sessions and give them orders, and to remove
//! stored messages. Messages from backends at this node in one user's name to one recipient share a send queue, and stay in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use ringpost_base::config::millis;
use ringpost_base::error::{ErrorCode, Outcome, Rejection};
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_base::util::trace::TraceContext;
use ringpost_chat::{Key, MessageKey, SentMark, Version};
use ringpost_messaging::limits::overload;
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::api::sessions::{ListedRoom, NamePattern, NodeReport, SessionOrder};
use ringpost_protocol::api::user::{IdempotencyKey, Removal, UserReport};
use ringpost_protocol::client::checked_around;
use ringpost_protocol::client::presence::{Clients, LIST_BYTES_MAX};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Messages, Page, SendRequest};
use ringpost_protocol::inspect::Observation;
use ringpost_protocol::link::{Answer, Question, Remove, Request};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::router::{BackendReceipt, DELAY_MAX, PendingReceipt, Router};

/// Maximum bytes of messages from backends without a receipt on one node, a guess. Above it they get `rate_limited`.
const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The share of that for [`BackendService::send_paced`]. Its callers wait for capacity, so without a bound they would take all
/// of it, and other messages would be refused.
const PACED_BYTES_MAX: usize = PENDING_BYTES_MAX / 2;
/// Maximum number of users in the calls about members that one node has under way, a guess. Further calls wait.
const MEMBER_CALLS_MAX: usize = 16_384;
/// Approximate memory of a message in addition to its body, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// Maximum number of rooms in a list of the cluster's rooms.
pub(crate) const ROOMS_MAX: usize = 100_000;
/// Shortest pause before a question is repeated, because a new view may lead to an answer.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest such pause.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The calls of backends. Each may involve other nodes, and ends within `--request-timeout`. A compaction and the search
/// for a sender's messages take as long as they make progress.
#[derive(Debug)]
pub(crate) struct BackendService {
    pub(super) router: Arc<Router>,
    /// Free capacity for calls about members, in users.
    pub(super) member_calls: Arc<Semaphore>,
    /// Free bytes for messages without a receipt.
    capacity: Arc<Semaphore>,
    /// Free bytes of the share of paced messages. Such a message takes its bytes here first, and then of `capacity`.
    paced: Semaphore,
}

impl BackendService {
    /// Creates the service, with all its capacity free.
    pub fn new(router: Arc<Router>) -> Self {
        let capacity = Arc::new(Semaphore::new(PENDING_BYTES_MAX));
        let paced = Semaphore::new(PACED_BYTES_MAX);
        Self {
            router,
            member_calls: Arc::new(Semaphore::new(MEMBER_CALLS_MAX)),
            capacity,
            paced,
        }
    }

    /// Decides whether the messages of one call, each with its sender, may be sent. Fails if there is overload.
    pub fn admit<'a>(
        &self,
        messages: impl Iterator<Item = (&'a UserId, &'a SendRequest<'a>)> + Clone,
    ) -> Result<(), Rejection> {
        let router = &self.router;
        if router.load_shedder.admits_call(
            &router.topology(),
            messages.clone().map(|(_, send)| (send.to.key(), send)),
        ) {
            return Ok(());
        }
        let rejection = overload::rejection();
        for (from, send) in messages {
            router.counters().requests_shed.inc();
            router.note_over_rate(from, None, send);
            let seen = Observation::default().with_send(from, send);
            router
                .observer
                .rejected(&seen, rejection.code, &rejection.message);
        }
        Err(rejection)
    }

    /// Like [`Self::admit`], for one message that goes to all of these streams.
    pub fn admit_to_each(&self, send: &SendRequest<'_>, to: &[StreamKey]) -> Result<(), Rejection> {
        if self.router.load_shedder.admits_call(
            &self.router.topology(),
            to.iter().map(|to| (Some(to), send)),
        ) {
            return Ok(());
        }
        Err(self.shed(to.len()))
    }

    /// Counts messages that are refused because of overload, and returns their refusal.
    pub fn shed(&self, messages: usize) -> Rejection {
        self.router.counters().requests_shed.inc_by(messages as u64);
        overload::rejection()
    }

    /// Sends a backend's message in the name of a user. If the node stops before the receipt, the outcome is unknown.
    /// Only the owner of the stream recognises repeats, so one id may go to several recipients.
    pub fn send(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let memory = Arc::clone(&self.capacity).try_acquire_many_owned(memory_of(send));
        let read_at = Some(self.router.since_start());
        self.send_with(memory.ok(), read_at, from, send, trace)
    }

    /// Like [`Self::send`], for the program that runs this node. The standstill rule does not apply: the program was paused
    /// together with the node, and it may not read the receipt that would tell it to repeat the message.
    pub fn send_for_program(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let memory = Arc::clone(&self.capacity).try_acquire_many_owned(memory_of(send));
        self.send_with(memory.ok(), None, from, send, None)
    }

    /// Like [`Self::send`], but waits for capacity for up to `--request-timeout`, and then for the receipt. So a caller
    /// with many messages is slowed down, not refused. All these messages together get half of the capacity.
    pub async fn send_paced(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> BackendReceipt {
        let permits = async {
            let share = self.paced.acquire_many(memory_of(send)).await.ok()?;
            let memory = Arc::clone(&self.capacity).acquire_many_owned(memory_of(send));
            Some((share, memory.await.ok()?))
        };
        let permits = tokio::time::timeout_at(self.router.deadline().into(), permits).await;
        let (_share, memory) = permits.ok().flatten().unzip();
        let read_at = Some(self.router.since_start());
        let receipt = self.send_with(memory, read_at, from, send, trace);
        receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into())
    }

    /// Counts a message, and sends it if it has got its `memory`.
    fn send_with(
        &self,
        memory: Option<OwnedSemaphorePermit>,
        read_at: Option<Duration>,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let counters = self.router.counters();
        counters.messages_of_backends.inc();
        counters.received_bytes.inc_by(send.body.len() as u64);
        let (sender, receipt) = oneshot::channel();
        // The node may have stood still in the middle of a list of messages.
        if read_at.is_some_and(|read_at| self.router.pause_detector.is_stale(read_at)) {
            let _ = sender.send(ErrorCode::Unreachable.into());
        } else if let Some(memory) = memory {
            let pending = PendingReceipt::new(sender, memory, read_at);
            self.router.send_for_backend(from, send, trace, pending);
        } else {
            self.router.note_over_rate(from, None, send);
            let seen = Observation::default().with_send(from, send);
            self.router
                .observer
                .receipt(&ErrorCode::RateLimited.into(), [seen]);
            // The caller holds the receiver.
            let _ = sender.send(ErrorCode::RateLimited.into());
        }
        receipt
    }

    /// Returns the sessions and the state of the inbox of a user, as known to the user's owner.
    pub async fn user(&self, user: &UserId) -> Result<UserReport, ErrorCode> {
        let question = Question::Sessions(user.clone());
        match self.ask_owner_of(user.as_str(), question).await? {
            Answer::Sessions(known) => Ok(known),
            _ => Err(ErrorCode::Unreachable),
        }
    }

    /// Returns the users in a room, as known to its owner: at most `max` users whose ids sort after `after`.
    pub async fn room(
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

    /// Returns the numbers of clients and users in a room, or of a user's sessions. If `lists` is set, it also returns
    /// the clients, up to [`LIST_BYTES_MAX`].
    pub async fn clients(&self, key: &StreamKey, lists: bool) -> Result<Clients, ErrorCode> {
        let deadline = self.router.deadline();
        let bytes_max = if lists { LIST_BYTES_MAX } else { 0 };
        loop {
            let (sender, found) = oneshot::channel();
            // The caller may have stopped waiting.
            let done = move |clients| _ = sender.send(clients);
            self.router.query_presence(
                Query::Clients(key.clone(), bytes_max, Caller::new(done)),
                None,
            );
            let time_left = deadline.saturating_duration_since(self.router.now());
            if let Ok(Ok(Some(clients))) = tokio::time::timeout(time_left, found).await {
                return Ok(clients);
            }
            self.pause(deadline, ErrorCode::Unreachable).await?;
        }
    }

    /// Returns a page of the messages that are stored in an inbox or a room.
    pub async fn messages(&self, key: &StreamKey, page: Page) -> Result<Messages, ErrorCode> {
        if let Some(name) = &page.around {
            // A program can make any name, and another node would refuse a question with an invalid one.
            checked_around(name.sender(), name.id()).map_err(|_| ErrorCode::NotFound)?;
        }
        let question = Question::page(key.clone(), &page, None);
        let answer = self.ask_owner_of(key.as_str(), question).await?;
        answer.page(&page).ok_or(ErrorCode::Unreachable)
    }

    /// Asks the owner of a user or room, which may change meanwhile, until it answers or the request timeout is over.
    async fn ask_owner_of(&self, name: &str, question: Question) -> Result<Answer, ErrorCode> {
        let deadline = self.router.deadline();
        loop {
            let owner = self.router.topology().owner(name);
            let answer =
                self.router
                    .request_and_wait(&owner, Request::Ask(question.clone()), deadline);
            match answer.await {
                Ok((Outcome::Done, answer)) => return Ok(answer),
                Ok((Outcome::NotFound, _)) => return Err(ErrorCode::NotFound),
                _ => self.pause(deadline, ErrorCode::Unreachable).await?,
            }
        }
    }

    /// Closes every session of a user with 4510, and returns their number; see [`Self::order`].
    pub async fn disconnect(&self, user: &UserId) -> Result<u64, ErrorCode> {
        self.order(&SessionOrder::disconnect(user.clone())).await
    }

    /// Carries out an order on all members, because right after a ring change the owner of a user may not know all sessions
    /// yet. It has taken effect on return. Returns the number of sessions that it has closed.
    ///
    /// Fails with [`ErrorCode::Unknown`] if a member has not finished in time, and with [`ErrorCode::TooLarge`] if a
    /// session would be in too many rooms. All other sessions have followed the order.
    pub async fn order(&self, order: &SessionOrder) -> Result<u64, ErrorCode> {
        let (nodes, deadline) = (self.router.cluster.live_nodes(), self.router.deadline());
        let results = join_all(
            nodes
                .iter()
                .map(|node| self.order_at(node, order, deadline)),
        );
        results.await.into_iter().sum()
    }

    async fn order_at(
        &self,
        node: &NodeId,
        order: &SessionOrder,
        deadline: Instant,
    ) -> Result<u64, ErrorCode> {
        loop {
            let request = Request::Order(Box::new(order.clone()));
            let answer = self.router.request_and_wait(node, request, deadline);
            match answer.await {
                Ok((Outcome::Done, Answer::Closed(sessions))) => return Ok(sessions),
                Ok((Outcome::TooMany, _)) => return Err(ErrorCode::TooLarge),
                _ if self.is_down(node) => return Ok(0),
                _ => self.pause(deadline, ErrorCode::Unknown).await?,
            }
        }
    }

    /// Returns what each live member serves. Fails with [`ErrorCode::Unreachable`] if one has not answered in time.
    pub async fn node_reports(&self) -> Result<BTreeMap<NodeId, NodeReport>, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        let answers =
            try_join_all(nodes.iter().map(|node| self.ask_node(node, Question::Node))).await?;
        let reports = nodes
            .into_iter()
            .zip(answers)
            .filter_map(|(node, answer)| match answer {
                Answer::Node(report) => Some((node, *report)),
                _ => None,
            });
        Ok(reports.collect())
    }

    /// Returns the rooms that have sessions and whose names match, with the number of their sessions on all live members.
    /// Fails with [`ErrorCode::TooLarge`] above [`ROOMS_MAX`], and with [`ErrorCode::Unreachable`] if a member has not
    /// answered in time.
    pub async fn rooms(
        &self,
        pattern: Option<&NamePattern>,
    ) -> Result<BTreeMap<RoomName, u64>, ErrorCode> {
        let (mut nodes, mut all, mut part) = (
            self.router.cluster.live_nodes(),
            BTreeMap::<_, u64>::new(),
            0,
        );
        while !nodes.is_empty() {
            let question = Question::Rooms {
                pattern: pattern.cloned(),
                part,
            };
            let answers = try_join_all(
                nodes
                    .iter()
                    .map(|node| self.ask_node(node, question.clone())),
            )
            .await?;
            for (node, answer) in std::mem::take(&mut nodes).into_iter().zip(answers) {
                let Answer::Rooms(list) = answer else {
                    continue;
                };
                for ListedRoom { room, sessions } in list.rooms {
                    let sum = all.entry(room).or_default();
                    *sum = sum.saturating_add(sessions);
                }
                if list.is_cut || all.len() > ROOMS_MAX {
                    return Err(ErrorCode::TooLarge);
                }
                nodes.extend(list.more.then_some(node));
            }
            part += 1;
        }
        Ok(all)
    }

    /// Asks a member until it answers or the request timeout is over. One that has gone down answers [`Answer::None`].
    async fn ask_node(&self, node: &NodeId, question: Question) -> Result<Answer, ErrorCode> {
        let deadline = self.router.deadline();
        loop {
            let answer =
                self.router
                    .request_and_wait(node, Request::Ask(question.clone()), deadline);
            match answer.await {
                Ok((Outcome::Done, answer)) => return Ok(answer),
                _ if self.is_down(node) => return Ok(Answer::None),
                _ => self.pause(deadline, ErrorCode::Unreachable).await?,
            }
        }
    }

    fn is_down(&self, node: &NodeId) -> bool {
        node != self.router.me() && self.router.topology().link(node).is_none()
    }

    /// Removes stored messages and returns their number. A mark of the removal is on the disks of `--min-copies` nodes by
    /// then, and removes the messages from every copy that meets it later.
    ///
    /// Fails with [`ErrorCode::Unreachable`] if the mark has too few copies, and with [`ErrorCode::Unknown`] if a member has
    /// not finished its search for a sender's messages in time. Some or all messages may be removed all the same.
    ///
    /// A repeat with the same `key` finishes what the first call has left, and removes nothing newer.
    pub async fn remove(
        &self,
        removal: &Removal,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, ErrorCode> {
        let id = key.map(|key| match removal {
            Removal::AllIn(stream) => key.id(stream, "messages"),
            Removal::SentBy(sender) => key.id(&sender.into(), "sent"),
        });
        self.remove_once(removal, id).await
    }

    /// Like [`Self::remove`], with the `id` by which the owner of the mark recognises a repeat.
    pub(super) async fn remove_once(
        &self,
        removal: &Removal,
        id: Option<MessageKey>,
    ) -> Result<u64, ErrorCode> {
        // The streams that a search visits cannot tell a repeat from the first call, so both remove only up to the version of
        // the mark. That has to cover the messages of an owner whose clock is ahead.
        let spares_newer = id.is_some() && matches!(removal, Removal::SentBy(_));
        let above = if spares_newer {
            self.latest_clock().await
        } else {
            Version::default()
        };
        let deadline = self.router.deadline();
        let (stream, key) = match removal {
            Removal::AllIn(stream) => (stream.clone(), Key::Messages),
            Removal::SentBy(sender) => (sender.into(), Key::Sent),
        };
        let (mut removed, mut failure) = (0, ErrorCode::Unreachable);
        let version = loop {
            let owner = self.router.topology().owner(stream.as_str());
            let (stream, key) = (stream.clone(), key.clone());
            let answer = self.remove_at(
                &owner,
                Remove::Mark {
                    stream,
                    key,
                    above,
                    id,
                },
                deadline,
            );
            if let Some((
                outcome,
                Answer::Removed {
                    messages, version, ..
                },
            )) = answer.await
            {
                removed += messages;
                if outcome == Outcome::Done {
                    break version;
                }
                if outcome == Outcome::Unknown {
                    // The owner has the mark, and commits it when its replicas answer.
                    failure = ErrorCode::Unknown;
                }
            }
            self.pause(deadline, failure).await?;
        };
        let Removal::SentBy(sender) = removal else {
            return Ok(removed);
        };
        let mark = SentMark {
            sender: sender.clone(),
            version,
            left_ms: self.router.sent_marks_ms(),
        };
        loop {
            let topology = Arc::clone(&self.router.topology());
            let nodes = topology.links().map(|link| link.node());
            let searches = nodes
                .chain([self.router.me()])
                .map(|node| self.search_at(node, &mark, spares_newer));
            let mut is_done = true;
            for (messages, has_searched_all) in join_all(searches).await {
                removed += messages;
                is_done &= has_searched_all;
            }
            // A new view may have changed the owners of streams. A node that is cut off from the majority does
            // not know the present owners, so its search may have missed some.
            let is_same = Arc::ptr_eq(&self.router.topology(), &topology);
            if is_done && is_same && !self.router.cluster.is_cut_off() {
                return Ok(removed);
            }
            self.pause(deadline, ErrorCode::Unknown).await?;
        }
    }

    /// Returns a version that the wall clock of no live node has reached. It waits only briefly for one that does not answer.
    async fn latest_clock(&self) -> Version {
        let nodes = self.router.cluster.live_nodes();
        let deadline = self.router.deadline().min(self.router.now() + DELAY_MAX);
        let clocks = join_all(nodes.iter().map(|node| self.clock_of(node, deadline))).await;
        let latest_ms = clocks.into_iter().flatten().max().unwrap_or_default();
        Version::at_ms(latest_ms.saturating_add(1))
    }

    /// Removes a sender's messages in a node's streams. Returns their number, and whether the node has searched all streams.
    async fn search_at(&self, node: &NodeId, mark: &SentMark, spares_newer: bool) -> (u64, bool) {
        let (mut removed, mut is_done, mut from) = (0, true, 0);
        loop {
            let search = Remove::Search {
                mark: mark.clone(),
                from,
                spares_newer,
            };
            let answer = self.remove_at(node, search, self.router.deadline());
            let Some((outcome, Answer::Removed { messages, next, .. })) = answer.await else {
                return (removed, false);
            };
            removed += messages;
            is_done &= outcome == Outcome::Done;
            // `next` rises until the search ends with 0. Any other value would make this loop endless.
            if next <= from {
                return (removed, is_done && next == 0);
            }
            from = next;
        }
    }

    /// Has a node carry out a removal. Like a change of members, it is valid only for a short time on that node's own clock. So
    /// it does not begin after its own repeat if either node stands still.
    async fn remove_at(
        &self,
        node: &NodeId,
        remove: Remove,
        deadline: Instant,
    ) -> Option<(Outcome, Answer)> {
        let clock_ms = self.clock_of(node, deadline).await?;
        if self.router.pause_detector.has_just_woken() {
            return None;
        }
        let now = self.router.now();
        let valid_for = DELAY_MAX.min(deadline.saturating_duration_since(now));
        let not_after_ms = clock_ms.saturating_add(millis(valid_for));
        let request = Request::Remove {
            remove,
            not_after_ms,
        };
        let answer = self.router.request_and_wait(node, request, deadline);
        // This node answers at once, and other tasks of this thread need their turns.
        tokio::task::yield_now().await;
        let answer = answer.await;
        if matches!(answer, Ok((Outcome::Unknown, Answer::None))) {
            // The request may still be on its way.
            tokio::time::sleep(valid_for.saturating_sub(self.router.now() - now)).await;
        }
        answer.ok()
    }

    /// Returns the wall clock of a node in milliseconds since the Unix epoch, or `None` if the node has not answered.
    async fn clock_of(&self, node: &NodeId, deadline: Instant) -> Option<u64> {
        let answer = self.router.request_and_wait(node, Request::Clock, deadline);
        match answer.await {
            Ok((_, Answer::Count(unix_ms))) => Some(unix_ms),
            _ => None,
        }
    }

    /// Compacts the data directories of all live members, and returns their ids, sorted. What was removed before the call
    /// is gone from their files then. It waits for as long as they work on it. Fails with [`ErrorCode::Unknown`] if a
    /// member has not answered, or its disk has not worked, for the request timeout; the others have finished.
    pub async fn compact(&self) -> Result<Vec<NodeId>, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        let results = join_all(nodes.iter().map(|node| self.compact_at(node))).await;
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(nodes)
    }

    async fn compact_at(&self, node: &NodeId) -> Result<(), ErrorCode> {
        let (mut deadline, mut number) = (self.router.deadline(), None);
        loop {
            let reply = self
                .router
                .request_and_wait(node, Request::Compact(number), deadline)
                .await;
            if let Ok((outcome, Answer::Count(given))) = reply {
                number = Some(given);
                match outcome {
                    Outcome::Done => return Ok(()),
                    Outcome::Busy => deadline = self.router.deadline(),
                    _ => {}
                }
            }
            self.pause(deadline, ErrorCode::Unknown).await?;
        }
    }

    /// Waits before the next try, for an eighth of the time that the tries have taken. Fails with `on_timeout` if the
    /// deadline is too close.
    async fn pause(&self, deadline: Instant, on_timeout: ErrorCode) -> Result<(), ErrorCode> {
        let spent = self.router.deadline().saturating_duration_since(deadline);
        let pause = (spent / 8).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        if self.router.now() + pause >= deadline {
            return Err(on_timeout);
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

/// Returns the bytes of capacity that a message takes until its receipt.
fn memory_of(send: &SendRequest<'_>) -> u32 {
    let bytes = MESSAGE_OVERHEAD_BYTES + send.body.len() + send.meta.tags.as_str().len();
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
