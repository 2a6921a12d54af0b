//! Throughput, latency and failure statistics over the sends in a ledger.
//!
//! Latency is measured from when a message was due rather than when it was sent, so a load
//! generator that falls behind cannot hide delays (coordinated omission).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use ringpost_testkit::ledger::{Outcome, SharedLedger};

/// The failure reason of a message that was never sent, because its client had too many in flight.
pub const HELD_BACK: &str = "held back by a full client";

/// Counts the `accepted` receipts that arrived during `period`.
pub fn accepted_in(ledger: &SharedLedger, period: &Range<Instant>) -> usize {
    ledger
        .lock()
        .entries()
        .filter(|entry| matches!(entry.outcome, Outcome::Accepted { at } if period.contains(&at)))
        .count()
}

/// The outcomes of the sends that were due during some period.
#[derive(Default)]
pub struct Summary {
    pub sends: usize,
    /// The latency of each accepted send, in ascending order.
    latencies: Vec<Duration>,
    /// Number of sends that were not accepted, by reason.
    failures: BTreeMap<String, usize>,
}

impl Summary {
    pub fn of(ledger: &SharedLedger, period: &Range<Instant>) -> Self {
        let mut summary = Self::default();
        for entry in ledger
            .lock()
            .entries()
            .filter(|entry| period.contains(&entry.sent_at))
        {
            summary.sends += 1;
            let reason = match &entry.outcome {
                Outcome::Accepted { at } => {
                    summary.latencies.push(*at - entry.sent_at);
                    continue;
                }
                Outcome::Pending => "without a receipt",
                Outcome::Failed { reason, .. } => reason,
            };
            *summary.failures.entry(reason.to_owned()).or_default() += 1;
        }
        summary.latencies.sort_unstable();
        summary
    }

    pub fn are_all_accepted(&self) -> bool {
        self.sends > 0 && self.failures.is_empty()
    }

    /// Returns whether 99% of the sends were accepted within a second.
    pub fn is_fast(&self) -> bool {
        self.percentile(99)
            .is_some_and(|time| time <= Duration::from_secs(1))
    }

    pub fn failed_with(&self, reason: &str) -> usize {
        self.failures.get(reason).copied().unwrap_or(0)
    }

    /// Returns the latency within which `percent` of all sends were accepted, or `None` if too many
    /// of them failed.
    pub fn percentile(&self, percent: usize) -> Option<Duration> {
        let rank = (self.sends * percent).div_ceil(100);
        self.latencies.get(rank.checked_sub(1)?).copied()
    }

    /// Formats the failure counts.
    pub fn failures(&self) -> String {
        let reasons = self
            .failures
            .iter()
            .map(|(reason, count)| format!("; {count} {reason}"));
        let failed = self.sends - self.latencies.len();
        format!("{failed} of {}{}", self.sends, reasons.collect::<String>())
    }

    /// Formats the latency percentiles.
    pub fn latencies(&self) -> String {
        let [p50, p99, max] = [50, 99, 100].map(|percent| match self.percentile(percent) {
            Some(latency) => format!("{} ms", latency.as_millis()),
            None => "not reached".to_owned(),
        });
        format!("p50 {p50}, p99 {p99}, max {max}, of {} sends", self.sends)
    }
}
