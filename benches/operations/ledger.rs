//! What has become of each send.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ringpost::client::SendError;

#[derive(Clone, Copy)]
enum Outcome {
    Unanswered,
    /// The client had too many outstanding sends to take this one.
    HeldBack,
    Accepted(Instant),
    /// `code` is an index into [`Entries::codes`].
    Failed {
        at: Instant,
        code: usize,
    },
}

struct Entry {
    /// When the message was to be sent. Times count from here, so a load generator that is late hides no delay.
    due: Instant,
    outcome: Outcome,
}

#[derive(Default)]
struct Entries {
    sends: Vec<Entry>,
    codes: Vec<String>,
}

/// Has an entry for each send, so it is bounded by the rate and the duration of a scenario.
#[derive(Default)]
pub struct Ledger(Mutex<Entries>);

impl Ledger {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a send, and returns its number for [`Self::answered`].
    pub fn sent(&self, due: Instant) -> usize {
        let (mut entries, outcome) = (self.entries(), Outcome::Unanswered);
        entries.sends.push(Entry { due, outcome });
        entries.sends.len() - 1
    }

    pub fn held_back(&self, due: Instant) {
        let outcome = Outcome::HeldBack;
        self.entries().sends.push(Entry { due, outcome });
    }

    /// Records an answer. Prints the first error with each code.
    pub fn answered(&self, number: usize, error: Option<&SendError>) {
        let (mut entries, at) = (self.entries(), Instant::now());
        let outcome = error.map_or(Outcome::Accepted(at), |error| {
            let name = match error {
                SendError::Failed(failure) => failure.code.as_str(),
                _ if error.is_definite() => "not sent",
                _ => "unknown",
            };
            let known = entries.codes.iter().position(|code| code == name);
            let code = known.unwrap_or_else(|| {
                println!("       (a send has failed: {error})");
                entries.codes.push(name.to_owned());
                entries.codes.len() - 1
            });
            Outcome::Failed { at, code }
        });
        entries.sends[number].outcome = outcome;
    }

    /// Returns the number of good receipts that have come in this time.
    pub fn accepted_in(&self, time: &Range<Instant>) -> usize {
        let is_accepted =
            |send: &&Entry| matches!(send.outcome, Outcome::Accepted(at) if time.contains(&at));
        self.entries().sends.iter().filter(is_accepted).count()
    }

    /// Returns the time of each answer, and whether it was a good receipt.
    pub fn answers(&self) -> Vec<(Instant, bool)> {
        let answer = |send: &Entry| match send.outcome {
            Outcome::Accepted(at) => Some((at, true)),
            Outcome::Failed { at, .. } => Some((at, false)),
            Outcome::Unanswered | Outcome::HeldBack => None,
        };
        self.entries().sends.iter().filter_map(answer).collect()
    }

    /// Sums up the sends that were due in this time.
    pub fn summary(&self, time: &Range<Instant>) -> Summary {
        let entries = self.entries();
        let mut summary = Summary::default();
        for send in entries.sends.iter().filter(|send| time.contains(&send.due)) {
            summary.sends += 1;
            let failure = match send.outcome {
                Outcome::Accepted(at) => {
                    summary.times.push(at - send.due);
                    continue;
                }
                Outcome::Unanswered => "without an answer",
                Outcome::HeldBack => "held back by a full client",
                Outcome::Failed { code, .. } => &entries.codes[code],
            };
            *summary.failures.entry(failure.to_owned()).or_default() += 1;
        }
        summary.times.sort_unstable();
        summary
    }
}

/// What has become of the sends of some time.
#[derive(Default)]
pub struct Summary {
    pub sends: usize,
    /// The time until each good receipt, the shortest first.
    times: Vec<Duration>,
    failures: BTreeMap<String, usize>,
}

impl Summary {
    pub fn are_all_accepted(&self) -> bool {
        self.sends > 0 && self.failures.is_empty()
    }

    pub fn failed_with(&self, code: &str) -> usize {
        self.failures.get(code).copied().unwrap_or(0)
    }

    /// Returns the time within which this part of all sends was accepted, or `None` if fewer were accepted at all.
    pub fn percentile(&self, percent: usize) -> Option<Duration> {
        let rank = (self.sends * percent).div_ceil(100);
        self.times.get(rank.checked_sub(1)?).copied()
    }

    /// Describes the sends that were not accepted.
    pub fn failures(&self) -> String {
        let kinds = self
            .failures
            .iter()
            .map(|(code, count)| format!("; {count} {code}"));
        let failed = self.sends - self.times.len();
        format!("{failed} of {}{}", self.sends, kinds.collect::<String>())
    }

    /// Describes the times until the receipts.
    pub fn times(&self) -> String {
        let [half, most, all] = [50, 99, 100].map(|percent| match self.percentile(percent) {
            Some(time) => format!("within {} ms", time.as_millis()),
            None => "not reached".to_owned(),
        });
        format!("50 % {half}, 99 % {most}, 100 % {all}, of {}", self.sends)
    }
}
