//! Evaluates a run and formats the results as Markdown.

use std::time::Duration;

use ringpost_testkit::ledger::Findings;

use crate::faults::Fault;
use crate::samples::{Sample, to_f64};
use crate::{Settings, growth};

/// Growth is always evaluated in a run of at least this length. In a shorter run, it is evaluated
/// only if a node filled its budget during the first third.
const FULL_RUN: Duration = Duration::from_secs(3600);
/// Fraction of the target rate that the load must reach.
const RATE_MIN: f64 = 0.95;

/// The result of a run.
pub struct Report {
    pub text: String,
    /// A description of each failed check.
    pub failures: Vec<String>,
}

impl Report {
    /// Evaluates a run. `is_finished` is `false` if the run was aborted.
    pub fn new(
        settings: &Settings,
        findings: &Findings,
        samples: &[Sample],
        faults: &[Fault],
        is_finished: bool,
    ) -> Self {
        let minutes = settings.duration.as_secs_f64() / 60.0;
        let rate = settings.rate;
        let interval = settings.fault_interval;
        let flags = &settings.flags;
        let flags = if flags.is_empty() {
            "no extra flags"
        } else {
            flags
        };
        let absence = settings.max_absence();
        let mut report = Self {
            text: format!(
                "{minutes} minutes, {rate} 1 KB messages per second, a fault every {interval:?}, \
                 tombstones kept for {absence:?}, {flags}.\n"
            ),
            failures: Vec::new(),
        };
        if !is_finished {
            report.failures.push("the run was aborted".to_owned());
        } else if to_f64(findings.sent) < RATE_MIN * f64::from(rate) * 60.0 * minutes {
            report
                .failures
                .push("the load did not reach its target rate".to_owned());
        } else if findings.erasures == 0 || findings.audits == 0 || faults.is_empty() {
            report
                .failures
                .push("the run had no erasure, no audit or no fault".to_owned());
        }
        report.add_messages(findings);
        for (kind, cases) in &findings.violations.0 {
            let examples = cases.examples.join("\n  - ");
            report
                .failures
                .push(format!("{kind}: {}\n  - {examples}", cases.count));
        }
        report.add_growth(samples, faults, settings.duration);
        report.line("\n| minute | fault | downtime, s | recovery, s | MiB between nodes |");
        report.line("| --- | --- | --- | --- | --- |");
        for fault in faults {
            report.line(&fault.to_string());
        }
        let verdict = match report.failures.as_slice() {
            [] => "\nAll checks passed.".to_owned(),
            failures => format!("\nFailed:\n\n- {}", failures.join("\n- ")),
        };
        report.line(&verdict);
        report
    }

    fn line(&mut self, line: &str) {
        self.text.extend([line, "\n"]);
    }

    fn add_messages(&mut self, findings: &Findings) {
        self.line("\n| | |\n| --- | --- |");
        for (name, count) in [
            ("sent", findings.sent),
            ("accepted", findings.accepted),
            ("deliveries, including duplicates", findings.deliveries),
            ("events at the webhook", findings.at_webhook),
            ("rows in the archive", findings.archived),
            (
                "requests rejected during faults",
                findings.rejected_in_faults,
            ),
            ("erasures", findings.erasures),
            ("streams searched for erased messages", findings.audits),
            ("erased before delivery", findings.erased_unread),
            ("evicted while a member was offline", findings.evicted),
        ] {
            self.line(&format!("| {name} | {count} |"));
        }
    }

    fn add_growth(&mut self, samples: &[Sample], faults: &[Fault], duration: Duration) {
        let full = samples
            .iter()
            .find(|sample| sample.is_full)
            .map(|sample| sample.at);
        let is_evaluated = duration >= FULL_RUN || full.is_some_and(|at| at <= duration / 3);
        if let Some(minutes) = full.map(|at| at.as_secs_f64() / 60.0) {
            self.line(&format!(
                "| minutes until a budget is full | {minutes:.1} |"
            ));
        }
        if !is_evaluated {
            self.line("\nGrowth not evaluated: no node filled its budget in the first third.");
        }
        if samples.iter().all(|sample| sample.budget.is_none()) {
            self.failures.push("no node reported its budget".to_owned());
        }
        if let Some(mib) = growth::disk_overrun(samples) {
            self.failures
                .push(format!("a data directory outgrew its bound: {mib:.0} MiB"));
        }
        self.line("\n| | middle third | last third |\n| --- | --- | --- |");
        for comparison in growth::compare(samples, faults, duration) {
            let name = &comparison.name;
            let Some([middle, last]) = comparison.values else {
                self.line(&format!("| {name} | too few to compare | |"));
                if duration >= FULL_RUN {
                    self.failures.push(format!("{name}: too few to compare"));
                }
                continue;
            };
            self.line(&format!("| {name} | {middle:.1} | {last:.1} |"));
            if is_evaluated && comparison.has_grown() {
                self.failures
                    .push(format!("{name}: grew from {middle:.1} to {last:.1}"));
            }
        }
    }
}
