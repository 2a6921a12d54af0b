//! Requests about the room `r`, in which the tests of data, alerts and reactions take place.

use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Node, PATIENCE};
use serde_json::{Value, json};

use super::calls::{bare, call, ok};

#[track_caller]
pub fn add_members(node: &Node, users: &[&str]) {
    ok(node, "PATCH", "rooms/r/members", &json!({"add": users}));
}

/// Gives a request the room `r` and a new id, unless it has its own.
pub fn completed(mut request: Value) -> Value {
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

/// Sends a client's request, and returns the reply.
#[track_caller]
pub fn reply(client: &mut Client, request: Value) -> Value {
    client.request(&completed(request))
}

/// Sends a client's request, and returns the status of its receipt or its error code.
#[track_caller]
pub fn ask(client: &mut Client, request: Value) -> String {
    outcome(&reply(client, request))
}

/// Sends a client's request, which must be accepted.
#[track_caller]
pub fn accepted(client: &mut Client, request: Value) {
    let receipt = reply(client, request);
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

/// Sends a backend's message or change in a user's name, and returns the status of its receipt or its error code.
#[track_caller]
pub fn try_post(node: &Node, from: &str, mut request: Value) -> String {
    request["from"] = from.into();
    outcome(&call(node, "POST", "send", &completed(request)).json())
}

/// Like [`try_post`], for a request that must be accepted.
#[track_caller]
pub fn post(node: &Node, from: &str, request: Value) {
    assert_eq!(try_post(node, from, request), "accepted");
}

/// Returns a request that turns a reaction to one of ann's messages on or off.
pub fn react(target: &str, name: &str, on: bool) -> Value {
    json!({"type": "react", "author": "ann", "target": target, "name": name, "on": on})
}

/// Returns the entry of the room in a user's list, and the total of unread messages as its field `total`.
#[track_caller]
pub fn entry(node: &Node, user: &str) -> Value {
    let list = bare(node, "GET", &format!("users/{user}/rooms"));
    let mut rooms = list["rooms"].as_array().expect("a list").iter();
    let found = rooms.find(|entry| entry["room"] == "r");
    let mut entry = found.unwrap_or_else(|| panic!("{list}")).clone();
    entry["total"] = list["unread"].clone();
    entry
}

/// Returns the messages of the room, as a backend gets them.
#[track_caller]
pub fn messages(node: &Node) -> Value {
    bare(node, "GET", "rooms/r/messages")["messages"].take()
}

/// Sends a silent message to the room, and returns the frames that the client gets before it and has not taken yet.
#[track_caller]
pub fn frames_so_far(node: &Node, client: &mut Client) -> Vec<Value> {
    let marker = completed(json!({"body": "marker", "silent": true}));
    post(node, "marker", marker.clone());
    let frames = std::iter::repeat_with(|| client.recv_json(PATIENCE));
    let before = frames.take_while(|frame| frame["id"] != marker["id"]);
    before.filter(|frame| frame["from"] != "marker").collect()
}
