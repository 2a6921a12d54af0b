//! Load test counters, and the final report in table or JSON form.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use hdrhistogram::Histogram;
use ringpost_client::Stats;
use serde_json::{Value, json};

use super::args::{BenchArgs, Mode};
use super::ledger::Findings;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print;

/// Failure counts, by error code.
pub type Codes = BTreeMap<String, u64>;

/// A latency histogram in microseconds. It keeps three significant digits, so the error is at most
/// 0.1%.
#[derive(Debug, Clone)]
pub struct Latencies(pub Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new(3).expect("three significant digits are supported"))
    }
}

impl Latencies {
    /// Returns p50, p90, p99, p99.9 and the maximum. All are 0 if the histogram is empty.
    fn percentiles(&self) -> [u64; 5] {
        [0.5, 0.9, 0.99, 0.999, 1.0].map(|quantile| self.0.value_at_quantile(quantile))
    }

    /// Returns the count and the percentiles, in microseconds.
    pub fn json(&self) -> Value {
        let [p50, p90, p99, p99_9, max] = self.percentiles();
        json!({"count": self.0.len(), "p50": p50, "p90": p90, "p99": p99, "p99_9": p99_9, "max": max})
    }
}

/// Counts and latencies for one stage of a message's life: sent, accepted or delivered.
#[derive(Debug, Clone, Default)]
pub struct Stage {
    /// Count over the whole test, including the warmup and the grace period.
    pub total: u64,
    /// Count between the end of the warmup and the last send.
    pub measured: u64,
    /// Measured from each message's scheduled send time.
    pub latency: Latencies,
}

/// Results of the `closed` and `open` modes.
///
/// `sent` is the sum of `accepted`, `failures` and the messages still in flight. Deliveries and
/// losses of room messages and broadcasts are counted once per receiver.
#[derive(Debug, Clone, Default)]
pub struct Counts {
    pub sent: Stage,
    pub accepted: Stage,
    pub delivered: Stage,
    /// Messages that were scheduled before the end of the test, but never sent.
    pub not_sent: u64,
    /// Deliveries to wait for, counting every message that was or may have been accepted.
    pub expected: u64,
    /// Messages received from other runs.
    pub foreign: u64,
    pub failures: Codes,
    /// Client library counters, summed over all sessions.
    pub stats: Stats,
    /// Disconnects, and errors that are not tied to a send.
    pub ended: Codes,
    pub findings: Findings,
}

impl Counts {
    /// Returns the number of sent messages that have no receipt yet.
    pub fn in_flight(&self) -> u64 {
        self.sent.total - self.accepted.total - sum(&self.failures)
    }

    /// Prints the report. Returns an error if nothing was accepted or delivered, or if a delivery
    /// guarantee was violated.
    pub fn report(&self, args: &BenchArgs, interrupted: bool, measured: Duration) -> CommandResult {
        let sent = &self.sent;
        let accepted = &self.accepted;
        let delivered = &self.delivered;
        let findings = &self.findings;
        let lost = findings.lost;
        let duplicated = findings.duplicated;
        let redelivered = findings.redelivered;
        let out_of_order = findings.out_of_order;
        let moves = self.stats.moves;
        let reconnects = self.stats.reconnects;
        let opened = args.connections_max();
        let redirects = self.stats.redirects - moves;
        let failures = format_codes(&self.failures);
        let ended = format_codes(&self.ended);
        let failed = sum(&self.failures);
        let seconds = measured.as_secs_f64();
        let rate = |stage: &Stage| per_second(stage.measured, measured);
        let is_open = args.mode == Mode::Open;
        let json = json!({
            "mode": args.mode, "seed": args.seed, "qos": args.qos, "size": args.size,
            "senders": args.senders, "receivers": args.receivers,
            "rooms": args.rooms, "everyone": args.everyone,
            "window": (!is_open).then_some(args.window), "rate": is_open.then_some(args.rate),
            "interrupted": interrupted,
            "measured": {
                "seconds": seconds,
                "sent": sent.measured, "accepted": accepted.measured,
                "delivered": delivered.measured,
                "sent_per_s": rate(sent), "accepted_per_s": rate(accepted),
                "delivered_per_s": rate(delivered),
            },
            "total": {
                "sent": sent.total, "accepted": accepted.total, "failed": failed,
                "pending": self.in_flight(), "delivered": delivered.total, "lost": lost,
                "duplicated": duplicated, "redelivered": redelivered,
                "out_of_order": out_of_order, "foreign": self.foreign, "not_sent": self.not_sent,
            },
            "failures": self.failures,
            "connections": {
                "opened": opened, "redirects": redirects, "moves": moves,
                "reconnects": reconnects, "failures": self.ended,
            },
            "latency_us": {
                "receipt": accepted.latency.json(), "delivery": delivered.latency.json(),
                "send_lag": is_open.then(|| sent.latency.json()),
            },
        });

        let row = |name: &str, stage: &Stage| {
            let rate = rate(stage);
            let measured = stage.measured;
            let total = stage.total;
            format!("{name:<15}{rate:>12.0}{measured:>12}{total:>12}\n")
        };
        let text = [
            format!("measured for {seconds:.1} s\n\n"),
            "MESSAGES         PER SECOND    MEASURED       TOTAL\n".to_owned(),
            row("sent", sent),
            row("accepted", accepted),
            row("delivered", delivered),
            line("failed", format!("{failed}{failures}")),
            line("no receipt", self.in_flight()),
            line("lost", lost),
            line("duplicated", duplicated),
            line("redelivered", redelivered),
            line("out of order", out_of_order),
            line("unsent", self.not_sent),
            line("from other runs", self.foreign),
            LATENCIES.to_owned(),
            latency("send lag", &sent.latency),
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
        } else if lost + duplicated + out_of_order > 0 {
            let others = format!("{duplicated} duplicated, {out_of_order} out of order");
            Err(format!("{lost} deliveries were lost, {others}").into())
        } else {
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Prints `json` if `--json` is set. Otherwise, prints the command line, the seed and `text`.
pub fn show(args: &BenchArgs, mut json: Value, text: &str) {
    if args.json {
        remove_nulls(&mut json);
        print(&json.to_string());
    } else {
        let words: Vec<_> = std::env::args().collect();
        print(&format!("{}\nseed {}, {text}", words.join(" "), args.seed));
    }
}

/// Recursively removes null fields, which are those that do not apply to this test.
fn remove_nulls(json: &mut Value) {
    if let Value::Object(fields) = json {
        fields.retain(|_, value| !value.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

/// Converts a duration to whole microseconds, saturating at `u64::MAX`.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Returns a rate per second, without dividing by zero if `time` is zero.
#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
pub fn per_second(number: u64, time: Duration) -> f64 {
    number as f64 / time.as_secs_f64().max(f64::MIN_POSITIVE)
}

/// Returns the total count across all codes.
pub fn sum(codes: &Codes) -> u64 {
    codes.values().sum()
}

/// Formats the codes and their counts on one line.
pub fn format_codes(codes: &Codes) -> String {
    let entry = |(code, count)| format!("  {code} {count}");
    codes.iter().map(entry).collect()
}

/// Formats a report row with an aligned value.
pub fn line(name: &str, value: impl Display) -> String {
    format!("{name:<15}  {value}\n")
}

/// The header for rows formatted by [`latency`].
pub const LATENCIES: &str =
    "\nLATENCY IN MS           P50       P90       P99     P99.9       MAX\n";

/// Formats a row of percentiles, in milliseconds.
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
