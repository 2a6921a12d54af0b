//! Checks during the simulation and at its end.

use std::collections::{BTreeSet, HashSet};

use ringpost::partition::Partition;
use ringpost::store::{KeyedEntry, PartitionLog, Process as Id};

use super::clients::{MessageId, Sent, messages_in};
use super::difference::difference;
use super::world::{PARTITIONS, Process, World};

/// Returns the messages and keyed entries of a copy.
fn data_of(copy: &PartitionLog) -> (BTreeSet<MessageId>, Vec<KeyedEntry>) {
    let messages = MessageId::all_in([copy].into_iter());
    (messages.collect(), copy.keyed_entries(None).collect())
}

impl World {
    pub fn bury(&mut self, process: Process) {
        self.buried.push(process);
        let most = if self.sync.is_some() { 20 } else { 3 };
        if self.buried.len() > most {
            self.buried.remove(0);
        }
    }

    /// Returns whether a process has a message, or has dropped it and still knows its id.
    pub fn has(&self, process: &Process, partition: usize, id: MessageId) -> bool {
        let stream = &self.clients[id.client].stream;
        let key = id.key(stream);
        let mut copies = process.partitions[partition].all_copies();
        copies.any(|copy| {
            copy.accepted(&key).is_some() || messages_in(copy, stream).any(|it| it == id)
        })
    }

    /// Returns whether there is a newer owner, which may have removed a copy after its node answered this one.
    pub fn is_superseded(&self, node: Id, partition: usize) -> bool {
        let ballot = |process: &Process| {
            process.partitions[partition]
                .config()
                .map(|config| config.ballot)
        };
        self.processes.values().map(ballot).max().flatten() > ballot(&self.processes[&node.id])
    }

    pub fn check_receipt(&mut self, node: Id, partition: usize, id: MessageId, copies: usize) {
        // A node may have died since it acknowledged the message.
        let holders = self.processes.values().chain(&self.buried);
        let holders = holders.filter(|process| self.has(process, partition, id));
        let holders: Vec<Id> = holders.map(|process| process.id).collect();
        self.log(|| format!("p{partition} {node:?} accepts {id:?} with {copies} copies"));
        if copies < self.min_copies {
            self.fail(format!("too few copies: {id:?} {copies}"));
        }
        // If a message was dropped before its receipt, new replicas may lack even its id.
        let is_gone = self.dropped.contains(&id);
        if !is_gone && holders.len() < copies && !self.is_superseded(node, partition) {
            self.fail(format!(
                "receipt names too many copies: {id:?} {copies}, held by {holders:?}"
            ));
        }
        let at = self.now;
        let sent = Sent {
            is_gone,
            is_stranded: false,
            copies,
            at,
            accepted_at: at,
        };
        if !self.accepted.contains_key(&id) {
            self.readers[self.clients[id.client].reader].expect(id);
        }
        let sent = self.accepted.entry(id).or_insert(sent);
        sent.copies = sent.copies.max(copies);
        self.count(if copies > 1 {
            "accepted with copies"
        } else {
            "accepted alone"
        });
    }

    /// Returns the messages that are in any copy, in memory or on the disk of a node that does not run.
    pub fn held(&self) -> HashSet<MessageId> {
        let processes = self.processes.values();
        let partitions = processes.flat_map(|process| &process.partitions);
        let on_disks = (0..PARTITIONS).flat_map(|partition| self.shelved(partition));
        MessageId::all_in(partitions.flat_map(Partition::all_copies).chain(on_disks)).collect()
    }

    /// Checks that every accepted message is in some copy.
    pub fn check_stored(&mut self) {
        self.check_writes_stored(false);
        let held = self.held();
        let lost = self
            .accepted
            .iter()
            .filter(|(id, sent)| !sent.is_gone && !held.contains(id));
        let lost: Vec<_> = lost
            .map(|(id, sent)| (*id, self.why_lost(*id, sent)))
            .collect();
        for (id, excuse) in lost {
            let Some(excuse) = excuse else {
                return self.fail(format!("lost: {id:?}"));
            };
            self.excuse(excuse, true);
            self.accepted
                .entry(id)
                .and_modify(|sent| sent.is_gone = true);
        }
    }

    pub fn check(&mut self) {
        if self.now % 2_000_000 < 100_000 {
            self.check_stored();
        }
        if self.now % 500_000 < 100_000 {
            self.check_replicas_agree();
        }
        let living = self.live_ids();
        let is_noticed = |process: &Process| {
            let live: BTreeSet<Id> = process.view.live.iter().copied().collect();
            live == living
        };
        let mut is_restored = living.len() > 1 && self.processes.values().all(is_noticed);
        for partition in 0..PARTITIONS {
            self.look_for_division(partition);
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
        if is_restored {
            self.spoilt
                .retain(|node| !self.processes.contains_key(node));
        }
    }

    /// Checks that a complete replica which has all operations of its owner also has the same data. At the end alone that
    /// would show little, because later operations hide a difference.
    fn check_replicas_agree(&mut self) {
        let mut wrong = None;
        for partition in 0..PARTITIONS {
            let machines = || {
                self.processes
                    .values()
                    .map(|it| (it.id, &it.partitions[partition]))
            };
            let owners = machines().filter(|(_, machine)| machine.is_owner());
            for (owner, own) in owners.filter_map(|(id, it)| Some((id, it.copy()?))) {
                let others = machines().filter(|(node, _)| *node != owner);
                let others = others.filter_map(|(node, it)| Some((node, it.copy()?)));
                for (node, copy) in others.filter(|(_, it)| it.branch == own.branch) {
                    if data_of(copy) != data_of(own) {
                        wrong = Some(format!(
                            "a replica differs from its owner: p{partition} {node:?} {:?} {:?}",
                            data_of(copy),
                            data_of(own)
                        ));
                    }
                }
            }
        }
        if let Some(wrong) = wrong {
            self.fail(wrong);
        }
    }

    /// Returns whether two processes see each other and can exchange messages.
    pub fn reach_each_other(&self, a: &Process, b: &Process) -> bool {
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
        self.check_stored();
        for partition in 0..PARTITIONS {
            let owner = self
                .processes
                .values()
                .next()
                .expect("a node runs")
                .view
                .preference[partition][0];
            self.look_for_division(partition);
            if self.divisions[partition].is_open {
                return self.fail(format!("divided at the end: p{partition}"));
            }
            let copies = self
                .processes
                .values()
                .flat_map(|it| it.partitions[partition].all_copies());
            let ids: Vec<MessageId> = MessageId::all_in(copies).collect();
            self.check_not_removed(owner, partition, &ids);
            self.check_keyed(owner, partition);
        }
        if self.plan.is_long {
            self.check_nothing_is_left();
        }
        for index in 0..self.readers.len() {
            self.read(index);
            let reader = &self.readers[index];
            if let Some(id) = reader.expected.keys().find(|id| !self.accepted[id].is_gone) {
                let text = format!("never received: p{} {id:?}", reader.partition);
                return self.fail(text);
            }
        }
    }
}
