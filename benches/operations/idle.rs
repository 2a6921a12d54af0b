//! Measures the CPU usage of nodes that hold data but have no clients.

use std::thread;
use std::time::Instant;

use ringpost_testkit::Node;

use crate::Settings;
use crate::deployment::Deployment;
use crate::report::Report;

const PERCENT_MAX: f64 = 0.5;

pub fn measure(settings: &Settings, report: &mut Report) {
    let deployment = Deployment::start("idle", settings, report);
    // Let the nodes finish writing and compacting the preloaded data.
    thread::sleep(settings.seconds(15));
    let times = || -> Vec<_> { deployment.cluster.running().map(Node::cpu_time).collect() };
    let before = times();
    let start = Instant::now();
    thread::sleep(settings.seconds(30));
    let used = times()
        .into_iter()
        .zip(before)
        .map(|(now, before)| now.saturating_sub(before));
    let percents: Vec<_> = used
        .map(|time| 100.0 * time.div_duration_f64(start.elapsed()))
        .collect();
    let formatted: Vec<_> = percents
        .iter()
        .map(|percent| format!("{percent:.2}%"))
        .collect();
    report.check(
        "CPU usage per node",
        formatted.join(", "),
        &format!("at most {PERCENT_MAX}% of a core"),
        percents.iter().all(|percent| *percent <= PERCENT_MAX),
    );
}
