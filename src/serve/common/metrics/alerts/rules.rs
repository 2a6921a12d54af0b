//! The single source of truth for all alert rules.
//!
//! Nodes evaluate these rules for the built-in dashboard, and `deploy/prometheus/alerts.yml` is
//! generated from them. Run `just generate` after any change. A new alert also needs a section in
//! `docs/reference/alerts.md`.

use self::Condition::{
    Above, Compound, InDashboard, Increased, IncreasedInCluster, OnlyInPrometheus,
};
use super::query::Query;

/// An alert rule.
pub(super) struct Rule {
    pub name: &'static str,
    /// The Prometheus rule group, which only the generator needs.
    #[cfg(test)]
    pub group: &'static str,
    pub severity: &'static str,
    /// How long the condition must hold before the alert fires.
    pub for_minutes: u64,
    pub condition: Condition,
    /// A one-line summary. It can contain the placeholders `{node}`, `{cluster}` and `{path}` (see
    /// [`PATHS`]), and the condition's value as either `{value}` or `{duration}`.
    pub summary: &'static str,
    /// The likely cause or impact.
    pub description: &'static str,
}

/// The condition under which an alert is active.
#[derive(Clone, Copy)]
#[cfg_attr(
    not(test),
    allow(dead_code, reason = "only the generator reads the expressions")
)]
pub(super) enum Condition {
    /// The named gauge is above a threshold.
    Above(&'static str, f64),
    /// The named counter has increased within the given number of minutes.
    Increased(&'static str, u32),
    /// Like `Increased`, but Prometheus raises a single alert for the entire cluster.
    IncreasedInCluster(&'static str, u32),
    /// A Prometheus expression, and an equivalent function for evaluation on a node.
    ///
    /// The function must query the same increases and rates on every call, without
    /// short-circuiting, because a counter's history is recorded only when it is queried.
    Compound(&'static str, fn(&mut Query) -> Option<Finding>),
    /// A Prometheus expression that needs data from all nodes. The dashboard evaluates its own
    /// equivalent in the browser, in `admin/page/attention.js`.
    InDashboard(&'static str),
    /// A Prometheus expression that the dashboard does not evaluate.
    OnlyInPrometheus(&'static str),
}

/// The values to substitute into the summary of an active alert.
#[derive(Default)]
pub(super) struct Finding {
    pub value: f64,
    pub path: &'static str,
}

/// The values of the `path` label on `ringpost_delivery_seconds`, each with the phrase that
/// summaries use for it.
pub(super) const PATHS: [(&str, &str); 3] = [
    ("local", "within a node"),
    ("hop", "between nodes"),
    ("guest", "to clients on other nodes"),
];

impl Condition {
    /// Evaluates the condition against one node's metrics. Returns `None` if it does not hold, or
    /// cannot be evaluated on a node.
    pub fn evaluate(self, query: &mut Query) -> Option<Finding> {
        match self {
            Above(gauge, limit) => above(query.value(gauge), limit),
            Increased(counter, minutes) | IncreasedInCluster(counter, minutes) => {
                above(query.increase(counter, minutes), 0.0)
            }
            Compound(_, on_node) => on_node(query),
            InDashboard(_) | OnlyInPrometheus(_) => None,
        }
    }
}

/// Declares [`RULES`], grouped by Prometheus rule group. Each rule is followed by its summary and
/// description.
macro_rules! rules {
    ($($group:literal {
        $($name:ident: $severity:ident after $minutes:literal min of $condition:expr,
            $summary:literal, $description:literal;)*
    })*) => {
        /// All alert rules.
        pub(super) const RULES: &[Rule] = &[$($(Rule {
            name: stringify!($name),
            #[cfg(test)]
            group: $group,
            severity: stringify!($severity),
            for_minutes: $minutes,
            condition: $condition,
            summary: $summary,
            description: $description,
        },)*)*];
    };
}

rules! {
    "ringpost-cluster" {
        // The dashboard does not scrape. It raises this alert, with its own wording, for members
        // that are down.
        RingpostNodeDown: critical after 1 min of InDashboard(r#"up{job="ringpost"} == 0"#),
            "{node} cannot be scraped",
            "The node is down, its admin port is unreachable, or Prometheus lacks a valid API key.";
        RingpostNotReady: warning after 2 min of Compound("ringpost_ready == 0", not_ready),
            "{node} is not ready for clients",
            "The node is draining, has not found its cluster, is isolated from it, or is still \
             taking over partitions.";
        RingpostNoQuorum: critical after 1 min
            of Compound("ringpost_has_quorum == 0", no_quorum),
            "{node} cannot reach a quorum of voters",
            "The node cannot store messages until enough voters return or are removed.";
        RingpostPartitionsUnavailable: critical after 1 min
            of Above("ringpost_partitions_unavailable", 0.0),
            "{value} partitions are unavailable for {node}",
            "Requests for their stored messages fail until a node with an in-sync replica returns \
             or is removed.";
        // The second clause catches an even partition, in which all nodes report the same count.
        RingpostViewsDiffer: critical after 2 min of InDashboard(
            "max by (job) (ringpost_members_alive) != min by (job) (ringpost_members_alive) \
                or min by (job) (ringpost_members_alive + ringpost_members_suspect) \
                < count by (job) (ringpost_members_alive)"
        ),
            "Nodes in {cluster} disagree about which nodes are alive",
            "The network is partitioned, or some links work in only one direction.";
        RingpostClusterConflict: critical after 1 min of Above("ringpost_cluster_conflicts", 0.0),
            "{node} is rejecting a peer because of a cluster conflict",
            "The peer has a different cluster ID or a diverged history, or one of the two nodes \
             was forced out.";
        RingpostBootstrapWaiting: warning after 2 min of Above("ringpost_awaits_bootstrap", 0.0),
            "{node} is waiting for other nodes before the first bootstrap",
            "The node cannot store messages until its seeds and --min-members nodes are running.";
        RingpostDirectoryMissing: critical after 1 min
            of Above("ringpost_missing_directories", 0.0),
            "{node} reports a missing data directory",
            "A node restarted on an empty or stale directory, and the cluster needs the original.";
        RingpostMembersSuspect: warning after 5 min
            of IncreasedInCluster("ringpost_suspicions_total", 2),
            "Some nodes keep missing their health probes",
            "A node is overloaded or paused, or the network is dropping packets.";
        RingpostLinkDown: warning after 1 min of Compound(
            "ringpost_links_connected < ringpost_members_alive + ringpost_members_suspect - 1",
            link_down
        ),
            "{node} has no link to another live node",
            "Gossip still reaches the peer, but the connection for messages is failing, both \
             directly and through relays.";
        RingpostUnderReplicated: critical after 2 min
            of Above("ringpost_streams_under_replicated", 0.0),
            "{value} inboxes and rooms on {node} are under-replicated",
            "If the node fails now, accepted messages may be lost.";
        RingpostPeersRejected: warning after 10 min of Compound(
            "increase(ringpost_peers_rejected_total[5m]) \
                + increase(ringpost_peer_tls_errors_total[5m]) > 0",
            peers_rejected
        ),
            "{node} is rejecting peer connections",
            "The caller has a mismatched cluster name, secret or certificate, or is not a \
             Ringpost node.";
        RingpostVersionsDiffer: info after 60 min
            of InDashboard("count by (job) (count by (job, version) (ringpost_build_info)) > 1"),
            "Nodes in {cluster} are running different versions",
            "An upgrade has not been completed.";
    }
    "ringpost-messages" {
        RingpostMessagesFail: critical after 5 min of Compound(
            "sum by (job) (rate(ringpost_unreachable_total[5m]) \
                + rate(ringpost_unknown_total[5m])) \
                > 0.01 * sum by (job) (rate(ringpost_receipt_seconds_count[5m]))",
            messages_fail
        ),
            "More than 1% of messages on {cluster} are failing as unreachable or unknown",
            "Senders are receiving errors because their messages were not, or may not have been, \
             delivered.";
        RingpostDeliverySlow: warning after 10 min of Compound(
            "histogram_quantile(0.99, \
                sum by (job, path, le) (rate(ringpost_delivery_seconds_bucket[5m]))) > 0.5",
            delivery_slow
        ),
            "Messages {path} are slow: p99 latency is over {duration}",
            "The nodes or the network between them are overloaded, or a replica is slow.";
        RingpostInboxesFull: warning after 10 min
            of IncreasedInCluster("ringpost_messages_inbox_full_total", 5),
            "Messages are being rejected because inboxes are full",
            "Users are offline, or their clients are not acknowledging messages.";
        RingpostWebhooksDropped: warning after 0 min
            of Increased("ringpost_webhook_dropped_total", 10),
            "{node} has dropped webhook events",
            "The webhook receiver is rejecting them, or was unreachable for too long.";
        RingpostWebhooksStuck: warning after 3 min of Compound(
            "ringpost_webhook_queued > 0 and rate(ringpost_webhook_sent_total[2m]) == 0",
            webhooks_stuck
        ),
            "The webhook receiver is not accepting events from {node} ({value} queued)",
            "Events will be dropped if they wait too long or the queue overflows.";
    }
    "ringpost-node" {
        RingpostStorageFilling: warning after 0 min of Compound(
            "ringpost_pinned_bytes > 0.7 * ringpost_inbox_limit_bytes",
            storage_filling
        ),
            "Over 70% of the memory for messages on {node} cannot be evicted",
            "At 90%, the node rejects new messages. Set --archive or a retention, or add memory.";
        RingpostStorageFull: critical after 0 min of Compound(
            "ringpost_pinned_bytes > 0.88 * ringpost_inbox_limit_bytes",
            storage_full
        ),
            "{node} has no memory left for messages",
            "It keeps what it has, and rejects new messages. Set --archive or a retention, or add \
             memory.";
        RingpostQuotaFilling: warning after 0 min of Above("ringpost_users_near_quota", 0.0),
            "Users have filled over 70% of their memory quota on {node}",
            "At 100%, their messages are rejected. Set --archive or a retention, or add memory.";
        RingpostOverConnectionLimit: critical after 5 min
            of Increased("ringpost_connections_over_limit_total", 2),
            "{node} has reached --max-connections and is rejecting clients",
            "Add nodes, or raise --max-connections if there is enough memory.";
        RingpostOverloaded: warning after 5 min of Increased("ringpost_requests_shed_total", 2),
            "{node} is shedding requests because the cluster is overloaded",
            "Add nodes or CPUs, or look for a slow disk. The node's log identifies the slow owner.";
        RingpostKeyReloadFailed: warning after 1 min of Above("ringpost_key_files_unusable", 0.0),
            "{node} cannot reload keys or certificates",
            "The node is still using the previous ones, which may expire soon.";
        RingpostKeyFetchFailing: warning after 5 min of Compound(
            "ringpost_key_urls_failing > 0 and increase(ringpost_key_fetch_errors_total[5m]) > 0",
            key_fetch_failing
        ),
            "{node} cannot fetch keys from an identity provider",
            "The node is using cached keys, and rejects tokens signed with newer ones.";
        RingpostNoKeys: critical after 1 min of Above("ringpost_key_urls_without_keys", 0.0),
            "{node} has no keys for an identity provider",
            "Users of that provider cannot connect to this node.";
        RingpostHandlerPanics: warning after 0 min
            of Increased("ringpost_handler_panics_total", 10),
            "The application's handler panicked on {node}",
            "Each panic closes the affected session.";
        // Counting open files is too slow for a node to do on every evaluation.
        RingpostFileDescriptors: critical after 5 min of OnlyInPrometheus(
            r#"process_open_fds{job="ringpost"} > 0.8 * process_max_fds{job="ringpost"}"#
        ),
            "{node} is using over 80% of its file descriptors",
            "Once they run out, the node cannot accept connections.";
        RingpostAcceptErrors: critical after 5 min of Increased("ringpost_accept_errors_total", 2),
            "{node} cannot accept connections",
            "The node has most likely reached its open file limit.";
        RingpostDiskFailed: critical after 1 min of Above("ringpost_disk_failed", 0.0),
            "The disk on {node} is full, hung or failing",
            "The node cannot persist messages, and does not vote while it cannot write its Raft \
             log.";
        RingpostDiskErrors: critical after 0 min of Increased("ringpost_disk_errors_total", 10),
            "{node} cannot use its data directory",
            "The disk is full, failing or corrupted. The node stores nothing until it can write \
             again.";
        RingpostNetworkStalled: critical after 0 min
            of Increased("ringpost_network_stalls_total", 10),
            "The network threads on {node} stalled",
            "Other nodes served its users in the meantime.";
        RingpostConnectionPanics: warning after 0 min
            of Increased("ringpost_connection_panics_total", 10),
            "A panic ended a connection on {node}",
            "This is a bug in Ringpost. The node keeps running.";
        RingpostLogLinesDropped: warning after 0 min
            of Increased("ringpost_log_lines_dropped_total", 10),
            "{node} is dropping log lines",
            "The node's standard error is closed or is being read too slowly.";
        RingpostBackendUnresponsive: critical after 5 min
            of Increased("ringpost_callbacks_failed_total", 2),
            "The backend at --access-url is not responding to {node}",
            "Client requests that depend on a callback are failing.";
        RingpostRoomMessagesDropped: warning after 10 min
            of Increased("ringpost_room_messages_dropped_total", 2),
            "{node} is dropping transient room messages",
            "A room is receiving messages faster than this node can fan them out.";
        RingpostPostgresFailing: warning after 3 min
            of Increased("ringpost_postgres_errors_total", 2),
            "PostgreSQL operations are failing on {node}",
            "The database is unreachable, slow or full. The archive and the outbox may fall \
             behind.";
        RingpostFeedLags: warning after 2 min of Above("ringpost_feed_lag_seconds", 60.0),
            "The webhook is behind: an event on {node} has waited {duration}",
            "The receiver is unreachable or too slow. Once the backlog reaches --max-feed-quota, \
             events from the busiest senders are dropped.";
        RingpostArchiveLags: warning after 2 min of Above("ringpost_archive_lag_seconds", 60.0),
            "The archive is behind: an event on {node} has waited {duration}",
            "The database is unreachable or too slow. As the backlog nears --max-feed-quota, \
             stored messages are rejected, starting with the busiest senders.";
        RingpostArchiveLostWrites: critical after 2 min
            of Above("ringpost_archive_partitions_behind", 0.0),
            "The archive has lost writes of {value} partitions, as seen by {node}",
            "The database was rolled back. Passive conversations in these partitions are \
             unavailable until the right database returns or an operator accepts the loss.";
        RingpostActivationsFailing: critical after 3 min
            of Increased("ringpost_activations_failed_total", 2),
            "{node} cannot load passive conversations",
            "The database is unreachable or too slow, or the node is out of memory. Requests to \
             these conversations are failing.";
        RingpostHistoryDropped: warning after 0 min
            of Increased("ringpost_conversation_messages_dropped_total", 10),
            "Conversations on {node} are losing their oldest messages",
            "They have reached an age or size limit that you have set, and there is no archive.";
        RingpostFeedGap: warning after 0 min of Increased("ringpost_feed_dropped_total", 10),
            "{node} has dropped events from the event feed",
            "The webhook or the archive will never receive these events.";
        RingpostOutboxLags: warning after 2 min
            of Above("ringpost_postgres_outbox_lag_seconds", 60.0),
            "The outbox is behind: a message has waited {duration}",
            "A recipient's inbox is full, or the backend is inserting rows faster than they can \
             be sent.";
        RingpostOutboxFailed: warning after 0 min
            of Increased("ringpost_postgres_outbox_failed_total", 10),
            "Outbox messages have failed permanently on {node}",
            "The messages can never be sent. The table of failed messages lists them with the \
             reasons.";
    }
}

fn above(value: f64, limit: f64) -> Option<Finding> {
    (value > limit).then_some(Finding { value, path: "" })
}

fn not_ready(query: &mut Query) -> Option<Finding> {
    (query.value("ringpost_ready") == 0.0).then(Finding::default)
}

fn no_quorum(query: &mut Query) -> Option<Finding> {
    (query.value("ringpost_has_quorum") == 0.0).then(Finding::default)
}

fn pinned_above(query: &Query, share: f64) -> Option<Finding> {
    let limit = query.value("ringpost_inbox_limit_bytes");
    above(query.value("ringpost_pinned_bytes"), share * limit)
}

fn storage_filling(query: &mut Query) -> Option<Finding> {
    pinned_above(query, 0.7)
}

fn storage_full(query: &mut Query) -> Option<Finding> {
    pinned_above(query, 0.88)
}

fn link_down(query: &mut Query) -> Option<Finding> {
    let live = query.value("ringpost_members_alive") + query.value("ringpost_members_suspect");
    above(live - 1.0, query.value("ringpost_links_connected"))
}

fn peers_rejected(query: &mut Query) -> Option<Finding> {
    let rejected = query.rate("ringpost_peers_rejected_total");
    above(rejected + query.rate("ringpost_peer_tls_errors_total"), 0.0)
}

fn messages_fail(query: &mut Query) -> Option<Finding> {
    let failed = query.rate("ringpost_unreachable_total") + query.rate("ringpost_unknown_total");
    let receipts = query.bucket_rates("ringpost_receipt_seconds", None);
    above(failed, 0.01 * receipts.iter().sum::<f64>())
}

fn delivery_slow(query: &mut Query) -> Option<Finding> {
    let paths = PATHS.map(|(label, path)| {
        let value = query.p99("ringpost_delivery_seconds", Some(label));
        Finding { value, path }
    });
    paths.into_iter().find(|finding| finding.value >= 0.5)
}

fn webhooks_stuck(query: &mut Query) -> Option<Finding> {
    let sent = query.increase("ringpost_webhook_sent_total", 2);
    above(query.value("ringpost_webhook_queued"), 0.0).filter(|_| sent == 0.0)
}

fn key_fetch_failing(query: &mut Query) -> Option<Finding> {
    let errors = query.rate("ringpost_key_fetch_errors_total");
    above(query.value("ringpost_key_urls_failing"), 0.0).filter(|_| errors > 0.0)
}
