//! The metrics of `ringpost proxy`. `deploy/prometheus/proxy-alerts.yml` has alerts on them.

use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::histogram::Histogram;
use ringpost_base::metrics::values::{Counter, Gauge};
use ringpost_base::readings;

readings! {
    /// What a proxy node counts as it forwards.
    ProxyCounts with prefix "ringpost_proxy_" {
        /// Total number of requests passed to this node's app, including WebSocket upgrades.
        counter requests: Counter,
        /// Total number of requests forwarded to other nodes, including WebSocket upgrades.
        counter forwarded: Counter,
        /// Total number of WebSocket upgrades from clients that had no key.
        counter keyless_upgrades: Counter,
        /// Total number of WebSockets that this node closed, because of a move or a stop.
        counter moved: Counter,
        /// Total number of keys whose state this node's app has taken over from another.
        counter handoffs_received: Counter,
        /// Total number of times that this node's app did not let go of a key when asked.
        counter handoffs_refused: Counter,
        /// Total number of times that a key stayed on this node, because no other app took its state.
        counter handoffs_declined: Counter,
        /// Total number of keys that this node found on two instances.
        counter split_keys: Counter,
        /// Total number of requests that no app has seen, and that this node answered with 503.
        counter unavailable: Counter,
        /// Total number of requests that an app may have seen but did not answer, and that got 502.
        counter failed: Counter,
        /// Number of open WebSockets. A forwarded one counts on both of its nodes.
        gauge websockets: Gauge,
    }
}

readings! {
    /// A snapshot of a proxy node's state.
    ProxyReadings with prefix "ringpost_" {
        /// Whether load balancers should route clients to this node (1 or 0). Matches `/readyz`.
        gauge ready: bool,
        /// Whether this node is in the ring (1 or 0).
        gauge proxy_in_ring: bool,
        /// Number of members in the ring.
        gauge proxy_ring_members: usize,
        /// Whether this node's app counts as healthy (1 or 0). Always 1 for a witness.
        gauge proxy_app_up: bool,
        /// Number of silent nodes that keys, or this node's start, are waiting for.
        gauge proxy_awaited_nodes: usize,
        /// Number of keys that this node holds, including idle ones.
        gauge proxy_holds: usize,
        /// Number of keys whose state is in this node's memory, because no app takes it.
        gauge proxy_stranded_keys: usize,
        /// Total number of idle keys that this node forgot, because it held a million.
        counter proxy_dropped_holds: u64,
        /// Total number of log lines dropped because standard error was blocked or closed.
        counter log_lines_dropped: u64,
    }
}

/// The metrics that a node updates as it works.
#[derive(Debug, Default)]
pub struct Metrics {
    pub counts: ProxyCounts,
    pub request_durations: Histogram,
    pub handoff_durations: Histogram,
    /// The open connections on the client port.
    pub client_connections: Gauge,
}

impl Metrics {
    /// Adds all of the proxy's own metrics. `keys` is the value of `--key`, and `usage` says how
    /// much of each named resource is in use, and its limit.
    pub fn expose(
        &self,
        all: &mut Exposition,
        readings: &ProxyReadings,
        keys: &str,
        usage: &[(&str, usize, usize)],
    ) {
        self.counts.expose(all);
        readings.expose(all);
        all.histogram(
            "ringpost_proxy_request_seconds",
            "Time in seconds from the head of a request to that of its response, at the node that it \
             arrived at. Includes any wait for a handoff.",
            &[(&[], &self.request_durations)],
        );
        all.histogram(
            "ringpost_proxy_handoff_seconds",
            "Time in seconds from closing a key until its app had let go of it, and the next app had \
             taken any state.",
            &[(&[], &self.handoff_durations)],
        );
        all.gauges(
            "ringpost_proxy_key_info",
            "Always 1. The `sources` label is the node's --key.",
            [(("sources", keys), 1.0)],
        );
        #[expect(clippy::cast_precision_loss, reason = "Prometheus stores floats")]
        let ratio = |used: usize, limit: usize| used as f64 / limit.max(1) as f64;
        let usage = usage.iter();
        all.gauges(
            "ringpost_proxy_utilization",
            "Fraction of a limit that is in use, from 0 to 1.",
            usage.map(|&(name, used, limit)| (("resource", name), ratio(used, limit))),
        );
    }
}
