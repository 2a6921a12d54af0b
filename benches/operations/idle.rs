//! The CPU time of a node that stores its share, and has no clients.

use std::thread;
use std::time::Instant;

use ringpost_testkit::Node;

use crate::Settings;
use crate::deployment::Deployment;
use crate::report::Report;

const PERCENT_MAX: f64 = 0.5;

pub fn measure(settings: &Settings, report: &mut Report) {
    let deployment = Deployment::start("idle", settings, report);
    // The nodes still write and compact what they were filled with.
    thread::sleep(settings.seconds(15));
    let times = || -> Vec<_> { deployment.cluster.running().map(Node::cpu_time).collect() };
    let (before, start) = (times(), Instant::now());
    thread::sleep(settings.seconds(30));
    let used = times()
        .into_iter()
        .zip(before)
        .map(|(now, before)| now.saturating_sub(before));
    let percents: Vec<_> = used
        .map(|time| 100.0 * time.div_duration_f64(start.elapsed()))
        .collect();
    let figures: Vec<_> = percents
        .iter()
        .map(|percent| format!("{percent:.2} %"))
        .collect();
    report.check(
        "part of a core that each node uses",
        figures.join(", "),
        &format!("at most {PERCENT_MAX} %"),
        percents.iter().all(|percent| *percent <= PERCENT_MAX),
    );
}
