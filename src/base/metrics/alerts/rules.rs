//! The one declaration of all alerts. Nodes evaluate it for their dashboard, and `contrib/prometheus/alerts.yml` is
//! generated from it: after a change, run `just alerts`. A new alert also needs its section in the runbook.

use self::Condition::{
    Above, Compound, InDashboard, Increased, IncreasedInCluster, OnlyInPrometheus,
};
use super::query::Query;

/// One alert.
pub(super) struct Rule {
    pub name: &'static str,
    /// Its group in the file for Prometheus.
    #[cfg(test)]
    pub group: &'static str,
    pub severity: &'static str,
    /// How long the condition must hold before the alert fires.
    pub for_minutes: u64,
    pub condition: Condition,
    /// What is wrong, in one line. It may have `{node}`, `{cluster}`, `{path}` (see [`PATHS`]), and the value of the
    /// condition as `{value}` or as `{duration}`.
    pub summary: &'static str,
    /// The likely cause, or the consequence.
    pub description: &'static str,
}

/// When an alert is active. A text that is no name of a metric is an expression for Prometheus.
#[derive(Clone, Copy)]
#[cfg_attr(
    not(test),
    allow(dead_code, reason = "only the generator reads the expressions")
)]
pub(super) enum Condition {
    /// A gauge is above a limit.
    Above(&'static str, f64),
    /// A counter has increased within so many minutes.
    Increased(&'static str, u32),
    /// Like `Increased`, but Prometheus raises one alert for all nodes.
    IncreasedInCluster(&'static str, u32),
    /// An expression, and a function that does the same on a node. The function must ask for the same increases at each
    /// call, because only those are remembered.
    Compound(&'static str, fn(&mut Query) -> Option<Finding>),
    /// It takes a view of all nodes, so the dashboard's page evaluates it, in `admin/page/attention.js`.
    InDashboard(&'static str),
    /// The dashboard does not show this alert.
    OnlyInPrometheus(&'static str),
}

/// What a summary may mention about a condition that holds.
#[derive(Default)]
pub(super) struct Finding {
    pub value: f64,
    pub path: &'static str,
}

/// The values of the label `path` of `ringpost_delivery_seconds`, and their words in a summary.
pub(super) const PATHS: [(&str, &str); 3] = [
    ("local", "within a node"),
    ("hop", "between nodes"),
    ("guest", "to clients on other nodes"),
];

impl Condition {
    /// Evaluates the condition on the metrics of one node. `None`: it does not hold, or a node cannot tell.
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

/// Declares [`RULES`] by groups, each rule with its summary and its description.
macro_rules! rules {
    ($($group:literal {
        $($name:ident: $severity:ident after $minutes:literal min of $condition:expr, $summary:literal, $description:literal;)*
    })*) => {
        /// All alerts.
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
        // The dashboard scrapes nothing. It shows this alert, in words of its own, for a member that is down.
        RingpostNodeDown: critical after 1 min of InDashboard(r#"up{job="ringpost"} == 0"#),
            "{node} cannot be scraped",
            "The node is down, its admin address cannot be reached, or Prometheus has no valid API key.";
        RingpostNotReady: warning after 2 min of Compound("ringpost_ready == 0", not_ready),
            "{node} is not ready for clients",
            "The node has not found its cluster, is cut off from it, has not taken over its users yet, or is draining.";
        RingpostNoMajority: critical after 1 min of Compound("ringpost_has_majority == 0", no_majority),
            "{node} cannot reach a majority of the voters",
            "The node stores no messages until enough voters are back or have been removed.";
        RingpostPartitionsUnavailable: critical after 1 min of Above("ringpost_partitions_unavailable", 0.0),
            "{value} partitions are unavailable for {node}",
            "Requests for their stored messages fail until a node with an in-sync copy is back or has been removed.";
        // The second condition detects a split into equal parts, where all nodes report the same number.
        RingpostViewsDiffer: critical after 2 min of InDashboard(
            "max by (job) (ringpost_members_alive) != min by (job) (ringpost_members_alive) \
                or min by (job) (ringpost_members_alive + ringpost_members_suspect) < count by (job) (ringpost_members_alive)"
        ),
            "The nodes of {cluster} do not agree about which nodes are alive",
            "The network is split, or some nodes reach each other in one direction only.";
        RingpostClusterConflict: critical after 1 min of Above("ringpost_cluster_conflicts", 0.0),
            "{node} rejects a peer because of a cluster conflict",
            "The peer has another cluster ID or a diverged history, or one of the two was forced out.";
        RingpostBootstrapWaiting: warning after 2 min of Above("ringpost_awaits_bootstrap", 0.0),
            "{node} is waiting for other nodes before the first bootstrap",
            "The node stores nothing until its seeds and --min-members nodes are running.";
        RingpostDirectoryMissing: critical after 1 min of Above("ringpost_missing_directories", 0.0),
            "{node} reports a missing data directory",
            "A node restarted on an empty or stale directory, and the cluster needs the original.";
        RingpostLossAccepted: warning after 0 min of Above("ringpost_recent_accepted_losses", 0.0),
            "{node} reports that an operator accepted a data loss",
            "A node or a data directory was given up with --accept-loss or --force in the last hour.";
        RingpostMembersSuspect: warning after 5 min of IncreasedInCluster("ringpost_suspicions_total", 2),
            "Some nodes keep missing their health probes",
            "A node is overloaded or paused, or the network loses packets.";
        RingpostLinkDown: warning after 1 min of Compound(
            "ringpost_links_connected < ringpost_members_alive + ringpost_members_suspect - 1",
            link_down
        ),
            "{node} cannot pass messages to another live node",
            "Gossip still reaches that node, but the connection for messages fails, both directly and through other nodes.";
        RingpostLinkRelayed: warning after 5 min of Above("ringpost_links_relayed", 0.0),
            "{node} reaches another node only through a third one",
            "Messages arrive, but the direct connection between two nodes fails.";
        RingpostUnderReplicated: critical after 2 min of Above("ringpost_streams_under_replicated", 0.0),
            "{value} inboxes and rooms of {node} have too few copies",
            "If the node dies now, accepted messages may be lost.";
        RingpostHoldersPassedOver: warning after 0 min of Increased("ringpost_holders_passed_over_total", 10),
            "{node} has passed over a replica that was too slow",
            "The replica's node is alive, but did not confirm copies in time. Another node takes them for now.";
        RingpostPeersRefused: warning after 10 min of Compound(
            "increase(ringpost_peers_refused_total[5m]) + increase(ringpost_peer_tls_errors_total[5m]) > 0",
            peers_refused
        ),
            "{node} refuses connections at its peer address",
            "The caller has another cluster name or secret, has a certificate that does not match, or is not a node at all.";
        RingpostVersionsDiffer: info after 60 min of InDashboard("count by (job) (count by (job, version) (ringpost_build_info)) > 1"),
            "The nodes of {cluster} run different versions",
            "An upgrade has not been finished.";
    }
    "ringpost-messages" {
        RingpostMessagesFail: critical after 5 min of Compound(
            "sum by (job) (rate(ringpost_unreachable_total[5m]) + rate(ringpost_unknown_total[5m])) \
                > 0.01 * sum by (job) (rate(ringpost_receipt_seconds_count[5m]))",
            messages_fail
        ),
            "Messages fail at {cluster}: more than 1 in 100 ends as unreachable or unknown",
            "Senders get errors: their messages did not arrive, or may not have arrived.";
        RingpostDeliverySlow: warning after 10 min of Compound(
            "histogram_quantile(0.99, sum by (job, path, le) (rate(ringpost_delivery_seconds_bucket[5m]))) > 0.5",
            delivery_slow
        ),
            "Messages {path} are slow: 1 in 100 takes over {duration}",
            "Nodes or the network between them are overloaded, or a replica is slow.";
        RingpostReplicationSlow: warning after 10 min of Compound(
            "histogram_quantile(0.99, sum by (job, instance, le) (rate(ringpost_replication_seconds_bucket[5m]))) > 0.25",
            replication_slow
        ),
            "Replication from {node} is slow: 1 in 100 copies takes over {duration}",
            "Every stored message waits for its copies, so receipts are slow, too.";
        RingpostPeerQueueFull: warning after 5 min of Increased("ringpost_peer_queue_full_total", 2),
            "The queue from {node} to another node is full",
            "Further messages are refused or wait. The other node, or the network to it, is too slow.";
        RingpostInboxesFull: warning after 10 min of IncreasedInCluster("ringpost_messages_inbox_full_total", 5),
            "Messages are refused because their recipients' inboxes are full",
            "Users are away, or their clients do not acknowledge messages.";
        RingpostMessagesExpire: info after 60 min of IncreasedInCluster("ringpost_expired_total", 30),
            "Stored messages expire before they are read",
            "Their recipients did not acknowledge them within --inbox-age, so they are dropped.";
        RingpostWebhooksDropped: warning after 0 min of Increased("ringpost_webhook_dropped_total", 10),
            "{node} has dropped webhook events",
            "The webhook's receiver refuses them, or was unreachable for too long.";
        RingpostWebhooksStuck: warning after 3 min of Compound(
            "ringpost_webhook_queued > 0 and rate(ringpost_webhook_sent_total[2m]) == 0",
            webhooks_stuck
        ),
            "The webhook accepts no events from {node}: its queue has {value}",
            "Events are dropped when they have waited too long, or when too many wait.";
    }
    "ringpost-node" {
        RingpostOverConnectionLimit: critical after 5 min of Increased("ringpost_connections_over_limit_total", 2),
            "{node} refuses clients: it has reached --max-connections",
            "Add nodes, or raise --max-connections if there is memory for more.";
        RingpostOverloaded: warning after 5 min of Increased("ringpost_requests_shed_total", 2),
            "{node} refuses requests: the cluster has more work than it can do",
            "Add nodes or processors, or look for a slow disk. The node's log names the node for which messages wait.";
        RingpostSlowReaders: warning after 10 min of Compound("rate(ringpost_slow_readers_total[5m]) > 0.1", slow_readers),
            "{node} disconnects clients that read too slowly",
            "The clients, or their networks, cannot keep up with the messages that are sent to them.";
        RingpostManyUnauthorized: warning after 10 min of Compound(
            "rate(ringpost_unauthorized_total[5m]) > 0.2 * rate(ringpost_connections_total[5m]) \
                and rate(ringpost_unauthorized_total[5m]) > 1",
            many_unauthorized
        ),
            "{node} refuses many tokens",
            "Keys were changed at the issuer or at the nodes only, clocks differ, or an attacker guesses tokens.";
        RingpostKeyReloadFailed: warning after 1 min of Above("ringpost_key_files_unusable", 0.0),
            "{node} cannot use changed keys or certificates",
            "The node still uses the old ones, which may expire soon.";
        RingpostKeyFetchFailing: warning after 5 min of Compound(
            "ringpost_key_urls_failing > 0 and increase(ringpost_key_fetch_errors_total[5m]) > 0",
            key_fetch_failing
        ),
            "{node} cannot fetch the keys of an identity provider",
            "The node still uses the last keys that it got, and refuses tokens that are signed with a newer key.";
        RingpostNoKeys: critical after 1 min of Above("ringpost_key_urls_without_keys", 0.0),
            "{node} has no keys of an identity provider",
            "No user of that provider can connect to this node.";
        RingpostHandlerPanics: warning after 0 min of Increased("ringpost_handler_panics_total", 10),
            "The program's handler has panicked on {node}",
            "Each panic closes the session in which it happened.";
        // Counting the open files takes too long for a node to do it at each evaluation.
        RingpostFileDescriptors: critical after 5 min of OnlyInPrometheus(
            r#"process_open_fds{job="ringpost"} > 0.8 * process_max_fds{job="ringpost"}"#
        ),
            "{node} has used over 80 % of its file descriptors",
            "When none is left, the node cannot accept connections.";
        RingpostAcceptErrors: critical after 5 min of Increased("ringpost_accept_errors_total", 2),
            "{node} cannot accept connections",
            "Most often the node has reached its limit of open files.";
        RingpostDiskFailed: critical after 1 min of Above("ringpost_disk_failed", 0.0),
            "The disk of {node} is full, hung or failing",
            "The node cannot persist messages, and does not vote while it cannot write its Raft log.";
        RingpostDiskErrors: critical after 0 min of Increased("ringpost_disk_errors_total", 10),
            "{node} cannot use its data directory",
            "The disk is full, has failed or is damaged. Messages may not survive a restart of all nodes.";
        RingpostNetworkStalled: critical after 0 min of Increased("ringpost_network_stalls_total", 10),
            "The network threads of {node} have stalled",
            "Other nodes have served its users during that time.";
        RingpostConnectionPanics: warning after 0 min of Increased("ringpost_connection_panics_total", 10),
            "A panic has ended a connection of {node}",
            "This is a bug in Ringpost. The node keeps running.";
        RingpostLogLinesDropped: warning after 0 min of Increased("ringpost_log_lines_dropped_total", 10),
            "{node} drops lines of its log",
            "The program that reads the node's standard error is too slow, or has closed it.";
        RingpostBackendUnanswered: critical after 5 min of Increased("ringpost_access_unanswered_total", 2),
            "The backend at --access-url does not answer {node}",
            "Clients' requests fail if they need a decision of the backend.";
        RingpostRecordsRefused: warning after 10 min of Increased("ringpost_records_refused_total", 5),
            "{node} refuses gossip about another node",
            "That node advertises an invalid address, has a wrong clock, or sends invalid gossip.";
        RingpostRoomMessagesDropped: warning after 10 min of Increased("ringpost_room_messages_dropped_total", 2),
            "{node} drops room messages with qos 0",
            "A room gets more messages than this node can pass on to its members.";
        RingpostPostgresFailing: warning after 3 min of Increased("ringpost_postgres_errors_total", 2),
            "{node} cannot use PostgreSQL",
            "The database is unreachable, slow or full. The archive and the outbox may fall behind.";
        RingpostFeedLags: warning after 2 min of Above("ringpost_feed_lag_seconds", 60.0),
            "The webhook is behind: an event of {node} has waited {duration}",
            "The receiver is unreachable or too slow. When waiting events fill --max-feed-share, those of the busiest senders are dropped.";
        RingpostArchiveLags: warning after 2 min of Above("ringpost_archive_lag_seconds", 60.0),
            "The archive is behind: an event of {node} has waited {duration}",
            "The database is unreachable or too slow. When waiting events fill --max-feed-share, those of the busiest senders are dropped.";
        RingpostFeedGap: warning after 0 min of Increased("ringpost_feed_dropped_total", 10),
            "{node} has dropped events that waited for the webhook or the archive",
            "The webhook or the archive will never get these events.";
        RingpostArchiveUnanswered: warning after 3 min of Increased("ringpost_archive_unanswered_total", 2),
            "{node} cannot read the archive in time",
            "Clients get no old history, and cannot change old messages.";
        RingpostOutboxLags: warning after 2 min of Above("ringpost_postgres_outbox_lag_seconds", 60.0),
            "The outbox is behind: a message has waited {duration}",
            "A recipient's inbox is full, or the backend inserts rows faster than they are sent.";
        RingpostOutboxFailed: warning after 0 min of Increased("ringpost_postgres_outbox_failed_total", 10),
            "{node} has given up messages of the outbox",
            "These messages can never be sent. The database has them in its table of failed messages, with the reasons.";
    }
}

fn above(value: f64, limit: f64) -> Option<Finding> {
    (value > limit).then_some(Finding { value, path: "" })
}

fn not_ready(query: &mut Query) -> Option<Finding> {
    (query.value("ringpost_ready") == 0.0).then(Finding::default)
}

fn no_majority(query: &mut Query) -> Option<Finding> {
    (query.value("ringpost_has_majority") == 0.0).then(Finding::default)
}

fn link_down(query: &mut Query) -> Option<Finding> {
    let live = query.value("ringpost_members_alive") + query.value("ringpost_members_suspect");
    above(live - 1.0, query.value("ringpost_links_connected"))
}

fn peers_refused(query: &mut Query) -> Option<Finding> {
    let rejected = query.rate("ringpost_peers_refused_total");
    above(rejected + query.rate("ringpost_peer_tls_errors_total"), 0.0)
}

fn messages_fail(query: &mut Query) -> Option<Finding> {
    let failed = query.rate("ringpost_unreachable_total") + query.rate("ringpost_unknown_total");
    let receipts = query.bucket_rates("ringpost_receipt_seconds", None);
    above(failed, 0.01 * receipts.iter().sum::<f64>())
}

fn delivery_slow(query: &mut Query) -> Option<Finding> {
    let paths = PATHS.map(|(label, path)| {
        let value = query.slowest_percent("ringpost_delivery_seconds", Some(label));
        Finding { value, path }
    });
    paths.into_iter().find(|finding| finding.value >= 0.5)
}

fn replication_slow(query: &mut Query) -> Option<Finding> {
    let value = query.slowest_percent("ringpost_replication_seconds", None);
    (value >= 0.25).then_some(Finding { value, path: "" })
}

fn webhooks_stuck(query: &mut Query) -> Option<Finding> {
    let sent = query.increase("ringpost_webhook_sent_total", 2);
    above(query.value("ringpost_webhook_queued"), 0.0).filter(|_| sent == 0.0)
}

fn slow_readers(query: &mut Query) -> Option<Finding> {
    above(query.rate("ringpost_slow_readers_total"), 0.1)
}

fn many_unauthorized(query: &mut Query) -> Option<Finding> {
    let limit = (0.2 * query.rate("ringpost_connections_total")).max(1.0);
    above(query.rate("ringpost_unauthorized_total"), limit)
}

fn key_fetch_failing(query: &mut Query) -> Option<Finding> {
    let errors = query.rate("ringpost_key_fetch_errors_total");
    above(query.value("ringpost_key_urls_failing"), 0.0).filter(|_| errors > 0.0)
}
