//! Simulated data directories: journal writes, the data lost when a process stops, and replay on
//! restart.

use std::sync::Arc;
use std::time::Duration;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_map::DirectoryToken;
use ringpost_replication::{
    Durability, Journal, MessageOf, Millis, Offset, Position, Process, RecordOf, Replay,
    ReplicaMessage,
};

use crate::node::{Input, Node, PARTITIONS};
use crate::workload::{EnvironmentOf, Workload};
use crate::world::{Event, World};

/// The longest that a change stays unsynced if nothing waits for it.
const SYNC_INTERVAL_MS: Millis = 300;

/// Where the nodes in a run store their replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Memory,
    /// On disk, with `--sync auto`.
    Auto,
    /// On disk, with a `--sync` interval.
    Timed,
    /// On disk, with `--sync always`.
    Strict,
}

impl Storage {
    /// Returns `--sync`, or `None` without a disk.
    pub fn sync(self) -> Option<DiskSync> {
        match self {
            Self::Memory => None,
            Self::Auto => Some(DiskSync::Auto),
            Self::Timed => Some(DiskSync::Within(Duration::from_millis(SYNC_INTERVAL_MS))),
            Self::Strict => Some(DiskSync::Always),
        }
    }
}

/// How a process stops, and what happens to its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// All changes are written before the process exits.
    Clean,
    /// The process is killed. Its unwritten changes are lost, and the directory stays intact.
    Kill,
    /// The machine loses power. Unsynced changes may be lost, so the directory stays intact only
    /// under `--sync always`.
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
    Own(Position, Durability),
    /// The reply to a node, possibly this one, that asked for an operation to be flushed.
    Flushed(Process, MessageOf<W::State>),
}

/// A machine's data directory. It stays empty in diskless runs.
pub struct Disk<W: Workload> {
    /// Identifies the directory, and with it the voter.
    pub number: u64,
    records: Vec<RecordOf<W::State>>,
    /// The number of `records` that survive a power failure.
    synced: usize,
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
            synced: 0,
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
    pub fn load(&mut self, node: &mut Node<W>, now: Millis, sync: DiskSync) {
        let journal = Arc::new(Journal::new(sync));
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
        self.synced = self.records.len();
    }

    /// Returns the end of the furthest replica that a restart would find after the process was
    /// killed or, at the level of a sync, after a power failure.
    fn surviving_end(&self, partition: PartitionId, level: Durability) -> Offset {
        let count = match level {
            Durability::Written => self.records.len(),
            Durability::Synced => self.synced,
        };
        let journal = Arc::new(Journal::<W::State>::new(DiskSync::Auto));
        let mut replay = Replay::new(&journal, &EnvironmentOf::<W>::default(), 0);
        let records = self.records[..count].iter();
        let records = records.filter(|record| record.partition == partition);
        records.for_each(|record| replay.apply(record.clone()));
        let replicas = replay.finish().into_values().flatten();
        replicas.map(|replica| replica.end()).max().unwrap_or(0)
    }
}

impl<W: Workload> World<W> {
    /// Checks that an owner's own disk has what it has just committed: the kernel in any case, and
    /// the disk itself if `--sync` promises that. `check_listed` checks the followers' disks when
    /// their nodes restart.
    pub fn check_durable(&self, machine: usize, partition: PartitionId, committed: Offset) {
        let is_alone = self
            .cluster
            .node(machine)
            .of(partition)
            .entry()
            .listed
            .len()
            == 1;
        let level = match self.setup.storage {
            Storage::Memory => return,
            Storage::Strict => Durability::Synced,
            Storage::Auto if is_alone => Durability::Synced,
            Storage::Auto | Storage::Timed => Durability::Written,
        };
        let end = self.disks[machine].surviving_end(partition, level);
        assert!(
            end >= committed,
            "n{machine} committed {committed} in {partition:?}, but only {end} is {level:?}"
        );
    }

    /// Runs `step` once all current changes have reached `level`.
    ///
    /// Steps run in order, so a step is also deferred if an earlier one is still waiting.
    pub fn await_disk(
        &mut self,
        machine: usize,
        partition: PartitionId,
        step: DiskStep<W>,
        level: Durability,
    ) {
        let node = self.cluster.node_mut(machine);
        let must_wait = node.journal.iter().any(|journal| !journal.is_all(level));
        if must_wait || !node.awaiting_disk.is_empty() {
            node.awaiting_disk.push((partition, step, level));
        } else {
            self.run_disk_step(machine, partition, step);
        }
    }

    /// Starts a write if there are unsynced changes and no write is in progress.
    pub fn start_write(&mut self, machine: usize) {
        let node = self.cluster.node_mut(machine);
        let is_synced = |journal: &Arc<Journal<W::State>>| journal.is_all(Durability::Synced);
        if node.journal.iter().all(is_synced) || std::mem::replace(&mut node.is_writing, true) {
            return;
        }
        let process = node.process;
        let is_slow = self.has_faults && self.rng.one_in(200);
        let delay = self.rng.below(if is_slow { 4000 } else { 20 });
        self.after(delay, Event::Input(process, Input::Written));
    }

    /// Completes a write, syncs if that is due, and runs the steps that were waiting.
    pub fn finish_write(&mut self, machine: usize) {
        let now = self.cluster.now;
        let node = self.cluster.node_mut(machine);
        let disk = &mut self.disks[machine];
        let journal = node.journal.as_ref().expect("the node has a disk");
        let taken = journal.take(usize::MAX, 0);
        journal.set_reached(Durability::Written, taken.count);
        disk.records.extend(taken.records);
        let mut levels = node.awaiting_disk.iter().map(|(.., level)| *level);
        if levels.any(|level| level == Durability::Synced) || now >= node.sync_due_ms {
            journal.set_reached(Durability::Synced, taken.count);
            disk.synced = disk.records.len();
            if self.rng.one_in(40) {
                disk.write_checkpoints(node, now);
            }
            node.sync_due_ms = now + SYNC_INTERVAL_MS;
        }
        node.is_writing = false;
        for (partition, step, _) in std::mem::take(&mut node.awaiting_disk) {
            self.run_disk_step(machine, partition, step);
        }
        self.start_write(machine);
    }

    fn run_disk_step(&mut self, machine: usize, partition: PartitionId, step: DiskStep<W>) {
        let me = self.cluster.node(machine).process;
        match step {
            DiskStep::Ack(to, ack) => self.transmit(machine, to, partition, ack),
            DiskStep::Own(position, level) => {
                self.step(machine, partition, |state, step| {
                    state.written(step, position, level);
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
            StopMode::Clean | StopMode::Kill => return,
            StopMode::Crash => {
                let unsynced = disk.records.len() - disk.synced;
                let survivors = self.rng.index(2) * self.rng.index(unsynced + 1);
                disk.records.truncate(disk.synced + survivors);
                if journal.sync == DiskSync::Always {
                    return;
                }
            }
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
