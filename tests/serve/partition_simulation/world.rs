//! The simulation's event loop, and the node-side code that drives partitions in place of the
//! router.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::Generation;
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::MinReplicas;
use ringpost_map::{EntryChange, EntryChanges, Record};
use ringpost_replication::{
    Durability, MessageOf, Millis, Output, Partition, Process, ReplicaMessage, Step,
};

use crate::clients::{Reader, RequestId, Response, Sender, Waiter};
use crate::cluster::Cluster;
use crate::consensus::{ConsensusEvent, ConsensusModel, registration};
use crate::disks::{Disk, DiskStep, StopMode, Storage};
use crate::ledger::Ledger;
use crate::node::{Input, Node, PARTITIONS, Phase, Placement, unix_us};
use crate::random::Rng;
use crate::workload::{PartitionOf, STREAMS, Workload};

const TICK_MS: Millis = 250;
/// The value of `--drain-timeout`.
const DRAIN_MS: Millis = 10_000;
/// A run that schedules more events than this is assumed to be stuck in a message loop.
const EVENTS_MAX: u64 = 500_000;

/// Names of the counters for transferred bytes.
pub const CHUNK_BYTES: &str = "chunk bytes";
pub const RECALLED_BYTES: &str = "recalled operation bytes";

/// The configuration of the cluster and its simulated environment.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub machines: usize,
    pub replicas: usize,
    pub min_replicas: MinReplicas,
    pub storage: Storage,
    /// Upper bound on a message's normal latency.
    pub latency_ms: Millis,
    /// Upper bound on the time between a sender's actions.
    pub send_interval_ms: Millis,
    pub chunk_bytes: usize,
    /// Upper bound on the wait before requesting a chunk, which models a node that is busy
    /// backfilling other partitions.
    pub chunk_delay_ms: Millis,
    pub repair_after_ms: Option<Millis>,
    /// Whether data, tombstones and epochs expire.
    pub has_expiry: bool,
    /// If set to N, one in N proposals and map changes is immediately followed by a fault on a node
    /// involved in it.
    pub targeted_fault_one_in: Option<u64>,
}

pub enum Event<W: Workload> {
    /// A message arrives over a connection.
    Arrive {
        from: usize,
        to: Process,
        connection: u64,
        input: Input<W>,
    },
    Input(Process, Input<W>),
    Tick(Process),
    /// A process resumes after a pause.
    Wake(Process),
    /// A draining process finishes the given phase.
    Drain(Process, Phase),
    StepConsensus,
    Sender(usize),
    RandomRequest,
    Fault,
    /// A fault is injected on this machine.
    FailNode(usize),
    Start(usize),
    /// The operator remounts a machine's volume and restarts its node.
    Remount(usize),
    Reconnect(usize, usize),
}

/// Work that a scenario is holding back.
#[derive(Debug, Default)]
pub struct Held {
    pub chunks: bool,
    /// If set, proposals are collected here instead of being submitted.
    pub proposals: Option<Vec<EntryChange>>,
}

pub struct World<W: Workload> {
    pub setup: Setup,
    pub rng: Rng,
    queue: BTreeMap<(Millis, u64), Event<W>>,
    events: u64,
    pub cluster: Cluster<W>,
    pub agreed: ConsensusModel,
    pub disks: Vec<Disk<W>>,
    pub ledgers: Vec<Ledger<W>>,
    pub senders: Vec<Sender>,
    pub readers: Vec<[Reader; STREAMS]>,
    pub last_request_id: RequestId,
    pub responses: BTreeMap<RequestId, Response>,
    /// Whether random faults are being injected.
    pub has_faults: bool,
    pub held: Held,
    pub counts: BTreeMap<&'static str, u64>,
    is_traced: bool,
}

impl<W: Workload> World<W> {
    /// Creates a world in which the first `nodes` machines have just started.
    pub fn new(setup: Setup, nodes: usize, mut rng: Rng, is_traced: bool) -> Self {
        let mut world = Self {
            setup,
            agreed: ConsensusModel::new(rng.next()),
            rng,
            queue: BTreeMap::new(),
            events: 0,
            cluster: Cluster::new(setup.machines),
            disks: (0..setup.machines).map(|_| Disk::default()).collect(),
            ledgers: PARTITIONS.all().map(|_| Ledger::new()).collect(),
            senders: Vec::new(),
            readers: PARTITIONS.all().map(|_| Default::default()).collect(),
            last_request_id: 0,
            responses: BTreeMap::new(),
            has_faults: false,
            held: Held::default(),
            counts: BTreeMap::new(),
            is_traced,
        };
        world.log(|| format!("{setup:?}"));
        (0..nodes).for_each(|machine| world.start(machine));
        world.after(0, Event::StepConsensus);
        world
    }

    pub fn after(&mut self, delay: Millis, event: Event<W>) {
        self.events += 1;
        assert!(self.events < EVENTS_MAX, "too many events: message loop?");
        self.queue
            .insert((self.cluster.now + delay, self.events), event);
    }

    pub fn log(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>7} {}", self.cluster.now, text());
        }
    }

    pub fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    // ---- time -----------------------------------------------------------------------------------

    /// Handles events until `is_done` returns true or `time` has elapsed. Returns false on timeout.
    pub fn run_until(&mut self, time: Millis, is_done: impl Fn(&Self) -> bool) -> bool {
        let deadline = self.cluster.now + time;
        while !is_done(self) {
            let next = self.queue.first_entry();
            let Some(next) = next.filter(|next| next.key().0 <= deadline) else {
                self.cluster.now = deadline;
                return false;
            };
            self.cluster.now = next.key().0;
            let event = next.remove();
            self.handle(event);
        }
        true
    }

    pub fn run_for(&mut self, time: Millis) {
        self.run_until(time, |_| false);
    }

    /// Runs until the cluster has converged. Panics if that takes more than 90 simulated seconds.
    #[track_caller]
    pub fn settle(&mut self) {
        let deadline = self.cluster.now + 90_000;
        self.run_for(TICK_MS);
        while let Some(what) = self.unsettled() {
            assert!(self.cluster.now < deadline, "not settled: {what}");
            self.run_for(TICK_MS);
        }
    }

    fn handle(&mut self, event: Event<W>) {
        match event {
            Event::Arrive {
                from,
                to,
                connection,
                input,
            } => {
                let Some(machine) = self.cluster.find(to) else {
                    return;
                };
                let link = &self.cluster.links[from][machine];
                if link.connection == connection {
                    self.deliver(to, Some(input));
                } else if let Some(delay) = link.straggle_ms {
                    self.after(delay, Event::Input(to, input));
                }
            }
            Event::Input(to, input) => self.deliver(to, Some(input)),
            Event::Wake(process) => self.deliver(process, None),
            Event::Tick(process) => {
                if let Some(machine) = self.cluster.find(process) {
                    self.after(TICK_MS, Event::Tick(process));
                    self.tick(machine);
                }
            }
            Event::Drain(process, phase) => {
                if let Some(machine) = self.cluster.find(process) {
                    self.end_phase(machine, phase);
                }
            }
            Event::StepConsensus => self.step_consensus(),
            Event::Sender(index) => self.send_next(index),
            Event::RandomRequest if self.has_faults => {
                self.random_request();
                let delay = self.rng.below(self.setup.send_interval_ms / 2);
                self.after(delay, Event::RandomRequest);
            }
            Event::Fault if self.has_faults => self.inject_fault(),
            Event::FailNode(machine) if self.has_faults => self.fail_node(machine),
            Event::RandomRequest | Event::Fault | Event::FailNode(_) => {}
            Event::Start(machine) => self.start(machine),
            Event::Remount(machine) => self.remount(machine),
            Event::Reconnect(one, other) => self.reconnect(one, other),
        }
    }

    // ---- processes ------------------------------------------------------------------------------

    /// Starts a process on a machine, unless one is already running.
    pub fn start(&mut self, machine: usize) {
        let now = self.cluster.now;
        let disk = &mut self.disks[machine];
        if self.cluster.nodes[machine].is_some() {
            return;
        }
        let mut node = Node::new(machine, now);
        node.clock_ahead = self.rng.below(1000);
        let has_disk = self.setup.storage != Storage::Memory;
        if let Some(sync) = self.setup.storage.sync() {
            disk.load(&mut node, now, sync);
        }
        let directory = has_disk.then_some(disk.number.wrapping_add(machine as u64));
        let mut registration = registration(&node.id, Generation(now), directory);
        registration.inherited = std::mem::take(&mut disk.tokens);
        registration.had_replicas = node.slots.iter().any(|slot| slot.state.replica().is_some());
        if self.has_faults && self.rng.one_in(6) {
            // With a new address, the node cannot prove that its previous process has stopped.
            registration.resources.peer = now.to_string().into();
        }
        disk.tokens = registration.tokens();
        self.agreed.start(registration, Duration::ZERO);
        self.log(|| format!("n{machine} STARTS as {:?}", node.process));
        let delay = self.rng.below(TICK_MS);
        self.after(delay, Event::Tick(node.process));
        self.cluster.nodes[machine] = Some(node);
        PARTITIONS
            .all()
            .for_each(|partition| self.check_listed(partition));
    }

    /// Stops the process on a machine, unless it started in this same millisecond.
    pub fn stop(&mut self, machine: usize, stop_mode: StopMode) {
        let now = self.cluster.now;
        // Processes are identified by their start time, so a successor must start later.
        let node = self.cluster.nodes[machine].take_if(|node| node.process.started_ms < now);
        if let Some(node) = node {
            self.log(|| format!("n{machine} STOPS: {stop_mode:?}"));
            self.agreed.stop(&node.id);
            self.stop_disk(machine, &node, stop_mode);
        }
    }

    pub fn pause(&mut self, machine: usize, time: Millis) {
        self.log(|| format!("n{machine} PAUSES for {time} ms"));
        let now = self.cluster.now;
        if let Some(node) = &mut self.cluster.nodes[machine] {
            node.paused_until = now + time;
            let process = node.process;
            self.after(time, Event::Wake(process));
        }
    }

    /// Starts draining a process. If `restarts` is set and the node has a disk, it is expected
    /// back, as after SIGTERM. Otherwise it leaves the cluster permanently.
    pub fn drain(&mut self, machine: usize, restarts: bool) {
        let node = self.cluster.nodes[machine].as_mut();
        if let Some(node) = node.filter(|node| node.phase == Phase::Running) {
            let process = node.process;
            let restarts = restarts && node.journal.is_some();
            (node.phase, node.restarts) = (Phase::Draining, restarts);
            self.log(|| format!("n{machine} DRAINS, and is expected back: {restarts}"));
            self.after(1000, Event::Drain(process, Phase::Draining));
            self.after(DRAIN_MS, Event::Drain(process, Phase::Leaving));
        }
    }

    fn end_phase(&mut self, machine: usize, phase: Phase) {
        let node = self.cluster.node_mut(machine);
        if phase == Phase::Draining {
            node.phase = Phase::Leaving;
            self.agreed
                .registration_mut(&node.id)
                .expect("the node is running")
                .is_leaving = !node.restarts;
            return;
        }
        let is_member = self.agreed.map().members.contains_key(&node.id);
        self.stop(machine, StopMode::Clean);
        self.count(if is_member {
            "drains of nodes that stay members"
        } else {
            "drains"
        });
    }

    // ---- links ----------------------------------------------------------------------------------

    pub fn transmit(
        &mut self,
        from: usize,
        to: Process,
        partition: PartitionId,
        message: MessageOf<W::State>,
    ) {
        let now = self.cluster.now;
        let node = self.cluster.node(from);
        let Some(machine) = self.cluster.find(to).filter(|_| node.sees(to)) else {
            return;
        };
        let input = Input::Message(partition, node.process, message);
        let link = &mut self.cluster.links[from][machine];
        if now < link.blocked_until.max(link.muted_until) {
            return;
        }
        let is_slow = self.has_faults && self.rng.one_in(50);
        let delay = self
            .rng
            .below(if is_slow { 400 } else { self.setup.latency_ms });
        link.last_arrival = link.last_arrival.max(now + 1 + delay);
        let delay = link.last_arrival - now;
        let connection = link.connection;
        self.after(
            delay,
            Event::Arrive {
                from,
                to,
                connection,
                input,
            },
        );
    }

    /// Replaces the connection from `one` to `other`, and sometimes the reverse connection as well.
    /// Both nodes are notified.
    pub fn reconnect(&mut self, one: usize, other: usize) {
        let directions = [(one, other), (other, one)];
        for (from, to) in directions.into_iter().take(1 + self.rng.index(2)) {
            let link = &mut self.cluster.links[from][to];
            let straggles = self.has_faults && self.rng.one_in(2);
            link.straggle_ms = straggles.then(|| 1 + self.rng.below(4000));
            (link.connection, link.last_arrival) = (link.connection + 1, 0);
        }
        for (from, to) in directions {
            if let (Some(from), Some(to)) = (&self.cluster.nodes[from], &self.cluster.nodes[to]) {
                self.after(0, Event::Input(to.process, Input::Connected(from.process)));
            }
        }
    }

    // ---- the partition map ----------------------------------------------------------------------

    fn step_consensus(&mut self) {
        let now = self.cluster.now;
        let delay = 10 + self.rng.below(100);
        self.after(delay, Event::StepConsensus);
        let time = Duration::from_millis(now);
        for news in self.agreed.step(time, unix_us(now), &self.cluster) {
            match &news {
                ConsensusEvent::Elected(node) => self.log(|| format!("{node} is the COORDINATOR")),
                ConsensusEvent::Decided(_) => {}
                ConsensusEvent::Applied {
                    change,
                    before,
                    after,
                    ..
                } => {
                    if let Some(change) = &change {
                        self.log(|| format!("MAP: {change}"));
                    }
                    for partition in PARTITIONS.all() {
                        let old = before.entries.of(partition);
                        if old.version != after.entries.of(partition).version {
                            self.check_entry(partition, old, after);
                            self.check_listed(partition);
                        }
                    }
                }
                ConsensusEvent::Bootstrapped { map, is_exact } => {
                    self.log(|| format!("BOOTSTRAPPED {:?}, exact: {is_exact}", map.stamp));
                    if map.stamp.map.generation == 1 {
                        // No node remembers an earlier cluster, so the map cannot declare the loss
                        // itself.
                        self.ledgers
                            .iter_mut()
                            .for_each(|ledger| ledger.record_loss(map.stamp));
                    } else {
                        self.count(if *is_exact {
                            "exact maps"
                        } else {
                            "in-doubt maps"
                        });
                    }
                }
            }
            self.maybe_fail_after(&news);
        }
        for machine in self.cluster.running() {
            let node = self.cluster.node_mut(machine);
            let map_state = self
                .agreed
                .map_state(&node.id)
                .expect("the node is running");
            let is_same = Arc::ptr_eq(&map_state.map, &node.map_state.map)
                && map_state.voters == node.map_state.voters;
            node.map_state.lease_until = map_state.lease_until;
            if !is_same {
                node.map_state = map_state.clone();
                self.update(machine, true);
            }
        }
    }

    /// Notifies a node's partitions of changes to its map, its view or its quorum status.
    fn update(&mut self, machine: usize, has_changed: bool) {
        let now = self.cluster.now;
        let node = self.cluster.node_mut(machine);
        let mut members_changed = false;
        let settings = (node.placement.replicas, node.placement.repair_after_ms);
        if has_changed || settings != (self.setup.replicas, self.setup.repair_after_ms) {
            let placement = Placement::new(node, &self.setup);
            members_changed = placement != node.placement;
            node.placement = placement;
        }
        members_changed |= node.had_quorum != node.has_quorum(now);
        node.had_quorum = node.has_quorum(now);
        let map = Arc::clone(&node.map_state.map);
        for partition in PARTITIONS.all() {
            let old = self.cluster.node(machine).of(partition).entry();
            let entry = map.entries.of(partition);
            if members_changed || !Arc::ptr_eq(old, entry) {
                self.step(machine, partition, |state, step| state.update(step, entry));
            }
        }
    }

    pub fn submit(&mut self, machine: usize, record: Record) {
        let now = Duration::from_millis(self.cluster.now);
        let node = self.cluster.node(machine);
        self.agreed.submit(now, &node.id, record, &self.cluster);
    }

    // ---- driving a node -------------------------------------------------------------------------

    fn tick(&mut self, machine: usize) {
        if !self.cluster.is_responsive(machine) {
            return;
        }
        let old = Arc::clone(&self.cluster.node(machine).view);
        for other in self.cluster.gossip(machine) {
            self.reconnect(machine, other);
        }
        let node = self.cluster.node(machine);
        let has_changed = !Arc::ptr_eq(&old, &node.view);
        if has_changed {
            let live = node.rumors.iter().filter(|rumor| !rumor.is_down);
            let live = live.map(|rumor| rumor.machine);
            self.log(|| format!("n{machine} sees {:?}", live.collect::<Vec<_>>()));
        }
        self.update(machine, has_changed);
        for partition in PARTITIONS.all() {
            if self.cluster.node(machine).slots[partition.get()].is_active {
                self.step(machine, partition, Partition::tick);
            }
            if self.setup.has_expiry {
                self.sweep(machine, partition);
            }
        }
        let now = self.cluster.now;
        for (from, partition) in self.cluster.node_mut(machine).transfers.take_stalled(now) {
            self.step(machine, partition, |state, _| state.abort_transfer(from));
        }
        self.request_chunks(machine);
        let node = self.cluster.node(machine);
        let is_needed = |partition| node.of(partition).is_needed(&node.members(now, partition));
        if node.phase == Phase::Leaving && !PARTITIONS.all().any(is_needed) {
            self.agreed
                .registration_mut(&node.id)
                .expect("the node is running")
                .has_drained = !node.restarts;
            if self.agreed.has_left(&node.id) || node.restarts {
                self.end_phase(machine, Phase::Leaving);
            }
        }
    }

    /// Queues an input for a process, then handles everything queued unless the process is paused.
    fn deliver(&mut self, to: Process, input: Option<Input<W>>) {
        let Some(machine) = self.cluster.find(to) else {
            return;
        };
        self.cluster.node_mut(machine).inbox.extend(input);
        while self.cluster.is_responsive(machine)
            && let Some(input) = self.cluster.node_mut(machine).inbox.pop_front()
        {
            self.handle_input(machine, input);
            self.request_chunks(machine);
        }
    }

    fn handle_input(&mut self, machine: usize, input: Input<W>) {
        if !matches!(input, Input::Written) {
            self.log(|| format!("n{machine} receives {input:?}"));
        }
        let now = self.cluster.now;
        let node = self.cluster.node_mut(machine);
        match input {
            Input::Connected(peer) => {
                node.transfers.connected(peer);
                for partition in PARTITIONS.all() {
                    let slot = &self.cluster.node(machine).slots[partition.get()];
                    if slot.is_active || slot.state.is_owner() {
                        self.step(machine, partition, |state, step| {
                            state.connected(step, peer);
                        });
                    }
                }
            }
            Input::Message(partition, from, message) => {
                if message.is_fetch_response() {
                    node.transfers
                        .handle_response(now, from, partition, &message);
                    let kind = match message {
                        ReplicaMessage::Recalled(_) => RECALLED_BYTES,
                        _ => CHUNK_BYTES,
                    };
                    *self.counts.entry(kind).or_default() += message.size() as u64;
                }
                self.step(machine, partition, |state, step| {
                    state.receive(step, from, message);
                });
            }
            Input::Request(request_id, partition, request) => {
                self.serve(machine, partition, request_id, request);
            }
            Input::WantsChunk(partition, from, priority) => {
                node.transfers.want(from, partition, priority);
            }
            Input::Written => self.finish_write(machine),
        }
    }

    fn request_chunks(&mut self, machine: usize) {
        let now = self.cluster.now;
        while !self.held.chunks
            && let Some(request) = self.cluster.node_mut(machine).transfers.next_request(now)
        {
            if !self.step(machine, request.partition, |state, step| {
                state.next_chunk(step, request.from)
            }) {
                self.cluster.node_mut(machine).transfers.withdraw(request);
            }
        }
    }

    /// Runs one step of a partition's state machine, checks the invariants, and handles the
    /// outputs.
    pub fn step<R>(
        &mut self,
        machine: usize,
        partition: PartitionId,
        change: impl FnOnce(&mut PartitionOf<W>, &mut Step<'_, W::State, Waiter>) -> R,
    ) -> R {
        let now = self.cluster.now;
        let node = self.cluster.node_mut(machine);
        let moment = node.moment(now, self.setup.chunk_bytes);
        let mut step = Step::new(node.placement.members(partition, moment));
        let slot = &mut node.slots[partition.get()];
        let served = |state: &PartitionOf<W>| {
            state
                .served()
                .map(|(replica, committed)| replica.history().position(committed))
        };
        let before = served(&slot.state);
        let result = change(&mut slot.state, &mut step);
        slot.is_active = !slot.state.is_settled(&step);
        let outputs = step.out;
        if !slot
            .state
            .replica()
            .is_some_and(|replica| replica.is_complete() && Some(replica.end()) == slot.compared)
        {
            slot.compared = None;
        }
        if let Some((replica, committed)) = slot
            .state
            .served()
            .filter(|_| served(&slot.state) != before)
        {
            self.ledgers[partition.get()].commit(node.map_state.map.stamp, replica, committed);
            if before.is_none_or(|before| before.offset < committed) {
                self.check_durable(machine, partition, committed);
            }
        }
        self.check_listed(partition);
        for output in outputs {
            self.handle_output(machine, partition, output);
        }
        self.start_write(machine);
        result
    }

    fn handle_output(
        &mut self,
        machine: usize,
        partition: PartitionId,
        output: Output<W::State, Waiter>,
    ) {
        let me = self.cluster.node(machine).process;
        match output {
            Output::Send { to, message } => self.transmit(machine, to, partition, message),
            Output::Acknowledge {
                to,
                message,
                completes_backfill,
            } => {
                let level = match self.setup.storage.sync() {
                    Some(sync) if !completes_backfill => Durability::required(sync, false),
                    _ => Durability::Synced,
                };
                self.await_disk(machine, partition, DiskStep::Ack(to, message), level);
            }
            Output::AwaitDisk(position, level) => {
                self.await_disk(machine, partition, DiskStep::Own(position, level), level);
            }
            Output::Flush {
                to,
                attempt,
                offset,
            } => {
                let response = ReplicaMessage::Flushed { attempt, offset };
                self.await_disk(
                    machine,
                    partition,
                    DiskStep::Flushed(to.unwrap_or(me), response),
                    Durability::Synced,
                );
            }
            Output::Propose(change) => {
                self.log(|| format!("{partition:?} n{machine} PROPOSES {change:?}"));
                if let Some(lost) = &mut self.held.proposals {
                    return lost.push(change);
                }
                let unix_us = unix_us(self.cluster.now);
                let all = vec![change];
                self.submit(machine, Record::Entries(EntryChanges { unix_us, all }));
                self.maybe_fail_node(machine);
            }
            Output::WantsChunk(from, priority) => {
                let delay = self.rng.below(self.setup.chunk_delay_ms);
                self.after(
                    delay,
                    Event::Input(me, Input::WantsChunk(partition, from, priority)),
                );
            }
            Output::Settled {
                to,
                replicas,
                outcomes,
                ..
            } => {
                let outcome = outcomes[0];
                self.respond(machine, partition, to, Response { outcome, replicas });
            }
            Output::Serving => self.log(|| format!("{partition:?} n{machine} OPENS")),
            Output::Committed(_) | Output::Unresponsive(_) => {}
        }
    }
}
