//! The `/metrics` endpoint, and the dashboard and alerts in `deploy/` that depend on it.

mod exposition;
mod messages;
mod monitoring;

use exposition::Exposition;
use ringpost_testkit::{Cluster, Node};

/// Scrapes and parses a node's metrics.
#[track_caller]
fn scrape(node: &Node) -> Exposition {
    let response = node.get_admin("/metrics");
    let kind = response.header("content-type");
    assert_eq!(kind, Some("text/plain; version=0.0.4; charset=utf-8"));
    Exposition::parse(&response.text())
}

#[test]
fn names_types_and_help_follow_prometheus_conventions() {
    let cluster = Cluster::of(1, &[]);
    let metrics = scrape(&cluster.nodes[0]);
    assert!(metrics.families.len() > 70, "{:?}", metrics.families);
    for (name, family) in &metrics.families {
        let lower = |c: char| c.is_ascii_lowercase() || c == '_';
        assert!(name.chars().all(lower), "{name}");
        let prefixed = name.starts_with("ringpost_") || name.starts_with("process_");
        assert!(prefixed, "{name}");
        let is_total = name.ends_with("_total");
        assert_eq!(is_total, family.kind == "counter", "{name}");
        let in_seconds = name.ends_with("_seconds");
        assert!(family.kind != "histogram" || in_seconds, "{name}");
        let sentence = family.help.len() > 10 && family.help.ends_with('.');
        assert!(sentence, "{name}: {}", family.help);
        for unit in ["_ms", "_milliseconds", "_kib", "_kb", "_percent"] {
            assert!(!name.ends_with(unit), "{name} does not use a base unit");
        }
    }
}

#[test]
fn process_metrics_match_prometheus_client_libraries() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let metrics = scrape(node);
    let version = metrics.labeled(
        "ringpost_build_info",
        &[("version", env!("CARGO_PKG_VERSION"))],
    );
    assert!(is(version, 1));
    if cfg!(target_os = "linux") {
        let value = |name: &str| metrics.value(&format!("process_{name}"));
        #[allow(clippy::cast_precision_loss)]
        let resident = (node.resident_kib() * 1024) as f64;
        let reported = value("resident_memory_bytes");
        assert!(
            (reported / resident - 1.0).abs() < 0.5,
            "{reported} {resident}"
        );
        assert!(value("virtual_memory_bytes") >= reported);
        let open = value("open_fds");
        assert!((10.0..value("max_fds")).contains(&open), "{open}");
        assert!(value("cpu_seconds_total") < 60.0);
        let now = std::time::UNIX_EPOCH
            .elapsed()
            .expect("the clock is after 1970");
        let age = now.as_secs_f64() - value("start_time_seconds");
        assert!((-2.0..600.0).contains(&age), "{age}");
    }
}

/// Returns whether `value` equals the integer `number`.
fn is(value: f64, number: u32) -> bool {
    (value - f64::from(number)).abs() < 1e-9
}
