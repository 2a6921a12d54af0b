//! The archive's database: the real SQLite implementation in memory, behind a simulated network.
//!
//! Until the run is calm, the database is often slow or down. Queries fail before or after they
//! commit, and a write can commit long after its node has timed out, paused or crashed. In some
//! scenarios, a failover also loses the latest transactions. If the nodes cannot rewrite those, an
//! operator accepts the loss.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;

use rand::RngExt as _;
use ringpost_archive::batch::Batch;
use ringpost_archive::{Archive, ArchiveError, sqlite};
use ringpost_cluster::ring::PartitionId;
use ringpost_engine::router::{ArchiveRequest, Router};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::ledger::Target;
use super::scenario::{MS, SECOND};
use super::store::{Call, Effect, Query, QueryResult, Store};
use super::tasks::Tasks;
use super::world::{Event, Pid, World};

/// Interval at which faults may begin, and at which the operator looks at the database.
const STEP: u64 = 500 * MS;
/// How long partitions must stay behind before the operator accepts the loss.
const OPERATOR_DELAY: u64 = 4 * SECOND;
/// Maximum time by which a write can be late.
const LATE_MAX: u64 = 8 * SECOND;
/// Maximum length in characters of a query or a result in the trace.
const TRACE_CHARS_MAX: usize = 6000;

/// A node's archive driver, which is the production code.
pub struct Driver {
    task: JoinHandle<()>,
    calls: mpsc::UnboundedReceiver<Call>,
}

impl Driver {
    pub fn start(
        tasks: &Tasks,
        router: &Arc<Router>,
        requests: mpsc::Receiver<ArchiveRequest>,
        is_verbose: bool,
    ) -> Self {
        let (sender, calls) = mpsc::unbounded_channel();
        let store = Store {
            calls: sender,
            clock: Arc::clone(&tasks.clock),
            is_verbose,
        };
        let archive = Archive::new(Arc::clone(router), Arc::new(store));
        let run = async move { archive.run(requests).await };
        let mut task = None;
        tasks.run(|| task = Some(tokio::spawn(run)));
        Self {
            task: task.expect("the closure has run"),
            calls,
        }
    }
}

/// An event in the database, or on a connection to it.
#[derive(Debug, Clone, Copy)]
pub enum DatabaseEvent {
    Step,
    /// The query with this ID reaches the database.
    Run(u64),
    /// Its result reaches the node. If the query has yet to run, it times out instead.
    Respond(Pid, u64),
}

/// A query on its way to the database.
struct InFlight {
    pid: Pid,
    query: Query,
    is_late: bool,
}

#[derive(Default)]
pub struct Database {
    /// Opened on first use, because half of all runs have no archive.
    sqlite: RefCell<Option<sqlite::Database>>,
    /// The queries that have produced the current state, with their times.
    log: Vec<(u64, Query)>,
    last_id: u64,
    in_flight: BTreeMap<u64, InFlight>,
    /// The waiting callers, each with the result that it is going to receive.
    callers: BTreeMap<u64, (oneshot::Sender<QueryResult>, QueryResult)>,
    /// The machines whose writes wait in `held`, without a timeout. Only `regressions` sets this.
    pub stalled: Vec<usize>,
    held: Vec<(Pid, Call)>,
    down_until: u64,
    slow_until: u64,
    /// The earliest time that a failover has returned to.
    rolled_back_to: Option<u64>,
    /// Whether a failover has undone the start of a generation.
    has_lost_fence: bool,
    /// When a node last stopped, and so forgot its recent transactions.
    pub node_stopped_at: u64,
    /// Since when the operator has seen partitions that are behind.
    behind_since: Option<u64>,
    /// When the operator last accepted a loss of each partition.
    losses: BTreeMap<PartitionId, u64>,
}

impl Database {
    /// Gives direct access to the data, without any faults.
    pub fn sqlite(&self) -> RefMut<'_, sqlite::Database> {
        let open = || sqlite::Database::in_memory(1).expect("SQLite needs only memory");
        RefMut::map(self.sqlite.borrow_mut(), |sqlite| {
            sqlite.get_or_insert_with(open)
        })
    }

    /// Returns the batches that have committed, except those that a failover has lost.
    pub fn batches(&self) -> impl Iterator<Item = &Batch> {
        self.log
            .iter()
            .filter_map(|(_, query)| match &query.effect {
                Effect::Write(batch) => Some(&**batch),
                _ => None,
            })
    }

    fn run(&mut self, now: u64, query: Query) -> QueryResult {
        let result = (query.run)(&mut self.sqlite());
        if result.is_ok() && !matches!(query.effect, Effect::None) {
            self.log.push((now, query));
        }
        result
    }

    /// Fails over to a standby that has only the transactions up to `time`.
    pub fn roll_back(&mut self, time: u64) {
        let kept = self.log.partition_point(|(at, _)| *at <= time);
        let lost = self.log.split_off(kept);
        self.has_lost_fence |= lost
            .iter()
            .any(|(_, query)| matches!(query.effect, Effect::Fence));
        self.rolled_back_to = Some(self.rolled_back_to.unwrap_or(time).min(time));
        // These queries were sent to the old server.
        self.in_flight.clear();
        self.sqlite.take();
        for (_, query) in &self.log {
            (query.run)(&mut self.sqlite()).expect("the query has succeeded before");
        }
    }

    /// Returns `false` if a failover has lost the cluster's claim. The database then rejects all
    /// queries until a node claims it again.
    fn has_owner(&self) -> bool {
        self.sqlite().owner(0).expect("SQLite works").is_some()
    }

    /// Returns whether the nodes may be unable to rewrite what failovers have lost.
    fn may_be_beyond_repair(&self) -> bool {
        self.has_lost_fence
            || self
                .rolled_back_to
                .is_some_and(|time| self.node_stopped_at >= time)
    }
}

impl World {
    pub fn handle_database_event(&mut self, event: DatabaseEvent) {
        match event {
            DatabaseEvent::Step => {
                self.inject_database_fault();
                self.accept_loss_if_stuck();
                self.after(STEP, Event::Database(DatabaseEvent::Step));
            }
            DatabaseEvent::Run(id) => self.run_query(id),
            DatabaseEvent::Respond(pid, id) => {
                if let Some((caller, result)) = self.database.callers.remove(&id) {
                    // The node may have stopped waiting.
                    _ = caller.send(result);
                    self.touch(pid);
                }
            }
        }
    }

    /// Returns when the operator last accepted a loss of archived data in a stream's partition.
    pub fn archive_loss(&self, stream: Target) -> Option<u64> {
        let partition = self.rings.partition(&stream.key());
        self.database.losses.get(&partition).copied()
    }

    /// Sends the queries that a node's driver has issued.
    pub fn send_queries(&mut self, pid: Pid) {
        while let Some(driver) = self.process_mut(pid).and_then(|node| node.driver.as_mut()) {
            if driver.task.is_finished() {
                return self.ledger.fail(format!("the archive on {pid:?} panicked"));
            }
            let Ok(call) = driver.calls.try_recv() else {
                return;
            };
            let is_write = matches!(call.0.effect, Effect::Write(_));
            if is_write && self.database.stalled.contains(&pid.machine) {
                self.database.held.push((pid, call));
            } else {
                self.send_query(pid, call);
            }
        }
    }

    /// Sends the writes that have been held so far.
    pub fn release_writes(&mut self) {
        for (pid, call) in std::mem::take(&mut self.database.held) {
            self.send_query(pid, call);
        }
    }

    fn send_query(&mut self, pid: Pid, (query, caller): Call) {
        self.database.last_id += 1;
        let id = self.database.last_id;
        let is_late = !self.calm && self.rng.random_ratio(1, 150);
        let (delay, timeout) = if is_late {
            (self.rng.random_range(0..LATE_MAX), SECOND)
        } else {
            (self.database_latency(), 2 * SECOND)
        };
        let failure = Err(ArchiveError::timeout());
        self.database.callers.insert(id, (caller, failure));
        let in_flight = InFlight {
            pid,
            query,
            is_late,
        };
        self.database.in_flight.insert(id, in_flight);
        self.after(delay, Event::Database(DatabaseEvent::Run(id)));
        self.after(timeout, Event::Database(DatabaseEvent::Respond(pid, id)));
    }

    fn database_latency(&mut self) -> u64 {
        let longest = match self.calm {
            true => 2 * MS,
            false if self.now < self.database.slow_until => 600 * MS,
            false => 15 * MS,
        };
        self.rng.random_range(100..longest)
    }

    fn run_query(&mut self, id: u64) {
        let Some(mut in_flight) = self.database.in_flight.remove(&id) else {
            return;
        };
        let pid = in_flight.pid;
        let has_stalled = self.process(pid).is_none_or(|process| process.paused);
        if has_stalled && !in_flight.is_late && !self.calm {
            // Let the partition's next owner get ahead of this query.
            in_flight.is_late = true;
            self.database.in_flight.insert(id, in_flight);
            let delay = self.rng.random_range(0..LATE_MAX);
            return self.after(delay, Event::Database(DatabaseEvent::Run(id)));
        }

        let is_down = !self.calm && self.now < self.database.down_until;
        if !is_down && !self.is_connection_reset() {
            let result = self.commit(pid, in_flight.query);
            if !self.is_connection_reset()
                && let Some((_, outcome)) = self.database.callers.get_mut(&id)
            {
                *outcome = result;
            } else {
                self.trace.log(format_args!("{pid:?} misses that result"));
            }
        }
        let delay = self.database_latency();
        self.after(delay, Event::Database(DatabaseEvent::Respond(pid, id)));
    }

    fn is_connection_reset(&mut self) -> bool {
        !self.calm && self.rng.random_ratio(1, 80)
    }

    fn commit(&mut self, pid: Pid, mut query: Query) -> QueryResult {
        if let Effect::Write(batch) = &query.effect {
            if !batch.saves.is_empty() {
                // A passive room has no low watermark in memory.
                self.save_low_watermarks();
            }
            if let Some(gap) = batch.gaps.first() {
                self.ledger.fail(format!("the archive has a gap: {gap:?}"));
            }
        }
        let description = std::mem::take(&mut query.description);
        let result = self.database.run(self.now, query);
        if self.trace.is_verbose() {
            let [query, result] = [description, format!("{result:?}")].map(|text| {
                let text = text.replace("____", "");
                text.chars().take(TRACE_CHARS_MAX).collect::<String>()
            });
            self.trace
                .log(format_args!("{pid:?} queries {query} -> {result}"));
        }
        if let Err(error) = &result
            && *error != ArchiveError::Mismatch
            && self.database.has_owner()
        {
            self.ledger.fail(format!("SQLite failed: {error:?}"));
        }
        result
    }

    fn inject_database_fault(&mut self) {
        if self.calm {
            return;
        }
        let longest = if self.rng.random_bool(0.2) { 15 } else { 3 };
        let time = self.rng.random_range(0..longest * SECOND);
        let ms = time / MS;
        match self.rng.random_range(0..50) {
            0 => {
                self.trace
                    .log(format_args!("== the database is down for {ms} ms"));
                self.database.down_until = self.now + time;
            }
            1 | 2 => {
                self.trace
                    .log(format_args!("== the database is slow for {ms} ms"));
                self.database.slow_until = self.now + time;
            }
            3..6 if self.scenario.has_rollbacks => {
                self.trace
                    .log(format_args!("== the database loses its last {ms} ms"));
                self.database.roll_back(self.now.saturating_sub(time));
                self.database.down_until = self.now + self.rng.random_range(0..SECOND);
                self.chat.checks.rollbacks += 1;
            }
            _ => {}
        }
    }

    /// Runs `ringpost archive --accept-loss` if partitions stay behind. The operator never does so
    /// while the nodes still have every lost transaction, because they must then rewrite them.
    fn accept_loss_if_stuck(&mut self) {
        if !self.database.may_be_beyond_repair() || !self.database.has_owner() {
            return;
        }
        let survey = self.database.sqlite().survey().expect("SQLite works");
        let behind = survey.partitions.iter().filter(|status| status.is_behind);
        let behind: Vec<_> = behind.map(|status| status.partition).collect();
        if behind.is_empty() {
            self.database.behind_since = None;
        } else if *self.database.behind_since.get_or_insert(self.now) + OPERATOR_DELAY <= self.now {
            self.trace
                .log(format_args!("== the operator accepts a loss of {behind:?}"));
            let query = Query::new(String::new(), Effect::Fence, sqlite::Database::accept_loss);
            self.database.run(self.now, query).expect("SQLite works");
            self.database.behind_since = None;
            let losses = behind.into_iter().map(|partition| (partition, self.now));
            self.database.losses.extend(losses);
            self.chat.checks.accepted_losses += 1;
        }
    }
}
