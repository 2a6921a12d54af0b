//! Compares the CPU cost of a message to an active conversation between two builds, both with a
//! PostgreSQL archive. It counts the time of the nodes, but not that of the database.
//!
//! `RINGPOST_BASELINE` is the path of the other binary, which must be built with the same profile.
//! If it is unset, this build is compared with itself without an archive. Rounds alternate between
//! the two, so that variations in machine speed affect them equally. Every run gets a new cluster
//! and database, because the builds may have different schemas.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::backend::{add_members, message, send};
use ringpost_testkit::node::binary;
use ringpost_testkit::postgres::wait_archived;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT};
use serde_json::json;

use crate::{WAIT_MAX, call, report, reserve, start_on_postgres, total};

const RATIO_MAX: f64 = 1.1;
/// Number of conversations, each with a customer who sends and an agent who is online.
const ROOMS: usize = 100;
/// Messages per request, each to a different room.
const BATCH_SIZE: usize = 20;
/// The interval between requests, for 2,000 messages per second. The archive must keep up, or its
/// transactions would grow and make each message cheaper.
const PACE: Duration = Duration::from_millis(10);

/// One side of the comparison.
struct Variant {
    binary: String,
    has_archive: bool,
}

pub fn measure(is_test: bool) {
    println!("\n== a message to an active conversation");
    let (rounds, requests) = if is_test { (1, 50) } else { (5, 2000) };
    let baseline = std::env::var("RINGPOST_BASELINE").ok();
    let other_name = match baseline {
        Some(_) => "for the baseline",
        None => "without an archive",
    };
    let own = Variant {
        binary: binary(),
        has_archive: true,
    };
    let other = Variant {
        has_archive: baseline.is_some(),
        binary: baseline.unwrap_or_else(binary),
    };
    let mut ratios = Vec::new();
    for round in 1..=rounds {
        let Some((own, other)) = own.cost(requests).zip(other.cost(requests)) else {
            return;
        };
        println!("  round {round}: {own:.1?} per message, and {other:.1?} {other_name}");
        ratios.push(own.div_duration_f64(other));
    }
    ratios.sort_by(f64::total_cmp);
    let ratio = ratios[rounds / 2];
    let result = format!(
        "CPU per message: {ratio:.2} times as much as {other_name}, ranging from {:.2} to {:.2}",
        ratios[0],
        ratios[rounds - 1]
    );
    if other.has_archive {
        report(result, RATIO_MAX, ratio <= RATIO_MAX);
    } else {
        println!("{result} (the target needs RINGPOST_BASELINE)");
    }
}

impl Variant {
    /// Returns the CPU time per message of three new nodes, or `None` if PostgreSQL is not
    /// installed.
    fn cost(&self, requests: u32) -> Option<Duration> {
        // The agents are read in turn, so they cannot respond to pings in time.
        let mut cluster = reserve(3).with(&["--heartbeat-interval", "10m"]);
        for node in &mut cluster.nodes {
            node.binary.clone_from(&self.binary);
        }
        let (_database, cluster) = if self.has_archive {
            let (database, cluster) = start_on_postgres(cluster)?;
            (Some(database), cluster)
        } else {
            (None, cluster.started())
        };
        let mut agents: Vec<_> = (0..ROOMS).map(|room| open(&cluster, room)).collect();
        let cpu_time = || cluster.running().map(Node::cpu_time).sum::<Duration>();
        let written = || total(&cluster, "ringpost_archive_written_total");

        // The warm-up also gives the partitions time to sync with the new database.
        let warm_up = requests / 4;
        deliver(&cluster, &mut agents, 0..warm_up);
        let (cpu_before, written_before) = (cpu_time(), written());
        deliver(&cluster, &mut agents, warm_up..warm_up + requests);
        let used = cpu_time().saturating_sub(cpu_before);
        assert_eq!(written() > written_before, self.has_archive);
        Some(used / requests / u32::try_from(BATCH_SIZE).expect("fits in u32"))
    }
}

/// Creates a conversation, and connects its agent.
fn open(cluster: &Cluster, number: usize) -> Client {
    let node = &cluster.nodes[0];
    let room = format!("ticket{number}");
    // A partition accepts no stored messages until it has synced.
    let first = json!([message("shop", &room, "first", "Welcome")]).to_string();
    retry(Duration::from_millis(100), WAIT_MAX, || {
        call(node, "POST", "/v1/send", &first)
    });
    let members = [format!("customer{number}"), format!("agent{number}")];
    add_members(node, &room, &members);
    Client::welcomed(&node.url(&members[1])).0
}

/// Sends the numbered requests at [`PACE`], and waits until their messages have been delivered and
/// archived.
fn deliver(cluster: &Cluster, agents: &mut [Client], requests: Range<u32>) {
    let body = "x".repeat(100);
    let mut due = Instant::now();
    for (request, node) in requests.zip(cluster.nodes.iter().cycle()) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        due += PACE;
        let first = request as usize * BATCH_SIZE % ROOMS;
        let rooms = first..first + BATCH_SIZE;
        let id = request.to_string();
        let to = |n| message(&format!("customer{n}"), &format!("ticket{n}"), &id, &body);
        send(node, &rooms.clone().map(to).collect::<Vec<_>>());
        for agent in &mut agents[rooms] {
            // Skip anything else, such as the room's first message.
            while !agent.text(TIMEOUT).expect("a message").contains(&body) {}
        }
    }
    wait_archived(cluster);
}
