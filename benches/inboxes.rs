//! Benchmarks one million inboxes on three nodes: memory use, backup time, and recovery time after
//! killing one node, or all nodes when they have data directories.
//!
//! ```text
//! cargo bench --bench inboxes
//! ```
//!
//! Every user is offline and has one 74-byte message. The benchmark fails if:
//!
//! - An inbox uses more than 500 bytes per replica.
//! - The backup takes more than a minute, or delays a message by more than a second.
//! - A killed node's users are unavailable for more than 6 s.
//! - Re-replication takes more than a minute.
//! - Restarting all nodes from disk takes more than 30 s.
//!
//! Pass `--test` for a quick smoke test with 5,000 inboxes and no limits.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, Signal, http, within};
use serde_json::{Value, json};

const INBOXES: usize = 1_000_000;
const INBOXES_IN_TEST: usize = 5_000;
const BODY_BYTES: usize = 72;
/// Maximum number of messages per API request.
const BATCH_SIZE: usize = 1000;
const SENDERS: usize = 4;
/// Number of the killed node's users to check.
const SAMPLE: usize = 200;
const BYTES_MAX: usize = 500;
const FAILOVER_MAX: Duration = Duration::from_secs(6);
const BACKUP_MAX: Duration = Duration::from_secs(60);
const RECEIPT_MAX: Duration = Duration::from_secs(1);
const REPAIR_MAX: Duration = Duration::from_secs(60);
const RESTART_MAX: Duration = Duration::from_secs(30);

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let count = if is_test { INBOXES_IN_TEST } else { INBOXES };
    kill_one(count, is_test);
    kill_all(count, is_test);
}

fn three_nodes() -> Cluster {
    Cluster::reserve(3).with(&["--max-node-inbox-bytes", "4294967296"])
}

/// Sends a message to each user.
fn fill(cluster: &Cluster, count: usize) {
    let start = Instant::now();
    thread::scope(|scope| {
        for first in 0..SENDERS {
            let node = &cluster.nodes[first % cluster.nodes.len()];
            let batches = (0..count).step_by(BATCH_SIZE).skip(first).step_by(SENDERS);
            scope.spawn(move || {
                for start in batches {
                    let users =
                        (start..count.min(start + BATCH_SIZE)).map(|number| format!("u{number}"));
                    assert!(send(node, "filling", users), "a message was rejected");
                }
            });
        }
    });
    println!("{count} inboxes filled in {:.1?}", start.elapsed());
}

/// Takes a backup while sending a steady stream of messages, and measures both.
fn back_up(cluster: &Cluster, is_test: bool) {
    let node = &cluster.nodes[0];
    let file = cluster.directory.join("backup");
    let url = format!("http://{}", node.admin);
    let path = file.to_string_lossy();
    let start = Instant::now();
    let mut receipts = Vec::new();
    thread::scope(|scope| {
        let backup =
            scope.spawn(|| ringpost_testkit::node::run(&["backup", "--node", &url, "--to", &path]));
        while receipts.is_empty() || !backup.is_finished() {
            let sent = Instant::now();
            let user = format!("u{}", receipts.len());
            assert!(
                send(node, "meanwhile", [user].into_iter()),
                "a message was rejected"
            );
            receipts.push(sent.elapsed());
        }
        assert!(backup.join().expect("no panic").1, "the backup failed");
    });
    let time = start.elapsed();
    let bytes = file.metadata().expect("a file").len();
    receipts.sort_unstable();
    let median = receipts[receipts.len() / 2];
    let longest = receipts[receipts.len() - 1];
    println!("backed up {} MB in {time:.1?}", bytes / 1_000_000);
    println!("receipt latency during the backup: median {median:.1?}, max {longest:.1?}");
    assert!(
        is_test || time <= BACKUP_MAX && longest <= RECEIPT_MAX,
        "more than {BACKUP_MAX:?} or {RECEIPT_MAX:?}"
    );
}

/// Measures memory use and a backup, and then the recovery from killing one node.
fn kill_one(count: usize, is_test: bool) {
    let mut cluster = three_nodes().started();
    let resident = |cluster: &Cluster| cluster.running().map(Node::resident_kib).sum::<usize>();
    let before = resident(&cluster);
    fill(&cluster, count);
    let bytes = (resident(&cluster) - before) * 1024 / (2 * count);
    println!("memory per inbox and replica: {bytes} bytes");
    back_up(&cluster, is_test);

    let users = cluster.users_of(2, "u", SAMPLE);
    cluster.nodes[2].signal(Signal::Kill);
    let start = Instant::now();
    let mut attempt = 0;
    let failover = within(REPAIR_MAX, || {
        attempt += 1;
        send(
            &cluster.nodes[0],
            &format!("again{attempt}"),
            users.iter().cloned(),
        )
    });
    let failover = failover.expect("the killed node's users become available");
    println!("{SAMPLE} of the killed node's users are available after {failover:.1?}");
    cluster.wait_settled(REPAIR_MAX);
    let repair = start.elapsed();
    println!("fully replicated again after {repair:.1?}");
    assert!(
        is_test || bytes <= BYTES_MAX && failover <= FAILOVER_MAX && repair <= REPAIR_MAX,
        "more than {BYTES_MAX} bytes, {FAILOVER_MAX:?} or {REPAIR_MAX:?}"
    );
}

/// Kills all nodes simultaneously, and measures the restart from their data directories.
fn kill_all(count: usize, is_test: bool) {
    let mut cluster = three_nodes().with_disks("auto").started();
    fill(&cluster, count);
    for node in &mut cluster.nodes {
        node.signal(Signal::Kill);
    }
    let start = Instant::now();
    cluster.start_in_order(&[0, 1, 2]);
    println!("all nodes are listening after {:.1?}", start.elapsed());
    let is_ready = |node: &Node| node.get_admin("/readyz").status == 200;
    let ready = within(REPAIR_MAX, || cluster.running().all(is_ready));
    ready.expect("the nodes become ready");
    let ready = start.elapsed();
    println!("all nodes are ready after {ready:.1?}");
    cluster.wait_settled(REPAIR_MAX);
    println!("fully replicated again after {:.1?}", start.elapsed());
    assert!(is_test || ready <= RESTART_MAX, "more than {RESTART_MAX:?}");
}

/// Sends one message to each user. Returns whether all were accepted.
fn send(node: &Node, id: &str, users: impl Iterator<Item = String>) -> bool {
    let body = "x".repeat(BODY_BYTES);
    let message = |(index, user): (usize, String)| {
        // Use many senders, because a single sender's quota is only part of a node's memory.
        let from = format!("sender{}", index % 100);
        json!({"to": {"user": user}, "from": from, "id": format!("{id}-{user}"), "body": body})
    };
    let messages: Value = users.enumerate().map(message).collect();
    let headers = [("Content-Type", "application/json")];
    let text = messages.to_string();
    let response = http::call(node.admin, ("POST", "/v1/send"), &headers, text.as_bytes());
    response.is_ok_and(|response| {
        let receipts = response.json();
        let receipts = receipts.as_array().expect("a list of receipts");
        receipts
            .iter()
            .all(|receipt| receipt["status"] == "accepted")
    })
}
