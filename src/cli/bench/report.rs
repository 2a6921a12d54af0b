//! Counts of load tests, and their reports: a table for people, one JSON object for programs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use hdrhistogram::Histogram;
use ringpost::client::Stats;
use serde_json::{Value, json};

use super::args::{BenchArgs, Mode};
use super::ledger::Findings;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print;

/// Number of failures by their codes.
pub type Codes = BTreeMap<String, u64>;

/// Latencies in microseconds, with three significant digits: an error of at most 0.1 %.
#[derive(Debug, Clone)]
pub struct Latencies(pub Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new(3).expect("three digits are possible"))
    }
}

impl Latencies {
    /// The percentiles 50, 90, 99 and 99.9, and the maximum; all 0 when there are no latencies.
    fn percentiles(&self) -> [u64; 5] {
        [0.5, 0.9, 0.99, 0.999, 1.0].map(|quantile| self.0.value_at_quantile(quantile))
    }

    /// Returns the count and the percentiles, in microseconds.
    pub fn json(&self) -> Value {
        let [p50, p90, p99, p99_9, max] = self.percentiles();
        json!({"count": self.0.len(), "p50": p50, "p90": p90, "p99": p99, "p99_9": p99_9, "max": max})
    }
}

/// Messages that were sent, accepted or delivered.
#[derive(Debug, Clone, Default)]
pub struct Figure {
    /// In the whole test, warm-up and grace included.
    pub total: u64,
    /// After the warm-up and before the last send.
    pub measured: u64,
    /// From the time when a message was due.
    pub latency: Latencies,
}

/// Counts of the modes `closed` and `open`. `sent` is the sum of `accepted`, `failures` and unanswered messages. A
/// message to a room or to everyone is delivered, or lost, once for each receiver.
#[derive(Debug, Clone, Default)]
pub struct Counts {
    pub sent: Figure,
    pub accepted: Figure,
    pub delivered: Figure,
    /// Due before the end, and not sent.
    pub not_sent: u64,
    /// Deliveries to wait for: of accepted messages, and of those that may have been accepted.
    pub expected: u64,
    /// Messages of other load tests.
    pub foreign: u64,
    pub failures: Codes,
    /// Counters of the client library, summed over all sessions.
    pub stats: Stats,
    /// Connections that ended, and errors that concern no send.
    pub ended: Codes,
    pub findings: Findings,
}

impl Counts {
    /// Returns the number of sent messages that have no receipt.
    pub fn unanswered(&self) -> u64 {
        self.sent.total - self.accepted.total - sum(&self.failures)
    }

    /// Prints the report. An error says which promise the cluster has not kept.
    pub fn report(&self, args: &BenchArgs, interrupted: bool, measured: Duration) -> CommandResult {
        let (sent, accepted, delivered) = (&self.sent, &self.accepted, &self.delivered);
        let findings = &self.findings;
        let (lost, repeated) = (findings.lost, findings.repeated);
        let (redelivered, out_of_order) = (findings.redelivered, findings.out_of_order);
        let (moves, reconnects) = (self.stats.moves, self.stats.reconnects);
        let (opened, redirects) = (args.connections_max(), self.stats.redirects - moves);
        let (failures, ended) = (listed(&self.failures), listed(&self.ended));
        let (failed, seconds) = (sum(&self.failures), measured.as_secs_f64());
        let each_s = |figure: &Figure| per_second(figure.measured, measured);
        let is_open = args.mode == Mode::Open;
        let json = json!({
            "mode": args.mode, "seed": args.seed, "qos": args.qos, "size": args.size,
            "senders": args.senders, "receivers": args.receivers, "rooms": args.rooms, "everyone": args.everyone,
            "window": (!is_open).then_some(args.window), "rate": is_open.then_some(args.rate),
            "interrupted": interrupted,
            "measured": {
                "seconds": seconds,
                "sent": sent.measured, "accepted": accepted.measured, "delivered": delivered.measured,
                "sent_per_s": each_s(sent), "accepted_per_s": each_s(accepted), "delivered_per_s": each_s(delivered),
            },
            "total": {
                "sent": sent.total, "accepted": accepted.total, "failed": failed, "unanswered": self.unanswered(),
                "delivered": delivered.total, "lost": lost, "repeated": repeated, "redelivered": redelivered,
                "out_of_order": out_of_order, "foreign": self.foreign, "not_sent": self.not_sent,
            },
            "failures": self.failures,
            "connections": {
                "opened": opened, "redirects": redirects, "moves": moves, "reconnects": reconnects, "failures": self.ended,
            },
            "latency_us": {
                "receipt": accepted.latency.json(), "delivery": delivered.latency.json(),
                "send_lag": is_open.then(|| sent.latency.json()),
            },
        });

        let row = |name: &str, figure: &Figure| {
            let (each_s, measured, total) = (each_s(figure), figure.measured, figure.total);
            format!("{name:<15}{each_s:>12.0}{measured:>12}{total:>12}\n")
        };
        let text = [
            format!("measured for {seconds:.1} s\n\n"),
            "MESSAGES         PER SECOND    MEASURED       TOTAL\n".to_owned(),
            row("sent", sent),
            row("accepted", accepted),
            row("delivered", delivered),
            line("failed", format!("{failed}{failures}")),
            line("without receipt", self.unanswered()),
            line("lost", lost),
            line("repeated", repeated),
            line("redelivered", redelivered),
            line("out of order", out_of_order),
            line("due, not sent", self.not_sent),
            line("of other tests", self.foreign),
            LATENCIES.to_owned(),
            latency("due to sent", &sent.latency),
            latency("send to receipt", &accepted.latency),
            latency("send to delivery", &delivered.latency),
            format!(
                "\nsessions: {opened}, redirects {redirects}, moves {moves}, reconnects {reconnects}{ended}"
            ),
        ];
        show(args, json, &text.concat());
        if accepted.total == 0 || accepted.measured == 0 && !interrupted {
            Err(format!("no message was accepted in time{failures}").into())
        } else if delivered.total == 0 {
            Err("no message was delivered".to_owned().into())
        } else if lost + repeated + out_of_order > 0 {
            let others = format!("{repeated} repeated, {out_of_order} out of order");
            Err(format!("{lost} deliveries were lost, {others}").into())
        } else {
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Prints a report: one JSON object, or the command line, the seed and text.
pub fn show(args: &BenchArgs, mut json: Value, text: &str) {
    if args.json {
        remove_nulls(&mut json);
        print(&json.to_string());
    } else {
        let words: Vec<_> = std::env::args().collect();
        print(&format!("{}\nseed {}, {text}", words.join(" "), args.seed));
    }
}

/// Removes the fields that have no value in this test.
fn remove_nulls(json: &mut Value) {
    if let Value::Object(fields) = json {
        fields.retain(|_, value| !value.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

/// Returns whole microseconds, at most `u64::MAX`.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// 0 when there was no time.
#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
pub fn per_second(number: u64, time: Duration) -> f64 {
    number as f64 / time.as_secs_f64().max(f64::MIN_POSITIVE)
}

/// Adds up the counts of all codes.
pub fn sum(codes: &Codes) -> u64 {
    codes.values().sum()
}

/// Lists each code with its count, on one line.
pub fn listed(codes: &Codes) -> String {
    let listed = |(code, number)| format!("  {code} {number}");
    codes.iter().map(listed).collect()
}

/// Returns a line of the report, with the value in its column.
pub fn line(name: &str, value: impl Display) -> String {
    format!("{name:<15}  {value}\n")
}

/// The heading of lines of [`latency`].
pub const LATENCIES: &str =
    "\nLATENCY IN MS           P50       P90       P99     P99.9       MAX\n";

/// Returns a line of percentiles, in milliseconds.
pub fn latency(name: &str, latencies: &Latencies) -> String {
    let cells = latencies.percentiles();
    let cells = cells.map(|us| format!("{:>6}.{:03}", us / 1000, us % 1000));
    format!("{name:<17}{}\n", cells.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_match_the_recorded_latencies() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.percentiles(), [0; 5]);
        for us in 1..=1000 {
            latencies.0 += us;
        }
        assert_eq!(latencies.percentiles(), [500, 900, 990, 999, 1000]);
        let text = latency("send to receipt", &latencies);
        assert!(LATENCIES.len() == text.len() + 1 && text.ends_with(" 1.000\n"));
    }
}
