//! Retry logic for rounds. A *round* is a set of steps for the owners of many streams, which are
//! retried until each has a final result or the deadline passes.
//!
//! Links never retry, and ownership can change at any time. The caller therefore sends each
//! [`Attempt`] to the steps' current owners, and reports the results back to [`Rounds`]. Every step
//! must be idempotent.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_protocol::link::conversations::{Step, StepResult};

/// Minimum delay before a step is retried.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Maximum retry delay. Within these bounds, the delay is one eighth of the round's age.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Identifies a round within its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundId(u64);

/// The steps of a round to send now, each with its index in the round.
#[derive(Debug)]
pub struct Attempt {
    pub round: RoundId,
    pub deadline: Duration,
    pub steps: Vec<(usize, Step)>,
}

/// A finished round.
#[derive(Debug)]
pub struct Ended<T> {
    /// The value passed to [`Rounds::begin`].
    pub then: T,
    /// One result per step, in order. A step that timed out has [`Outcome::Unknown`] if it may have
    /// been executed, and [`Outcome::Unreachable`] otherwise.
    pub results: Vec<StepResult>,
}

#[derive(Debug)]
struct Round<T> {
    steps: Vec<Step>,
    /// Each step's result if the round ended now. Ignored for steps in flight.
    results: Vec<StepResult>,
    in_flight: Vec<bool>,
    /// Number of steps without a final result.
    open: usize,
    /// Indexes of the steps waiting for `retry_at`.
    waiting: Vec<usize>,
    retry_at: Duration,
    started_at: Duration,
    deadline: Duration,
    then: T,
}

impl<T> Round<T> {
    fn end(self) -> Ended<T> {
        let results = self.results.into_iter().zip(self.in_flight);
        let results = results.map(|(result, is_sent)| {
            if is_sent {
                Err(Outcome::Unknown)
            } else {
                result
            }
        });
        Ended {
            then: self.then,
            results: results.collect(),
        }
    }
}

/// A node's unfinished rounds. Callers are responsible for bounding their number.
#[derive(Debug)]
pub struct Rounds<T> {
    all: BTreeMap<RoundId, Round<T>>,
    next: u64,
}

impl<T> Default for Rounds<T> {
    fn default() -> Self {
        let all = BTreeMap::new();
        Self { all, next: 0 }
    }
}

impl<T> Rounds<T> {
    /// Starts a round, which must have at least one step. `then` is handed back exactly once, in an
    /// [`Ended`].
    pub fn begin(
        &mut self,
        now: Duration,
        deadline: Duration,
        steps: Vec<Step>,
        then: T,
    ) -> Attempt {
        let id = RoundId(self.next);
        self.next += 1;
        let attempt = Attempt {
            round: id,
            deadline,
            steps: steps.iter().cloned().enumerate().collect(),
        };
        let round = Round {
            results: vec![Err(Outcome::Unreachable); steps.len()],
            in_flight: vec![true; steps.len()],
            open: steps.len(),
            steps,
            waiting: Vec::new(),
            retry_at: now,
            started_at: now,
            deadline,
            then,
        };
        self.all.insert(id, round);
        attempt
    }

    /// Records the results of some of an [`Attempt`]'s steps, by index. Returns the round if it is
    /// now finished.
    pub fn record_results(
        &mut self,
        now: Duration,
        id: RoundId,
        results: impl IntoIterator<Item = (usize, StepResult)>,
    ) -> Option<Ended<T>> {
        use Outcome::{Busy, NotOwner, Unknown, Unreachable};
        let round = self.all.get_mut(&id)?;
        for (index, result) in results {
            let slot = &mut round.results[index];
            // `Unreachable` is normally retried. From an owner, though, it means that the partition
            // is unavailable until absent nodes return, and list queries do not wait for that.
            let is_final = matches!(
                (&round.steps[index], &result),
                (
                    Step::Rooms(_) | Step::Summary { .. } | Step::Members { .. },
                    Err(Unreachable)
                )
            );
            if !is_final && let Err(outcome @ (NotOwner | Busy | Unreachable | Unknown)) = result {
                // We will retry the step. If this attempt may have been executed, remember that, so
                // that a timeout reports `Unknown` rather than `Unreachable`.
                if outcome == Unknown {
                    *slot = result;
                }
                // The first step to fail sets the retry time, and later ones share it.
                if round.waiting.is_empty() {
                    let spent = now.saturating_sub(round.started_at);
                    let pause = (spent / 8).clamp(PAUSE_MIN, PAUSE_MAX);
                    round.retry_at = round.retry_at.max(now + pause);
                }
                round.waiting.push(index);
            } else {
                *slot = result;
                round.open -= 1;
            }
            round.in_flight[index] = false;
        }
        if round.open > 0 {
            return None;
        }
        self.all.remove(&id).map(Round::end)
    }

    /// Delays all of a round's retries until at least `until`.
    pub fn pause(&mut self, id: RoundId, until: Duration) {
        if let Some(round) = self.all.get_mut(&id) {
            round.retry_at = round.retry_at.max(until);
        }
    }

    /// Makes a round time out on the next tick.
    pub fn abort(&mut self, id: RoundId) {
        if let Some(round) = self.all.get_mut(&id) {
            round.deadline = Duration::ZERO;
        }
    }

    /// Returns the steps to retry now, and the rounds that have timed out.
    pub fn tick(&mut self, now: Duration) -> (Vec<Attempt>, Vec<Ended<T>>) {
        let mut attempts = Vec::new();
        let mut expired = Vec::new();
        for (&id, round) in &mut self.all {
            if now >= round.deadline {
                expired.push(id);
            } else if now >= round.retry_at && !round.waiting.is_empty() {
                let steps = round.waiting.drain(..).map(|index| {
                    round.in_flight[index] = true;
                    (index, round.steps[index].clone())
                });
                attempts.push(Attempt {
                    round: id,
                    deadline: round.deadline,
                    steps: steps.collect(),
                });
            }
        }
        let expired = expired.iter().filter_map(|id| self.all.remove(id));
        (attempts, expired.map(Round::end).collect())
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::UserId;
    use ringpost_protocol::link::conversations::StepOutput;

    use super::*;

    const DONE: StepResult = Ok(StepOutput::Done);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn started(steps: usize) -> (Rounds<()>, RoundId) {
        let mut rounds = Rounds::default();
        let steps = vec![Step::Rooms(UserId::new("u").unwrap()); steps];
        let id = rounds.begin(ms(0), ms(1000), steps, ()).round;
        (rounds, id)
    }

    #[test]
    fn retries_only_steps_without_final_result() {
        let (mut rounds, id) = started(3);
        let first = [DONE, Err(Outcome::NotOwner), Err(Outcome::TooMany)];
        assert!(
            rounds
                .record_results(ms(1), id, first.into_iter().enumerate())
                .is_none()
        );
        assert!(rounds.tick(ms(2)).0.is_empty());
        let (attempts, _) = rounds.tick(ms(50));
        assert!(matches!(attempts[0].steps[..], [(1, _)]));
        assert!(rounds.tick(ms(900)).0.is_empty());
        let ended = rounds.record_results(ms(901), id, [(1, DONE)]).unwrap();
        assert_eq!(ended.results, [DONE, DONE, Err(Outcome::TooMany)]);
    }

    #[test]
    fn paused_round_does_not_retry() {
        let (mut rounds, id) = started(1);
        rounds.pause(id, ms(800));
        rounds.record_results(ms(1), id, [(0, Err(Outcome::Unknown))]);
        assert!(rounds.tick(ms(799)).0.is_empty());
        assert_eq!(rounds.tick(ms(800)).0.len(), 1);
    }

    #[test]
    fn timed_out_step_is_unknown_if_any_attempt_may_have_executed() {
        use Outcome::{Busy, Unknown, Unreachable};
        let (mut rounds, id) = started(4);
        rounds.record_results(
            ms(1),
            id,
            [(0, Err(Busy)), (1, Err(Unknown)), (2, Err(Busy))],
        );
        rounds.tick(ms(500));
        rounds.record_results(ms(999), id, [(0, Err(Busy)), (1, Err(Busy))]);
        let (_, ended) = rounds.tick(ms(1000));
        assert_eq!(
            ended[0].results,
            [Unreachable, Unknown, Unknown, Unknown].map(Err)
        );
        assert!(rounds.record_results(ms(1001), id, [(3, DONE)]).is_none());
    }
}
