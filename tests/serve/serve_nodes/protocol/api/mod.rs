//! The backend API over HTTP.

mod as_user;
mod disconnecting;
mod idempotency;
mod keys;
mod openapi;
mod pause;
mod rejecting;
mod removing;
mod rooms;
mod sending;
mod users;

use std::time::Duration;

use ringpost_testkit::{Client, Cluster, Node, Response, http};
use serde_json::{Value, json};

/// How long a node waits for a seed to respond before it forms its own cluster.
const GRACE: Duration = Duration::from_secs(5);

/// Sends a request with a JSON body to the admin port.
#[track_caller]
fn call(node: &Node, method: &str, target: &str, body: &str) -> Response {
    let headers = [("Content-Type", "application/json")];
    let response = http::call(node.admin, (method, target), &headers, body.as_bytes());
    response.unwrap_or_else(|e| panic!("{} {method} {target}: {e}", node.id))
}

/// Calls `POST /v1/send` and returns the response status and body.
#[track_caller]
fn send(node: &Node, message: &Value) -> (u16, Value) {
    let response = call(node, "POST", "/v1/send", &message.to_string());
    (response.status, response.json())
}

fn message(from: &str, to: &str, id: &str, body: &Value) -> Value {
    json!({"from": from, "to": {"user": to}, "id": id, "body": body})
}

/// Calls `GET /v1/users/{user}` and returns the response body.
#[track_caller]
fn look_up(node: &Node, user: &str) -> Value {
    let response = call(node, "GET", &format!("/v1/users/{user}"), "");
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// Opens a session on this node, even if another node owns the user. Also returns the welcome.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> (Client, Value) {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    (client, welcome)
}
