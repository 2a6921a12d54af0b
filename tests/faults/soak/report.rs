//! The verdict of a run, and its figures as tables in Markdown.

use std::time::Duration;

use crate::faults::Fault;
use crate::ledger::{Findings, Violations};
use crate::room::Checks;
use crate::samples::{Sample, real};
use crate::{Settings, growth};

/// Growth is always judged in a run of this length. In a shorter one, only if the budget has filled in the first third.
const FULL_RUN: Duration = Duration::from_secs(3600);
/// Part of the rate that the load must reach.
const RATE_MIN: f64 = 0.95;

/// The result of a run.
pub struct Report {
    pub text: String,
    /// The checks that have failed.
    pub failures: Vec<String>,
}

impl Report {
    /// Judges a run. `is_finished` is false if it was broken off.
    pub fn new(
        settings: &Settings,
        findings: &Findings,
        samples: &[Sample],
        faults: &[Fault],
        is_finished: bool,
    ) -> Self {
        let (minutes, rate) = (settings.duration.as_secs_f64() / 60.0, settings.rate);
        let (interval, flags) = (settings.fault_interval, &settings.flags);
        let flags = if flags.is_empty() {
            "no further flags"
        } else {
            flags
        };
        let absence = settings.max_absence();
        let mut report = Self {
            text: format!(
                "{minutes} minutes, {rate} messages of 1 KB a second, a fault every {interval:?}, marks kept for {absence:?}, {flags}.\n"
            ),
            failures: Vec::new(),
        };
        if !is_finished {
            report.failures.push("the run was broken off".to_owned());
        } else if real(findings.sent) < RATE_MIN * f64::from(rate) * 60.0 * minutes {
            report
                .failures
                .push("the load has not reached its rate".to_owned());
        } else if findings.removals == 0 || findings.audits == 0 || faults.is_empty() {
            report
                .failures
                .push("the run had no removal, no audit or no fault".to_owned());
        }
        report.add_conversations(&findings.conversations);
        report.add_messages(findings);
        report.line("\n| broken promises | |\n| --- | --- |");
        for (name, violations) in findings.violations() {
            report.add_violations(name, violations);
        }
        report.add_growth(samples, faults, settings.duration);
        report.line("\n| minute | fault | away, s | recovery, s | MiB between nodes |");
        report.line("| --- | --- | --- | --- | --- |");
        for fault in faults {
            report.line(&fault.to_string());
        }
        let verdict = match report.failures.as_slice() {
            [] => "\nAll checks have passed.".to_owned(),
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
            ("deliveries, with repeats", findings.deliveries),
            ("events at the webhook", findings.at_webhook),
            ("rows in the archive", findings.archived),
            ("requests refused in a fault", findings.rejected_in_faults),
            ("removals", findings.removals),
            ("streams searched for removed messages", findings.audits),
            ("removed before they were read", findings.removed_unread),
            (
                "history evicted before a member came back",
                findings.evicted,
            ),
        ] {
            self.line(&format!("| {name} | {count} |"));
        }
    }

    fn add_conversations(&mut self, checks: &Checks) {
        self.line("\n| conversations | |\n| --- | --- |");
        for (name, count) in [
            ("actions", checks.actions),
            ("lists of members checked", checks.member_lists),
            ("removed members looked for", checks.removed_members),
            ("lists of users checked", checks.user_lists),
            ("unread counts checked exactly", checks.exact_counts),
            ("stored messages checked", checks.messages),
            ("edited messages checked", checks.edited),
            ("deleted messages checked", checks.deleted),
            ("complete answers checked", checks.completed),
            ("cancelled answers checked", checks.cancelled),
            ("abandoned answers checked", checks.abandoned),
            ("erased rooms checked", checks.erased_rooms),
            ("deliveries checked", checks.deliveries),
            ("texts checked at members' clients", checks.screen_texts),
            (
                "messages checked at the webhook and in the archive",
                checks.in_feed,
            ),
            ("rooms checked after a fault", checks.audits_after_faults),
        ] {
            self.line(&format!("| {name} | {count} |"));
            if count == 0 {
                self.failures.push(format!("{name}: none"));
            }
        }
        for (name, count) in [
            ("gaps that clients have reported in faults", checks.gaps),
            ("rooms given up in an unknown state", checks.given_up),
        ] {
            self.line(&format!("| {name} | {count} |"));
        }
    }

    fn add_violations(&mut self, name: &str, violations: &Violations) {
        let count = violations.count;
        self.line(&format!("| **{name}** | {count} |"));
        if count > 0 {
            let examples = violations.examples.join("\n  - ");
            self.failures
                .push(format!("{name}: {count}\n  - {examples}"));
        }
    }

    fn add_growth(&mut self, samples: &[Sample], faults: &[Fault], duration: Duration) {
        let full = samples
            .iter()
            .find(|sample| sample.is_full)
            .map(|sample| sample.at);
        let is_judged = duration >= FULL_RUN || full.is_some_and(|at| at <= duration / 3);
        if let Some(minutes) = full.map(|at| at.as_secs_f64() / 60.0) {
            self.line(&format!(
                "| minutes until a budget is full | {minutes:.1} |"
            ));
        }
        if !is_judged {
            self.line("\nGrowth is not judged: no node has filled its budget in the first third.");
        }
        self.line("\n| | second third | last third |\n| --- | --- | --- |");
        for comparison in growth::compare(samples, faults, duration) {
            let name = &comparison.name;
            let Some([second, last]) = comparison.values else {
                self.line(&format!("| {name} | too few to compare | |"));
                if duration >= FULL_RUN {
                    self.failures.push(format!("{name}: too few to compare"));
                }
                continue;
            };
            self.line(&format!("| {name} | {second:.1} | {last:.1} |"));
            if is_judged && comparison.has_grown() {
                self.failures
                    .push(format!("{name}: grown from {second:.1} to {last:.1}"));
            }
        }
    }
}
