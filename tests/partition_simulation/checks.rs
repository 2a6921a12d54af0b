//! Checks during the simulation and at its end.

use std::collections::{BTreeSet, HashSet};

use ringpost::partition::Partition;
use ringpost::store::{PartitionLog, Process as Id};

use super::clients::{MessageId, Sent, messages_in};
use super::difference::difference;
use super::world::{Micros, PARTITIONS, Process, Sync, World};

/// Returns true if a message may be lost because nodes have died before they wrote it to their disks.
pub fn is_unwritten(sync: Option<Sync>, deaths: &[Micros], sent: &Sent) -> bool {
    matches!(sync, Some(Sync::Within(time))
        if deaths.iter().any(|death| (sent.at..=sent.at + time).contains(death)))
}

impl World {
    pub fn bury(&mut self, process: Process) {
        self.buried.push(process);
        let most = if self.sync.is_some() { 20 } else { 3 };
        if self.buried.len() > most {
            self.buried.remove(0);
        }
    }

    /// Returns the nodes that have a message or have dropped it, including the last dead nodes.
    pub fn holders(&self, partition: usize, id: MessageId) -> impl Iterator<Item = Id> {
        let key = id.key(&self.clients[id.client].stream);
        let processes = self.processes.values().chain(&self.buried);
        let holds = move |process: &&Process| {
            let mut copies = process.partitions[partition].all_copies();
            copies.any(|copy| copy.accepted(&key).is_some())
        };
        processes.filter(holds).map(|process| process.id)
    }

    pub fn check_receipt(&mut self, node: Id, partition: usize, id: MessageId, copies: usize) {
        let holders: Vec<Id> = self.holders(partition, id).collect();
        self.log(|| format!("p{partition} {node:?} accepts {id:?} with {copies} copies"));
        if copies < self.min_copies {
            self.fail(format!("too few copies: {id:?} {copies}"));
        }
        // A newer owner may have removed a copy after its node acknowledged the message to the old owner.
        let ballot = |process: &Process| {
            process.partitions[partition]
                .config()
                .map(|config| config.ballot)
        };
        let newest = self.processes.values().map(ballot).max().flatten();
        // If a message was dropped before its receipt, new replicas may lack even its id.
        let is_gone = self.dropped.contains(&id);
        if !is_gone && holders.len() < copies && newest <= ballot(&self.processes[&node.id]) {
            self.fail(format!(
                "receipt names too many copies: {id:?} {copies}, held by {holders:?}"
            ));
        }
        let at = self.now;
        let sent = Sent {
            is_gone,
            copies,
            at,
        };
        let sent = self.accepted.entry(id).or_insert(sent);
        sent.copies = sent.copies.max(copies);
        self.count(if copies > 1 {
            "accepted with copies"
        } else {
            "accepted alone"
        });
    }

    /// Returns the messages that are in any copy.
    fn held(&self) -> HashSet<MessageId> {
        let processes = self.processes.values();
        let partitions = processes.flat_map(|process| &process.partitions);
        let copies = partitions.flat_map(Partition::all_copies);
        let messages =
            copies.flat_map(|copy| copy.streams().flat_map(|(key, _)| messages_in(copy, key)));
        messages.collect()
    }

    /// Checks that every accepted message is in some copy.
    pub fn check_stored(&mut self) {
        let has_disks = self.sync.is_some();
        if has_disks && self.processes.len() < self.nodes {
            // The missing nodes will return with the messages on their disks.
            return;
        }
        let held = self.held();
        let mut lost = None;
        for (id, sent) in &mut self.accepted {
            if !sent.is_gone && !held.contains(id) {
                sent.is_gone = true;
                let is_unwritten = is_unwritten(self.sync, &self.deaths, sent);
                if (sent.copies > 1 || has_disks) && !is_unwritten {
                    lost = Some(format!("lost: {id:?}"));
                }
            }
        }
        if let Some(lost) = lost {
            self.fail(lost);
        }
    }

    pub fn check(&mut self) {
        if self.now % 2_000_000 < 100_000 {
            self.check_stored();
        }
        let living = self.live_ids();
        let is_noticed = |process: &Process| {
            let live: BTreeSet<Id> = process.view.live.iter().copied().collect();
            live == living
        };
        let mut is_restored = living.len() > 1 && self.processes.values().all(is_noticed);
        for partition in 0..PARTITIONS {
            let owners = self
                .processes
                .values()
                .filter(|process| process.partitions[partition].is_owner());
            let owners: Vec<&Process> = owners.collect();
            is_restored &= owners.len() == 1 && self.has_all_copies(owners[0], partition);
            let mut rivals = Vec::new();
            for (index, a) in owners.iter().enumerate() {
                for b in owners[index + 1..]
                    .iter()
                    .filter(|b| self.reach_each_other(a, b))
                {
                    rivals.push((partition, a.id, b.id));
                }
            }
            if owners.is_empty() {
                self.unserved[partition] += 100;
                let longest = self
                    .counts
                    .entry("longest time without an owner, ms")
                    .or_default();
                *longest = self.unserved[partition].max(*longest);
            } else {
                self.unserved[partition] = 0;
            }
            self.rivals
                .retain(|rival, _| rival.0 != partition || rivals.contains(rival));
            for rival in rivals {
                let since = *self.rivals.entry(rival).or_insert(self.now);
                if self.now > since + 1_000_000 {
                    self.fail(format!("two owners: {rival:?} since {since}"));
                }
            }
        }
        self.is_restored |= is_restored;
    }

    fn reach_each_other(&self, a: &Process, b: &Process) -> bool {
        let is_blocked = |from: Id, to: Id| {
            self.links
                .get(&(from.id, to.id))
                .is_some_and(|link| link.is_blocked || self.now < link.opens_at)
        };
        !is_blocked(a.id, b.id)
            && !is_blocked(b.id, a.id)
            && a.view.live.contains(&b.id)
            && b.view.live.contains(&a.id)
            && a.is_responsive(self.now)
            && b.is_responsive(self.now)
    }

    /// Returns whether one more death would lose nothing of this partition.
    fn has_all_copies(&self, owner: &Process, partition: usize) -> bool {
        let machine = &owner.partitions[partition];
        let (Some(config), Some((copy, _))) = (machine.config(), machine.served()) else {
            return false;
        };
        let live = self.live_ids();
        let complete = config
            .replicas
            .iter()
            .filter(|r| r.is_complete && live.contains(&r.node));
        let known: Vec<_> = copy.known().cloned().collect();
        let mut others = self
            .processes
            .values()
            .flat_map(|process| process.partitions[partition].all_copies());
        complete.count() + 1 >= self.replicas.min(live.len())
            && others.all(|other| other.known().all(|branch| branch.is_covered_by(&known)))
    }

    pub fn check_end(&mut self) {
        for partition in 0..PARTITIONS {
            let processes = self.processes.values();
            let holders = processes
                .filter_map(|process| Some((process.id, process.partitions[partition].copy()?)));
            let holders: Vec<(Id, &PartitionLog)> = holders.collect();
            let owners = self
                .processes
                .values()
                .filter(|process| process.partitions[partition].is_owner());
            let owners: Vec<Id> = owners.map(|process| process.id).collect();
            let view = &self.processes.values().next().expect("a node runs").view;
            let preference = &view.preference[partition];
            let wanted: BTreeSet<Id> = preference.iter().take(view.replicas).copied().collect();
            let nodes: BTreeSet<Id> = holders.iter().map(|(node, _)| *node).collect();
            if owners != preference[..1] {
                let text = format!(
                    "wrong owner at the end: p{partition} {owners:?}, wanted {preference:?}"
                );
                return self.fail(text);
            }
            if nodes != wanted {
                let text =
                    format!("wrong copies at the end: p{partition} {nodes:?}, wanted {wanted:?}");
                return self.fail(text);
            }
            for (node, copy) in &holders {
                if let Some(what) = difference(holders[0].1, copy) {
                    let text = format!(
                        "copies differ at the end: p{partition} {:?} {node:?} {what}",
                        holders[0].0
                    );
                    return self.fail(text);
                }
            }
        }
        let held = self.held();
        for index in 0..self.readers.len() {
            self.read(index);
            let (reader, clients) = (&self.readers[index], &self.clients);
            let mine = self.accepted.iter().filter(|(id, _)| {
                let client = &clients[id.client];
                client.partition == reader.partition && client.stream == reader.stream
            });
            // `check_stored` does not check while a node is away, and a drained node does not return.
            let mut missed = mine.filter(|(id, sent)| {
                let is_unwritten = is_unwritten(self.sync, &self.deaths, sent);
                let may_be_lost = sent.is_gone || is_unwritten && !held.contains(id);
                !may_be_lost && !reader.received.contains(id)
            });
            if let Some((id, _)) = missed.next() {
                let text = format!("never received: p{} {id:?}", reader.partition);
                return self.fail(text);
            }
        }
    }
}
