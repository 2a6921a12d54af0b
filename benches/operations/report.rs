//! Collects results and their targets, printing each immediately and as a Markdown table at the
//! end.

use std::fmt::Display;

use crate::summary::Summary;

struct Row {
    scenario: &'static str,
    what: String,
    result: String,
    target: String,
    verdict: &'static str,
}

const MET: &str = "met";
const MISSED: &str = "MISSED";

pub struct Report {
    /// `false` if the run is too small for the targets to be meaningful.
    enforces_targets: bool,
    scenario: &'static str,
    rows: Vec<Row>,
}

impl Report {
    pub fn new(enforces_targets: bool) -> Self {
        Self {
            enforces_targets,
            scenario: "",
            rows: Vec::new(),
        }
    }

    /// Attributes subsequent results to `scenario`.
    pub fn begin(&mut self, scenario: &'static str) {
        println!("\n== {scenario}");
        self.scenario = scenario;
    }

    /// Records a result that has no target.
    pub fn note(&mut self, what: &str, result: impl Display) {
        self.add(what, result, "", "");
    }

    /// Records a result and whether it meets its target.
    pub fn check(&mut self, what: &str, result: impl Display, target: &str, is_met: bool) {
        let verdict = match (self.enforces_targets, is_met) {
            (false, _) => "",
            (true, true) => MET,
            (true, false) => MISSED,
        };
        self.add(what, result, target, verdict);
    }

    /// Checks that all sends were accepted.
    pub fn check_no_failures(&mut self, what: &str, sends: &Summary) {
        self.check(what, sends.failures(), "none", sends.are_all_accepted());
    }

    /// Checks that 99% of the sends were accepted within a second.
    pub fn check_latency(&mut self, what: &str, sends: &Summary) {
        self.check(what, sends.latencies(), "p99 at most 1 s", sends.is_fast());
    }

    /// Records that the scenario panicked. This fails the run even with `--test`.
    pub fn record_panic(&mut self) {
        self.add("the scenario", "aborted", "completes", MISSED);
    }

    fn add(&mut self, what: &str, result: impl Display, target: &str, verdict: &'static str) {
        if target.is_empty() {
            println!("{verdict:7}{what}: {result}");
        } else {
            println!("{verdict:7}{what}: {result} (target: {target})");
        }
        self.rows.push(Row {
            scenario: self.scenario,
            what: what.to_owned(),
            result: result.to_string(),
            target: target.to_owned(),
            verdict,
        });
    }

    pub fn failed_scenarios(&self) -> Vec<&'static str> {
        let missed = self.rows.iter().filter(|row| row.verdict == MISSED);
        let mut scenarios: Vec<_> = missed.map(|row| row.scenario).collect();
        scenarios.dedup();
        scenarios
    }

    pub fn markdown(&self) -> String {
        let head = [
            ["scenario", "what", "measured", "target", "verdict"],
            ["---"; 5],
        ];
        let rows = self.rows.iter().map(|row| {
            [
                row.scenario,
                &row.what,
                &row.result,
                &row.target,
                row.verdict,
            ]
        });
        let lines = head.into_iter().chain(rows);
        let lines: Vec<_> = lines
            .map(|cells| format!("| {} |\n", cells.join(" | ")))
            .collect();
        lines.concat()
    }
}
