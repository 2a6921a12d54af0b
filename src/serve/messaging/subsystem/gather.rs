//! Scatter-gather bookkeeping for operations that wait for several responses.

use std::collections::BTreeMap;
use std::time::Duration;

/// Identifies one gather in [`Gathers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GatherId(u64);

/// A set of in-progress gathers. A *gather* waits for a number of *parts*, typically responses from
/// other nodes, and ends when its last part completes or its deadline passes. `T` is the state that
/// the subsystem needs to finish the operation.
///
/// Parts that complete after their gather has ended are ignored. The set is unbounded, so callers
/// must limit how many gathers they start.
#[derive(Debug)]
pub struct Gathers<T> {
    active: BTreeMap<GatherId, Gather<T>>,
    last_id: u64,
}

#[derive(Debug)]
struct Gather<T> {
    remaining_parts: usize,
    deadline: Duration,
    state: T,
}

impl<T> Default for Gathers<T> {
    fn default() -> Self {
        Self {
            active: BTreeMap::new(),
            last_id: 0,
        }
    }
}

impl<T> Gathers<T> {
    /// Starts a gather that waits for `parts` parts.
    ///
    /// # Panics
    ///
    /// Panics if `parts` is zero.
    pub fn begin(&mut self, parts: usize, deadline: Duration, state: T) -> GatherId {
        assert!(parts > 0, "a gather needs at least one part");
        self.last_id += 1;
        let id = GatherId(self.last_id);
        let gather = Gather {
            remaining_parts: parts,
            deadline,
            state,
        };
        self.active.insert(id, gather);
        id
    }

    /// Returns a gather's state, or `None` if the gather has ended.
    pub fn state(&mut self, id: GatherId) -> Option<&mut T> {
        Some(&mut self.active.get_mut(&id)?.state)
    }

    /// Makes a gather wait for `parts` additional parts.
    pub fn add_parts(&mut self, id: GatherId, parts: usize) {
        if let Some(gather) = self.active.get_mut(&id) {
            gather.remaining_parts += parts;
        }
    }

    /// Changes a gather's deadline.
    pub fn set_deadline(&mut self, id: GatherId, deadline: Duration) {
        if let Some(gather) = self.active.get_mut(&id) {
            gather.deadline = deadline;
        }
    }

    /// Marks one part as complete. If it was the last, ends the gather and returns its state.
    pub fn end_part(&mut self, id: GatherId) -> Option<T> {
        let gather = self.active.get_mut(&id)?;
        gather.remaining_parts -= 1;
        if gather.remaining_parts > 0 {
            return None;
        }
        self.end(id)
    }

    /// Ends a gather without waiting for its remaining parts, and returns its state.
    pub fn end(&mut self, id: GatherId) -> Option<T> {
        Some(self.active.remove(&id)?.state)
    }

    /// Ends all gathers whose deadline has passed, and returns their states.
    pub fn expire(&mut self, now: Duration) -> Vec<T> {
        let expired: Vec<GatherId> = self
            .active
            .iter()
            .filter(|(_, gather)| gather.deadline <= now)
            .map(|(id, _)| *id)
            .collect();
        expired.into_iter().filter_map(|id| self.end(id)).collect()
    }

    /// Returns `true` if no gather is in progress.
    pub fn is_empty(&self) -> bool {
        self.active.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_once_on_its_last_part_or_deadline() {
        let mut gathers = Gathers::default();
        let at = Duration::from_secs;
        let [complete, late] = ['c', 'l'].map(|state| gathers.begin(1, at(1), state));
        gathers.add_parts(complete, 1);
        gathers.set_deadline(late, at(2));
        assert_eq!(gathers.end_part(complete), None);
        assert_eq!(gathers.end_part(complete), Some('c'));
        assert_eq!(gathers.expire(at(1)), []);
        assert_eq!(gathers.expire(at(2)), ['l']);
        assert_eq!(gathers.end_part(late), None);
        assert!(gathers.is_empty());
    }
}
