//! Simulated data directories, and what they keep when a process dies or its machine loses power.

use std::sync::Arc;

use rand::RngExt as _;
use ringpost::config::DiskSync;
use ringpost_chat::{Journal, JournalRecord};
use ringpost_engine::router::{JournalHandle, Router};
use ringpost_map::DirectoryToken;
use ringpost_replication::Durability;

use super::scenario::{DiskFate, MS, SECOND};
use super::world::{Event, Pid, World};

/// Maximum time for a node to restart after all were killed.
const RESTART_MAX: u64 = 2 * SECOND;

/// A machine's persistent state.
#[derive(Default)]
pub struct Disk {
    records: Vec<JournalRecord>,
    /// The number of `records` that survive a power failure.
    synced: usize,
    /// The directory tokens of the last process. Empty unless the directory is intact.
    pub tokens: Vec<DirectoryToken>,
    /// Number of times that the directory was lost or restored.
    pub number: u64,
}

impl Disk {
    /// Replays the disk into a new router and attaches a journal. Also returns whether the disk
    /// held any replicas.
    pub fn open(&mut self, router: Router, sync: DiskSync) -> (Router, Arc<Journal>, bool) {
        self.synced = self.records.len();
        let journal = Arc::new(Journal::new(sync));
        let mut replay = router.replay(&journal);
        for record in &self.records {
            replay.apply(record.clone());
        }
        let handle = JournalHandle::new(Arc::clone(&journal));
        let copies = replay.finish();
        let has_replicas = !copies.is_empty();
        (router.with_journal(handle, copies), journal, has_replicas)
    }
}

impl World {
    /// Schedules a write if the journal has unsynced changes. Unwritten ones are lost if the node
    /// stops before the write.
    pub fn begin_sync(&mut self, pid: Pid) {
        let has_unsynced = |journal: &Arc<Journal>| !journal.is_all(Durability::Synced);
        if let Some(process) = self.process_mut(pid)
            && process.journal.as_ref().is_some_and(has_unsynced)
            && !std::mem::replace(&mut process.is_syncing, true)
        {
            let after = self.rng.random_range(100..8 * MS);
            self.after(after, Event::Sync(pid));
        }
    }

    /// Writes all of a node's pending changes, and sometimes syncs them. Whatever does not wait
    /// for a sync is thus confirmed well before it.
    pub fn sync(&mut self, pid: Pid) {
        let machine = &mut self.machines[pid.machine];
        let Some(process) = &mut machine.process else {
            return;
        };
        process.is_syncing = false;
        if let Some(journal) = &process.journal {
            let taken = journal.take(usize::MAX, process.router.wall_clock_at_zero());
            machine.disk.records.extend(taken.records);
            journal.set_reached(Durability::Written, taken.count);
            if journal.sync == DiskSync::Always || self.rng.random_ratio(1, 4) {
                machine.disk.synced = machine.disk.records.len();
                journal.set_reached(Durability::Synced, taken.count);
            }
            process.router.changes_written();
            self.touch(pid);
        }
    }

    /// Applies `fate` to the disk of a crashed node. A restore is always declared by the operator.
    pub fn change_disk(&mut self, machine: usize, fate: DiskFate) {
        let disk = &mut self.machines[machine].disk;
        let left = match fate {
            DiskFate::Intact => return,
            DiskFate::Lost => 0,
            DiskFate::Old => self.rng.random_range(0..=disk.records.len()),
        };
        disk.records.truncate(left);
        disk.tokens.clear();
        disk.number += 1;
    }

    /// Returns whether a power failure can cost a node writes that it has acknowledged.
    pub fn has_unsynced_acks(&self) -> bool {
        self.scenario.has_disks && self.scenario.sync != DiskSync::Always
    }

    /// Drops the unsynced records of a machine that has lost power.
    pub fn lose_power(&mut self, machine: usize) {
        if self.has_unsynced_acks() {
            let disk = &mut self.machines[machine].disk;
            disk.records.truncate(disk.synced);
            disk.tokens.clear();
        }
    }

    /// Kills all nodes simultaneously, whatever they are doing. This must not lose any data. Under
    /// `--sync always`, the same goes for a power cut, because every write is synced.
    pub fn kill_all(&mut self) {
        self.trace.log(format_args!("== all nodes are killed"));
        for pid in self.pids() {
            let restart = self.rng.random_range(0..RESTART_MAX);
            self.kill(pid, true, Some(restart));
        }
    }
}
