//! Waits for several responses, of which each comes back as a separate `Awaited`.

use std::collections::BTreeMap;
use std::time::Duration;

/// Names one wait of [`Gathers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GatherId(u64);

/// Waits that end when all their parts have ended, or at their deadline. `T` is what the subject needs then.
///
/// A part that ends after its wait has no effect. Those who begin waits bound their number.
#[derive(Debug)]
pub struct Gathers<T> {
    open: BTreeMap<GatherId, Gather<T>>,
    begun: u64,
}

#[derive(Debug)]
struct Gather<T> {
    missing_parts: usize,
    deadline: Duration,
    state: T,
}

impl<T> Default for Gathers<T> {
    fn default() -> Self {
        let open = BTreeMap::new();
        Self { open, begun: 0 }
    }
}

impl<T> Gathers<T> {
    /// Begins to wait for at least one part.
    pub fn begin(&mut self, parts: usize, deadline: Duration, state: T) -> GatherId {
        assert!(parts > 0, "a wait without parts would never end");
        self.begun += 1;
        let id = GatherId(self.begun);
        let gather = Gather {
            missing_parts: parts,
            deadline,
            state,
        };
        self.open.insert(id, gather);
        id
    }

    /// Returns the state of a wait that has not ended.
    pub fn state(&mut self, id: GatherId) -> Option<&mut T> {
        Some(&mut self.open.get_mut(&id)?.state)
    }

    /// Lets a wait have more parts.
    pub fn add_parts(&mut self, id: GatherId, parts: usize) {
        if let Some(gather) = self.open.get_mut(&id) {
            gather.missing_parts += parts;
        }
    }

    /// Replaces the deadline of a wait.
    pub fn set_deadline(&mut self, id: GatherId, deadline: Duration) {
        if let Some(gather) = self.open.get_mut(&id) {
            gather.deadline = deadline;
        }
    }

    /// Ends one part. If it was the last one, ends the wait and returns its state.
    pub fn end_part(&mut self, id: GatherId) -> Option<T> {
        let gather = self.open.get_mut(&id)?;
        gather.missing_parts -= 1;
        if gather.missing_parts > 0 {
            return None;
        }
        self.end(id)
    }

    /// Ends a wait before its parts, and returns its state.
    pub fn end(&mut self, id: GatherId) -> Option<T> {
        Some(self.open.remove(&id)?.state)
    }

    /// Ends the waits whose deadline has passed, and returns their states.
    pub fn expire(&mut self, now: Duration) -> Vec<T> {
        let late = self
            .open
            .iter()
            .filter(|(_, gather)| gather.deadline <= now);
        let late: Vec<GatherId> = late.map(|(id, _)| *id).collect();
        late.into_iter().filter_map(|id| self.end(id)).collect()
    }

    /// Returns true if nobody waits.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_once_with_its_last_part_or_at_its_deadline() {
        let (mut gathers, at) = (Gathers::default(), Duration::from_secs);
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
