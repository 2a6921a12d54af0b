//! Fills a cluster with conversations, and measures what the passive ones cost.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::postgres::wait_archived;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Client, Cluster, Node, wait_until};
use serde_json::json;

use crate::memory::{Gauge, MIB, Sample, Timeline};
use crate::tickets::{MESSAGES, NOVICE, Tickets, UNREAD, VETERAN};
use crate::{BUDGET_BYTES, WAIT_MAX, call, command, report, total};

/// Number of backends that create conversations concurrently.
const CREATORS: usize = 32;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of rejected requests whose error is printed, per phase.
const ERRORS_PRINTED_MAX: u32 = 5;
/// Number of logins per user.
const LOGINS: usize = 50;
/// Rooms on the first page of a room list.
const PAGE: u32 = 20;
const ACTIVATIONS: &str = "ringpost_activations_total";

pub fn measure(name: &str, cluster: &Cluster, tickets: Tickets) {
    let mut timeline = Timeline::new(cluster);
    import(cluster, tickets, &mut timeline);
    create(cluster, tickets, &mut timeline);
    timeline.save(name);
    wait_archived(cluster);
    activate(cluster, tickets);
    list(cluster, tickets);
}

fn import(cluster: &Cluster, tickets: Tickets, timeline: &mut Timeline<'_>) {
    let count = tickets.imported();
    let path = cluster.directory.join("tickets.jsonl");
    println!("  writing {count} conversations to {}", path.display());
    tickets.write(&path).expect("the file can be written");

    println!("  importing; the command checks the whole file first");
    let before = timeline.sample().expect("the nodes respond");
    let elapsed = timeline.record(|| {
        let start = Instant::now();
        let imported = command(&cluster.nodes[0], &["import", &path.to_string_lossy()]);
        fs::remove_file(&path).expect("the file exists");
        imported.unwrap_or_else(|output| panic!("the import failed:\n{output}"));
        wait_until(WAIT_MAX, "all conversations are passive", || {
            total(cluster, "ringpost_conversations_passive") == u64::from(count)
        });
        start.elapsed()
    });
    let rate = f64::from(count) * f64::from(MESSAGES) / elapsed.as_secs_f64();
    report(
        format_args!("import, until all are passive: {elapsed:.1?}, {rate:.0} messages/s"),
        "10,000 messages/s",
        rate >= 10_000.0,
    );

    // The members' indexes are cleaned up last.
    let mut bytes = u64::MAX;
    wait_until(WAIT_MAX, "memory use has stopped falling", || {
        thread::sleep(Duration::from_secs(2));
        let previous = std::mem::replace(&mut bytes, total(cluster, "ringpost_inbox_bytes"));
        bytes >= previous
    });
    let after = timeline.sample().expect("the nodes respond");
    let replicas = if cluster.nodes.len() == 1 { 1.0 } else { 2.0 };
    report_memory(&before, &after, &timeline.samples, replicas);
}

/// Prints the memory per passive conversation and replica.
///
/// Resident memory also grows by amounts that do not depend on the number of conversations, such as
/// buffers, caches and pages that the allocator keeps. Most of that happens early, so the growth
/// during the second half is a better estimate of what one more conversation costs.
fn report_memory(before: &Sample, after: &Sample, samples: &[Sample], replicas: f64) {
    let passive = |sample: &Sample| sample.sum(|node| node.passive);
    let growth = |from: &Sample, to: &Sample, gauge: Gauge| {
        (to.sum(gauge) - from.sum(gauge)) / (passive(to) - passive(from)) / replicas
    };
    let gauges: [(&str, Gauge); 2] = [
        ("charged to the budget", |node| node.charged_bytes),
        ("growth of resident memory", |node| node.resident_bytes),
    ];
    for (name, gauge) in gauges {
        let bytes = growth(before, after, gauge);
        report(
            format_args!("RAM per passive conversation and replica, {name}: {bytes:.1} bytes"),
            "32 bytes",
            bytes <= 32.0,
        );
    }
    // Compare two samples under load, so that both include the rooms in transit.
    let range = passive(after) * 0.5..passive(after) * 0.99;
    let mut second_half = samples.iter().filter(|at| range.contains(&passive(at)));
    if let (Some(from), Some(to)) = (second_half.next(), second_half.next_back()) {
        let bytes = growth(from, to, |node| node.resident_bytes);
        println!("  resident memory grew by {bytes:.1} bytes for each in the import's second half");
    }
    let [from, to] = [before, after].map(|at| at.max(|node| node.resident_bytes) / MIB);
    println!("  the largest node went from {from:.0} to {to:.0} MiB resident");
}

/// A backend that retries rejected requests, so that the data ends up the same in every run.
#[derive(Default)]
struct Backend {
    /// Number of requests that needed a retry.
    rejected: AtomicU32,
}

impl Backend {
    fn request(&self, node: &Node, method: &str, path: &str, body: &str) {
        let attempt = || call(node, method, path, body);
        if let Err(error) = attempt() {
            if self.rejected.fetch_add(1, Ordering::Relaxed) < ERRORS_PRINTED_MAX {
                println!("  rejected: {error}");
            }
            retry(RETRY_INTERVAL, WAIT_MAX, attempt);
        }
    }
}

fn create(cluster: &Cluster, tickets: Tickets, timeline: &mut Timeline<'_>) {
    let count = tickets.created().len();
    println!("  creating {count} conversations, each with two members, a title and two messages");
    let backend = Backend::default();
    let create_share = |first: usize| {
        let node = &cluster.nodes[first % cluster.nodes.len()];
        for number in tickets.created().skip(first).step_by(CREATORS) {
            let ticket = tickets.get(number);
            let room = format!("/v1/rooms/{}", ticket.room);
            let members = json!({"add": [ticket.customer, ticket.agent]});
            for (method, path, body) in [
                ("PATCH", format!("{room}/members"), members),
                ("PATCH", format!("{room}/data"), ticket.data()),
                ("POST", "/v1/send".to_owned(), ticket.sent().into()),
            ] {
                backend.request(node, method, &path, &body.to_string());
            }
        }
    };
    let start = Instant::now();
    timeline.record(|| {
        thread::scope(|scope| {
            for first in 0..CREATORS {
                scope.spawn(move || create_share(first));
            }
        });
    });
    let elapsed = start.elapsed();
    timeline.sample();
    let rejected = backend.rejected.into_inner();
    report(
        format_args!("create {count} more: {elapsed:.1?}, {rejected} requests rejected"),
        "all accepted",
        rejected == 0,
    );
    let charged = timeline.peak(|node| node.charged_bytes) / MIB;
    let resident = timeline.peak(|node| node.resident_bytes) / MIB;
    let budget = f64::from(BUDGET_BYTES) / MIB;
    report(
        format_args!("peak memory of a node: {charged:.1} MiB charged, {resident:.0} MiB resident"),
        format_args!("{budget} MiB charged"),
        charged <= budget,
    );
}

/// Measures the time from sending a message to a passive conversation until its receipt.
fn activate(cluster: &Cluster, tickets: Tickets) {
    let backend = Backend::default();
    let before = total(cluster, ACTIVATIONS);
    let mut times = Vec::new();
    for (ticket, node) in tickets.followed_up().zip(cluster.nodes.iter().cycle()) {
        let body = json!(ticket.sent()).to_string();
        let start = Instant::now();
        backend.request(node, "POST", "/v1/send", &body);
        times.push(start.elapsed());
    }
    let count = times.len();
    let [p50, p99] = quantiles(times);
    report(
        format_args!("first message to a passive conversation: p50 {p50:.1?}, p99 {p99:.1?}"),
        "p50 10 ms, p99 50 ms",
        p50 <= Duration::from_millis(10) && p99 <= Duration::from_millis(50),
    );
    let activations = total(cluster, ACTIVATIONS) - before;
    let rejected = backend.rejected.into_inner();
    println!("  {count} messages, {activations} activations, {rejected} rejected");
}

/// Measures the time from connecting to the user's owner until the first page of the room list.
fn list(cluster: &Cluster, tickets: Tickets) {
    let (many, few) = (tickets.veteran_tickets(), tickets.unread_tickets());
    let before = total(cluster, ACTIVATIONS);
    let urls = [VETERAN, NOVICE].map(|user| cluster.nodes[cluster.owner(user)].url(user));
    let mut times = [Vec::new(), Vec::new()];
    // The users take turns, so that variations in machine speed affect them equally.
    for _ in 0..LOGINS {
        for (url, times) in urls.iter().zip(&mut times) {
            // Let the previous session end, so that each login is the user's only one.
            thread::sleep(Duration::from_millis(20));
            let start = Instant::now();
            let (mut client, _) = Client::welcomed(url);
            let page = client.request(&json!({"type": "rooms", "id": "r", "limit": PAGE}));
            times.push(start.elapsed());
            assert_eq!(page["unread"], few * UNREAD, "{page}");
            let rooms = page["rooms"].as_array().map(Vec::len);
            assert_eq!(rooms, Some(few.min(PAGE) as usize), "{page}");
        }
    }
    let [[p50, p99], [few_p50, _]] = times.map(quantiles);
    let ratio = p50.div_duration_f64(few_p50);
    report(
        format_args!(
            "login and {PAGE} of {many} rooms, {few} unread: p50 {p50:.1?}, p99 {p99:.1?}"
        ),
        "20 ms",
        p50 <= Duration::from_millis(20),
    );
    report(
        format_args!("the same with {few} rooms: p50 {few_p50:.1?}, a ratio of {ratio:.2}"),
        "2",
        ratio <= 2.0,
    );
    println!("  {} activations", total(cluster, ACTIVATIONS) - before);
}

/// Returns the median and the 99th percentile.
fn quantiles(mut times: Vec<Duration>) -> [Duration; 2] {
    times.sort_unstable();
    [50, 99].map(|percent| times[times.len() * percent / 100])
}
