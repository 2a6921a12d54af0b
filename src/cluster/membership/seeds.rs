//! The seeds that do not answer, and when the log warns of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The log warns of a seed after this time, since nodes may be about to start.
const WARN_AFTER: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Why no other node has answered at a seed, which may be several nodes behind one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub reason: String,
    /// Number of nodes that refuse this one because the clocks differ.
    pub clocks: usize,
}

/// By seed as configured (`host:port`): its last failure, and the time of the next warning.
#[derive(Debug, Default)]
pub struct FailedSeeds(BTreeMap<String, (Failure, Instant)>);

impl FailedSeeds {
    /// Records the result of asking a seed. Returns the failure if the log should warn of it now.
    pub fn asked(
        &mut self,
        now: Instant,
        seed: &str,
        failure: Option<Failure>,
        is_alone: bool,
    ) -> Option<&Failure> {
        let Some(failure) = failure else {
            self.0.remove(seed);
            return None;
        };
        // While other nodes live, a node that restarts is no reason for a warning.
        let patience = if is_alone { WARN_AFTER } else { WARN_EVERY };
        let warn_at = self.0.get(seed).map_or(now + patience, |known| known.1);
        let is_due = now >= warn_at;
        let warn_at = if is_due { now + WARN_EVERY } else { warn_at };
        self.0.insert(seed.to_owned(), (failure, warn_at));
        self.0.get(seed).map(|known| &known.0).filter(|_| is_due)
    }

    /// Returns the seeds that did not answer when they were last asked, each with its last failure.
    pub fn list(&self) -> impl ExactSizeIterator<Item = (&String, &Failure)> {
        self.0.iter().map(|(seed, (failure, _))| (seed, failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn failed(reason: &str, clocks: usize) -> Failure {
        let reason = reason.to_owned();
        Failure { reason, clocks }
    }

    #[test]
    fn a_failing_seed_causes_a_warning_once_and_then_every_minute() {
        let (mut seeds, start) = (FailedSeeds::default(), Instant::now());
        let warned = |second: &u32| {
            let failure = Some(failed("refused", 0));
            seeds
                .asked(start + *second * SECOND, "b:1", failure, true)
                .is_some()
        };
        let warnings: Vec<u32> = (0..130).filter(warned).collect();
        assert_eq!(warnings, [3, 63, 123]);
    }

    #[test]
    fn a_seed_that_answers_is_no_longer_listed() {
        let (mut seeds, start) = (FailedSeeds::default(), Instant::now());
        seeds.asked(start, "a:1", Some(failed("no such name", 0)), true);
        seeds.asked(start, "b:1", Some(failed("the clocks differ", 1)), true);
        assert_eq!(seeds.list().len(), 2);
        seeds.asked(start + SECOND, "b:1", None, true);
        let left: Vec<_> = seeds.list().collect();
        assert_eq!(left, [(&"a:1".to_owned(), &failed("no such name", 0))]);
        let again = seeds.asked(start + 5 * SECOND, "b:1", Some(failed("refused", 0)), true);
        assert_eq!(again, None, "the time before a warning starts over");
    }
}
