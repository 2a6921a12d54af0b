//! Simulated data directories, which always run with `--sync always`, and cluster-wide power cuts.

use std::sync::Arc;

use rand::RngExt as _;
use ringpost_chat::{Journal, JournalRecord};
use ringpost_engine::router::{JournalHandle, Router};
use ringpost_map::DirectoryToken;

use super::scenario::{DiskFate, MS, SECOND};
use super::world::{Event, Pid, World};

/// Maximum time for a machine to restart after a power cut.
const POWER_CUT_MAX: u64 = 2 * SECOND;

/// A machine's persistent state.
#[derive(Default)]
pub struct Disk {
    records: Vec<JournalRecord>,
    /// The directory tokens of the last process. Empty unless the directory is intact.
    pub tokens: Vec<DirectoryToken>,
    /// Number of times that the directory was lost or restored.
    pub number: u64,
}

impl Disk {
    /// Replays the disk into a new router and attaches a journal. Also returns whether the disk
    /// held any replicas.
    pub fn open(&self, router: Router) -> (Router, Arc<Journal>, bool) {
        let journal = Arc::new(Journal::new(true));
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
    /// Schedules a write if the journal has unwritten changes. They are lost if the node stops
    /// before the write.
    pub fn begin_sync(&mut self, pid: Pid) {
        let has_unwritten = |journal: &Arc<Journal>| journal.count() > journal.written();
        if let Some(process) = self.process_mut(pid)
            && process.journal.as_ref().is_some_and(has_unwritten)
            && !std::mem::replace(&mut process.is_syncing, true)
        {
            let after = self.rng.random_range(100..8 * MS);
            self.after(after, Event::Sync(pid));
        }
    }

    /// Writes all of a node's pending changes to its disk.
    pub fn sync(&mut self, pid: Pid) {
        let machine = &mut self.machines[pid.machine];
        let Some(process) = &mut machine.process else {
            return;
        };
        process.is_syncing = false;
        if let Some(journal) = &process.journal {
            let taken = journal.take(usize::MAX, process.router.wall_clock_at_zero());
            machine.disk.records.extend(taken.records);
            journal.set_written(taken.count);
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

    /// Kills all nodes simultaneously, whatever they are doing. This must not lose any data.
    pub fn cut_power(&mut self) {
        self.trace.log(format_args!("== all machines lose power"));
        for pid in self.pids() {
            let restart = self.rng.random_range(0..POWER_CUT_MAX);
            self.kill(pid, true, Some(restart));
        }
    }
}
