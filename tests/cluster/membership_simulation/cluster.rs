//! A simulated cluster that runs the partition map on top of gossip.
//!
//! The map, the coordinator and the registrations are real, and [`ConsensusModel`] stands in for
//! Raft. Partition owners are modeled: they hold no data, so they fill a replica instantly, and
//! they all follow the coordinator's ring, because a ring per node would dominate the running time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringpost::id::NodeId;
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_common::rpc::encode;
use ringpost_map::{
    Entry, EntryChange, EntryChangeKind, EntryChanges, Incarnation, PartitionMap, ProposedReplica,
    Record,
};
use ringpost_partition_simulation::consensus::{
    ConsensusEvent, ConsensusModel, Environment, registration,
};

use super::process::PARTITIONS;
use super::world::{World, id_of};

/// The first this many machines are the seeds of every node.
const SEEDS: usize = 3;
/// The default `--replicas`.
const REPLICAS: usize = 2;
/// The interval between steps of the consensus model, and so the resolution of all measurements.
const STEP: Duration = Duration::from_millis(50);
/// How long the coordinator batches the owners' proposals. The server uses this interval from 50
/// nodes up.
const BATCH_TIME: Duration = Duration::from_millis(250);
/// The wall clock time at the start of the simulation. Its magnitude affects the size of records.
const BOOT_UNIX: Duration = Duration::from_hours(500_000);

/// The number and encoded size of the records that the map has applied.
#[derive(Clone, Copy, Default)]
pub struct Written {
    pub records: usize,
    pub bytes: usize,
}

/// The gossip world, as the consensus model sees it.
pub struct Nodes {
    pub world: World,
    /// The machine of each running node.
    machines: BTreeMap<NodeId, usize>,
}

impl Environment for Nodes {
    fn is_awake(&self, node: &NodeId) -> bool {
        !self.world.is_paused(self.machines[node])
    }

    /// A node can only call the peers whose addresses it has learned through gossip.
    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        self.view(from).member(to).is_some()
    }

    fn view(&self, node: &NodeId) -> Arc<View> {
        let process = self.world.process(self.machines[node]);
        Arc::clone(&process.expect("the node is running").view)
    }
}

pub struct Cluster {
    pub nodes: Nodes,
    pub written: Written,
    consensus: ConsensusModel,
    batch_at: Duration,
}

impl Cluster {
    /// Creates idle machines.
    pub fn new(machines: usize, seed: u64) -> Self {
        let mut consensus = ConsensusModel::new(seed);
        consensus.min_members = SEEDS;
        Self {
            nodes: Nodes {
                world: World::new(machines, SEEDS, seed),
                machines: BTreeMap::new(),
            },
            written: Written::default(),
            consensus,
            batch_at: Duration::ZERO,
        }
    }

    /// Starts a node with an empty data directory.
    pub fn start(&mut self, machine: usize) {
        let id = id_of(machine);
        let world = &mut self.nodes.world;
        world.start(machine, machine, Duration::ZERO);
        let process = world.process(machine).expect("the node has started");
        let registration = registration(&id, process.generation(), Some(machine as u64));
        self.consensus.start(registration, world.now);
        self.nodes.machines.insert(id, machine);
    }

    pub fn crash(&mut self, machine: usize) {
        let id = id_of(machine);
        self.nodes.world.crash(machine);
        self.consensus.stop(&id);
        self.nodes.machines.remove(&id);
    }

    /// Advances gossip, the map and the owners by one [`STEP`].
    pub fn step(&mut self) {
        let now = self.now() + STEP;
        self.nodes.world.run_until(now);
        let unix_us = u64::try_from((BOOT_UNIX + now).as_micros()).expect("a short simulation");
        for event in self.consensus.step(now, unix_us, &self.nodes) {
            if let ConsensusEvent::Applied { record, .. } = event {
                self.written.records += 1;
                self.written.bytes += encode(&record).len();
            }
        }
        if now >= self.batch_at
            && let Some(view) = self.coordinator_view()
        {
            self.batch_at = now + BATCH_TIME;
            let all: Vec<_> = self.proposals(&view).collect();
            if !all.is_empty() {
                let record = Record::Entries(EntryChanges { unix_us, all });
                self.consensus.submit(now, &view.me, record, &self.nodes);
            }
        }
    }

    pub fn now(&self) -> Duration {
        self.nodes.world.now
    }

    pub fn map(&self) -> &PartitionMap {
        self.consensus.map()
    }

    pub fn coordinator_view(&self) -> Option<Arc<View>> {
        Some(self.nodes.view(self.consensus.coordinator()?))
    }

    /// Returns the machines of the running nodes that are neither seeds nor Raft voters.
    pub fn ordinary_machines(&self) -> Vec<usize> {
        let voters: BTreeSet<&NodeId> = self.consensus.voters().collect();
        let machines = self.nodes.machines.iter();
        machines
            .filter(|(id, machine)| **machine >= SEEDS && !voters.contains(id))
            .map(|(_, machine)| *machine)
            .collect()
    }

    /// Returns the number of partitions whose owner is not a running, in-sync replica.
    pub fn unserved_partitions(&self) -> usize {
        let running = self.running_incarnations();
        let is_served = |entry: &Entry| {
            let owner = entry.owner.map(|owner| owner.incarnation);
            owner.is_some_and(|owner| running.contains(&owner) && entry.is_in_sync(owner))
        };
        self.entries().filter(|entry| !is_served(entry)).count()
    }

    /// Returns the number of partitions that have to wait, because all of their replicas are down.
    pub fn stranded_partitions(&self) -> usize {
        let running = self.running_incarnations();
        let has_replica = |entry: &Entry| {
            let mut in_sync = entry.in_sync();
            in_sync.any(|replica| running.contains(&replica.incarnation))
        };
        let stranded = self.entries();
        stranded
            .filter(|entry| entry.has_history && !has_replica(entry))
            .count()
    }

    /// Returns true if every running node has joined the map, and no owner has anything to propose.
    pub fn is_balanced(&self) -> bool {
        let has_joined = |id| {
            let map_state = self.consensus.map_state(id);
            map_state.is_some_and(|map_state| map_state.incarnation.is_some())
        };
        self.nodes.machines.keys().all(has_joined)
            && self
                .coordinator_view()
                .is_some_and(|view| self.proposals(&view).next().is_none())
    }

    /// Returns how many partitions each member of the map owns.
    pub fn partitions_per_member(&self) -> Vec<usize> {
        let members = self.map().members.values();
        let mut counts: BTreeMap<_, _> = members.map(|member| (member.incarnation, 0)).collect();
        for owner in self.entries().filter_map(|entry| entry.owner) {
            *counts.entry(owner.incarnation).or_default() += 1;
        }
        counts.into_values().collect()
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        let partitions = PARTITIONS.all();
        partitions.map(|partition| &**self.map().entries.of(partition))
    }

    fn running_incarnations(&self) -> BTreeSet<Incarnation> {
        let ids = self.nodes.machines.keys();
        let members = ids.filter_map(|id| self.map().members.get(id));
        members.map(|member| member.incarnation).collect()
    }

    /// Returns the changes by which the running owners move their partitions toward `view`'s ring.
    fn proposals(&self, view: &View) -> impl Iterator<Item = EntryChange> {
        let map = self.map();
        let running = self.running_incarnations();
        let joined: Vec<Option<Incarnation>> = view
            .members
            .iter()
            .map(|member| Some(map.members.get(&member.id)?.incarnation))
            .collect();
        let propose = move |partition: PartitionId| {
            let entry = map.entries.of(partition);
            let owner = entry.owner?.incarnation;
            if !running.contains(&owner) {
                return None;
            }
            let preference = view.preference_indexes(partition);
            let wanted = preference.filter_map(|index| joined[index]).take(REPLICAS);
            Some(entry.change(partition, next_change(entry, owner, wanted.collect())?))
        };
        PARTITIONS.all().filter_map(propose)
    }
}

/// Returns an owner's next step toward the `wanted` replicas, the first of which should take over.
fn next_change(
    entry: &Entry,
    owner: Incarnation,
    mut wanted: Vec<Incarnation>,
) -> Option<EntryChangeKind> {
    if !entry.has_history {
        return Some(EntryChangeKind::Rebuilt { is_loss: false });
    }
    let successor = *wanted.first()?;
    if successor != owner && entry.is_in_sync(successor) {
        return Some(EntryChangeKind::HandOver(successor));
    }
    if !wanted.contains(&owner) {
        wanted.push(owner);
    }
    if entry.listed.len() == wanted.len() && wanted.iter().all(|node| entry.is_in_sync(*node)) {
        return None;
    }
    let in_sync = |incarnation| ProposedReplica {
        incarnation,
        first: 0,
    };
    let replicas = wanted.into_iter().map(in_sync).collect();
    Some(EntryChangeKind::SetReplicas(replicas))
}
