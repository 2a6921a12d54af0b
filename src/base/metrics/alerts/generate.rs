//! Generates the files that repeat [`RULES`]. The tests fail if one is out of date; `just alerts` writes them.

use std::fmt::Write as _;
use std::fs;

use serde_json::json;

use super::rules::{Condition, PATHS, RULES, Rule};

/// The page that has a section "Alert: NAME" for each alert.
const RUNBOOK: &str = "docs/reference/alerts.md";

const PROMETHEUS_HEAD: &str = r#"# Alerts for a Ringpost cluster. Prometheus needs one job named "ringpost", with the admin address of every node as a
# target. For several clusters, give each a label and add that label to the `by` clauses. The page in `runbook_url`
# describes how to react to each alert. Tests: `promtool test rules alerts_test.yml`.
#
# Generated from src/base/metrics/alerts/rules.rs by `just alerts`. Change your own copy as you like.
groups:
"#;

/// A comment in the file, because only the operator knows the number.
const TOO_FEW_NODES: Rule = Rule {
    name: "RingpostTooFewNodes",
    group: "",
    severity: "warning",
    for_minutes: 5,
    condition: Condition::OnlyInPrometheus("max by (job) (ringpost_members_alive) < 3"),
    summary: "{cluster} has only {value} nodes",
    description: "A node is down, cannot be reached, or was not started again.",
};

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

/// Returns the lines of one rule for Prometheus, without their common indentation.
fn prometheus_rule(rule: &Rule) -> Vec<String> {
    let path = PATHS.map(|(label, words)| {
        format!("{{{{ if eq $labels.path `{label}` }}}}{words}{{{{ end }}}}")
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
        // A string of JSON is also one of YAML.
        format!("    summary: {}", json!(summary)),
        format!("    description: {}", json!(rule.description)),
        format!("    runbook_url: {RUNBOOK}#alert-{anchor}"),
    ]);
    lines
}

fn prometheus_rules() -> String {
    let mut file = PROMETHEUS_HEAD.to_owned();
    for group in RULES.chunk_by(|rule, next| rule.group == next.group) {
        writeln!(file, "  - name: {}\n    rules:", group[0].group).unwrap();
        for rule in group {
            writeln!(file, "      {}\n", prometheus_rule(rule).join("\n      ")).unwrap();
        }
    }
    let advice = "Set the expected number of nodes, and remove the comment signs.";
    let example = prometheus_rule(&TOO_FEW_NODES).join("\n      # ");
    format!("{file}      # {advice}\n      # {example}\n")
}

/// Returns the JavaScript that declares the rules which the dashboard's page evaluates.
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

/// Fails unless the file has this content. With `RINGPOST_TEST_WRITE`, writes it first.
fn assert_up_to_date(path: &str, content: &str) {
    if std::env::var_os("RINGPOST_TEST_WRITE").is_some() {
        fs::write(path, content).unwrap();
    }
    let is_up_to_date = fs::read_to_string(path).unwrap() == content;
    assert!(is_up_to_date, "{path} is out of date; run `just alerts`");
}

#[test]
fn the_rules_for_prometheus_are_up_to_date() {
    assert_up_to_date("contrib/prometheus/alerts.yml", &prometheus_rules());
}

#[test]
fn the_rules_of_the_dashboard_are_up_to_date() {
    const PATH: &str = "src/server/admin/page/attention.js";
    const BEGIN: &str = "// Generated from src/base/metrics/alerts/rules.rs by `just alerts`.\n";
    const END: &str = "// End of the generated part.\n";
    let script = fs::read_to_string(PATH).unwrap();
    let (before, rest) = script.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once(END).unwrap();
    let rules = dashboard_rules();
    assert_up_to_date(PATH, &[before, BEGIN, &rules, END, after].concat());
}
