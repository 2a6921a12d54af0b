//! Restores the copies of a node from its journal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::budget::Budget;
use super::history::Process;
use super::journal::{Change, Changes, CopyId, Journal, Recorder};
use super::limits::Millis;
use super::log::PartitionLog;
use crate::ring::PartitionId;

/// Makes the copies again from their changes.
#[derive(Debug)]
pub struct Replay {
    journal: Arc<Journal>,
    budget: Arc<Budget>,
    clock: u64,
    copies: BTreeMap<CopyId, (PartitionId, PartitionLog)>,
}

impl Replay {
    /// Begins with no copy. `clock` is the wall clock at the time 0 of this node, in milliseconds since the Unix epoch.
    pub fn new(journal: &Arc<Journal>, budget: &Arc<Budget>, clock: u64) -> Self {
        Self {
            journal: Arc::clone(journal),
            budget: Arc::clone(budget),
            clock,
            copies: BTreeMap::new(),
        }
    }

    /// Repeats changes, the oldest first. Changes of copies whose beginning is missing are ignored: they ended later.
    pub fn repeat(&mut self, changes: Changes) {
        let now = |at: Millis| (at + changes.clock).saturating_sub(self.clock);
        for (id, change) in changes.all {
            self.journal.last_copy.fetch_max(id, Ordering::Relaxed);
            if let Change::Begin(partition) = change {
                let copy = PartitionLog::new(Process::default(), &self.budget);
                self.copies.insert(id, (partition, copy));
                continue;
            }
            let Some((_, copy)) = self.copies.get_mut(&id) else {
                continue;
            };
            match change {
                Change::Head {
                    owner,
                    branch,
                    forks,
                } => (copy.owner, copy.branch, copy.forks) = (owner, branch, forks),
                Change::Apply(at, operation) if !copy.history().0.is_empty() => {
                    copy.apply(now(at), &operation);
                }
                // A copy without a history cannot have operations.
                Change::Begin(_) | Change::Apply(..) => {}
                Change::Add {
                    now: at,
                    chunk,
                    has_all,
                } => copy.add(now(at), chunk, has_all),
                Change::End => _ = self.copies.remove(&id),
            }
        }
    }

    /// Returns all copies that have not ended. Their next changes are recorded.
    pub fn end(self) -> BTreeMap<PartitionId, Vec<PartitionLog>> {
        let mut all: BTreeMap<PartitionId, Vec<PartitionLog>> = BTreeMap::new();
        for (id, (partition, mut copy)) in self.copies {
            copy.recorder = Some(Recorder {
                journal: Arc::clone(&self.journal),
                copy: id,
                round: self.journal.round(),
            });
            all.entry(partition).or_default().push(copy);
        }
        all
    }
}
