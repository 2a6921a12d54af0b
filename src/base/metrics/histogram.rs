//! A histogram of durations that threads fill without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets, in seconds: from a delivery within one node to the default request timeout.
pub const BOUNDS: [f64; 17] = [
    0.000_025, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
    0.5, 1.0, 2.5, 5.0, 15.0,
];

/// A histogram of durations. Recording takes two atomic additions and no lock.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    sum_ns: AtomicU64,
}

impl Histogram {
    /// Records one duration.
    pub fn record(&self, took: Duration) {
        self.record_many(took, 1);
    }

    /// Records the same duration `count` times.
    pub fn record_many(&self, took: Duration, count: u64) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let seconds = took.as_secs_f64();
        let bucket = BOUNDS.partition_point(|bound| *bound < seconds);
        self.buckets[bucket].fetch_add(count, Ordering::Relaxed);
        self.sum_ns
            .fetch_add(ns.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns the present counts. A duration that is recorded meanwhile may be in the buckets and not yet in the sum.
    pub fn get(&self) -> Durations {
        let buckets = self.buckets.iter().map(|b| b.load(Ordering::Relaxed));
        let sum = Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed));
        let buckets = buckets.collect();
        Durations { buckets, sum }
    }
}

/// A snapshot of a histogram.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Durations {
    /// Number of durations in each bucket. Each bucket counts durations up to its bound in [`BOUNDS`] and above the
    /// previous bound. The last bucket counts those above all bounds.
    pub buckets: Vec<u64>,
    /// The sum of all durations.
    pub sum: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(durations: &[u64]) -> Durations {
        let histogram = Histogram::default();
        for ns in durations {
            histogram.record(Duration::from_nanos(*ns));
        }
        histogram.get()
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let durations = of(&[25_000, 25_001, u64::MAX / 2]);
        let mut expected = [0; BOUNDS.len() + 1];
        (expected[0], expected[1], expected[BOUNDS.len()]) = (1, 1, 1);
        assert_eq!(durations.buckets, expected);
        assert_eq!(durations.sum, Duration::from_nanos(50_001 + u64::MAX / 2));
    }
}
