//! Counters and gauges that threads update in place.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::exposition::Sample;

/// A monotonic counter that can be shared between threads.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter by one.
    pub fn inc(&self) {
        self.inc_by(1);
    }

    /// Increments the counter by `count`.
    pub fn inc_by(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Sample for Counter {
    fn value(&self) -> Option<f64> {
        self.get().value()
    }
}

/// An atomic gauge. It can have either a single writer, which uses [`Self::set`], or several
/// independent contributors, which use [`Self::replace`].
#[derive(Debug, Default)]
pub struct Gauge(AtomicUsize);

impl Gauge {
    /// Changes one contribution to the total from `before` to `after`.
    pub fn replace(&self, before: usize, after: usize) {
        self.0
            .fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Overwrites the value.
    pub fn set(&self, value: usize) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Sample for Gauge {
    fn value(&self) -> Option<f64> {
        self.get().value()
    }
}
