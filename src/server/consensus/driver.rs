//! Drives the founding: keeps its pledge on disk, and runs Raft while this node votes in a
//! generation.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::bootstrap::{
    Answer, Bootstrap, Environment, Head, Log, MapSnapshot, Output, Pledge, Question, Succession,
};
use ringpost_cluster::map::identity::ClusterIdentity;
use ringpost_cluster::map::voters::Voter;
use ringpost_cluster::map::{Obstacles, Record, Standing};
use ringpost_cluster::ring::view::{DiskState, MemberState, View};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::affiliation::Affiliation;
use super::context::{Command, Context};
use super::disk::{Disk, Write};
use super::instance::{Leadership, LeaseClient, RaftInstance, start_raft};
use super::log::{RaftLog, RecoveredLog, to_file};
use super::messages::{Reply, Request};
use super::raft_types::quietly;
use super::store::Store;
use super::{election, leader};
use crate::peer::SeedAddresses;
use crate::runtime::tasks::Tasks;
use crate::storage::map_files::Condition;

/// Longest time between two steps of the founding: without a coordinator, and with one.
const TICK: Duration = Duration::from_millis(100);
const CALM_TICK: Duration = Duration::from_millis(500);
/// A confirmation by the coordinator counts for this time. The coordinator also greets any node
/// that has not asked for one for so long. Two renewals of a lease fit into it.
const CONFIRMATION_LIFE: Duration = Duration::from_secs(5);
/// Pause before Raft starts again after it has failed although the disk works.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Time between two attempts to write the log to a disk that has failed.
const WRITE_RETRY: Duration = Duration::from_secs(1);
/// The log says what the node is waiting for after this time, and then at the longer interval.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);
const EXPLAIN_EVERY: Duration = Duration::from_secs(30);

/// The state of this node's log: whether it has one, and whether Raft runs on it.
enum RaftState {
    /// The node knows no map.
    NoMap,
    /// Raft does not run: this node has promised a ballot, or is about to start Raft.
    Stopped(Box<RaftLog>),
    Running {
        instance: Arc<RaftInstance>,
        /// The log of this node's own voter, while the instance is a temporary learner.
        paused: Option<Box<RaftLog>>,
        /// Dropping it ends the task that calls elections and does the coordinator's work.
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
            .map(|instance| instance.leadership())
            .unwrap_or_default()
    }
}

impl Log for RaftState {
    fn head(&self) -> Option<Head> {
        self.read(RaftLog::head)
    }

    fn whole(&self) -> Option<MapSnapshot> {
        self.read(RaftLog::whole)
    }

    fn committed(&self) -> Option<MapSnapshot> {
        self.read(|log| log.applied.clone())
    }
}

/// The task that runs the [`Bootstrap`], and starts and stops Raft as that demands.
pub(super) struct Driver {
    context: Arc<Context>,
    tasks: Tasks,
    seeds: watch::Receiver<SeedAddresses>,
    bootstrap: Bootstrap,
    raft_state: RaftState,
    affiliation: Affiliation,
    /// `None` without a data directory.
    disk: Option<Disk>,
    /// The pledge that the disk has, together with the whole log. `None` after a failed write.
    saved: Option<Pledge>,
    /// Earliest time for the next attempt to save them.
    save_at: Duration,
    journal_state: Option<DiskState>,
    explain_at: Duration,
    logged_coordinator: Option<NodeId>,
    /// The nodes that have not answered a greeting yet.
    greeted: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Driver {
    /// Begins with what was found in the data directory. If that log may lack something, the node
    /// becomes a new voter.
    pub fn new(
        context: Arc<Context>,
        tasks: Tasks,
        seeds: watch::Receiver<SeedAddresses>,
        found: RecoveredLog,
        affiliation: Affiliation,
        disk: Option<Disk>,
    ) -> Self {
        let router = &context.router;
        if found.condition == Condition::Damaged {
            router.counters().disk_errors.inc();
            tracing::error!(node = %router.me(),
                "the partition map in the data directory is damaged: this node keeps what it can read, as a new voter");
        }
        let pledge = found.pledge.unwrap_or_else(|| Pledge {
            voter: Voter {
                node: router.me().clone(),
                since: router.generation(),
                tag: rand::random(),
            },
            lineage: None,
            promised: None,
            accepted: None,
        });
        let min_members = usize::from(router.config.node.min_members)
            .max(1 + usize::from(affiliation.directory.has_peers));
        let mut bootstrap = Bootstrap::new(context.now(), pledge, min_members, rand::random());
        if found.condition != Condition::Whole {
            bootstrap.become_new_voter(router.unix_ms());
        }
        let mut driver = Self {
            affiliation,
            disk,
            save_at: Duration::ZERO,
            journal_state: router.disk_state(),
            explain_at: context.now() + EXPLAIN_AFTER,
            context,
            tasks,
            seeds,
            bootstrap,
            raft_state: found
                .log
                .map_or(RaftState::NoMap, |log| RaftState::Stopped(log.into())),
            saved: None,
            logged_coordinator: None,
            greeted: Arc::default(),
        };
        // Raft may not start at all, and operators still need to see the members.
        if let Some(state) = driver.raft_state.committed() {
            driver.context.publish(|standing| {
                standing.voters = state.head.electorate.voting_nodes();
                standing.map = state.map;
            });
        }
        // Gossip must never run without the identity that is on disk.
        driver.present_identity();
        driver
    }

    /// Never returns.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut views = self.context.network.views.clone();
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
            self.dissolve_if_invited().await;
            self.settle().await;
            self.name_coordinator();
            self.publish_obstacles();
            tokio::select! {
                Some(command) = commands.recv() => self.obey(command).await,
                Ok(()) = views.changed() => {}
                Ok(()) = self.seeds.changed() => {}
                () = leadership_change(self.raft_state.instance()) => {}
                Ok(()) = confirmations.changed() => {}
                () = tokio::time::sleep(if has_coordinator { CALM_TICK } else { TICK }) => {}
            }
        }
    }

    /// Calls `act` with the founding and with the present state of gossip and Raft.
    fn with_bootstrap<T>(&mut self, act: impl FnOnce(&mut Bootstrap, &Environment) -> T) -> T {
        let (context, view) = (&self.context, self.context.network.view());
        let others = view.members.iter().filter(|member| member.id != view.me);
        let live = others.filter(|member| member.state != MemberState::Down);
        let live: Vec<NodeId> = live.map(|member| member.id.clone()).collect();
        let (leads, now) = (self.raft_state.leadership().leads, context.now());
        let mut strangers = Vec::new();
        if let Some(instance) = self.raft_state.instance().filter(|_| leads) {
            let lease_clients = instance.lease_clients.borrow();
            let asks_for_lease = |node: &NodeId| {
                lease_clients.get(node).is_some_and(|client| {
                    client.at.elapsed() < CONFIRMATION_LIFE && is_live_process(&view, node, client)
                })
            };
            strangers.extend(live.iter().filter(|node| !asks_for_lease(node)).cloned());
        }
        let seeds = self.seeds.borrow().nodes(&view).into_iter();
        let seeds: Vec<_> = seeds.map(|(_, node)| node).collect();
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
            process: view.me().map(|me| me.generation).unwrap_or_default(),
            tokens: &self.affiliation.directory.tokens,
            cluster,
            live: &live,
            seeds: &seeds,
            log: &self.raft_state,
            leads,
            has_coordinator: leads || confirmed_at.is_some_and(|at| now < at + CONFIRMATION_LIFE),
            strangers: &strangers,
        };
        act(&mut self.bootstrap, &env)
    }

    /// Returns true if a crash would lose nothing that this node has voted for or promised.
    fn is_saved(&self) -> bool {
        self.saved.as_ref() == Some(self.bootstrap.pledge())
    }

    async fn obey(&mut self, command: Command) {
        match command {
            Command::Question { question, reply } => {
                // Raft must be stopped before a promise, so that the promised log is final. Decide
                // that once, here: if `answer` decided it again, it could promise while Raft still
                // runs.
                if let Question::Prepare { .. } = question {
                    if !self.is_saved()
                        || !self
                            .with_bootstrap(|bootstrap, env| bootstrap.will_promise(env, &question))
                    {
                        let rejection =
                            self.with_bootstrap(|bootstrap, env| bootstrap.rejection(env));
                        return drop(reply.send(rejection));
                    }
                    self.stop_raft().await;
                }
                let answer = self.with_bootstrap(|bootstrap, env| bootstrap.answer(env, question));
                self.settle().await;
                let is_binding = matches!(answer, Answer::Promise(_) | Answer::Accepted(_));
                if self.is_saved() || !is_binding {
                    drop(reply.send(answer));
                }
            }
            Command::Answer { node, answer } => {
                self.with_bootstrap(|bootstrap, env| bootstrap.take_answer(env, &node, answer));
                self.settle().await;
            }
            Command::Force(nodes) => self.force(nodes),
            Command::Bootstrap => self.bootstrap.bootstrap(self.context.now()),
        }
    }

    fn force(&mut self, nodes: BTreeSet<NodeId>) {
        tracing::warn!(node = %self.context.router.me(), ?nodes, "an operator declares that nodes are gone for good");
        self.bootstrap.force(self.context.now(), nodes);
    }

    /// Makes the disk and Raft match the founding's state, and only then sends its questions. So no
    /// other node hears of a state that a crash could undo.
    async fn settle(&mut self) {
        // Raft fails after the disk does, so read them in this order.
        let has_raft_failed = self.raft_state.leadership().has_failed;
        if self.disk.as_ref().is_some_and(Disk::has_failed) && self.saved.take().is_some() {
            self.stop_raft().await;
        } else if has_raft_failed {
            self.give_up_voter().await;
        }
        let outputs = self.bootstrap.take_outputs();
        for output in &outputs {
            if let Output::Adopt {
                snapshot,
                succession,
            } = output
            {
                self.adopt(snapshot.clone(), *succession).await;
            }
        }
        self.present_identity();
        if !self.is_saved() {
            self.save().await;
        }
        if self.context.router.cluster.peer_filter().is_forced_out() {
            // The nodes that were forced out may still have a quorum among themselves.
            return self.stop_storing().await;
        }
        if self.bootstrap.votes() {
            self.start_raft().await;
        }
        for output in outputs {
            match (output, self.raft_state.instance()) {
                (Output::Ask { node, question }, _) => {
                    if self.is_saved() || matches!(question, Question::Hello(_) | Question::Fetch) {
                        self.ask(node, question);
                    }
                }
                (Output::Disown(map), _) => self.affiliation.disowned = Some(map),
                (Output::Campaign, Some(instance)) => {
                    drop(quietly(instance.raft.trigger().elect(false)).await);
                }
                (Output::Campaign | Output::Adopt { .. }, _) => {}
            }
        }
    }

    fn ask(&self, node: NodeId, question: Question) {
        // Greetings would pile up at a node that is slow, and make it slower.
        let is_hello = matches!(question, Question::Hello(_));
        if is_hello && !locked(&self.greeted).insert(node.clone()) {
            return;
        }
        let (context, greeted) = (Arc::clone(&self.context), Arc::clone(&self.greeted));
        self.tasks.spawn(async move {
            let reply = context.call(&node, Request::Bootstrap(question)).await;
            if is_hello {
                locked(&greeted).remove(&node);
            }
            if let Ok(Reply::Bootstrap(answer)) = reply {
                drop(
                    context
                        .commands
                        .send(Command::Answer { node, answer })
                        .await,
                );
            }
        });
    }

    /// Continues as a new voter after Raft itself has failed, because the state of the old one is
    /// unknown.
    async fn give_up_voter(&mut self) {
        self.stop_raft().await;
        tracing::error!(node = %self.context.router.me(), "Raft has failed: this node continues as a new voter");
        tokio::time::sleep(RESTART_PAUSE).await;
        self.bootstrap
            .become_new_voter(self.context.router.unix_ms());
    }

    /// Tries to write the pledge and the log to disk, in one step.
    async fn save(&mut self) {
        self.saved = None;
        if self.context.now() < self.save_at {
            return;
        }
        // Probe the disk first, so that a failed attempt does not interrupt the temporary learner.
        let works = match &self.raft_state {
            RaftState::Running {
                paused: Some(log), ..
            } => self.write(Some(log)).await,
            _ => true,
        };
        if works {
            self.stop_raft().await;
        }
        if works
            && self
                .write(self.raft_state.read(RaftLog::clone).as_ref())
                .await
        {
            self.saved = Some(self.bootstrap.pledge().clone());
        } else {
            self.save_at = self.context.now() + WRITE_RETRY;
        }
    }

    /// Replaces the files of the map, if there is a disk. Returns false if that has failed.
    async fn write(&self, log: Option<&RaftLog>) -> bool {
        let Some(disk) = &self.disk else { return true };
        let records = to_file(self.bootstrap.pledge(), log);
        let write = Write::Everything(self.affiliation.directory.clone(), records);
        disk.write(write).await.is_ok()
    }

    /// After the journal has recovered from a failure, checks whether the files were deleted. If
    /// so, they are rewritten like after any failed write.
    fn check_files(&mut self) {
        let state = self.context.router.disk_state();
        if std::mem::replace(&mut self.journal_state, state) != state
            && state == Some(DiskState::Working)
            && let Some(disk) = &self.disk
        {
            disk.try_write(Write::Check);
        }
    }

    /// Updates the identity that peers see, and returns it. Tells the map of the first write.
    fn present_identity(&mut self) -> Option<ClusterIdentity> {
        let router = &self.context.router;
        let map = self.raft_state.committed().map(|state| state.map);
        let before = self.affiliation.directory.clone();
        let identity =
            self.affiliation
                .identity(router, self.bootstrap.pledge(), map.as_deref())?;
        if let Some(disk) = &self.disk
            && self.affiliation.directory != before
        {
            disk.try_write(Write::Identity(self.affiliation.directory.clone()));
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

    /// Leaves this cluster for that of a seed, if [`ClusterIdentity::dissolves_into`] says so.
    async fn dissolve_if_invited(&mut self) {
        let router = Arc::clone(&self.context.router);
        let Some(seed) = router.cluster.peer_filter().take_invitation() else {
            return;
        };
        // A first write may be in flight. Stop accepting writes, and only then look for data again.
        self.stop_storing().await;
        while router.cluster.has_majority() {
            tokio::time::sleep(TICK).await;
        }
        tokio::time::sleep(TICK).await;
        if !self
            .present_identity()
            .is_some_and(|own| own.dissolves_into(&seed))
        {
            return;
        }
        self.leave_cluster(seed.cluster);
        self.bootstrap.dissolve(router.unix_ms());
        self.raft_state = RaftState::NoMap;
        let maps_given_up = self.affiliation.maps_given_up;
        self.context.publish(|standing| {
            *standing = Standing {
                maps_given_up,
                ..Standing::default()
            }
        });
        router.cluster.peer_filter().join(self.context.now(), &seed);
    }

    fn leave_cluster(&mut self, next: u64) {
        let router = &self.context.router;
        let (node, cluster_id) = (router.me(), format!("{next:016x}"));
        let line = "this node has met another cluster with the same name, and joins it";
        match router.stats().count_streams_with_data() {
            0 => tracing::info!(%node, cluster_id, "{line}"),
            streams => {
                tracing::warn!(%node, cluster_id, streams, "{line}: it gives up the inboxes and rooms in its memory");
            }
        }
        self.affiliation.reset();
    }

    /// Stops Raft, and ends this node's lease immediately.
    async fn stop_storing(&mut self) {
        self.stop_raft().await;
        self.context
            .publish(|standing| standing.lease_until = Duration::ZERO);
    }

    /// Tells operators what this node is waiting for, in its standing and in the log.
    fn publish_obstacles(&mut self) {
        let without_directory =
            self.with_bootstrap(|bootstrap, env| bootstrap.without_directory(env));
        let (context, view) = (&self.context, self.context.network.view());
        let live = || {
            view.members
                .iter()
                .filter(|member| member.state != MemberState::Down)
        };
        let mut seeds = self.seeds.borrow().nodes(&view);
        let has_map = !matches!(self.raft_state, RaftState::NoMap);
        seeds.retain(|(_, node)| {
            !has_map && !live().any(|member| Some(&member.id) == node.as_ref())
        });
        let min_members = if has_map {
            0
        } else {
            self.bootstrap.min_members()
        };
        let obstacles = Obstacles {
            missing_seeds: seeds.into_iter().map(|(address, _)| address).collect(),
            missing_members: min_members.saturating_sub(live().count()),
            without_directory,
            has_failed_log: !self.is_saved(),
        };
        if !obstacles.awaits_bootstrap() && obstacles.without_directory.is_empty() {
            self.explain_at = context.now() + EXPLAIN_AFTER;
        } else if context.now() >= self.explain_at {
            self.explain_at = context.now() + EXPLAIN_EVERY;
            explain(&view.me, &obstacles);
        }
        context.publish(|standing| standing.obstacles = obstacles);
    }

    /// Replaces this node's log by a snapshot of another generation.
    async fn adopt(&mut self, snapshot: MapSnapshot, succession: Succession) {
        self.stop_raft().await;
        let (router, generation) = (&self.context.router, snapshot.map.stamp.map.generation);
        let (node, voters) = (router.me(), snapshot.head.electorate.voting_nodes());
        let lineage = self.bootstrap.pledge().lineage.as_ref();
        match succession {
            Succession::First => {
                let cluster_id = format!("{:016x}", snapshot.map.cluster);
                tracing::info!(%node, cluster_id, generation, ?voters, "this node has a partition map");
            }
            Succession::Descendant if lineage.is_some_and(|lineage| lineage.is_exact) => {
                tracing::info!(%node, generation, ?voters,
                    "the partition map was founded again, because a majority of its voters was lost; it is complete");
            }
            Succession::Descendant => {
                tracing::warn!(%node, generation, ?voters,
                    "the partition map was founded again, because a majority of its voters was lost; it may lack its last changes");
            }
            Succession::Rival => self.leave_cluster(snapshot.map.cluster),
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
        let (instance, paused) = (Arc::clone(instance), paused.take());
        self.context.instance.send_replace(None);
        self.context.confirmed_at.send_replace(None);
        self.context.coordinator.send_replace(None);
        // Raft acknowledges only what is in the log. Once the store is closed, the log that is
        // taken here has all that this voter will ever have acknowledged.
        let log = instance
            .store
            .close()
            .expect("only this function closes a store");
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
        let (context, pledge) = (Arc::clone(&self.context), self.bootstrap.pledge().clone());
        let (map, mut voter) = (log.applied.map.stamp.map, pledge.voter.clone());
        let voter_tag = self.disk.as_ref().map(|_| voter.tag);
        let paused = (!self.is_saved()).then(|| log.clone());
        let counters = Arc::clone(context.router.counters());
        let store = if paused.is_some() {
            voter.tag = rand::random();
            Store::new(
                pledge,
                RaftLog::from_snapshot(log.applied.clone()),
                None,
                counters,
            )
        } else {
            Store::new(pledge, RaftLog::clone(log), self.disk.clone(), counters)
        };
        let Some(raft) = start_raft(map, voter.clone(), &store, context.network.clone()).await
        else {
            store.close();
            if self.disk.as_ref().is_some_and(Disk::has_failed) {
                return;
            }
            self.raft_state =
                RaftState::Stopped(RaftLog::from_snapshot(log.applied.clone()).into());
            return self.give_up_voter().await;
        };
        let instance = Arc::new(RaftInstance {
            map,
            voter,
            is_temporary: paused.is_some(),
            voter_tag,
            token: self.affiliation.token,
            inherited: self.affiliation.inherited.clone(),
            maps_given_up: self.affiliation.maps_given_up,
            raft,
            store,
            lease_clients: watch::Sender::default(),
            unlogged: std::sync::Mutex::default(),
        });
        context.instance.send_replace(Some(Arc::clone(&instance)));
        let (end, running) = (CancellationToken::new(), Arc::clone(&instance));
        let working = async move {
            tokio::join!(
                leader::run(&running, &context),
                election::run(&running, &context)
            );
        };
        self.tasks.spawn_essential(
            "coordinator",
            end.clone().run_until_cancelled_owned(working),
        );
        self.raft_state = RaftState::Running {
            instance,
            paused,
            _leader_tasks: end.drop_guard(),
        };
    }

    /// Publishes who the coordinator is. Raft knows that only once the coordinator sends this node
    /// the log. Until then it is taken from the reports of other nodes.
    fn name_coordinator(&mut self) {
        let reported = || {
            self.raft_state
                .instance()
                .and(self.bootstrap.coordinator())
                .cloned()
        };
        let coordinator = self.raft_state.leadership().coordinator.or_else(reported);
        if let Some(new) = coordinator
            .as_ref()
            .filter(|_| coordinator != self.logged_coordinator)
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

fn explain(node: &NodeId, obstacles: &Obstacles) {
    if obstacles.awaits_bootstrap() {
        tracing::info!(%node, missing_seeds = ?obstacles.missing_seeds, missing_members = obstacles.missing_members,
            "waiting for all seeds and --min-members before the first bootstrap; `ringpost bootstrap` proceeds without them");
    } else {
        tracing::warn!(%node, nodes = ?obstacles.without_directory,
            "no quorum: waiting for the original data directories of these nodes; see `ringpost status`");
    }
}

/// Returns false if the node was started again since its last request for a lease.
fn is_live_process(view: &View, node: &NodeId, client: &LeaseClient) -> bool {
    view.member(node)
        .is_some_and(|member| member.generation <= client.lease_request.process)
}

/// Waits until Raft has news about who leads.
async fn leadership_change(instance: Option<&Arc<RaftInstance>>) {
    if let Some(instance) = instance {
        let (mut metrics, before) = (instance.raft.metrics(), instance.leadership());
        while metrics.changed().await.is_ok() {
            if instance.leadership() != before {
                return;
            }
        }
    }
    std::future::pending::<()>().await;
}
