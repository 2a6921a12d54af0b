//! Request helpers for room `r`, shared by the data, alert and reaction tests.

use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Node, TIMEOUT};
use serde_json::{Value, json};

use super::membership::{call, ok, ok_no_body};

#[track_caller]
pub fn add_members(node: &Node, users: &[&str]) {
    ok(node, "PATCH", "rooms/r/members", &json!({"add": users}));
}

/// Fills in room `r` and a unique ID, unless the request already has them.
pub fn with_defaults(mut request: Value) -> Value {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let (field, room) = match request["type"].as_str() {
        Some("prefs" | "join" | "read" | "members") => ("room", json!("r")),
        Some("history") => ("stream", json!("room:r")),
        _ => ("to", json!({"room": "r"})),
    };
    let id = format!("q{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
    let fields = request.as_object_mut().expect("an object");
    fields.entry(field).or_insert(room);
    fields.entry("id").or_insert(id.into());
    request
}

/// Sends a client request and returns the reply.
#[track_caller]
pub fn reply(client: &mut Client, request: Value) -> Value {
    client.request(&with_defaults(request))
}

/// Sends a client request and returns its receipt status or error code.
#[track_caller]
pub fn request_outcome(client: &mut Client, request: Value) -> String {
    outcome(&reply(client, request))
}

/// Sends a client request and asserts that it is accepted.
#[track_caller]
pub fn expect_accepted(client: &mut Client, request: Value) {
    let receipt = reply(client, request);
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

/// Sends a message or change as `from` via the HTTP API, and returns its receipt status or error
/// code.
#[track_caller]
pub fn try_post(node: &Node, from: &str, mut request: Value) -> String {
    request["from"] = from.into();
    outcome(&call(node, "POST", "send", &with_defaults(request)).json())
}

/// Like [`try_post`], but asserts that the request is accepted.
#[track_caller]
pub fn post(node: &Node, from: &str, request: Value) {
    assert_eq!(try_post(node, from, request), "accepted");
}

/// Builds a request that adds or removes a reaction on one of ann's messages.
pub fn react(target: &str, name: &str, on: bool) -> Value {
    json!({"type": "react", "author": "ann", "target": target, "name": name, "on": on})
}

/// Returns the room's entry in a user's room list, with the overall unread count added as `total`.
#[track_caller]
pub fn entry(node: &Node, user: &str) -> Value {
    let list = ok_no_body(node, "GET", &format!("users/{user}/rooms"));
    let mut rooms = list["rooms"].as_array().expect("a list").iter();
    let found = rooms.find(|entry| entry["room"] == "r");
    let mut entry = found.unwrap_or_else(|| panic!("{list}")).clone();
    entry["total"] = list["unread"].clone();
    entry
}

/// Returns the room's messages from the HTTP API.
#[track_caller]
pub fn messages(node: &Node) -> Value {
    ok_no_body(node, "GET", "rooms/r/messages")["messages"].take()
}

/// Returns the client's unread frames. A silent marker message sent to the room delimits them.
#[track_caller]
pub fn frames_so_far(node: &Node, client: &mut Client) -> Vec<Value> {
    let marker = with_defaults(json!({"body": "marker", "silent": true}));
    post(node, "marker", marker.clone());
    let frames = std::iter::repeat_with(|| client.recv_json(TIMEOUT));
    let before = frames.take_while(|frame| frame["id"] != marker["id"]);
    before.filter(|frame| frame["from"] != "marker").collect()
}
