//! A node drops no conversation message and no unacknowledged message unless an operator has set a
//! limit. When it is full, it rejects new ones instead.

use std::time::Duration;

use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, scaled, wait_until};
use serde_json::{Value, json};

const SMALL: &str = "--max-node-inbox-bytes=4000000";
const ROOMS: usize = 4;

fn call(node: &Node, method: &str, target: &str, body: &Value) -> Value {
    node.call_admin(method, &format!("/v1/{target}"), &body.to_string())
}

/// Sends a message or a change, and returns its receipt.
fn post(node: &Node, room: usize, mut request: Value) -> Value {
    request["from"] = "bot".into();
    request["to"] = json!({"room": format!("r{room}")});
    call(node, "POST", "send", &json!([request]))[0].take()
}

fn post_long(node: &Node, room: usize, id: &str) -> Value {
    post(node, room, json!({"id": id, "body": "x".repeat(60_000)}))
}

fn add_members(node: &Node) {
    for room in 0..ROOMS {
        call(
            node,
            "PUT",
            &format!("rooms/r{room}/members/ann"),
            &json!({}),
        );
    }
}

/// Returns the number of accepted messages, and the receipt of the first one that failed.
fn fill(node: &Node) -> (usize, Value) {
    let post = |number: usize| (number, post_long(node, number % ROOMS, &number.to_string()));
    let mut receipts = (0..1000).map(post);
    let failed = receipts.find(|(_, receipt)| receipt["status"] != "accepted");
    failed.expect("the node fills up")
}

/// Counts the messages in the history of all rooms.
fn history(node: &Node) -> usize {
    let mut count = 0;
    for room in 0..ROOMS {
        let mut query = String::new();
        loop {
            let page = node.call_admin("GET", &format!("/v1/rooms/r{room}/messages{query}"), "");
            count += page["messages"].as_array().unwrap().len();
            if page["more"] != true {
                break;
            }
            let first = &page["messages"][0];
            let epoch = first["epoch"].as_str().unwrap();
            query = format!("?before={epoch}:{}", first["offset"]);
        }
    }
    count
}

fn has_alert(node: &Node, name: &str) -> bool {
    let stats = node.call_admin("GET", "/v1/stats", "");
    stats.to_string().contains(name)
}

/// Returns a node that conversations have filled, and the number of messages in them.
fn full_node() -> (Cluster, usize) {
    let cluster = Cluster::reserve(1).with_disks("100ms");
    let cluster = cluster.with(&[SMALL]).started();
    add_members(&cluster.nodes[0]);
    let (accepted, _) = fill(&cluster.nodes[0]);
    (cluster, accepted)
}

/// Restarts a full node with another flag, and waits until it accepts a message again.
fn recover(mut cluster: Cluster, flag: &str) -> Cluster {
    cluster.drain(&[0], scaled(TIMEOUT));
    let cluster = cluster.with(&[flag]).started();
    wait_until(scaled(TIMEOUT), "the node accepts messages", || {
        post_long(&cluster.nodes[0], 0, "again")["status"] == "accepted"
    });
    cluster
}

#[test]
fn a_node_that_conversations_fill_alerts_rejects_messages_and_loses_none() {
    let cluster = Cluster::of(1, &[SMALL]);
    let node = &cluster.nodes[0];
    add_members(node);
    let notice = json!({"from": "shop", "to": {"user": "ann"}, "id": "notice", "body": 1});
    call(node, "POST", "send", &notice);
    assert!(!has_alert(node, "RingpostStorage"));

    let (accepted, receipt) = fill(node);
    assert!(accepted > 60, "{accepted}");
    assert_eq!(receipt["error"]["code"], "inbox_full");
    let message = receipt["error"]["message"].as_str().unwrap();
    for remedy in ["--archive", "--conversation-age", "--max-node-inbox-bytes"] {
        assert!(message.contains(remedy), "{message}");
    }
    wait_until(scaled(Duration::from_secs(20)), "both alerts fire", || {
        has_alert(node, "RingpostStorageFilling") && has_alert(node, "RingpostStorageFull")
    });
    assert_eq!(history(node), accepted);

    let (mut ann, _) = Client::welcomed(&node.url("ann"));
    let notice = ann.find(scaled(TIMEOUT), |frame| frame["id"] == "notice");
    ann.ack(&notice.expect("the inbox is delivered"));
    wait_until(scaled(TIMEOUT), "the message is acknowledged", || {
        node.call_admin("GET", "/v1/users/ann", "")["inbox"]["waiting"] == 0
    });
    for target in ["0", "4"] {
        let deleted = post(
            node,
            0,
            json!({"type": "delete", "id": format!("undo{target}"), "target": target}),
        );
        assert_eq!(deleted["status"], "accepted", "{deleted}");
    }
    wait_until(scaled(TIMEOUT), "the deletes make room", || {
        post_long(node, 0, "again")["status"] == "accepted"
    });
}

#[test]
fn erasing_a_user_makes_room_on_a_full_node() {
    let (cluster, _) = full_node();
    let node = &cluster.nodes[0];
    let short = |id: usize| post(node, 0, json!({"id": format!("s{id}"), "body": 1}));
    assert!((0..1000).any(|id| short(id)["status"] != "accepted"));
    node.call_admin("DELETE", "/v1/users/bot", "");
    assert_eq!(history(node), 0);
    assert_eq!(post_long(node, 0, "again")["status"], "accepted");
}

#[test]
fn a_user_who_fills_a_quota_causes_an_alert_and_loses_nothing() {
    let cluster = Cluster::of(1, &[SMALL]);
    let node = &cluster.nodes[0];
    add_members(node);
    let (mut ann, _) = Client::welcomed(&node.url("ann"));
    let mut send = |id: usize| {
        let (id, body) = (id.to_string(), "x".repeat(10_000));
        ann.request(&json!({"type": "send", "id": id, "to": {"room": "r0"}, "body": body}))
    };
    (0..30).for_each(|id| assert_eq!(send(id)["status"], "accepted"));
    wait_until(scaled(Duration::from_secs(20)), "the alert fires", || {
        has_alert(node, "RingpostQuotaFilling")
    });
    let accepted = (30..100).find(|id| send(*id)["error"]["code"] == "inbox_full");
    assert_eq!(Some(history(node)), accepted);
}

#[test]
fn a_full_node_recovers_without_loss_when_it_gets_an_archive() {
    let (cluster, accepted) = full_node();
    let cluster = recover(cluster, "--archive");
    let node = &cluster.nodes[0];
    for number in 0..accepted {
        wait_until(scaled(TIMEOUT), "the archive keeps up", || {
            post_long(node, number % ROOMS, &format!("more{number}"))["status"] == "accepted"
        });
    }
    assert_eq!(history(node), 2 * accepted + 1);
}

#[test]
fn a_full_node_recovers_when_it_gets_a_limit() {
    let cluster = recover(full_node().0, "--max-conversation-messages=3");
    wait_until(scaled(TIMEOUT), "every room is trimmed", || {
        history(&cluster.nodes[0]) == 3 * ROOMS
    });
}

#[test]
fn a_full_node_recovers_when_it_gets_a_maximum_age() {
    let cluster = recover(full_node().0, "--conversation-age=1s");
    wait_until(scaled(TIMEOUT), "only the last messages remain", || {
        history(&cluster.nodes[0]) == ROOMS
    });
}

#[test]
fn a_long_conversation_continues_on_the_next_owner() {
    let mut cluster = Cluster::of(3, &[]);
    add_members(&cluster.nodes[0]);
    // More than a room may have undelivered, and than fits in one request between nodes.
    for number in 0..300 {
        let receipt = post_long(&cluster.nodes[0], 0, &number.to_string());
        assert_eq!(receipt["status"], "accepted", "{receipt}");
    }
    let owner = cluster.owner("r0");
    cluster.signal(&[owner], Signal::Kill);
    let node = &cluster.nodes[(owner + 1) % 3];
    wait_until(scaled(Duration::from_secs(30)), "the room is back", || {
        post_long(node, 0, "again")["status"] == "accepted"
    });
    assert_eq!(history(node), 301);
}

#[test]
fn owners_reject_messages_once_their_replicas_overfill_a_smaller_node() {
    let mut cluster = Cluster::reserve(2);
    cluster.nodes[1].args.push(SMALL.to_owned());
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let is_owned = |room: &usize| cluster.owner(&format!("r{room}")) == 0;
    let room = (0..100).find(is_owned).expect("a room of the larger node");
    call(
        node,
        "PUT",
        &format!("rooms/r{room}/members/ann"),
        &json!({}),
    );
    for number in 0..75 {
        post_long(node, room, &number.to_string());
    }
    let mut ids = 100..;
    wait_until(scaled(TIMEOUT), "the owner rejects messages", || {
        let id = ids.next().unwrap().to_string();
        post(node, room, json!({"id": id, "body": 1}))["error"]["code"] == "inbox_full"
    });
}
