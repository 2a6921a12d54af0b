//! The metrics of `ringpost proxy`.

use super::counters::Counter;
use super::exposition::Exposition;
use super::gauges::Gauge;
use super::readings::readings;

/// The [`Counters`](super::counters::Counters) that a proxy node shares with `ringpost serve`.
pub const SHARED_COUNTERS: [&str; 15] = [
    "accept_errors",
    "admin_connections_over_limit",
    "admin_tls_errors",
    "api_unauthorized",
    "connection_panics",
    "connections",
    "connections_over_address_limit",
    "connections_over_limit",
    "gossip_dropped",
    "handshakes_over_rate",
    "key_reload_errors",
    "key_reloads",
    "peer_tls_errors",
    "peers_refused",
    "tls_errors",
];

readings! {
    /// What a proxy node counts as it forwards.
    ProxyMetrics with prefix "ringpost_proxy_" {
        /// Total number of requests passed to this node's app, including WebSocket upgrades.
        counter requests: Counter,
        /// Total number of requests forwarded to other nodes, including WebSocket upgrades.
        counter forwarded: Counter,
        /// Total number of WebSocket upgrades from clients that had no key.
        counter keyless_upgrades: Counter,
        /// Total number of WebSockets that this node closed with 1012.
        counter moved: Counter,
        /// Total number of requests that reached no app within 10 s, and got 503.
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
        /// Number of key, secret and certificate files that have changed and are now invalid.
        gauge key_files_unusable: usize,
    }
}
