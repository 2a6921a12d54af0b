//! Keeps the partition map among the nodes, by Raft (openraft). `docs/concepts/replication.md` has the
//! rules, and `map` the decisions.
//!
//! The rest of a node knows only a [`MapHandle`]: it submits records, and watches its [`Standing`].
//! All tasks here run on one thread of their own, so that neither messages nor ticks delay a
//! heartbeat. Syncs run on other threads.
//!
//! | | |
//! | --- | --- |
//! | `driver` | drives the founding, and starts and stops Raft |
//! | `affiliation` | this process's cluster ID and directory tokens |
//! | `member` | this process as a member: joining, the lease, submitted records |
//! | `context` | what these tasks share; answers the calls of other nodes |
//! | `leader` | the coordinator's work: records, learners and voters |
//! | `election` | when a voter calls an election |
//! | `instance` | one run of Raft, as one voter of one generation |
//! | `network`, `messages` | the calls to other nodes |
//! | `store`, `log`, `disk` | Raft's storage, the log in memory, and the task that writes it |
//! | `raft_types` | openraft's types |

mod affiliation;
mod context;
mod disk;
mod driver;
mod election;
mod instance;
mod leader;
mod log;
mod member;
mod messages;
mod network;
mod raft_types;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::map::{Applicant, Coverage, ExclusiveResources, Record, Standing};
use ringpost_cluster::ring::view::{MemberState, View};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::affiliation::Affiliation;
use self::context::{Command, Context, Departure, SUBMISSIONS_MAX};
use self::disk::Disk;
use self::driver::Driver;
use self::log::RecoveredLog;
use self::member::MemberTask;
use self::network::Network;
use crate::peer::{MapCalls, MapService, PeerGate, SeedAddresses};
use crate::router::Router;
use crate::runtime::tasks::Tasks;
use crate::storage::map_files::{Condition, MapFiles};

/// Maximum number of questions and answers of the founding that wait for the driver.
const COMMANDS_MAX: usize = 256;
/// Minimum time from the start of a drain until the node leaves the map. By then it knows whether
/// the other nodes were stopped together with it.
const DRAIN_MIN: Duration = Duration::from_millis(250);
/// Longest time for leaving the map. One election fits into it.
const LEAVE_MAX: Duration = Duration::from_secs(4);
/// Longest wait for another coordinator before a restart. An election would not take much longer.
const STEP_DOWN_MAX: Duration = Duration::from_secs(1);

/// What the map needs from the rest of a node.
pub(crate) struct Setup {
    pub router: Arc<Router>,
    pub gate: Arc<PeerGate>,
    pub views: watch::Receiver<Arc<View>>,
    pub seeds: watch::Receiver<SeedAddresses>,
    /// `None` without a data directory.
    pub directory: Option<Directory>,
}

/// What the journal has found in the data directory.
pub(crate) struct Directory {
    pub coverage: Coverage,
    pub may_be_old: bool,
    pub had_copies: bool,
}

/// The handle by which the rest of a node uses the partition map. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MapHandle(Arc<Context>);

impl fmt::Debug for MapHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapHandle").finish_non_exhaustive()
    }
}

impl MapHandle {
    /// Reads the files of the map, and starts its tasks on the present runtime.
    pub fn start(setup: Setup, tasks: &Tasks) -> Self {
        let (router, directory) = (setup.router, setup.directory);
        let config = &router.config.node;
        let files = config
            .data_dir
            .as_ref()
            .map(|path| MapFiles::new(path, config));
        let found = files.as_ref().map(MapFiles::read_log).unwrap_or_default();
        let mut found = RecoveredLog::from_file(found);
        // The file's name says so, too, unless the disk was read-only.
        if found.condition == Condition::Whole
            && directory
                .as_ref()
                .is_some_and(|directory| directory.may_be_old)
        {
            found.condition = Condition::Doubted;
        }
        let identity = files
            .as_ref()
            .zip(directory.as_ref())
            .map(|(files, directory)| files.read_identity(directory.coverage));
        let joined = found
            .log
            .as_ref()
            .and_then(|log| log.applied.map.members.get(router.me()));
        let affiliation = Affiliation::new(identity, joined.map(|member| member.token));
        let me = setup.views.borrow().me().cloned();
        let me = me.expect("a node that starts is in its own view");
        let applicant = Applicant {
            node: me.id,
            process: me.generation,
            token: affiliation.token,
            inherited: affiliation.inherited.clone(),
            resources: ExclusiveResources {
                peer: me.peer,
                directory: None,
            },
            has_disk: directory.is_some(),
            had_copies: directory
                .as_ref()
                .is_some_and(|directory| directory.had_copies),
            is_leaving: false,
            has_drained: false,
        };
        let disk = files.map(|files| {
            let (disk, writing) = Disk::new(files, Arc::clone(&router));
            tasks.spawn_essential("map files", writing);
            disk
        });
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (submissions, submission_queue) = mpsc::channel(SUBMISSIONS_MAX);
        let context = Arc::new(Context {
            network: Network {
                calls: Arc::new(MapCalls::new(setup.gate)),
                views: setup.views,
            },
            router,
            commands,
            submissions,
            instance: watch::Sender::default(),
            coordinator: watch::Sender::default(),
            confirmed_at: watch::Sender::default(),
            has_found_coordinator: false.into(),
            departure: watch::Sender::new(Departure::Stays),
            standing: watch::Sender::default(),
        });
        let shared = || Arc::clone(&context);
        let driver = Driver::new(
            shared(),
            tasks.clone(),
            setup.seeds,
            found,
            affiliation,
            disk,
        );
        tasks.spawn_essential("founding", driver.run(command_queue));
        tasks.spawn_essential("map member", MemberTask::new(shared(), applicant).run());
        tasks.spawn_essential("map records", member::pass_on(shared(), submission_queue));
        Self(context)
    }

    /// Returns what answers the calls of other nodes.
    pub fn service(&self) -> Arc<dyn MapService> {
        Arc::clone(&self.0) as _
    }

    /// Returns a receiver that has this node's standing as soon as a record is applied.
    pub fn standings(&self) -> watch::Receiver<Standing> {
        self.0.standing.subscribe()
    }

    /// Sends a record to the coordinator of the present standing's generation, without waiting. It
    /// may get lost, so repeat it until the map shows its result.
    pub fn submit(&self, record: Record) {
        let map = self.0.standing.borrow().map.stamp.map;
        self.0.submit(map, record, false);
    }

    /// Gives up these nodes, or only their missing directories if they are running, and accepts the
    /// loss. Without a coordinator, this lets the other nodes bootstrap again. Like a record, the
    /// request may get lost.
    pub fn force_removal(&self, nodes: BTreeSet<NodeId>) {
        let standing = self.0.standing.borrow().clone();
        // Go by the last confirmation, not by `standing.coordinator`: a coordinator that has lost
        // its majority still sends heartbeats.
        if self.0.confirmed_at.borrow().is_none() {
            return drop(self.0.commands.try_send(Command::Force(nodes)));
        }
        let (view, unix_ms) = (self.0.network.view(), self.0.router.unix_ms());
        for node in nodes {
            let is_running = view
                .member(&node)
                .is_some_and(|member| member.state != MemberState::Down);
            for record in standing.map.loss_acceptances(&node, is_running, unix_ms) {
                self.submit(record);
            }
        }
    }

    /// Lets the first bootstrap proceed without the missing nodes. The request may get lost.
    pub fn proceed_with_bootstrap(&self) {
        drop(self.0.commands.try_send(Command::Bootstrap));
    }

    /// Tells the map that this node is leaving for good.
    pub fn begin_leaving(&self) {
        self.depart(Departure::Drains);
    }

    /// At the end of a drain that has begun at `since`, hands over the leadership. After
    /// [`Self::begin_leaving`], also gives up this node's vote and removes it from the map. Does
    /// nothing if no other member stays, or if there is no majority.
    pub async fn leave(&self, since: std::time::Instant, deadline: std::time::Instant) {
        let (me, mut standings) = (self.0.router.me(), self.standings());
        let deadline = Instant::from_std(deadline).min(Instant::now() + LEAVE_MAX);
        let is_futile = |standing: &Standing| {
            let has_majority =
                standing.coordinator.is_some() || self.0.now() < standing.lease_until;
            !has_majority || !standing.map.goes_on_without(me)
        };
        if is_futile(&standings.borrow()) {
            return;
        }
        if *self.0.departure.borrow() < Departure::Drains {
            self.depart(Departure::Restarts);
            let has_successor =
                standings.wait_for(|now| now.coordinator.as_ref().is_some_and(|node| node != me));
            return drop(
                timeout_at(deadline.min(Instant::now() + STEP_DOWN_MAX), has_successor).await,
            );
        }
        sleep_until(deadline.min(Instant::from_std(since) + DRAIN_MIN)).await;
        let leaving = async {
            // Give up the vote first. Otherwise the map would have a voter that is no member: it
            // would be missing from each majority, and nobody would expect it back.
            self.depart(Departure::GivesUpVote);
            let has_no_vote = |standing: &Standing| !standing.voters.contains(me);
            drop(
                standings
                    .wait_for(|now| has_no_vote(now) || is_futile(now))
                    .await,
            );
            self.depart(Departure::RemovesItself);
            drop(
                standings
                    .wait_for(|now| now.incarnation.is_none() || is_futile(now))
                    .await,
            );
        };
        if timeout_at(deadline, leaving).await.is_err() {
            tracing::warn!(node = %me, "stops as a member of the partition map, because no majority has confirmed that it leaves");
        }
    }

    fn depart(&self, next: Departure) {
        self.0
            .departure
            .send_modify(|departure| *departure = next.max(*departure));
    }
}
