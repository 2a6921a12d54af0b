//! Helpers that call the HTTP API the way a backend would.

use serde_json::{Value, json};

use super::{Node, Position, http};

/// Maximum number of users or messages per request.
const BATCH_MAX: usize = 1000;

/// Adds users to a conversation.
pub fn add_members(node: &Node, room: &str, users: &[String]) {
    let path = format!("/v1/rooms/{room}/members");
    for users in users.chunks(BATCH_MAX) {
        let response = call(node, "PATCH", &path, &json!({"add": users}));
        assert_eq!(response.status, 200, "{}", response.text());
    }
}

/// Builds a stored message addressed to a room.
pub fn message(from: &str, room: &str, id: &str, body: &str) -> Value {
    json!({"from": from, "to": {"room": room}, "id": id, "body": body})
}

/// Sends messages or changes, and returns the receipts of those that were not accepted.
pub fn try_send(node: &Node, messages: &[Value]) -> Vec<Value> {
    let receipts = messages.chunks(BATCH_MAX).flat_map(|messages| {
        match call(node, "POST", "/v1/send", &json!(messages)).json() {
            Value::Array(receipts) => receipts,
            error => vec![error; messages.len()],
        }
    });
    receipts
        .filter(|receipt| receipt["status"] != "accepted")
        .collect()
}

/// Sends messages or changes, and asserts that all are accepted.
#[track_caller]
pub fn send(node: &Node, messages: &[Value]) {
    assert_eq!(try_send(node, messages).first(), None);
}

/// Returns the `&before=…` query parameter for the history page that precedes `page`, or `None` if
/// there are no older messages.
pub fn older_page(page: &Value) -> Option<String> {
    (page["more"] == true).then(|| {
        let Position { epoch, offset } = Position::of(&page["messages"][0]);
        format!("&before={epoch}:{offset}")
    })
}

fn call(node: &Node, method: &str, path: &str, body: &Value) -> http::Response {
    let headers = [("Content-Type", "application/json")];
    let body = body.to_string();
    http::call(node.admin, (method, path), &headers, body.as_bytes()).expect("the node responds")
}
