//! Generates the Prometheus rule file and the dashboard's rule table from [`RULES`].
//!
//! The tests fail if either is out of date. Run `just generate` to update them.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::rules::{Condition, PATHS, RULES, Rule};

/// The page with an "Alert: NAME" section for every alert.
const RUNBOOK: &str = "docs/reference/alerts.md";

const PROMETHEUS_HEADER: &str = r#"# Prometheus alerting rules for a Ringpost cluster.
#
# The rules expect a scrape job named "ringpost" that targets every node's admin port. To monitor
# several clusters, add a label that identifies the cluster and include it in the `by` clauses.
# Each `runbook_url` explains how to respond. To test the rules, run
# `promtool test rules alerts_test.yml`.
#
# Generated from src/serve/common/metrics/alerts/rules.rs by `just generate`. Adapt your own copy as needed.
groups:
"#;

/// An example rule that is emitted commented out, because the threshold depends on the deployment.
const TOO_FEW_NODES: Rule = Rule {
    name: "RingpostTooFewNodes",
    group: "",
    severity: "warning",
    for_minutes: 5,
    condition: Condition::OnlyInPrometheus("max by (job) (ringpost_members_alive) < 3"),
    summary: "{cluster} has only {value} nodes",
    description: "A node is down or unreachable, or was never restarted.",
};

/// Resolves a path that is relative to the repository root.
fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../..")
        .join(path)
}

/// Returns the Prometheus expression for a condition.
fn expression(condition: Condition) -> String {
    match condition {
        Condition::Above(gauge, limit) => format!("{gauge} > {limit}"),
        Condition::Increased(counter, minutes) => format!("increase({counter}[{minutes}m]) > 0"),
        Condition::IncreasedInCluster(counter, minutes) => {
            format!("sum by (job) (increase({counter}[{minutes}m])) > 0")
        }
        Condition::Compound(expression, _)
        | Condition::InDashboard(expression)
        | Condition::OnlyInPrometheus(expression) => expression.to_owned(),
    }
}

/// Renders one rule as lines of Prometheus YAML, without the common indentation.
fn prometheus_rule(rule: &Rule) -> Vec<String> {
    let path = PATHS.map(|(label, phrase)| {
        format!("{{{{ if eq $labels.path `{label}` }}}}{phrase}{{{{ end }}}}")
    });
    let summary = rule
        .summary
        .replace("{node}", "{{ $labels.instance }}")
        .replace("{cluster}", "{{ $labels.job }}")
        .replace("{path}", &path.concat())
        .replace("{value}", "{{ $value }}")
        .replace("{duration}", "{{ $value | humanizeDuration }}");
    let mut lines = vec![
        format!("- alert: {}", rule.name),
        format!("  expr: {}", expression(rule.condition)),
    ];
    if rule.for_minutes > 0 {
        lines.push(format!("  for: {}m", rule.for_minutes));
    }
    let anchor = rule.name.to_lowercase();
    lines.extend([
        "  labels:".to_owned(),
        format!("    severity: {}", rule.severity),
        "  annotations:".to_owned(),
        // A JSON string is also a valid YAML string.
        format!("    summary: {}", json!(summary)),
        format!("    description: {}", json!(rule.description)),
        format!("    runbook_url: {RUNBOOK}#alert-{anchor}"),
    ]);
    lines
}

fn prometheus_rules() -> String {
    let mut file = PROMETHEUS_HEADER.to_owned();
    for group in RULES.chunk_by(|rule, next| rule.group == next.group) {
        writeln!(file, "  - name: {}\n    rules:", group[0].group).unwrap();
        for rule in group {
            writeln!(file, "      {}\n", prometheus_rule(rule).join("\n      ")).unwrap();
        }
    }
    let advice = "Set the expected number of nodes, and then uncomment this rule.";
    let example = prometheus_rule(&TOO_FEW_NODES).join("\n      # ");
    format!("{file}      # {advice}\n      # {example}\n")
}

/// Renders the JavaScript table of the rules that the dashboard evaluates in the browser.
fn dashboard_rules() -> String {
    let mut script = "const RULES = {\n".to_owned();
    let is_in_dashboard = |rule: &&Rule| matches!(rule.condition, Condition::InDashboard(_));
    for rule in RULES.iter().filter(is_in_dashboard) {
        let summary = rule.summary.replace("{cluster}", "the cluster");
        writeln!(script, "  {}: {{", rule.name).unwrap();
        for (key, text) in [
            ("name", rule.name),
            ("severity", rule.severity),
            ("summary", &summary.replace("{node}", "A node")),
            ("description", rule.description),
        ] {
            writeln!(script, "    {key}: {},", json!(text)).unwrap();
        }
        writeln!(script, "    minutes: {},\n  }},", rule.for_minutes).unwrap();
    }
    script + "};\n"
}

/// Asserts that the file at `path`, relative to the repository root, contains exactly `content`. If
/// `RINGPOST_TEST_WRITE` is set, writes the file first.
fn assert_up_to_date(path: &str, content: &str) {
    if std::env::var_os("RINGPOST_TEST_WRITE").is_some() {
        fs::write(repository_path(path), content).unwrap();
    }
    let is_up_to_date = fs::read_to_string(repository_path(path)).unwrap() == content;
    assert!(is_up_to_date, "{path} is out of date; run `just generate`");
}

#[test]
fn prometheus_rules_are_up_to_date() {
    assert_up_to_date("deploy/prometheus/alerts.yml", &prometheus_rules());
}

#[test]
fn dashboard_rules_are_up_to_date() {
    const PATH: &str = "src/serve/admin/page/attention.js";
    const BEGIN: &str =
        "// Generated from src/serve/common/metrics/alerts/rules.rs by `just generate`.\n";
    const END: &str = "// End of the generated part.\n";
    let script = fs::read_to_string(repository_path(PATH)).unwrap();
    let (before, rest) = script.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once(END).unwrap();
    let rules = dashboard_rules();
    assert_up_to_date(PATH, &[before, BEGIN, &rules, END, after].concat());
}
