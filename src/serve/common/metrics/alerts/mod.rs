//! Evaluates the alert [`rules`] against a node's own metrics, so that the built-in dashboard works
//! without Prometheus.
//!
//! Rules that Prometheus aggregates across the cluster are evaluated for this node only.

use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

use self::query::{CounterHistory, Query};
use self::rules::{Finding, RULES};
use ringpost_base::metrics::exposition::Exposition;

#[cfg(test)]
mod generate;
mod query;
mod rules;

/// A pending or firing alert on this node, as defined in `deploy/prometheus/alerts.yml`.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(super) struct Alert {
    name: &'static str,
    #[schema(schema_with = severities)]
    severity: &'static str,
    /// Whether the condition has held for the rule's required duration. Until then, the alert is
    /// pending.
    firing: bool,
    active_seconds: u64,
    summary: String,
    description: &'static str,
}

fn severities() -> ObjectBuilder {
    let text = ObjectBuilder::new().schema_type(Type::String);
    text.enum_values(Some(["critical", "warning", "info"]))
}

/// The evaluation state of all alert rules.
#[derive(Debug, Default)]
pub(super) struct Alerts {
    history: CounterHistory,
    active: Vec<Alert>,
}

impl Alerts {
    /// Evaluates every rule. `elapsed` is the time since the previous evaluation.
    pub fn evaluate(&mut self, elapsed: Duration, metrics: &Exposition) {
        self.history.now += elapsed;
        let history = &mut self.history;
        let mut query = Query { metrics, history };
        let active = RULES.iter().filter_map(|rule| {
            let Finding { value, path } = rule.condition.evaluate(&mut query)?;
            let previous = self.active.iter().find(|alert| alert.name == rule.name);
            let active_seconds =
                previous.map_or(0, |alert| alert.active_seconds + elapsed.as_secs());
            let value = ((value * 100.0).round() / 100.0).to_string();
            // The dashboard replaces "this node" with the node's ID.
            let summary = rule
                .summary
                .replace("{node}", "this node")
                .replace("{cluster}", "this node")
                .replace("{path}", path)
                .replace("{value}", &value)
                .replace("{duration}", &format!("{value} s"));
            Some(Alert {
                name: rule.name,
                severity: rule.severity,
                firing: active_seconds >= 60 * rule.for_minutes,
                active_seconds,
                summary,
                description: rule.description,
            })
        });
        self.active = active.collect();
    }

    /// Returns all pending and firing alerts.
    pub fn active(&self) -> &[Alert] {
        &self.active
    }
}

#[cfg(test)]
mod tests {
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
            node.readings.has_quorum = true;
            node
        }

        fn after(&mut self, minutes: u32) -> &[Alert] {
            let mut metrics = Exposition::new();
            self.counters.expose(&mut metrics);
            self.gauges.expose(&mut metrics);
            self.readings.expose(&mut metrics);
            self.timings.expose(&mut metrics);
            for _ in 0..minutes {
                self.alerts.evaluate(Duration::from_secs(60), &metrics);
            }
            self.alerts.active()
        }
    }

    #[test]
    fn fires_once_the_condition_has_held_continuously() {
        let mut node = Node::ready();
        for _ in 0..2 {
            node.readings.streams_under_replicated = 3;
            assert!(!node.after(2)[0].firing);
            let alert = &node.after(1)[0];
            assert!(alert.firing);
            assert_eq!(
                alert.summary,
                "3 inboxes and rooms on this node are under-replicated"
            );
            node.readings.streams_under_replicated = 0;
            assert!(node.after(1).is_empty());
        }
    }

    #[test]
    fn an_increase_counts_until_it_leaves_the_window() {
        let mut node = Node::ready();
        for _ in 0..2 {
            node.counters.disk_errors.inc();
            assert_eq!(node.after(10)[0].name, "RingpostDiskErrors");
            assert!(node.after(1).is_empty());
        }
        assert!(
            node.alerts
                .history
                .changes
                .values()
                .all(|changes| changes.len() == 1)
        );
    }

    #[test]
    fn compound_conditions_trigger_just_past_their_thresholds() {
        const SLOW: Duration = Duration::from_secs(2);
        let check = |summary: &str, cross_threshold: fn(&mut Node)| {
            let mut node = Node::ready();
            node.readings.members_alive = 3;
            node.readings.links_connected = 2;
            node.counters.unknown.inc();
            node.gauges.key_urls_failing.replace(0, 1);
            let timings = &node.timings;
            for durations in [&timings.hop, &timings.receipts[1]] {
                durations.record_many(Duration::ZERO, 150);
                durations.record(SLOW);
            }
            assert!(node.after(1).is_empty());
            cross_threshold(&mut node);
            let alerts = node.after(1);
            assert_eq!(alerts.len(), 1, "{summary}");
            assert!(alerts[0].summary.contains(summary), "{alerts:?}");
        };
        check("not ready", |node| node.readings.ready = false);
        check("a quorum", |node| node.readings.has_quorum = false);
        check("has no link", |node| node.readings.members_suspect = 1);
        check("peer connections", |node| {
            node.counters.shared.peer_tls_errors.inc();
        });
        check("unreachable", |node| node.counters.unreachable.inc());
        check("between nodes are slow: p99 latency is over 1 s", |node| {
            node.timings.hop.record(SLOW);
        });
        check("(1 queued)", |node| {
            node.gauges.webhook_queued.replace(0, 1);
        });
        check("cannot fetch", |node| node.counters.key_fetch_errors.inc());
    }
}
