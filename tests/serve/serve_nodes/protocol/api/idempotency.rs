//! Retrying a removal with the same `Idempotency-Key` does not remove newer data.

use std::time::Duration;

use ringpost_testkit::node::LateClock;
use ringpost_testkit::{Cluster, Node, Response, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::{call, send};

fn delete(node: &Node, target: &str, keys: &[&str]) -> Response {
    let headers: Vec<_> = keys.iter().map(|key| ("Idempotency-Key", *key)).collect();
    http::call(node.admin, ("DELETE", target), &headers, b"").expect("a response")
}

#[track_caller]
fn removed(node: &Node, target: &str, key: &str) -> Value {
    let response = delete(node, target, &[key]);
    assert_eq!(response.status, 200, "{target}: {response:?}");
    response.json()["removed"].take()
}

#[track_caller]
fn store(node: &Node, from: &str, to: &Value, id: &str) {
    let (_, receipt) = send(node, &json!({"from": from, "to": to, "id": id, "body": 1}));
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

/// Returns one field of each entry in a list, such as the IDs in `/v1/rooms/a/messages`.
#[track_caller]
fn listed(node: &Node, target: &str, field: &str) -> Vec<Value> {
    let page = call(node, "GET", target, "").json();
    let entries = page[target.rsplit('/').next().expect("a path")].as_array();
    let entries = entries.unwrap_or_else(|| panic!("{target}: {page}"));
    entries.iter().map(|entry| entry[field].clone()).collect()
}

#[test]
fn a_retry_on_another_node_removes_nothing_newer_even_after_failover() {
    let mut cluster = Cluster::of(3, &[]);
    // A room has the same owner as the user with the same name.
    let names = cluster.users_of(0, "name", 7);
    let [inbox, room, erased_room, spammer, lobby, erased, chat] = &names[..] else {
        panic!("seven names");
    };
    let write = |node: &Node, id: &str| {
        for (room, user) in [(erased_room, "ann"), (chat, erased.as_str())] {
            node.call_admin("PUT", &format!("/v1/rooms/{room}/members/{user}"), "");
        }
        store(node, "shop", &json!({"user": inbox}), id);
        store(node, "shop", &json!({"room": room}), id);
        store(node, "shop", &json!({"room": erased_room}), id);
        store(node, spammer, &json!({"room": lobby}), id);
        store(node, "shop", &json!({"user": erased}), id);
        store(node, erased, &json!({"room": chat}), id);
    };
    let removals = [
        (format!("/v1/users/{inbox}/messages"), 1),
        (format!("/v1/rooms/{room}/messages"), 1),
        (format!("/v1/rooms/{erased_room}"), 1),
        (format!("/v1/users/{spammer}/sent"), 1),
        (format!("/v1/users/{erased}"), 2),
    ];
    let retry = |node: &Node| {
        for (target, _) in &removals {
            assert_eq!(removed(node, target, "first"), 0, "{target}");
        }
        let inboxes = [inbox, erased].map(|user| format!("/v1/users/{user}/messages"));
        let rooms = [room, erased_room, lobby, chat];
        let rooms = rooms.map(|room| format!("/v1/rooms/{room}/messages"));
        for target in inboxes.iter().chain(&rooms) {
            assert_eq!(listed(node, target, "id"), ["new"], "{target}");
        }
        for room in [erased_room, chat] {
            let members = listed(node, &format!("/v1/rooms/{room}/members"), "user");
            assert_eq!(members.len(), 1, "{room}");
        }
    };
    write(&cluster.nodes[0], "old");
    for (target, count) in &removals {
        assert_eq!(removed(&cluster.nodes[0], target, "first"), *count);
    }
    write(&cluster.nodes[0], "new");
    retry(&cluster.nodes[1]);
    cluster.nodes[0].signal(Signal::Kill);
    cluster.wait_settled(6 * TIMEOUT);
    retry(&cluster.nodes[2]);
    for (target, count) in &removals {
        assert_eq!(removed(&cluster.nodes[2], target, "second"), *count);
    }
}

#[test]
fn a_key_survives_a_restart_and_is_scoped_to_its_endpoint() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    let (lobby, clear) = (json!({"room": "lobby"}), "/v1/rooms/lobby/messages");
    assert_eq!(removed(&cluster.nodes[0], clear, "k"), 0);
    store(&cluster.nodes[0], "shop", &lobby, "new");
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    cluster.wait_settled(3 * TIMEOUT);
    let node = &cluster.nodes[0];
    for keys in [&[""][..], &["a", "b"], &["é"], &[&"k".repeat(256)]] {
        assert_eq!(delete(node, clear, keys).status, 400, "{keys:?}");
    }
    assert_eq!(removed(node, clear, "k"), 0);
    assert_eq!(removed(node, "/v1/rooms/lobby", "k"), 1);
}

#[test]
fn a_key_expires_after_the_dedupe_window() {
    let cluster = Cluster::of(1, &["--request-timeout", "1s", "--dedupe-window", "2s"]);
    let node = &cluster.nodes[0];
    let clear = "/v1/rooms/lobby/messages";
    assert_eq!(removed(node, clear, "k"), 0);
    store(node, "shop", &json!({"room": "lobby"}), "new");
    wait_until(3 * TIMEOUT, "the key has expired", || {
        removed(node, clear, "k") == 1
    });
}

#[test]
fn a_keyed_removal_covers_messages_accepted_by_a_node_with_a_faster_clock() {
    let Some(clock) = LateClock::new(Duration::from_secs(60)) else {
        return;
    };
    let mut cluster = Cluster::reserve(2);
    cluster.nodes[0].clock = Some(clock);
    let cluster = cluster.started();
    let spammer = cluster.user_of(0, "spammer");
    let bob = cluster.user_of(1, "bob");
    let node = &cluster.nodes[0];
    let sent = format!("/v1/users/{spammer}/sent");
    store(node, &spammer, &json!({"user": bob}), "old");
    assert_eq!(removed(node, &sent, "k"), 1);
    store(node, &spammer, &json!({"user": spammer}), "new");
    assert_eq!(removed(node, &sent, "k"), 0);
}
