//! The data directories of nodes, with `--sync always`, and power cuts of the whole cluster.

use std::sync::Arc;

use rand::RngExt as _;
use ringpost_chat::{Journal, JournalRecord};
use ringpost_cluster::map::DirectoryToken;
use ringpost_server::router::{JournalHandle, Router};

use super::scenario::{DiskFate, MS, SECOND};
use super::world::{Event, Pid, World};

/// All machines start again within this time after a power cut.
const DARK: u64 = 2 * SECOND;

/// What a machine keeps without power.
#[derive(Default)]
pub struct Disk {
    records: Vec<JournalRecord>,
    /// The tokens of the last process. Empty unless the directory is intact.
    pub tokens: Vec<DirectoryToken>,
    /// Counts how often the directory was lost or put back.
    pub number: u64,
}

impl Disk {
    /// Gives a new node its copies, and a journal for their changes. Also returns whether there are any copies.
    pub fn open(&self, router: Router) -> (Router, Arc<Journal>, bool) {
        let journal = Arc::new(Journal::new(true));
        let mut replay = router.replay(&journal);
        for record in &self.records {
            replay.repeat(record.clone());
        }
        let handle = JournalHandle::new(Arc::clone(&journal));
        let copies = replay.end();
        let has_copies = !copies.is_empty();
        (router.with_journal(handle, copies), journal, has_copies)
    }
}

impl World {
    /// Schedules a write if changes wait for one. They are lost if the node ends before it.
    pub fn begin_sync(&mut self, pid: Pid) {
        let waits = |journal: &Arc<Journal>| journal.count() > journal.written();
        if let Some(process) = self.process_mut(pid)
            && process.journal.as_ref().is_some_and(waits)
            && !std::mem::replace(&mut process.is_syncing, true)
        {
            let after = self.rng.random_range(100..8 * MS);
            self.after(after, Event::Sync(pid));
        }
    }

    /// Writes all changes of a node to its disk.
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

    /// Changes the disk of a machine whose node has crashed. The operator declares a directory that is put back.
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

    /// Ends all nodes at once, whatever they are doing. That must lose nothing.
    pub fn cut_power(&mut self) {
        self.trace
            .say(format_args!("== all machines lose their power"));
        for pid in self.pids() {
            let restart = self.rng.random_range(0..DARK);
            self.kill(pid, true, Some(restart));
        }
    }
}
