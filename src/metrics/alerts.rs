//! The rules of `contrib/prometheus/alerts.yml` as far as a node can judge them from its own metrics, so that the
//! dashboard needs no Prometheus. A rule that adds up all nodes is applied to this node alone.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

use self::Condition::{Above, Increased, Other};
use super::exposition::Exposition;
use super::histogram::BOUNDS;

const MINUTE: Duration = Duration::from_secs(60);

/// A rule of `contrib/prometheus/alerts.yml` whose condition holds on this node.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(super) struct Alert {
    name: &'static str,
    #[schema(schema_with = severities)]
    severity: &'static str,
    /// Whether the condition has held for as long as the rule demands. Until then Prometheus calls it pending.
    firing: bool,
    active_seconds: u64,
    summary: String,
    description: &'static str,
}

fn severities() -> ObjectBuilder {
    let text = ObjectBuilder::new().schema_type(Type::String);
    text.enum_values(Some(["critical", "warning", "info"]))
}

/// The state of all rules.
#[derive(Debug, Default)]
pub(super) struct Alerts {
    past: Past,
    active: Vec<Alert>,
}

impl Alerts {
    /// Evaluates all rules, `elapsed` after the last time.
    pub fn evaluate(&mut self, elapsed: Duration, metrics: &Exposition) {
        self.past.now += elapsed;
        let past = &mut self.past;
        let mut query = Query { metrics, past };
        let active = RULES.iter().filter_map(|rule| {
            let Finding { value, path } = query.check(rule.condition)?;
            let before = self.active.iter().find(|alert| alert.name == rule.name);
            let active_seconds = before.map_or(0, |it| it.active_seconds + elapsed.as_secs());
            let value = ((value * 100.0).round() / 100.0).to_string();
            let summary = rule.summary.replace("{value}", &value);
            Some(Alert {
                name: rule.name,
                severity: rule.severity,
                firing: active_seconds >= 60 * rule.for_minutes,
                active_seconds,
                summary: summary.replace("{path}", path),
                description: rule.description,
            })
        });
        self.active = active.collect();
    }

    /// Returns the pending and the firing alerts.
    pub fn active(&self) -> &[Alert] {
        &self.active
    }
}

struct Rule {
    name: &'static str,
    severity: &'static str,
    for_minutes: u64,
    condition: Condition,
    summary: &'static str,
    description: &'static str,
}

#[derive(Clone, Copy)]
enum Condition {
    /// A gauge is above a limit.
    Above(&'static str, f64),
    /// A counter has increased within so many minutes.
    Increased(&'static str, u32),
    /// The function must ask for the same increases at each call, because only those are remembered.
    Other(fn(&mut Query) -> Option<Finding>),
}

/// What a summary may mention.
#[derive(Default)]
struct Finding {
    value: f64,
    path: &'static str,
}

fn above(value: f64, limit: f64) -> Option<Finding> {
    (value > limit).then_some(Finding { value, path: "" })
}

/// Earlier values of the counters that the rules ask for.
#[derive(Debug, Default)]
struct Past {
    /// Time since the start. The wall clock might jump.
    now: Duration,
    /// By series and window: each change within the window with its time, after the last one before the window.
    changes: HashMap<(String, u32), VecDeque<(Duration, f64)>>,
}

impl Past {
    /// Remembers a counter's value, and returns its increase within the last `minutes`.
    fn increase(&mut self, series: String, value: f64, minutes: u32) -> f64 {
        let changes = self.changes.entry((series, minutes));
        let changes = changes.or_insert_with(|| [(Duration::ZERO, 0.0)].into());
        if changes.back().is_some_and(|(_, last)| *last < value) {
            changes.push_back((self.now, value));
        }
        let start = self.now.saturating_sub(minutes * MINUTE);
        while changes.get(1).is_some_and(|(at, _)| *at <= start) {
            changes.pop_front();
        }
        value - changes[0].1
    }
}

/// What a condition can ask about the metrics.
struct Query<'a> {
    metrics: &'a Exposition,
    past: &'a mut Past,
}

impl Query<'_> {
    fn check(&mut self, condition: Condition) -> Option<Finding> {
        match condition {
            Above(gauge, limit) => above(self.value(gauge), limit),
            Increased(counter, minutes) => above(self.increase(counter, minutes), 0.0),
            Other(check) => check(self),
        }
    }

    fn value(&self, name: &str) -> f64 {
        self.metrics.value(name)
    }

    fn increase(&mut self, name: &str, minutes: u32) -> f64 {
        let value = self.value(name);
        self.past.increase(name.to_owned(), value, minutes)
    }

    /// Returns the increase per second over the last five minutes.
    fn rate(&mut self, name: &str) -> f64 {
        self.increase(name, 5) / (5 * MINUTE).as_secs_f64()
    }

    /// Like [`Self::rate`], for each bucket of a histogram.
    fn bucket_rates(&mut self, name: &str, label: Option<&str>) -> Vec<f64> {
        let counts = self.metrics.buckets(name, label).into_iter().enumerate();
        let rates = counts.map(|(index, count)| {
            let series = format!("{name} {label:?} {index}");
            self.past.increase(series, count, 5) / (5 * MINUTE).as_secs_f64()
        });
        rates.collect()
    }

    /// Returns the highest bound that more than 1 % of the durations of the last five minutes exceed, in seconds.
    fn slowest_percent(&mut self, name: &str, label: Option<&str>) -> f64 {
        let rates = self.bucket_rates(name, label);
        let from = |index: usize| rates[index..].iter().sum::<f64>();
        let index = (0..BOUNDS.len()).rfind(|index| from(index + 1) > 0.01 * from(0));
        index.map_or(0.0, |index| BOUNDS[index])
    }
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
    let refused = query.rate("ringpost_peers_refused_total");
    above(refused + query.rate("ringpost_peer_tls_errors_total"), 0.0)
}

fn messages_fail(query: &mut Query) -> Option<Finding> {
    let failed = query.rate("ringpost_unreachable_total") + query.rate("ringpost_unknown_total");
    let receipts = query.bucket_rates("ringpost_receipt_seconds", None);
    above(failed, 0.01 * receipts.iter().sum::<f64>())
}

fn delivery_slow(query: &mut Query) -> Option<Finding> {
    let paths = ["local", "hop", "guest"].map(|path| {
        let value = query.slowest_percent("ringpost_delivery_seconds", Some(path));
        Finding { value, path }
    });
    paths.into_iter().find(|it| it.value >= 0.5)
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

/// Declares [`RULES`], each with its summary and its description.
macro_rules! rules {
    ($($name:ident: $severity:ident after $minutes:literal min of $condition:expr, $summary:literal, $description:literal;)*) => {
        const RULES: &[Rule] = &[$(Rule {
            name: stringify!($name),
            severity: stringify!($severity),
            for_minutes: $minutes,
            condition: $condition,
            summary: $summary,
            description: $description,
        }),*];
    };
}

rules! {
    RingpostNotReady: warning after 2 min of Other(not_ready),
        "this node is not ready for clients",
        "It has not found its cluster, is cut off, has not taken over the users that it owns, or drains.";
    RingpostNoMajority: critical after 1 min of Other(no_majority),
        "this node has no majority of the voters",
        "It stores nothing until enough voters are back or removed.";
    RingpostPartitionsUnavailable: critical after 1 min of Above("ringpost_partitions_unavailable", 0.0),
        "{value} partitions are unavailable for this node",
        "Their stored messages wait until a node with an in-sync copy is back or removed.";
    RingpostMembersSuspect: warning after 5 min of Increased("ringpost_suspicions_total", 2),
        "Members of the cluster are suspected again and again",
        "Probes are lost or late: an overloaded node or a bad network.";
    RingpostLinkDown: warning after 1 min of Other(link_down),
        "this node has no link to some live member",
        "Gossip reaches the member, but the connection for messages fails, also through other nodes.";
    RingpostLinkRelayed: warning after 5 min of Above("ringpost_links_relayed", 0.0),
        "this node reaches some member only through a third node",
        "Messages arrive, but the direct connection between two nodes fails.";
    RingpostUnderReplicated: critical after 2 min of Above("ringpost_streams_under_replicated", 0.0),
        "{value} streams of this node wait for a copy",
        "If the node dies now, accepted messages may be lost.";
    RingpostHoldersPassedOver: warning after 0 min of Increased("ringpost_holders_passed_over_total", 10),
        "this node replaces a node that did not acknowledge copies",
        "The node is alive, but does not store copies in time.";
    RingpostPeersRefused: warning after 10 min of Other(peers_refused),
        "this node refuses connections of peers",
        "Another cluster name or secret, a certificate that does not match, or a stranger at the peer address.";
    RingpostMessagesFail: critical after 5 min of Other(messages_fail),
        "More than 1 % of the messages of this node end as unreachable or unknown",
        "Senders get errors: their messages did not arrive, or may not have arrived.";
    RingpostDeliverySlow: warning after 10 min of Other(delivery_slow),
        "1 % of deliveries by path {path} take {value} s or more",
        "Nodes or the network between them are overloaded, or a node that stores copies is slow.";
    RingpostReplicationSlow: warning after 10 min of Other(replication_slow),
        "1 % of the copies of this node take {value} s or more",
        "Every stored message waits for its copies, so receipts are slow, too.";
    RingpostPeerQueueFull: warning after 5 min of Increased("ringpost_peer_queue_full_total", 2),
        "The queue of this node to a peer is full",
        "Further messages are refused or wait. The other node, or the network to it, is too slow.";
    RingpostInboxesFull: warning after 10 min of Increased("ringpost_messages_inbox_full_total", 5),
        "Messages are refused because their recipients' inboxes are full",
        "Users are away, or their clients do not acknowledge messages.";
    RingpostMessagesExpire: info after 60 min of Increased("ringpost_expired_total", 30),
        "Stored messages are dropped because they are too old",
        "Nobody acknowledged them within --inbox-age.";
    RingpostWebhooksDropped: warning after 0 min of Increased("ringpost_webhook_dropped_total", 10),
        "this node has dropped webhook events",
        "The receiver refuses them, or was away for too long.";
    RingpostWebhooksStuck: warning after 3 min of Other(webhooks_stuck),
        "{value} webhook events of this node wait for their receiver",
        "The receiver accepts none. Events are dropped when they are too old or too many.";
    RingpostOverConnectionLimit: critical after 5 min of Increased("ringpost_connections_over_limit_total", 2),
        "this node refuses clients: it has --max-connections already",
        "Add nodes, or raise --max-connections if there is memory for more.";
    RingpostOverloaded: warning after 5 min of Increased("ringpost_requests_shed_total", 2),
        "this node refuses requests: the cluster has more work than it can do",
        "Add nodes or processors, or look for a slow disk. The node's log names the owner for which messages wait.";
    RingpostSlowReaders: warning after 10 min of Other(slow_readers),
        "this node closes sessions that read too slowly",
        "Clients, or their networks, are too slow for what they get.";
    RingpostManyUnauthorized: warning after 10 min of Other(many_unauthorized),
        "this node refuses many tokens",
        "Keys were changed on one side only, clocks differ, or an attacker guesses tokens.";
    RingpostKeyReloadFailed: warning after 1 min of Above("ringpost_key_files_unusable", 0.0),
        "this node cannot use changed keys or certificates",
        "It uses the old ones, which may expire soon.";
    RingpostKeyFetchFailing: warning after 5 min of Other(key_fetch_failing),
        "this node cannot fetch the keys of an identity provider",
        "It uses the last ones. Tokens of a new key are refused until it can.";
    RingpostNoKeys: critical after 1 min of Above("ringpost_key_urls_without_keys", 0.0),
        "this node has no keys of an identity provider",
        "No user of that provider can connect to this node.";
    RingpostHandlerPanics: warning after 0 min of Increased("ringpost_handler_panics_total", 10),
        "The program's handler has panicked on this node",
        "Each panic closes its session.";
    RingpostAcceptErrors: critical after 5 min of Increased("ringpost_accept_errors_total", 2),
        "this node cannot accept connections",
        "Most often it may not open more files.";
    RingpostDiskErrors: critical after 0 min of Increased("ringpost_disk_errors_total", 10),
        "this node cannot use its data directory",
        "The disk is full, has failed or is damaged. Messages may not survive a restart of all nodes.";
    RingpostNetworkStalled: critical after 0 min of Increased("ringpost_network_stalls_total", 10),
        "The network threads of this node stood still",
        "The node has left its users to the other nodes for that time.";
    RingpostConnectionPanics: warning after 0 min of Increased("ringpost_connection_panics_total", 10),
        "A connection of this node has ended by a panic",
        "This is a bug in Ringpost. The node goes on.";
    RingpostLogLinesDropped: warning after 0 min of Increased("ringpost_log_lines_dropped_total", 10),
        "this node drops lines of its log",
        "Its standard error is not read in time, or is closed.";
    RingpostBackendUnanswered: critical after 5 min of Increased("ringpost_access_unanswered_total", 2),
        "The backend at --access-url does not answer this node",
        "Requests of clients that need the backend fail.";
    RingpostRecordsRefused: warning after 10 min of Increased("ringpost_records_refused_total", 5),
        "this node refuses records of members",
        "A node has an invalid address or a wrong clock, or sends invalid gossip.";
    RingpostRoomMessagesDropped: warning after 10 min of Increased("ringpost_room_messages_dropped_total", 2),
        "this node drops room messages with qos 0",
        "A room gets more messages than this node can pass on to its members.";
    RingpostPostgresFailing: warning after 3 min of Increased("ringpost_postgres_errors_total", 2),
        "this node cannot use PostgreSQL",
        "The database is away, slow or full. The archive and the outbox may lag.";
    RingpostFeedLags: warning after 2 min of Above("ringpost_feed_lag_seconds", 60.0),
        "An event of this node has waited {value} s for the webhook",
        "The receiver is away or too slow. Beyond --max-feed-share the events of the busiest senders are given up.";
    RingpostArchiveLags: warning after 2 min of Above("ringpost_archive_lag_seconds", 60.0),
        "An event of this node has waited {value} s for the archive",
        "The database is away or too slow. Beyond --max-feed-share the events of the busiest senders are given up.";
    RingpostFeedGap: warning after 0 min of Increased("ringpost_feed_dropped_total", 10),
        "this node has given up events of the feed",
        "The webhook or the archive will never get them.";
    RingpostArchiveUnanswered: warning after 3 min of Increased("ringpost_archive_unanswered_total", 2),
        "this node cannot read the archive in time",
        "Clients get no old history, and cannot change old messages.";
    RingpostOutboxLags: warning after 2 min of Above("ringpost_postgres_outbox_lag_seconds", 60.0),
        "A message of the outbox has waited for {value} s",
        "An inbox is full, or rows come faster than they are sent.";
    RingpostOutboxFailed: warning after 0 min of Increased("ringpost_postgres_outbox_failed_total", 10),
        "this node has set aside messages of the outbox",
        "They can never be sent. The database has the reasons.";
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::metrics::counters::Counters;
    use crate::metrics::gauges::Gauges;
    use crate::metrics::readings::NodeReadings;
    use crate::metrics::timings::Timings;

    #[derive(Default)]
    struct Node {
        counters: Counters,
        gauges: Gauges,
        readings: NodeReadings,
        timings: Timings,
        alerts: Alerts,
    }

    impl Node {
        fn ready() -> Self {
            let mut node = Self::default();
            node.readings.ready = true;
            node.readings.has_majority = true;
            node
        }

        fn after(&mut self, minutes: u32) -> &[Alert] {
            let mut metrics = Exposition::new();
            self.counters.expose(&mut metrics);
            self.gauges.expose(&mut metrics);
            self.readings.expose(&mut metrics);
            self.timings.expose(&mut metrics);
            for _ in 0..minutes {
                self.alerts.evaluate(MINUTE, &metrics);
            }
            self.alerts.active()
        }
    }

    #[test]
    fn the_rules_are_those_for_prometheus() {
        let text = std::fs::read_to_string("contrib/prometheus/alerts.yml").unwrap();
        let text = text
            .replace("Members of {{ $labels.job }}", "Members of the cluster")
            .replace("{{ $labels.job }}", "this node")
            .replace("{{ $labels.instance }}", "this node")
            .replace("{{ $labels.path }}", "{path}")
            .replace("{{ $value }}", "{value}")
            .replace("{{ $value | humanizeDuration }}", "{value} s")
            .replace("for: 1h", "for: 60m");
        let file: Value = serde_yaml_ng::from_str(&text).unwrap();
        let groups = file["groups"].as_array().unwrap().iter();
        let (mut rules, mut left_out) = (RULES.iter().peekable(), Vec::new());
        for theirs in groups.flat_map(|group| group["rules"].as_array().unwrap()) {
            let Some(ours) = rules.next_if(|rule| theirs["alert"] == rule.name) else {
                left_out.push(&theirs["alert"]);
                continue;
            };
            assert_eq!(theirs["annotations"]["summary"], ours.summary);
            assert_eq!(theirs["annotations"]["description"], ours.description);
            assert_eq!(theirs["labels"]["severity"], ours.severity, "{theirs}");
            let wait = theirs["for"].as_str().unwrap_or("0m");
            assert_eq!(wait, format!("{}m", ours.for_minutes), "{theirs}");
            let end = match ours.condition {
                Above(gauge, limit) => format!("{gauge} > {limit}"),
                Increased(counter, minutes) => format!("({counter}[{minutes}m] > 0"),
                Other(_) => continue,
            };
            let expression = theirs["expr"].as_str().unwrap().replace(')', "");
            assert!(expression.ends_with(&end), "{theirs}");
        }
        assert_eq!(rules.next().map(|rule| rule.name), None);
        let expected = [
            // The dashboard judges these three, as it sees all nodes.
            "RingpostNodeDown",
            "RingpostViewsDiffer",
            "RingpostVersionsDiffer",
            // Counting the open files takes too long to do it at each step.
            "RingpostFileDescriptors",
        ];
        assert_eq!(left_out, expected);
    }

    #[test]
    fn an_alert_fires_once_its_condition_has_held_without_a_break() {
        let mut node = Node::ready();
        for _ in 0..2 {
            node.readings.streams_under_replicated = 3;
            assert!(!node.after(2)[0].firing);
            let alert = &node.after(1)[0];
            assert!(alert.firing);
            assert_eq!(alert.summary, "3 streams of this node wait for a copy");
            node.readings.streams_under_replicated = 0;
            assert!(node.after(1).is_empty());
        }
    }

    #[test]
    fn an_increase_counts_until_it_leaves_the_window() {
        let mut node = Node::ready();
        for _ in 0..2 {
            node.counters.disk_errors.add();
            assert_eq!(node.after(10)[0].name, "RingpostDiskErrors");
            assert!(node.after(1).is_empty());
        }
        assert!(node.alerts.past.changes.values().all(|it| it.len() == 1));
    }

    #[test]
    fn each_compound_condition_begins_just_beyond_its_limit() {
        const SLOW: Duration = Duration::from_secs(2);
        let check = |summary: &str, one_more: fn(&mut Node)| {
            let mut node = Node::ready();
            node.readings.members_alive = 3;
            node.readings.links_connected = 2;
            node.counters.slow_readers.add_many(30);
            node.counters.unauthorized.add_many(300);
            node.counters.unknown.add();
            node.gauges.key_urls_failing.replace(0, 1);
            let timings = &node.timings;
            for durations in [&timings.hop, &timings.replication, &timings.receipts[1]] {
                durations.record_many(Duration::ZERO, 150);
                durations.record(SLOW);
            }
            assert!(node.after(1).is_empty());
            one_more(&mut node);
            let alerts = node.after(1);
            assert_eq!(alerts.len(), 1, "{summary}");
            assert!(alerts[0].summary.contains(summary), "{alerts:?}");
        };
        check("not ready", |it| it.readings.ready = false);
        check("no majority", |node| node.readings.has_majority = false);
        check("no link", |it| it.readings.members_suspect = 1);
        check("of peers", |it| it.counters.peer_tls_errors.add());
        check("unreachable", |it| it.counters.unreachable.add());
        check("path hop take 1 s", |it| it.timings.hop.record(SLOW));
        check("the copies", |it| it.timings.replication.record(SLOW));
        check("1 webhook", |it| it.gauges.webhook_queued.replace(0, 1));
        check("too slowly", |it| it.counters.slow_readers.add());
        check("many tokens", |it| it.counters.unauthorized.add());
        check("cannot fetch", |it| it.counters.key_fetch_errors.add());
    }
}
