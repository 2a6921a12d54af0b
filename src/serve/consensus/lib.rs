//! Replicates the partition map between nodes with Raft, using openraft.
//!
//! [`ringpost_map`] contains the state machine and all policy. This crate supplies the
//! I/O: Raft's storage and network, the timers, and the tasks that drive them.
//! `docs/internals/replication.md` specifies the protocol.
//!
//! The rest of the node sees only a [`MapHandle`], through which it submits records and watches the
//! [`MapState`]. All tasks run on a dedicated thread, so that message traffic and ticks cannot
//! delay a heartbeat. Disk syncs run on other threads.
//!
//! A change to the map takes this path:
//!
//! 1. A node submits a *record*, which is a command for the map's state machine.
//! 2. The node forwards the record to the *coordinator*, which is the Raft leader.
//! 3. The coordinator appends it to the Raft log. Every node receives that log, either as one of up
//!    to five *voters* or as a non-voting *learner*.
//! 4. Once the record is committed, each node applies it and publishes a new `MapState`. Records
//!    can be lost on the way, so the submitter retries until it sees the change.
//!
//! Each Raft group is one *generation* of the map. The *bootstrap* protocol creates the first
//! generation, and another whenever a majority of the voters lose their logs.
//!
//! # Modules
//!
//! - `driver` runs the bootstrap protocol, and starts and stops each Raft `instance`.
//! - `member` joins the map, renews this node's lease and forwards submitted records.
//! - `leader` does the coordinator's work, and `election` decides when to replace the coordinator.
//! - `context` holds the state that these tasks share, and serves incoming RPCs.
//! - `local_identity` tracks this process's cluster ID and directory tokens.
//! - `store`, `log` and `disk` implement Raft's storage.
//! - `network`, `messages` and `raft_types` implement its transport and define its types.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod context;
mod disk;
mod driver;
mod election;
mod instance;
mod leader;
mod local_identity;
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
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_engine::router::Router;
use ringpost_links::{MapCalls, MapService, Peers};
use ringpost_map::{Coverage, ExclusiveResources, MapState, Record, Registration};
use ringpost_net::peer::Seeds;
use ringpost_net::runtime::tasks::Tasks;
use ringpost_storage::map_files::{Condition, MapFiles};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::context::{Command, Context, Departure, SUBMISSIONS_MAX};
use self::disk::Disk;
use self::driver::Driver;
use self::local_identity::LocalIdentity;
use self::log::RecoveredLog;
use self::member::MemberTask;
use self::network::Network;

/// Maximum number of bootstrap requests and responses queued for the driver.
const COMMANDS_MAX: usize = 256;
/// Minimum time from the start of a drain until the node leaves the map. By then it knows whether
/// the other nodes are being stopped along with it.
const DRAIN_MIN: Duration = Duration::from_millis(250);
/// The timeout for leaving the map. Long enough for one election.
const LEAVE_MAX: Duration = Duration::from_secs(4);
/// How long a restarting coordinator waits for a successor. A regular election would not take much
/// longer.
const STEP_DOWN_MAX: Duration = Duration::from_secs(1);

/// The dependencies of [`MapHandle::start`].
pub struct Setup {
    pub router: Arc<Router>,
    pub peers: Arc<Peers>,
    pub views: watch::Receiver<Arc<View>>,
    pub seeds: Arc<Seeds>,
    /// `None` on a diskless node.
    pub directory: Option<Directory>,
}

/// What journal recovery found in the data directory.
pub struct Directory {
    pub coverage: Coverage,
    pub may_be_stale: bool,
    pub had_replicas: bool,
}

/// The node's handle to the partition map. Cheap to clone.
#[derive(Clone)]
pub struct MapHandle(Arc<Context>);

impl fmt::Debug for MapHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MapHandle").finish_non_exhaustive()
    }
}

impl MapHandle {
    /// Recovers the map from disk, and spawns the consensus tasks on the current runtime.
    pub fn start(setup: Setup, tasks: &Tasks) -> Self {
        let router = setup.router;
        let directory = setup.directory;
        let config = &router.config.node;
        let files = config
            .data_dir
            .as_ref()
            .map(|path| MapFiles::new(path, config));
        // Recover the Raft log and the directory's identity from disk.
        let found = files.as_ref().map_or_default(MapFiles::read_log);
        let mut found = RecoveredLog::from_file(found);
        // The log's file name normally records this as well, but not if the disk was read-only.
        if found.condition == Condition::Intact
            && directory
                .as_ref()
                .is_some_and(|directory| directory.may_be_stale)
        {
            found.condition = Condition::Suspect;
        }
        let identity = files
            .as_ref()
            .zip(directory.as_ref())
            .map(|(files, directory)| files.read_identity(directory.coverage));
        let joined = found
            .log
            .as_ref()
            .and_then(|log| log.applied.map.members.get(router.me()));
        let local_identity = LocalIdentity::new(identity, joined.map(|member| member.token));
        // Describe this process for the record with which it joins the map.
        let me = setup.views.borrow().me().cloned();
        let me = me.expect("a starting node is in its own view");
        let registration = Registration {
            node: me.id,
            process: me.generation,
            token: local_identity.token,
            inherited: local_identity.inherited.clone(),
            resources: ExclusiveResources {
                peer: me.peer,
                directory: None,
            },
            has_disk: directory.is_some(),
            had_replicas: directory
                .as_ref()
                .is_some_and(|directory| directory.had_replicas),
            is_leaving: false,
            has_drained: false,
        };
        // Create the shared state and spawn the tasks.
        let disk = files.map(|files| {
            let (disk, writer) = Disk::new(files, Arc::clone(&router));
            tasks.spawn_essential("map files", writer);
            disk
        });
        let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
        let (submissions, submission_queue) = mpsc::channel(SUBMISSIONS_MAX);
        let context = Arc::new(Context {
            network: Network {
                calls: Arc::new(MapCalls::new(setup.peers)),
                views: setup.views,
            },
            router,
            commands,
            submissions,
            instance: watch::Sender::default(),
            coordinator: watch::Sender::default(),
            confirmed_at: watch::Sender::default(),
            has_found_coordinator: false.into(),
            departure: watch::Sender::new(Departure::Staying),
            map_state: watch::Sender::default(),
        });
        let shared = || Arc::clone(&context);
        let driver = Driver::new(
            shared(),
            tasks.clone(),
            setup.seeds,
            found,
            local_identity,
            disk,
        );
        tasks.spawn_essential("bootstrap", driver.run(command_queue));
        tasks.spawn_essential("map member", MemberTask::new(shared(), registration).run());
        tasks.spawn_essential(
            "map records",
            member::forward_records(shared(), submission_queue),
        );
        Self(context)
    }

    /// Returns the service that handles consensus RPCs from peers.
    pub fn service(&self) -> Arc<dyn MapService> {
        Arc::clone(&self.0) as _
    }

    /// Subscribes to this node's [`MapState`], which is updated as soon as a record is applied.
    pub fn map_states(&self) -> watch::Receiver<MapState> {
        self.0.map_state.subscribe()
    }

    /// Submits a record to the coordinator of the current generation, without waiting. The record
    /// can be lost, so the caller must retry until the map reflects it.
    pub fn submit(&self, record: Record) {
        let map = self.0.map_state.borrow().map.stamp.map;
        self.0.submit(map, record, false);
    }

    /// Abandons `nodes` and accepts the loss of their data. For a node that is running, only its
    /// missing directories are abandoned. If there is no coordinator, this allows the remaining
    /// nodes to bootstrap again. Like a record, the request can be lost.
    pub fn force_removal(&self, nodes: BTreeSet<NodeId>) {
        let map_state = self.0.map_state.borrow().clone();
        // Use the last confirmation rather than the known coordinator, because a coordinator that
        // has lost its quorum still sends heartbeats.
        if self.0.confirmed_at.borrow().is_none() {
            drop(self.0.commands.try_send(Command::Force(nodes)));
            return;
        }
        let view = self.0.network.view();
        let unix_ms = self.0.router.unix_ms();
        for node in nodes {
            let is_running = view
                .member(&node)
                .is_some_and(|member| member.state != MemberState::Down);
            for record in map_state
                .map
                .accept_loss_records(&node, is_running, unix_ms)
            {
                self.submit(record);
            }
        }
    }

    /// Allows the first bootstrap to proceed without the missing nodes. The request can be lost.
    pub fn proceed_with_bootstrap(&self) {
        drop(self.0.commands.try_send(Command::Bootstrap));
    }

    /// Announces to the map that this node is leaving permanently.
    pub fn begin_leaving(&self) {
        self.depart(Departure::Draining);
    }

    /// Finishes a drain that started at `since` by transferring leadership. After
    /// [`Self::begin_leaving`], this also resigns the node's vote and removes it from the map. It
    /// does nothing if no other member is staying or there is no quorum.
    pub async fn leave(&self, since: std::time::Instant, deadline: std::time::Instant) {
        let me = self.0.router.me();
        let mut map_states = self.map_states();
        let deadline = Instant::from_std(deadline).min(Instant::now() + LEAVE_MAX);
        let is_futile = |map_state: &MapState| {
            let has_quorum =
                map_state.coordinator.is_some() || self.0.now() < map_state.lease_until;
            !has_quorum || !map_state.map.continues_without(me)
        };
        if is_futile(&map_states.borrow()) {
            return;
        }
        // A node that is only restarting keeps its vote and its membership. We just wait briefly
        // until another node is the coordinator.
        if *self.0.departure.borrow() < Departure::Draining {
            self.depart(Departure::Restarting);
            let has_successor =
                map_states.wait_for(|now| now.coordinator.as_ref().is_some_and(|node| node != me));
            drop(timeout_at(deadline.min(Instant::now() + STEP_DOWN_MAX), has_successor).await);
            return;
        }
        sleep_until(deadline.min(Instant::from_std(since) + DRAIN_MIN)).await;
        let leaving = async {
            // Resign the vote first. Otherwise the map would have a voter that is not a member,
            // which would count against every quorum and never return.
            self.depart(Departure::Resigning);
            let has_no_vote = |map_state: &MapState| !map_state.voters.contains(me);
            drop(
                map_states
                    .wait_for(|now| has_no_vote(now) || is_futile(now))
                    .await,
            );
            self.depart(Departure::Removing);
            drop(
                map_states
                    .wait_for(|now| now.incarnation.is_none() || is_futile(now))
                    .await,
            );
        };
        if timeout_at(deadline, leaving).await.is_err() {
            tracing::warn!(node = %me, "stopping without leaving the partition map, because no quorum confirmed the removal");
        }
    }

    fn depart(&self, next: Departure) {
        self.0
            .departure
            .send_modify(|departure| *departure = next.max(*departure));
    }
}
