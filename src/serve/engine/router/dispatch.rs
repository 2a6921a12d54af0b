//! The [`Router`], which handles every input in the same four steps: find the shard, lock it, call
//! a subsystem, and execute the resulting effects.
//!
//! For example, a client sends a stored message to a room that another node owns:
//!
//! 1. `enqueue` adds the message to a batch, and `flush` passes the batch to the `sending`
//!    subsystem in the room's shard.
//! 2. The subsystem produces a request for the room's owner. `with_locked` queues it on the link to
//!    that node, along with a continuation that identifies who is waiting for the response.
//! 3. The owner receives the request in `peer_requests`, and replies once the message is committed.
//! 4. `link_reply` finds the continuation, and `resume` passes the response to the subsystem, which
//!    produces the client's receipt.
//!
//! `with_locked` is the best place to start reading, because the effects of every shard pass
//! through it.
//!
//! # Terms
//!
//! - A *view* is the list of cluster members according to gossip. A *topology* is a view together
//!   with the partition map and the links.
//! - A node's *generation* distinguishes one run of its process from the next.
//! - An *envelope* carries transient messages, or a notice, to a stream's sessions.
//! - A *reader* is a session reading its inbox, or a node reading a room for all its sessions.
//!   Readers *register* with the stream's owner, which then pushes messages to them.
//! - A *listener* is a local session that receives a room's messages, either because it joined or
//!   because its user is a member. *Fan-out* copies the messages to the listeners.
//! - A *hint* is a reason to check a session's membership with the room's owner.
//! - An `account` parameter is the counter to which we charge an operation's CPU time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::Guard;
use ringpost_base::config::millis;
use ringpost_base::id::{Generation, NodeId, Quoted};
use ringpost_base::util::lock::locked;
use ringpost_chat::features::import::{CheckRooms, ImportRooms};
use ringpost_chat::features::member_check::MemberGrant;
use ringpost_chat::features::{feed, room_index};
use ringpost_chat::{
    Budget, Consumer, Journal, JournalRecord, Message, MessageKey, MessageRecord, Meta, Millis,
    PartitionSet, Position, Process, Replica, ReplicaMessage, Resume, SendCondition,
    SenderTombstone, SenderTombstones, Served, State, Store,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_common::metrics::timings::Timings;
use ringpost_common::rpc::{self, DecodeError, Rpc, SafeInteger};
use ringpost_common::util::span;
use ringpost_common::util::trace::TraceContext;
use ringpost_map::MapState;
use ringpost_map::advertised::DiskState;
use ringpost_messaging::conversations::lists::RecentOrders;
use ringpost_messaging::conversations::missed::MissedRooms;
use ringpost_messaging::conversations::workflow::Workflow;
use ringpost_messaging::conversations::{self, Conversations, Task, WALK_STEP};
use ringpost_messaging::delivery::member_sessions::Hints;
use ringpost_messaging::delivery::pages::{PageReader, ReadHistory};
use ringpost_messaging::delivery::rooms::NewConversation;
use ringpost_messaging::delivery::{CatchUpBudget, CatchUpQueue, MemberListeners, pages};
use ringpost_messaging::feed::Payload;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::limits::work;
use ringpost_messaging::presence::{Queries, Query};
use ringpost_messaging::sending::{
    BatchStart, Batches, Held, HeldMessages, Source, TransientBatch,
};
use ringpost_messaging::subsystem::{
    Caller, Context, PeerRequest, Queued, Response, SessionHandle, Subscriptions,
};
use ringpost_net::runtime::clock::Clock;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_net::runtime::random;
use ringpost_protocol::api::sessions::{GetNodeReport, ListRooms, SessionCommand};
use ringpost_protocol::api::submission::Item;
use ringpost_protocol::client::presence::ProfileFields;
use ringpost_protocol::client::{
    self, Byline, Join, JoinRoom, Page, Qos, Receipt, Recipient, RequestId, SendRequest, Shared,
    TransientMessages,
};
use ringpost_protocol::inspect::{ActivityKind, Inspection, Observation};
use ringpost_protocol::link::commands::RunCommands;
use ringpost_protocol::link::{
    CheckOnline, Compact, Compaction, Contents, Envelope, Evict, GetOwners, GiveUpRooms, Online,
    PeerId, PresenceState, ReadClock, Reindex, RelayCommand, RemoveMessages, Reply, ReplyBody,
    Request, Routing, SaveStreams, Traced, TrimFeed, UnderReplicated,
};
use ringpost_protocol::link::{DEFERRAL_MAX, MemoryPressure};
use ringpost_replication::{LocalDisk, PART_BYTES, Partition, Replay, Shortfall, Transfers};
use tokio::sync::{Notify, mpsc, oneshot};

use super::archive::{self, ArchiveRequest};
use super::cluster::{Cluster, NotSent};
use super::config::RouterConfig;
use super::continuation::{Continuation, ShardWaiter, Waiter};
use super::fan_out_queue::FanOutQueue;
use super::hooks::{Hooks, SessionControl};
use super::inspection::Inspections;
use super::join::{JoinReplyTo, Joining};
use super::journal::JournalHandle;
use super::load_shedder::LoadShedder;
use super::memory::Memory;
use super::observer::Observer;
use super::opaque::Opaque;
use super::owner_sync::{FETCH_TIMEOUT, OwnerSync, SyncStep};
use super::pace::IDLE_TICK_MS;
use super::pause::PauseDetector;
use super::peer_link::PeerLink;
use super::removal::Removals;
use super::replies::{ReplyQueue, ReplyTo, respond_to};
use super::senders::{
    Path, PendingReceipt, ReceiptSender, Sender, TransientSender, TransientSource,
};
use super::session::{Session, SessionConfig, SessionServices};
use super::sessions::Sessions;
use super::shard::NodeLimits;
use super::shard::{Job, Output, Shard, in_shard};
use super::shards::{LockedShard, Shards};
use super::slots::Slots;
use super::stats::Stats;
use super::topology::Topology;
use super::user_work::UserWork;
use crate::clock::NodeClock;

/// Interval between calls to [`Router::tick`], unless the node is [idle](Router::sleep_while_idle).
pub const TICK: Duration = Duration::from_millis(50);
/// Number of ticks between counts of under-replicated streams. While partitions are moving,
/// counting takes longer than the rest of the tick.
const REPORT_TICKS: u32 = 4;
/// Number of ticks between reports of memory pressure, while there is any.
const PRESSURE_TICKS: u32 = 20;
/// Number of ticks between cleanups of the readers and listeners that a node registered while it
/// was considered down. If the node is in fact up, it registers them again when it reconnects.
const DOWN_NODE_TICKS: u32 = 40;

/// Connects this node's sessions to streams, rooms and other nodes. Shared by all threads.
///
/// Callers must not hold any of the router's locks.
#[derive(Debug)]
pub struct Router {
    me: PeerId,
    pub config: RouterConfig,
    clock: NodeClock,
    counters: Arc<Counters>,
    pub timings: Timings,
    ticks: AtomicU32,
    owner_sync: OwnerSync,

    // Subsystems. Those outside the shards may be locked while holding a shard lock, but never the
    // other way around.
    pub(super) shards: Shards,
    conversations: Opaque<Mutex<Conversations<Continuation>>>,
    missed_rooms: Opaque<MissedRooms<Session>>,
    room_orders: Opaque<RecentOrders>,
    queries: Opaque<Mutex<Queries>>,
    held: Opaque<Mutex<HeldMessages<Continuation>>>,

    // State shared by the shards.
    member_listeners: Arc<MemberListeners>,
    catch_up_budget: Arc<CatchUpBudget>,
    catch_up_queue: Opaque<Mutex<CatchUpQueue<Session>>>,
    fan_out_queue: FanOutQueue,
    /// Replica chunks that this node needs to fetch from peers.
    transfers: Mutex<Transfers>,
    /// The peers for which replies have been deferred since the last flush.
    deferred_replies: Mutex<BTreeMap<NodeId, Arc<ReplyQueue>>>,

    // Other node components that perform no I/O.
    /// Membership, links and quorum status.
    pub cluster: Cluster,
    pub sessions: Opaque<Sessions>,
    /// Rejects messages under overload.
    pub load_shedder: LoadShedder,
    pub slots: Slots,
    pub pause_detector: PauseDetector,
    pub removals: Removals,
    pub observer: Arc<Observer>,
    pub inspections: Inspections,
    pub(super) memory: Memory,

    receipts: ReceiptSender,

    // Outputs to the rest of the node.
    hooks: Hooks,
    session_control: OnceLock<Weak<dyn SessionControl>>,
    /// `None` without a data directory.
    journal: Option<JournalHandle>,
    /// `None` without `--archive`.
    archive: Option<Opaque<mpsc::Sender<ArchiveRequest>>>,
    /// Wakes the event feed's consumers on every tick while events are pending.
    pub(super) feed_has_events: Notify,
    /// Wakes the archive when this node starts serving partitions.
    pub(super) partitions_opened: Notify,
    gap_warnings: Mutex<LogThrottle>,
    feed_warnings: Mutex<LogThrottle>,
    call_warnings: Mutex<LogThrottle>,
}

/// Whose quota a backend's message counts toward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quota {
    Backends,
    Sender,
}

impl Quota {
    pub(crate) fn of(item: &Item<'_>) -> Self {
        if item.as_user {
            Self::Sender
        } else {
            Self::Backends
        }
    }
}

impl Router {
    // ---- Construction ---------------------------------------------------------------------------

    /// Creates a router with no peers. `first_session` should be random, so that session IDs reveal
    /// nothing.
    pub fn new(
        view: Arc<View>,
        config: RouterConfig,
        first_session: u64,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let id = view.me.clone();
        let partitions = view.partitions;
        let generation = view
            .me()
            .map_or_else(Generation::default, |me| me.generation);
        let me = PeerId {
            node: id.clone(),
            generation,
        };
        let node = &config.node;
        let streams = &config.streams;
        let clock = NodeClock::start(clock);
        let counters = Arc::<Counters>::default();
        let observer = Arc::new(Observer::new(
            id.clone(),
            clock.clone(),
            Arc::clone(&counters),
        ));
        let budget = Arc::new(Budget::new(
            streams.node_bytes_max,
            streams.quotas.node_percent,
        ));
        let limits = NodeLimits {
            memory: Arc::clone(&budget),
            fan_out_work: config.fan_out_work,
            catch_up: Arc::default(),
            member_listeners: Arc::default(),
        };
        let count = Shards::MAX.min(partitions.count().into());
        let shard = |index| {
            let process = Process::new(&id, generation);
            let streams = Store::new(PartitionSet::new(
                process, index, count, &budget, partitions,
            ));
            Shard::new(index, me.clone(), clock.clone(), streams, &limits)
        };
        let services = SessionServices {
            observer: Arc::clone(&observer),
            counters: Arc::clone(&counters),
            user_work: UserWork::new(node, clock.clone()),
            access: Arc::clone(&config.access),
        };
        let sessions = Sessions::new(&config, first_session, clock.clone(), services);
        // Reject a client that is waiting for a slot before its handshake times out.
        let slot_wait_max = (!node.limits.overload_delay.is_zero())
            .then_some(node.connections.handshake_timeout / 2);
        Self {
            timings: Timings::default(),
            ticks: AtomicU32::new(0),
            owner_sync: OwnerSync::default(),
            shards: Shards::new((0..count).map(shard)),
            conversations: Opaque::default(),
            missed_rooms: Opaque::default(),
            room_orders: Opaque::default(),
            queries: Opaque::default(),
            held: Opaque::new(Mutex::new(HeldMessages::new(node.limits.peer_window))),
            member_listeners: limits.member_listeners,
            catch_up_budget: limits.catch_up,
            catch_up_queue: Opaque::default(),
            fan_out_queue: FanOutQueue::default(),
            transfers: Mutex::new(Transfers::new(ringpost_replication::REPAIR_RATE)),
            deferred_replies: Mutex::default(),
            cluster: Cluster::new(view, &config, clock.clone(), Arc::clone(&counters)),
            sessions: Opaque::new(sessions),
            load_shedder: LoadShedder::new(
                node.limits.overload_delay,
                clock.clone(),
                Arc::clone(&counters),
            ),
            slots: Slots::new(
                id.clone(),
                node.network_threads(),
                slot_wait_max,
                clock.clone(),
            ),
            pause_detector: PauseDetector::new(id.clone(), clock.clone(), Arc::clone(&counters)),
            removals: Removals::new(clock.clone(), Arc::clone(&observer)),
            inspections: Inspections::new(clock.clone(), Arc::clone(&observer)),
            memory: Memory::new(budget),
            receipts: ReceiptSender::new(
                id,
                clock.clone(),
                Arc::clone(&counters),
                Arc::clone(&observer),
            ),
            hooks: Hooks::default(),
            session_control: OnceLock::new(),
            journal: None,
            archive: None,
            feed_has_events: Notify::new(),
            partitions_opened: Notify::new(),
            gap_warnings: Mutex::default(),
            feed_warnings: Mutex::default(),
            call_warnings: Mutex::default(),
            me,
            config,
            clock,
            counters,
            observer,
        }
    }

    /// Installs the hooks through which the router reports to higher layers.
    #[must_use]
    pub fn with_hooks(self, hooks: Hooks) -> Self {
        Self { hooks, ..self }
    }

    /// Enables the archive. The caller must serve the requests that arrive on the returned channel.
    pub fn with_archive(mut self) -> (Self, mpsc::Receiver<ArchiveRequest>) {
        let (sender, requests) = mpsc::channel(archive::REQUESTS_MAX);
        self.archive = Some(Opaque::new(sender));
        (self, requests)
    }

    /// Enables journaling of all changes. `replicas` holds the replicas recovered from the previous
    /// run.
    #[must_use]
    pub fn with_journal(
        mut self,
        handle: JournalHandle,
        mut copies: BTreeMap<PartitionId, Vec<Replica>>,
    ) -> Self {
        // Index the tombstones first, so that peers receive them before this node serves any
        // replica.
        for copy in copies.values().flatten() {
            self.removals.sent.add_from(
                millis(self.since_start()),
                copy,
                copy.rows().streams(),
                self.sender_tombstones_ms(),
            );
        }
        for mut shard in self.shards.each() {
            shard.streams.attach_journal(&handle.journal, &mut copies);
        }
        self.journal = Some(handle);
        self
    }

    /// Installs the component that executes session commands. The reference is weak because that
    /// component owns the router.
    pub(crate) fn set_session_control(&self, control: Weak<dyn SessionControl>) {
        assert!(
            self.session_control.set(control).is_ok(),
            "the session control can only be set once"
        );
    }

    // ---- Accessors ------------------------------------------------------------------------------

    /// Returns this node's ID.
    pub fn me(&self) -> &NodeId {
        &self.me.node
    }

    /// Returns this node's generation: its start time in milliseconds since the Unix epoch.
    pub fn generation(&self) -> Generation {
        self.topology()
            .view
            .me()
            .map_or_else(Generation::default, |me| me.generation)
    }

    /// Returns the current topology without blocking.
    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.cluster.topology()
    }

    pub fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub fn clock(&self) -> &NodeClock {
        &self.clock
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Returns the monotonic time of the router's clock.
    pub fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns the time since the node started, which is the clock that the state machines use.
    pub fn since_start(&self) -> Duration {
        self.clock.since_start()
    }

    /// Returns the deadline for a request that starts now.
    pub fn deadline(&self) -> Instant {
        self.clock.now() + self.config.node.limits.request_timeout
    }

    /// Returns a handle for reading this node's session, stream and memory statistics.
    pub fn stats(&self) -> Stats<'_> {
        Stats {
            shards: &self.shards,
            budget: &self.memory.budget,
            member_listeners: &self.member_listeners,
            counters: &self.counters,
        }
    }

    /// Returns the age of the oldest event pending for `consumer` on this node. Returns `None` if
    /// there is none, or if the consumer is not configured.
    pub fn feed_lag(&self, consumer: Consumer) -> Option<Duration> {
        if !self.config.streams.feed.filter.serves(consumer) {
            return None;
        }
        self.stats().feed_lag(consumer, self.unix_ms())
    }

    /// Returns how long this node's index retains a new sender tombstone.
    pub fn sender_tombstones_ms(&self) -> Millis {
        self.config
            .streams
            .sender_tombstones_ms(&self.config.access.load().rules)
    }

    /// Returns the open sessions, grouped by shard, each with its start time in milliseconds since
    /// the Unix epoch. Each shard is locked only while its sessions are collected.
    pub fn sessions_by_shard(&self) -> impl Iterator<Item = Vec<(Arc<Session>, u64)>> {
        self.shards
            .each()
            .map(|shard| shard.inboxes.all().map(owned).collect())
    }

    /// Returns one user's open sessions and their start times. See [`Self::sessions_by_shard`].
    pub(crate) fn sessions_of(&self, user: &UserId) -> Vec<(Arc<Session>, u64)> {
        let inbox = StreamKey::from(user);
        self.lock(&inbox).inboxes.of(&inbox).map(owned).collect()
    }

    // ---- Session lifecycle ----------------------------------------------------------------------

    /// Opens a session. It is accepted once the user's owner has registered it.
    ///
    /// The router does not track token expiry, so nodes must open and close sessions through
    /// `session::Permissions`.
    pub fn open(&self, config: SessionConfig) -> Arc<Session> {
        let resume = config.has_inbox().then_some(config.resume);
        let account = &config.principal.user.account();
        let budget = self.lock(&account.into()).user_budgets.open(account);
        match self
            .sessions
            .create(config, self.config.node.limits.outbound_bytes_max, budget)
        {
            Ok(session) => {
                self.with_shard(session.inbox(), |shard, ctx| {
                    shard.inboxes.open(ctx, &session, resume);
                });
                session
            }
            Err(rejected) => rejected,
        }
    }

    /// Removes a session that has ended. This is idempotent. See [`Self::open`] for who should call
    /// it.
    pub fn close(&self, session: &Session) {
        let Some(subscriptions) = session.end() else {
            return;
        };
        self.sessions.ended(session);
        for room in subscriptions.all_rooms() {
            self.remove_from_room(session, &room);
        }
        for key in subscriptions.watched() {
            self.unwatch(session, &key);
        }
        self.with_shard(session.inbox(), |shard, ctx| shard.close(ctx, session));
        let account = &session.user().account();
        self.lock(&account.into()).user_budgets.close(account);
        if session.has_connected_event() {
            self.hooks
                .emit(session.user(), Payload::Disconnected(session.id()));
        }
    }

    /// Removes a closing session from a room, whether it joined the room or listens as a member.
    pub(crate) fn remove_from_room(&self, session: &Session, room: &RoomName) {
        session.leave(room);
        self.with_room(room, |shard, ctx| {
            shard.rooms.remove_member(ctx, session, room);
            shard
                .rooms
                .leave(ctx, session, room, PresenceState::Disconnected);
        });
    }

    /// Resumes delivery to a session after its client has drained some of the outbox.
    pub fn resume_delivery(&self, session: &Session) {
        self.catch_up(session);
        self.with_shard(session.inbox(), |shard, ctx| {
            shard
                .subscribers
                .resume_local(ctx, &mut shard.streams, session.inbox());
        });
    }

    /// Handles a client's acknowledgement of everything up to `position`. Acks are cumulative, so
    /// the next one covers for a lost one.
    pub fn ack(&self, session: &Session, position: Position) {
        if !session.user().is_anonymous() {
            session.record_ack(session.inbox(), Some(position));
            self.offer_to_owner(
                self.partition_of(session.inbox()),
                Request::Ack(session.user().clone(), position),
            );
        }
    }

    /// Prepares to leave the ring. From now on, only the drain redirects sessions.
    pub fn start_draining(&self) {
        self.cluster.start_draining();
        self.sessions.guests.clear();
    }

    /// Redirects a client to its user's owner. Returns `false` if the session has to stay.
    ///
    /// The owner is notified first, because the client may arrive there before its old session ends
    /// and must not be counted twice.
    pub fn move_session(&self, session: &Session) -> bool {
        self.sessions.can_move(&self.topology(), session) && self.redirect_anywhere(session)
    }

    /// Like [`Self::move_session`], but a client that cannot be sent to its user's owner is sent
    /// back to the URL that it was configured with.
    pub fn redirect_anywhere(&self, session: &Session) -> bool {
        let topology = self.topology();
        // No other node admits the client unless it can reach the user's next owner.
        let can_be_admitted = match topology.destination(session.user().as_str()) {
            Some(owner) => topology.is_reachable(&owner.id),
            None => !self.cluster.is_draining(),
        };
        if !can_be_admitted {
            return false;
        }
        self.with_shard(session.inbox(), |shard, ctx| {
            shard.inboxes.plan_move(ctx, session);
        });
        self.lock(session.inbox()).inboxes.is_moving(session)
    }

    // ---- Sending --------------------------------------------------------------------------------

    /// Sends a client's message, which the caller must have authorized. The receipt may be
    /// delivered asynchronously.
    pub fn send(&self, session: &Arc<Session>, send: &SendRequest<'_>) {
        let mut batches = Batches::default();
        self.enqueue(session, send, &mut batches);
        self.flush(session, &mut batches);
    }

    /// Like [`Self::send`], but may buffer the message in `batches` until the next [`Self::flush`].
    pub(crate) fn enqueue(
        &self,
        session: &Arc<Session>,
        send: &SendRequest<'_>,
        batches: &mut Batches,
    ) {
        let mut meta = send.meta.view();
        let (session_info, room_info);
        // Attach the sending session's details. They count toward the size limit, so check it
        // again.
        if send.meta.byline == Byline::Session {
            session_info = session.info();
            room_info = match send.to.key() {
                Some(StreamKey::Room(room)) => session.subscriptions(|all| all.room_info(room)),
                _ => None,
            };
            meta.session = Some(session.id());
            meta.session_info = session_info.as_deref().unwrap_or_default();
            meta.room_info = room_info.as_deref().unwrap_or_default();
            if meta.text_bytes() + send.body.len() > self.config.node.limits.message_bytes_max {
                self.counters.requests_too_large.inc();
                return session.fail_send(send, ErrorCode::TooLarge);
            }
        }
        let stored_in = send.to.key().filter(|_| send.qos == Qos::AtLeastOnce);
        if let Some(to) = stored_in {
            self.count_received(1, send.body.len());
            if let Err(rejection) =
                check_not_anonymous_inbox(to).and_then(|()| session.begin_stored(to, send))
            {
                return session.fail_send(send, rejection);
            }
        }
        // Add the message to a batch, first flushing the earlier ones if it conflicts with them.
        if batches.conflicts_with(send) {
            self.flush(session, batches);
        }
        if let Some(to) = stored_in {
            meta.except = (!send.echo).then(|| session.id());
            let message = self.stored_message(session.user(), send, meta);
            session.add_pending(message.content_len());
            if batches.add_stored(to, message, send.meta.condition) {
                self.flush(session, batches);
            }
            return;
        }
        let start = || BatchStart {
            now: self.since_start(),
            unix_ms: self.unix_ms(),
            first_id: random_id(),
        };
        if batches.add_transient(session.user(), send, meta, start) {
            self.flush(session, batches);
        }
    }

    /// Sends the messages buffered in `batches`.
    pub fn flush(&self, session: &Arc<Session>, batches: &mut Batches) {
        let (stored, transient) = batches.take();
        for batch in stored {
            let messages = batch
                .messages
                .into_iter()
                .map(|message| (Sender::Session(Arc::clone(session)), message));
            self.send_stored(
                (batch.to, Source::Session(session.id())),
                messages,
                batch.condition,
                None,
            );
        }
        for batch in transient {
            self.send_transient(session, batch);
        }
    }

    /// Sends a backend's message on behalf of a user. The receipt goes to `pending`, possibly
    /// asynchronously.
    pub fn send_for_backend(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
        pending: PendingReceipt,
    ) {
        self.send_without_session(from, send, Quota::Backends, trace, pending);
    }

    /// Like [`Self::send_for_backend`], but a stored message counts toward `quota`.
    pub(crate) fn send_without_session(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        quota: Quota,
        trace: Option<TraceContext>,
        pending: PendingReceipt,
    ) {
        let meta = send.meta.view();
        let Some(to) = send.to.key() else {
            let to = Recipient::Everyone;
            self.broadcast(self.transient_message(from, to, &send.id, meta, &send.body));
            return pending.settle(Receipt::Sent);
        };
        if send.qos == Qos::AtMostOnce {
            let message = self.transient_message(from, send.to.clone(), &send.id, meta, &send.body);
            let sender = TransientSender {
                who: TransientSource::Backend(Box::new(pending), message.clone()),
                read_at: self.since_start(),
                path: Path::Local,
            };
            let envelope = Envelope {
                except: send.meta.session.filter(|_| !send.echo),
                trace: trace.map(|context| {
                    Box::new(Traced {
                        context,
                        id: Box::from(&*send.id),
                    })
                }),
                ..Envelope::new(to.clone(), Contents::Messages(message))
            };
            return self.route(
                envelope,
                Some(Continuation::new(Waiter::Receipt(sender))),
                None,
            );
        }
        if let Some(message) = self.backend_message(to, from, send, quota, pending) {
            let queue = (to.clone(), Source::Backends(from.clone()));
            self.send_stored(queue, [message], send.meta.condition, trace);
        }
    }

    /// Queues a run. See
    /// [`BackendService::send_run`](crate::service::BackendService::send_run).
    pub(crate) fn send_run(
        &self,
        run: Vec<(&Item<'_>, PendingReceipt)>,
        trace: Option<TraceContext>,
    ) {
        let Some(&(first, _)) = run.first() else {
            return;
        };
        let to = first.send.to.key().expect("a run is stored");
        let messages = run.into_iter().filter_map(|(item, pending)| {
            self.backend_message(to, &item.from, &item.send, Quota::of(item), pending)
        });
        let messages: Vec<_> = messages.collect();
        if !messages.is_empty() {
            let queue = (to.clone(), Source::Backends(first.from.clone()));
            let condition = first.send.meta.condition;
            self.with_partition(self.partition_of(to), |shard, ctx| {
                shard
                    .sending
                    .send_run(ctx, &queue, messages, condition, trace);
            });
        }
    }

    /// Prepares a backend's stored message for a send queue, or rejects it.
    fn backend_message(
        &self,
        to: &StreamKey,
        from: &UserId,
        send: &SendRequest<'_>,
        quota: Quota,
        pending: PendingReceipt,
    ) -> Option<(Sender, Message)> {
        if let Err(rejection) = check_not_anonymous_inbox(to) {
            let observation = Observation::default().with_send(from, send);
            self.observer
                .rejected(&observation, rejection.code, &rejection.message);
            pending.settle(rejection.into());
            return None;
        }
        let meta = Meta {
            except: send.meta.session.filter(|_| !send.echo),
            ..send.meta.view()
        };
        let mut message = self.stored_message(from, send, meta);
        if quota == Quota::Backends {
            message.set_from_backend();
        }
        Some((Sender::Backend(Box::new(pending)), message))
    }

    /// Records that a message was rejected by the rate limit. `session` is `None` for a backend.
    /// See [`Sending::record_rate_limited`](ringpost_messaging::sending::Sending::record_rate_limited).
    pub fn record_rate_limited(
        &self,
        from: &UserId,
        session: Option<&Arc<Session>>,
        send: &SendRequest<'_>,
    ) {
        let Some(to) = send.to.key().filter(|_| send.meta.kind.is_streaming()) else {
            return;
        };
        let source = session.map_or_else(
            || Source::Backends(from.clone()),
            |session| Source::Session(session.id()),
        );
        let queue = (to.clone(), source);
        let sender = session.cloned().map(Sender::Session);
        let message = self.stored_message(from, send, send.meta.view());
        self.with_shard(to, |shard, ctx| {
            shard
                .sending
                .record_rate_limited(ctx, &queue, sender.as_ref(), &message);
        });
    }

    /// Queues a transient message from the application for a single session. Returns whether it was
    /// queued.
    pub(crate) fn send_to_session(
        &self,
        session: &Session,
        from: &UserId,
        id: &str,
        body: &str,
    ) -> bool {
        let message =
            self.transient_message(from, session.user().into(), id, Meta::default(), body);
        let is_queued = session.offer(&Contents::Messages(message)) == Queued::Yes;
        self.counters
            .record_delivered(u64::from(is_queued), 1, body.len());
        is_queued
    }

    fn send_stored(
        &self,
        queue: (StreamKey, Source),
        messages: impl IntoIterator<Item = (Sender, Message)>,
        condition: SendCondition,
        trace: Option<TraceContext>,
    ) {
        self.with_partition(self.partition_of(&queue.0), |shard, ctx| {
            shard.sending.send(ctx, queue, messages, condition, trace);
        });
    }

    fn send_transient(&self, session: &Arc<Session>, batch: TransientBatch) {
        let messages = &batch.messages;
        self.count_received(messages.count(), messages.body_bytes());
        self.load_shedder
            .note_transient(usize::try_from(messages.count()).unwrap_or(usize::MAX));
        self.observer
            .report_each(ActivityKind::Sent, &session.observed(), messages.messages());
        let ids = || {
            let ids = messages.messages().map(|message| message.id);
            ids.map(RequestId::new).collect()
        };
        let Some(to) = batch.to().cloned() else {
            let receipts = batch.read_at.map(|_| ids());
            self.broadcast(Shared::new(batch.messages));
            if let Some(ids) = receipts {
                let receipt = Receipt::Sent;
                session.send_reply(client::Reply::Receipts { ids, receipt });
            }
            return;
        };
        let sender = batch.read_at.map(|read_at| {
            let who = TransientSource::Session {
                session: Arc::clone(session),
                to: to.clone(),
                ids: ids(),
            };
            Continuation::new(Waiter::Receipt(TransientSender {
                who,
                read_at,
                path: Path::Local,
            }))
        });
        self.route(batch.into_envelope(to, session.id()), sender, None);
    }

    /// Forwards an envelope to its stream's owner, or delivers it locally.
    ///
    /// A new owner holds envelopes until it knows the stream's readers. `held_until` is the
    /// deadline from an earlier attempt, if there was one.
    pub(super) fn route(
        &self,
        envelope: Envelope,
        sender: Option<Continuation>,
        held_until: Option<Duration>,
    ) {
        let topology = self.topology();
        let partition = topology.view.partition(envelope.to.as_str());
        // The owner sends a copy to each node where the user has a guest session. We deliver such a
        // copy here, because forwarding would only send it back to the owner.
        let is_copy = envelope.to_guests;
        if let Some(owner) = topology.link_to_owner(partition).filter(|_| !is_copy) {
            return self.forward(&topology, owner.node(), envelope, sender);
        }
        let mut waiting = Held {
            envelope,
            sender,
            until: Duration::ZERO,
        };
        // The envelope is for this node. If we have only just become the owner, some readers may
        // not have registered yet and would miss it, so we hold it and try again on the next tick.
        // A user with a known session can be served right away, but a room may have listeners on
        // any node.
        let has_reader = |to: &StreamKey| {
            let shard = self.shards.lock_partition(partition);
            !to.is_room()
                && (shard.subscribers.has_subscribers(to) || shard.inboxes.of(to).next().is_some())
        };
        if !is_copy && !topology.owners.is_ready(partition) && !has_reader(&waiting.envelope.to) {
            let now = self.since_start();
            // Use half the timeout, because the sender's node waits for all of it.
            waiting.until = held_until.unwrap_or(now + self.config.node.limits.request_timeout / 2);
            let Some(rejected) = locked(&self.held).push(waiting, now) else {
                return;
            };
            waiting = rejected;
        }
        // Deliver to the readers we know of. We also get here if the envelope could not be held,
        // because its deadline has passed or the buffer is full.
        let request = Request::Envelope(waiting.envelope);
        let then = waiting.sender.unwrap_or(Continuation::DISCARD);
        self.with_partition(partition, |shard, ctx| {
            shard.handle(ctx, &self.me, request, then);
        });
    }

    fn forward(
        &self,
        topology: &Topology,
        owner: &NodeId,
        envelope: Envelope,
        sender: Option<Continuation>,
    ) {
        let messages = envelope.messages();
        if envelope.hops > 0 {
            self.counters.strays.inc_by(messages);
        }
        let request = PeerRequest {
            to: owner.clone(),
            request: Request::Envelope(envelope),
            then: sender,
            deadline: self.since_start() + self.config.node.limits.request_timeout,
            waits_for_connection: true,
            may_defer: false,
        };
        match self.cluster.send(topology, request) {
            Ok(()) => {}
            Err(NotSent {
                then: Some(sender),
                outcome,
            }) => self.resume(*sender, outcome.into()),
            Err(NotSent { then: None, .. }) => {
                self.counters.unreachable.inc_by(messages);
                self.counters
                    .rejections(ErrorCode::Unreachable)
                    .inc_by(messages);
            }
        }
    }

    /// Sends messages to every session in the cluster. Delivery is best effort, and disconnected
    /// nodes miss them.
    fn broadcast(&self, messages: Shared<TransientMessages>) {
        let request = Request::Broadcast(messages);
        self.cluster.notify_all_peers(&request);
        self.serve(&self.me, request, ReplyTo::Nobody);
    }

    fn stored_message(&self, from: &UserId, send: &SendRequest<'_>, meta: Meta<'_>) -> Message {
        Message::joined(
            from.as_str(),
            &send.id,
            meta,
            &send.body,
            self.unix_ms(),
            send.notify,
        )
    }

    /// Builds a batch containing one transient message, and reports it to the observer.
    fn transient_message(
        &self,
        from: &UserId,
        to: Recipient,
        id: &str,
        meta: Meta<'_>,
        body: &str,
    ) -> Shared<TransientMessages> {
        let mut messages = TransientMessages::new(from.clone(), to, self.unix_ms());
        messages.push_with(id, meta, body);
        self.observer.report_each(
            ActivityKind::Sent,
            &Observation::default(),
            messages.messages(),
        );
        Shared::new(messages)
    }

    fn count_received(&self, messages: u64, body_bytes: usize) {
        self.counters.messages_in.inc_by(messages);
        self.counters.received_bytes.inc_by(body_bytes as u64);
    }

    // ---- Rooms ----------------------------------------------------------------------------------

    /// Starts a client's `join`. The reply carries an error for each rejected room, and the caller
    /// joins the others with [`Self::join_next`]. `is_token_join` means that the rooms come from the
    /// connection's token.
    ///
    /// Returns `None`, after replying to the client, if the join would exceed the room limit.
    pub fn begin_join(
        &self,
        session: &Arc<Session>,
        join: Join<'_>,
        is_token_join: bool,
    ) -> Option<Joining> {
        let id = RequestId::new(&join.id);
        let (rooms, reply_to) = JoinReplyTo::for_client(join, is_token_join);
        let too_many = |rejection| session.send_reply(client::Reply::OverLimit { id, rejection });
        self.enter(session, rooms, reply_to).map_err(too_many).ok()
    }

    /// Like [`Self::begin_join`], but with an arbitrary recipient for the result.
    ///
    /// # Errors
    /// Fails without side effects if the session or its user would exceed the room limit.
    pub fn enter(
        &self,
        session: &Arc<Session>,
        mut joins: Vec<JoinRoom>,
        reply_to: JoinReplyTo,
    ) -> Result<Joining, Rejection> {
        // Hold the lock so that the user's other sessions cannot subscribe concurrently.
        let shard = self.lock(session.inbox());
        self.sessions.enter(
            &self.config,
            session,
            shard.subscriptions_of_others(session),
            &mut joins,
        )?;
        drop(shard);
        let deadline = self.since_start() + self.config.node.limits.request_timeout;
        Ok(Joining::new(Arc::clone(session), joins, reply_to, deadline))
    }

    /// Joins the next room. Returns `false` if none are left. If the caller stops early, the client
    /// receives no reply.
    pub fn join_next(&self, joining: &mut Joining) -> bool {
        let Some((join, ticket)) = joining.next_room() else {
            return false;
        };
        self.with_room(&join.room.clone(), |shard, ctx| {
            shard.join(ctx, join, ticket);
        });
        true
    }

    /// Returns whether a session is in a room and its `join` has completed.
    pub fn has_joined(&self, session: &Session, room: &RoomName) -> bool {
        let shard = self.lock(&StreamKey::Room(room.clone()));
        shard
            .rooms
            .get(room)
            .is_some_and(|room| room.has_joined(session.id()))
            && session.is_in(room)
    }

    /// Removes a session from a room without notifying the client. Returns whether it was in the
    /// room.
    pub fn leave(&self, session: &Session, room: &RoomName) -> bool {
        let was_there = session.leave(room);
        if was_there {
            self.remove_listener(session, room);
        }
        was_there
    }

    /// Like [`Self::leave`], for a room that was already removed from the session's subscriptions.
    pub(crate) fn remove_listener(&self, session: &Session, room: &RoomName) {
        self.with_room(room, |shard, ctx| {
            shard.rooms.leave(ctx, session, room, PresenceState::Left);
        });
    }

    /// Reevaluates a session's memberships after the rules or its claims changed.
    pub(crate) fn review_memberships(&self, session: &Session) {
        let rooms = session.subscriptions(Subscriptions::member_rooms);
        for room in &rooms {
            self.with_room(room, |shard, ctx| {
                shard.rooms.review_membership(ctx, session, room);
            });
        }
    }

    /// Serves a page of history from a room, or from the user's inbox if `room` is `None`. The
    /// reply may be asynchronous.
    ///
    /// If the permission derives from a membership, `grant` identifies it for the owner to verify.
    pub fn history(
        &self,
        session: &Arc<Session>,
        id: &str,
        room: Option<RoomName>,
        page: Page,
        grant: Option<MemberGrant>,
    ) {
        let key = room.map_or_else(|| session.inbox().clone(), StreamKey::Room);
        if let Err(rejection) = check_not_anonymous_inbox(&key) {
            return session.fail(id, rejection);
        }
        let owner = self.topology().owner(key.as_str());
        let user = session.user().clone();
        let query = ReadHistory::page(key.clone(), &page, Some(PageReader { user, grant }));
        let caller = ReplyTo::Caller(pages::begin_history_request(session, id, key, page));
        self.send_request(PeerRequest {
            to: owner,
            request: Request::call(query),
            then: Some(Continuation::from(caller).charged_to(Some(session.cpu().clone()))),
            deadline: self.since_start() + self.config.node.limits.request_timeout,
            waits_for_connection: true,
            may_defer: false,
        });
    }

    /// Returns the orders that room lists keep between their pages.
    pub fn room_orders(&self) -> &RecentOrders {
        &self.room_orders
    }

    /// Runs one fan-out turn for the room that has waited longest. Returns `false` if no room is
    /// waiting.
    pub fn fan_out_next(&self) -> bool {
        let Some(room) = self.fan_out_queue.pop() else {
            return false;
        };
        self.with_room(&room.clone(), |shard, ctx| shard.fan_out(ctx, room));
        true
    }

    /// Runs fan-out turns forever, yielding to other tasks between them.
    pub async fn run_fan_out(&self) {
        loop {
            self.fan_out_queue.wait().await;
            while self.fan_out_next() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Fetches catch-up pages for a session's rooms in round-robin order, until one of them has to
    /// wait.
    fn catch_up(&self, session: &Session) {
        while let Some(room) = session.subscriptions(Subscriptions::next_turn)
            && self.with_room(&room, |shard, ctx| {
                shard.rooms.take_turn(ctx, session, &room)
            })
        {}
    }

    /// Gives a turn to up to `count` sessions that are waiting for the node's catch-up budget,
    /// while the budget lasts.
    fn catch_up_waiting(&self, count: usize) {
        // A session that still has to wait is requeued, so visit each one at most once.
        let count = count.min(locked(&self.catch_up_queue).len());
        for _ in 0..count {
            if !self.catch_up_budget.has_remaining() {
                break;
            }
            let Some(session) = locked(&self.catch_up_queue).pop() else {
                break;
            };
            self.catch_up(&session);
        }
    }

    fn deliver_hints(&self, shard_index: usize, hints: Hints<Session>) {
        let waiter = |part| in_shard(shard_index, ShardWaiter::MemberSessions(part));
        for room in &hints.rooms {
            self.with_room(room, |shard, ctx| {
                shard.rooms.handle_hint(
                    ctx,
                    &hints.session,
                    room,
                    hints.hint,
                    hints.part().map(waiter),
                );
            });
        }
        if let Some(part) = hints.finish() {
            self.resume(waiter(part), Outcome::Done.into());
        }
    }

    /// Subscribes a session to a conversation and notifies the client, unless the session is
    /// already in the room.
    fn join_conversation(
        &self,
        NewConversation {
            session,
            room,
            start,
            is_new_member,
        }: NewConversation<Session>,
    ) {
        let (position, is_new) = session
            .change_subscriptions(|all| (all.take_position(&room), all.enter_conversation(&room)));
        // Enter the room first and check the rules second. If the rules change concurrently, either
        // we see the new rules here, or the review that follows the change sees the subscription.
        if is_new && !session.may_have_conversation(&room) {
            self.leave(&session, &room);
        } else if is_new {
            session.charge(work::ROOM_US);
            // A position from before the user was added would replay messages that a new member
            // must request explicitly.
            let since = position
                .filter(|_| !is_new_member)
                .or(start.map(Resume::After));
            let deadline = self.since_start() + self.config.node.limits.request_timeout;
            let joins = vec![JoinRoom::conversation(room, since)];
            self.join_next(&mut Joining::new(
                session,
                joins,
                JoinReplyTo::Member,
                deadline,
            ));
        }
    }

    // ---- Presence -------------------------------------------------------------------------------

    /// Runs a presence query, which may complete asynchronously. `account` is charged for the work
    /// on all nodes.
    pub fn query_presence(&self, query: Query, account: Option<&CpuCounter>) {
        self.with_queries(account, |queries, ctx| queries.begin(ctx, query));
    }

    /// Subscribes a session to presence changes, or unsubscribes it.
    ///
    /// # Errors
    /// Fails without side effects if the session or its user would exceed the subscription limit.
    pub fn watch(
        &self,
        session: &Arc<Session>,
        keys: &[StreamKey],
        subscribe: bool,
    ) -> Result<(), Rejection> {
        if !subscribe {
            for key in keys {
                if session.change_subscriptions(|all| all.unwatch(key)) {
                    self.unwatch(session, key);
                }
            }
            return Ok(());
        }
        // Hold the lock so that the user's other sessions cannot subscribe concurrently.
        let shard = self.lock(session.inbox());
        let added = self.sessions.watch(
            &self.config,
            session,
            shard.subscriptions_of_others(session),
            keys,
        );
        drop(shard);
        added.inspect_err(|_| self.counters.rooms_over_limit.inc())?;
        for key in keys {
            self.with_shard(key, |shard, ctx| shard.presence.watch(ctx, session, key));
        }
        Ok(())
    }

    /// Ends a presence subscription that was already removed from the session's subscriptions.
    pub(crate) fn unwatch(&self, session: &Session, key: &StreamKey) {
        self.with_shard(key, |shard, ctx| shard.presence.unwatch(ctx, session, key));
    }

    /// Stops other users' sessions from watching `user` as a member of `room`. The user's own
    /// sessions wait for their membership check.
    fn unwatch_member(&self, user: &UserId, room: &RoomName) {
        let key = StreamKey::from(user);
        let watchers = self.lock(&key).presence.watchers(&key);
        for session in watchers.iter().filter(|session| session.user() != user) {
            if session.change_subscriptions(|all| all.unwatch_member(user, |it| it == room))
                && let Some(control) = self.session_control()
            {
                control.membership_ended(session, room);
            }
        }
    }

    /// Propagates the `info` from a session's new token to all of its rooms.
    pub(crate) fn renew_session_info(&self, session: &Arc<Session>) {
        let rooms = session.subscriptions(Subscriptions::rooms);
        for room in &rooms {
            let change = |profile: &mut ProfileFields| profile.session_info = session.info();
            self.with_room(room, |shard, ctx| {
                shard.presence.change_profile(ctx, session, room, change);
            });
        }
    }

    /// Applies the `info` from a session's new room token.
    pub(crate) fn renew_room_info(
        &self,
        session: &Arc<Session>,
        room: &RoomName,
        info: Option<Arc<str>>,
    ) {
        session.change_subscriptions(|all| all.set_room_info(room, info.clone()));
        let change = |profile: &mut ProfileFields| profile.room_info = info;
        self.with_room(room, |shard, ctx| {
            shard.presence.change_profile(ctx, session, room, change);
        });
    }

    // ---- Conversations --------------------------------------------------------------------------

    /// Runs a workflow's next step without holding a lock, then starts the round that it returns.
    /// `account` is charged for the work on all nodes.
    pub fn run_workflow(&self, workflow: Workflow, account: Option<&CpuCounter>) {
        if let Some(round) = self.with_context(|ctx, _| workflow.advance(ctx)) {
            self.with_conversations(account, |conversations, ctx| {
                conversations.start_round(ctx, round);
            });
        }
    }

    /// Advances the repair of users' room indexes by scanning the shards. Its effects run only
    /// after the scan, which bounds the work per tick.
    fn repair_indexes(&self) {
        let count = self.shards.count();
        let mut effects = Vec::new();
        // First, sweep the shards for unfinished work, visiting at most `count` shards per task.
        if self
            .shards
            .each()
            .any(|shard| shard.streams.needing_repair().next().is_some())
        {
            for task in [Task::Index, Task::Expel] {
                let next = || locked(&self.conversations).shard_to_sweep(task);
                for index in std::iter::from_fn(next).take(count) {
                    let shard = self.shards.lock(index);
                    self.lock_conversations(&mut effects, |conversations, ctx| {
                        conversations.sweep(ctx, &shard.streams, task, count);
                    });
                }
            }
        }
        // Then walk the queued partitions until this tick's allowance is used up.
        let next = || locked(&self.conversations).partition_to_walk();
        let mut visited = 0;
        while visited < WALK_STEP
            && let Some(partition) = next()
        {
            let shard = self.shards.lock_partition(partition);
            self.lock_conversations(&mut effects, |conversations, ctx| {
                visited += conversations.walk(ctx, &shard.streams, partition);
            });
        }
        self.execute_conversation_effects(None, effects);
    }

    // ---- Requests between nodes -----------------------------------------------------------------

    /// Sends a request to a node, which may be this one. The request is queued even while the link
    /// is disconnected. If the node does not respond, the outcome is `Unreachable` or `Unknown`.
    pub fn request(
        &self,
        node: &NodeId,
        request: Request,
        deadline: Instant,
        caller: Caller<Response>,
    ) {
        let reply_to = ReplyTo::Caller(caller);
        if node == self.me() {
            return self.serve(&self.me, request, reply_to);
        }
        // If the request cannot be queued, we get the continuation back and fail it ourselves.
        let rejected = match self.topology().link(node) {
            Some(link) => link
                .push(request, Some(reply_to.into()), deadline)
                .err()
                .flatten(),
            None => Some(reply_to.into()),
        };
        if let Some(then) = rejected {
            self.resume(then, Outcome::Unreachable.into());
        }
    }

    /// Like [`Self::request`], but returns a channel on which a task can await the response.
    pub fn request_and_wait(
        &self,
        node: &NodeId,
        request: Request,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, ReplyBody)> {
        let (sender, response) = oneshot::channel();
        // The task may have stopped waiting.
        let caller = Caller::new(|Response { outcome, body }| _ = sender.send((outcome, body)));
        self.request(node, request, deadline, caller);
        response
    }

    /// Calls a node, which may be this one, and waits for its reply. See [`Self::request`].
    ///
    /// # Errors
    /// Returns the outcome of a failed call, or [`Outcome::Unknown`] if the reply is invalid.
    pub async fn call<R: Rpc>(
        &self,
        node: &NodeId,
        request: R,
        deadline: Instant,
    ) -> Result<R::Reply, Outcome> {
        let response = self.request_and_wait(node, Request::call(request), deadline);
        let (outcome, body) = response.await.map_err(|_| Outcome::Unknown)?;
        Response { outcome, body }.into_reply::<R>()
    }

    /// Sends a request on behalf of a subsystem that lives outside the shards.
    fn send_request(&self, request: PeerRequest<Continuation>) {
        if request.to == self.me.node {
            return self.handle(
                &self.me,
                request.request,
                request.then.unwrap_or(Continuation::DISCARD),
            );
        }
        if let Err(NotSent {
            then: Some(then),
            outcome,
        }) = self.cluster.send(&self.topology(), request)
        {
            self.resume(*then, outcome.into());
        }
    }

    /// Sends a best-effort request to a partition's owner, dropping it if the link is busy.
    fn offer_to_owner(&self, partition: PartitionId, request: Request) {
        let topology = self.topology();
        match topology.link_to_owner(partition) {
            Some(owner) => _ = self.cluster.offer(&topology, owner.node(), request),
            None => self.handle(&self.me, request, Continuation::DISCARD),
        }
    }

    /// Handles a batch of requests from a peer. Replies are pushed to `replies`, possibly
    /// asynchronously.
    pub fn peer_requests(
        &self,
        peer: &PeerId,
        batch: impl IntoIterator<Item = (u64, Request)>,
        replies: &Arc<ReplyQueue>,
    ) {
        // Group consecutive replication messages by partition, so that one acknowledgement covers
        // many operations.
        let mut by_partition: BTreeMap<PartitionId, Vec<ReplicaMessage>> = BTreeMap::new();
        let replicate = |by_partition: &mut BTreeMap<_, _>| {
            while let Some((partition, messages)) = by_partition.pop_first() {
                self.replicate(peer, partition, messages);
            }
        };
        let mut has_deferred = false;
        for (seq, request) in batch {
            if let Request::Replica(partition, message) = request {
                by_partition.entry(partition).or_default().push(*message);
            } else {
                replicate(&mut by_partition);
                let may_defer = matches!(&request, Request::Deliver(it) if it.may_defer_reply);
                has_deferred |= may_defer;
                // A sequence number of 0 means that the peer wants no reply.
                let reply_to = if seq == 0 {
                    ReplyTo::Nobody
                } else {
                    ReplyTo::Peer {
                        replies: Arc::clone(replies),
                        seq,
                        cpu: request.is_metered().then(CpuCounter::default),
                        may_defer,
                    }
                };
                self.serve(peer, request, reply_to);
            }
        }
        replicate(&mut by_partition);
        if has_deferred {
            locked(&self.deferred_replies).insert(peer.node.clone(), Arc::clone(replies));
        }
        self.cluster.note_requests_from(&peer.node);
        self.request_chunks();
    }

    /// Handles a request from a peer or from a local caller.
    fn serve(&self, from: &PeerId, request: Request, reply_to: ReplyTo) {
        match request {
            Request::Envelope(envelope) => {
                return self.route(envelope, Continuation::from(reply_to).if_awaited(), None);
            }
            Request::Replica(partition, message) => self.replicate(from, partition, vec![*message]),
            Request::Broadcast(messages) => {
                let count = messages.count();
                let body_bytes = messages.body_bytes();
                let contents = Contents::Messages(messages);
                for shard in self.shards.each() {
                    let recipients = shard
                        .inboxes
                        .all()
                        .filter(|(session, _)| session.offer(&contents) == Queued::Yes);
                    self.counters
                        .record_delivered(recipients.count() as u64, count, body_bytes);
                }
            }
            Request::SenderTombstones(tombstones) => {
                self.remove_sent(&self.removals.merge_tombstones(tombstones));
            }
            other => return self.handle(from, other, reply_to.into()),
        }
        reply_to.respond(Outcome::Done.into());
    }

    /// Handles the requests that can also originate from a local subsystem.
    fn handle(&self, from: &PeerId, request: Request, then: Continuation) {
        match request {
            Request::Call(call) if call.stream.is_none() => {
                self.serve_call(&from.node, &call, then);
            }
            other => {
                let partition = other.partition(&self.topology().view);
                let partition = partition.expect("requests without a partition are handled above");
                if let Err(outcome) = self.check_partition(partition) {
                    return self.resume(then, outcome.into());
                }
                self.with_partition(partition, |shard, ctx| shard.handle(ctx, from, other, then));
            }
        }
    }

    /// Dispatches a call that is not about a single stream. The shards serve all other calls.
    #[expect(clippy::too_many_lines, reason = "one arm for each call")]
    fn serve_call(&self, from: &NodeId, call: &rpc::Call, then: Continuation) {
        let result = match &*call.name {
            CheckOnline::NAME => respond_to(call, |CheckOnline(users)| {
                self.clock
                    .charge(then.account.as_ref(), || self.check_online(&users))
            }),
            GetOwners::NAME => respond_to(call, |GetOwners| Ok(self.topology().owner_table())),
            GetNodeReport::NAME => respond_to(call, |GetNodeReport| {
                let uptime_ms = self.unix_ms().saturating_sub(self.generation().0);
                Ok(self.stats().node_report(uptime_ms))
            }),
            ListRooms::NAME => respond_to(call, |ListRooms { pattern, part }| {
                Ok(self.stats().room_list(pattern.as_ref(), part as usize))
            }),
            ReadClock::NAME => respond_to(call, |ReadClock| Ok(SafeInteger(self.unix_ms()))),
            Inspection::NAME => respond_to(call, |inspection: Inspection| {
                let view = &self.topology().view;
                Ok(self.inspections.respond(&self.shards, view, inspection))
            }),
            Routing::NAME => respond_to(call, |routing: Routing| {
                self.cluster.note_readers_of(from, routing);
                Ok(())
            }),
            UnderReplicated::NAME => respond_to(call, |report: UnderReplicated| {
                self.cluster.note_shortfall_of(from, report);
                Ok(())
            }),
            Evict::NAME => respond_to(call, |Evict(eviction)| {
                self.check_partition(eviction.partition)?;
                self.with_partition(eviction.partition, |shard, ctx| shard.evict(ctx, &eviction));
                Ok(())
            }),
            MemoryPressure::NAME => respond_to(call, |MemoryPressure(pressure)| {
                self.memory
                    .budget
                    .note_peer_pressure(millis(self.since_start()), pressure);
                Ok(())
            }),
            TrimFeed::NAME => respond_to(call, |TrimFeed(trim)| {
                self.check_partition(trim.partition)?;
                self.with_partition(trim.partition, |shard, ctx| {
                    _ = shard
                        .streams
                        .write(ctx, trim.partition, |tx| feed::trim(tx, &trim));
                });
                Ok(())
            }),
            Reindex::NAME => respond_to(call, |Reindex(partitions)| {
                self.with_conversations(None, |conversations, ctx| {
                    conversations.reindex(ctx, partitions);
                });
                Ok(())
            }),
            Compact::NAME => respond_to(call, |Compact(number)| {
                Ok(match &self.journal {
                    Some(journal) => journal.compact(number),
                    None => Compaction {
                        number: 0,
                        outcome: Outcome::Done,
                    },
                })
            }),
            RelayCommand::NAME => call.decode().map(|RelayCommand { key, command }| {
                let sink = self.hooks.commands.as_ref();
                sink.map_or(Outcome::Offline, |sink| sink.deliver(&key, command.into()))
                    .into()
            }),
            SessionCommand::NAME => match (call.decode(), self.session_control()) {
                (Ok(command), Some(control)) => {
                    return control.execute_command(command, then.into_reply_to());
                }
                (result, _) => result.map(|_| Outcome::Unreachable.into()),
            },
            GiveUpRooms::NAME => match (call.decode(), self.reserve_archive()) {
                (Ok(GiveUpRooms), Some(permit)) => {
                    return permit.send(ArchiveRequest::GiveUp(then));
                }
                (result, _) => result.map(|_| Outcome::Busy.into()),
            },
            SaveStreams::NAME => match (call.decode(), self.reserve_archive()) {
                (Ok(SaveStreams(cursors)), Some(permit)) => {
                    return permit.send(ArchiveRequest::SaveStreams {
                        cursors: cursors.into_iter().map(|cursor| cursor.0).collect(),
                        reply_to: then,
                    });
                }
                (result, _) => result.map(|_| Outcome::Busy.into()),
            },
            RunCommands::NAME => match call.decode() {
                Ok(batch) => {
                    return self.with_conversations(
                        then.account.clone().as_ref(),
                        |conversations, ctx| {
                            conversations.execute(ctx, batch, then);
                        },
                    );
                }
                Err(error) => Err(error),
            },
            name @ (ImportRooms::NAME | CheckRooms::NAME) => {
                let is_check = name == CheckRooms::NAME;
                let portions = if is_check {
                    call.decode().map(|CheckRooms(portions)| portions)
                } else {
                    call.decode().map(|ImportRooms(portions)| portions)
                };
                match (portions, self.reserve_archive()) {
                    (Ok(portions), Some(permit)) => {
                        return permit.send(ArchiveRequest::Import {
                            portions,
                            is_check,
                            reply_to: then,
                        });
                    }
                    (result, _) => result.map(|_| Outcome::Busy.into()),
                }
            }
            RemoveMessages::NAME => match call.decode() {
                Ok(request) => return self.remove_messages(request, then.into_reply_to()),
                Err(error) => Err(error),
            },
            _ => Err(DecodeError),
        };
        let response = result.unwrap_or_else(|DecodeError| {
            self.report_invalid(call);
            Outcome::Unreachable.into()
        });
        self.resume(then, response);
    }

    /// Returns `None` without an archive, or if its queue is full.
    fn reserve_archive(&self) -> Option<mpsc::Permit<'_, ArchiveRequest>> {
        self.archive.as_deref()?.try_reserve().ok()
    }

    /// Fails if a request names a partition that only a cluster with more partitions has.
    fn check_partition(&self, partition: PartitionId) -> Result<(), Outcome> {
        let exists = self.topology().view.partitions.contains(partition);
        exists.then_some(()).ok_or(Outcome::Unreachable)
    }

    fn report_invalid(&self, call: &rpc::Call) {
        if let Some(count) = locked(&self.call_warnings).allow() {
            tracing::warn!(name = %Quoted::new(&call.name), count,
                "a peer sent an unknown or invalid call");
        }
    }

    /// Fails with `NotOwner` if this node cannot speak for one of the users.
    fn check_online(&self, users: &[UserId]) -> Result<Online, Outcome> {
        let online = users.iter().map(|user| {
            let inbox = StreamKey::from(user);
            self.with_shard(&inbox, |shard, ctx| {
                ctx.may_serve(&inbox)
                    .then(|| shard.subscribers.has_subscribers(&inbox))
            })
        });
        online
            .collect::<Option<_>>()
            .map(Online)
            .ok_or(Outcome::NotOwner)
    }

    fn remove_messages(&self, request: RemoveMessages, reply_to: ReplyTo) {
        let topology = self.topology();
        self.removals
            .remove(&self.shards, &topology, request, reply_to, |removal| {
                self.with_shard(removal.stream, |shard, ctx| {
                    removal.apply(ctx, &mut shard.streams)
                })
            });
    }

    /// Resumes a continuation with its response.
    pub fn resume(&self, then: Continuation, response: Response) {
        let waiter = then.waiter;
        let account = then.account.as_ref();
        self.clock.charge(account, || match waiter {
            Waiter::Outside(reply_to) => reply_to.respond(response),
            Waiter::Receipt(sender) => {
                self.receipts
                    .transient(&self.timings, sender, response.outcome);
            }
            Waiter::Shard(index, awaited) => {
                self.with_locked(self.lock_and_wake(index), |shard, ctx| {
                    shard.resume(ctx, awaited, response);
                });
            }
            Waiter::Conversations(awaited) => {
                self.with_conversations(account, |conversations, ctx| {
                    conversations.resume(ctx, awaited, response);
                });
            }
            Waiter::Query(awaited) => {
                self.with_queries(account, |queries, ctx| {
                    queries.resume(ctx, awaited, response);
                });
            }
            Waiter::MissedCommands(member) => {
                self.cluster.on_replay_outcome(&member, response.outcome);
            }
        });
    }

    // ---- Links ----------------------------------------------------------------------------------

    /// Handles a peer's reply to one of this node's requests.
    pub fn link_reply(
        &self,
        link: &Arc<PeerLink>,
        Reply {
            seq,
            outcome,
            body,
            cpu_us,
        }: Reply,
    ) {
        if let Some(then) = link.with_window(|link| link.reply(seq)) {
            if let Some(account) = &then.account {
                account.add(Duration::from_micros(cpu_us.into()));
            }
            self.resume(then.via(Path::Hop), Response { outcome, body });
        }
    }

    /// Handles a new inbound connection from a peer. Either side may have lost the other's
    /// registrations.
    pub fn peer_opened(&self, peer: &NodeId) {
        self.with_each_shard(|shard, ctx| shard.handle_peer_reconnect(ctx, peer));
        self.resync_with(peer);
    }

    /// Handles a new outbound connection to a peer.
    pub fn link_connected(&self, link: &Arc<PeerLink>) {
        // The registrations sent below supersede these requests.
        let outdated = link.lock().connected();
        drop(outdated);
        self.cluster.replay_missed(link);
        self.removals
            .send_tombstones(link, &self.removals.tombstones());
        self.resync_with(link.node());
    }

    /// Handles a broken connection to a peer. In-flight requests fail with `Unknown`.
    pub fn link_disconnected(&self, link: &Arc<PeerLink>) {
        let sent = link.lock().disconnected();
        for then in sent {
            self.resume(then, Outcome::Unknown.into());
        }
    }

    /// Fails all pending requests, so that their senders are notified before the node stops.
    pub fn abandon(&self) {
        let held = locked(&self.held).take();
        let mut unsent: Vec<_> = held.into_iter().filter_map(|held| held.sender).collect();
        for link in self.topology().links() {
            self.link_disconnected(link);
            unsent.extend(
                link.lock()
                    .take_unsent()
                    .into_iter()
                    .filter_map(|(_, then)| then),
            );
        }
        for then in unsent {
            self.resume(then, Outcome::Unreachable.into());
        }
    }

    fn resync_with(&self, peer: &NodeId) {
        self.with_each_shard(|shard, ctx| shard.resync_with(ctx, peer));
        self.cluster.resend_reports(peer);
        if let Some(process) = self.topology().view.member(peer).map(Process::from) {
            locked(&self.transfers).connected(process);
            self.with_each_shard(|shard, ctx| shard.resume_replication(ctx, process));
        }
    }

    /// Closes the link to a lost peer. In-flight requests fail with `Unknown`, and unsent messages
    /// are rerouted.
    fn retire(&self, link: &Arc<PeerLink>) {
        link.gone.cancel();
        self.link_disconnected(link);
        let unsent = link.lock().take_unsent();
        for (request, then) in unsent {
            let outcome = match request {
                Request::Envelope(envelope) if !envelope.to_guests => {
                    // Queuing the envelope counted a hop, but it never left this node.
                    let hops = envelope.hops.saturating_sub(1);
                    self.route(Envelope { hops, ..envelope }, then, None);
                    continue;
                }
                Request::Envelope(_) => Outcome::Offline,
                // The send queue will retry the message.
                Request::Append(_) => Outcome::Busy,
                _ => Outcome::Unreachable,
            };
            self.resume(then.unwrap_or(Continuation::DISCARD), outcome.into());
        }
    }

    // ---- Topology changes and ticks -------------------------------------------------------------

    /// Applies a new view: opens and closes links, updates each session's owner, and reroutes the
    /// requests queued for lost members.
    ///
    /// Must not run concurrently with itself, [`Self::apply_map_state`] or [`Self::tick`].
    pub fn apply_view(&self, view: Arc<View>) -> Arc<Topology> {
        let new = self.cluster.with_view(view);
        let old = self.change_topology(&new);
        self.sessions.redirects.note_shared_url(&new.view);
        for link in self.cluster.note_new_view(&old, &new) {
            self.retire(&link);
        }
        new
    }

    /// Applies the latest partition map and this node's status in it.
    pub fn apply_map_state(&self, map_state: MapState) {
        if let Some(new) = self.cluster.with_map_state(map_state) {
            self.change_topology(&new);
        } else if self.observe_quorum() {
            self.update_shards(true);
        }
    }

    /// Publishes a topology and propagates the changes to the shards. Returns the previous
    /// topology.
    fn change_topology(&self, new: &Arc<Topology>) -> Arc<Topology> {
        self.cluster.publish(new, |old| {
            // Most views differ only in which members are suspected, which does not affect shards.
            let is_same =
                new.placement == old.placement && new.view.ring.digest == old.view.ring.digest;
            if self.observe_quorum() || !is_same {
                self.update_shards(true);
            } else if !Arc::ptr_eq(&new.map_state.map, &old.map_state.map) {
                // Leave re-registering readers to the next tick. It scans all sessions, and map
                // updates can arrive much more often than ticks.
                self.with_each_shard(|shard, ctx| {
                    shard
                        .streams
                        .replicate(ctx, |partitions| partitions.update(ctx, false));
                });
            }
        })
    }

    /// Samples the quorum status, and closes sessions if it has been lost for too long. Returns
    /// `true` if the status changed.
    fn observe_quorum(&self) -> bool {
        let has_changed = self.cluster.observe_quorum();
        let open = || {
            self.sessions_by_shard()
                .flatten()
                .map(|(session, _)| session)
                .collect()
        };
        self.sessions.close_if_cut_off(&self.cluster, open);
        has_changed
    }

    /// Runs periodic work: expires timeouts, retries failed operations and redirects the next few
    /// guest sessions.
    pub fn tick(&self) {
        // Fail the peer requests that have timed out, and send what has been deferred.
        for link in Arc::clone(&self.topology()).links() {
            for (then, outcome) in link.with_window(|link| link.expire(self.now())) {
                self.resume(then, outcome.into());
            }
            link.flush();
        }
        let ticks = self.ticks.fetch_add(1, Ordering::Relaxed);
        if u128::from(ticks).is_multiple_of(DEFERRAL_MAX.as_millis() / TICK.as_millis()) {
            let queues = std::mem::take(&mut *locked(&self.deferred_replies));
            for replies in queues.values() {
                replies.flush();
            }
        }
        // Tick the shards. They need a full update if our quorum status changed, or if a node that
        // we consider down may have left registrations behind.
        let saw_down_node =
            ticks.is_multiple_of(DOWN_NODE_TICKS) && self.cluster.take_saw_down_node();
        if self.observe_quorum() || saw_down_node {
            self.update_shards(true);
        }
        self.sync_owners();
        self.update_shards(false);

        let topology = Arc::clone(&self.topology());
        let now = self.since_start();
        // Maintain the node-wide state that lives outside the shards.
        self.load_shedder.adjust(&topology, now);
        self.slots.expire(now, || topology.reaches_all_owners());
        self.observer.tick();
        self.tick_replicas(&topology, millis(now));
        if ticks.is_multiple_of(PRESSURE_TICKS)
            && let Some(pressure) = self
                .memory
                .budget
                .pressure_to_report(self.archive.is_some())
        {
            self.cluster
                .notify_all_peers(&Request::call(MemoryPressure(pressure)));
        }
        if ticks.is_multiple_of(REPORT_TICKS) {
            self.cluster
                .report_shortfall(topology.view.ring.digest, self.shortfall());
        }
        // Resume the work that was waiting for this tick: room catch-up, then held envelopes.
        self.catch_up_budget.refill();
        self.catch_up_waiting(usize::MAX);
        let held = locked(&self.held).take();
        for Held {
            envelope,
            sender,
            until,
        } in held
        {
            self.route(envelope, sender, Some(until));
        }
        // Report dead nodes to the backend. Webhook events are ordered per user ID (their "lane").
        // These events have no user, so the node ID takes its place.
        for PeerId { node, generation } in self.cluster.take_dead_nodes(now) {
            let lane = UserId::new(node.as_str()).expect("every node id is a valid user id");
            self.hooks.emit(&lane, Payload::NodeDown(generation));
        }
        while let Some(guest) = self.sessions.next_to_move(&self.cluster) {
            self.move_session(&guest);
        }
        for worker in self.missed_rooms.start_workers(now) {
            self.run_workflow(worker, None);
        }
        self.repair_indexes();
        self.with_conversations(None, Conversations::tick);
    }

    /// If nothing depends on the next tick, waits until a shard has work or the idle shards are due
    /// for their tick.
    pub async fn sleep_while_idle(&self) {
        if self.is_idle() {
            tokio::select! {
                () = self.shards.woken() => {}
                () = self.clock.sleep_aligned(Duration::from_millis(IDLE_TICK_MS)) => {}
            }
        }
    }

    /// Returns whether everything that [`Self::tick`] does can wait for half a second.
    pub(super) fn is_idle(&self) -> bool {
        let now = self.since_start();
        let mut shards = self.shards.each();
        shards.all(|shard| !shard.is_awake() && !shard.is_busy(now))
            && self.cluster.is_idle()
            && locked(&self.conversations).is_idle()
            && self.missed_rooms.is_idle()
            && locked(&self.deferred_replies).is_empty()
            && locked(&self.catch_up_queue).is_empty()
            && !self.load_shedder.is_limited()
            && self.stats().feed_bytes() == 0
            && self.memory.budget.pressure() == 0
    }

    /// Catches up with the other nodes' routing. See [`OwnerSync`].
    fn sync_owners(&self) {
        match self.owner_sync.poll(&self.cluster) {
            Some(SyncStep::Fetch(peer)) => {
                self.with_each_shard(|shard, ctx| {
                    shard
                        .streams
                        .replicate(ctx, |partitions| partitions.note_stale_routing(ctx));
                });
                let request = Request::call(GetOwners);
                let response = self.request_and_wait(&peer, request, self.now() + FETCH_TIMEOUT);
                self.owner_sync.wait_for(response);
            }
            Some(SyncStep::RouteBy(table)) => {
                self.change_topology(&self.cluster.with_owners(table));
            }
            None => {}
        }
    }

    /// Ticks the shards that are due, or all of them if `is_new_view` is set. See [`Shard::tick`].
    fn update_shards(&self, is_new_view: bool) {
        let topology = Arc::clone(&self.topology());
        let now = self.since_start();
        let registered = self.cluster.readers_registered(&topology);
        for mut shard in self.shards.each() {
            if is_new_view {
                shard.wake();
            }
            if is_new_view || shard.takes_tick(now) || shard.is_busy(now) {
                self.with_locked(shard, |shard, ctx| shard.tick(ctx, is_new_view, registered));
            }
        }
        self.cluster.note_own_readers(topology.routing());
    }

    // ---- Replicas -------------------------------------------------------------------------------

    fn tick_replicas(&self, topology: &Topology, now: Millis) {
        let stalled = locked(&self.transfers).take_stalled(now);
        self.counters.transfers_stalled.inc_by(stalled.len() as u64);
        for (from, partition) in stalled {
            self.with_partition(partition, |shard, ctx| {
                shard.streams.replicate(ctx, |partitions| {
                    partitions.abort_transfer(ctx, from, partition);
                });
            });
        }
        self.request_chunks();
        if self.stats().feed_bytes() > 0 {
            self.feed_has_events.notify_waiters();
        }
        // If a request is dropped, the next survey generates it again.
        for (partition, trim) in
            self.memory
                .feed_trims(now, &self.shards, self.config.streams.feed.bytes_max)
        {
            self.offer_to_owner(partition, trim);
        }
        for (partition, eviction) in self.memory.evictions(now, &self.shards) {
            self.offer_to_owner(partition, eviction);
        }
        self.remove_sent(&self.removals.tick(&self.shards, topology));
    }

    fn remove_sent(&self, tombstones: &[SenderTombstone]) {
        if !tombstones.is_empty() {
            self.with_each_shard(|shard, ctx| shard.streams.remove_sent(ctx, tombstones));
        }
    }

    fn replicate(&self, peer: &PeerId, partition: PartitionId, messages: Vec<ReplicaMessage>) {
        if self.check_partition(partition).is_err() {
            return;
        }
        let from = Process::new(&peer.node, peer.generation);
        self.with_partition(partition, |shard, ctx| {
            for response in messages
                .iter()
                .filter(|message| message.is_fetch_response())
            {
                self.counters.fetched_bytes.inc_by(response.size() as u64);
                locked(&self.transfers).handle_response(millis(ctx.now), from, partition, response);
            }
            shard.replicate(ctx, from, partition, messages);
        });
    }

    /// Requests as many chunks from peers as the transfer windows allow. If the disk is falling
    /// behind, a later tick continues.
    fn request_chunks(&self) {
        let journal = self.journal.as_ref().map(|handle| &handle.journal);
        while !journal.is_some_and(|journal| journal.delays_transfers()) {
            let Some(request) = locked(&self.transfers).next_request(millis(self.since_start()))
            else {
                return;
            };
            let from = request.from;
            let partition = request.partition;
            if !self.with_partition(partition, |shard, ctx| {
                shard.streams.replicate(ctx, |partitions| {
                    partitions.next_chunk(ctx, from, partition)
                })
            }) {
                locked(&self.transfers).withdraw(request);
            } else if let Some(journal) = journal {
                journal.count_chunk(request.bytes);
            }
        }
    }

    /// Returns the number of under-replicated streams on this node, plus one if any partition is
    /// missing an owner or a replica.
    pub fn under_replicated(&self) -> u64 {
        self.shortfall().under_replicated()
    }

    /// Returns the last known value of [`Self::under_replicated`] for any member. After a ring
    /// change, it is at least 1 until the member reports again.
    pub fn under_replicated_at(&self, node: &NodeId) -> u64 {
        if node == self.me() {
            return self.under_replicated();
        }
        self.cluster.under_replicated_at(node)
    }

    fn shortfall(&self) -> Shortfall {
        // The count is only valid if all shards have applied the latest topology, so check both
        // before and after counting.
        let topology = Arc::clone(&self.topology());
        let mut all =
            Shortfall::new(self.cluster.has_quorum() && self.cluster.is_applied(&topology));
        for shard in self
            .shards
            .each()
            .filter(|shard| !shard.streams.partitions().is_settled())
        {
            all.add(self.with_context(|ctx, _| {
                shard
                    .streams
                    .partitions()
                    .shortfall(ctx, |state| state.streams().len())
            }));
        }
        all.add(Shortfall::new(self.cluster.is_applied(&topology)));
        all
    }

    /// Returns whether stopping this node now would lose messages or leave a partition without an
    /// owner.
    pub fn is_needed(&self) -> bool {
        let mut shards = self.shards.each();
        if self.topology().view.ring.is_empty() {
            // A node that is down may return in time to take over the messages, members and
            // tombstones.
            return self.topology().others_stay()
                && shards.any(|shard| shard.streams.streams_with_data().next().is_some());
        }
        shards.any(|shard| self.with_context(|ctx, _| shard.streams.partitions().is_needed(ctx)))
    }

    /// Calls `f` with this node's state for a partition, while holding the shard lock.
    pub fn inspect_partition<R>(
        &self,
        id: PartitionId,
        f: impl FnOnce(&Partition<State, Continuation>) -> R,
    ) -> R {
        f(self.shards.lock_partition(id).streams.partitions().of(id))
    }

    /// Returns the IDs of all partitions in the cluster.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.topology().view.partitions.all()
    }

    /// Calls `read` with a stream and the node's sender tombstones, while holding the shard lock.
    ///
    /// # Errors
    /// Returns [`Outcome::NotOwner`] or [`Outcome::Busy`] if this node is not currently serving the
    /// stream.
    pub fn read_served<R>(
        &self,
        key: &StreamKey,
        read: impl FnOnce(&Served<'_>, &SenderTombstones) -> R,
    ) -> Result<R, Outcome> {
        self.with_shard(key, |shard, ctx| {
            Ok(read(&shard.streams.served(ctx, key)?, ctx.sent))
        })
    }

    /// Completes an archive lookup with the message that `change` targets, or with the outcome to
    /// report for the change.
    pub fn complete_lookup(
        &self,
        key: &StreamKey,
        change: MessageKey,
        target: Result<MessageRecord, Outcome>,
    ) {
        self.lock(key).streams.complete_lookup(change, target);
    }

    // ---- Persistence ----------------------------------------------------------------------------

    /// Starts replaying the changes that a previous run wrote to disk.
    pub fn replay(&self, journal: &Arc<Journal>) -> Replay<State> {
        Replay::new(journal, &self.memory.budget, self.wall_clock_at_zero())
    }

    /// Returns the wall-clock time at which this node's monotonic clock read zero, in milliseconds
    /// since the Unix epoch.
    pub fn wall_clock_at_zero(&self) -> u64 {
        self.unix_ms().saturating_sub(millis(self.since_start()))
    }

    /// Resumes the operations that were waiting for a disk write.
    pub fn changes_written(&self) {
        for mut shard in self
            .shards
            .each()
            .filter(|shard| shard.streams.partitions().awaits_disk())
        {
            shard.wake();
            self.with_locked(shard, |shard, ctx| {
                shard
                    .streams
                    .replicate(ctx, |partitions| partitions.changes_written(ctx));
            });
        }
    }

    /// Serializes a partition's replicas as journal records. See `Journal::checkpoint`.
    pub fn checkpoint_of(&self, id: PartitionId) -> Vec<JournalRecord> {
        let now = millis(self.since_start());
        let clock = self.wall_clock_at_zero();
        self.inspect_partition(id, |partition| partition.checkpoint(now, clock, PART_BYTES))
    }

    /// Returns the state of this node's disk, or `None` without a data directory.
    pub fn disk_state(&self) -> Option<DiskState> {
        self.journal.as_ref().map(JournalHandle::disk_state)
    }

    // ---- Locks and effects ----------------------------------------------------------------------

    fn partition_of(&self, key: &StreamKey) -> PartitionId {
        self.topology().view.partition(key.as_str())
    }

    /// Locks the shard for `key`. Only use this for work that produces no effects.
    pub(super) fn lock(&self, key: &StreamKey) -> LockedShard<'_> {
        self.shards.lock_partition(self.partition_of(key))
    }

    /// Locks a shard and wakes it, so that it receives every tick for a while.
    fn lock_and_wake(&self, index: usize) -> LockedShard<'_> {
        let mut shard = self.shards.lock(index);
        shard.wake();
        shard
    }

    /// Calls `work` with the shard for a user or room, then executes the resulting effects.
    pub(super) fn with_shard<R>(
        &self,
        key: &StreamKey,
        work: impl FnOnce(&mut Shard, &Context<'_>) -> R,
    ) -> R {
        self.with_partition(self.partition_of(key), work)
    }

    pub(super) fn with_room<R>(
        &self,
        room: &RoomName,
        work: impl FnOnce(&mut Shard, &Context<'_>) -> R,
    ) -> R {
        let partition = self.topology().view.partition(room.as_str());
        self.with_partition(partition, work)
    }

    pub(super) fn with_partition<R>(
        &self,
        partition: PartitionId,
        work: impl FnOnce(&mut Shard, &Context<'_>) -> R,
    ) -> R {
        self.with_locked(self.lock_and_wake(self.shards.index_of(partition)), work)
    }

    fn with_each_shard(&self, mut work: impl FnMut(&mut Shard, &Context<'_>)) {
        for index in 0..self.shards.count() {
            self.with_locked(self.lock_and_wake(index), &mut work);
        }
    }

    /// Calls `work` with a locked shard, then executes the resulting effects in two phases.
    ///
    /// Outputs run first, under the lock, which keeps requests and receipts in order. Jobs run
    /// after the lock is released, because they may lock this shard or another one.
    fn with_locked<R>(
        &self,
        mut shard: LockedShard<'_>,
        work: impl FnOnce(&mut Shard, &Context<'_>) -> R,
    ) -> R {
        let mut jobs = Vec::new();
        // Load the topology only after locking the shard. Otherwise, another thread could apply a
        // newer topology to the shard in between, and we would then act on the older one.
        let result = self.with_context(|ctx, topology| {
            let result = work(shard.without_waking(), ctx);
            self.execute_outputs(shard.without_waking(), ctx, topology, &mut jobs);
            result
        });
        drop(shard);
        if let Some(journal) = &self.journal {
            journal.wake_writer();
        }
        for job in jobs {
            self.run(job);
        }
        result
    }

    pub(super) fn with_context<R>(&self, work: impl FnOnce(&Context<'_>, &Topology) -> R) -> R {
        let topology = self.topology();
        let access = self.config.access.load();
        let now = self.since_start();
        let has_quorum = self.cluster.has_quorum_in(&topology, now);
        let cluster = ringpost_replication::Context {
            now,
            view: &topology.view,
            map: &topology.map_state.map,
            has_quorum,
            is_cut_off: !has_quorum && self.cluster.is_cut_off(),
            placement: &topology.placement,
            owners: &topology.owners,
            replication: &self.config.streams.replication,
            disk: self
                .journal
                .as_ref()
                .map_or(LocalDisk::Normal, JournalHandle::local_disk),
        };
        let ctx = Context {
            chat: ringpost_chat::Context {
                cluster,
                unix_us: self.clock.unix_us(),
                sent: &self.removals.sent,
                config: &self.config.streams,
                rules: &access.rules,
                counters: &self.counters,
            },
            links: &**topology,
            settings: &self.config.node,
            access: &self.config.access,
            timings: &self.timings,
            is_stale: &|read_at| self.pause_detector.is_stale(read_at),
            backlog_of: &|owner| Arc::clone(self.load_shedder.backlog_of(&topology, owner)),
        };
        work(&ctx, &topology)
    }

    /// Executes a shard's outputs. Work that needs a different lock is deferred to `jobs`.
    fn execute_outputs(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        topology: &Topology,
        jobs: &mut Vec<Job>,
    ) {
        while let Some(output) = shard.next_output(ctx) {
            match output {
                Output::Request(request) => {
                    if let Err(NotSent {
                        then: Some(then),
                        outcome,
                    }) = self.cluster.send(topology, request)
                    {
                        shard.respond(ctx, *then, outcome.into());
                    }
                }
                Output::Announce(node, request) => {
                    if let Some(request) = self.cluster.offer(topology, &node, request) {
                        shard.presence.announcement_skipped(ctx, &node, &request);
                    }
                }
                Output::Respond(
                    to @ Continuation {
                        waiter: Waiter::Outside(_) | Waiter::Receipt(_),
                        ..
                    },
                    response,
                ) => self.resume(to, response),
                Output::Respond(to, response) => jobs.push(Job::Resume(to, response)),
                Output::Receipts(receipts) => self.receipts.stored(receipts),
                Output::Failed(messages, outcome) => {
                    self.receipts.failed_without_receipt(&messages, outcome);
                }
                Output::Dropped(messages) => {
                    self.observer.dropped(
                        &Observation::default(),
                        &messages,
                        "too many messages are queued in the room",
                    );
                }
                // Unauthenticated clients could flood the event queue, and anonymous IDs mean
                // nothing to a backend.
                Output::Connected(session)
                    if session.is_gone() || session.user().is_anonymous() => {}
                Output::Connected(session) => {
                    session.note_connected_event();
                    self.hooks
                        .emit(session.user(), Payload::Connected(session.id()));
                }
                Output::Event(user, event) => self.hooks.emit(&user, event),
                Output::Guest(session) => self.sessions.queue_guest(&self.cluster, &session),
                Output::Redirect(session) => {
                    if self.sessions.redirect(&self.cluster, &session) {
                        shard.inboxes.note_redirected(&session);
                    }
                }
                Output::FindMissed(lookup) => self.missed_rooms.push(ctx.now, lookup),
                Output::NextTurn(room) => self.fan_out_queue.push(room),
                Output::AwaitsBudget(session) => locked(&self.catch_up_queue).push(session),
                Output::Gap(room) => {
                    if let Some(count) = locked(&self.gap_warnings).allow() {
                        let _span = span::partition(self.me(), ctx.view.partition(room.as_str()).0)
                            .entered();
                        tracing::warn!(room = %Quoted::new(room.as_str()), count, "listeners of a room may have missed messages");
                    }
                }
                Output::EventsDropped(consumer, stream, count) => {
                    self.counters.feed_dropped.inc_by(count as u64);
                    if locked(&self.feed_warnings).allow().is_some() {
                        tracing::warn!(node = %self.me(), ?consumer, ?stream, count, dropped = self.counters.feed_dropped.get(),
                            "dropping feed events: they exceed --max-feed-quota, or their consumer is not accepting them");
                    }
                }
                // We cannot wait for space in the queue under the lock.
                Output::Archive(request) => match self.reserve_archive() {
                    Some(permit) => permit.send(request),
                    None => shard.handle_without_archive(ctx, request),
                },
                Output::WantsChunk(from, partition, priority) => {
                    locked(&self.transfers).want(from, partition, priority);
                }
                Output::Propose(change) => self.cluster.propose(change),
                Output::InvalidCall(call) => self.report_invalid(&call),
                Output::Later(job) => jobs.push(job),
            }
        }
    }

    fn run(&self, job: Job) {
        match job {
            Job::Resume(then, response) => self.resume(then, response),
            Job::Route(envelope, sender) => self.route(envelope, sender, None),
            Job::Hints(shard_index, hints) => self.deliver_hints(shard_index, hints),
            Job::Subscribe(conversation) => self.join_conversation(conversation),
            Job::MembershipEnded(session, room) => {
                if let Some(control) = self.session_control() {
                    control.membership_ended(&session, &room);
                }
            }
            Job::MemberRemoved(user, room) => self.unwatch_member(&user, &room),
            Job::PageArrived(session) => {
                // The budget reserved for the page is available again, both to this session's other
                // rooms and to other sessions.
                self.catch_up(&session);
                self.clock.exempt(|| self.catch_up_waiting(2));
            }
            Job::Propagate(changes) => {
                self.with_conversations(None, |conversations, ctx| {
                    conversations.propagate(ctx, *changes);
                });
            }
            Job::Workflow(workflow) => self.run_workflow(workflow, None),
            Job::Opened(partitions) => self.with_conversations(None, |conversations, ctx| {
                self.partitions_opened.notify_one();
                for (partition, follows_loss) in partitions {
                    conversations.opened(ctx, partition, follows_loss);
                }
            }),
        }
    }

    /// Calls `work`, then executes its effects. They belong to the same operation, so they are
    /// charged to the same `account`.
    fn with_conversations(
        &self,
        account: Option<&CpuCounter>,
        work: impl FnOnce(&mut Conversations<Continuation>, &Context<'_>),
    ) {
        let mut effects = Vec::new();
        self.lock_conversations(&mut effects, work);
        self.execute_conversation_effects(account, effects);
    }

    /// Calls `work` and collects its effects under the same lock, so that each thread executes only
    /// the effects it caused.
    fn lock_conversations(
        &self,
        effects: &mut Vec<conversations::Effect<Continuation>>,
        work: impl FnOnce(&mut Conversations<Continuation>, &Context<'_>),
    ) {
        self.with_context(|ctx, _| {
            let mut conversations = locked(&self.conversations);
            work(&mut conversations, ctx);
            effects.extend(std::iter::from_fn(|| conversations.next_effect()));
        });
    }

    fn execute_conversation_effects(
        &self,
        account: Option<&CpuCounter>,
        effects: Vec<conversations::Effect<Continuation>>,
    ) {
        use conversations::Effect;
        let waiter = |awaited| {
            Continuation::new(Waiter::Conversations(awaited)).charged_to(account.cloned())
        };
        for effect in effects {
            match effect {
                Effect::Request(request) => {
                    if request.may_defer {
                        self.shards.wake_ticks();
                    }
                    self.send_request(request.map(waiter));
                }
                Effect::Respond(to, response) => self.resume(to, response),
                Effect::Execute {
                    stream,
                    call,
                    not_after_ms,
                    then,
                } => self.with_shard(&stream, |shard, ctx| {
                    shard.execute_command(ctx, call, not_after_ms, waiter(then));
                }),
                Effect::Advance(workflow) => self.run_workflow(workflow, account),
                Effect::ClearPending(changes) => {
                    let room = &changes[0].room;
                    self.with_room(room, |shard, ctx| {
                        let partition = ctx.view.partition(room.as_str());
                        _ = shard
                            .streams
                            .write(ctx, partition, |tx| room_index::clear_pending(tx, &changes));
                    });
                    locked(&self.conversations).clear_in_flight(&changes);
                }
            }
        }
    }

    fn with_queries(
        &self,
        account: Option<&CpuCounter>,
        work: impl FnOnce(&mut Queries, &Context<'_>),
    ) {
        let requests: Vec<_> = self.with_context(|ctx, _| {
            let mut queries = locked(&self.queries);
            work(&mut queries, ctx);
            std::iter::from_fn(|| queries.next_request()).collect()
        });
        let waiter =
            |awaited| Continuation::new(Waiter::Query(awaited)).charged_to(account.cloned());
        for request in requests {
            self.send_request(request.map(waiter));
        }
    }

    /// Returns `None` during shutdown, and for a router that serves no clients, as in unit tests.
    fn session_control(&self) -> Option<Arc<dyn SessionControl>> {
        self.session_control.get()?.upgrade()
    }
}

fn owned((session, since_ms): (&Arc<Session>, u64)) -> (Arc<Session>, u64) {
    (Arc::clone(session), since_ms)
}

/// Rejects attempts to store or read messages in an anonymous client's inbox.
fn check_not_anonymous_inbox(stream: &StreamKey) -> Result<(), Rejection> {
    match stream {
        StreamKey::Inbox(user) if user.is_anonymous() => Err(Rejection::new(
            ErrorCode::NotAllowed,
            "an anonymous client has no inbox: only messages with qos 0 reach it",
        )),
        _ => Ok(()),
    }
}

/// Generates an ID for a message that was sent without one. Recipients deduplicate by sender and
/// ID, so 48 bits are enough.
fn random_id() -> u64 {
    random::bits() >> 16
}
