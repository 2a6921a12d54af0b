//! Webhook delivery: the events that a receiver gets, and what happens when it fails.

mod events;
mod failures;
mod feed;
pub mod receiver;

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use receiver::{Receiver, Request};
use ringpost_testkit::{Client, Cluster, Node, wait_until};

const SECRET: &str = "SecretOfTheTestedBackend";
/// How long to wait for an event. A node can back off for almost this long between two attempts.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(45);

/// Starts a cluster and a receiver. `respond` chooses the status code for each request.
fn cluster_and_receiver(
    count: usize,
    flags: &[&str],
    respond: impl Fn(&Request) -> u16 + Send + Sync + 'static,
) -> (Cluster, Receiver) {
    let cluster = Cluster::reserve(count);
    let receiver = Receiver::start(SocketAddr::new(cluster.ip, 0), respond);
    (
        start_with_webhook(cluster, receiver.address, flags),
        receiver,
    )
}

/// Starts a cluster whose receiver is down. Also returns the address to start the receiver on.
fn cluster_and_dead_receiver(count: usize, flags: &[&str]) -> (Cluster, SocketAddr) {
    let (cluster, receiver) = cluster_and_receiver(count, flags, |_| 204);
    let address = receiver.address;
    drop(receiver);
    (cluster, address)
}

/// Starts `cluster` with its webhook pointed at `address`.
pub fn start_with_webhook(cluster: Cluster, address: SocketAddr, flags: &[&str]) -> Cluster {
    let file = cluster.directory.join("secret");
    fs::write(&file, format!("{SECRET}\n")).expect("the directory is writable");
    let url = format!("http://{address}/hooks/ringpost?of=test");
    let file = file.to_str().expect("the path is UTF-8").to_owned();
    let webhook_flags = ["--webhook-url", &url, "--webhook-secret-file", &file];
    cluster.with(&webhook_flags).with(flags).started()
}

/// Opens a session on `node`, even if another node owns the user. Returns the client and the
/// session ID.
#[track_caller]
fn session_at(node: &Node, user: &str) -> (Client, String) {
    let url = format!("{}&redirect=never", node.url(user));
    let mut client = Client::connect(&url).expect("101");
    let welcome = client.expect("welcome");
    let session = welcome["session"].as_str().expect("a session").to_owned();
    (client, session)
}

/// Returns the number of events that the node has sent or queued. Reads the sent count first, so
/// that no event is counted twice.
fn emitted_events(node: &Node) -> u64 {
    let sent = node.metric("ringpost_webhook_sent_total");
    sent + node.metric("ringpost_webhook_queued")
}

/// Opens a session, closes it, and waits until the node has noticed. Returns the session ID.
#[track_caller]
fn connect_and_close(node: &Node, user: &str) -> String {
    let ended = || node.metric("ringpost_sessions_closed_total");
    let before = ended();
    let (client, session) = session_at(node, user);
    client.close();
    wait_until(DELIVERY_TIMEOUT, "the session is closed", || {
        ended() > before
    });
    session
}

#[test]
fn rotated_secret_signs_subsequent_requests() {
    let (cluster, receiver) = cluster_and_receiver(1, &[], |_| 204);
    let node = &cluster.nodes[0];
    let new = cluster.directory.join("new-secret");
    fs::write(&new, "whsec_AnotherOneOfThem").expect("the directory is writable");
    fs::rename(new, cluster.directory.join("secret")).expect("the file exists");
    node.wait_for_log("changed files are in use");
    connect_and_close(node, "alice");
    wait_until(DELIVERY_TIMEOUT, "a request", || {
        !receiver.requests().is_empty()
    });
    receiver.requests()[0].verified("AnotherOneOfThem");
}
