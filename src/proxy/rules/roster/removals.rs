//! The processes that are known to have been removed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::messages::Removal;
use crate::rules::member::ProcessId;

/// How long a removal is remembered and passed on.
pub const DAY: Duration = Duration::from_hours(24);

/// A log, of which each peer fetches the part that it lacks.
#[derive(Debug, Default)]
pub struct Removals {
    /// Each removal, and when this node learned of it.
    log: VecDeque<(Removal, Duration)>,
    /// How many removals there have been, including those that are forgotten.
    pub count: u64,
    processes: BTreeSet<ProcessId>,
    /// When the holds of each removed sidecar end.
    pub lingering: BTreeMap<ProcessId, Duration>,
}

impl Removals {
    pub fn contains(&self, process: ProcessId) -> bool {
        self.processes.contains(&process)
    }

    /// Returns whether the removal is news.
    pub fn insert(&mut self, now: Duration, removal: Removal) -> bool {
        if removal.age >= DAY || !self.processes.insert(removal.process) {
            return false;
        }
        let linger = removal.linger.min(DAY).saturating_sub(removal.age);
        if !linger.is_zero() {
            self.lingering.insert(removal.process, now + linger);
        }
        self.log.push_back((removal, now));
        self.count += 1;
        true
    }

    /// Returns the removals after the first `count`, with their present ages.
    pub fn after(&self, now: Duration, count: u64) -> Vec<Removal> {
        let missing = usize::try_from(self.count.saturating_sub(count)).unwrap_or(usize::MAX);
        let newest = self.log.iter().rev().take(missing);
        newest.map(|entry| aged(now, entry)).collect()
    }

    /// Forgets old removals. Returns whether any sidecar's holds have ended.
    pub fn expire(&mut self, now: Duration) -> bool {
        while let Some((removal, _)) = self.log.pop_front_if(|it| aged(now, it).age >= DAY) {
            self.processes.remove(&removal.process);
        }
        let count = self.lingering.len();
        self.lingering.retain(|_, until| now < *until);
        self.lingering.len() < count
    }
}

fn aged(now: Duration, &(removal, learned_at): &(Removal, Duration)) -> Removal {
    let age = removal.age + now.saturating_sub(learned_at);
    Removal { age, ..removal }
}
