//! Drives the founding: keeps its pledge on disk, and runs Raft while this node votes in a
//! generation.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{mpsc, watch};

use tokio_util::sync::{CancellationToken, DropGuard};

use super::context::{Command, Context};
use super::disk::{Disk, Write};
use super::instance::{Leadership, LeaseClient, RaftInstance, start_raft};
use super::log::{RaftLog, RecoveredLog, to_file};
use super::messages::{Reply, Request};
use super::raft_types::quietly;
use super::store::Store;
use super::{election, leader};
use crate::id::NodeId;
use crate::map::founding::{
    Environment, Founding, Head, Log, MapSnapshot, Output, Pledge, Question, Succession,
};
use crate::map::voters::Voter;
use crate::peer::SeedAddresses;
use crate::ring::view::{MemberState, View};
use crate::runtime::tasks::Tasks;
use crate::storage::SetAsideHandle;
use crate::storage::map_files::Condition;
use crate::util::lock::locked;

/// Longest time between two steps of the founding: without a coordinator, and with one.
const TICK: Duration = Duration::from_millis(100);
const CALM_TICK: Duration = Duration::from_millis(500);
/// A confirmation by the coordinator counts for this time. The coordinator also greets any node
/// that has not asked for one for so long. Two renewals of a lease fit into it.
const CONFIRMATION_LIFE: Duration = Duration::from_secs(5);
/// Pause before Raft starts again after it has failed although the disk works.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The state of this node's log: whether it has one, and whether Raft runs on it.
enum RaftState {
    /// The node knows no map.
    NoMap,
    /// Raft does not run: this node has promised a ballot, or is about to start Raft.
    Stopped(Box<RaftLog>),
    Running {
        instance: Arc<RaftInstance>,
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

/// The task that runs the [`Founding`], and starts and stops Raft as that demands.
pub(super) struct Driver {
    context: Arc<Context>,
    tasks: Tasks,
    seeds: watch::Receiver<SeedAddresses>,
    founding: Founding,
    raft_state: RaftState,
    /// `None` without a data directory, and after the log on it has failed.
    disk: Option<Disk>,
    set_aside: Option<SetAsideHandle>,
    /// The pledge that the disk has, and under which Raft runs.
    saved: Option<Pledge>,
    maps_given_up: u32,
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
        set_aside: Option<SetAsideHandle>,
    ) -> Self {
        let router = &context.router;
        if found.condition == Condition::Damaged {
            router.counters().disk_errors.add();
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
        let min_members = router.config.node.min_members.into();
        let mut founding = Founding::new(context.now(), pledge, min_members, rand::random());
        if found.condition != Condition::Whole {
            founding.become_new_voter(router.unix_ms());
        }
        Self {
            disk: context.disk.clone(),
            set_aside,
            context,
            tasks,
            seeds,
            founding,
            raft_state: (found.log).map_or(RaftState::NoMap, |log| RaftState::Stopped(log.into())),
            saved: None,
            maps_given_up: 0,
            logged_coordinator: None,
            greeted: Arc::default(),
        }
    }

    /// Never returns.
    pub async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut views = self.context.network.views.clone();
        let mut confirmations = self.context.confirmed_at.subscribe();
        loop {
            let has_coordinator = self.with_founding(|founding, env| {
                founding.poll(env);
                env.has_coordinator
            });
            self.context.network.calls.close_idle();
            self.settle().await;
            self.name_coordinator();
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
    fn with_founding<T>(&mut self, act: impl FnOnce(&mut Founding, &Environment) -> T) -> T {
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
        let seeds = match self.raft_state {
            RaftState::NoMap => self.seeds.borrow().nodes(&view),
            RaftState::Stopped(_) | RaftState::Running { .. } => Vec::new(),
        };
        let confirmed_at = *context.confirmed_at.borrow();
        let env = Environment {
            now,
            unix_ms: context.router.unix_ms(),
            process: view.me().map(|me| me.generation).unwrap_or_default(),
            live: &live,
            seeds: &seeds,
            log: &self.raft_state,
            leads,
            has_coordinator: leads || confirmed_at.is_some_and(|at| now < at + CONFIRMATION_LIFE),
            strangers: &strangers,
        };
        act(&mut self.founding, &env)
    }

    async fn obey(&mut self, command: Command) {
        match command {
            Command::Question { question, reply } => {
                // Raft must be stopped before a promise, so that the promised log is final. Decide
                // that once, here: if `answer` decided it again, it could promise while Raft still
                // runs.
                if let Question::Prepare { .. } = question {
                    if !self.with_founding(|founding, env| founding.will_promise(env, &question)) {
                        let refusal = self.with_founding(|founding, env| founding.refusal(env));
                        return drop(reply.send(refusal));
                    }
                    self.stop_raft().await;
                }
                let voter = self.founding.pledge().voter.clone();
                let answer = self.with_founding(|founding, env| founding.answer(env, question));
                self.settle().await;
                // If the disk has failed meanwhile, the voter that has answered no longer exists.
                if self.founding.pledge().voter == voter {
                    drop(reply.send(answer));
                }
            }
            Command::Answer { node, answer } => {
                self.with_founding(|founding, env| founding.take_answer(env, &node, answer));
                self.settle().await;
            }
            Command::Force(nodes) => self.force(nodes),
        }
    }

    fn force(&mut self, nodes: BTreeSet<NodeId>) {
        tracing::warn!(node = %self.context.router.me(), ?nodes, "an operator declares that nodes are gone for good");
        self.founding.force(self.context.now(), nodes);
    }

    /// Makes the disk and Raft match the founding's state, and only then sends its questions. So no
    /// other node hears of a state that a crash could undo.
    async fn settle(&mut self) {
        if self.raft_state.leadership().has_failed {
            self.give_up_voter().await;
        }
        let outputs = self.founding.take_outputs();
        for output in &outputs {
            if let Output::Adopt {
                snapshot,
                succession,
            } = output
            {
                self.adopt(snapshot.clone(), *succession).await;
            }
        }
        // This is a loop because a failed write makes this node a new voter, which changes the
        // pledge again.
        while self.saved.as_ref() != Some(self.founding.pledge()) {
            self.stop_raft().await;
            self.save().await;
        }
        if self.founding.votes() {
            self.start_raft().await;
        }
        for output in outputs {
            match (output, self.raft_state.instance()) {
                (Output::Ask { node, question }, _) => self.ask(node, question),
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
            let reply = context.call(&node, Request::Founding(question)).await;
            if is_hello {
                locked(&greeted).remove(&node);
            }
            if let Ok(Reply::Founding(answer)) = reply {
                drop(
                    context
                        .commands
                        .send(Command::Answer { node, answer })
                        .await,
                );
            }
        });
    }

    /// Continues as a new voter after Raft or the disk has failed, because it is unknown what the
    /// old voter has left in its log.
    async fn give_up_voter(&mut self) {
        self.stop_raft().await;
        if self.disk.take_if(|disk| disk.has_lost_log()).is_none() {
            tracing::error!(node = %self.context.router.me(), "Raft has failed: this node goes on as a new voter");
            tokio::time::sleep(RESTART_PAUSE).await;
        }
        (self.founding).become_new_voter(self.context.router.unix_ms());
    }

    /// Writes the pledge and the log to the disk, in one step.
    async fn save(&mut self) {
        let pledge = self.founding.pledge().clone();
        if let Some(disk) = &self.disk {
            let file = self.raft_state.read(|log| to_file(&pledge, Some(log)));
            let file = file.unwrap_or_else(|| to_file(&pledge, None));
            if disk.write(Write::Replace(file)).await.is_err() {
                return self.give_up_voter().await;
            }
        }
        self.saved = Some(pledge);
    }

    /// Replaces this node's log by a snapshot of another generation.
    async fn adopt(&mut self, snapshot: MapSnapshot, succession: Succession) {
        self.stop_raft().await;
        let (router, generation) = (&self.context.router, snapshot.map.stamp.map.generation);
        let (node, voters) = (router.me(), snapshot.head.electorate.voting_nodes());
        let lineage = self.founding.pledge().lineage.as_ref();
        match succession {
            Succession::First => {
                tracing::info!(%node, generation, ?voters, "this node has a partition map");
            }
            Succession::Descendant if lineage.is_some_and(|lineage| lineage.is_exact) => {
                tracing::info!(%node, generation, ?voters,
                    "the partition map was founded again, because a majority of its voters was lost; it is complete");
            }
            Succession::Descendant => {
                tracing::warn!(%node, generation, ?voters,
                    "the partition map was founded again, because a majority of its voters was lost; it may lack its last changes");
            }
            Succession::Rival => {
                let line = "this node has met another cluster with the same name, and joins it";
                match router.stats().count_streams_with_data() {
                    0 => tracing::info!(%node, generation, ?voters, "{line}"),
                    streams => {
                        tracing::warn!(%node, generation, ?voters, streams,
                            "{line}: it gives up the inboxes and rooms that it has stored");
                        self.keep_files_aside().await;
                    }
                }
                self.maps_given_up += 1;
                // Delete the tokens before the new map is saved, so that no crash leaves the new
                // map beside the tokens of the old one.
                if let Some(disk) = &self.context.disk {
                    drop(disk.write(Write::Tokens(Vec::new())).await);
                }
            }
        }
        self.raft_state = RaftState::Stopped(RaftLog::from_snapshot(snapshot).into());
    }

    async fn keep_files_aside(&self) {
        let (Some(set_aside), node) = (&self.set_aside, self.context.router.me()) else {
            return;
        };
        match set_aside.keep_aside().await {
            Ok(path) => tracing::warn!(%node, path = %path.display(),
                "the files of the cluster that this node has given up are kept aside, until you delete them"),
            Err(error) => tracing::error!(%node, %error,
                "the files of the cluster that this node has given up could not be kept aside"),
        }
    }

    async fn stop_raft(&mut self) {
        let Some(instance) = self.raft_state.instance().cloned() else {
            return;
        };
        self.context.instance.send_replace(None);
        self.context.confirmed_at.send_replace(None);
        self.context.coordinator.send_replace(None);
        // Raft acknowledges only what is in the log. Once the store is closed, the log that is
        // taken here has all that this voter will ever have acknowledged.
        let log = instance
            .store
            .close()
            .expect("only this function closes a store");
        self.raft_state = RaftState::Stopped(log.compacted().into());
        drop(quietly(instance.raft.shutdown()).await);
    }

    async fn start_raft(&mut self) {
        let RaftState::Stopped(log) = &self.raft_state else {
            return;
        };
        let (context, pledge) = (Arc::clone(&self.context), self.founding.pledge().clone());
        let (map, voter) = (log.applied.map.stamp.map, pledge.voter.clone());
        let counters = Arc::clone(context.router.counters());
        let store = Store::new(pledge, RaftLog::clone(log), self.disk.clone(), counters);
        let Some(raft) = start_raft(map, voter.clone(), &store, context.network.clone()).await
        else {
            store.close();
            self.raft_state =
                RaftState::Stopped(RaftLog::from_snapshot(log.applied.clone()).into());
            return self.give_up_voter().await;
        };
        let instance = Arc::new(RaftInstance {
            map,
            directory: self.disk.as_ref().map(|_| voter.tag),
            voter,
            maps_given_up: self.maps_given_up,
            raft,
            store,
            lease_clients: watch::Sender::default(),
            unlogged: std::sync::Mutex::default(),
        });
        context.instance.send_replace(Some(Arc::clone(&instance)));
        let (end, running) = (CancellationToken::new(), Arc::clone(&instance));
        let working = async move {
            let (router, views) = (&context.router, context.network.views.clone());
            tokio::join!(
                leader::run(&running, router, views),
                election::run(&running, &context)
            );
        };
        (self.tasks).spawn_essential(
            "coordinator",
            end.clone().run_until_cancelled_owned(working),
        );
        self.raft_state = RaftState::Running {
            instance,
            _leader_tasks: end.drop_guard(),
        };
    }

    /// Publishes who the coordinator is. Raft knows that only once the coordinator sends this node
    /// the log. Until then it is taken from the reports of other nodes.
    fn name_coordinator(&mut self) {
        let reported = || {
            self.raft_state
                .instance()
                .and(self.founding.coordinator())
                .cloned()
        };
        let coordinator = self.raft_state.leadership().coordinator.or_else(reported);
        if let Some(new) = coordinator
            .as_ref()
            .filter(|_| coordinator != self.logged_coordinator)
        {
            tracing::info!(node = %self.context.router.me(), "{new} is the coordinator");
            self.context.router.counters().coordinator_changes.add();
            self.logged_coordinator.clone_from(&coordinator);
        }
        (self.context.coordinator).send_if_modified(|known| {
            let is_new = *known != coordinator;
            *known = coordinator;
            is_new
        });
    }
}

/// Returns false if the node was started again since its last request for a lease.
fn is_live_process(view: &View, node: &NodeId, client: &LeaseClient) -> bool {
    (view.member(node)).is_some_and(|member| member.generation <= client.lease_request.process)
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
