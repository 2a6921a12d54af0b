//! Mentions, silent messages and the `alerts` preference: what counts as unread, and what triggers
//! a push notification.

use std::net::SocketAddr;

use ringpost_testkit::{Client, Cluster, Node};
use serde_json::{Value, json};

use super::chat::{add_members, entry, expect_accepted, messages, post, request_outcome, try_post};
use super::membership::{ok, pluck, send};
use super::sessions::{event, session_at};
use crate::messaging::webhooks::receiver::Receiver;
use crate::messaging::webhooks::start_with_webhook;

/// Returns the user's unread and mention counts for the room, and the total across all rooms.
#[track_caller]
fn counts(node: &Node, user: &str) -> [u64; 3] {
    let entry = entry(node, user);
    ["unread", "mentions", "total"].map(|field| entry[field].as_u64().expect("a number"))
}

#[track_caller]
fn set_alerts(node: &Node, user: &str, alerts: &str) {
    let target = format!("rooms/r/members/{user}/prefs");
    ok(node, "PATCH", &target, &json!({"alerts": alerts}));
}

#[track_caller]
fn read(client: &mut Client, at: &Value) {
    let request = json!({"type": "read", "epoch": at["epoch"], "offset": at["offset"]});
    expect_accepted(client, request);
}

#[test]
fn mentions_track_edits_and_alerts_control_the_unread_total() {
    let cluster = Cluster::of(2, &[]);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    add_members(one, &["ann", "bob", "cy"]);
    let mut ann = session_at(one, "ann");
    let mut bob = session_at(two, "bob");
    let say = |id, mentions| json!({"type": "send", "id": id, "body": 1, "mentions": mentions});
    let edit =
        |id, mentions| json!({"type": "edit", "target": id, "body": 2, "mentions": mentions});
    expect_accepted(&mut ann, say("1", json!(["bob", "ann", "bob"])));
    expect_accepted(&mut ann, say("2", json!([])));
    let first = event(&mut bob, "message");
    let second = event(&mut bob, "message");
    let mut mentioned: Vec<String> = serde_json::from_value(first["mentions"].clone()).unwrap();
    mentioned.sort();
    assert_eq!(mentioned, ["ann", "bob"]);
    assert_eq!((second.get("mentions"), second.get("silent")), (None, None));
    let all = ["ann", "bob", "cy"].map(|user| counts(one, user));
    assert_eq!(all, [[0, 0, 0], [2, 1, 2], [2, 0, 2]]);

    ok(one, "PUT", "rooms/other/members/bob", &json!({}));
    send(one, "shop", "other", "elsewhere");
    assert_eq!(event(&mut bob, "message")["id"], "elsewhere");
    for (alerts, total) in [("none", 1), ("all", 3), ("mentions", 2)] {
        set_alerts(two, "bob", alerts);
        assert_eq!(counts(one, "bob"), [2, 1, total], "{alerts}");
    }

    let users = |count| {
        let users = (0..count).map(|number| format!("u{number}"));
        users.collect::<Value>()
    };
    for (invalid, code) in [
        (say("3", users(51)), "too_large"),
        (edit("1", users(51)), "too_large"),
        (say("3", json!("bob")), "bad_request"),
        (edit("1", json!([""])), "bad_request"),
    ] {
        assert_eq!(request_outcome(&mut ann, invalid.clone()), code);
        assert_eq!(try_post(two, "ann", invalid), code);
    }
    assert_eq!(messages(one), json!([first, second]));

    let keep = json!({"type": "edit", "target": "1", "body": 3});
    for (change, shown, bob_mentions) in [
        (keep, first["mentions"].clone(), 1),
        (edit("2", json!(["bob"])), json!(["bob"]), 2),
        (edit("1", json!([])), Value::Null, 1),
        (edit("1", json!(["cy"])), json!(["cy"]), 1),
        (json!({"type": "delete", "target": "2"}), Value::Null, 0),
    ] {
        expect_accepted(&mut ann, change.clone());
        let changed = event(&mut bob, "changed");
        assert_eq!(changed["message"]["mentions"], shown, "{change}");
        assert_eq!(counts(two, "bob")[1], bob_mentions, "{change}");
    }
    assert_eq!(counts(two, "cy"), [1, 1, 1]);

    // A streaming response becomes unread when it finishes, even if the member has read its start.
    let open = json!({"id": "answer", "body": "", "open": true, "mentions": ["bob"]});
    post(one, "bot", open);
    let beginning = event(&mut bob, "message");
    assert_eq!(counts(one, "bob"), [1, 0, 1]);
    read(&mut bob, &beginning);
    let end = json!({"type": "append", "target": "answer", "text": "Yes", "done": true});
    post(one, "bot", end);
    assert_eq!(counts(one, "bob"), [1, 1, 2]);
    let end = event(&mut bob, "changed");
    read(&mut bob, &end);
    assert_eq!(counts(one, "bob"), [0, 0, 1]);
    expect_accepted(&mut ann, say("3", users(50)));
}

#[test]
fn mentions_and_the_last_message_survive_history_trimming() {
    let cluster = Cluster::of(2, &["--max-conversation-messages", "5"]);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    add_members(one, &["bob"]);
    let mut bob = session_at(two, "bob");
    let mention = |id| json!({"id": id, "body": 1, "mentions": ["bob"]});
    post(one, "ann", mention("first"));
    post(one, "ann", mention("second"));
    (0..10).for_each(|number| send(one, "ann", "r", &number.to_string()));
    for _ in 0..30 {
        post(
            one,
            "ann",
            json!({"body": 1, "silent": true, "mentions": ["bob"]}),
        );
    }
    let kept = pluck(&messages(two), "id");
    assert!(
        !kept.as_array().unwrap().contains(&json!("second")),
        "{kept}"
    );
    assert_eq!(counts(two, "bob"), [12, 2, 12]);
    assert_eq!(entry(two, "bob")["last"]["id"], "9");

    let received: Vec<_> = (0..42).map(|_| event(&mut bob, "message")).collect();
    assert!(
        received[12..]
            .iter()
            .all(|message| message["silent"] == true)
    );
    read(&mut bob, &received[0]);
    assert_eq!(counts(one, "bob"), [11, 1, 11]);
    read(&mut bob, &received[11]);
    assert_eq!(counts(one, "bob"), [0, 0, 0]);
}

#[test]
fn pushes_respect_alerts_and_skip_silent_messages() {
    let cluster = Cluster::reserve(2);
    let receiver = Receiver::start(SocketAddr::new(cluster.ip, 0), |_| 204);
    let flags = ["--webhook-events=unread,message", "--unread-after=1s"];
    let cluster = start_with_webhook(cluster, receiver.address, &flags);
    let node = &cluster.nodes[0];
    // Each user is named after their `alerts` value.
    let users = ["all", "mentions", "none"];
    add_members(node, &users);
    for user in users {
        set_alerts(node, user, user);
    }
    let silent = json!({"id": "silent", "body": 1, "silent": true, "mentions": users});
    post(node, "ann", json!({"id": "plain", "body": 1}));
    post(node, "ann", silent);
    let to_inbox = json!({"to": {"user": "none"}, "body": 1, "silent": true});
    post(node, "ann", to_inbox);
    receiver.wait_for("all", 1);
    post(
        node,
        "ann",
        json!({"id": "named", "body": 1, "mentions": users}),
    );
    receiver.wait_for("all", 2);
    post(node, "ann", json!({"id": "later", "body": 1}));
    // A room's events are ordered, so the other users' events arrive before the last one for `all`.
    receiver.wait_for("all", 3);
    let pushes = users.map(|user| {
        let events = json!(receiver.events_of(user));
        ["message_id", "mentioned", "count"].map(|field| pluck(&events, field))
    });
    let expected = json!([
        [["plain", "named", "later"], [false, true, false], [1, 2, 3]],
        [["named"], [true], [2]],
        [[], [], []],
    ]);
    assert_eq!(json!(pushes), expected);
    assert_eq!(receiver.events_of("mentions")[0]["mentions"], json!(users));
    let webhook = &receiver.events_of("room:r")[1];
    let fields = ["type", "silent", "mentions"].map(|field| &webhook[field]);
    assert_eq!(json!(fields), json!(["message", true, users]));
}
