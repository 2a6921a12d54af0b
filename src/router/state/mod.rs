//! The router's state. The modules here have the parts, and none of them knows [`Router`], which holds them together.

pub(super) mod catch_ups;
pub(super) mod held;
pub(super) mod join;
pub(super) mod origin;
pub(super) mod peer_link;
pub(super) mod removal;
pub(super) mod replies;
pub(super) mod room_turns;
pub(super) mod senders;
pub(super) mod shard;
pub(super) mod topology;
pub(super) mod user_work;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use tokio::sync::{Notify, Semaphore};

use self::catch_ups::CatchUps;
use self::held::Early;
use self::origin::{Origin, Waiter};
use self::shard::{LocalRooms, Locked, Shard};
use self::topology::Topology;
use self::user_work::UserWork;
use super::clock::{Clock, NodeClock};
use super::commands::{CommandKey, Forwarded, Inlet, SessionSigner};
use super::config::RouterConfig;
use super::drain::Drain;
use super::rights::RightsTimers;
use super::service::ROOM_BYTES;
use super::session::Session;
use super::tickets::Tickets;
use super::webhooks::Webhooks;
use crate::auth::access::Answers;
use crate::id::{Generation, NodeId, StreamKey};
use crate::limits::rate::Used;
use crate::limits::user_work::UserBudgets;
use crate::link::missed::Missed;
use crate::link::{Request, SendQueues};
use crate::membership::seeds::FailedSeeds;
use crate::metrics::counters::{Counters, Timings};
use crate::partition::{Owners, Partition, PartitionSet};
use crate::ring::view::View;
use crate::ring::{Digest, PartitionId};
use crate::store::{Budget, Evictor, Journal, Process};
use crate::subscriptions::directory::Directory;
use crate::subscriptions::roster::Rosters;
use crate::subscriptions::watch::Watches;
use crate::util::lock::locked;
use crate::util::log_throttle::LogThrottle;
use crate::util::map::{Map, Set};
use crate::util::trace::TraceContext;

#[derive(Debug)]
pub struct Router {
    pub(super) me: NodeId,
    pub(crate) config: RouterConfig,
    pub(super) clock: NodeClock,
    pub(super) topology: ArcSwap<Topology>,
    pub(super) owners: Arc<Owners>,
    pub(super) joined: AtomicBool,
    pub(super) shards: Box<[Locked]>,
    pub(super) budget: Arc<Budget>,
    pub(super) evictor: Mutex<Evictor>,
    /// `None` without `--data-dir`.
    pub(super) journal: Option<Arc<Journal>>,
    pub(super) writer_wakes: Notify,
    /// This node may take over partitions. In a new cluster it may only after [`Self::forming_until`]. With a data directory,
    /// it may only after there were enough members, because others may have newer copies than its disk.
    pub(super) has_met: AtomicBool,
    /// When this node has probably met all other nodes that started with it; `None` before it has met any.
    pub(super) forming_until: Mutex<Option<Duration>>,
    /// Number of under-replicated streams that each other node has reported last, and the ring for which it counted them.
    pub(super) waiting: Mutex<BTreeMap<NodeId, (u64, Digest)>>,
    /// The last report of this node's under-replicated streams, and its time.
    pub(super) reported: Mutex<Option<((u64, Digest), Instant)>>,
    pub(super) ticks: AtomicU32,
    /// Number of changes of the members or the ring that not all shards have applied yet.
    pub(super) updates: AtomicUsize,
    /// Since the node joined, there was a moment with enough members and no under-replicated stream.
    pub(super) taken_over: AtomicBool,
    pub(super) next_session: AtomicU64,
    pub(super) commands: Mutex<HashMap<CommandKey, Inlet>>,
    /// Signs the names of sessions without a WebSocket. Other nodes get it with their links.
    pub(crate) session_signer: SessionSigner,
    pub(super) forwarded: Arc<Mutex<Forwarded>>,
    pub(super) rights_timers: Mutex<RightsTimers>,
    /// The cached answers of the backend at `--access-url`.
    pub(super) answers: Mutex<Answers>,
    pub(super) counters: Arc<Counters>,
    pub(crate) timings: Timings,
    pub(crate) failed_seeds: Mutex<FailedSeeds>,
    /// Guests, and when each is told to move, in this order.
    pub(super) guests: Mutex<VecDeque<(Instant, Weak<Session>)>>,
    pub(super) moves: Mutex<Used>,
    pub(super) draining: AtomicBool,
    pub(super) drain: OnceLock<Drain>,
    /// The network threads stand still.
    pub(super) stalled: AtomicBool,
    /// Free bytes for messages from backends.
    pub(super) backend_capacity: Arc<Semaphore>,
    /// Requests to repeat to lost members when they return.
    pub(super) missed: Mutex<Missed>,
    pub(super) early: Mutex<Early>,
    /// Limits how often the log names a user who has filled the share of a node.
    pub(super) over_share: Mutex<LogThrottle>,
    /// Limits how often the log says that members of a room have missed messages.
    pub(super) gap_warnings: Mutex<LogThrottle>,
    pub(super) user_work: UserWork,
    pub(super) catch_ups: Mutex<CatchUps>,
    /// Rooms with unfinished fan-out, each once.
    pub(super) unfinished: Mutex<VecDeque<StreamKey>>,
    pub(super) fan_out_wakes: Notify,
    pub(super) webhooks: Option<Arc<Webhooks>>,
    /// `None` if users need no authentication.
    pub(super) tickets: Option<Tickets>,
    /// The log already has the line that other members have this node's URL.
    pub(super) said_shared_url: AtomicBool,
    /// Number of keys, secrets and certificates in use whose newer files are invalid.
    pub(super) stale_keys: AtomicU64,
}

impl Router {
    /// Number of shards, so large that two threads rarely need the same one.
    const SHARDS: usize = 64;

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
        let shard = |index| {
            Mutex::new(Shard {
                directory: Directory::new(me.clone()),
                streams: PartitionSet::new(process, (index, Self::SHARDS), &budget, partitions),
                send_queues: SendQueues::default(),
                rooms: LocalRooms::default(),
                rosters: Rosters::default(),
                watches: Watches::default(),
                watchers: Set::default(),
                hungry: Set::default(),
                awaited: Map::default(),
                copying: None,
                notices: Vec::new(),
                user_budgets: UserBudgets::default(),
            })
        };
        let clock = NodeClock::start(clock);
        Self {
            user_work: UserWork::new(&config.node, clock.clone()),
            catch_ups: Mutex::default(),
            gap_warnings: Mutex::default(),
            moves: Mutex::default(),
            config,
            clock,
            joined: AtomicBool::new(false),
            topology: ArcSwap::from_pointee(Topology::alone(view, &owners)),
            shards: (0..Self::SHARDS).map(shard).collect(),
            owners,
            budget,
            evictor: Mutex::default(),
            journal: None,
            writer_wakes: Notify::new(),
            has_met: AtomicBool::new(true),
            forming_until: Mutex::default(),
            me,
            waiting: Mutex::default(),
            ticks: AtomicU32::new(0),
            updates: AtomicUsize::new(0),
            reported: Mutex::default(),
            taken_over: AtomicBool::new(false),
            next_session: AtomicU64::new(first_session),
            commands: Mutex::default(),
            session_signer: SessionSigner(rand::random()),
            forwarded: Arc::default(),
            rights_timers: Mutex::default(),
            answers: Mutex::default(),
            counters: Arc::default(),
            timings: Timings::default(),
            failed_seeds: Mutex::default(),
            guests: Mutex::default(),
            draining: AtomicBool::new(false),
            drain: OnceLock::new(),
            stalled: AtomicBool::new(false),
            backend_capacity: Arc::new(Semaphore::new(ROOM_BYTES)),
            missed: Mutex::default(),
            early: Mutex::default(),
            over_share: Mutex::default(),
            unfinished: Mutex::default(),
            fan_out_wakes: Notify::new(),
            webhooks: None,
            tickets: None,
            said_shared_url: AtomicBool::new(false),
            stale_keys: AtomicU64::new(0),
        }
    }

    pub fn me(&self) -> &NodeId {
        &self.me
    }

    /// Returns the generation of this node: its start, in milliseconds since the Unix epoch.
    pub fn generation(&self) -> Generation {
        let topology = self.topology.load();
        let me = topology.view.me();
        me.map_or_else(Default::default, |me| me.generation)
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    pub(super) fn deadline(&self) -> Instant {
        self.clock.now() + self.config.node.limits.request_timeout
    }

    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.joined.load(Ordering::Acquire)
    }

    /// Returns whether the node is shutting down and accepts no new sessions.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Returns the number of sessions here, and of sessions on other nodes whose users this node owns.
    pub fn counts(&self) -> (u64, usize) {
        let closed = self.counters.sessions_closed.get();
        let sessions = self.counters.sessions_opened.get().saturating_sub(closed);
        (sessions, self.sum(|shard| shard.directory.guests))
    }

    /// Returns the number of `qos` 1 messages of this node's senders without an outcome.
    pub fn unresolved(&self) -> usize {
        self.sum(|shard| shard.send_queues.len())
    }

    pub(super) fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
        let shards = self.shards.iter();
        shards.map(|shard| count(&locked(shard))).sum()
    }

    pub fn look_at<R>(&self, id: PartitionId, look: impl FnOnce(&Partition<Waiter>) -> R) -> R {
        look(locked(self.mutex_of(id)).streams.of(id))
    }

    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        self.owners.partitions.all()
    }

    pub(crate) fn stale_keys(&self) -> u64 {
        self.stale_keys.load(Ordering::Relaxed)
    }

    /// Updates the number of stale keys after one key changed its state.
    pub(crate) fn count_stale_keys(&self, was_stale: bool, is_stale: bool) {
        let change = u64::from(is_stale).wrapping_sub(u64::from(was_stale));
        self.stale_keys.fetch_add(change, Ordering::Relaxed);
    }

    pub(super) fn shard(&self, key: &StreamKey) -> MutexGuard<'_, Shard> {
        locked(self.mutex_of_key(key))
    }

    pub(super) fn mutex_of_key(&self, key: &StreamKey) -> &Locked {
        self.mutex_of(self.topology.load().view.partition(key.as_str()))
    }

    pub(super) fn mutex_of(&self, id: PartitionId) -> &Locked {
        &self.shards[id.get() % Self::SHARDS]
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
    pub(super) fn log_trace(&self, trace: Option<&TraceContext>, id: &str) {
        if let Some(trace) = trace {
            tracing::debug!(node = %self.me, id, traceparent = %trace, "traced message");
        }
    }

    pub(super) fn wake_writer(&self) {
        if let Some(journal) = &self.journal
            && journal.take_urgency()
        {
            self.writer_wakes.notify_one();
        }
    }
}
