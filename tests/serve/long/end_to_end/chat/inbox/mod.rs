//! Stored messages (`qos` 1) in inboxes: positions, acks, receipts and limits.

mod acks;
mod bounds;
mod eviction;
mod guests;
mod ordering;
mod quotas;
mod resuming;
mod retries;
mod storing;

use ringpost_testkit::{Client, Cluster, Node, http};
use serde_json::Value;

/// Sends messages via the HTTP API and asserts that all are accepted.
fn send_all(node: &Node, messages: impl IntoIterator<Item = Value>) {
    let headers = [("Content-Type", "application/json")];
    let body = messages.into_iter().collect::<Value>().to_string();
    let response = http::call(node.admin, ("POST", "/v1/send"), &headers, body.as_bytes());
    let response = response.expect("the node responds").json();
    for receipt in response.as_array().expect("the response is an array") {
        assert_eq!(receipt["status"], "accepted", "{receipt}");
    }
}

/// Opens a session on this node, even if another node owns the user, and returns it with its
/// welcome. `query` is appended to the URL.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str, query: &str) -> (Client, Value) {
    let url = format!("{}&redirect=never{query}", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    assert_eq!(welcome["node"], cluster.nodes[index].id.as_str());
    (client, welcome)
}
