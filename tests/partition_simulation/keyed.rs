//! Removals and keyed entries: backends that write them, and a model of what must be left.
//!
//! The model knows only the true time of each write and what its owner had seen. It does not compare versions to decide
//! which write is the later one.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost::id::StreamKey;
use ringpost::partition::Partition;
use ringpost::store::{Branch, Key, PartitionLog, Position, Process as Id, Value, Versioned};

use super::clients::{Asker, MessageId, stream, user_id};
use super::disks::partition_id;
use super::excuses::Excuse;
use super::world::{Event, Item, Micros, PARTITIONS, STREAMS, World};

/// An entry with its place.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub partition: usize,
    pub stream: StreamKey,
    pub key: Key,
}

/// A change of a keyed entry that an owner has made. A removal of messages is one, too.
#[derive(Debug)]
pub struct Write {
    place: Place,
    /// The value that was written, with the version that the owner gave it.
    state: Versioned,
    at: Micros,
    /// Its operation.
    position: Position,
    /// The entry at the owner before.
    replaced: Option<Versioned>,
    /// The committed messages that a removal found at its owner.
    found: BTreeSet<MessageId>,
    /// The number of copies, if the write was answered with success and no excused fault has lost it.
    copies: Option<usize>,
}

impl Write {
    /// Returns whether a copy has this write, or something that has replaced it, or has forgotten marks of its time.
    fn is_in(&self, copy: &PartitionLog) -> bool {
        self.is_kept_by(copy) || self.is_forgotten_by(copy)
    }

    /// Returns whether a copy has received this write. One that has forgotten later marks of its own need not have.
    fn has_reached(&self, copy: &PartitionLog) -> bool {
        let has = |it: &Branch| it.history.has(self.position) && self.position.offset <= it.whole;
        self.is_kept_by(copy) || copy.known().any(has)
    }

    fn is_kept_by(&self, copy: &PartitionLog) -> bool {
        let state = copy.keyed(&self.place.stream, &self.place.key);
        state.is_some_and(|state| match (&state.value, &self.state.value) {
            (Value::Maximum(there), Value::Maximum(mine)) => there >= mine,
            (there, Value::Deleted) if *there != Value::Deleted => false,
            _ => state.version >= self.state.version,
        })
    }

    /// Returns whether the entry is in the gap of a copy, where it may go with an unfinished transfer.
    fn is_in_gap_of(&self, copy: &PartitionLog) -> bool {
        let (Place { stream, key, .. }, gap) =
            (&self.place, copy.branch.whole + 1..copy.branch.tail);
        let mut entries = copy.keyed_entries(None);
        entries.any(|it| it.stream == *stream && it.key == *key && gap.contains(&it.offset))
    }

    fn is_forgotten_by(&self, copy: &PartitionLog) -> bool {
        copy.snapshot_meta().forgotten.version >= self.state.version
    }
}

impl World {
    /// Lets a backend remove messages or change a keyed entry, at any node that claims to be the owner.
    pub fn backend(&mut self) {
        if self.now > self.plan.quiet {
            return;
        }
        let delay = self.rng.below(1_500_000);
        self.after(delay, Event::Backend);
        let (partition, number) = (self.rng.index(PARTITIONS), self.rng.below(STREAMS));
        let named = |name: String| Key::Named(name.into());
        let data = Value::Data(self.now.to_string().as_bytes().into());
        let (key, value) = match self.rng.below(12) {
            0 | 1 => (Key::Messages, Value::Removed),
            2..5 => {
                let mut senders = self.clients.iter().enumerate();
                let first = senders
                    .find(|(_, it)| it.partition == partition && it.stream == stream(number));
                let sender = first.map_or(0, |(client, _)| client);
                (Key::MessagesFrom(user_id(sender)), Value::Removed)
            }
            5..8 => (named("data".to_owned()), data),
            8 => (named("data".to_owned()), Value::Removed),
            9 => (
                named("most".to_owned()),
                Value::Maximum(self.now / 1000 + self.rng.below(20_000)),
            ),
            10 => (named("once".to_owned()), data),
            _ => (named("once".to_owned()), Value::Deleted),
        };
        // Named entries are in one stream, so that writes meet often.
        let stream = stream(if matches!(key, Key::Named(_)) {
            0
        } else {
            number
        });
        let owners = self
            .processes
            .values()
            .filter(|it| it.partitions[partition].is_owner());
        let owners: Vec<Id> = owners.map(|process| process.id).collect();
        if let Some(owner) = self.rng.pick(&owners) {
            let place = Place {
                partition,
                stream,
                key,
            };
            self.after(0, Event::Enqueue(owner, Item::Put(place, value)));
        }
    }

    /// Handles a write at the owner, as the router of a node does.
    pub fn put(&mut self, node: Id, place: Place, value: Value) {
        let (partition, now) = (place.partition, self.now);
        let Some(machine) = self.process(node).map(|it| &it.partitions[partition]) else {
            return;
        };
        let Some(((copy, committed), (_, copies))) = machine.served().zip(machine.accepting())
        else {
            return;
        };
        let replaced = copy.keyed(&place.stream, &place.key).cloned();
        let entries = copy.messages(&place.stream);
        let entries: Vec<_> = entries
            .map(|it| (MessageId::of(it), it.offset <= committed))
            .collect();
        if copies < self.min_copies {
            return;
        }
        let mut found = BTreeSet::new();
        for (id, is_committed) in entries {
            if !self.is_about(&place, id) {
                continue;
            }
            if is_committed {
                found.insert(id);
            } else {
                // The removal spares the message, which counts as stored after it.
                self.note_stored(id);
            }
        }
        let mut put = None;
        self.change(node, partition, |machine, step| {
            put = machine.put(step, &place.stream, place.key.clone(), value.clone());
        });
        let (offset, version) = put.expect("the owner serves");
        let copy = self.processes[&node.id].partitions[partition].copy();
        let position = copy.expect("an owner has one").history().position(offset);
        let index = self.writes.len();
        self.log(|| {
            format!(
                "p{partition} {node:?} WRITES {index} at {offset}: {place:?} {value:?} {version:?}"
            )
        });
        // The removal may cover everything that was stored before it, on any side of a split.
        let stored = self.stored.keys().copied();
        let covered: Vec<MessageId> = stored.filter(|id| self.is_about(&place, *id)).collect();
        for id in covered {
            self.may_go(id);
        }
        self.writes.push(Write {
            place,
            state: Versioned { version, value },
            at: now,
            position,
            replaced,
            found,
            copies: None,
        });
        self.change(node, partition, |machine, step| {
            machine.wait_for_disks(step, Asker::Backend(index), offset);
        });
    }

    /// Returns whether a mark at this place is about a message.
    fn is_about(&self, place: &Place, id: MessageId) -> bool {
        let client = &self.clients[id.client];
        let is_meant = || match &place.key {
            Key::Messages => true,
            Key::MessagesFrom(sender) => *sender == user_id(id.client),
            _ => false,
        };
        client.partition == place.partition && client.stream == place.stream && is_meant()
    }

    /// Returns whether the clocks of all nodes agree that one time is before another.
    fn is_surely_before(&self, one: Micros, other: Micros) -> bool {
        // Versions begin at whole milliseconds.
        one + self.skew + 2000 < other
    }

    /// Lets a message go that an owner has just stored, if a removal that this owner has not seen may be concurrent.
    pub fn note_concurrent_removals(&mut self, node: Id, id: MessageId) {
        let partition = self.clients[id.client].partition;
        let copy = self.processes[&node.id].partitions[partition].copy();
        let recent = self.writes.iter().rev();
        let mut recent = recent.take_while(|write| !self.is_surely_before(write.at, self.now));
        let is_concurrent = recent.any(|write| {
            self.is_about(&write.place, id) && copy.is_some_and(|copy| !write.is_in(copy))
        });
        if self.excuse(Excuse::RemovedWithinSkew, is_concurrent) {
            self.may_go(id);
        }
    }

    /// Handles the answer that a write is on enough disks.
    pub fn check_written(&mut self, node: Id, index: usize, copies: usize) {
        self.log(|| format!("{node:?} confirms write {index} with {copies} copies"));
        self.writes[index].copies = Some(copies);
        let is_named = matches!(self.writes[index].place.key, Key::Named(_));
        self.count(if is_named { "keyed writes" } else { "removals" });
        let write = &self.writes[index];
        let partition = write.place.partition;
        if copies < self.min_copies {
            return self.fail(format!("too few copies: {write:?}"));
        }
        // A disk may have lost its copy since it confirmed it: by a fault, or because a newer owner has removed it.
        let is_changed = self.disk_lost_at >= Some(write.at) || self.is_superseded(node, partition);
        if self.sync.is_none() || is_changed {
            return self.check_writes_stored(is_changed);
        }
        let has_it = |disk: &&u32| {
            let copies = self.replay(**disk, &Arc::default(), &Arc::default());
            let mut copies = copies.get(&partition_id(partition)).into_iter().flatten();
            copies.any(|copy| write.is_in(copy))
        };
        if self
            .disks
            .keys()
            .filter(has_it)
            .take(self.min_copies)
            .count()
            < self.min_copies
        {
            self.fail(format!("confirmed before it is on disk: {write:?}"));
        }
    }

    /// Checks that every confirmed write is in some copy. `has_lost_disk` is true if a disk has just been spoilt.
    pub fn check_writes_stored(&mut self, has_lost_disk: bool) {
        for index in 0..self.writes.len() {
            let write = &self.writes[index];
            let partition = write.place.partition;
            let machines = self.processes.values().map(|it| &it.partitions[partition]);
            let copies = machines.flat_map(Partition::all_copies);
            // An entry in the gap of a copy does not make up for the one that was promised.
            let is_alone = self.sync.is_none() && write.copies == Some(1);
            let may_go = |copy| (has_lost_disk || is_alone) && write.is_in_gap_of(copy);
            let is_held = |copy| write.is_in(copy) && !may_go(copy);
            if write.copies.is_none() || copies.chain(self.shelved(partition)).any(is_held) {
                continue;
            }
            if !self.excuse(Excuse::LostAlone, is_alone)
                && !self.excuse(Excuse::LostWithDisk, has_lost_disk)
            {
                return self.fail(format!("a write is lost: {index} {:?}", self.writes[index]));
            }
            self.writes[index].copies = None;
        }
    }

    /// Returns the confirmed removal that must have removed a message, if there is one.
    fn removal_of(&self, id: MessageId) -> Option<&Write> {
        let (sent, stored) = (self.accepted.get(&id)?, self.stored.get(&id)?);
        self.writes.iter().rev().find(|write| {
            // A message that two owners have stored is as new as the later of them.
            let is_older = self.is_surely_before(stored.last, write.at)
                || stored.times == 1 && write.found.contains(&id);
            write.copies.is_some()
                && sent.accepted_at < write.at
                && is_older
                && self.is_about(&write.place, id)
        })
    }

    /// Checks that none of these messages of a copy was removed, unless the copy cannot know that yet.
    pub fn check_not_removed(&mut self, node: Id, partition: usize, ids: &[MessageId]) {
        for id in ids
            .iter()
            .filter(|id| self.dropped.contains(id))
            .copied()
            .collect::<Vec<_>>()
        {
            let Some(write) = self.removal_of(id) else {
                continue;
            };
            let copy = self.processes[&node.id].partitions[partition].copy();
            let has_met = copy.is_some_and(|copy| write.has_reached(copy));
            let text = format!("a removed message is back: p{partition} {node:?} {id:?} {write:?}");
            if !self.excuse(
                Excuse::StaleBehindSplit,
                !has_met && self.divisions[partition].is_open,
            ) {
                return self.fail(text);
            }
        }
    }

    /// Compares the keyed entries at the owner of an undivided partition with the confirmed writes.
    pub fn check_keyed(&mut self, node: Id, partition: usize) {
        let machine = &self.processes[&node.id].partitions[partition];
        let Some((copy, _)) = machine
            .served()
            .filter(|_| !self.divisions[partition].is_open)
        else {
            return;
        };
        let writes = self
            .writes
            .iter()
            .filter(|it| it.place.partition == partition);
        let places: BTreeSet<&Place> = writes.map(|write| &write.place).collect();
        let (mut wrong, mut set_aside) = (None, Vec::new());
        for place in places {
            let state = copy.keyed(&place.stream, &place.key);
            let all = self
                .writes
                .iter()
                .enumerate()
                .filter(|(_, it)| it.place == *place);
            let writes: Vec<&Write> = all.clone().map(|(_, write)| write).collect();
            if let Some(state) = state.filter(|state| !state.value.is_mark())
                && !writes.iter().any(|write| write.state.value == state.value)
            {
                wrong = Some(format!("an entry that nobody wrote: {place:?} {state:?}"));
            }
            for (index, write) in all.filter(|(_, write)| write.copies.is_some()) {
                if self.is_respected(write, state, &writes) {
                    continue;
                }
                if self.may_be_set_aside(partition, write.at) && !write.state.value.is_mark() {
                    set_aside.push(index);
                } else {
                    wrong = Some(format!(
                        "a write has no effect: {index} {write:?}, the entry is {state:?}"
                    ));
                }
            }
        }
        for index in set_aside {
            self.excuse(Excuse::SetAside, true);
            self.writes[index].copies = None;
        }
        if let Some(wrong) = wrong {
            self.fail(wrong);
        }
    }

    /// Returns whether an entry may have this state after a write. `all` are the writes to the entry.
    fn is_respected(&self, write: &Write, state: Option<&Versioned>, all: &[&Write]) -> bool {
        let is_earlier = |other: &Write| {
            self.is_surely_before(other.at, write.at)
                || write.replaced.as_ref() == Some(&other.state)
        };
        let may_be_forgotten = |mark: &Write| mark.at + self.plan.absence <= self.now;
        let wins = |other: &Write| other.state.value == Value::Deleted || !is_earlier(other);
        let Some(state) = state else {
            return all
                .iter()
                .any(|it| it.state.value.is_mark() && may_be_forgotten(it) && wins(it));
        };
        let mut sources = all.iter().filter(|it| it.state.value == state.value);
        match (&write.state.value, &state.value) {
            (Value::Maximum(written), Value::Maximum(there)) => there >= written,
            (Value::Deleted, there) if *there != Value::Deleted && !may_be_forgotten(write) => {
                false
            }
            // Old data that came back after the mark was forgotten has been set aside, which leaves a mark.
            (Value::Deleted, Value::Removed) => true,
            _ => sources.any(|it| wins(it)),
        }
    }
}
