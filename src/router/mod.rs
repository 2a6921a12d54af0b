//! The router connects the sessions of this node with streams, rooms and the other nodes.
//!
//! Gossip publishes an immutable [`Topology`], and messages read a snapshot of it without waiting. State that belongs
//! to a key is in shards with one lock each. Requests to a peer are in its [`PeerLink`]. No shard's lock is held
//! while another shard's is taken.

mod agreement;
mod backend;
mod backlog;
mod batch;
mod catch_up;
mod commands;
mod config;
mod drain_schedule;
mod early;
mod eviction;
mod journal;
mod messages;
mod peers;
mod presence;
mod readers;
mod rebalance;
mod rights;
mod rooms;
mod session;
mod tickets;
mod topology;
mod user_work;
mod webhooks;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use tokio::sync::{Notify, Semaphore};

pub use self::batch::Batches;
pub(crate) use self::commands::{Commands, SessionSigner};
pub use self::config::{Clock, RouterConfig, SystemClock};
pub use self::messages::FEED_BYTES;
pub use self::peers::{PeerLink, ReplyQueue};
pub use self::rebalance::TICK;
pub(crate) use self::rights::TOKEN_CHECK_MAX;
pub use self::rooms::Joining;
pub(crate) use self::session::{Denial, wanted};
pub use self::session::{Outbox, Session, SessionConfig, Taken};
pub use self::topology::Topology;
pub(crate) use self::webhooks::Webhooks;
pub(crate) use crate::metrics::counters::{BOUNDS, Counters, Durations, Histogram, Timings};

use self::commands::{CommandKey, Forwarded, Inlet};
use self::early::Early;
use self::messages::{Sender, Waiter};
use self::rights::RightsTimers;
use self::rooms::LocalRooms;
use self::tickets::Tickets;
use crate::auth::access::Answers;
use crate::id::{Generation, NodeId, StreamKey};
use crate::limits::rate::{Rate, Used};
use crate::limits::user_work::UserBudgets;
use crate::link::missed::Missed;
use crate::link::{Envelope, SendQueues};
use crate::membership::seeds::FailedSeeds;
use crate::partition::{Owners, Partition, PartitionSet};
use crate::ring::view::View;
use crate::ring::{Digest, PartitionId};
use crate::store::{Budget, Evictor, Journal, Offset, Process};
use crate::subscriptions::directory::Directory;
use crate::subscriptions::roster::Rosters;
use crate::subscriptions::watch::Watches;
use crate::util::lock::locked;
use crate::util::log_throttle::LogThrottle;
use crate::util::map::{Map, Set};

/// The state of all keys in one shard: streams, their readers and messages on the way to them.
#[derive(Debug)]
struct Shard {
    directory: Directory<Arc<Session>>,
    streams: PartitionSet<Waiter>,
    /// Messages from this node's sessions and backends to these keys, in order.
    send_queues: SendQueues<Sender>,
    rooms: LocalRooms,
    /// Users in the rooms for which this node is a holder.
    rosters: Rosters,
    watches: Watches<Arc<Session>>,
    /// Nodes with presence subscriptions to keys that this node owns.
    watchers: Set<(StreamKey, NodeId)>,
    /// Streams to feed again on the next tick, because a delivery has failed or a room has lost a subscriber.
    hungry: Set<StreamKey>,
    /// Rooms that wait, until the given time, for nodes to register their members again. Until then, undelivered
    /// messages must not count as history.
    awaited: Map<StreamKey, Duration>,
    /// The operation whose replication time is being measured, and when it was sent. Only one is measured at a time.
    copying: Option<(Process, PartitionId, Offset, Instant)>,
    /// Notices for users of other shards, which are sent once the lock is released.
    notices: Vec<Envelope>,
    user_budgets: UserBudgets,
}

type Locked = Mutex<Shard>;

#[derive(Debug)]
pub struct Router {
    me: NodeId,
    pub(crate) config: RouterConfig,
    clock: Arc<dyn Clock>,
    started: Instant,
    topology: ArcSwap<Topology>,
    owners: Arc<Owners>,
    joined: AtomicBool,
    shards: Box<[Locked]>,
    budget: Arc<Budget>,
    evictor: Mutex<Evictor>,
    /// `None` without `--data-dir`.
    journal: Option<Arc<Journal>>,
    writer_wakes: Notify,
    /// This node may take over partitions. In a new cluster it may only after [`Self::forming_until`]. With a data directory,
    /// it may only after there were enough members, because others may have newer copies than its disk.
    has_met: AtomicBool,
    /// When this node has probably met all other nodes that started with it; `None` before it has met any.
    forming_until: Mutex<Option<Duration>>,
    /// Number of under-replicated streams that each other node has reported last, and the ring for which it counted them.
    waiting: Mutex<BTreeMap<NodeId, (u64, Digest)>>,
    /// The last report of this node's under-replicated streams, and its time.
    reported: Mutex<Option<((u64, Digest), Instant)>>,
    ticks: AtomicU32,
    /// Number of changes of the members or the ring that not all shards have applied yet.
    updates: AtomicUsize,
    /// Since the node joined, there was a moment with enough members and no under-replicated stream.
    taken_over: AtomicBool,
    next_session: AtomicU64,
    commands: Mutex<HashMap<CommandKey, Inlet>>,
    /// Signs the names of sessions without a WebSocket. Other nodes get it with their links.
    pub(crate) session_signer: SessionSigner,
    forwarded: Mutex<Forwarded>,
    rights_timers: Mutex<RightsTimers>,
    /// The cached answers of the backend at `--access-url`.
    answers: Mutex<Answers>,
    counters: Arc<Counters>,
    pub(crate) timings: Timings,
    pub(crate) failed_seeds: Mutex<FailedSeeds>,
    /// Guests, and when each is told to move, in this order.
    guests: Mutex<VecDeque<(Instant, Weak<Session>)>>,
    moves: Mutex<Used>,
    draining: AtomicBool,
    drain: OnceLock<rebalance::Drain>,
    /// The network threads stand still.
    stalled: AtomicBool,
    /// Free bytes for messages from backends.
    backend_capacity: Arc<Semaphore>,
    /// Requests to repeat to lost members when they return.
    missed: Mutex<Missed>,
    early: Mutex<Early>,
    /// Limits how often the log names a user who has filled the share of a node.
    over_share: Mutex<LogThrottle>,
    /// Limits how often the log says that members of a room have missed messages.
    gap_warnings: Mutex<LogThrottle>,
    /// Work that each user may cause.
    user_work_rate: Rate,
    catch_ups: Mutex<catch_up::CatchUps>,
    /// Rooms with unfinished fan-out, each once.
    unfinished: Mutex<VecDeque<StreamKey>>,
    fan_out_wakes: Notify,
    webhooks: Option<Arc<Webhooks>>,
    /// `None` if users need no authentication.
    tickets: Option<Tickets>,
    /// The log already has the line that other members have this node's URL.
    said_shared_url: AtomicBool,
    /// Number of keys, secrets and certificates in use whose newer files are invalid.
    stale_keys: AtomicU64,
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
        let now = clock.now();
        let (limits, rooms) = (&config.node.limits, config.node.room.per_session_max);
        let user_work_rate =
            crate::limits::user_work::rate(limits.message_rate, limits.message_burst, rooms);
        Self {
            user_work_rate,
            catch_ups: Mutex::default(),
            gap_warnings: Mutex::default(),
            moves: Mutex::default(),
            config,
            started: now,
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
            forwarded: Mutex::default(),
            rights_timers: Mutex::default(),
            answers: Mutex::default(),
            counters: Arc::default(),
            timings: Timings::default(),
            failed_seeds: Mutex::default(),
            guests: Mutex::default(),
            draining: AtomicBool::new(false),
            drain: OnceLock::new(),
            stalled: AtomicBool::new(false),
            backend_capacity: Arc::new(Semaphore::new(backend::ROOM_BYTES)),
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

    fn since(&self, then: Instant) -> Duration {
        self.clock.now().saturating_duration_since(then)
    }

    /// Returns the time since the start of this node, plus 100 days, so that it exceeds the age of any message.
    fn since_start(&self) -> Duration {
        const EPOCH: Duration = Duration::from_secs(100 * 24 * 3600);
        EPOCH + self.since(self.started)
    }

    fn deadline(&self) -> Instant {
        self.clock.now() + self.config.node.limits.request_timeout
    }

    pub fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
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

    fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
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

    fn shard(&self, key: &StreamKey) -> MutexGuard<'_, Shard> {
        locked(self.mutex_of_key(key))
    }

    fn mutex_of_key(&self, key: &StreamKey) -> &Locked {
        self.mutex_of(self.topology.load().view.partition(key.as_str()))
    }

    fn mutex_of(&self, id: PartitionId) -> &Locked {
        &self.shards[id.get() % Self::SHARDS]
    }
}

#[cfg(test)]
mod batch_tests;
#[cfg(test)]
mod counting_tests;
#[cfg(test)]
mod left_tests;
#[cfg(test)]
mod pair_tests;
#[cfg(test)]
mod slow_reader_tests;
#[cfg(test)]
pub(crate) mod tests;
