//! Stored messages (`qos` 1) on clusters of real processes: inboxes, positions, acks, receipts and limits.

mod acking;
mod bounds;
mod eviction;
mod guests;
mod ordering;
mod repeating;
mod resuming;
mod shares;
mod storing;

use ringpost_testkit::{Client, Cluster, Node, http};
use serde_json::Value;

/// Sends messages as a backend. All must be accepted.
fn send_all(node: &Node, messages: impl IntoIterator<Item = Value>) {
    let headers = [("Content-Type", "application/json")];
    let body = messages.into_iter().collect::<Value>().to_string();
    let answer = http::call(node.admin, ("POST", "/v1/send"), &headers, body.as_bytes());
    let answer = answer.expect("the node answers").json();
    for receipt in answer.as_array().expect("the answer is an array") {
        assert_eq!(receipt["status"], "accepted", "{receipt}");
    }
}

/// Opens a session at this node, even if another node owns the user. `query` is added to the URL. Returns the welcome,
/// too.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str, query: &str) -> (Client, Value) {
    let url = format!("{}&redirect=never{query}", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    assert_eq!(welcome["node"], cluster.nodes[index].id.as_str());
    (client, welcome)
}
