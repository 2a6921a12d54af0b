//! The messages that a member has sent while it had unread ones. They are never unread for it.

use std::sync::Arc;

use super::tally::{Number, Run};

/// The numbers of a member's own messages after its count. Most members have none, and pay for one
/// pointer.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::rc_buffer,
    reason = "a slice would take two words in each membership"
)]
pub struct OwnMessages(Option<Arc<Vec<Run>>>);

impl OwnMessages {
    /// Maximum number of runs. A member gets one more each time it writes after somebody else without reading.
    pub const RUNS_MAX: usize = 64;

    /// Takes runs that rise and do not overlap.
    pub fn new(runs: Vec<Run>) -> Self {
        Self((!runs.is_empty()).then(|| Arc::new(runs)))
    }

    /// Returns the runs, which rise and do not overlap.
    pub fn runs(&self) -> &[Run] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Returns the memory of the runs, in bytes.
    pub(super) fn size(&self) -> usize {
        const ALLOCATIONS: usize = 64;
        usize::from(self.0.is_some()) * ALLOCATIONS + size_of_val(self.runs())
    }

    /// Returns true if the message with this number is one of these.
    pub(super) fn contains(&self, number: Number) -> bool {
        let runs = self.runs();
        let run = runs.get(runs.partition_point(|run| run.last < number));
        run.is_some_and(|run| run.first <= number)
    }

    /// Returns the messages after the number `after`, up to `through`.
    #[must_use]
    pub(super) fn between(&self, after: Number, through: Number) -> Self {
        let clipped = self.runs().iter().map(|run| Run {
            first: run.first.max(after + 1),
            last: run.last.min(through),
        });
        Self::new(clipped.filter(|run| run.first <= run.last).collect())
    }

    /// Returns these messages and a later one.
    #[must_use]
    pub(super) fn and(&self, number: Number) -> Self {
        let mut runs = Vec::with_capacity(self.runs().len() + 1);
        runs.extend(self.runs());
        match runs.last_mut() {
            Some(Run { last, .. }) if number <= *last + 1 => *last = number.max(*last),
            _ => runs.push(Run {
                first: number,
                last: number,
            }),
        }
        if runs.len() > Self::RUNS_MAX {
            // Move the oldest run up to the next one. The count stays right, unless a read ends between the two, or one of
            // the messages there is deleted.
            let oldest = runs.remove(0);
            runs[0].first -= oldest.last + 1 - oldest.first;
        }
        Self::new(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_messages_are_bounded_and_keep_their_number() {
        let numbers = (1..1000).filter(|number| number % 3 > 0);
        let own = numbers.fold(OwnMessages::default(), |own, number| {
            own.and(number).and(number)
        });
        let length = |own: &OwnMessages| {
            own.runs()
                .iter()
                .map(|run| run.last + 1 - run.first)
                .sum::<u64>()
        };
        assert_eq!(
            (own.runs().len(), length(&own)),
            (OwnMessages::RUNS_MAX, 666)
        );
        assert_eq!(
            [995, 996, 997].map(|number| own.contains(number)),
            [true, false, true]
        );
        assert_eq!(length(&own.between(994, 997)), 2);
        assert_eq!(own.between(998, 2000), OwnMessages::default());
    }
}
