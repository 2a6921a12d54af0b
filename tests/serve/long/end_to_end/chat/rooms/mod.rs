//! Rooms and broadcasts: delivery, presence and node failures.

mod bounds;
mod broadcast;
mod catching_up;
mod events;
mod joining;
mod presence;
mod reconnecting_client;
mod sending;
mod surviving;

use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Client, Cluster, Position, TIMEOUT};
use serde_json::{Value, json};

/// Returns the position before the first message of a stream.
fn beginning() -> Position {
    Position {
        epoch: "0".to_owned(),
        offset: 0,
    }
}

/// Opens a session on this node, even if another node owns the user.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    assert_eq!(welcome["node"], cluster.nodes[index].id.as_str());
    client
}

/// Sends a request with a unique ID and returns the reply.
#[track_caller]
fn send_request(client: &mut Client, mut request: Value) -> Value {
    static REQUESTS: AtomicU64 = AtomicU64::new(0);
    let id = format!("request{}", REQUESTS.fetch_add(1, Ordering::Relaxed));
    request["id"] = json!(id);
    client.send_json(&request);
    client.reply_to(&id, RECEIPT_TIMEOUT)
}

/// Joins a room without a position. Returns the position at which delivery starts.
#[track_caller]
fn join(client: &mut Client, room: &str) -> Position {
    let receipt = send_request(client, json!({"type":"join","room":room}));
    assert_eq!(outcome(&receipt), "joined", "{receipt}");
    assert!(receipt.get("recovered").is_none(), "{receipt}");
    Position::of(&receipt)
}

/// Joins a room from `since`. Returns the receipt's position and its `recovered` flag.
#[track_caller]
fn join_since(client: &mut Client, room: &str, since: &Position) -> (Position, bool) {
    let receipt = send_request(client, join_request(room, since));
    assert_eq!(outcome(&receipt), "joined", "{receipt}");
    let recovered = receipt["recovered"].as_bool();
    (
        Position::of(&receipt),
        recovered.expect("a join with a position has `recovered`"),
    )
}

fn join_request(room: &str, since: &Position) -> Value {
    let since = json!({"epoch":since.epoch,"offset":since.offset});
    json!({"type":"join","room":room,"since":since})
}

#[track_caller]
fn leave(client: &mut Client, room: &str) {
    let receipt = send_request(client, json!({"type":"leave","room":room}));
    assert_eq!(outcome(&receipt), "left", "{receipt}");
}

/// Builds a `send` request for a room.
fn to_room(room: &str, id: &str, body: &Value) -> Value {
    json!({"type":"send","id":id,"to":{"room":room},"body":body})
}

/// Sends a message to a room and checks that the room accepts it.
#[track_caller]
fn send(client: &mut Client, room: &str, id: &str) {
    client.send_json(&to_room(room, id, &json!(1)));
    let receipt = client.reply_to(id, RECEIPT_TIMEOUT);
    assert_eq!(outcome(&receipt), "accepted", "{receipt}");
}

/// Returns the next message. Keeps other frames for later calls.
#[track_caller]
fn message(client: &mut Client) -> Value {
    let message = client.find(TIMEOUT, |m| m["type"] == "message");
    message.unwrap_or_else(|| panic!("{}: no message", client.url))
}

/// Returns the next messages, asserting that they have these IDs.
#[track_caller]
fn expect_messages<T: AsRef<str>>(client: &mut Client, ids: &[T]) -> Vec<Value> {
    let messages = ids.iter().map(|id| {
        let message = message(client);
        assert_eq!(message["id"], id.as_ref(), "{}: {message}", client.url);
        message
    });
    messages.collect()
}

/// Returns all users present in a room, following pagination.
#[track_caller]
fn present(client: &mut Client, room: &str) -> Vec<String> {
    let mut users = Vec::new();
    let mut after = Value::Null;
    loop {
        let mut request = json!({"type":"presence","room":room});
        if !after.is_null() {
            request["after"] = after;
        }
        let page = send_request(client, request);
        assert_eq!(
            (&page["type"], &page["room"]),
            (&json!("presence"), &json!(room)),
            "{page}"
        );
        let names = page["users"].as_array().expect("a list");
        users.extend(names.iter().filter_map(Value::as_str).map(str::to_owned));
        after = page["next"].clone();
        if after.is_null() {
            assert_eq!(page["count"], users.len(), "{page}");
            return users;
        }
    }
}

/// Asserts that the session still works and has no unread messages. Ignores `joined` and `left`
/// events.
#[track_caller]
fn assert_no_message(client: &mut Client) {
    client.send_json(&json!({"type":"ping","id":"alive?"}));
    let next = client.find(TIMEOUT, |m| m["type"] == "message" || m["id"] == "alive?");
    assert_eq!(next.expect("a pong")["type"], "pong");
}
