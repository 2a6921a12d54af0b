//! The invariants of the copies and the map, and the state in which a history has to end.

use std::collections::BTreeSet;

use ringpost_chat::{History, PartitionLog, Process};
use ringpost_cluster::map::{Entry, PartitionMap};
use ringpost_cluster::ring::PartitionId;
use ringpost_testkit::difference::difference;

use super::ledger::Data;
use super::node::{PARTITIONS, Phase, machine_of};
use super::world::World;

/// Most committed operations that a copy at rest may keep.
const KEPT_MAX: usize = 8;

impl World {
    /// Checks the copies that the agreed map names. One on a machine without a process is checked when the next one starts.
    pub fn check_named(&mut self, partition: PartitionId) {
        let (map, ledger) = (self.agreed.map(), &self.ledgers[partition.get()]);
        if ledger.is_unknown {
            return;
        }
        let (end, nothing) = (ledger.history.end(), History::default());
        let mut histories: Vec<&History> = Vec::new();
        let mut compared = Vec::new();
        for named in &map.entries.of(partition).named {
            let machine = machine_of(&named.node);
            let is_there = map.members.get(&named.node).is_some_and(|member| {
                let mut tokens = self.disks[machine].tokens.iter();
                member.incarnation == named.incarnation
                    && tokens.any(|own| own.token == member.token)
            });
            let Some(node) = self.cluster.nodes[machine].as_ref().filter(|_| is_there) else {
                continue;
            };
            let copy = node.of(partition).copy();
            let (history, extent) = (
                copy.map_or(&nothing, PartitionLog::history),
                copy.map(|copy| &copy.extent),
            );
            assert!(
                ledger.history.is_prefix_of(history),
                "a named copy lacks committed operations: {partition:?} {named:?} {extent:?} of {:?}",
                ledger.history
            );
            assert!(
                extent.is_none_or(|extent| extent.tail <= named.first),
                "a named copy has a gap: {partition:?} {named:?} {extent:?}"
            );
            for other in &histories {
                assert!(
                    history.common(other) == history.end().min(other.end()),
                    "named copies contradict each other: {partition:?} {history:?} {other:?}"
                );
            }
            histories.push(history);
            let is_new = node.slots[partition.get()].compared != Some(end);
            if let Some(copy) =
                copy.filter(|copy| is_new && copy.is_complete() && copy.end() == end)
            {
                assert_eq!(
                    Data::of(copy),
                    ledger.data,
                    "other data: {partition:?} {named:?}"
                );
                compared.push(machine);
            }
        }
        for machine in compared {
            self.cluster.node_mut(machine).slots[partition.get()].compared = Some(end);
        }
    }

    /// Checks what a record has done to an entry.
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
                old.in_sync().all(|copy| is_gone(copy.incarnation)),
                "a loss although an in-sync copy may return: {partition:?} {old:?}"
            );
            self.ledgers[partition.get()].lose(map.stamp);
            self.count("losses");
        } else if new.epoch != old.epoch {
            assert_eq!(
                new.named, old.named,
                "an election has changed the named copies"
            );
            self.count("elections");
        } else if new.named == old.named {
            self.count("refused changes");
        } else if was_rebuilding && old.has_past {
            self.count("rebuilt without a loss");
        } else if new.temp_replicas().next().is_some() {
            self.count("entries with a stand-in");
        }
    }

    /// Returns what is not at rest yet, if there is something.
    pub fn unsettled(&self) -> Option<String> {
        let (now, map) = (self.cluster.now, self.agreed.map());
        let nodes = || self.cluster.nodes.iter().flatten();
        for node in nodes() {
            let sees_all = nodes().all(|other| node.sees(other.process))
                && node.rumours.iter().filter(|rumour| !rumour.is_down).count() == nodes().count();
            let is_informed = sees_all && node.standing.map.stamp == map.stamp;
            if !is_informed || !node.has_majority(now) || node.phase != Phase::Running {
                return Some(format!("{} is no informed member", node.id));
            }
            if node.open_requests > 0 || !node.inbox.is_empty() {
                return Some(format!("{} owes answers", node.id));
            }
        }
        if self.senders.iter().any(|sender| sender.left > 0) {
            return Some("a sender has no receipt".to_owned());
        }
        PARTITIONS.all().find_map(|partition| {
            let members = nodes().next()?.members(now, partition);
            let wanted = &members.preference[..members.replicas.min(members.preference.len())];
            let what = self.unsettled_in(partition, wanted)?;
            Some(format!(
                "{partition:?} {what}: {:?}",
                map.entries.of(partition)
            ))
        })
    }

    fn unsettled_in(&self, partition: PartitionId, wanted: &[Process]) -> Option<String> {
        for node in self.cluster.nodes.iter().flatten() {
            let (slot, id) = (&node.slots[partition.get()], &node.id);
            let is_wanted = wanted.contains(&node.process);
            let is_in_sync = node
                .placement
                .me
                .is_some_and(|me| slot.state.entry().is_in_sync(me));
            if slot.state.all_copies().count() != usize::from(is_wanted) || is_in_sync != is_wanted
            {
                return Some(format!("is not where the ring wants it, for {id}"));
            }
            if slot.state.served().is_some() != (wanted[0] == node.process) {
                return Some(format!("has the wrong owner, for {id}"));
            }
            let end = self.ledgers[partition.get()].history.end();
            let is_busy =
                |copy: &PartitionLog| copy.end() != end || copy.kept_after(0).count() > KEPT_MAX;
            if slot.is_active || slot.state.copy().is_some_and(is_busy) {
                return Some(format!("has work on {id}"));
            }
        }
        None
    }

    /// Returns true if all messages, ids and marks have expired.
    pub fn has_forgotten_all(&self) -> bool {
        let slots = self
            .cluster
            .nodes
            .iter()
            .flatten()
            .flat_map(|node| &node.slots);
        slots.flat_map(|slot| slot.state.all_copies()).all(|copy| {
            copy.streams().len() == 0 && copy.marks() == 0 && copy.first_ids(1, |_| true).is_empty()
        })
    }

    /// Checks that the copies of a settled cluster are equal, and that their end gives back all memory.
    pub fn check_end(&mut self) {
        for partition in PARTITIONS.all() {
            let nodes = self.cluster.nodes.iter().flatten();
            let copies: Vec<&PartitionLog> =
                nodes.filter_map(|node| node.of(partition).copy()).collect();
            for copy in &copies {
                assert_eq!(
                    difference(copies[0], copy),
                    None,
                    "copies differ: {partition:?}"
                );
            }
            let entry = self.agreed.map().entries.of(partition);
            let named: BTreeSet<_> = entry.named.iter().map(|copy| copy.incarnation).collect();
            assert!(
                named.len() == copies.len() && entry.former.is_empty(),
                "leftovers in {entry:?}"
            );
        }
        for machine in self.cluster.running() {
            let node = self.cluster.nodes[machine].take().expect("it runs");
            drop(node.slots);
            assert_eq!(
                node.budget.usage().total(),
                0,
                "memory is counted without a copy"
            );
        }
    }
}
