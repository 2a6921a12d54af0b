//! Exponential back-off with full jitter.
//!
//! Full jitter makes the fewest calls of those in "Exponential Backoff and Jitter" (AWS Architecture Blog, 2015).

use std::time::Duration;

/// Pauses that grow from `min` towards `max`; the upper bound doubles each time.
#[derive(Debug, Clone)]
pub struct Backoff {
    min: Duration,
    first: Duration,
    max: Duration,
    ceiling: Duration,
}

impl Backoff {
    /// Creates a backoff whose first pause is random, from `min` to `first`, so that
    /// clients that fail together do not retry together.
    pub fn spread(min: Duration, first: Duration, max: Duration) -> Self {
        Self {
            min,
            first,
            max,
            ceiling: first,
        }
    }

    /// The next pause. `random` is uniform over all `u32`.
    pub fn next(&mut self, random: u32) -> Duration {
        let ceiling = self.ceiling;
        self.ceiling = (ceiling * 2).min(self.max);
        let part = f64::from(random) / f64::from(u32::MAX);
        self.min + ceiling.saturating_sub(self.min).mul_f64(part)
    }

    /// Begins again with the shortest delays, after a success.
    pub fn reset(&mut self) {
        self.ceiling = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_stay_in_their_bounds_and_grow_to_the_maximum() {
        let (min, max) = (Duration::from_millis(20), Duration::from_secs(1));
        let mut backoff = Backoff::spread(min, min, max);
        for step in 0..40_u32 {
            let wait = backoff.next(step.wrapping_mul(2_654_435_761));
            assert!(wait >= min && wait <= max, "{wait:?}");
        }
        assert_eq!(backoff.next(u32::MAX), max);
        backoff.reset();
        assert_eq!(backoff.next(u32::MAX), min);
    }

    #[test]
    fn the_first_wait_is_spread_over_its_range() {
        let (min, first) = (Duration::ZERO, Duration::from_secs(1));
        let mut backoff = Backoff::spread(min, first, Duration::from_secs(8));
        assert_eq!(backoff.next(u32::MAX / 2).as_millis(), 500);
        assert_eq!(backoff.next(u32::MAX), first * 2);
        backoff.reset();
        assert_eq!(backoff.next(0), min);
    }
}
