//! Shares the cluster's slowdown, which gossip measures, with the rest of the node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The factor by which the cluster responds more slowly than it should. It is 1 unless the nodes
/// are starved of CPU. See [`ringpost_cluster::membership::Membership::slowdown`].
#[derive(Debug)]
pub struct Slowdown {
    /// The bits of an `f64`.
    factor: AtomicU64,
}

impl Default for Slowdown {
    fn default() -> Self {
        let factor = AtomicU64::new(1.0_f64.to_bits());
        Self { factor }
    }
}

impl Slowdown {
    pub fn set(&self, factor: f64) {
        self.factor.store(factor.to_bits(), Ordering::Relaxed);
    }

    /// Stretches a timeout or the interval of background work. Never use this for a time that
    /// safety depends on, such as a lease.
    pub fn stretch(&self, time: Duration) -> Duration {
        time.mul_f64(f64::from_bits(self.factor.load(Ordering::Relaxed)))
    }

    /// Returns how much [`Self::stretch`] adds to `time`.
    pub fn extra(&self, time: Duration) -> Duration {
        self.stretch(time).saturating_sub(time)
    }
}
