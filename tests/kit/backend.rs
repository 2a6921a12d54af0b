//! The calls of a backend.

use serde_json::{Value, json};

use super::{Node, http};

/// Most users, or messages, in one call.
const LIST: usize = 1000;

/// Makes the users members of the room.
pub fn add_members(node: &Node, room: &str, users: &[String]) {
    let path = format!("/v1/rooms/{room}/members");
    for users in users.chunks(LIST) {
        let answer = call(node, ("PATCH", &path), &json!({"add": users}));
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
}

/// Returns a stored message to a room.
pub fn message(from: &str, room: &str, id: &str, body: &str) -> Value {
    json!({"from": from, "to": {"room": room}, "id": id, "body": body})
}

/// Sends messages or changes. Returns the receipts of those that were not accepted.
pub fn try_send(node: &Node, messages: &[Value]) -> Vec<Value> {
    let receipts = messages.chunks(LIST).flat_map(|messages| {
        match call(node, ("POST", "/v1/send"), &json!(messages)).json() {
            Value::Array(receipts) => receipts,
            error => vec![error; messages.len()],
        }
    });
    receipts
        .filter(|receipt| receipt["status"] != "accepted")
        .collect()
}

/// Sends messages or changes, all of which must be accepted.
#[track_caller]
pub fn send(node: &Node, messages: &[Value]) {
    assert_eq!(try_send(node, messages).first(), None);
}

fn call(node: &Node, method_and_path: (&str, &str), body: &Value) -> http::Response {
    let (headers, body) = ([("Content-Type", "application/json")], body.to_string());
    http::call(node.admin, method_and_path, &headers, body.as_bytes()).expect("the node answers")
}
