//! Greedy senders offer three times the cluster's capacity and ignore rejections. Quiet users keep
//! their normal pace, and their clients back off and retry when rejected.

use std::thread;
use std::time::Instant;

use ringpost_testkit::Node;

use crate::Settings;
use crate::deployment::Deployment;
use crate::report::Report;
use crate::senders::Senders;
use crate::summary::{Summary, accepted_in};
use crate::timeline::Timeline;

const OVERLOAD: f64 = 3.0;
const ACCEPTED_PERCENT_MIN: f64 = 80.0;
/// Number of quiet users, and the messages per second of each.
const QUIET_USERS: usize = 12;
const QUIET_RATE: f64 = 1.0;

/// Counters summed over all nodes.
struct Counts {
    accepted: f64,
    rejected: f64,
    shed: f64,
    unknown: f64,
    suspicions: f64,
}

impl Counts {
    fn of(deployment: &Deployment) -> Self {
        let all: Vec<_> = deployment.cluster.running().map(Node::metrics).collect();
        let sum = |name| all.iter().map(|metrics| metrics.sum(name)).sum();
        Self {
            accepted: sum("ringpost_accepted_total"),
            rejected: sum("ringpost_rejections_total"),
            shed: sum("ringpost_requests_shed_total"),
            unknown: sum("ringpost_unknown_total"),
            suspicions: sum("ringpost_suspicions_total"),
        }
    }

    fn since(&self, before: &Self) -> Self {
        Self {
            accepted: self.accepted - before.accepted,
            rejected: self.rejected - before.rejected,
            shed: self.shed - before.shed,
            unknown: self.unknown - before.unknown,
            suspicions: self.suspicions - before.suspicions,
        }
    }
}

pub fn measure(settings: &Settings, report: &mut Report) {
    let deployment = Deployment::start("overload", settings, report);
    let quiet = (0..QUIET_USERS).map(|number| format!("quiet-{number}"));
    let mut quiet = deployment.connect_quiet(quiet.collect());
    let mut calibration = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&mut calibration, settings, report);
    drop(calibration);
    let mut greedy = Senders::connect_greedy(&deployment.urls(), &deployment.senders);
    quiet.offer(QUIET_USERS as f64 * QUIET_RATE);
    greedy.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(5));

    let before = Counts::of(&deployment);
    let cpu_times = deployment.cpu_times();
    let start = Instant::now();
    greedy.offer(OVERLOAD * capacity);
    thread::sleep(settings.overload);
    greedy.offer(capacity * settings.load);
    let overload = timeline.shade(start);
    let cpu = deployment.cpu_use_since(&cpu_times);
    let during = Counts::of(&deployment).since(&before);
    let recovered = overload.end + settings.seconds(10);
    thread::sleep(recovered.saturating_duration_since(Instant::now()));
    let at_recovery = Counts::of(&deployment);
    thread::sleep(settings.seconds(10));
    let end = greedy.finish();
    quiet.finish();
    let at_end = Counts::of(&deployment);

    let seconds = (overload.end - overload.start).as_secs_f64();
    let of_capacity = |count: f64| count / seconds / capacity;
    let flood = &greedy.ledger;
    let sends = Summary::of(flood, &overload);
    report.note(
        "offered",
        format!(
            "{:.1}x capacity, of which {:.1}x got a response from the nodes; {cpu}",
            of_capacity(sends.sends as f64),
            of_capacity(during.accepted + during.rejected),
        ),
    );
    let rejected = format!("{:.0}, with {:.0} shed", during.rejected, during.shed);
    report.note("requests rejected by the nodes", rejected);
    report.note("failed greedy sends", sends.failures());
    let accepted = (accepted_in(flood, &overload) + accepted_in(&quiet.ledger, &overload)) as f64;
    let percent = 100.0 * of_capacity(accepted);
    report.check(
        "accepted",
        format!("{:.0}/s, {percent:.0}% of capacity", accepted / seconds),
        &format!("at least {ACCEPTED_PERCENT_MIN}%"),
        percent >= ACCEPTED_PERCENT_MIN,
    );
    let counts = at_end.since(&before);
    let ledgers = [&quiet.ledger, flood];
    let unknown = ledgers.map(|ledger| Summary::of(ledger, &(start..end)).failed_with("unknown"));
    let unknown: usize = unknown.iter().sum();
    report.check(
        "`unknown`",
        format!(
            "{unknown} at the clients, {:.0} at the nodes",
            counts.unknown
        ),
        "none",
        unknown == 0 && counts.unknown < 1.0,
    );
    let down_reports = deployment.down_reports();
    let result = format!(
        "{down_reports} times, with {:.0} suspicions",
        counts.suspicions
    );
    report.check("nodes declared down", result, "never", down_reports == 0);
    report.check_latency(
        "quiet users' latency",
        &Summary::of(&quiet.ledger, &overload),
    );

    let after = Summary::of(flood, &(recovered..end));
    report.check_no_failures("failed sends from 10 s after the overload", &after);
    report.check_latency("latency from then on", &after);
    let rejected = at_end.since(&at_recovery).rejected;
    report.check("rejections from then on", rejected, "none", rejected < 1.0);
    timeline.draw(
        end,
        &ledgers,
        "Quiet users' latency, ms",
        &settings.out.join("overload.svg"),
    );
}
