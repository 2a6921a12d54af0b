//! The room list: bounded previews, refreshing individual rows, and the sort order of empty rooms.

use ringpost_testkit::{Client, Cluster, Node};
use serde_json::{Value, json};

use super::membership::ok;

fn add(node: &Node, room: &str, user: &str) {
    ok(
        node,
        "PUT",
        &format!("rooms/{room}/members/{user}"),
        &Value::Null,
    );
}

/// Sends a message or a change to a room as `bot`.
fn post(node: &Node, room: &str, mut message: Value) {
    message["from"] = json!("bot");
    message["to"] = json!({"room": room});
    assert_eq!(ok(node, "POST", "send", &message)["status"], "accepted");
}

fn names(list: &Value) -> Vec<&str> {
    let rows = list["rooms"].as_array().expect("a list of rooms").iter();
    rows.filter_map(|row| row["room"].as_str()).collect()
}

#[test]
fn the_preview_follows_a_response_through_reasoning_text_an_edit_and_a_delete() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    add(node, "chat", "ann");
    let preview_after = |message: Value| {
        post(node, "chat", message);
        let last = &ok(node, "GET", "users/ann/rooms", &Value::Null)["rooms"][0]["last"];
        assert!(last["body"].to_string().len() <= 512, "{last}");
        (last["body"].clone(), last["truncated"] == true)
    };
    let append = |id: &str, parts: Value, text: &str| json!({"type": "append", "id": id, "target": "m", "parts": parts, "text": text});
    let text = |text: &str| json!([{"type": "text", "text": text}]);
    let long = "x".repeat(5000);

    let opened = preview_after(json!({"id": "m", "body": [], "open": true}));
    assert_eq!(opened, (json!([]), false));
    let reasoning = json!([{"type": "reasoning", "text": ""}]);
    let (body, is_truncated) = preview_after(append("1", reasoning, &long));
    assert!(is_truncated && body[0]["text"] == long[..499], "{body}");
    assert_eq!(
        preview_after(append("2", text("It "), "is")),
        (text("It is"), true)
    );
    let (body, _) = preview_after(append("3", json!([]), &long));
    assert_eq!(body, text(&format!("It is{}", &long[..480])));

    let edit =
        |id: &str, body: Value| json!({"type": "edit", "id": id, "target": "m", "body": body});
    let edited = preview_after(edit("4", json!({"image": long, "text": "A cat"})));
    assert_eq!(edited, (json!({"text": "A cat"}), true));
    let longest = json!(long[..510]);
    assert_eq!(preview_after(edit("5", longest.clone())), (longest, false));
    let deleted = preview_after(json!({"type": "delete", "id": "6", "target": "m"}));
    assert_eq!(deleted, (Value::Null, false));
}

#[test]
fn an_empty_room_sorts_by_when_the_user_was_added() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let list = || ok(node, "GET", "users/ann/rooms", &Value::Null);
    add(node, "old", "ann");
    post(node, "old", json!({"id": "1", "body": 1}));
    add(node, "new", "ann");
    let before = list();
    assert_eq!(names(&before), ["new", "old"]);
    let rows = &before["rooms"];
    assert!(rows[0]["added_ts"].as_u64() >= rows[1]["last"]["ts"].as_u64());
    post(node, "old", json!({"id": "2", "body": 1}));
    assert_eq!(names(&list()), ["old", "new"]);
}

#[test]
fn a_client_can_refresh_only_its_own_rooms() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    for (room, user) in [("a", "ann"), ("b", "ann"), ("secret", "bob")] {
        add(node, room, user);
        post(node, room, json!({"id": "m", "body": room}));
    }
    let mut ann = Client::connect_following(&node.url("ann"));
    let mut refresh = |only: Value| ann.request(&json!({"type": "rooms", "id": "q", "only": only}));
    let list = refresh(json!(["a", "secret", "missing", "a"]));
    assert_eq!(names(&list), ["a"]);
    assert_eq!(
        (&list["unread"], &list["rooms"][0]["last"]["body"]),
        (&json!(1), &json!("a"))
    );
    assert_eq!((list.get("next"), list.get("unavailable")), (None, None));
    for (only, code) in [
        (json!([]), "bad_request"),
        (json!("a"), "bad_request"),
        (json!(vec!["a"; 101]), "too_large"),
    ] {
        assert_eq!(refresh(only)["error"]["code"], code);
    }
}
