//! Gauges that are updated in place by the component that owns the value. For values that are
//! computed on each scrape, see [`readings`](mod@super::readings).

use std::sync::atomic::{AtomicUsize, Ordering};

use super::exposition::Sample;
use crate::readings;

readings! {
    /// A node's directly updated gauges.
    Gauges with prefix "ringpost_" {
        /// Number of key, secret and certificate files that have changed and are now invalid.
        gauge key_files_unusable: Gauge,
        /// Number of `--jwt-keys` URLs whose most recent fetch failed.
        gauge key_urls_failing: Gauge,
        /// Number of `--jwt-keys` URLs for which this node has no keys.
        gauge key_urls_without_keys: Gauge,
        /// Number of webhook events outside the event feed that are waiting to be delivered.
        gauge webhook_queued: Gauge,
        /// Whether this node is the one that relays the outbox (1 or 0).
        gauge postgres_outbox_relay: Gauge,
        /// Age in seconds of the first unsent outbox message. Always 0 on nodes that are not
        /// relaying the outbox.
        gauge postgres_outbox_lag_seconds: Gauge,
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
