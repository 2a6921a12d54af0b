//! Drives the model of the Raft log, delivers the resulting partition map to each node, and records
//! the losses that the map declares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost::id::{NodeId, StreamKey};
use ringpost_chat::{EpochId, Offset, Replica};
use ringpost_cluster::ring::PartitionId;
use ringpost_cluster::ring::view::View;
use ringpost_map::{EntryChangeKind, Incarnation, PartitionMap, ProposedReplica, Record};
use ringpost_net::runtime::clock::Clock as _;
use ringpost_partition_simulation::consensus::{ConsensusEvent, ConsensusModel, Environment};

use super::gossip::{machine_of, node_id};
use super::ledger::Target;
use super::node::{Machine, Process};
use super::scenario::{MS, Scenario};
use super::world::{Event, Pid, World};

/// An unclean recovery: the map's decision to resume a partition from whatever data survived.
#[derive(Debug, Clone, Copy)]
pub struct Loss {
    /// The first epoch after the loss.
    pub epoch: EpochId,
    pub decided_at: u64,
}

/// The modeled Raft log, plus the parts of its history that the checks need.
///
/// The log runs on wall-clock time, because the zero point of a node's clock precedes the start of
/// the simulation.
pub struct Consensus {
    pub log: ConsensusModel,
    losses: BTreeMap<PartitionId, Vec<Loss>>,
    /// Whether a generation was bootstrapped from an in-doubt map, which marks every partition as
    /// lost.
    was_in_doubt: bool,
    /// The replica sets that owners have proposed, by partition and entry version.
    proposed: BTreeMap<(PartitionId, u64), Vec<ProposedReplica>>,
    /// The last time that any node's map had fewer than three members that were not leaving, or
    /// `u64::MAX` while that is still the case.
    pub small_until: u64,
    /// If set, the coordinator crashes at its next decision and restarts after this delay.
    pub crash_at_decision: Option<u64>,
}

impl Consensus {
    pub fn new(scenario: &Scenario, seed: u64) -> Self {
        let mut log = ConsensusModel::new(seed);
        log.min_members = scenario.nodes;
        log.max_absence = scenario.max_absence.map(Duration::from_micros);
        log.is_unreliable = scenario.has_unreliable_log;
        Self {
            log,
            losses: BTreeMap::new(),
            was_in_doubt: false,
            proposed: BTreeMap::new(),
            small_until: 0,
            crash_at_decision: None,
        }
    }
}

/// The view of the world that the log model needs.
struct Cluster<'a> {
    machines: &'a [Machine],
    blocked: &'a BTreeSet<(usize, usize)>,
}

impl Cluster<'_> {
    fn process(&self, node: &NodeId) -> &Process {
        let process = self.machines[machine_of(node)].process.as_ref();
        process.expect("the log only queries running nodes")
    }
}

impl Environment for Cluster<'_> {
    fn is_awake(&self, node: &NodeId) -> bool {
        !self.process(node).paused
    }

    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        !self.blocked.contains(&(machine_of(from), machine_of(to)))
    }

    fn view(&self, node: &NodeId) -> Arc<View> {
        Arc::clone(&self.process(node).router.topology().view)
    }
}

impl World {
    /// Advances the log model, delivers its results to the nodes, and schedules the next step.
    pub fn step_consensus(&mut self) {
        let cluster = Cluster {
            machines: &self.machines,
            blocked: &self.blocked,
        };
        let now = Duration::from_micros(self.clock.unix_us());
        for event in self.consensus.log.step(now, self.clock.unix_us(), &cluster) {
            self.handle_consensus_event(event);
        }
        for pid in self.pids() {
            self.apply_map_state(pid);
        }
        let is_small = self.processes().any(|process| {
            let members = process.map_state.map.members.values();
            process.map_state.incarnation.is_some()
                && members.filter(|member| !member.is_leaving).count() < 3
        });
        let small_until = &mut self.consensus.small_until;
        *small_until = if is_small {
            u64::MAX
        } else {
            (*small_until).min(self.now)
        };
        let after = self.rng.random_range(10 * MS..50 * MS);
        self.after(after, Event::StepConsensus);
    }

    fn apply_map_state(&mut self, pid: Pid) {
        let map_state = self.consensus.log.map_state(&node_id(pid.machine));
        let (Some(map_state), Some(process)) = (map_state, &mut self.machines[pid.machine].process)
        else {
            return;
        };
        if process.paused || process.map_state == *map_state {
            return;
        }
        if process.map_state.map.stamp != map_state.map.stamp {
            let index = map_state.map.stamp.index;
            self.trace.log(format_args!("{pid:?} applies map {index}"));
        }
        process.map_state = map_state.clone();
        process.router.apply_map_state(map_state.clone());
        self.touch(pid);
    }

    fn handle_consensus_event(&mut self, event: ConsensusEvent) {
        match event {
            ConsensusEvent::Elected(node) => {
                self.trace.log(format_args!("== {node} is the coordinator"));
            }
            ConsensusEvent::Decided(_) => {
                if let Some(restart) = self.consensus.crash_at_decision.take() {
                    self.crash_coordinator(restart);
                }
            }
            ConsensusEvent::Bootstrapped { map, is_exact } => {
                self.trace.log(format_args!(
                    "== {:?} is bootstrapped, exact: {is_exact}",
                    map.stamp
                ));
                self.consensus.was_in_doubt |= !is_exact && map.stamp.map.generation > 1;
            }
            ConsensusEvent::Applied {
                record,
                change,
                before,
                after,
            } => {
                if let Some(change) = change {
                    let index = after.stamp.index;
                    self.trace
                        .log(format_args!("== map {index}: {change}: {record:?}"));
                    self.record_losses(&before, &after);
                }
            }
        }
    }

    fn record_losses(&mut self, before: &PartitionMap, after: &PartitionMap) {
        for id in self.rings.partitions.all() {
            let old = before.entries.of(id);
            let new = after.entries.of(id);
            let Some(epoch) = new.loss.filter(|_| new.loss != old.loss) else {
                continue;
            };
            let decided_at = self.now;
            let losses = self.consensus.losses.entry(id).or_default();
            losses.push(Loss { epoch, decided_at });
            if self.scenario.lossless && !self.consensus.was_in_doubt {
                self.ledger
                    .fail(format!("unnecessary loss of {id:?}: {old:?}"));
            }
        }
    }

    /// Submits the pending proposals of a node's partitions.
    pub fn submit_proposals(&mut self, pid: Pid) {
        let process = self.process(pid);
        let Some(record) = process.and_then(|process| process.router.cluster.take_proposals())
        else {
            return;
        };
        if let Record::Entries(changes) = &record {
            for change in &changes.all {
                if let EntryChangeKind::SetReplicas(copies) = &change.kind {
                    let key = (change.partition, change.version);
                    self.consensus.proposed.insert(key, copies.clone());
                }
            }
        }
        let cluster = Cluster {
            machines: &self.machines,
            blocked: &self.blocked,
        };
        let now = Duration::from_micros(self.clock.unix_us());
        self.consensus
            .log
            .submit(now, &node_id(pid.machine), record, &cluster);
    }

    /// Returns the losses of a stream's partition, oldest first.
    pub fn losses(&self, stream: Target) -> &[Loss] {
        let losses = self
            .consensus
            .losses
            .get(&self.rings.partition(&stream.key()));
        losses.map_or(&[], Vec::as_slice)
    }

    /// Returns whether a loss of the stream's partition was declared at or after `since`.
    pub fn is_lost_since(&self, stream: Target, since: u64) -> bool {
        self.lost_at(stream) >= Some(since)
    }

    /// Returns when the last loss that may affect a stream was declared.
    pub fn lost_at(&self, stream: Target) -> Option<u64> {
        let last = self.losses(stream).last().map(|loss| loss.decided_at);
        last.max(self.conversation_loss(stream))
    }

    /// Returns the last accepted loss of archived data, if the stream is a conversation. No other
    /// stream is ever loaded from the archive.
    pub fn conversation_loss(&self, stream: Target) -> Option<u64> {
        let is_conversation = self.scenario.conversations > 0 && matches!(stream, Target::Room(_));
        self.archive_loss(stream).filter(|_| is_conversation)
    }

    /// Returns the number of losses that a stream had suffered by `epoch`. Epochs with the same
    /// count share one history.
    pub fn losses_until(&self, stream: Target, epoch: EpochId) -> usize {
        self.losses(stream)
            .partition_point(|loss| loss.epoch <= epoch)
    }

    /// Calls `inspect` with the owner of a stream's partition, its replica and its committed
    /// offset.
    ///
    /// Returns `None` if the owner listed in the map has not opened the partition.
    pub fn served<R>(
        &self,
        stream: &StreamKey,
        inspect: impl FnOnce(&Process, &Replica, Offset) -> R,
    ) -> Option<R> {
        self.served_partition(self.rings.partition(stream), inspect)
    }

    fn served_partition<R>(
        &self,
        id: PartitionId,
        inspect: impl FnOnce(&Process, &Replica, Offset) -> R,
    ) -> Option<R> {
        let entry = self.consensus.log.map().entries.of(id);
        let incarnation = entry.owner?.incarnation;
        let owner = self
            .processes()
            .find(|process| process.map_state.incarnation == Some(incarnation))?;
        owner.router.inspect_partition(id, |partition| {
            let (replica, committed) = partition.served()?;
            (partition.entry().epoch == entry.epoch).then(|| inspect(owner, replica, committed))
        })
    }

    /// Returns whether there is a coordinator, every partition is open, and no node is draining.
    pub fn has_recovered(&self) -> bool {
        let mut partitions = self.rings.partitions.all();
        self.consensus.log.coordinator().is_some()
            && partitions.all(|id| self.served_partition(id, |_, _, _| ()).is_some())
            && self.processes().all(|process| !process.me().draining)
    }

    /// Returns the nodes with a missing data directory that an unavailable partition refers to.
    pub fn awaited_nodes(&self) -> Vec<&NodeId> {
        let map = self.consensus.log.map();
        let is_awaited = |directory| {
            self.rings.partitions.all().any(|id| {
                map.entries.of(id).refers_to(directory)
                    && self.served_partition(id, |_, _, _| ()).is_none()
            })
        };
        map.missing
            .iter()
            .filter(|(_, member)| is_awaited(member.directory))
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns whether the cluster would survive a crash of the nodes in `hit`.
    ///
    /// The remaining nodes must form a quorum. If the crash `loses_data`, they must also hold an
    /// in-sync replica of every partition, both now and after any pending proposal is applied.
    pub fn survives_without(&self, hit: &[Pid], loses_data: bool) -> bool {
        let log = &self.consensus.log;
        let others = self
            .processes()
            .filter(|process| !hit.contains(&process.pid));
        let others: BTreeMap<usize, Incarnation> = others
            .filter_map(|process| Some((process.pid.machine, process.map_state.incarnation?)))
            .collect();
        let votes = log
            .voters()
            .filter(|voter| others.contains_key(&machine_of(voter)));
        let stays = |incarnation: Incarnation| others.values().any(|other| *other == incarnation);
        let keeps_replica = |id: PartitionId| {
            let entry = log.map().entries.of(id);
            let proposed = self.consensus.proposed.get(&(id, entry.version));
            let survives =
                |replica: &ProposedReplica| replica.first == 0 && stays(replica.incarnation);
            entry.in_sync().any(|replica| stays(replica.incarnation))
                && proposed.is_none_or(|copies| copies.iter().any(survives))
        };
        2 * votes.count() > log.voters().count()
            && (!loses_data || self.rings.partitions.all().all(keeps_replica))
    }
}
