//! The data directories: how a process writes to them, what its end does to them, and what the next one reads.

use std::sync::Arc;

use ringpost_chat::{Journal, JournalRecord, Millis, Position, Process, Replay};
use ringpost_cluster::map::DirectoryToken;
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::ReplicaMessage;

use super::node::{Input, Node, PARTITIONS};
use super::world::{Event, World};

/// Where the nodes of a history keep their copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Memory,
    /// On disk, a little later.
    Timed,
    /// `--sync always`.
    Strict,
}

/// How a process ends, and what becomes of its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// It writes all its changes first.
    Clean,
    /// Some of its last changes are lost. The directory stays intact only under `--sync always`.
    Crash,
    /// The end of the journal cannot be read.
    Damage,
    /// The directory is lost.
    Wipe,
    /// The operator puts an old copy of the directory back, and declares that.
    Restore,
}

/// A step that waits for the disk.
#[derive(Debug)]
pub enum Waiting {
    Ack(Process, ReplicaMessage),
    Own(Position),
    /// The answer to a node, perhaps this one, that wants an operation on disk.
    Flushed(Process, ReplicaMessage),
}

/// The data directory of a machine. It stays empty in a history without disks.
#[derive(Default)]
pub struct Disk {
    /// Names the directory as a voter.
    pub number: u64,
    records: Vec<JournalRecord>,
    /// The processes whose copies the machine has completely. Without a disk that is only the running one.
    pub tokens: Vec<DirectoryToken>,
    /// An earlier state of the records.
    backup: Vec<JournalRecord>,
    /// The machine's real directory, while this one is only its empty mount point.
    pub unmounted: Option<Box<Self>>,
}

impl Disk {
    pub fn back_up(&mut self) {
        self.backup.clone_from(&self.records);
    }

    /// Gives a new process the copies of this directory.
    pub fn load(&mut self, node: &mut Node, now: Millis, is_strict: bool) {
        let journal = Arc::new(Journal::new(is_strict));
        let mut replay = Replay::new(&journal, &node.budget, 0);
        self.records
            .drain(..)
            .for_each(|record| replay.repeat(record));
        let mut copies = replay.end();
        for (partition, slot) in PARTITIONS.all().zip(&mut node.slots) {
            let copies = copies.remove(&partition).unwrap_or_default();
            slot.state.attach_journal(&journal, copies);
        }
        node.journal = Some(journal);
        self.write_checkpoints(node, now);
    }

    fn write_checkpoints(&mut self, node: &Node, now: Millis) {
        const PART_BYTES: usize = 600;
        let slots = node.slots.iter();
        let parts = slots.flat_map(|slot| slot.state.checkpoint(now, 0, PART_BYTES));
        self.records = parts.collect();
    }
}

impl World {
    /// Lets a step wait until the changes so far are on disk, if `must_wait`. No step overtakes another one.
    pub fn await_disk(
        &mut self,
        machine: usize,
        partition: PartitionId,
        step: Waiting,
        must_wait: bool,
    ) {
        let node = self.cluster.node_mut(machine);
        let is_unwritten = node
            .journal
            .iter()
            .any(|journal| journal.count() > journal.written());
        if (must_wait && is_unwritten) || !node.unwritten.is_empty() {
            node.unwritten.push((partition, step));
        } else {
            self.go_on(machine, partition, step);
        }
    }

    /// Begins a write if there are changes, unless one is in progress.
    pub fn begin_write(&mut self, machine: usize) {
        let node = self.cluster.node_mut(machine);
        let is_unwritten = node
            .journal
            .iter()
            .any(|journal| journal.count() > journal.written());
        if !is_unwritten || std::mem::replace(&mut node.is_writing, true) {
            return;
        }
        let process = node.process;
        let longest = match self.setup.storage {
            _ if self.has_faults && self.rng.one_in(200) => 4000,
            Storage::Timed => 300,
            _ => 20,
        };
        let delay = self.rng.below(longest);
        self.after(delay, Event::Input(process, Input::Written));
    }

    /// Ends a write, and goes on with the steps that have waited for it.
    pub fn end_write(&mut self, machine: usize) {
        let now = self.cluster.now;
        let (node, disk) = (self.cluster.node_mut(machine), &mut self.disks[machine]);
        let journal = node.journal.as_ref().expect("it has a disk");
        let taken = journal.take(usize::MAX, 0);
        journal.set_written(taken.count);
        disk.records.extend(taken.records);
        if self.rng.one_in(40) {
            disk.write_checkpoints(node, now);
        }
        node.is_writing = false;
        for (partition, step) in std::mem::take(&mut node.unwritten) {
            self.go_on(machine, partition, step);
        }
    }

    fn go_on(&mut self, machine: usize, partition: PartitionId, step: Waiting) {
        let me = self.cluster.node(machine).process;
        match step {
            Waiting::Ack(to, ack) => self.transmit(machine, to, partition, ack),
            Waiting::Own(position) => {
                self.change(machine, partition, |state, step| {
                    state.written(step, position);
                });
            }
            Waiting::Flushed(to, answer) => {
                if let ReplicaMessage::Flushed { offset, .. } = answer {
                    let flushed = &mut self.ledgers[partition.get()].flushed;
                    flushed.entry((to, offset)).or_default().insert(me);
                }
                if to == me {
                    self.after(0, Event::Input(me, Input::Message(partition, me, answer)));
                } else {
                    self.transmit(machine, to, partition, answer);
                }
            }
        }
    }

    /// Leaves the directory of a process as its end does.
    pub fn leave_disk(&mut self, machine: usize, node: &Node, ending: Ending) {
        let disk = &mut self.disks[machine];
        let Some(journal) = &node.journal else {
            return disk.tokens.clear();
        };
        let bytes = match ending {
            Ending::Clean => usize::MAX,
            _ => self.rng.index(2) * self.rng.index(2000),
        };
        disk.records.extend(journal.take(bytes, 0).records);
        match ending {
            Ending::Clean => return,
            Ending::Crash if journal.is_strict => return,
            Ending::Crash => {}
            Ending::Damage => disk
                .records
                .truncate(self.rng.index(disk.records.len() + 1)),
            Ending::Wipe => (disk.records, disk.number) = (Vec::new(), self.rng.next()),
            Ending::Restore => (disk.records, disk.number) = (disk.backup.clone(), self.rng.next()),
        }
        disk.tokens.clear();
    }
}
