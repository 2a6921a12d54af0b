//! The figures of a run beside their targets, printed as they come and as a table in Markdown.

use std::fmt::Display;
use std::time::Duration;

use crate::ledger::Summary;

/// The time within which 99 % of the receipts are to come.
const RECEIPT_MAX: Duration = Duration::from_secs(1);

struct Row {
    scenario: &'static str,
    what: String,
    figure: String,
    target: String,
    verdict: &'static str,
}

const MET: &str = "met";
const MISSED: &str = "MISSED";

pub struct Report {
    /// False if the sizes are too small for the targets to mean anything.
    gives_verdicts: bool,
    scenario: &'static str,
    rows: Vec<Row>,
}

impl Report {
    pub fn new(gives_verdicts: bool) -> Self {
        Self {
            gives_verdicts,
            scenario: "",
            rows: Vec::new(),
        }
    }

    /// Makes the following figures those of this scenario.
    pub fn begin(&mut self, scenario: &'static str) {
        println!("\n== {scenario}");
        self.scenario = scenario;
    }

    /// Adds a figure without a target.
    pub fn note(&mut self, what: &str, figure: impl Display) {
        self.add(what, figure, "", "");
    }

    /// Adds a figure with its target.
    pub fn check(&mut self, what: &str, figure: impl Display, target: &str, is_met: bool) {
        let verdict = match (self.gives_verdicts, is_met) {
            (false, _) => "",
            (true, true) => MET,
            (true, false) => MISSED,
        };
        self.add(what, figure, target, verdict);
    }

    /// Checks that all sends were accepted.
    pub fn check_no_failures(&mut self, what: &str, sends: &Summary) {
        self.check(what, sends.failures(), "none", sends.are_all_accepted());
    }

    /// Checks that 99 % of the sends were accepted within [`RECEIPT_MAX`].
    pub fn check_receipts(&mut self, what: &str, sends: &Summary) {
        let is_met = sends.percentile(99).is_some_and(|time| time <= RECEIPT_MAX);
        self.check(what, sends.times(), "99 % within 1 s", is_met);
    }

    /// Records that the scenario has not come to its end. That counts in a test, too.
    pub fn broke_off(&mut self) {
        self.add("the scenario", "broke off", "runs to its end", MISSED);
    }

    fn add(&mut self, what: &str, figure: impl Display, target: &str, verdict: &'static str) {
        if target.is_empty() {
            println!("{verdict:7}{what}: {figure}");
        } else {
            println!("{verdict:7}{what}: {figure} (target: {target})");
        }
        self.rows.push(Row {
            scenario: self.scenario,
            what: what.to_owned(),
            figure: figure.to_string(),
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
                &row.figure,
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
