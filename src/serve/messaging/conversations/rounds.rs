//! Retry logic for rounds. A *round* is a set of commands for the owners of many streams, which are
//! retried until each has a final result or the deadline passes.
//!
//! Links never retry, and ownership can change at any time. The caller therefore sends each
//! [`Attempt`] to the commands' current owners, and reports the results back to [`Rounds`]. Every command
//! must be idempotent.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_chat::Mode;
use ringpost_common::error::Outcome;
use ringpost_common::rpc::Call;
use ringpost_protocol::link::commands::CommandResult;

use super::workflow::Commands;

/// Minimum delay before a command is retried.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Maximum retry delay. Within these bounds, the delay is one eighth of the round's age.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Identifies a round within its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundId(u64);

/// The commands of a round to send now, each with its index in the round.
#[derive(Debug)]
pub struct Attempt {
    pub round: RoundId,
    pub mode: Mode,
    pub deadline: Duration,
    pub commands: Vec<(usize, Call)>,
}

/// A finished round.
#[derive(Debug)]
pub struct Ended<T> {
    /// The value passed to [`Rounds::begin`].
    pub then: T,
    /// One result per command, in order. A command that timed out has [`Outcome::Unknown`] if it may have
    /// been executed, and [`Outcome::Unreachable`] otherwise.
    pub results: Vec<CommandResult>,
}

#[derive(Debug)]
struct OpenRound<T> {
    commands: Commands,
    /// Each command's result if the round ended now. Ignored for commands in flight.
    results: Vec<CommandResult>,
    in_flight: Vec<bool>,
    /// Number of commands without a final result.
    open: usize,
    /// Indexes of the commands waiting for `retry_at`.
    waiting: Vec<usize>,
    retry_at: Duration,
    started_at: Duration,
    then: T,
}

impl<T> OpenRound<T> {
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
    all: BTreeMap<RoundId, OpenRound<T>>,
    next: u64,
}

impl<T> Default for Rounds<T> {
    fn default() -> Self {
        let all = BTreeMap::new();
        Self { all, next: 0 }
    }
}

impl<T> Rounds<T> {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Starts a round, which must have at least one command. `then` is handed back exactly once, in an
    /// [`Ended`].
    pub fn begin(&mut self, now: Duration, commands: Commands, then: T) -> Attempt {
        let id = RoundId(self.next);
        self.next += 1;
        let count = commands.calls.len();
        let attempt = Attempt {
            round: id,
            mode: commands.mode,
            deadline: commands.deadline,
            commands: commands.calls.iter().cloned().enumerate().collect(),
        };
        let round = OpenRound {
            results: vec![Err(Outcome::Unreachable); count],
            in_flight: vec![true; count],
            open: count,
            commands,
            waiting: Vec::new(),
            retry_at: now,
            started_at: now,
            then,
        };
        self.all.insert(id, round);
        attempt
    }

    /// Records the results of some of an [`Attempt`]'s commands, by index. Returns the round if it is
    /// now finished.
    pub fn record_results(
        &mut self,
        now: Duration,
        id: RoundId,
        results: impl IntoIterator<Item = (usize, CommandResult)>,
    ) -> Option<Ended<T>> {
        use Outcome::{Busy, NotOwner, Unknown, Unreachable};
        let round = self.all.get_mut(&id)?;
        for (index, result) in results {
            let slot = &mut round.results[index];
            let is_final = round.commands.fails_fast && result == Err(Unreachable);
            if !is_final && let Err(outcome @ (NotOwner | Busy | Unreachable | Unknown)) = result {
                // We will retry the command. If this attempt may have been executed, remember that, so
                // that a timeout reports `Unknown` rather than `Unreachable`.
                if outcome == Unknown {
                    *slot = result;
                }
                // The first command to fail sets the retry time, and later ones share it.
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
        self.all.remove(&id).map(OpenRound::end)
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
            round.commands.deadline = Duration::ZERO;
        }
    }

    /// Returns the commands to retry now, and the rounds that have timed out.
    pub fn tick(&mut self, now: Duration) -> (Vec<Attempt>, Vec<Ended<T>>) {
        let mut attempts = Vec::new();
        let mut expired = Vec::new();
        for (&id, round) in &mut self.all {
            if now >= round.commands.deadline {
                expired.push(id);
            } else if now >= round.retry_at && !round.waiting.is_empty() {
                let commands = round.waiting.drain(..).map(|index| {
                    round.in_flight[index] = true;
                    (index, round.commands.calls[index].clone())
                });
                attempts.push(Attempt {
                    round: id,
                    mode: round.commands.mode,
                    deadline: round.commands.deadline,
                    commands: commands.collect(),
                });
            }
        }
        let expired = expired.iter().filter_map(|id| self.all.remove(id));
        (attempts, expired.map(OpenRound::end).collect())
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::features::erasure::EraseUser;
    use ringpost_common::id::UserId;
    use ringpost_common::rpc::Payload;

    use super::*;

    fn reply() -> Payload {
        Payload::new(())
    }

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn started(commands: usize) -> (Rounds<()>, RoundId) {
        let mut rounds = Rounds::default();
        let command = EraseUser {
            user: UserId::new("u").unwrap(),
            id: None,
        };
        let commands = Commands::new(vec![command; commands], ms(1000));
        let id = rounds.begin(ms(0), commands, ()).round;
        (rounds, id)
    }

    #[test]
    fn retries_only_commands_without_final_result() {
        let (mut rounds, id) = started(3);
        let first = [Ok(reply()), Err(Outcome::NotOwner), Err(Outcome::TooMany)];
        assert!(
            rounds
                .record_results(ms(1), id, first.into_iter().enumerate())
                .is_none()
        );
        assert!(rounds.tick(ms(2)).0.is_empty());
        let (attempts, _) = rounds.tick(ms(50));
        assert!(matches!(attempts[0].commands[..], [(1, _)]));
        assert!(rounds.tick(ms(900)).0.is_empty());
        let ended = rounds
            .record_results(ms(901), id, [(1, Ok(reply()))])
            .unwrap();
        assert_eq!(
            ended.results,
            [Ok(reply()), Ok(reply()), Err(Outcome::TooMany)]
        );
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
    fn timed_out_command_is_unknown_if_any_attempt_may_have_executed() {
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
        assert!(
            rounds
                .record_results(ms(1001), id, [(3, Ok(reply()))])
                .is_none()
        );
    }
}
