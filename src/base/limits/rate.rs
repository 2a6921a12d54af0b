//! Token buckets, which enforce an average rate while allowing bursts.
//!
//! Instead of counting tokens, a bucket stores the time at which it will be full again. Each event
//! pushes that time back by one interval, and is allowed if the time stays within `burst` intervals
//! of now. Refilling therefore needs no timer.
//!
//! For example, at 10 events per second with a burst of 5, five simultaneous events push the time
//! 500 ms ahead. A sixth has to wait 100 ms. If we charge it anyway, those 100 ms are the source's
//! *debt*.

use std::time::Duration;

/// The longest that a source is ever throttled. A client might treat a longer silence as a dead
/// connection.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A rate limit that uses the generic cell rate algorithm (ITU-T I.371). One `Rate` can be shared
/// by many sources, each with its own [`Bucket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    interval_ns: u64,
    burst_ns: u64,
}

/// One source's token bucket, stored as the time at which it will be full again, in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bucket(u64);

impl Rate {
    /// Allows an average of `per_second` events, in bursts of up to `burst`. Zero is treated as 1
    /// for both.
    pub fn new(per_second: u32, burst: u32) -> Self {
        Self::every(Duration::from_secs(1) / per_second.max(1), burst)
    }

    /// Allows an average of one event per `interval`, in bursts of up to `burst`.
    pub fn every(interval: Duration, burst: u32) -> Self {
        let interval_ns = nanoseconds(interval);
        Self {
            interval_ns,
            burst_ns: interval_ns * u64::from(burst.max(1)),
        }
    }

    /// Takes a token if one is available, and returns whether it did. Times are measured from an
    /// arbitrary common origin.
    pub fn take(&self, bucket: &mut Bucket, now: Duration) -> bool {
        let now = nanoseconds(now);
        let full_at = bucket.0.max(now) + self.interval_ns;
        let is_allowed = full_at - now <= self.burst_ns;
        if is_allowed {
            bucket.0 = full_at;
        }
        is_allowed
    }

    /// Charges for events that have already happened. Returns how long the source must pause to get
    /// back within its burst. The pause is capped at [`PAUSE_MAX`], and any debt beyond that is
    /// forgiven.
    pub fn charge(&self, bucket: &mut Bucket, events: u32, now: Duration) -> Duration {
        let now = nanoseconds(now);
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        let full_at = bucket.0.max(now).saturating_add(cost);
        // Anything beyond `burst_end` is debt.
        let burst_end = now.saturating_add(self.burst_ns);
        bucket.0 = full_at.min(burst_end.saturating_add(nanoseconds(PAUSE_MAX)));
        Duration::from_nanos(bucket.0.saturating_sub(burst_end))
    }

    /// Books future events, and returns how long the caller must wait for earlier events to fall
    /// within the burst. If that exceeds `wait_max`, books nothing and returns `None`.
    ///
    /// Unlike [`Self::charge`], this never forgives debt, so each caller is scheduled after the
    /// previous one.
    pub fn book(
        &self,
        bucket: &mut Bucket,
        events: u32,
        wait_max: Duration,
        now: Duration,
    ) -> Option<Duration> {
        let now = nanoseconds(now);
        let wait = Duration::from_nanos(bucket.0.saturating_sub(now.saturating_add(self.burst_ns)));
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        (wait <= wait_max).then(|| {
            bucket.0 = bucket.0.max(now).saturating_add(cost);
            wait
        })
    }

    /// Charges an estimate. Returns the number of refundable events, which excludes any debt that
    /// [`Self::charge`] forgave.
    pub fn reserve(&self, bucket: &mut Bucket, events: u32, now: Duration) -> u32 {
        let before = bucket.0.max(nanoseconds(now));
        self.charge(bucket, events, now);
        let added = bucket
            .0
            .saturating_sub(before)
            .checked_div(self.interval_ns);
        added.map_or(0, |added| u32::try_from(added).unwrap_or(events))
    }

    /// Refunds events that were returned by [`Self::reserve`].
    pub fn refund(&self, bucket: &mut Bucket, events: u32) {
        let cost = self.interval_ns.saturating_mul(u64::from(events));
        bucket.0 = bucket.0.saturating_sub(cost);
    }
}

impl Bucket {
    /// Returns whether the bucket is full, in which case the source's state can be dropped.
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
    fn each_source_gets_a_burst_and_then_the_steady_rate() {
        let rate = Rate::new(10, 30);
        let mut one = Bucket::default();
        let mut other = Bucket::default();
        let passed = |bucket: &mut Bucket, ms| {
            let now = Duration::from_millis(ms);
            (0..100).filter(|_| rate.take(bucket, now)).count()
        };
        assert_eq!(passed(&mut one, 1_000), 30);
        assert_eq!(passed(&mut one, 1_500), 5);
        assert_eq!(passed(&mut other, 1_500), 30);
        assert!(!one.is_full(Duration::from_millis(4_499)));
        assert!(one.is_full(Duration::from_millis(4_500)));
        assert_eq!(passed(&mut one, 60_000), 30);
    }

    #[test]
    fn refunds_only_what_was_reserved() {
        let rate = Rate::new(10, 10);
        let now = Duration::from_secs(100);
        for events in [20, 55, 1000] {
            let mut bucket = Bucket::default();
            let debt = rate.charge(&mut bucket, events, now);
            let reserved = rate.reserve(&mut bucket, 20, now);
            rate.refund(&mut bucket, reserved);
            assert_eq!(rate.charge(&mut bucket, 0, now), debt);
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
            let mut bucket = Bucket::default();
            let mut now_us = 0;
            let mut passed = 0_u64;
            for (us, tries) in steps {
                now_us += us;
                let now = Duration::from_micros(now_us);
                passed += (0..tries).filter(|_| rate.take(&mut bucket, now)).count() as u64;
                // The interval is rounded down to whole nanoseconds.
                let interval = 1_000_000_000 / u64::from(per_second);
                prop_assert!(passed <= u64::from(burst) + now_us * 1_000 / interval);
            }
        }
    }
}
