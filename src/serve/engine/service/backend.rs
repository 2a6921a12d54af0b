//! The operations available to backends: sending messages on a user's behalf, querying users and
//! rooms, issuing session commands, and removing stored messages.
//!
//! Sends go through the router, like a client's. Most other operations send a request to the owner,
//! or to every live node, and retry with `back_off` until they succeed or time out.
//!
//! Messages sent through one node with the same sender and recipient share a send queue, which
//! keeps them in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use ringpost_base::config::millis;
use ringpost_base::id::NodeId;
use ringpost_chat::features::erasure::ConfirmRemovals;
use ringpost_chat::features::member_check::{CheckMember, MemberCheck, MemberGrant};
use ringpost_chat::{Key, MessageKey, SenderTombstone, Version};
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{Rpc, SafeInteger};
use ringpost_common::util::trace::TraceContext;
use ringpost_messaging::delivery::pages::{PageReader, ReadHistory};
use ringpost_messaging::limits::overload;
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::api::sessions::{
    GetNodeReport, ListRooms, ListedRoom, NamePattern, NodeReport, SessionCommand,
};
use ringpost_protocol::api::submission::Item;
use ringpost_protocol::api::user::{GetUser, IdempotencyKey, Removal, UserReport};
use ringpost_protocol::client::presence::{Clients, LIST_BYTES_MAX};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Messages, Page, SendRequest, checked_around};
use ringpost_protocol::inspect::Observation;
use ringpost_protocol::link::{
    Compact, GiveUpRooms, ListUsers, LostRooms, ReadClock, Remove, RemoveMessages, Removed,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::router::{BackendReceipt, DELAY_MAX, PendingReceipt, Quota, Router};

/// Memory budget per node for backend messages that are awaiting a receipt. Messages beyond it fail
/// with `rate_limited`. The value is an estimate.
const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The part of that budget available to [`BackendService::send_paced`]. Its callers wait for
/// capacity, so without this cap they would use all of it and cause other messages to be rejected.
const PACED_BYTES_MAX: usize = PENDING_BYTES_MAX / 2;
/// Capacity per node for membership operations in progress, measured in users. Further operations
/// wait. The value is an estimate.
const MEMBER_CALLS_MAX: usize = 16_384;
/// Approximate memory used by a message, in addition to its body.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// Maximum number of rooms that [`BackendService::rooms`] returns.
pub const ROOMS_MAX: usize = 100_000;
/// Minimum delay before retrying a query. A retry can succeed once the cluster view has changed.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before retrying a query.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

/// Executes backend requests, contacting other nodes as needed.
///
/// Each operation completes within `--request-timeout`, except for compaction and the search for a
/// sender's messages, which continue as long as they make progress.
#[derive(Debug)]
pub struct BackendService {
    pub(super) router: Arc<Router>,
    /// Remaining capacity for membership operations, in users.
    pub(super) member_calls: Arc<Semaphore>,
    /// Remaining budget for messages awaiting a receipt, in bytes.
    capacity: Arc<Semaphore>,
    /// Remaining budget for paced messages, in bytes. A paced message acquires permits here first,
    /// and then from `capacity`.
    paced: Semaphore,
}

impl BackendService {
    /// Creates the service on top of `router`.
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

    /// Checks one request's messages, each paired with its sender, with the load shedder. If the
    /// node is overloaded, records the rejections and fails.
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
            router.record_rate_limited(from, None, send);
            let observation = Observation::default().with_send(from, send);
            router
                .observer
                .rejected(&observation, rejection.code, &rejection.message);
        }
        Err(rejection)
    }

    /// Like [`Self::admit`], but for one message that is sent to every stream in `to`.
    pub fn admit_to_each(&self, send: &SendRequest<'_>, to: &[StreamKey]) -> Result<(), Rejection> {
        if self.router.load_shedder.admits_call(
            &self.router.topology(),
            to.iter().map(|to| (Some(to), send)),
        ) {
            return Ok(());
        }
        Err(self.shed(to.len()))
    }

    /// Records that `messages` messages were shed, and returns the rejection for them.
    pub fn shed(&self, messages: usize) -> Rejection {
        self.router.counters().requests_shed.inc_by(messages as u64);
        overload::rejection()
    }

    /// Sends a message on behalf of `from`, and returns a receiver for its receipt. If the node
    /// stops before the receipt arrives, the outcome is unknown.
    ///
    /// Deduplication happens on each stream's owner, so the same ID can be sent to several
    /// recipients.
    pub fn send(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let memory = Arc::clone(&self.capacity).try_acquire_many_owned(memory_cost(send));
        let read_at = Some(self.router.since_start());
        self.send_with(memory.ok(), read_at, Quota::Backends, from, send, trace)
    }

    /// Like [`Self::send`] for each message of a *run*: if one fails and could be retried, the later
    /// ones fail too. Each must be allowed to follow the first, by [`Item::may_follow`].
    pub fn send_run(
        &self,
        run: &[Item<'_>],
        trace: Option<TraceContext>,
    ) -> Vec<oneshot::Receiver<BackendReceipt>> {
        let costs = run.iter().map(|item| memory_cost(&item.send));
        let total = costs.fold(0, u32::saturating_add);
        let mut memory = Arc::clone(&self.capacity)
            .try_acquire_many_owned(total)
            .ok();
        let read_at = Some(self.router.since_start());
        if let [item] = run {
            let quota = Quota::of(item);
            return vec![self.send_with(memory, read_at, quota, &item.from, &item.send, trace)];
        }
        let mut admitted = Vec::new();
        let receipts = run.iter().map(|item| {
            let cost = memory_cost(&item.send) as usize;
            let share = memory.as_mut().and_then(|memory| memory.split(cost));
            let (pending, receipt) = self.pending(share, read_at, &item.from, &item.send);
            match pending {
                Some(pending) => admitted.push((item, pending)),
                // No later message may overtake this one.
                None => memory = None,
            }
            receipt
        });
        let receipts = receipts.collect();
        self.router.send_run(admitted, trace);
        receipts
    }

    /// Like [`Self::send`], but for the application that embeds this node.
    ///
    /// The message is not rejected after a process pause. The application was paused along with the
    /// node, and it might never read the receipt that asks it to retry.
    pub fn send_for_application(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let memory = Arc::clone(&self.capacity).try_acquire_many_owned(memory_cost(send));
        self.send_with(memory.ok(), None, Quota::Backends, from, send, None)
    }

    /// Like [`Self::send`], but applies backpressure instead of rejecting the message. Waits up to
    /// `--request-timeout` for capacity, and then waits for the receipt. Paced messages share half
    /// of the total capacity.
    pub async fn send_paced(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> BackendReceipt {
        let permits = async {
            let share = self.paced.acquire_many(memory_cost(send)).await.ok()?;
            let memory = Arc::clone(&self.capacity).acquire_many_owned(memory_cost(send));
            Some((share, memory.await.ok()?))
        };
        let permits = tokio::time::timeout_at(self.router.deadline().into(), permits).await;
        let (_share, memory) = permits.ok().flatten().unzip();
        let read_at = Some(self.router.since_start());
        let receipt = self.send_with(memory, read_at, Quota::Backends, from, send, trace);
        receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into())
    }

    /// Fails if a write could no longer be saved before this node stops.
    pub(super) fn check_writable(&self) -> Result<(), ErrorCode> {
        if self.router.cluster.rejects_writes() {
            return Err(ErrorCode::Unreachable);
        }
        Ok(())
    }

    /// Sends a message, unless [`Self::pending`] rejects it.
    fn send_with(
        &self,
        memory: Option<OwnedSemaphorePermit>,
        read_at: Option<Duration>,
        quota: Quota,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
    ) -> oneshot::Receiver<BackendReceipt> {
        let (pending, receipt) = self.pending(memory, read_at, from, send);
        if let Some(pending) = pending {
            self.router
                .send_without_session(from, send, quota, trace, pending);
        }
        receipt
    }

    /// Counts a message, and returns both ends of its receipt. Rejects it instead if it is stale,
    /// could not reserve `memory`, or comes too late in a drain.
    fn pending(
        &self,
        memory: Option<OwnedSemaphorePermit>,
        read_at: Option<Duration>,
        from: &UserId,
        send: &SendRequest<'_>,
    ) -> (Option<PendingReceipt>, oneshot::Receiver<BackendReceipt>) {
        let counters = self.router.counters();
        counters.messages_of_backends.inc();
        counters.received_bytes.inc_by(send.body.len() as u64);
        let (sender, receipt) = oneshot::channel();
        // The process may have been paused partway through a batch.
        let is_stale = read_at.is_some_and(|read_at| self.router.pause_detector.is_stale(read_at));
        if is_stale || self.check_writable().is_err() {
            let _ = sender.send(ErrorCode::Unreachable.into());
        } else if let Some(memory) = memory {
            return (Some(PendingReceipt::new(sender, memory, read_at)), receipt);
        } else {
            self.router.record_rate_limited(from, None, send);
            let observation = Observation::default().with_send(from, send);
            self.router
                .observer
                .receipt(&ErrorCode::RateLimited.into(), [observation]);
            // This cannot fail, because the receiver is still alive.
            let _ = sender.send(ErrorCode::RateLimited.into());
        }
        (None, receipt)
    }

    /// Returns a user's sessions and inbox state, according to the user's owner.
    pub async fn user(&self, user: &UserId) -> Result<UserReport, ErrorCode> {
        self.call_owner(GetUser(user.clone())).await
    }

    /// Returns up to `max` of the users in a room whose IDs sort after `after`, according to the
    /// room's owner.
    pub async fn room(
        &self,
        room: &RoomName,
        after: Option<&UserId>,
        max: u32,
    ) -> Result<RosterPage, ErrorCode> {
        let request = ListUsers {
            room: room.clone(),
            after: after.cloned(),
            max,
        };
        self.call_owner(request).await
    }

    /// Counts the clients and users in a room, or a user's sessions. If `include_list` is set, also
    /// lists the clients, up to [`LIST_BYTES_MAX`].
    pub async fn clients(&self, key: &StreamKey, include_list: bool) -> Result<Clients, ErrorCode> {
        let deadline = self.router.deadline();
        let bytes_max = if include_list { LIST_BYTES_MAX } else { 0 };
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
            self.back_off(deadline, ErrorCode::Unreachable).await?;
        }
    }

    /// Returns a page of the messages stored in an inbox or room.
    pub async fn messages(&self, key: &StreamKey, page: Page) -> Result<Messages, ErrorCode> {
        self.messages_for(None, key, page).await
    }

    /// Like [`Self::messages`], but omits what is hidden from `reader`.
    pub async fn messages_for(
        &self,
        reader: Option<PageReader>,
        key: &StreamKey,
        page: Page,
    ) -> Result<Messages, ErrorCode> {
        if let Some(name) = &page.around {
            // An embedding application can construct an invalid name, which a peer would reject.
            checked_around(name.sender(), name.id()).map_err(|_| ErrorCode::NotFound)?;
        }
        let request = ReadHistory::page(key.clone(), &page, reader);
        let reply = self.call_owner(request).await?;
        reply.into_page(&page).ok_or(ErrorCode::Unreachable)
    }

    /// Returns a user's membership in a room, according to the room's owner.
    pub async fn membership(
        &self,
        room: &RoomName,
        user: &UserId,
    ) -> Result<Option<MemberGrant>, ErrorCode> {
        let request = CheckMember {
            room: room.clone(),
            user: user.clone(),
            not_before: Version::default(),
            is_stranger: false,
            watched: Vec::new(),
        };
        Ok(match self.call_owner(request).await? {
            MemberCheck::Member { grant, .. } => Some(grant),
            MemberCheck::Removed | MemberCheck::Unknown => None,
        })
    }

    /// Calls the owner of the request's stream, retrying until the request timeout. The owner is
    /// looked up again on each attempt, because it may change.
    async fn call_owner<R: Rpc>(&self, request: R) -> Result<R::Reply, ErrorCode> {
        let stream = request.stream().expect("the request is about a stream");
        let deadline = self.router.deadline();
        loop {
            let owner = self.router.topology().owner(stream.as_str());
            match self.router.call(&owner, request.clone(), deadline).await {
                Ok(reply) => return Ok(reply),
                Err(Outcome::NotFound) => return Err(ErrorCode::NotFound),
                Err(_) => self.back_off(deadline, ErrorCode::Unreachable).await?,
            }
        }
    }

    /// Closes all of a user's sessions with code 4510, and returns how many were closed. See
    /// [`Self::run_session_command`].
    pub async fn disconnect(&self, user: &UserId) -> Result<u64, ErrorCode> {
        let command = SessionCommand::disconnect(user.clone());
        self.run_session_command(&command).await
    }

    /// Runs a session command on every live node and waits for it to take effect. Returns the
    /// number of sessions closed.
    ///
    /// The command is broadcast because a user's owner may not know about all the user's sessions
    /// right after a ring change.
    ///
    /// Fails with [`ErrorCode::Unknown`] if a node does not finish in time, or with
    /// [`ErrorCode::TooLarge`] if a session would exceed its room limit. In both cases, the command
    /// still applies to all other sessions.
    pub async fn run_session_command(&self, command: &SessionCommand) -> Result<u64, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        let deadline = self.router.deadline();
        let requests = nodes
            .iter()
            .map(|node| self.run_session_command_on(node, command, deadline));
        join_all(requests).await.into_iter().sum()
    }

    async fn run_session_command_on(
        &self,
        node: &NodeId,
        command: &SessionCommand,
        deadline: Instant,
    ) -> Result<u64, ErrorCode> {
        loop {
            match self.router.call(node, command.clone(), deadline).await {
                Ok(SafeInteger(closed)) => return Ok(closed),
                Err(Outcome::TooMany) => return Err(ErrorCode::TooLarge),
                _ if self.is_down(node) => return Ok(0),
                _ => self.back_off(deadline, ErrorCode::Unknown).await?,
            }
        }
    }

    /// Returns a load report from each live node. Fails with [`ErrorCode::Unreachable`] if a node
    /// does not respond in time.
    pub async fn node_reports(&self) -> Result<BTreeMap<NodeId, NodeReport>, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        Ok(self
            .call_each(nodes, GetNodeReport)
            .await?
            .into_iter()
            .collect())
    }

    /// Makes all live nodes forget the passive rooms that the archive lacks.
    ///
    /// Fails with [`ErrorCode::Unreachable`] if a node cannot read the archive in time.
    pub async fn give_up_rooms(&self) -> Result<Vec<(NodeId, LostRooms)>, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        self.call_each(nodes, GiveUpRooms).await
    }

    /// Returns the rooms that match `pattern` and have sessions, with their session counts across
    /// all live nodes.
    ///
    /// Fails with [`ErrorCode::TooLarge`] if more than [`ROOMS_MAX`] rooms match, or with
    /// [`ErrorCode::Unreachable`] if a node does not respond in time.
    pub async fn rooms(
        &self,
        pattern: Option<&NamePattern>,
    ) -> Result<BTreeMap<RoomName, u64>, ErrorCode> {
        // Nodes return their rooms in parts. Each round fetches one part from every node that still
        // has more.
        let mut nodes = self.router.cluster.live_nodes();
        let mut totals = BTreeMap::<_, u64>::new();
        let mut part = 0;
        while !nodes.is_empty() {
            let pattern = pattern.cloned();
            let lists = self.call_each(std::mem::take(&mut nodes), ListRooms { pattern, part });
            for (node, list) in lists.await? {
                for ListedRoom { room, sessions } in list.rooms {
                    let sum = totals.entry(room).or_default();
                    *sum = sum.saturating_add(sessions);
                }
                if list.is_truncated || totals.len() > ROOMS_MAX {
                    return Err(ErrorCode::TooLarge);
                }
                if list.more {
                    nodes.push(node);
                }
            }
            part += 1;
        }
        Ok(totals)
    }

    /// Calls `nodes` concurrently, retrying each until the request timeout. Nodes that go down are
    /// omitted from the result.
    async fn call_each<R: Rpc>(
        &self,
        nodes: Vec<NodeId>,
        request: R,
    ) -> Result<Vec<(NodeId, R::Reply)>, ErrorCode> {
        let deadline = self.router.deadline();
        let request = &request;
        let calls = nodes.into_iter().map(|node| async move {
            loop {
                match self.router.call(&node, request.clone(), deadline).await {
                    Ok(reply) => return Ok::<_, ErrorCode>(Some((node, reply))),
                    Err(_) if self.is_down(&node) => return Ok(None),
                    Err(_) => self.back_off(deadline, ErrorCode::Unreachable).await?,
                }
            }
        });
        Ok(try_join_all(calls).await?.into_iter().flatten().collect())
    }

    fn is_down(&self, node: &NodeId) -> bool {
        node != self.router.me() && self.router.topology().link(node).is_none()
    }

    /// Removes stored messages, and returns how many were removed.
    ///
    /// On success, a tombstone is on disk on `--min-replicas` nodes, and it also removes the messages
    /// from any replica that receives it later. A retry with the same `key` finishes any remaining
    /// work, but does not remove newer messages.
    ///
    /// Fails with [`ErrorCode::Unreachable`] if the tombstone has too few replicas, or with
    /// [`ErrorCode::Unknown`] if a node does not finish searching for a sender's messages in time.
    /// Some or all of the messages may have been removed even on failure.
    pub async fn remove(
        &self,
        removal: &Removal,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, ErrorCode> {
        let id = key.map(|key| match removal {
            Removal::AllIn(stream) => key.id(stream, "messages"),
            Removal::SentBy(sender) => key.id(&sender.into(), "sent"),
        });
        self.remove_with_id(removal, id).await
    }

    /// Like [`Self::remove`], but takes the `id` that the tombstone's owner uses to detect retries.
    pub(super) async fn remove_with_id(
        &self,
        removal: &Removal,
        id: Option<MessageKey>,
    ) -> Result<u64, ErrorCode> {
        self.check_writable()?;
        // A removal commits a tombstone at one owner. When removing a sender's messages, we then
        // have every node search its streams for them, and wait for the archive last.
        //
        // With an `id`, a retry must not remove messages sent since the original request. The
        // searched streams cannot tell the two apart, so both remove messages only up to the
        // tombstone's version. We pick a version ahead of every node's clock, so that it also
        // covers messages from an owner whose clock runs fast.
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
        let mut removed = 0;
        let mut failure = ErrorCode::Unreachable;
        // Phase 1: commit the tombstone, looking up the owner again on each attempt.
        let version = loop {
            let owner = self.router.topology().owner(stream.as_str());
            let stream = stream.clone();
            let key = key.clone();
            let request = Remove::Tombstone {
                stream,
                key,
                above,
                id,
            };
            if let Some(reply) = self.remove_at(&owner, request, deadline).await {
                removed += reply.messages;
                if reply.outcome == Outcome::Done {
                    break reply.version;
                }
                if reply.outcome == Outcome::Unknown {
                    // The owner has the tombstone, and commits it once its replicas respond.
                    failure = ErrorCode::Unknown;
                }
            }
            self.back_off(deadline, failure).await?;
        };
        let Removal::SentBy(sender) = removal else {
            return Ok(removed);
        };
        // Phase 2: the sender's messages can be in any stream, so search all nodes.
        let mark = SenderTombstone {
            sender: sender.clone(),
            version,
            remaining_ms: self.router.sender_tombstones_ms(),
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
            // Search again if the view changed, since streams may have moved to other owners. A
            // node without a quorum does not know the current owners, so its search may also have
            // missed some.
            let is_same_view = Arc::ptr_eq(&self.router.topology(), &topology);
            if is_done && is_same_view && !self.router.cluster.is_cut_off() {
                break;
            }
            self.back_off(deadline, ErrorCode::Unknown).await?;
        }
        // Phase 3: only the archive's copy of the tombstone covers passive rooms for good.
        while self.router.config.has_archive() {
            let owner = self.router.topology().owner(stream.as_str());
            let stream = stream.clone();
            let confirmed =
                self.router
                    .call(&owner, ConfirmRemovals { stream }, self.router.deadline());
            if confirmed.await.is_ok() {
                break;
            }
            self.back_off(deadline, ErrorCode::Unknown).await?;
        }
        Ok(removed)
    }

    /// Returns a version that is ahead of every live node's wall clock. Waits only briefly for
    /// nodes that do not respond.
    async fn latest_clock(&self) -> Version {
        let nodes = self.router.cluster.live_nodes();
        let deadline = self.router.deadline().min(self.router.now() + DELAY_MAX);
        let clocks = join_all(nodes.iter().map(|node| self.read_clock(node, deadline))).await;
        let latest_ms = clocks.into_iter().flatten().max().unwrap_or_default();
        Version::at_ms(latest_ms.saturating_add(1))
    }

    /// Removes a sender's messages from one node's streams. Returns the number removed, and whether
    /// the node searched all of its streams.
    async fn search_at(
        &self,
        node: &NodeId,
        mark: &SenderTombstone,
        spares_newer: bool,
    ) -> (u64, bool) {
        let mut removed = 0;
        let mut is_done = true;
        let mut from = 0;
        loop {
            let search = Remove::Search {
                mark: mark.clone(),
                from,
                spares_newer,
            };
            let response = self.remove_at(node, search, self.router.deadline());
            let Some(Removed {
                outcome,
                messages,
                next,
                ..
            }) = response.await
            else {
                return (removed, false);
            };
            removed += messages;
            is_done &= outcome == Outcome::Done;
            // `next` increases until it is 0 at the end of the search. Stop on any other value,
            // which would otherwise loop forever.
            if next <= from {
                return (removed, is_done && next == 0);
            }
            from = next;
        }
    }

    /// Sends a removal request to `node`.
    ///
    /// If either node is paused, the request could run after its own retry and remove newer
    /// messages. We prevent that by giving it a short deadline. The two clocks may differ, so we
    /// first read the receiver's clock and express the deadline in its time.
    async fn remove_at(&self, node: &NodeId, remove: Remove, deadline: Instant) -> Option<Removed> {
        let clock_ms = self.read_clock(node, deadline).await?;
        if self.router.pause_detector.has_just_resumed() {
            return None;
        }
        let now = self.router.now();
        let valid_for = DELAY_MAX.min(deadline.saturating_duration_since(now));
        let not_after_ms = clock_ms.saturating_add(millis(valid_for));
        let request = RemoveMessages {
            remove,
            not_after_ms,
        };
        let response = self.router.call(node, request, deadline).await;
        // Local requests complete immediately, so yield to avoid starving other tasks.
        tokio::task::yield_now().await;
        if response == Err(Outcome::Unknown) {
            // The request may still be in flight. Let it expire before the caller retries.
            tokio::time::sleep(valid_for.saturating_sub(self.router.now() - now)).await;
        }
        response.ok()
    }

    /// Reads a node's wall clock in milliseconds since the Unix epoch. Returns `None` if the node
    /// does not respond.
    async fn read_clock(&self, node: &NodeId, deadline: Instant) -> Option<u64> {
        let clock = self.router.call(node, ReadClock, deadline).await;
        clock.ok().map(|SafeInteger(unix_ms)| unix_ms)
    }

    /// Compacts the data directories of all live nodes, and returns their sorted IDs. On success,
    /// their files no longer contain anything that was removed before the call.
    ///
    /// Waits for as long as the nodes report progress. Fails with [`ErrorCode::Unknown`] if a node
    /// is unresponsive, or its disk is failing, for the whole request timeout. The other nodes
    /// still finish.
    pub async fn compact(&self) -> Result<Vec<NodeId>, ErrorCode> {
        let nodes = self.router.cluster.live_nodes();
        let results = join_all(nodes.iter().map(|node| self.compact_at(node))).await;
        results.into_iter().collect::<Result<(), _>>()?;
        Ok(nodes)
    }

    async fn compact_at(&self, node: &NodeId) -> Result<(), ErrorCode> {
        let mut deadline = self.router.deadline();
        let mut number = None;
        loop {
            if let Ok(compaction) = self.router.call(node, Compact(number), deadline).await {
                number = Some(compaction.number);
                match compaction.outcome {
                    Outcome::Done => return Ok(()),
                    Outcome::Busy => deadline = self.router.deadline(),
                    _ => {}
                }
            }
            self.back_off(deadline, ErrorCode::Unknown).await?;
        }
    }

    /// Sleeps before the next attempt, for about an eighth of the time spent so far. Fails with
    /// `on_timeout` if that would pass the deadline.
    async fn back_off(&self, deadline: Instant, on_timeout: ErrorCode) -> Result<(), ErrorCode> {
        // `deadline` was one request timeout away when it was set, so its distance from a fresh
        // deadline is the time spent since then.
        let spent = self.router.deadline().saturating_duration_since(deadline);
        let delay = (spent / 8).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        if self.router.now() + delay >= deadline {
            return Err(on_timeout);
        }
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

/// Returns how much of the memory budget a message holds until its receipt arrives.
fn memory_cost(send: &SendRequest<'_>) -> u32 {
    let bytes = MESSAGE_OVERHEAD_BYTES + send.body.len() + send.meta.tags.as_str().len();
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
