//! A lock-free histogram of durations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The buckets' upper bounds in seconds, ranging from a node-local delivery to the default request
/// timeout.
pub const BOUNDS: [f64; 17] = [
    0.000_025, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
    0.5, 1.0, 2.5, 5.0, 15.0,
];

/// A histogram of durations. Recording a value costs two atomic additions.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BOUNDS.len() + 1],
    sum_ns: AtomicU64,
}

impl Histogram {
    /// Records a duration.
    pub fn record(&self, duration: Duration) {
        self.record_many(duration, 1);
    }

    /// Records the same duration `count` times.
    pub fn record_many(&self, duration: Duration, count: u64) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let seconds = duration.as_secs_f64();
        let bucket = BOUNDS.partition_point(|bound| *bound < seconds);
        self.buckets[bucket].fetch_add(count, Ordering::Relaxed);
        self.sum_ns
            .fetch_add(ns.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns a snapshot. It is not atomic: a concurrently recorded duration may appear in the
    /// buckets but not yet in the sum.
    pub fn get(&self) -> Snapshot {
        let buckets = self
            .buckets
            .iter()
            .map(|b| b.load(Ordering::Relaxed))
            .collect();
        let sum = Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed));
        Snapshot { buckets, sum }
    }
}

/// A snapshot of a histogram.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The non-cumulative count for each bucket. Bucket `i` covers durations above `BOUNDS[i - 1]`,
    /// up to and including `BOUNDS[i]`. The last bucket has no upper bound.
    pub buckets: Vec<u64>,
    /// The sum of all durations.
    pub sum: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot_of(durations: &[u64]) -> Snapshot {
        let histogram = Histogram::default();
        for ns in durations {
            histogram.record(Duration::from_nanos(*ns));
        }
        histogram.get()
    }

    #[test]
    fn a_bucket_includes_its_upper_bound() {
        let durations = snapshot_of(&[25_000, 25_001, u64::MAX / 2]);
        let mut expected = [0; BOUNDS.len() + 1];
        (expected[0], expected[1], expected[BOUNDS.len()]) = (1, 1, 1);
        assert_eq!(durations.buckets, expected);
        assert_eq!(durations.sum, Duration::from_nanos(50_001 + u64::MAX / 2));
    }
}
