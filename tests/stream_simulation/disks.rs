//! The data directories of nodes, with `--sync always`, and power cuts of the whole cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt as _;
use ringpost::router::{JournalHandle, Router};
use ringpost::store::{Changes, Journal};

use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// All machines start again within this time after a power cut.
const DARK: u64 = 2 * SECOND;
/// Time after a power cut in which no node ends, because it may not have handed its copies to others yet.
const RECOVERY: u64 = DARK + 12 * SECOND;

/// What a machine keeps without power.
#[derive(Default)]
pub struct Disk {
    records: Vec<Changes>,
    /// The machines that belonged to the cluster when the last node ended.
    pub members: BTreeSet<usize>,
}

impl Disk {
    pub fn is_used(&self) -> bool {
        !self.records.is_empty()
    }

    /// Gives a new node its copies, and a journal for their changes.
    pub fn open(&self, router: Router) -> (Router, Arc<Journal>) {
        let journal = Arc::new(Journal::new(true));
        let mut replay = router.replay(&journal);
        for record in &self.records {
            replay.repeat(record.clone());
        }
        let handle = JournalHandle::new(Arc::clone(&journal));
        (router.with_journal(handle, replay.end(), false), journal)
    }
}

impl World {
    /// Schedules a write if changes wait for one. They are lost if the node ends before it.
    pub fn begin_sync(&mut self, pid: Pid) {
        let waits = |it: &Arc<Journal>| it.count() > it.written();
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

    /// Ends all nodes at once, whatever they are doing. That must lose nothing.
    pub fn cut_power(&mut self) {
        self.trace
            .say(format_args!("== all machines lose their power"));
        self.look_for_harm();
        (self.budget, self.recovers_until) = (0, self.now + RECOVERY);
        for pid in self.pids() {
            let restart = self.rng.random_range(0..DARK);
            self.machines[pid.machine].is_dark = true;
            self.kill(pid, true, Some(restart));
        }
    }
}
