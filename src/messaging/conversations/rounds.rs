//! Rounds: steps for the owners of many streams, which are repeated until each has a result or the deadline has passed.
//!
//! A link repeats nothing, and owners change. So the caller sends the steps that [`Rounds`] hands out to their present
//! owners, and reports the answers. Every step must be safe to repeat.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_protocol::link::conversations::{Step, StepResult};

/// Shortest pause before a step is repeated.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest such pause. In between it is an eighth of the time that the round has taken.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Names a round on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundId(u64);

/// Steps of one round that are to be sent now, each with its place in the round.
#[derive(Debug)]
pub struct Attempt {
    pub round: RoundId,
    pub deadline: Duration,
    pub steps: Vec<(usize, Step)>,
}

/// A round that has ended.
#[derive(Debug)]
pub struct Ended<T> {
    /// What the caller has begun it with.
    pub then: T,
    /// One for each step, in order. A step that ran out of time has [`Outcome::Unknown`] if it may have been carried out,
    /// and else [`Outcome::Unreachable`].
    pub results: Vec<StepResult>,
}

#[derive(Debug)]
struct Round<T> {
    steps: Vec<Step>,
    /// What each step would end with now, unless it is under way.
    results: Vec<StepResult>,
    under_way: Vec<bool>,
    /// Number of steps without a final result.
    open: usize,
    /// Places of the steps that wait for `repeat_at`.
    waiting: Vec<usize>,
    repeat_at: Duration,
    began: Duration,
    deadline: Duration,
    then: T,
}

impl<T> Round<T> {
    fn end(self) -> Ended<T> {
        let results = self.results.into_iter().zip(self.under_way);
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

/// The rounds of a node that have not ended. Those who begin them bound their number.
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
    /// Begins a round of at least one step. `then` comes back exactly once, in an [`Ended`].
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
            under_way: vec![true; steps.len()],
            open: steps.len(),
            steps,
            waiting: Vec::new(),
            repeat_at: now,
            began: now,
            deadline,
            then,
        };
        self.all.insert(id, round);
        attempt
    }

    /// Takes the results of some steps of an [`Attempt`], each with its place. Returns the round if these were the last.
    pub fn answered(
        &mut self,
        now: Duration,
        id: RoundId,
        results: impl IntoIterator<Item = (usize, StepResult)>,
    ) -> Option<Ended<T>> {
        use Outcome::{Busy, NotOwner, Unknown, Unreachable};
        let round = self.all.get_mut(&id)?;
        for (place, result) in results {
            let slot = &mut round.results[place];
            // The partition waits for absent nodes, and a list does not wait with it.
            let is_final = matches!(
                (&round.steps[place], &result),
                (
                    Step::Rooms(_) | Step::Summary { .. } | Step::Members { .. },
                    Err(Unreachable)
                )
            );
            if !is_final && let Err(outcome @ (NotOwner | Busy | Unreachable | Unknown)) = result {
                if outcome == Unknown {
                    *slot = result;
                }
                if round.waiting.is_empty() {
                    let spent = now.saturating_sub(round.began);
                    let pause = (spent / 8).clamp(PAUSE_MIN, PAUSE_MAX);
                    round.repeat_at = round.repeat_at.max(now + pause);
                }
                round.waiting.push(place);
            } else {
                *slot = result;
                round.open -= 1;
            }
            round.under_way[place] = false;
        }
        if round.open > 0 {
            return None;
        }
        self.all.remove(&id).map(Round::end)
    }

    /// Repeats no step of a round before this time.
    pub fn pause(&mut self, id: RoundId, until: Duration) {
        if let Some(round) = self.all.get_mut(&id) {
            round.repeat_at = round.repeat_at.max(until);
        }
    }

    /// Ends a round with the next tick, as if its deadline had passed.
    pub fn give_up(&mut self, id: RoundId) {
        if let Some(round) = self.all.get_mut(&id) {
            round.deadline = Duration::ZERO;
        }
    }

    /// Returns the steps that are to be repeated now, and the rounds whose deadline has passed.
    pub fn tick(&mut self, now: Duration) -> (Vec<Attempt>, Vec<Ended<T>>) {
        let (mut attempts, mut late) = (Vec::new(), Vec::new());
        for (&id, round) in &mut self.all {
            if now >= round.deadline {
                late.push(id);
            } else if now >= round.repeat_at && !round.waiting.is_empty() {
                let steps = round.waiting.drain(..).map(|place| {
                    round.under_way[place] = true;
                    (place, round.steps[place].clone())
                });
                attempts.push(Attempt {
                    round: id,
                    deadline: round.deadline,
                    steps: steps.collect(),
                });
            }
        }
        let late = late.iter().filter_map(|id| self.all.remove(id));
        (attempts, late.map(Round::end).collect())
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::UserId;
    use ringpost_protocol::link::conversations::StepAnswer;

    use super::*;

    const DONE: StepResult = Ok(StepAnswer::Done);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn begun(steps: usize) -> (Rounds<()>, RoundId) {
        let mut rounds = Rounds::default();
        let steps = vec![Step::Rooms(UserId::new("u").unwrap()); steps];
        let id = rounds.begin(ms(0), ms(1000), steps, ()).round;
        (rounds, id)
    }

    #[test]
    fn only_steps_without_a_final_result_are_repeated() {
        let (mut rounds, id) = begun(3);
        let first = [DONE, Err(Outcome::NotOwner), Err(Outcome::TooMany)];
        assert!(
            rounds
                .answered(ms(1), id, first.into_iter().enumerate())
                .is_none()
        );
        assert!(rounds.tick(ms(2)).0.is_empty());
        let (attempts, _) = rounds.tick(ms(50));
        assert!(matches!(attempts[0].steps[..], [(1, _)]));
        assert!(rounds.tick(ms(900)).0.is_empty());
        let ended = rounds.answered(ms(901), id, [(1, DONE)]).unwrap();
        assert_eq!(ended.results, [DONE, DONE, Err(Outcome::TooMany)]);
    }

    #[test]
    fn a_paused_round_repeats_nothing() {
        let (mut rounds, id) = begun(1);
        rounds.pause(id, ms(800));
        rounds.answered(ms(1), id, [(0, Err(Outcome::Unknown))]);
        assert!(rounds.tick(ms(799)).0.is_empty());
        assert_eq!(rounds.tick(ms(800)).0.len(), 1);
    }

    #[test]
    fn at_the_deadline_a_step_is_unknown_if_any_try_may_have_been_carried_out() {
        use Outcome::{Busy, Unknown, Unreachable};
        let (mut rounds, id) = begun(4);
        rounds.answered(
            ms(1),
            id,
            [(0, Err(Busy)), (1, Err(Unknown)), (2, Err(Busy))],
        );
        rounds.tick(ms(500));
        rounds.answered(ms(999), id, [(0, Err(Busy)), (1, Err(Busy))]);
        let (_, ended) = rounds.tick(ms(1000));
        assert_eq!(
            ended[0].results,
            [Unreachable, Unknown, Unknown, Unknown].map(Err)
        );
        assert!(rounds.answered(ms(1001), id, [(3, DONE)]).is_none());
    }
}
