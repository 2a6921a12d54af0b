//! Keeps the last 15 minutes of a few key metrics for the built-in dashboard. Longer retention is
//! left to Prometheus.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;

use super::alerts::{Alert, Alerts};
use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::histogram::BOUNDS;

const STEP_MS: u64 = 5_000;
/// The sampling interval. All nodes sample at multiples of it, so that their samples line up and
/// can be summed.
pub const STEP: Duration = Duration::from_millis(STEP_MS);
const RETENTION_MS: u64 = 15 * 60 * 1_000;

/// A node's recent samples and alert state.
#[derive(Debug, Default)]
pub struct History {
    /// At most one sample per step, oldest first, covering the last [`RETENTION_MS`].
    samples: VecDeque<Sample>,
    /// The counter values as of the latest sample.
    totals: Counts,
    alerts: Alerts,
}

/// One data point. Counts cover the `span_ms` leading up to `at`, and gauges are as of `at`.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct Sample {
    /// The sample time in milliseconds since the Unix epoch. Always a multiple of 5000.
    at: u64,
    /// The period that the counts cover. It is longer than 5 s if the node was paused.
    span_ms: u64,
    #[schema(inline)]
    #[serde(flatten)]
    counts: Counts,
    sessions: u64,
    members_alive: u64,
    stored_bytes: u64,
    /// The memory budget for `stored_bytes`.
    limit_bytes: u64,
    /// Always 0 on platforms other than Linux.
    resident_bytes: u64,
    webhook_lag_ms: u64,
    archive_lag_ms: u64,
    /// The number of conversations that the node owns and has in memory.
    active_conversations: u64,
    /// The number of conversations that the node owns and that only the archive has.
    passive_conversations: u64,
}

#[derive(Debug, Clone, Default, Serialize, ToSchema)]
struct Counts {
    /// The number of messages received from clients and backends.
    received: u64,
    /// The number of messages queued for sessions.
    delivered: u64,
    /// The number of messages queued for other nodes.
    forwarded: u64,
    /// Always 0 on platforms other than Linux.
    cpu_ms: u64,
    /// The number of receipts per latency bucket, keyed by bucket index. Unlike percentiles,
    /// buckets can be summed across nodes.
    latency: BTreeMap<usize, u64>,
    /// The number of failed requests, keyed by error code.
    rejections: BTreeMap<&'static str, u64>,
}

/// One node's entry in the response to `GET /v1/stats`.
#[derive(Serialize, ToSchema)]
pub struct Report {
    version: &'static str,
    /// The upper bounds of the latency buckets, in seconds. An additional final bucket is
    /// unbounded.
    latency_bounds: &'static [f64],
    /// One sample per 5 s, oldest first.
    samples: Vec<Sample>,
    alerts: Vec<Alert>,
}

impl History {
    /// Takes a sample and evaluates the alerts. Call this at startup, and then at every multiple of
    /// [`STEP`].
    pub fn record(&mut self, unix_ms: u64, metrics: &Exposition) {
        let previous = self.samples.back().map(|sample| sample.at);
        // The timer can fire slightly early by the wall clock, so round to the nearest step.
        let tolerance = previous.map_or(0, |_| STEP_MS / 2);
        let at = (unix_ms + tolerance) / STEP_MS * STEP_MS;
        if previous == Some(at) {
            return;
        }
        // Drop expired samples, as well as future ones left over from a backward clock jump.
        let retained = at.saturating_sub(RETENTION_MS)..at;
        self.samples.retain(|sample| retained.contains(&sample.at));
        let totals = Counts::read(metrics);
        self.samples.push_back(Sample {
            at,
            span_ms: at.saturating_sub(previous.unwrap_or(at)).max(STEP_MS),
            counts: totals.since(&self.totals),
            sessions: round_to_u64(metrics.value("ringpost_sessions")),
            members_alive: round_to_u64(metrics.value("ringpost_members_alive")),
            stored_bytes: round_to_u64(metrics.value("ringpost_inbox_bytes")),
            limit_bytes: round_to_u64(metrics.value("ringpost_inbox_limit_bytes")),
            resident_bytes: round_to_u64(metrics.value("process_resident_memory_bytes")),
            webhook_lag_ms: round_to_u64(1e3 * metrics.value("ringpost_feed_lag_seconds")),
            archive_lag_ms: round_to_u64(1e3 * metrics.value("ringpost_archive_lag_seconds")),
            active_conversations: round_to_u64(metrics.value("ringpost_conversations_active")),
            passive_conversations: round_to_u64(metrics.value("ringpost_conversations_passive")),
        });
        self.totals = totals;
        self.alerts.evaluate(STEP, metrics);
    }

    /// Builds this node's entry for `GET /v1/stats`, with the samples newer than `since_ms`.
    pub fn report(&self, since_ms: u64) -> impl Serialize + use<> {
        let samples = self.samples.iter().filter(|sample| sample.at > since_ms);
        Report {
            version: env!("CARGO_PKG_VERSION"),
            latency_bounds: &BOUNDS,
            samples: samples.cloned().collect(),
            alerts: self.alerts.active().to_vec(),
        }
    }
}

impl Counts {
    fn read(metrics: &Exposition) -> Self {
        let count = |name| round_to_u64(metrics.value(name));
        let latency = metrics.buckets("ringpost_receipt_seconds", None);
        let rejections = metrics.values("ringpost_rejections_total");
        let rejections = rejections.map(|(code, count)| (code, round_to_u64(count)));
        Self {
            received: count("ringpost_messages_in_total")
                + count("ringpost_messages_of_backends_total"),
            delivered: count("ringpost_messages_out_total"),
            forwarded: count("ringpost_forwarded_total"),
            cpu_ms: round_to_u64(1e3 * metrics.value("process_cpu_seconds_total")),
            latency: latency.into_iter().map(round_to_u64).enumerate().collect(),
            rejections: rejections.collect(),
        }
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            received: self.received.saturating_sub(before.received),
            delivered: self.delivered.saturating_sub(before.delivered),
            forwarded: self.forwarded.saturating_sub(before.forwarded),
            cpu_ms: self.cpu_ms.saturating_sub(before.cpu_ms),
            latency: increases(&self.latency, &before.latency),
            rejections: increases(&self.rejections, &before.rejections),
        }
    }
}

/// Returns the increase of each count, omitting those that did not increase.
fn increases<K: Ord + Copy>(now: &BTreeMap<K, u64>, before: &BTreeMap<K, u64>) -> BTreeMap<K, u64> {
    let grown = now.iter().filter_map(|(key, count)| {
        let increase = count.saturating_sub(*before.get(key).unwrap_or(&0));
        (increase > 0).then_some((*key, increase))
    });
    grown.collect()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the metrics were unsigned integers"
)]
fn round_to_u64(value: f64) -> u64 {
    value.round() as u64
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::metrics::counters::Counters;
    use crate::metrics::timings::Timings;

    const START: u64 = 1_700_000_000_000;

    #[derive(Default)]
    struct Node {
        counters: Counters,
        timings: Timings,
        history: History,
    }

    impl Node {
        /// Counts one received message, and then takes a sample.
        fn record(&mut self, after_ms: u64) {
            self.counters.messages_in.inc();
            let mut metrics = Exposition::new();
            self.counters.expose(&mut metrics);
            self.timings.expose(&mut metrics);
            self.history.record(START + after_ms, &metrics);
        }

        fn column(&self, field: &str, since_ms: u64) -> Vec<Value> {
            let report = json!(self.history.report(since_ms));
            let samples = report["samples"].as_array().unwrap();
            samples.iter().map(|sample| sample[field].clone()).collect()
        }
    }

    #[test]
    fn a_sample_counts_what_happened_since_the_previous_one() {
        let mut node = Node::default();
        node.timings.receipts[0].record(Duration::ZERO);
        node.record(0);
        node.counters.messages_of_backends.inc_by(7);
        node.timings.receipts[0].record_many(Duration::from_millis(1), 2);
        node.timings.receipts[1].record_many(Duration::from_millis(1), 3);
        node.timings.receipts[1].record(Duration::from_secs(20));
        node.record(5_000);
        assert_eq!(node.column("received", 0), [1, 8]);
        assert_eq!(node.column("latency", START), [json!({"4": 5, "17": 1})]);
    }

    #[test]
    fn irregular_timers_lose_no_counts() {
        let mut node = Node::default();
        for after_ms in [4_000, 4_999, 5_000, 20_300] {
            node.record(after_ms);
        }
        assert_eq!(node.column("at", 0), [START, START + 5_000, START + 20_000]);
        assert_eq!(node.column("span_ms", 0), [5_000, 5_000, 15_000]);
        assert_eq!(node.column("received", 0), [1, 1, 2]);
    }

    #[test]
    fn the_samples_stay_ordered_and_bounded_when_the_clock_jumps() {
        let mut node = Node::default();
        for step in 0..=200 {
            node.record(step * STEP_MS);
        }
        assert_eq!(node.column("at", 0).len(), 181);
        node.record(105_000);
        assert_eq!(node.column("at", 0), [START + 100_000, START + 105_000]);
        assert_eq!(node.column("span_ms", 0), [5_000, 5_000]);
        node.record(2 * RETENTION_MS);
        assert_eq!(node.column("at", 0), [START + 2 * RETENTION_MS]);
    }
}
