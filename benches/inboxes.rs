//! A million inboxes on three nodes: measures their memory, their backup, and the time until they are available again
//! after a `kill -9` of one node, and of all nodes when they have data directories.
//!
//! ```text
//! cargo bench --bench inboxes
//! ```
//!
//! Each user is offline and has one message of 74 bytes. Fails if an inbox takes more than 500 bytes on a node, if
//! the backup takes more than a minute or delays a message by more than a second, if the users of the killed node wait for
//! more than 6 s, if new copies take more than a minute, or if the nodes take
//! more than 30 s to come back from their disks. With `--test` there are 5,000 inboxes, and no limit is checked.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, Signal, http, within};
use serde_json::{Value, json};

const INBOXES: usize = 1_000_000;
const IN_TEST: usize = 5_000;
const BODY_BYTES: usize = 72;
/// Most messages in one API request.
const LIST: usize = 1000;
const SENDERS: usize = 4;
/// Number of the killed node's users that are tested.
const SAMPLE: usize = 200;
const BYTES_MAX: usize = 500;
const SERVED_MAX: Duration = Duration::from_secs(6);
const BACKUP_MAX: Duration = Duration::from_secs(60);
const RECEIPT_MAX: Duration = Duration::from_secs(1);
const COPIED_MAX: Duration = Duration::from_secs(60);
const RESTARTED_MAX: Duration = Duration::from_secs(30);

fn main() {
    let is_test = std::env::args().any(|argument| argument == "--test");
    let count = if is_test { IN_TEST } else { INBOXES };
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
            let lists = (0..count).step_by(LIST).skip(first).step_by(SENDERS);
            scope.spawn(move || {
                for start in lists {
                    let users = (start..count.min(start + LIST)).map(|number| format!("u{number}"));
                    assert!(send(node, "filling", users), "a message was refused");
                }
            });
        }
    });
    println!("{count} inboxes filled in {:.1?}", start.elapsed());
}

/// Makes a backup, and sends one message after the other meanwhile.
fn back_up(cluster: &Cluster, is_test: bool) {
    let (node, file) = (&cluster.nodes[0], cluster.directory.join("backup"));
    let (url, path) = (format!("http://{}", node.admin), file.to_string_lossy());
    let (start, mut receipts) = (Instant::now(), Vec::new());
    thread::scope(|scope| {
        let backup =
            scope.spawn(|| ringpost_testkit::node::run(&["backup", "--node", &url, "--to", &path]));
        while receipts.is_empty() || !backup.is_finished() {
            let (sent, user) = (Instant::now(), format!("u{}", receipts.len()));
            assert!(
                send(node, "meanwhile", [user].into_iter()),
                "a message was refused"
            );
            receipts.push(sent.elapsed());
        }
        assert!(backup.join().expect("no panic").1, "the backup has failed");
    });
    let (time, bytes) = (start.elapsed(), file.metadata().expect("a file").len());
    receipts.sort_unstable();
    let (median, longest) = (receipts[receipts.len() / 2], receipts[receipts.len() - 1]);
    println!("a backup of {} MB takes {time:.1?}", bytes / 1_000_000);
    println!("a receipt takes {median:.1?} meanwhile, and at most {longest:.1?}");
    assert!(
        is_test || time <= BACKUP_MAX && longest <= RECEIPT_MAX,
        "more than {BACKUP_MAX:?} or {RECEIPT_MAX:?}"
    );
}

/// Kills one node.
fn kill_one(count: usize, is_test: bool) {
    let mut cluster = three_nodes().started();
    let resident = |cluster: &Cluster| cluster.running().map(Node::resident_kib).sum::<usize>();
    let before = resident(&cluster);
    fill(&cluster, count);
    let bytes = (resident(&cluster) - before) * 1024 / (2 * count);
    println!("memory of an inbox, on each node that has it: {bytes} bytes");
    back_up(&cluster, is_test);

    let users = cluster.users_of(2, "u", SAMPLE);
    cluster.nodes[2].signal(Signal::Kill);
    let start = Instant::now();
    let mut attempt = 0;
    let served = within(COPIED_MAX, || {
        attempt += 1;
        send(
            &cluster.nodes[0],
            &format!("again{attempt}"),
            users.iter().cloned(),
        )
    });
    let served = served.expect("the users of the killed node are served again");
    println!("{SAMPLE} users of the killed node are served again after {served:.1?}");
    cluster.wait_settled(COPIED_MAX);
    let copied = start.elapsed();
    println!("every inbox has its copies again after {copied:.1?}");
    assert!(
        is_test || bytes <= BYTES_MAX && served <= SERVED_MAX && copied <= COPIED_MAX,
        "more than {BYTES_MAX} bytes, {SERVED_MAX:?} or {COPIED_MAX:?}"
    );
}

/// Kills all nodes at the same moment, and starts them again with their data directories.
fn kill_all(count: usize, is_test: bool) {
    let mut cluster = three_nodes().with_disks("100ms").started();
    fill(&cluster, count);
    for node in &mut cluster.nodes {
        node.signal(Signal::Kill);
    }
    let start = Instant::now();
    cluster.start_in_order(&[0, 1, 2]);
    println!(
        "all nodes print that they are started after {:.1?}",
        start.elapsed()
    );
    let is_ready = |node: &Node| node.get_admin("/readyz").status == 200;
    let ready = within(COPIED_MAX, || cluster.running().all(is_ready));
    ready.expect("the nodes become ready");
    let ready = start.elapsed();
    println!("all nodes are ready after {ready:.1?}");
    cluster.wait_settled(COPIED_MAX);
    println!(
        "every inbox has its copies again after {:.1?}",
        start.elapsed()
    );
    assert!(
        is_test || ready <= RESTARTED_MAX,
        "more than {RESTARTED_MAX:?}"
    );
}

/// Sends one message to each user. Returns true if all were accepted.
fn send(node: &Node, id: &str, users: impl Iterator<Item = String>) -> bool {
    let body = "x".repeat(BODY_BYTES);
    let message = |(place, user): (usize, String)| {
        // Many senders, because a single one may not fill the memory of a node.
        let from = format!("sender{}", place % 100);
        json!({"to": {"user": user}, "from": from, "id": format!("{id}-{user}"), "body": body})
    };
    let messages: Value = users.enumerate().map(message).collect();
    let headers = [("Content-Type", "application/json")];
    let text = messages.to_string();
    let answer = http::call(node.admin, ("POST", "/v1/send"), &headers, text.as_bytes());
    answer.is_ok_and(|answer| {
        let receipts = answer.json();
        let receipts = receipts.as_array().expect("a list of receipts");
        receipts
            .iter()
            .all(|receipt| receipt["status"] == "accepted")
    })
}
