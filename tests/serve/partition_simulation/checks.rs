//! Invariants over the replicas and the partition map, and the state that every run must end in.

use std::collections::BTreeSet;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::{Entry, PartitionMap};
use ringpost_replication::{History, Process, Replica};

use crate::node::{PARTITIONS, Phase, machine_of};
use crate::workload::{Model, ReplicaOf, Workload};
use crate::world::World;

/// Maximum number of committed operations that an idle replica may retain.
const KEPT_MAX: usize = 8;

impl<W: Workload> World<W> {
    /// Checks every replica listed in the committed map against the ledger and against the others.
    ///
    /// A replica on a stopped machine is skipped, and is checked when its node restarts.
    pub fn check_listed(&mut self, partition: PartitionId) {
        let map = self.agreed.map();
        let ledger = &self.ledgers[partition.get()];
        if ledger.is_recovering {
            return;
        }
        let end = ledger.history.end();
        let empty = History::default();
        let mut histories: Vec<&History> = Vec::new();
        let mut compared = Vec::new();
        for listed in &map.entries.of(partition).listed {
            let machine = machine_of(&listed.node);
            let is_current = map.members.get(&listed.node).is_some_and(|member| {
                let mut tokens = self.disks[machine].tokens.iter();
                member.incarnation == listed.incarnation
                    && tokens.any(|own| own.token == member.token)
            });
            let Some(node) = self.cluster.nodes[machine].as_ref().filter(|_| is_current) else {
                continue;
            };
            let state = node.of(partition);
            // Once the map has recorded a rebuild, the only listed node resumes from the better of
            // its replicas, even if it has not seen that record yet.
            let is_alone = map.entries.of(partition).listed.len() == 1;
            let replica = match state.replica() {
                Some(current) if is_alone && !current.is_complete() => state
                    .all_replicas()
                    .max_by_key(|replica| replica.extent().rank()),
                current => current,
            };
            let history = replica.map_or(&empty, Replica::history);
            let extent = replica.map(Replica::extent);
            assert!(
                ledger.history.is_prefix_of(history),
                "a listed replica is missing committed operations: {partition:?} {listed:?} {extent:?} of {:?}",
                ledger.history
            );
            assert!(
                extent.is_none_or(|extent| extent.tail <= listed.first),
                "a listed replica has a gap: {partition:?} {listed:?} {extent:?}"
            );
            for other in &histories {
                assert!(
                    history.common(other) == history.end().min(other.end()),
                    "listed replicas conflict: {partition:?} {history:?} {other:?}"
                );
            }
            histories.push(history);
            let is_new = node.slots[partition.get()].compared != Some(end);
            if let Some(replica) =
                replica.filter(|replica| is_new && replica.is_complete() && replica.end() == end)
            {
                assert_eq!(
                    W::Model::of(replica).data(),
                    ledger.model.data(),
                    "replica differs from the ledger: {partition:?} {listed:?}"
                );
                compared.push(machine);
            }
        }
        for machine in compared {
            self.cluster.node_mut(machine).slots[partition.get()].compared = Some(end);
        }
    }

    /// Checks that a map record changed a partition's entry in a legal way, and counts the change.
    pub fn check_entry(&mut self, partition: PartitionId, old: &Entry, map: &PartitionMap) {
        let new = map.entries.of(partition);
        self.log(|| format!("{partition:?} ENTRY {new:?}"));
        let missing = || map.missing.iter().map(|(_, member)| member);
        let is_gone = |incarnation| {
            map.members
                .values()
                .chain(missing())
                .all(|member| member.incarnation != incarnation)
        };
        let was_rebuilding = old
            .owner
            .is_some_and(|owner| !old.is_in_sync(owner.incarnation));
        if new.loss != old.loss {
            assert!(
                old.in_sync().all(|replica| is_gone(replica.incarnation)),
                "loss declared while an in-sync replica may return: {partition:?} {old:?}"
            );
            self.ledgers[partition.get()].record_loss(map.stamp);
            self.count("losses");
        } else if new.epoch != old.epoch {
            assert_eq!(
                new.listed, old.listed,
                "an election changed the listed replicas"
            );
            self.count("elections");
        } else if new.listed == old.listed {
            self.count("rejected proposals");
        } else if was_rebuilding && old.has_history {
            self.count("rebuilt without a loss");
        } else if new.temp_replicas().next().is_some() {
            self.count("entries with a temporary replica");
        }
    }

    /// Describes the first thing that has not converged yet, or returns `None` if everything has.
    pub fn unsettled(&self) -> Option<String> {
        let now = self.cluster.now;
        let map = self.agreed.map();
        let nodes = || self.cluster.nodes.iter().flatten();
        for node in nodes() {
            let sees_all = nodes().all(|other| node.sees(other.process))
                && node.rumors.iter().filter(|rumor| !rumor.is_down).count() == nodes().count();
            let is_up_to_date = sees_all && node.map_state.map.stamp == map.stamp;
            if !is_up_to_date || !node.has_quorum(now) || node.phase != Phase::Running {
                return Some(format!("{} is not an up-to-date member", node.id));
            }
            if node.open_requests > 0 || !node.inbox.is_empty() {
                return Some(format!("{} has pending requests", node.id));
            }
        }
        if self.senders.iter().any(|sender| sender.remaining > 0) {
            return Some("a sender is waiting for a receipt".to_owned());
        }
        PARTITIONS.all().find_map(|partition| {
            let members = nodes().next()?.members(now, partition);
            let desired = &members.preference[..members.replicas.min(members.preference.len())];
            let what = self.unsettled_in(partition, desired)?;
            Some(format!(
                "{partition:?} {what}: {:?}",
                map.entries.of(partition)
            ))
        })
    }

    fn unsettled_in(&self, partition: PartitionId, desired: &[Process]) -> Option<String> {
        for node in self.cluster.nodes.iter().flatten() {
            let slot = &node.slots[partition.get()];
            let id = &node.id;
            let is_desired = desired.contains(&node.process);
            let is_in_sync = node
                .placement
                .me
                .is_some_and(|me| slot.state.entry().is_in_sync(me));
            if slot.state.all_replicas().count() != usize::from(is_desired)
                || is_in_sync != is_desired
            {
                return Some(format!("does not match the ring on {id}"));
            }
            if slot.state.served().is_some() != (desired[0] == node.process) {
                return Some(format!("has the wrong owner according to {id}"));
            }
            let end = self.ledgers[partition.get()].history.end();
            let is_busy = |replica: &ReplicaOf<W>| {
                replica.end() != end || replica.retained_after(0).count() > KEPT_MAX
            };
            if slot.is_active || slot.state.replica().is_some_and(is_busy) {
                return Some(format!("is still busy on {id}"));
            }
        }
        None
    }

    /// Returns whether all data, deduplication IDs and tombstones have expired.
    pub fn has_all_expired(&self) -> bool {
        let slots = self
            .cluster
            .nodes
            .iter()
            .flatten()
            .flat_map(|node| &node.slots);
        slots
            .flat_map(|slot| slot.state.all_replicas())
            .all(W::has_all_expired)
    }

    /// Checks that the replicas of a settled cluster are identical, then drops them and checks that
    /// all of their memory is released.
    pub fn check_end(&mut self) {
        for partition in PARTITIONS.all() {
            let nodes = self.cluster.nodes.iter().flatten();
            let replicas: Vec<&ReplicaOf<W>> = nodes
                .filter_map(|node| node.of(partition).replica())
                .collect();
            for replica in &replicas {
                assert_eq!(
                    replicas[0].extent(),
                    replica.extent(),
                    "replicas differ: {partition:?}"
                );
                assert_eq!(
                    W::difference(replicas[0], replica),
                    None,
                    "replicas differ: {partition:?}"
                );
            }
            let entry = self.agreed.map().entries.of(partition);
            let listed: BTreeSet<_> = entry
                .listed
                .iter()
                .map(|replica| replica.incarnation)
                .collect();
            assert!(
                listed.len() == replicas.len() && entry.former.is_empty(),
                "leftovers in {entry:?}"
            );
        }
        for machine in self.cluster.running() {
            let node = self.cluster.nodes[machine]
                .take()
                .expect("the node is running");
            drop(node.slots);
            assert_eq!(
                W::used_bytes(&node.environment),
                0,
                "memory is still accounted for after dropping all replicas"
            );
        }
    }
}
