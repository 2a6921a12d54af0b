//! Gauges that are updated in place by the component that owns the value. For values that are
//! computed on each scrape, see [`readings`](mod@super::readings).

use ringpost_base::metrics::values::Gauge;
use ringpost_base::readings;

readings! {
    /// A node's directly updated gauges.
    Gauges with prefix "ringpost_" {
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
