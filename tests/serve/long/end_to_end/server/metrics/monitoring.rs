//! The Grafana dashboards and Prometheus alerts in `deploy/` only use metrics that exist, and every
//! alert links to its runbook.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use ringpost_testkit::{Cluster, skipped};
use serde::Deserialize;
use serde_json::Value;

use super::scrape;

const DASHBOARD: &str = "deploy/grafana/ringpost.json";
const ALERTS: &str = "deploy/prometheus/alerts.yml";
const ALERTS_TEST: &str = "deploy/prometheus/alerts_test.yml";
const ALERTS_PAGE: &str = "docs/reference/alerts.md";
const PROXY_DASHBOARD: &str = "deploy/grafana/ringpost-proxy.json";
const PROXY_ALERTS: &str = "deploy/prometheus/proxy-alerts.yml";
const PROXY_ALERTS_TEST: &str = "deploy/prometheus/proxy-alerts_test.yml";
const PROXY_ALERTS_PAGE: &str = "docs/operations/proxy.md";

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn dashboard(path: &str) -> Value {
    serde_json::from_str(&read(path)).expect("valid JSON")
}

/// Collects every query in the dashboard JSON.
fn queries(value: &Value) -> Vec<&str> {
    match value {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(key, value)| match (&**key, value) {
                ("expr" | "query" | "definition", Value::String(query)) => vec![&**query],
                _ => queries(value),
            })
            .collect(),
        Value::Array(values) => values.iter().flat_map(queries).collect(),
        _ => Vec::new(),
    }
}

/// Returns the metric names that appear in `text`.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = words.filter(|w| w.starts_with("ringpost_") || w.starts_with("process_"));
    ours.map(str::to_owned).collect()
}

/// Parses the alert rules.
fn alerts(path: &str) -> Vec<Alert> {
    let rules: Rules = serde_yaml_ng::from_str(&read(path)).expect("valid YAML with known fields");
    rules
        .groups
        .into_iter()
        .flat_map(|group| group.rules)
        .collect()
}

/// A Prometheus rule file. Like Prometheus, these types reject unknown fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rules {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Group {
    #[allow(dead_code)]
    name: String,
    rules: Vec<Alert>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Alert {
    #[serde(rename = "alert")]
    name: String,
    expr: String,
    #[serde(rename = "for")]
    wait: Option<String>,
    labels: Severity,
    annotations: Annotations,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Severity {
    severity: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Annotations {
    summary: String,
    description: String,
    runbook_url: String,
}

/// Returns whether the brackets in `expr` are balanced.
fn is_balanced(expr: &str) -> bool {
    let mut open = Vec::new();
    let mut closes = expr.chars().map(|c| match c {
        '(' | '[' | '{' => {
            open.push(c);
            true
        }
        ')' => open.pop() == Some('('),
        ']' => open.pop() == Some('['),
        '}' => open.pop() == Some('{'),
        _ => true,
    });
    closes.all(|closes| closes) && open.is_empty()
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let heading = heading.trim_start_matches('#').trim().to_lowercase();
    heading
        .chars()
        .filter(kept)
        .collect::<String>()
        .replace(' ', "-")
}

#[test]
fn dashboard_and_alerts_only_use_exported_metrics() {
    let cluster = Cluster::of(1, &[]);
    let metrics = scrape(&cluster.nodes[0]);
    let names = metrics.names();
    let dashboard = dashboard(DASHBOARD);
    let charted = metrics_in(&queries(&dashboard).join("\n"));
    let alerted = metrics_in(&read(ALERTS));
    assert!(
        charted.len() > 50 && alerted.len() > 20,
        "too few metrics were found"
    );
    for name in charted.union(&alerted) {
        assert!(names.contains(&**name), "{name} is not exported");
    }
}

#[test]
fn proxy_dashboard_and_alerts_only_use_exported_metrics() {
    let mut cluster =
        Cluster::reserve(1).with(&["--upstream=127.0.0.1:1", "--stateless", "--key=path:1"]);
    // Without seeds, the node starts a ring at once.
    cluster.nodes[0].seeds.clear();
    cluster.nodes[0].start();
    let metrics = scrape(&cluster.nodes[0]);
    let names = metrics.names();
    let charted = metrics_in(&queries(&dashboard(PROXY_DASHBOARD)).join("\n"));
    let alerted = metrics_in(&read(PROXY_ALERTS));
    assert!(alerted.len() > 5, "too few metrics were found");
    for name in &alerted {
        assert!(charted.contains(name), "{name} has an alert but no panel");
    }
    for name in &charted {
        assert!(names.contains(&**name), "{name} is not exported");
    }
}

#[test]
fn every_internal_error_counter_has_an_alert() {
    // Any unauthenticated client can trigger these.
    const CAUSED_BY_CLIENTS: [&str; 3] = ["protocol_errors", "tls_errors", "admin_tls_errors"];
    // Covered by `ringpost_key_files_unusable` and `ringpost_suspicions_total`, which report the
    // same conditions for as long as they matter.
    const COVERED: [&str; 2] = ["key_reload_errors", "gossip_dropped"];
    // Not errors: the first is requested by a rule, and any client on a slow network triggers the
    // others.
    const INTENDED: [&str; 3] = [
        "unread_dropped",
        "slow_reader_messages_dropped",
        "slow_reader_events_dropped",
    ];
    let cluster = Cluster::of(1, &[]);
    let alerted = metrics_in(&read(ALERTS));
    for name in metrics_in(&cluster.nodes[0].get_admin("/metrics").text()) {
        let short = name
            .trim_start_matches("ringpost_")
            .trim_end_matches("_total");
        let is_error = ["_errors", "_panics", "_stalls", "_dropped"]
            .iter()
            .any(|suffix| short.ends_with(suffix));
        let is_exempt = [&CAUSED_BY_CLIENTS[..], &COVERED, &INTENDED]
            .concat()
            .contains(&short);
        assert!(!is_error || is_exempt || alerted.contains(&name), "{name}");
    }
}

#[test]
fn dashboard_panels_do_not_overlap() {
    assert_panels_do_not_overlap(&dashboard(DASHBOARD));
    assert_panels_do_not_overlap(&dashboard(PROXY_DASHBOARD));
}

fn assert_panels_do_not_overlap(dashboard: &Value) {
    let panels = dashboard["panels"]
        .as_array()
        .expect("`panels` is an array");
    let mut ids = BTreeSet::new();
    let mut cells = BTreeSet::new();
    for panel in panels {
        assert!(
            ids.insert(panel["id"].as_u64().expect("a panel has an ID")),
            "{panel}"
        );
        let [x, y, width, height] = ["x", "y", "w", "h"].map(|side| {
            panel["gridPos"][side]
                .as_u64()
                .expect("`gridPos` has numbers")
        });
        assert!(x + width <= 24, "{panel}");
        for column in x..x + width {
            for line in y..y + height {
                assert!(cells.insert((column, line)), "{panel}");
            }
        }
    }
}

#[test]
fn every_alert_has_a_severity_a_description_and_a_runbook_link() {
    let alerts = alerts(ALERTS);
    assert!(alerts.len() > 20);
    let names: BTreeSet<&str> = alerts.iter().map(|alert| &*alert.name).collect();
    assert_eq!(names.len(), alerts.len(), "two alerts have the same name");
    for alert in &alerts {
        assert!(alert.name.starts_with("Ringpost"), "{alert:?}");
        // Prometheus sets `up` itself, to 0 if a scrape fails.
        let uses_up = alert.expr.starts_with("up{");
        let ours = metrics_in(&alert.expr);
        assert!(uses_up || !ours.is_empty(), "{alert:?}");
        assert!(is_balanced(&alert.expr), "{alert:?}");
        let is_duration = |text: &str| {
            let number = text.strip_suffix(['s', 'm', 'h']);
            number.is_some_and(|number| number.parse::<u32>().is_ok_and(|number| number > 0))
        };
        assert!(alert.wait.as_deref().is_none_or(is_duration), "{alert:?}");
        let severity = &*alert.labels.severity;
        assert!(
            matches!(severity, "critical" | "warning" | "info"),
            "{alert:?}"
        );
        let Annotations {
            summary,
            description,
            runbook_url,
        } = &alert.annotations;
        assert!(
            !summary.is_empty() && description.ends_with('.'),
            "{alert:?}"
        );
        assert!(is_balanced(summary), "{alert:?}");
        let anchor = format!("{ALERTS_PAGE}#alert-{}", alert.name.to_lowercase());
        assert_eq!(*runbook_url, anchor);
    }
}

/// Runs Prometheus's `promtool`, from `RINGPOST_PROMTOOL` if that is set and from `PATH` otherwise.
fn promtool(arguments: &[&str]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tool = std::env::var("RINGPOST_PROMTOOL").unwrap_or_else(|_| "promtool".to_owned());
    let mut tool = Command::new(tool);
    match tool.args(arguments).current_dir(folder).output() {
        Ok(output) => assert!(output.status.success(), "{output:?}"),
        Err(error) => skipped(&format!("promtool cannot be run ({error})")),
    }
}

#[test]
fn promtool_accepts_the_alerts() {
    promtool(&["check", "rules", ALERTS, PROXY_ALERTS]);
}

#[test]
fn alerts_fire_when_they_should_and_not_before() {
    promtool(&["test", "rules", ALERTS_TEST, PROXY_ALERTS_TEST]);
}

#[test]
fn alert_tests_expect_the_right_severities() {
    let tests: serde_yaml_ng::Value =
        serde_yaml_ng::from_str(&read(ALERTS_TEST)).expect("valid YAML");
    let tests = tests["tests"].as_sequence().expect("`tests` is a list");
    let cases = tests.iter().flat_map(|test| {
        test["alert_rule_test"]
            .as_sequence()
            .expect("`alert_rule_test` is a list")
    });
    let alerts = alerts(ALERTS);
    for case in cases {
        let name = case["alertname"].as_str().expect("a test names its alert");
        let alert = alerts.iter().find(|alert| alert.name == name);
        let alert = alert.unwrap_or_else(|| panic!("there is no alert {name}"));
        for fired in case["exp_alerts"].as_sequence().into_iter().flatten() {
            let severity = fired["exp_labels"]["severity"].as_str();
            assert_eq!(severity, Some(&*alert.labels.severity), "{name}");
        }
    }
}

#[test]
fn alerts_reference_has_a_section_for_every_alert() {
    if !Path::new(env!("CARGO_MANIFEST_DIR"))
        .join(ALERTS_PAGE)
        .exists()
    {
        return;
    }
    let text = read(ALERTS_PAGE);
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchors: BTreeSet<String> = headings.map(anchor).collect();
    for alert in alerts(ALERTS) {
        let name = alert.name;
        let expected = format!("alert-{}", name.to_lowercase());
        assert!(anchors.contains(&expected), "no heading \"Alert: {name}\"");
    }
}

#[test]
fn every_proxy_alert_is_tested_and_has_a_runbook() {
    let (tests, page) = (read(PROXY_ALERTS_TEST), read(PROXY_ALERTS_PAGE));
    assert!(page.lines().any(|line| line == "## Alerts"));
    for alert in alerts(PROXY_ALERTS) {
        let name = &alert.name;
        assert!(tests.contains(&format!("alertname: {name}")), "{name}");
        assert!(page.contains(name), "{PROXY_ALERTS_PAGE} lacks {name}");
        let runbook_url = format!("{PROXY_ALERTS_PAGE}#alerts");
        assert_eq!(alert.annotations.runbook_url, runbook_url);
    }
}
