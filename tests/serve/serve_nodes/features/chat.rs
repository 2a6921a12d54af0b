//! Inboxes, rooms, presence and conversations.

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, Position, TIMEOUT, backend, wait_until};
use serde_json::{Value, json};

use super::session;

#[track_caller]
fn expect_accepted(client: &mut Client, request: &Value) {
    let receipt = client.request(request);
    assert_eq!(outcome(&receipt), "accepted", "{receipt}");
}

#[test]
fn an_inbox_keeps_messages_until_they_are_acknowledged() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut ann = session(node, "ann");
    for id in ["m1", "m2"] {
        ann.store_accepted("bob", id, "1");
    }
    let mut bob = session(node, "bob");
    let messages = bob.expect_messages(&["m1", "m2"]);
    bob.ack(&messages[0]);
    bob.close();
    wait_until(TIMEOUT, "only the second message is redelivered", || {
        session(node, "bob").expect("message")["id"] == "m2"
    });
}

#[test]
fn a_room_replays_missed_messages_and_then_delivers_live_ones() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut ann = session(node, "ann");
    let joined = ann.request(&json!({"type": "join", "id": "j", "room": "r"}));
    let Position { epoch, offset } = Position::of(&joined);
    let mut send =
        |id| ann.request(&json!({"type": "send", "id": id, "to": {"room": "r"}, "body": 1}));
    send("missed");
    let mut bob = session(node, "bob");
    let since = json!({"epoch": epoch, "offset": offset});
    bob.request(&json!({"type": "join", "id": "j", "room": "r", "since": since}));
    send("live");
    bob.expect_messages(&["missed", "live"]);
}

#[test]
fn a_presence_subscriber_sees_a_user_connect_and_disconnect() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut ann = session(node, "ann");
    let watch = json!({"type": "presence", "id": "p", "users": ["bob"], "subscribe": true});
    assert_eq!(ann.request(&watch)["online"]["bob"], false);
    let bob = session(node, "bob");
    assert_eq!(ann.expect("presence_change")["online"], true);
    bob.close();
    assert_eq!(ann.expect("presence_change")["online"], false);
}

#[test]
fn a_conversation_tracks_streamed_text_edits_reactions_and_unread_counts() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    backend::add_members(node, "r", &["ann".to_owned(), "bob".to_owned()]);
    let mut ann = session(node, "ann");
    let to = json!({"room": "r"});
    for change in [
        json!({"type": "send", "id": "m1", "to": to, "body": "helo"}),
        json!({"type": "edit", "id": "e", "to": to, "target": "m1", "body": "hello"}),
        json!({"type": "react", "id": "r", "to": to, "target": "m1", "name": "+1"}),
        json!({"type": "send", "id": "m2", "to": to, "body": "It ", "open": true}),
        json!({"type": "append", "id": "a", "to": to, "target": "m2", "text": "works", "done": true}),
    ] {
        expect_accepted(&mut ann, &change);
    }

    let history = node.call_admin("GET", "/v1/rooms/r/messages", "");
    let [first, second] = [0, 1].map(|index| &history["messages"][index]);
    assert_eq!(
        [&first["body"], &second["body"]],
        ["hello", "It works"],
        "{history}"
    );
    assert_eq!(first["reactions"]["+1"]["count"], 1, "{history}");

    let mut bob = session(node, "bob");
    let list = json!({"type": "rooms", "id": "l"});
    assert_eq!(bob.request(&list)["unread"], 2);
    let Position { epoch, offset } = Position::of(first);
    let read = json!({"type": "read", "id": "p", "room": "r", "epoch": epoch, "offset": offset});
    expect_accepted(&mut bob, &read);
    assert_eq!(bob.request(&list)["unread"], 1);
}
