//! Webhooks of real clusters: the events that a receiver gets, and receivers that fail, refuse events or do not answer.

mod failing;
mod feed;
pub mod receiver;
mod telling;

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use receiver::{Receiver, Request};
use ringpost_testkit::{Client, Cluster, Node, wait_until};

const SECRET: &str = "SecretOfTheTestedBackend";
/// Deadline for events. A sender may wait almost this long between two attempts.
const DELIVERY: Duration = Duration::from_secs(45);

/// Starts a cluster and a receiver that answers each request with the status of `answer`.
fn cluster_and_receiver(
    count: usize,
    flags: &[&str],
    answer: impl Fn(&Request) -> u16 + Send + Sync + 'static,
) -> (Cluster, Receiver) {
    let cluster = Cluster::reserve(count);
    let receiver = Receiver::start(SocketAddr::new(cluster.ip, 0), answer);
    (hooked(cluster, receiver.address, flags), receiver)
}

/// Starts a cluster whose receiver is down. Returns the receiver's address.
fn cluster_and_dead_receiver(count: usize, flags: &[&str]) -> (Cluster, SocketAddr) {
    let (cluster, receiver) = cluster_and_receiver(count, flags, |_| 204);
    let address = receiver.address;
    drop(receiver);
    (cluster, address)
}

/// Starts a cluster whose webhook is at this address.
pub fn hooked(cluster: Cluster, address: SocketAddr, flags: &[&str]) -> Cluster {
    let file = cluster.directory.join("secret");
    fs::write(&file, format!("{SECRET}\n")).expect("the directory can be written to");
    let url = format!("http://{address}/hooks/ringpost?of=test");
    let file = file.to_str().expect("the path is UTF-8").to_owned();
    let all = ["--webhook-url", &url, "--webhook-secret-file", &file];
    cluster.with(&all).with(flags).started()
}

/// Opens a session at this node, even if another node owns the user. Also returns the id of the session.
#[track_caller]
fn session_at(node: &Node, user: &str) -> (Client, String) {
    let url = format!("{}&redirect=never", node.url(user));
    let mut client = Client::connect(&url).expect("101");
    let welcome = client.expect("welcome");
    let session = welcome["session"].as_str().expect("a session").to_owned();
    (client, session)
}

/// Returns the number of events that the node has sent or queued. Reads the sent events first, to count none twice.
fn told(node: &Node) -> u64 {
    let sent = node.metric("ringpost_webhook_sent_total");
    sent + node.metric("ringpost_webhook_queued")
}

/// Opens and closes a session, and waits until the node has noticed the end. Returns the id of the session.
#[track_caller]
fn come_and_go(node: &Node, user: &str) -> String {
    let ended = || node.metric("ringpost_sessions_closed_total");
    let before = ended();
    let (client, session) = session_at(node, user);
    client.close();
    wait_until(DELIVERY, "the session has ended", || ended() > before);
    session
}

#[test]
fn a_changed_secret_signs_the_next_requests() {
    let (cluster, receiver) = cluster_and_receiver(1, &[], |_| 204);
    let node = &cluster.nodes[0];
    let new = cluster.directory.join("new-secret");
    fs::write(&new, "whsec_AnotherOneOfThem").expect("the directory can be written to");
    fs::rename(new, cluster.directory.join("secret")).expect("the file exists");
    node.log_with("changed files are in use");
    come_and_go(node, "alice");
    wait_until(DELIVERY, "a request", || !receiver.requests().is_empty());
    receiver.requests()[0].verified("AnotherOneOfThem");
}
