//! Drives the [`Bootstrap`] state machine.
//!
//! The driver feeds it the state of gossip and Raft, persists its acceptor state, and sends its
//! requests. It also owns the Raft lifecycle: Raft runs while the node participates in a
//! generation, and stops when the node promises a ballot or adopts another map.
//!
//! Each iteration of the main loop polls the state machine, calls `flush` to carry out its
//! decisions, publishes the node's status, and waits for the next event. `flush` always saves
//! before it sends, so that a crash cannot undo anything that a peer relies on.
//!
//! # Terms
//!
//! - *Generation*: one Raft group, created by a bootstrap.
//! - *Ballot*: a Paxos attempt to create the next generation. A node that *promises* a ballot
//!   reports its log to the proposer, so that log must not change afterward.
//! - *Acceptor state*: the node's voter identity, its map's ancestry, and what it has promised and
//!   accepted.
//! - *New voter*: a fresh Raft identity. A node takes one if it may have forgotten a vote.
//! - *Temporary learner*: an in-memory, non-voting identity under which the node keeps following
//!   the map while it cannot write its log.
//! - *Confirmation*: a response to a lease request, which shows that the coordinator has a quorum.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_map::advertised::DiskState;
use ringpost_map::bootstrap::{
    AcceptorState, AdoptReason, Bootstrap, BootstrapRequest, BootstrapResponse, Environment, Head,
    Log, MapSnapshot, Output,
};
use ringpost_map::identity::ClusterIdentity;
use ringpost_map::voters::Voter;
use ringpost_map::{Blockers, MapState, Record};
use ringpost_net::peer::{SeedChanges, Seeds};
use ringpost_net::runtime::tasks::Tasks;
use ringpost_storage::map_files::Condition;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::context::{Command, Context};
use super::disk::{Disk, Write};
use super::instance::{Leadership, LeaseClient, RaftInstance, start_raft};
use super::local_identity::LocalIdentity;
use super::log::{RaftLog, RecoveredLog, to_file};
use super::messages::{Reply, Request};
use super::raft_types::quietly;
use super::store::Store;
use super::{election, leader};

/// Maximum interval between polls of the state machine, without and with a coordinator.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_millis(500);
/// How long a confirmation from the coordinator stays valid. Long enough for two lease renewals.
/// The coordinator also sends `Hello` to any node that has not requested a lease for this long.
const CONFIRMATION_TTL: Duration = Duration::from_secs(5);
/// Delay before restarting Raft after a failure that was not caused by the disk.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Interval between attempts to write the log to a failed disk.
const WRITE_RETRY: Duration = Duration::from_secs(1);
/// The node logs what it is waiting for after this delay, and then every [`LOG_BLOCKERS_EVERY`].
const LOG_BLOCKERS_AFTER: Duration = Duration::from_secs(2);
const LOG_BLOCKERS_EVERY: Duration = Duration::from_secs(30);

/// Whether this node has a log, and whether Raft is running on it.
enum RaftState {
    /// The node has no map.
    NoMap,
    /// The node has promised a ballot, or is about to start Raft.
    Stopped(Box<RaftLog>),
    Running {
        instance: Arc<RaftInstance>,
        /// The log of this node's real voter, set aside while the instance is a temporary learner.
        paused: Option<Box<RaftLog>>,
        /// Cancels the election and coordinator task when dropped.
        _leader_tasks: DropGuard,
    },
}

impl RaftState {
    fn read<T>(&self, read: impl FnOnce(&RaftLog) -> T) -> Option<T> {
        match self {
            Self::NoMap => None,
            Self::Stopped(log) => Some(read(log)),
            Self::Running { instance, .. } => instance.store.with(|log| read(log)).ok(),
        }
    }

    fn instance(&self) -> Option<&Arc<RaftInstance>> {
        match self {
            Self::Running { instance, .. } => Some(instance),
            Self::NoMap | Self::Stopped(_) => None,
        }
    }

    fn leadership(&self) -> Leadership {
        self.instance()
            .map_or_default(|instance| instance.leadership())
    }
}

impl Log for RaftState {
    fn head(&self) -> Option<Head> {
        self.read(RaftLog::head)
    }

    fn latest(&self) -> Option<MapSnapshot> {
        self.read(RaftLog::latest)
    }

    fn committed(&self) -> Option<MapSnapshot> {
        self.read(|log| log.applied.clone())
    }
}

/// The task that runs [`Bootstrap`], and starts and stops Raft accordingly.
pub(super) struct Driver {
    context: Arc<Context>,
    tasks: Tasks,
    seeds: Arc<Seeds>,
    seed_changes: SeedChanges,
    bootstrap: Bootstrap,
    raft_state: RaftState,
    local_identity: LocalIdentity,
    /// `None` on a diskless node.
    disk: Option<Disk>,
    /// The acceptor state that is on disk along with the complete log. `None` after a failed write.
    saved: Option<AcceptorState>,
    /// The earliest time for the next attempt to save.
    save_at: Duration,
    journal_state: Option<DiskState>,
    log_blockers_at: Duration,
    logged_coordinator: Option<NodeId>,
    /// The nodes with a `Hello` in flight.
    pending_hellos: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Driver {
    /// Creates the driver from the state `found` in the data directory. If that log may be
    /// incomplete, the node becomes a new voter.
    pub fn new(
        context: Arc<Context>,
        tasks: Tasks,
        seeds: Arc<Seeds>,
        found: RecoveredLog,
        local_identity: LocalIdentity,
        disk: Option<Disk>,
    ) -> Self {
        let router = &context.router;
        if found.condition == Condition::Damaged {
            router.counters().disk_errors.inc();
            tracing::error!(node = %router.me(),
                "the partition map in the data directory is damaged: this node keeps the readable part and continues as a new voter");
        }
        let acceptor = found.acceptor.unwrap_or_else(|| AcceptorState {
            voter: Voter {
                node: router.me().clone(),
                since: router.generation(),
                tag: rand::random(),
            },
            lineage: None,
            promised: None,
            accepted: None,
        });
        // A node that used to have peers must not bootstrap a first generation on its own.
        let required = if local_identity.directory.has_peers {
            2
        } else {
            1
        };
        let min_members = usize::from(router.config.node.min_members).max(required);
        let mut bootstrap = Bootstrap::new(context.now(), acceptor, min_members, rand::random());
        if found.condition != Condition::Intact {
            bootstrap.become_new_voter(router.unix_ms());
        }
        let mut driver = Self {
            local_identity,
            disk,
            save_at: Duration::ZERO,
            journal_state: router.disk_state(),
            log_blockers_at: context.now() + LOG_BLOCKERS_AFTER,
            context,
            tasks,
            seed_changes: seeds.subscribe(),
            seeds,
            bootstrap,
            raft_state: found
                .log
                .map_or(RaftState::NoMap, |log| RaftState::Stopped(log.into())),
            saved: None,
            logged_coordinator: None,
            pending_hellos: Arc::default(),
        };
        // Publish the recovered map now. Raft may never start, and operators still need to see the
        // members.
        if let Some(state) = driver.raft_state.committed() {
            driver.context.publish(|map_state| {
                map_state.voters = state.head.electorate.voting_nodes();
                map_state.map = state.map;
            });
        }
        // Gossip must never run without the persisted cluster identity.
        driver.update_identity();
        driver
    }

    /// Runs the driver until the task is cancelled.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut views = self.context.network.views.clone();
        let clock = self.context.router.clock().clone();
        let mut confirmations = self.context.confirmed_at.subscribe();
        loop {
            let has_coordinator = self.with_bootstrap(|bootstrap, env| {
                bootstrap.poll(env);
                env.has_coordinator
            });
            self.context.network.calls.close_idle();
            self.context
                .router
                .cluster
                .peer_filter()
                .join_seeds(self.context.now());
            self.check_files();
            self.dissolve_if_required().await;
            self.flush().await;
            self.publish_coordinator();
            self.publish_blockers();
            let slowdown = &self.context.router.cluster.slowdown;
            let tick = if has_coordinator {
                IDLE_TICK
            } else {
                slowdown.stretch(TICK)
            };
            tokio::select! {
                Some(command) = commands.recv() => self.handle_command(command).await,
                Ok(()) = views.changed() => {}
                () = self.seed_changes.changed() => {}
                () = leadership_change(self.raft_state.instance()) => {}
                Ok(()) = confirmations.changed() => {}
                () = clock.sleep_aligned(tick) => {}
            }
        }
    }

    /// Calls `act` with the state machine and the current state of gossip and Raft.
    fn with_bootstrap<T>(&mut self, act: impl FnOnce(&mut Bootstrap, &Environment) -> T) -> T {
        let context = &self.context;
        let view = self.context.network.view();
        let live: Vec<NodeId> = view
            .members
            .iter()
            .filter(|member| member.id != view.me)
            .filter(|member| member.state != MemberState::Down)
            .map(|member| member.id.clone())
            .collect();
        let is_coordinator = self.raft_state.leadership().is_coordinator;
        let now = context.now();
        // On the coordinator, find the live nodes that are not requesting leases. They may have a
        // different map or none, so the state machine sends them a `Hello`.
        let mut without_lease = Vec::new();
        if is_coordinator && let Some(instance) = self.raft_state.instance() {
            let lease_clients = instance.lease_clients.borrow();
            let is_renewing_lease = |node: &NodeId| {
                lease_clients.get(node).is_some_and(|client| {
                    client.at.elapsed() < CONFIRMATION_TTL && is_live_process(&view, node, client)
                })
            };
            without_lease.extend(live.iter().filter(|node| !is_renewing_lease(node)).cloned());
        }
        let seeds: Vec<_> = self
            .seeds
            .nodes(&view)
            .into_iter()
            .map(|(_, node)| node)
            .collect();
        let cluster = context
            .router
            .cluster
            .peer_filter()
            .identity(now)
            .map(|own| own.cluster);
        let confirmed_at = *context.confirmed_at.borrow();
        let env = Environment {
            now,
            unix_ms: context.router.unix_ms(),
            process: view.me().map_or_default(|me| me.generation),
            tokens: &self.local_identity.directory.tokens,
            cluster,
            live: &live,
            seeds: &seeds,
            log: &self.raft_state,
            is_coordinator,
            has_coordinator: is_coordinator
                || confirmed_at.is_some_and(|at| now < at + CONFIRMATION_TTL),
            without_lease: &without_lease,
        };
        act(&mut self.bootstrap, &env)
    }

    /// Returns true if all of this node's votes and promises would survive a crash.
    fn is_saved(&self) -> bool {
        self.saved.as_ref() == Some(self.bootstrap.acceptor())
    }

    async fn handle_command(&mut self, command: Command) {
        match command {
            Command::Request { request, reply } => {
                // Raft must stop before a promise, so that the promised log is final. Decide here
                // whether to promise: if the decision were left to `handle_request`, it could
                // promise while Raft is still running.
                if let BootstrapRequest::Prepare { .. } = request {
                    if !self.is_saved()
                        || !self
                            .with_bootstrap(|bootstrap, env| bootstrap.will_promise(env, &request))
                    {
                        let rejection =
                            self.with_bootstrap(|bootstrap, env| bootstrap.rejection(env));
                        drop(reply.send(rejection));
                        return;
                    }
                    self.stop_raft().await;
                }
                let response =
                    self.with_bootstrap(|bootstrap, env| bootstrap.handle_request(env, request));
                self.flush().await;
                // The proposer relies on a promise or an acceptance, so we send one only if it was
                // saved. Otherwise we do not respond at all.
                let is_binding = matches!(
                    response,
                    BootstrapResponse::Promise(_) | BootstrapResponse::Accepted(_)
                );
                if self.is_saved() || !is_binding {
                    drop(reply.send(response));
                }
            }
            Command::Response { node, response } => {
                self.with_bootstrap(|bootstrap, env| {
                    bootstrap.handle_response(env, &node, response);
                });
                self.flush().await;
            }
            Command::Force(nodes) => self.force(nodes),
            Command::Bootstrap => self.bootstrap.bootstrap(self.context.now()),
        }
    }

    fn force(&mut self, nodes: BTreeSet<NodeId>) {
        tracing::warn!(node = %self.context.router.me(), ?nodes, "an operator declared these nodes permanently lost");
        self.bootstrap.force(self.context.now(), nodes);
    }

    /// Brings the disk and Raft in line with the state machine, and only then sends its requests.
    /// This ensures that no peer observes state that a crash could undo.
    async fn flush(&mut self) {
        // First, handle failures. A failed disk also makes Raft fail, but the disk is flagged
        // first. We read the two in the opposite order, so that we never blame Raft for a disk
        // failure.
        let has_raft_failed = self.raft_state.leadership().has_failed;
        if self.disk.as_ref().is_some_and(Disk::has_failed) && self.saved.take().is_some() {
            self.stop_raft().await;
        } else if has_raft_failed {
            self.replace_failed_voter().await;
        }
        // Install any adopted map, and save it together with the acceptor state.
        let outputs = self.bootstrap.take_outputs();
        for output in &outputs {
            if let Output::Adopt { snapshot, reason } = output {
                self.adopt(snapshot.clone(), *reason).await;
            }
        }
        self.update_identity();
        if !self.is_saved() {
            self.save().await;
        }
        // Run Raft, unless an operator has abandoned this node's directory.
        if self.context.router.cluster.peer_filter().is_forced_out() {
            // The abandoned nodes may still have a quorum among themselves, so we cannot count on
            // our lease running out.
            return self.stop_storing().await;
        }
        if self.bootstrap.votes() {
            self.start_raft().await;
        }
        // Finally, perform the remaining actions. `Hello` and `Fetch` commit us to nothing, so they
        // are safe to send even if saving failed.
        for output in outputs {
            match (output, self.raft_state.instance()) {
                (Output::Send { node, request }, _) => {
                    if self.is_saved()
                        || matches!(
                            request,
                            BootstrapRequest::Hello(_) | BootstrapRequest::Fetch
                        )
                    {
                        self.send(node, request);
                    }
                }
                (Output::Disown(map), _) => self.local_identity.disowned = Some(map),
                (Output::Campaign, Some(instance)) => {
                    drop(quietly(instance.raft.trigger().elect(false)).await);
                }
                (Output::Campaign | Output::Adopt { .. }, _) => {}
            }
        }
    }

    fn send(&self, node: NodeId, request: BootstrapRequest) {
        // Allow one `Hello` in flight per node. Otherwise, they would pile up at a slow node and
        // make it slower.
        let is_hello = matches!(request, BootstrapRequest::Hello(_));
        if is_hello && !locked(&self.pending_hellos).insert(node.clone()) {
            return;
        }
        let context = Arc::clone(&self.context);
        let pending_hellos = Arc::clone(&self.pending_hellos);
        self.tasks.spawn(async move {
            let reply = context.call(&node, Request::Bootstrap(request)).await;
            if is_hello {
                locked(&pending_hellos).remove(&node);
            }
            if let Ok(Reply::Bootstrap(response)) = reply {
                drop(
                    context
                        .commands
                        .send(Command::Response { node, response })
                        .await,
                );
            }
        });
    }

    /// Continues as a new voter after a failure of Raft itself, which leaves the old voter's state
    /// unknown.
    async fn replace_failed_voter(&mut self) {
        self.stop_raft().await;
        tracing::error!(node = %self.context.router.me(), "Raft has failed: this node continues as a new voter");
        tokio::time::sleep(RESTART_DELAY).await;
        self.bootstrap
            .become_new_voter(self.context.router.unix_ms());
    }

    /// Tries to write the acceptor state and the log to disk atomically.
    async fn save(&mut self) {
        self.saved = None;
        if self.context.now() < self.save_at {
            return;
        }
        // Rewriting the log requires stopping Raft. If a temporary learner is running, the disk has
        // failed before, so try a write first to avoid interrupting the learner for nothing.
        let is_writable = match &self.raft_state {
            RaftState::Running {
                paused: Some(log), ..
            } => self.write(Some(log)).await,
            _ => true,
        };
        if is_writable {
            self.stop_raft().await;
        }
        if is_writable
            && self
                .write(self.raft_state.read(RaftLog::clone).as_ref())
                .await
        {
            self.saved = Some(self.bootstrap.acceptor().clone());
        } else {
            self.save_at = self.context.now() + WRITE_RETRY;
        }
    }

    /// Rewrites the map's files. Returns false if the write failed, and true on a diskless node.
    async fn write(&self, log: Option<&RaftLog>) -> bool {
        let Some(disk) = &self.disk else { return true };
        let records = to_file(self.bootstrap.acceptor(), log);
        let write = Write::Everything(self.local_identity.directory.clone(), records);
        disk.write(write).await.is_ok()
    }

    /// Checks whether the map's files were deleted, each time the journal recovers from a failure.
    /// If they were, they are rewritten as after any failed write.
    fn check_files(&mut self) {
        let state = self.context.router.disk_state();
        if std::mem::replace(&mut self.journal_state, state) != state
            && state == Some(DiskState::Working)
            && let Some(disk) = &self.disk
        {
            disk.try_write(Write::Check);
        }
    }

    /// Updates and returns the identity presented to peers. Also submits [`Record::Established`]
    /// after the cluster's first write.
    fn update_identity(&mut self) -> Option<ClusterIdentity> {
        let router = &self.context.router;
        let map = self.raft_state.committed().map(|state| state.map);
        let before = self.local_identity.directory.clone();
        let identity =
            self.local_identity
                .identity(router, self.bootstrap.acceptor(), map.as_deref())?;
        if let Some(disk) = &self.disk
            && self.local_identity.directory != before
        {
            disk.try_write(Write::Identity(self.local_identity.directory.clone()));
        }
        if let Some(map) = map
            && identity.is_established
            && !map.is_established
        {
            self.context
                .submit(map.stamp.map, Record::Established, false);
        }
        Some(router.cluster.peer_filter().set_identity(identity).clone())
    }

    /// Leaves this cluster for a seed's cluster if [`ClusterIdentity::dissolves_into`] requires it.
    async fn dissolve_if_required(&mut self) {
        let router = Arc::clone(&self.context.router);
        let Some(seed) = router.cluster.peer_filter().take_dissolve_target() else {
            return;
        };
        // The first write may be in flight. Stop accepting writes before checking for data again.
        self.stop_storing().await;
        while router.cluster.has_quorum() {
            tokio::time::sleep(TICK).await;
        }
        tokio::time::sleep(TICK).await;
        if !self
            .update_identity()
            .is_some_and(|own| own.dissolves_into(&seed))
        {
            return;
        }
        self.leave_cluster(seed.cluster);
        self.bootstrap.dissolve(router.unix_ms());
        self.raft_state = RaftState::NoMap;
        let maps_abandoned = self.local_identity.maps_abandoned;
        self.context.publish(|map_state| {
            *map_state = MapState {
                maps_abandoned,
                ..MapState::default()
            }
        });
        router.cluster.peer_filter().join(self.context.now(), &seed);
    }

    fn leave_cluster(&mut self, next: u64) {
        let router = &self.context.router;
        let node = router.me();
        let cluster_id = format!("{next:016x}");
        let line = "this node found another cluster with the same name and is joining it";
        match router.stats().count_streams_with_data() {
            0 => tracing::info!(%node, cluster_id, "{line}"),
            streams => {
                tracing::warn!(%node, cluster_id, streams, "{line}: its in-memory inboxes and rooms are discarded");
            }
        }
        self.local_identity.reset();
    }

    /// Stops Raft and revokes this node's lease immediately.
    async fn stop_storing(&mut self) {
        self.stop_raft().await;
        self.context
            .publish(|map_state| map_state.lease_until = Duration::ZERO);
    }

    /// Reports what this node is waiting for, both in the [`MapState`] and in the log.
    fn publish_blockers(&mut self) {
        let without_directory =
            self.with_bootstrap(|bootstrap, env| bootstrap.without_directory(env));
        let context = &self.context;
        let view = self.context.network.view();
        let live = || {
            view.members
                .iter()
                .filter(|member| member.state != MemberState::Down)
        };
        // Missing seeds and members only block the first bootstrap, so report none once we have a
        // map.
        let mut seeds = self.seeds.nodes(&view);
        let has_map = !matches!(self.raft_state, RaftState::NoMap);
        seeds.retain(|(_, node)| {
            !has_map && !live().any(|member| Some(&member.id) == node.as_ref())
        });
        let min_members = if has_map {
            0
        } else {
            self.bootstrap.min_members()
        };
        let blockers = Blockers {
            missing_seeds: seeds.into_iter().map(|(address, _)| address).collect(),
            missing_members: min_members.saturating_sub(live().count()),
            without_directory,
            has_failed_log: !self.is_saved(),
        };
        if !blockers.awaits_bootstrap() && blockers.without_directory.is_empty() {
            self.log_blockers_at = context.now() + LOG_BLOCKERS_AFTER;
        } else if context.now() >= self.log_blockers_at {
            self.log_blockers_at = context.now() + LOG_BLOCKERS_EVERY;
            log_blockers(&view.me, &blockers);
        }
        context.publish(|map_state| map_state.blockers = blockers);
    }

    /// Replaces this node's log with a snapshot from another generation.
    async fn adopt(&mut self, snapshot: MapSnapshot, reason: AdoptReason) {
        self.stop_raft().await;
        let router = &self.context.router;
        let generation = snapshot.map.stamp.map.generation;
        let node = router.me();
        let voters = snapshot.head.electorate.voting_nodes();
        let lineage = self.bootstrap.acceptor().lineage.as_ref();
        match reason {
            AdoptReason::First => {
                let cluster_id = format!("{:016x}", snapshot.map.cluster);
                tracing::info!(%node, cluster_id, generation, ?voters, "this node has a partition map");
            }
            AdoptReason::Descendant if lineage.is_some_and(|lineage| lineage.is_exact) => {
                tracing::info!(%node, generation, ?voters,
                    "the partition map was bootstrapped again after losing a majority of its voters; no changes were lost");
            }
            AdoptReason::Descendant => {
                tracing::warn!(%node, generation, ?voters,
                    "the partition map was bootstrapped again after losing a majority of its voters; recent changes may be missing");
            }
            AdoptReason::Merge => self.leave_cluster(snapshot.map.cluster),
        }
        self.raft_state = RaftState::Stopped(RaftLog::from_snapshot(snapshot).into());
    }

    async fn stop_raft(&mut self) {
        let RaftState::Running {
            instance, paused, ..
        } = &mut self.raft_state
        else {
            return;
        };
        let instance = Arc::clone(instance);
        let paused = paused.take();
        self.context.instance.send_replace(None);
        self.context.confirmed_at.send_replace(None);
        self.context.coordinator.send_replace(None);
        // Raft only acknowledges what is in the log. Closing the store freezes the log, so it
        // contains everything that this voter will ever acknowledge.
        let log = instance
            .store
            .close()
            .expect("only this function closes a store");
        // If a temporary learner was running, go back to the real voter's log and bring it up to
        // date.
        let log = match paused {
            Some(own) => own.caught_up(log.applied),
            None => log.compacted(),
        };
        self.raft_state = RaftState::Stopped(log.into());
        drop(quietly(instance.raft.shutdown()).await);
    }

    async fn start_raft(&mut self) {
        let RaftState::Stopped(log) = &self.raft_state else {
            return;
        };
        let context = Arc::clone(&self.context);
        let acceptor = self.bootstrap.acceptor().clone();
        let map = log.applied.map.stamp.map;
        let mut voter = acceptor.voter.clone();
        let voter_tag = self.disk.as_ref().map(|_| voter.tag);
        // Choose the store. We may act as our real voter only if our state is safely on disk.
        let paused = (!self.is_saved()).then(|| log.clone());
        let counters = Arc::clone(context.router.counters());
        let store = if paused.is_some() {
            // The log is not safely on disk, so follow the map as an in-memory learner.
            voter.tag = rand::random();
            Store::new(
                acceptor,
                RaftLog::from_snapshot(log.applied.clone()),
                None,
                counters,
            )
        } else {
            Store::new(acceptor, RaftLog::clone(log), self.disk.clone(), counters)
        };
        // If Raft fails to start because of the disk, the next `flush` handles that. Otherwise the
        // log is unusable, so we keep only the applied map and continue as a new voter.
        let Some(raft) = start_raft(map, voter.clone(), &store, context.network.clone()).await
        else {
            store.close();
            if self.disk.as_ref().is_some_and(Disk::has_failed) {
                return;
            }
            self.raft_state =
                RaftState::Stopped(RaftLog::from_snapshot(log.applied.clone()).into());
            return self.replace_failed_voter().await;
        };
        // Share the instance with the other tasks, and spawn those that live only as long as it
        // does.
        let instance = Arc::new(RaftInstance {
            map,
            voter,
            is_temporary: paused.is_some(),
            voter_tag,
            token: self.local_identity.token,
            inherited: self.local_identity.inherited.clone(),
            maps_abandoned: self.local_identity.maps_abandoned,
            raft,
            store,
            lease_clients: watch::Sender::default(),
            unlogged: std::sync::Mutex::default(),
        });
        context.instance.send_replace(Some(Arc::clone(&instance)));
        let cancel = CancellationToken::new();
        let running = Arc::clone(&instance);
        let work = async move {
            tokio::join!(
                leader::run(&running, &context),
                election::run(&running, &context)
            );
        };
        self.tasks.spawn_essential(
            "coordinator",
            cancel.clone().run_until_cancelled_owned(work),
        );
        self.raft_state = RaftState::Running {
            instance,
            paused,
            _leader_tasks: cancel.drop_guard(),
        };
    }

    /// Publishes the current coordinator. Raft only discovers it once the coordinator starts
    /// replicating to this node, so until then it is taken from the peers' reports.
    fn publish_coordinator(&mut self) {
        let reported = || {
            self.raft_state
                .instance()
                .and(self.bootstrap.coordinator())
                .cloned()
        };
        let coordinator = self.raft_state.leadership().coordinator.or_else(reported);
        if coordinator != self.logged_coordinator
            && let Some(new) = &coordinator
        {
            tracing::info!(node = %self.context.router.me(), "{new} is the coordinator");
            self.context.router.counters().coordinator_changes.inc();
            self.logged_coordinator.clone_from(&coordinator);
        }
        self.context.coordinator.send_if_modified(|known| {
            let is_new = *known != coordinator;
            *known = coordinator;
            is_new
        });
    }
}

fn log_blockers(node: &NodeId, blockers: &Blockers) {
    if blockers.awaits_bootstrap() {
        tracing::info!(%node, missing_seeds = ?blockers.missing_seeds, missing_members = blockers.missing_members,
            "waiting for all seeds and --min-members before the first bootstrap; `ringpost bootstrap` proceeds without them");
    } else {
        tracing::warn!(%node, nodes = ?blockers.without_directory,
            "no quorum: waiting for the original data directories of these nodes; see `ringpost status`");
    }
}

/// Returns false if the node has restarted since its last lease request.
fn is_live_process(view: &View, node: &NodeId, client: &LeaseClient) -> bool {
    view.member(node)
        .is_some_and(|member| member.generation <= client.lease_request.process)
}

/// Waits until Raft reports a change in leadership. Never completes if Raft is not running.
async fn leadership_change(instance: Option<&Arc<RaftInstance>>) {
    if let Some(instance) = instance {
        let mut metrics = instance.raft.metrics();
        let before = instance.leadership();
        while metrics.changed().await.is_ok() {
            if instance.leadership() != before {
                return;
            }
        }
    }
    std::future::pending::<()>().await;
}
