//! Metrics that are read from the node or the operating system on each scrape.

use std::time::Duration;

use ringpost_base::readings;

readings! {
    /// A snapshot of a node's state.
    NodeReadings with prefix "ringpost_" {
        /// Total number of log lines dropped because standard error was blocked or closed.
        counter log_lines_dropped: u64,
        /// Number of sessions connected to this node.
        gauge sessions: u64,
        /// Number of guest sessions on other nodes whose user this node owns.
        gauge guests: usize,
        /// Number of (session, conversation) pairs on this node. The limit is 4,000,000.
        gauge member_listeners: usize,
        /// Number of streams with a replica on this node.
        gauge streams_held: usize,
        /// Number of streams that this node owns.
        gauge streams_owned: usize,
        /// Number of tombstones on this node, including replicas. A room's tombstones are kept for
        /// `--dedupe-window` while no node is absent, and others for `--max-absence`.
        gauge tombstones: usize,
        /// Number of conversations that this node owns and has in memory.
        gauge conversations_active: usize,
        /// Number of conversations that this node owns and that are stored only in the archive.
        gauge conversations_passive: usize,
        /// Size in bytes of the stored messages on this node, including replicas. May lag by a few
        /// seconds.
        gauge inbox_bytes: usize,
        /// Memory budget in bytes for `ringpost_inbox_bytes`.
        gauge inbox_limit_bytes: usize,
        /// Portion of `ringpost_inbox_bytes` that is pinned and cannot be evicted, such as unread
        /// messages, conversations without an archive, and deduplication IDs.
        gauge pinned_bytes: usize,
        /// Portion of `ringpost_pinned_bytes` used by pending events in the event feed.
        gauge feed_bytes: usize,
        /// Number of users whose pinned data fills over 70% of their memory quota on this node.
        gauge users_near_quota: usize,
        /// Age in seconds of the oldest event on this node that is waiting for the webhook.
        gauge feed_lag_seconds: Duration,
        /// Age in seconds of the oldest event on this node that is waiting to be archived.
        gauge archive_lag_seconds: Duration,
        /// Number of partitions in the cluster for which the archive has lost writes, as seen by
        /// this node.
        gauge archive_partitions_behind: usize,
        /// Total number of attempts to store a message that had to wait for history to be evicted.
        counter eviction_waits: u64,
        /// Number of this node's streams that have too few replicas or are being taken over.
        gauge streams_under_replicated: u64,
        /// Number of stored messages sent through this node that are awaiting a receipt.
        gauge messages_pending: usize,
        /// Whether load balancers should route clients to this node (1 or 0). Matches `/readyz`.
        gauge ready: bool,
        /// Number of live cluster members, including this node.
        gauge members_alive: usize,
        /// Number of members that have missed a probe and will be marked as down unless they
        /// respond.
        gauge members_suspect: usize,
        /// Number of members that are draining and no longer own any partitions.
        gauge members_draining: usize,
        /// Number of live members that are slow or flapping. They own no partitions as long as
        /// enough other members are stable.
        gauge members_slow_or_flapping: usize,
        /// Number of members that are down but have not yet been removed by `--max-absence`.
        gauge members_absent: usize,
        /// Number of replicas currently required to accept a message: the effective value of
        /// `--min-replicas`.
        gauge min_replicas: usize,
        /// Whether this node holds a lease (1 or 0). The coordinator grants leases only while it
        /// has a quorum.
        gauge has_quorum: bool,
        /// Number of peers rejected in the last 30 seconds because of a cluster ID mismatch or a
        /// forced removal.
        gauge cluster_conflicts: usize,
        /// Whether the first bootstrap is waiting for seeds or `--min-members` (1 or 0).
        gauge awaits_bootstrap: bool,
        /// Number of running nodes whose previous data directory the cluster is waiting for.
        gauge missing_directories: usize,
        /// Number of nodes or data directories whose loss an operator accepted in the last hour.
        gauge recent_accepted_losses: usize,
        /// Whether this node's disk is full, hung or failing (1 or 0).
        gauge disk_failed: bool,
        /// Whether this node is the coordinator (1 or 0).
        gauge is_coordinator: bool,
        /// Number of partitions in the cluster that have no live, in-sync owner, as seen by this
        /// node.
        gauge partitions_unavailable: usize,
        /// Number of connected peer links.
        gauge links_connected: usize,
        /// Number of peer links that are relayed through a third node because the direct connection
        /// failed.
        gauge links_relayed: usize,
        /// Number of requests queued for peers.
        gauge link_waiting: usize,
        /// Number of messages sent to peers that are awaiting a response.
        gauge link_awaiting_response: usize,
    }
}
