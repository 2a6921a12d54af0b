//! Exponential backoff with full jitter.
//!
//! Of the strategies compared in "Exponential Backoff and Jitter" (AWS Architecture Blog, 2015),
//! full jitter makes the fewest calls.

use std::time::Duration;

/// Generates retry delays. Each delay is random between `min` and a ceiling that doubles after
/// every attempt, up to `max`.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    first: Duration,
    max: Duration,
    ceiling: Duration,
}

impl Backoff {
    /// Creates a backoff whose first delay is random between `min` and `first`, so that clients
    /// that fail at the same time do not retry in lockstep.
    pub fn spread(min: Duration, first: Duration, max: Duration) -> Self {
        Self {
            min,
            first,
            max,
            ceiling: first,
        }
    }

    /// Returns the next delay. `random` must be uniformly distributed over all `u32` values.
    pub fn next(&mut self, random: u32) -> Duration {
        let ceiling = self.ceiling;
        self.ceiling = (ceiling * 2).min(self.max);
        let fraction = f64::from(random) / f64::from(u32::MAX);
        self.min + ceiling.saturating_sub(self.min).mul_f64(fraction)
    }

    /// Resets the ceiling to its initial value. Call this after a success.
    pub fn reset(&mut self) {
        self.ceiling = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_stay_in_bounds_and_grow_to_the_maximum() {
        let min = Duration::from_millis(20);
        let max = Duration::from_secs(1);
        let mut backoff = Backoff::spread(min, min, max);
        for step in 0..40_u32 {
            let delay = backoff.next(step.wrapping_mul(2_654_435_761));
            assert!(delay >= min && delay <= max, "{delay:?}");
        }
        assert_eq!(backoff.next(u32::MAX), max);
        backoff.reset();
        assert_eq!(backoff.next(u32::MAX), min);
    }

    #[test]
    fn the_first_delay_is_jittered() {
        let min = Duration::ZERO;
        let first = Duration::from_secs(1);
        let mut backoff = Backoff::spread(min, first, Duration::from_secs(8));
        assert_eq!(backoff.next(u32::MAX / 2).as_millis(), 500);
        assert_eq!(backoff.next(u32::MAX), first * 2);
        backoff.reset();
        assert_eq!(backoff.next(0), min);
    }
}
