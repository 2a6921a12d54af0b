//! A shared counter that attributes measured CPU time to an account.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Accumulates CPU time for a user or for a single peer request. Clones share the same total. The
/// counter is lock-free, so any thread can add to it while holding any lock.
#[derive(Debug, Clone, Default)]
pub struct CpuCounter {
    nanos: Arc<AtomicU64>,
}

impl CpuCounter {
    /// Adds `time` to the total.
    pub fn add(&self, time: Duration) {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Returns the total in microseconds, rounded up, and resets it.
    pub fn take_us(&self) -> u32 {
        let micros = self.nanos.swap(0, Ordering::Relaxed).div_ceil(1000);
        u32::try_from(micros).unwrap_or(u32::MAX)
    }
}
