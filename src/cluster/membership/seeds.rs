//! Tracks unreachable seeds, and rate-limits the warnings about them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::ring::view::PeerId;

/// Delay before the first warning, since the other nodes may still be starting.
const WARN_AFTER: Duration = Duration::from_secs(3);
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The outcome of calling one of a seed's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeedReply {
    /// This process responded, which may be the caller itself.
    Node(PeerId),
    /// A node responded that an earlier process still has the caller's ID.
    IdInUse,
    /// Something is running there, but did not accept the caller as a peer, for this reason.
    Rejected(String),
    /// Nothing responded, or the seed's name does not resolve.
    Silent,
    /// Looking up the seed's name timed out, so nothing is known about it.
    Unknown,
}

/// Why no peer responded at a seed address, which may resolve to several nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub reason: String,
    /// The number of nodes that rejected this one because of clock skew.
    pub clock_mismatches: usize,
}

/// Maps each failing seed (`host:port`, as configured) to its last failure and the time of the next
/// warning.
#[derive(Debug, Default)]
pub struct FailedSeeds(BTreeMap<String, (Failure, Instant)>);

impl FailedSeeds {
    /// Records the result of contacting a seed. Returns the failure if a warning is due.
    pub fn record(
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
        // As long as other nodes are up, a seed that is merely restarting does not deserve a
        // warning.
        let delay = if is_alone { WARN_AFTER } else { WARN_EVERY };
        let warn_at = self.0.get(seed).map_or(now + delay, |known| known.1);
        let is_due = now >= warn_at;
        let warn_at = if is_due { now + WARN_EVERY } else { warn_at };
        self.0.insert(seed.to_owned(), (failure, warn_at));
        self.0.get(seed).map(|known| &known.0).filter(|_| is_due)
    }

    /// Returns the seeds whose last attempt failed, with the failure.
    pub fn list(&self) -> impl ExactSizeIterator<Item = (&String, &Failure)> {
        self.0.iter().map(|(seed, (failure, _))| (seed, failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn failed(reason: &str, clock_mismatches: usize) -> Failure {
        let reason = reason.to_owned();
        Failure {
            reason,
            clock_mismatches,
        }
    }

    #[test]
    fn warns_about_a_failing_seed_after_a_delay_and_then_every_minute() {
        let mut seeds = FailedSeeds::default();
        let start = Instant::now();
        let warned = |second: &u32| {
            let failure = Some(failed("refused", 0));
            seeds
                .record(start + *second * SECOND, "b:1", failure, true)
                .is_some()
        };
        let warnings: Vec<u32> = (0..130).filter(warned).collect();
        assert_eq!(warnings, [3, 63, 123]);
    }

    #[test]
    fn a_seed_that_responds_is_no_longer_listed() {
        let mut seeds = FailedSeeds::default();
        let start = Instant::now();
        seeds.record(start, "a:1", Some(failed("no such name", 0)), true);
        seeds.record(start, "b:1", Some(failed("the clocks differ", 1)), true);
        assert_eq!(seeds.list().len(), 2);
        seeds.record(start + SECOND, "b:1", None, true);
        let left: Vec<_> = seeds.list().collect();
        assert_eq!(left, [(&"a:1".to_owned(), &failed("no such name", 0))]);
        let again = seeds.record(start + 5 * SECOND, "b:1", Some(failed("refused", 0)), true);
        assert_eq!(again, None, "a success resets the warning delay");
    }
}
