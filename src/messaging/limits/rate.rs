//! Token buckets: a number of events a second on average, and a burst after a pause.

use std::time::Duration;

/// Longest pause for which a source is held back. After a longer silence a client may give up the connection.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A rate limit for each of many sources, by the generic cell rate algorithm (ITU-T I.371).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    interval_ns: u64,
    burst_ns: u64,
}

/// The token bucket of one source, stored as the time at which it is full again, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bucket(u64);

impl Rate {
    /// Allows `per_second` events on average and `burst` at once after a pause. Both are at least 1.
    pub fn new(per_second: u32, burst: u32) -> Self {
        Self::every(Duration::from_secs(1) / per_second.max(1), burst)
    }

    /// Allows one event in each `interval` on average, and `burst` at once after a pause.
    pub fn every(interval: Duration, burst: u32) -> Self {
        let interval_ns = nanoseconds(interval);
        Self {
            interval_ns,
            burst_ns: interval_ns * u64::from(burst.max(1)),
        }
    }

    /// Returns whether one more event may pass now, and counts it if so. Times count from an arbitrary, common origin.
    pub fn take(&self, used: &mut Bucket, now: Duration) -> bool {
        let now = nanoseconds(now);
        let full_at = used.0.max(now) + self.interval_ns;
        let pass = full_at - now <= self.burst_ns;
        if pass {
            used.0 = full_at;
        }
        pass
    }

    /// Charges events that have already passed. Returns the pause until the source is within its burst again, at most
    /// [`PAUSE_MAX`]. The debt above that is dropped.
    pub fn charge(&self, used: &mut Bucket, events: u32, now: Duration) -> Duration {
        let now = nanoseconds(now);
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        let full_at = used.0.max(now).saturating_add(cost);
        let within = now.saturating_add(self.burst_ns);
        used.0 = full_at.min(within.saturating_add(nanoseconds(PAUSE_MAX)));
        Duration::from_nanos(used.0.saturating_sub(within))
    }

    /// Books events that will happen later. Returns how long the caller has to wait until the earlier
    /// events are within the burst. If that is more than `wait_max`, books nothing and returns `None`.
    /// Unlike [`Self::charge`] it drops no debt, so each caller gets a later time than the one before.
    pub fn book(
        &self,
        used: &mut Bucket,
        events: u32,
        wait_max: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let now = nanoseconds(now);
        let wait = Duration::from_nanos(used.0.saturating_sub(now.saturating_add(self.burst_ns)));
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        (wait <= wait_max).then(|| {
            used.0 = used.0.max(now).saturating_add(cost);
            wait
        })
    }

    /// Charges an estimate. Returns the number of events that may be refunded, which
    /// excludes the debt that [`Self::charge`] has dropped.
    pub fn reserve(&self, used: &mut Bucket, events: u32, now: Duration) -> u32 {
        let before = used.0.max(nanoseconds(now));
        self.charge(used, events, now);
        let added = used.0.saturating_sub(before).checked_div(self.interval_ns);
        added.map_or(0, |added| u32::try_from(added).unwrap_or(events))
    }

    /// Takes back events that [`Self::reserve`] has returned.
    pub fn refund(&self, used: &mut Bucket, events: u32) {
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        used.0 = used.0.saturating_sub(cost);
    }
}

impl Bucket {
    /// Returns whether the bucket is full, so that the state of the source can be dropped.
    pub fn is_full(self, now: Duration) -> bool {
        self.0 <= nanoseconds(now)
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_source_has_a_burst_and_then_the_rate() {
        let rate = Rate::new(10, 30);
        let (mut one, mut other) = (Bucket::default(), Bucket::default());
        let passed = |used: &mut Bucket, ms| {
            let now = Duration::from_millis(ms);
            (0..100).filter(|_| rate.take(used, now)).count()
        };
        assert_eq!(passed(&mut one, 1_000), 30);
        assert_eq!(passed(&mut one, 1_500), 5);
        assert_eq!(passed(&mut other, 1_500), 30);
        assert!(!one.is_full(Duration::from_millis(4_499)));
        assert!(one.is_full(Duration::from_millis(4_500)));
        assert_eq!(passed(&mut one, 60_000), 30);
    }

    #[test]
    fn a_refund_takes_back_only_what_the_estimate_has_added() {
        let (rate, now) = (Rate::new(10, 10), Duration::from_secs(100));
        for events in [20, 55, 1000] {
            let mut used = Bucket::default();
            let debt = rate.charge(&mut used, events, now);
            let reserved = rate.reserve(&mut used, 20, now);
            rate.refund(&mut used, reserved);
            assert_eq!(rate.charge(&mut used, 0, now), debt);
        }
    }

    proptest! {
        #[test]
        fn the_burst_and_the_rate_are_never_exceeded(
            per_second in 1_u32..5_000,
            burst in 1_u32..5_000,
            steps in proptest::collection::vec((0_u64..200_000, 1_usize..50), 1..200),
        ) {
            let rate = Rate::new(per_second, burst);
            let (mut used, mut now_us, mut passed) = (Bucket::default(), 0, 0_u64);
            for (us, tries) in steps {
                now_us += us;
                let now = Duration::from_micros(now_us);
                passed += (0..tries).filter(|_| rate.take(&mut used, now)).count() as u64;
                // The interval is rounded down to a nanosecond.
                let interval = 1_000_000_000 / u64::from(per_second);
                prop_assert!(passed <= u64::from(burst) + now_us * 1_000 / interval);
            }
        }
    }
}
