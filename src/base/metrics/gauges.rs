//! Gauges that their owners keep up to date. The others are read from the router at each scrape.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::exposition::{Exposition, Sample};
use super::readings::readings;

readings! {
    /// The gauges of one node.
    Gauges with prefix "ringpost_" {
        /// Keys, secrets and certificates in use whose files have changed and are invalid.
        gauge key_files_unusable: Gauge,
        /// URLs of `--jwt-keys` whose last fetch has failed.
        gauge key_urls_failing: Gauge,
        /// URLs of `--jwt-keys` from which this node has no keys at all.
        gauge key_urls_without_keys: Gauge,
        /// Webhook events outside the feed that the receiver does not have yet.
        gauge webhook_queued: Gauge,
        /// 1 on the node that sends the messages of the outbox table.
        gauge postgres_outbox_relay: Gauge,
        /// Age of the first message of the outbox table that is not sent yet; 0 on all other nodes.
        gauge postgres_outbox_lag_seconds: Gauge,
    }
}

/// A sum of parts that change independently.
#[derive(Debug, Default)]
pub struct Gauge(AtomicUsize);

impl Gauge {
    /// Records that one part has changed from `before` to `after`.
    pub fn replace(&self, before: usize, after: usize) {
        self.0
            .fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
    }

    /// Sets a gauge that has only one part.
    pub fn set(&self, value: usize) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Returns the sum.
    pub fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Sample for Gauge {
    fn value(&self) -> Option<f64> {
        self.get().value()
    }
}
