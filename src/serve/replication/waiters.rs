//! Requests whose response is held until their operations have committed and, if necessary, the
//! followers have confirmed the owner's epoch.

use ringpost_common::error::Outcome;
use ringpost_map::epoch::Offset;

use crate::history::{History, Position};
use crate::state_machine::StateMachine;
use crate::step::Output;

/// A caller that is waiting for the outcomes of its requests.
#[derive(Debug)]
pub(super) struct Waiter<T> {
    /// The last offset that must commit.
    pub(super) last: Offset,
    /// The round that all required replicas must confirm, or 0. A read or a rejection needs one,
    /// because it has no commit to prove that this node is still the owner.
    pub(super) round: u64,
    pub(super) to: T,
    /// Each request's offset, or 0 if it has none, and its outcome.
    pub(super) outcomes: Vec<(Offset, Outcome)>,
    pub(super) wants_positions: bool,
}

impl<T> Waiter<T> {
    /// Responds without a commit. Accepted writes become `Unknown`, and results that needed a
    /// confirmation become `Busy`.
    pub(super) fn abandon<S: StateMachine>(mut self) -> Output<S, T> {
        for (offset, outcome) in &mut self.outcomes {
            let is_response = *outcome == Outcome::Done || outcome.is_permanent_rejection();
            if self.round > 0 && *offset == 0 && is_response {
                *outcome = Outcome::Busy;
            }
        }
        self.settle(1, 1, |_| 0, Vec::new())
    }

    /// Responds after the commit. An accepted write with fewer than `min` replicas becomes
    /// `Unknown`. At most `max` replicas are reported, although a moving partition may have more.
    pub(super) fn settle<S: StateMachine>(
        self,
        min: usize,
        max: usize,
        count_replicas: impl Fn(Offset) -> usize,
        positions: Vec<Position>,
    ) -> Output<S, T> {
        let mut replicas = max;
        let outcomes = self.outcomes.into_iter().map(|(offset, outcome)| {
            if offset > 0 {
                let held = count_replicas(offset);
                if held < min {
                    return Outcome::Unknown;
                }
                replicas = replicas.min(held);
            }
            outcome
        });
        Output::Settled {
            outcomes: outcomes.collect(),
            replicas,
            positions,
            to: self.to,
        }
    }

    /// Returns the position of each request, if the caller asked for them.
    pub(super) fn positions(&self, history: &History) -> Vec<Position> {
        if !self.wants_positions {
            return Vec::new();
        }
        let offsets = self.outcomes.iter().map(|(offset, _)| *offset);
        offsets.map(|offset| history.position(offset)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Stateless;

    fn waiter(round: u64, outcomes: &[(Offset, Outcome)]) -> Waiter<()> {
        Waiter {
            last: 9,
            round,
            to: (),
            outcomes: outcomes.to_vec(),
            wants_positions: false,
        }
    }

    fn unpack(output: Output<Stateless, ()>) -> (usize, Vec<Outcome>) {
        match output {
            Output::Settled {
                replicas, outcomes, ..
            } => (replicas, outcomes),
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
