//! Greedy senders offer three times the capacity, whatever the answers are. Quiet users go on as before, and their
//! clients wait and repeat after a refusal.

use std::thread;
use std::time::Instant;

use crate::Settings;
use crate::deployment::Deployment;
use crate::metrics::Metrics;
use crate::report::Report;
use crate::senders::Senders;
use crate::timeline::Timeline;

const OVERLOAD: f64 = 3.0;
const ACCEPTED_PERCENT_MIN: f64 = 80.0;
/// The quiet users, and the messages a second of each.
const QUIET_USERS: usize = 12;
const QUIET_RATE: f64 = 1.0;

/// Counters of all nodes together.
struct Counts {
    accepted: f64,
    rejected: f64,
    shed: f64,
    unknown: f64,
    suspicions: f64,
}

impl Counts {
    fn of(deployment: &Deployment) -> Self {
        let all: Vec<_> = deployment.cluster.running().map(Metrics::of).collect();
        let sum = |name| all.iter().map(|metrics| metrics.sum(name)).sum();
        Self {
            accepted: sum("ringpost_accepted_total"),
            rejected: sum("ringpost_refusals_total"),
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
    let patient = Senders::connect(&deployment.urls(), &deployment.senders);
    let capacity = deployment.capacity(&patient, settings, report);
    drop(patient);
    let mut greedy = Senders::connect_greedy(&deployment.urls(), &deployment.senders);
    quiet.offer(QUIET_USERS as f64 * QUIET_RATE);
    greedy.offer(capacity * settings.load);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(5));

    let (before, cpu_times) = (Counts::of(&deployment), deployment.cpu_times());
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
    let flood = &*greedy.ledger;
    let sends = flood.summary(&overload);
    report.note(
        "offered",
        format!(
            "{:.1} times the capacity to the clients; the nodes answer {:.1} times the capacity; {cpu}",
            of_capacity(sends.sends as f64),
            of_capacity(during.accepted + during.rejected),
        ),
    );
    let rejected = format!("{:.0}, and {:.0} were shed", during.rejected, during.shed);
    report.note("requests that the nodes refuse", rejected);
    report.note("greedy sends that are not accepted", sends.failures());
    let accepted = (flood.accepted_in(&overload) + quiet.ledger.accepted_in(&overload)) as f64;
    let percent = 100.0 * of_capacity(accepted);
    report.check(
        "accepted",
        format!(
            "{:.0} a second, {percent:.0} % of the capacity",
            accepted / seconds
        ),
        &format!("at least {ACCEPTED_PERCENT_MIN} %"),
        percent >= ACCEPTED_PERCENT_MIN,
    );
    let (counts, ledgers) = (at_end.since(&before), [flood, &quiet.ledger]);
    let unknown = ledgers.map(|ledger| ledger.summary(&(start..end)).failed_with("unknown"));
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
    let deaths = deployment.deaths();
    let figure = format!("{deaths} times, with {:.0} suspicions", counts.suspicions);
    report.check("a node is taken for dead", figure, "never", deaths == 0);
    report.check_receipts(
        "the quiet users' receipts",
        &quiet.ledger.summary(&overload),
    );

    let after = flood.summary(&(recovered..end));
    report.check_no_failures("failed sends from 10 s after the end", &after);
    report.check_receipts("receipts from then on", &after);
    let rejected = at_end.since(&at_recovery).rejected;
    report.check("refusals from then on", rejected, "none", rejected < 1.0);
    let timed = (
        "Time until a quiet user's message is accepted, ms",
        &*quiet.ledger,
    );
    timeline.draw(end, &ledgers, timed, &settings.out.join("overload.svg"));
}
