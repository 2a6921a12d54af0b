//! Simulated data directories: journal writes, the data lost when a process stops, and replay on
//! restart.

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::DirectoryToken;
use ringpost_replication::{
    Journal, MessageOf, Millis, Position, Process, RecordOf, Replay, ReplicaMessage,
};

use crate::node::{Input, Node, PARTITIONS};
use crate::workload::Workload;
use crate::world::{Event, World};

/// Where the nodes in a run store their replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Memory,
    /// On disk, with writes flushed in the background.
    Timed,
    /// On disk, with `--sync always`.
    Strict,
}

/// How a process stops, and what happens to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// All changes are written before the process exits.
    Clean,
    /// The latest changes may be lost. The directory stays intact only under `--sync always`.
    Crash,
    /// The journal is truncated at a random point.
    Damage,
    /// The directory is lost.
    Wipe,
    /// The operator restores the directory from a backup, and declares the restore.
    Restore,
}

/// An action that is deferred until a disk write completes.
pub enum DiskStep<W: Workload> {
    Ack(Process, MessageOf<W::State>),
    Own(Position),
    /// The reply to a node, possibly this one, that asked for an operation to be flushed.
    Flushed(Process, MessageOf<W::State>),
}

/// A machine's data directory. It stays empty in diskless runs.
pub struct Disk<W: Workload> {
    /// Identifies the directory, and with it the voter.
    pub number: u64,
    records: Vec<RecordOf<W::State>>,
    /// Tokens of the processes whose data is intact on this machine. On a diskless machine, this is
    /// only the running process.
    pub tokens: Vec<DirectoryToken>,
    /// An earlier snapshot of `records`.
    backup: Vec<RecordOf<W::State>>,
    /// The real directory while its volume is unmounted. `self` is then the empty mount point.
    pub unmounted: Option<Box<Self>>,
}

impl<W: Workload> Default for Disk<W> {
    fn default() -> Self {
        Self {
            number: 0,
            records: Vec::new(),
            tokens: Vec::new(),
            backup: Vec::new(),
            unmounted: None,
        }
    }
}

impl<W: Workload> Disk<W> {
    pub fn back_up(&mut self) {
        self.backup.clone_from(&self.records);
    }

    /// Replays the directory's replicas into a new process.
    pub fn load(&mut self, node: &mut Node<W>, now: Millis, is_strict: bool) {
        let journal = Arc::new(Journal::new(is_strict));
        let mut replay = Replay::new(&journal, &node.environment, 0);
        self.records
            .drain(..)
            .for_each(|record| replay.apply(record));
        let mut copies = replay.finish();
        for (partition, slot) in PARTITIONS.all().zip(&mut node.slots) {
            let copies = copies.remove(&partition).unwrap_or_default();
            slot.state.attach_journal(&journal, copies);
        }
        node.journal = Some(journal);
        self.write_checkpoints(node, now);
    }

    fn write_checkpoints(&mut self, node: &Node<W>, now: Millis) {
        const PART_BYTES: usize = 600;
        let parts = node
            .slots
            .iter()
            .flat_map(|slot| slot.state.checkpoint(now, 0, PART_BYTES));
        self.records = parts.collect();
    }
}

impl<W: Workload> World<W> {
    /// Runs `step`, deferring it until all current changes are on disk if `must_wait` is set.
    ///
    /// Steps run in order, so a step is also deferred if an earlier one is still waiting.
    pub fn await_disk(
        &mut self,
        machine: usize,
        partition: PartitionId,
        step: DiskStep<W>,
        must_wait: bool,
    ) {
        let node = self.cluster.node_mut(machine);
        let has_unwritten = node
            .journal
            .iter()
            .any(|journal| journal.count() > journal.written());
        if (must_wait && has_unwritten) || !node.awaiting_disk.is_empty() {
            node.awaiting_disk.push((partition, step));
        } else {
            self.run_disk_step(machine, partition, step);
        }
    }

    /// Starts a write if there are unwritten changes and no write is in progress.
    pub fn start_write(&mut self, machine: usize) {
        let node = self.cluster.node_mut(machine);
        let has_unwritten = node
            .journal
            .iter()
            .any(|journal| journal.count() > journal.written());
        if !has_unwritten || std::mem::replace(&mut node.is_writing, true) {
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

    /// Completes a write and runs the steps that were waiting for it.
    pub fn finish_write(&mut self, machine: usize) {
        let now = self.cluster.now;
        let node = self.cluster.node_mut(machine);
        let disk = &mut self.disks[machine];
        let journal = node.journal.as_ref().expect("the node has a disk");
        let taken = journal.take(usize::MAX, 0);
        journal.set_written(taken.count);
        disk.records.extend(taken.records);
        if self.rng.one_in(40) {
            disk.write_checkpoints(node, now);
        }
        node.is_writing = false;
        for (partition, step) in std::mem::take(&mut node.awaiting_disk) {
            self.run_disk_step(machine, partition, step);
        }
    }

    fn run_disk_step(&mut self, machine: usize, partition: PartitionId, step: DiskStep<W>) {
        let me = self.cluster.node(machine).process;
        match step {
            DiskStep::Ack(to, ack) => self.transmit(machine, to, partition, ack),
            DiskStep::Own(position) => {
                self.step(machine, partition, |state, step| {
                    state.written(step, position);
                });
            }
            DiskStep::Flushed(to, response) => {
                if let ReplicaMessage::Flushed { offset, .. } = response {
                    let flushed = &mut self.ledgers[partition.get()].flushed;
                    flushed.entry((to, offset)).or_default().insert(me);
                }
                if to == me {
                    self.after(0, Event::Input(me, Input::Message(partition, me, response)));
                } else {
                    self.transmit(machine, to, partition, response);
                }
            }
        }
    }

    /// Puts a stopped process's directory in the state that `stop_mode` calls for.
    pub fn stop_disk(&mut self, machine: usize, node: &Node<W>, stop_mode: StopMode) {
        let disk = &mut self.disks[machine];
        let Some(journal) = &node.journal else {
            return disk.tokens.clear();
        };
        let bytes = match stop_mode {
            StopMode::Clean => usize::MAX,
            _ => self.rng.index(2) * self.rng.index(2000),
        };
        disk.records.extend(journal.take(bytes, 0).records);
        match stop_mode {
            StopMode::Clean => return,
            StopMode::Crash if journal.is_strict => return,
            StopMode::Crash => {}
            StopMode::Damage => disk
                .records
                .truncate(self.rng.index(disk.records.len() + 1)),
            StopMode::Wipe => (disk.records, disk.number) = (Vec::new(), self.rng.next()),
            StopMode::Restore => {
                (disk.records, disk.number) = (disk.backup.clone(), self.rng.next());
            }
        }
        disk.tokens.clear();
    }
}
