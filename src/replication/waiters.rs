//! Requests whose response is held until their operations have committed and, if necessary, the
//! followers have confirmed the owner's epoch.

use ringpost_base::error::Outcome;
use ringpost_chat::{Offset, PartitionLog, Position};

use super::step::Output;

/// A sender or reader that waits.
#[derive(Debug)]
pub(super) struct Waiter<T> {
    /// The last operation that has to be committed.
    pub(super) last: Offset,
    /// The `Confirm` that all required replicas have to answer, or 0. A read or a refusal needs
    /// one, because it has no commit to prove that this node is still the owner.
    pub(super) round: u64,
    pub(super) to: T,
    /// The outcome of each message, with its offset, or with 0 if it has none.
    pub(super) outcomes: Vec<(Offset, Outcome)>,
    /// The sender is told the position of each message, too.
    pub(super) wants_positions: bool,
}

impl<T> Waiter<T> {
    /// Answers without a commit. The outcome of accepted messages becomes unknown, and an answer
    /// that needed a confirmation becomes `Busy`.
    pub(super) fn abandon(mut self) -> Output<T> {
        for (offset, outcome) in &mut self.outcomes {
            let is_response = *outcome == Outcome::Done || outcome.is_permanent_rejection();
            if self.round > 0 && *offset == 0 && is_response {
                *outcome = Outcome::Busy;
            }
        }
        self.settle(1, 1, |_| 0, Vec::new())
    }

    /// Answers after the commit. An accepted message that fewer than `min` nodes hold gets an
    /// unknown outcome. The receipt counts at most `max` replicas, although there may be more while
    /// a partition moves.
    pub(super) fn settle(
        self,
        min: usize,
        max: usize,
        count_replicas: impl Fn(Offset) -> usize,
        positions: Vec<Position>,
    ) -> Output<T> {
        let mut copies = max;
        let outcomes = self.outcomes.into_iter().map(|(offset, outcome)| {
            if offset > 0 {
                let held = count_replicas(offset);
                if held < min {
                    return Outcome::Unknown;
                }
                copies = copies.min(held);
            }
            outcome
        });
        Output::Settled {
            outcomes: outcomes.collect(),
            copies,
            positions,
            to: self.to,
        }
    }

    /// Returns the positions of the messages in a replica, if the sender wants them.
    pub(super) fn positions(&self, replica: &PartitionLog) -> Vec<Position> {
        if !self.wants_positions {
            return Vec::new();
        }
        let offsets = self.outcomes.iter().map(|(offset, _)| *offset);
        offsets
            .map(|offset| replica.history().position(offset))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(round: u64, outcomes: &[(Offset, Outcome)]) -> Waiter<()> {
        Waiter {
            last: 9,
            round,
            to: (),
            outcomes: outcomes.to_vec(),
            wants_positions: false,
        }
    }

    fn unpack(output: Output<()>) -> (usize, Vec<Outcome>) {
        match output {
            Output::Settled {
                copies, outcomes, ..
            } => (copies, outcomes),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_message_in_a_batch_has_its_own_outcome() {
        // A temporary replica has the operations from 8 on.
        let count_replicas = |offset| 1 + usize::from(offset >= 8);
        let settled =
            |outcomes, min| unpack(waiter(0, outcomes).settle(min, 2, count_replicas, Vec::new()));
        let new = Outcome::Done;
        let old = Outcome::Repeated;
        let rejected = Outcome::InboxFull;
        let copied = [(8, old), (0, rejected), (9, new)];
        let with_gap = [(5, old), (0, rejected), (9, new)];
        assert_eq!(settled(&copied, 2), (2, vec![old, rejected, new]));
        assert_eq!(settled(&with_gap, 1), (1, vec![old, rejected, new]));
        assert_eq!(
            settled(&with_gap, 2),
            (2, vec![Outcome::Unknown, rejected, new])
        );
    }

    #[test]
    fn a_permanent_rejection_requires_confirmation() {
        let outcomes = [
            (0, Outcome::NotFound),
            (0, Outcome::InboxFull),
            (9, Outcome::Done),
        ];
        let expected = vec![Outcome::Busy, Outcome::InboxFull, Outcome::Unknown];
        assert_eq!(unpack(waiter(1, &outcomes).abandon()).1, expected);
    }
}
