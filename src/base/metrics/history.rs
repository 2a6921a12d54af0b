//! The last 15 minutes of a few metrics, which the dashboard draws. Anything longer is the job of Prometheus.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;

use super::alerts::{Alert, Alerts};
use super::exposition::Exposition;
use super::histogram::BOUNDS;

const STEP_MS: u64 = 5_000;
/// Time between two samples. All nodes take them at multiples of it, so that the samples of a cluster can be added.
pub const STEP: Duration = Duration::from_millis(STEP_MS);
const KEPT_MS: u64 = 15 * 60 * 1_000;

/// The samples and the alerts of one node.
#[derive(Debug, Default)]
pub struct History {
    /// Oldest first, at most one for each step. Those older than [`KEPT_MS`] are dropped.
    samples: VecDeque<Sample>,
    /// The counters at the last sample.
    totals: Counts,
    alerts: Alerts,
}

/// Counts cover the `span_ms` before `at`. The other values are those at `at`.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct Sample {
    /// Milliseconds since the Unix epoch, a multiple of 5000.
    at: u64,
    /// The time that the counts cover: more than one step if the node stood still.
    span_ms: u64,
    #[schema(inline)]
    #[serde(flatten)]
    counts: Counts,
    sessions: u64,
    members_alive: u64,
    stored_bytes: u64,
    /// The budget for `stored_bytes`.
    limit_bytes: u64,
    /// 0 outside of Linux.
    resident_bytes: u64,
    webhook_lag_ms: u64,
    archive_lag_ms: u64,
}

#[derive(Debug, Clone, Default, Serialize, ToSchema)]
struct Counts {
    /// Messages from clients and backends.
    received: u64,
    /// Messages queued for sessions.
    delivered: u64,
    /// Messages queued for other nodes.
    forwarded: u64,
    /// 0 outside of Linux.
    cpu_ms: u64,
    /// Receipts by the index of their bucket. Unlike percentiles, buckets of several nodes can be added.
    latency: BTreeMap<usize, u64>,
    /// By error code.
    #[serde(rename = "refusals")]
    rejections: BTreeMap<&'static str, u64>,
}

/// One node's part of `GET /v1/stats`.
#[derive(Serialize, ToSchema)]
pub struct Report {
    version: &'static str,
    /// Upper bounds of the buckets, in seconds. One more bucket has no bound.
    latency_bounds: &'static [f64],
    /// One for every 5 s, the oldest first.
    samples: Vec<Sample>,
    alerts: Vec<Alert>,
}

impl History {
    /// Takes a sample and evaluates the alerts. To be called at the start, and then at each multiple of [`STEP`].
    pub fn record(&mut self, unix_ms: u64, metrics: &Exposition) {
        let previous = self.samples.back().map(|sample| sample.at);
        // A timer may be a little early by the wall clock.
        let tolerance = previous.map_or(0, |_| STEP_MS / 2);
        let at = (unix_ms + tolerance) / STEP_MS * STEP_MS;
        if previous == Some(at) {
            return;
        }
        // There are later samples if the clock was set back.
        let kept = at.saturating_sub(KEPT_MS)..at;
        self.samples.retain(|sample| kept.contains(&sample.at));
        let totals = Counts::read(metrics);
        self.samples.push_back(Sample {
            at,
            span_ms: at.saturating_sub(previous.unwrap_or(at)).max(STEP_MS),
            counts: totals.since(&self.totals),
            sessions: whole(metrics.value("ringpost_sessions")),
            members_alive: whole(metrics.value("ringpost_members_alive")),
            stored_bytes: whole(metrics.value("ringpost_inbox_bytes")),
            limit_bytes: whole(metrics.value("ringpost_inbox_limit_bytes")),
            resident_bytes: whole(metrics.value("process_resident_memory_bytes")),
            webhook_lag_ms: whole(1e3 * metrics.value("ringpost_feed_lag_seconds")),
            archive_lag_ms: whole(1e3 * metrics.value("ringpost_archive_lag_seconds")),
        });
        self.totals = totals;
        self.alerts.evaluate(STEP, metrics);
    }

    /// Returns this node's part of `GET /v1/stats`, with the samples after `since_ms`.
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
        let count = |name| whole(metrics.value(name));
        let latency = metrics.buckets("ringpost_receipt_seconds", None);
        let rejections = metrics.values("ringpost_refusals_total");
        let rejections = rejections.map(|(code, count)| (code, whole(count)));
        Self {
            received: count("ringpost_messages_in_total")
                + count("ringpost_messages_of_backends_total"),
            delivered: count("ringpost_messages_out_total"),
            forwarded: count("ringpost_forwarded_total"),
            cpu_ms: whole(1e3 * metrics.value("process_cpu_seconds_total")),
            latency: latency.into_iter().map(whole).enumerate().collect(),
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

/// Returns by how much each count has grown, without those that have not.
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
fn whole(value: f64) -> u64 {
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
        /// Receives one message and takes a sample.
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
    fn early_repeated_and_late_timers_lose_no_count() {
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
        node.record(2 * KEPT_MS);
        assert_eq!(node.column("at", 0), [START + 2 * KEPT_MS]);
    }
}
