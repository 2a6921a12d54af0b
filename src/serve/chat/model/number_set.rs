//! A bounded set of message sequence numbers, stored as runs. Memberships use it to track the
//! member's own messages and mentions.

use super::tally::{Number, Run, join, runs_of, subtract};

/// A set of sequence numbers, as sorted, non-overlapping runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NumberSet(Vec<Run>);

impl NumberSet {
    /// Maximum number of runs. Beyond it, the count stays exact but the oldest numbers do not.
    pub const RUNS_MAX: usize = 64;

    /// Creates a set from runs, which must be sorted and must not overlap.
    pub const fn new(runs: Vec<Run>) -> Self {
        Self(runs)
    }

    pub fn runs(&self) -> &[Run] {
        &self.0
    }

    /// Returns the heap memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        size_of_val(self.runs())
    }

    pub(crate) fn contains(&self, number: Number) -> bool {
        let run = self.0.get(self.0.partition_point(|run| run.last < number));
        run.is_some_and(|run| run.first <= number)
    }

    /// Returns the numbers that are greater than `after` and at most `through`.
    #[must_use]
    pub(crate) fn between(&self, after: Number, through: Number) -> Self {
        let clipped = self.0.iter().map(|run| Run {
            first: run.first.max(after + 1),
            last: run.last.min(through),
        });
        Self(clipped.filter(|run| run.first <= run.last).collect())
    }

    /// Returns the union, which may have more than [`Self::RUNS_MAX`] runs.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut runs = [self.runs(), other.runs()].concat();
        join(&mut runs);
        Self(runs)
    }

    pub(crate) fn insert(&mut self, number: Number) {
        self.insert_run(Run {
            first: number,
            last: number,
        });
    }

    pub(crate) fn remove(&mut self, number: Number) {
        for run in subtract(&std::mem::take(&mut self.0), &runs_of([number])) {
            self.insert_run(run);
        }
    }

    pub(crate) fn insert_run(&mut self, run: Run) {
        self.0.reserve_exact(1);
        self.0.push(run);
        join(&mut self.0);
        if self.0.len() > Self::RUNS_MAX {
            // Shift the oldest run forward to merge it with the next. Unread counts stay correct
            // unless a read ends between the two runs, or a message there is deleted.
            let oldest = self.0.remove(0);
            self.0[0].first -= oldest.last + 1 - oldest.first;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_runs_but_preserves_the_count() {
        let mut set = NumberSet::default();
        for number in (1..1000).filter(|number| number % 3 > 0) {
            set.insert(number);
            set.insert(number);
        }
        let size = |set: &NumberSet| {
            let sizes = set.runs().iter().map(|run| run.last + 1 - run.first);
            sizes.sum::<u64>()
        };
        assert_eq!((set.runs().len(), size(&set)), (NumberSet::RUNS_MAX, 666));
        assert_eq!(
            [995, 996, 997].map(|number| set.contains(number)),
            [true, false, true]
        );
        assert_eq!(size(&set.between(994, 997)), 2);
        assert_eq!(set.between(998, 2000), NumberSet::default());
    }
}
