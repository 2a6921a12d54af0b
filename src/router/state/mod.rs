//! The router's state. The modules here have the parts, and none of them knows [`Router`], which holds them together.

pub(super) mod catch_ups;
pub(super) mod conversations;
pub(super) mod door;
pub(super) mod fan_out_queue;
pub(super) mod guests;
pub(super) mod held;
pub(super) mod hooks;
pub(super) mod jobs;
pub(super) mod join;
pub(super) mod journal;
pub(super) mod majority;
pub(super) mod member_listeners;
pub(super) mod member_work;
pub(super) mod orders;
pub(super) mod origin;
pub(super) mod pace;
pub(super) mod peer_link;
pub(super) mod proposals;
pub(super) mod redirects;
pub(super) mod removal;
pub(super) mod repair;
pub(super) mod replies;
pub(super) mod reports;
pub(super) mod reservations;
pub(super) mod senders;
pub(super) mod shard;
pub(super) mod slots;
pub(super) mod standstill;
pub(super) mod steps;
pub(super) mod takeover;
pub(super) mod topology;
pub(super) mod user_work;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Instant;

use arc_swap::{ArcSwap, Guard};
use tokio::sync::{Notify, mpsc, watch};

use self::catch_ups::CatchUps;
use self::conversations::ConversationWork;
use self::door::Door;
use self::fan_out_queue::FanOutQueue;
use self::guests::GuestQueue;
use self::held::HeldMessages;
use self::hooks::{ArchiveRequest, Hooks, ProgramControls, SessionRights};
use self::journal::JournalHandle;
use self::majority::Majority;
use self::member_listeners::MemberListeners;
use self::member_work::MemberTimers;
use self::orders::OrderQueue;
use self::origin::{Origin, Waiter};
use self::pace::Paced;
use self::proposals::Proposals;
use self::redirects::Redirects;
use self::reports::ReplicationReports;
use self::shard::{Locked, Shard};
use self::slots::Slots;
use self::standstill::Standstills;
use self::takeover::Takeover;
use self::topology::Topology;
use self::user_work::UserWork;
use super::config::RouterConfig;
use super::observer::Observer;
use super::session::Session;
use crate::events::LostNodes;
use crate::id::{Generation, NodeId, StreamKey};
use crate::limits::anonymous::AnonymousSessions;
use crate::link::Request;
use crate::link::missed::Missed;
use crate::map::Standing;
use crate::metrics::counters::Counters;
use crate::metrics::history::History;
use crate::metrics::timings::Timings;
use crate::partition::{Owners, Partition, PartitionSet, Transfers};
use crate::ring::PartitionId;
use crate::ring::view::View;
use crate::runtime::clock::{Clock, NodeClock};
use crate::runtime::log_throttle::LogThrottle;
use crate::store::{Budget, Evictor, Process, SentMarks};
use crate::util::lock::locked;
use crate::util::span;
use crate::util::trace::TraceContext;

/// Connects the sessions of this node with streams, rooms and the other nodes. All threads of a node share it.
#[derive(Debug)]
pub struct Router {
    pub(super) me: NodeId,
    pub(crate) config: RouterConfig,
    pub(super) clock: NodeClock,
    pub(super) counters: Arc<Counters>,
    pub(crate) timings: Timings,
    pub(super) hooks: Hooks,
    pub(super) standstills: Standstills,

    // Streams
    pub(super) shards: Box<[Locked]>,
    /// The owner of each partition, which can be read without a lock.
    pub(super) owners: Arc<Owners>,
    /// The memory of all copies.
    pub(super) budget: Arc<Budget>,
    pub(super) evictor: Mutex<Evictor>,
    /// The chunks of copies that this node wants from others. No other lock is taken under this one.
    pub(super) transfers: Mutex<Transfers>,
    /// The marks that remove all messages of a sender.
    pub(super) sent: SentMarks,
    /// `None` without `--data-dir`.
    pub(super) journal: Option<JournalHandle>,
    /// `None` without `--archive`.
    pub(super) archive: Option<mpsc::Sender<ArchiveRequest>>,

    // The cluster
    pub(super) topology: ArcSwap<Topology>,
    /// Number of changes of the members, the ring or the map that not all shards have applied yet.
    pub(super) views_in_progress: AtomicUsize,
    pub(super) majority: Majority,
    /// The sessions that were open when this node was cut off. They are closed if that lasts.
    pub(super) cut_off_sessions: Mutex<Vec<Arc<Session>>>,
    pub(super) proposals: Proposals,
    pub(super) takeover: Takeover,
    pub(super) reports: ReplicationReports,
    pub(super) draining: AtomicBool,

    // Sessions
    pub(super) next_session: AtomicU64,
    pub(super) user_work: UserWork,
    pub door: Door,
    pub(crate) slots: Slots,
    pub(super) member_listeners: MemberListeners,
    /// No other lock is taken under this one.
    pub(super) anonymous: Mutex<AnonymousSessions>,
    pub(super) redirects: Redirects,
    /// Is told what orders change about the rights of sessions.
    pub(super) rights: OnceLock<Weak<dyn SessionRights>>,

    // Work that waits
    pub(super) ticks: AtomicU32,
    /// A node that counts as down has sent requests. What it has registered has to go, although no new view may come.
    pub(super) has_heard_down_node: AtomicBool,
    pub(super) fan_out_queue: FanOutQueue,
    pub(super) catch_ups: Mutex<CatchUps>,
    pub(super) conversations: ConversationWork<Self>,
    pub(super) held: HeldMessages,
    pub(super) guests: GuestQueue,
    pub(super) member_timers: MemberTimers,
    pub(super) anonymous_orders: OrderQueue,
    /// Orders to repeat to lost members when they return.
    pub(super) missed: Mutex<Missed>,
    pub(super) lost_nodes: Mutex<LostNodes>,
    /// Wakes the consumers of the feed on each tick at which it has events.
    pub(super) feed_wake: Notify,
    /// Time before which the feed is not searched again for events to give up, in milliseconds.
    pub(super) feed_survey_ms: AtomicU64,

    // Operators
    pub(crate) observer: Arc<Observer>,
    /// The metrics of the last minutes, for the dashboard.
    pub(crate) samples: Mutex<History>,
    /// Empty unless the program is `ringpost serve`.
    pub(crate) controls: OnceLock<Box<dyn ProgramControls>>,
    /// True once an operator has removed this node. It has a receiver only while the program waits for that.
    pub(crate) is_dismissed: watch::Sender<bool>,

    // The log
    /// Limits how often the log names a user who has filled the share of a node.
    pub(super) share_warnings: Mutex<LogThrottle>,
    /// Limits how often the log says that listeners of a room have missed messages.
    pub(super) gap_warnings: Mutex<LogThrottle>,
    /// Limits how often the log says that events of the feed were given up.
    pub(super) feed_warnings: Mutex<LogThrottle>,
}

impl Router {
    /// Number of shards, so large that two threads rarely need the same one. There are fewer only with fewer partitions.
    const SHARDS_MAX: usize = 64;

    /// Creates the router of a node without peers. `first_session` is random, so that session ids reveal nothing.
    pub fn new(
        view: Arc<View>,
        config: RouterConfig,
        first_session: u64,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let me = view.me.clone();
        let generation = view.me().map_or_else(Default::default, |me| me.generation);
        let process = Process::new(&me, generation);
        let partitions = view.partitions;
        let streams = &config.streams;
        let budget = Budget::new(streams.node_bytes_max, streams.shares.user_of_node);
        let (budget, owners) = (Arc::new(budget), Arc::new(Owners::new(partitions)));
        let shards = Self::SHARDS_MAX.min(partitions.count().into());
        let shard = |index| {
            let streams = PartitionSet::new(process, (index, shards), &budget, partitions);
            Mutex::new(Paced::new(Shard::new(me.clone(), generation, streams)))
        };
        let clock = NodeClock::start(clock);
        let node = &config.node;
        let counters = Arc::default();
        let door = Door::new(
            node.limits.overload_delay,
            clock.clone(),
            Arc::clone(&counters),
        );
        // A client that waits for its handshake should get the refusal before it gives up.
        let slot_wait_max =
            (!node.limits.overload_delay.is_zero()).then_some(node.limits.handshake_timeout / 2);
        Self {
            observer: Observer::new(me.clone(), clock.clone(), Arc::clone(&counters)).into(),
            samples: Mutex::default(),
            controls: OnceLock::new(),
            is_dismissed: watch::Sender::default(),
            counters,
            timings: Timings::default(),
            hooks: Hooks::default(),
            standstills: Standstills::default(),
            shards: (0..shards).map(shard).collect(),
            evictor: Mutex::default(),
            transfers: Mutex::new(Transfers::new(config.node.repair_rate)),
            sent: SentMarks::default(),
            journal: None,
            archive: None,
            topology: ArcSwap::from_pointee(Topology::alone(view, Standing::default(), &owners)),
            views_in_progress: AtomicUsize::new(0),
            majority: Majority::new(clock.since_start()),
            cut_off_sessions: Mutex::default(),
            proposals: Proposals::default(),
            takeover: Takeover::default(),
            reports: ReplicationReports::default(),
            draining: AtomicBool::new(false),
            next_session: AtomicU64::new(first_session),
            anonymous: Mutex::new(AnonymousSessions::new(
                node.limits.sessions_per_user_max,
                node.limits.connections_max,
            )),
            user_work: UserWork::new(node, clock.clone()),
            door,
            slots: Slots::new(
                me.clone(),
                node.network_threads(),
                slot_wait_max,
                clock.clone(),
            ),
            redirects: Redirects::new(node.redirect, config.ticket_key.clone(), clock.clone()),
            member_listeners: MemberListeners::default(),
            rights: OnceLock::new(),
            ticks: AtomicU32::new(0),
            has_heard_down_node: AtomicBool::new(false),
            fan_out_queue: FanOutQueue::default(),
            catch_ups: Mutex::default(),
            conversations: ConversationWork::default(),
            held: HeldMessages::new(node.limits.peer_window),
            guests: GuestQueue::new(node.rebalance_rate),
            member_timers: MemberTimers::default(),
            anonymous_orders: OrderQueue::default(),
            missed: Mutex::default(),
            lost_nodes: Mutex::default(),
            feed_wake: Notify::new(),
            feed_survey_ms: AtomicU64::new(0),
            feed_warnings: Mutex::default(),
            share_warnings: Mutex::default(),
            gap_warnings: Mutex::default(),
            me,
            config,
            clock,
            owners,
            budget,
        }
    }

    /// Returns this router with its listeners.
    pub(crate) fn with_hooks(self, hooks: Hooks) -> Self {
        Self { hooks, ..self }
    }

    /// Returns the id of this node.
    pub fn me(&self) -> &NodeId {
        &self.me
    }

    /// Returns the generation of this node: its start, in milliseconds since the Unix epoch.
    pub fn generation(&self) -> Generation {
        let topology = self.topology.load();
        let me = topology.view.me();
        me.map_or_else(Default::default, |me| me.generation)
    }

    /// Returns the clock of the node.
    pub(crate) fn clock(&self) -> &NodeClock {
        &self.clock
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// Returns the monotonic time of the router's clock.
    pub(crate) fn now(&self) -> Instant {
        self.clock.now()
    }

    /// Returns the deadline of a request that begins now.
    pub(crate) fn deadline(&self) -> Instant {
        self.clock.now() + self.config.node.limits.request_timeout
    }

    /// Returns the present members, ring and links. It never waits.
    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// Returns what makes the URLs of redirects and redeems their tickets.
    pub(crate) fn redirects(&self) -> &Redirects {
        &self.redirects
    }

    /// Returns the counters of this node.
    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.takeover.has_joined()
    }

    /// Returns whether the node is shutting down and accepts no new sessions.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Calls `look` with this node's part in a partition, under the lock of its shard.
    pub fn look_at<R>(&self, id: PartitionId, look: impl FnOnce(&Partition<Waiter>) -> R) -> R {
        look(locked(self.mutex_of(id)).streams.of(id))
    }

    /// Returns the ids of all partitions of the cluster.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.owners.partitions.all()
    }

    /// Locks the shard of a key, for work that has no effects. For other work there is [`Self::with_shard`].
    pub(super) fn shard(&self, key: &StreamKey) -> MutexGuard<'_, Paced<Shard>> {
        locked(self.mutex_of_key(key))
    }

    /// Returns the shard of a user or room.
    pub(super) fn mutex_of_key(&self, key: &StreamKey) -> &Locked {
        self.mutex_of(self.topology.load().view.partition(key.as_str()))
    }

    /// Returns the shard of a partition.
    pub(super) fn mutex_of(&self, id: PartitionId) -> &Locked {
        &self.shards[id.get() % self.shards.len()]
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

    /// Logs a traced message where it is stored or delivered.
    pub(super) fn log_trace(&self, partition: PartitionId, trace: &TraceContext, id: &str) {
        // A backend may trace all its messages, which must not cost a span each.
        if tracing::enabled!(tracing::Level::DEBUG) {
            let _span = span::partition(&self.me, partition.0).entered();
            tracing::debug!(id, traceparent = %trace, "traced message");
        }
    }
}
