//! Metrics whose values are read from the node or the system at each scrape.

#![expect(
    clippy::doc_markdown,
    reason = "the comments are help texts for Prometheus"
)]

use std::time::Duration;

use super::exposition::Exposition;

/// Declares a struct with a field for each `gauge` or `counter`. A metric's name is the prefix and the field's name, and
/// its help is the field's comment.
macro_rules! readings {
    ($(#[$about:meta])* $readings:ident with prefix $prefix:literal {
        $($(#[doc = $help:literal])+ $kind:ident $name:ident: $type:ty,)*
    }) => {
        $(#[$about])*
        #[derive(Debug, Default)]
        pub struct $readings {
            $($(#[doc = $help])+ pub $name: $type,)*
        }

        impl $readings {
            /// Adds all metrics that have a value.
            pub fn expose(&self, to: &mut Exposition) {
                $(to.$kind(concat!($prefix, stringify!($name)), concat!($($help),+), &self.$name);)*
            }
        }
    };
}

pub(super) use readings;

readings! {
    /// The state of a node at one moment.
    NodeReadings with prefix "ringpost_" {
        /// Lines of the log dropped because standard error was not read in time or was closed.
        counter log_lines_dropped: u64,
        /// Sessions on this node.
        gauge sessions: u64,
        /// Sessions on other nodes of users that this node owns.
        gauge guests: usize,
        /// Rooms of members that the sessions of this node are in, once for each session.
        gauge member_listeners: usize,
        /// Streams with a copy on this node.
        gauge streams_held: usize,
        /// Streams that this node owns.
        gauge streams_owned: usize,
        /// Marks of removal on this node, copies included. Each is kept for --max-absence, that of a delete for --dedupe-window.
        gauge removal_marks: usize,
        /// Bytes of stored messages on this node, copies included, as of seconds ago.
        gauge inbox_bytes: usize,
        /// The budget of ringpost_inbox_bytes.
        gauge inbox_limit_bytes: usize,
        /// The part of ringpost_inbox_bytes that cannot be evicted: unread messages, remembered ids.
        gauge promised_bytes: usize,
        /// The part of ringpost_promised_bytes that the waiting events of the feed take.
        gauge feed_bytes: usize,
        /// Age of the oldest event of the feed that waits for the webhook at this node.
        gauge feed_lag_seconds: Duration,
        /// Age of the oldest event of the feed that waits for the archive at this node.
        gauge archive_lag_seconds: Duration,
        /// Tries to store a message that had to wait until history was evicted.
        counter eviction_waits: u64,
        /// Streams of this node that lack copies or are being taken over.
        gauge streams_under_replicated: u64,
        /// Messages to be kept, from senders at this node, that have no receipt yet.
        gauge messages_pending: usize,
        /// 1 if load balancers should send clients to this node, like /readyz, otherwise 0.
        gauge ready: bool,
        /// Live members, including this node.
        gauge members_alive: usize,
        /// Members that did not answer and are declared down unless they object.
        gauge members_suspect: usize,
        /// Members that are stopping and own nothing any more.
        gauge members_draining: usize,
        /// Live members that are slow or flap. They own nothing while enough others are steady.
        gauge members_unsteady: usize,
        /// Nodes that belong to the cluster and are not live, until they have been absent for --max-absence.
        gauge members_absent: usize,
        /// Copies that a message needs now: --min-copies, or what auto stands for.
        gauge min_copies: usize,
        /// 1 while this node has a lease, which a coordinator gives only with a majority of the voters.
        gauge has_majority: bool,
        /// Peers rejected in the last 30 seconds for another cluster ID or a forced removal.
        gauge cluster_conflicts: usize,
        /// 1 while the first bootstrap is waiting for seeds or for --min-members.
        gauge awaits_bootstrap: bool,
        /// Running nodes whose previous data directory the cluster is waiting for.
        gauge missing_directories: usize,
        /// Nodes or data directories whose loss an operator accepted in the last hour.
        gauge recent_accepted_losses: usize,
        /// 1 while this node's disk is full, hung or failing.
        gauge disk_failed: bool,
        /// 1 if this node is the coordinator of the partition map.
        gauge is_coordinator: bool,
        /// Partitions of the whole cluster that have no live owner with an in-sync copy, as this node sees it.
        gauge partitions_unavailable: usize,
        /// Open links to peers.
        gauge links_connected: usize,
        /// Open links that run through a third node, because the direct connection fails.
        gauge links_relayed: usize,
        /// Requests that wait for a peer.
        gauge link_waiting: usize,
        /// Messages sent to a peer and not answered.
        gauge link_unanswered: usize,
    }
}

readings! {
    /// The state of the process, with the names that Prometheus' client libraries use. Systems other than Linux have only
    /// the start time.
    ProcessReadings with prefix "process_" {
        /// Start time of the process since unix epoch in seconds.
        gauge start_time_seconds: Duration,
        /// User and system CPU time spent, in seconds.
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
