//! The metrics that every kind of node has.

use std::time::Duration;

use super::values::{Counter, Gauge};
use crate::readings;

readings! {
    /// What a node counts about its ports, its peers and its credentials.
    SharedMetrics with prefix "ringpost_" {
        /// Total number of errors while accepting connections.
        counter accept_errors: Counter,
        /// Total number of admin port connections closed because of the connection limit.
        counter admin_connections_over_limit: Counter,
        /// Total number of failed TLS handshakes on the admin port.
        counter admin_tls_errors: Counter,
        /// Total number of API requests rejected because of a missing or invalid API key.
        counter api_unauthorized: Counter,
        /// Total number of connections and requests ended by a panic in Ringpost. The node keeps
        /// running.
        counter connection_panics: Counter,
        /// Total number of client connections accepted.
        counter connections: Counter,
        /// Total number of handshakes rejected by the per-address connection limit.
        counter connections_over_address_limit: Counter,
        /// Total number of handshakes rejected by the node's connection limit.
        counter connections_over_limit: Counter,
        /// Total number of gossip packets dropped because the queue was full.
        counter gossip_dropped: Counter,
        /// Total number of handshakes rejected by the per-address rate limit.
        counter handshakes_over_rate: Counter,
        /// Total number of failed reloads of key, secret, certificate and rule files. The previous
        /// version remains in use.
        counter key_reload_errors: Counter,
        /// Total number of successful reloads of key, secret, certificate and rule files.
        counter key_reloads: Counter,
        /// Total number of failed TLS handshakes with peers.
        counter peer_tls_errors: Counter,
        /// Total number of peer connections rejected because of a cluster name mismatch, an unknown
        /// protocol version, a certificate that does not cover the node ID, a disallowed address, the
        /// connection limit, or a protocol other than HTTP/2.
        counter peers_rejected: Counter,
        /// Total number of gossiped member records rejected because of an invalid address, weight or
        /// generation.
        counter records_rejected: Counter,
        /// Total number of failed TLS handshakes on the client port.
        counter tls_errors: Counter,
        /// Number of key, secret and certificate files that have changed and are now invalid.
        gauge key_files_unusable: Gauge,
    }
}

readings! {
    /// The standard process metrics of the Prometheus client libraries. On platforms other than
    /// Linux, only the start time is available.
    ProcessReadings with prefix "process_" {
        /// Start time of the process since the Unix epoch, in seconds.
        gauge start_time_seconds: Duration,
        /// Total user and system CPU time spent, in seconds.
        counter cpu_seconds: Option<Duration>,
        /// Resident memory size in bytes.
        gauge resident_memory_bytes: Option<u64>,
        /// Virtual memory size in bytes.
        gauge virtual_memory_bytes: Option<u64>,
        /// Number of open file descriptors.
        gauge open_fds: Option<usize>,
        /// Maximum number of open file descriptors.
        gauge max_fds: Option<u64>,
    }
}
