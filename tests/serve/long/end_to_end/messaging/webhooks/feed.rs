//! The event feed: event fields, durability across crashes, and overflow.

use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::events::field;
use super::receiver::Receiver;
use super::{
    DELIVERY_TIMEOUT, cluster_and_dead_receiver, cluster_and_receiver, session_at,
    start_with_webhook,
};

const ALL: &str = "--webhook-events=message,changed,member,read,removed";

#[test]
fn conversation_events_are_reported_in_order() {
    let (cluster, receiver) = cluster_and_receiver(2, &[ALL], |_| 204);
    let node = &cluster.nodes[0];
    let to = json!({"room": "r"});
    node.call_admin("PUT", "/v1/rooms/r/members/bob", "");
    let (mut bob, _) = session_at(node, "bob");
    let body = r#"{"text" : "gut\u0065n Tag", "n":1.0}"#;
    for _ in 0..2 {
        node.call_admin(
            "POST",
            "/v1/send",
            &format!(r#"{{"from":"ann","to":{to},"id":"m1","body":{body}}}"#),
        );
    }
    let message = bob.expect("message");
    let epoch = &message["epoch"];
    let offset = &message["offset"];
    for request in [
        json!({"type": "read", "id": "r1", "room": "r", "epoch": epoch, "offset": offset}),
        json!({"type": "send", "id": "m2", "to": to, "body": "a", "open": true}),
        json!({"type": "append", "id": "a1", "to": to, "target": "m2", "text": "b"}),
        json!({"type": "append", "id": "a2", "to": to, "target": "m2", "text": "c", "done": true}),
    ] {
        assert_eq!(bob.request(&request)["status"], "accepted");
    }
    receiver.wait_for("room:r", 5);
    node.call_admin("DELETE", "/v1/rooms/r", "");
    let events = receiver.wait_for("room:r", 7);
    let expected = [
        json!({"type": "member", "user": "bob", "member": true, "permissions": "rw"}),
        json!({"type": "message", "from": "ann", "message_id": "m1", "epoch": epoch, "offset": offset, "ts": message["ts"]}),
        json!({"type": "read", "user": "bob", "epoch": epoch, "offset": offset}),
        json!({"type": "message", "message_id": "m2", "body": "a", "state": "open"}),
        json!({"type": "changed", "message_id": "m2", "body": "abc", "state": null}),
        json!({"type": "removed", "from": null}),
        json!({"type": "member", "user": "bob", "member": false}),
    ];
    for (event, fields) in events.iter().zip(&expected) {
        for (name, value) in fields.as_object().expect("an object") {
            assert_eq!(&event[name], value, "{name} of {event}");
        }
    }
    assert!(
        receiver
            .requests()
            .iter()
            .any(|request| request.body.contains(body)),
        "byte for byte"
    );
    receiver.verify();
}

#[test]
fn unread_is_reported_once_per_newer_message_across_a_failover() {
    let flags = ["--webhook-events=unread", "--unread-after=2s"];
    let (mut cluster, receiver) = cluster_and_receiver(3, &flags, |_| 204);
    let users = cluster.users_of(2, "u", 3);
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    let (_silent, _) = session_at(&cluster.nodes[0], &users[0]);
    alice.store_accepted(&users[0], "first", "1");
    receiver.wait_for(&users[0], 1);
    alice.store_accepted(&users[0], "more", "2");
    alice.store_accepted(&users[1], "due", "3");
    cluster.nodes[2].signal(Signal::Kill);
    let event = &receiver.wait_for(&users[1], 1)[0];
    let fields = ["stream", "from", "message_id", "body", "count"].map(|field| &event[field]);
    assert_eq!(
        json!(fields),
        json!([format!("inbox:{}", users[1]), "alice", "due", 3, 1])
    );
    alice.store_accepted(&users[2], "last", "4");
    receiver.wait_for(&users[2], 1);
    assert_eq!(
        field(&receiver.events_of(&users[0]), "message_id"),
        ["first", "more"]
    );
}

#[test]
fn events_persist_on_disk_without_deleted_text_and_outlast_the_retry_limit() {
    let cluster = Cluster::reserve(1).with_disks("always");
    let address = Receiver::start((cluster.ip, 0).into(), |_| 204).address;
    let mut cluster = start_with_webhook(cluster, address, &[ALL, "--webhook-retry-for=1ms"]);
    let (mut alice, _) = session_at(&cluster.nodes[0], "alice");
    alice.store_accepted("bob", "m1", "1");
    alice.store_accepted("bob", "m2", "2");
    alice.request(&json!({"type": "delete", "id": "d", "to": {"user": "bob"}, "target": "m1"}));
    cluster.nodes[0].call_admin("POST", "/v1/compact", "");
    alice.store_accepted("bob", "m3", "3");
    cluster.nodes[0].signal(Signal::Kill);
    cluster.nodes[0].start();
    wait_until(DELIVERY_TIMEOUT, "a request has failed", || {
        cluster.nodes[0].metric("ringpost_webhook_requests_retried_total") > 0
    });
    assert!(cluster.nodes[0].metric_f64("ringpost_feed_lag_seconds") > 0.0);
    let events = Receiver::start(address, |_| 204).wait_for("inbox:bob", 4);
    let summary: Value = events
        .iter()
        .map(|event| json!([event["message_id"], event["body"]]))
        .collect();
    assert_eq!(
        summary,
        json!([["m1", null], ["m2", 2], ["m1", null], ["m3", 3]])
    );
}

#[test]
fn feed_over_quota_drops_the_oldest_events_and_reports_the_count() {
    let flags = [ALL, "--max-node-inbox-bytes=20000000", "--max-feed-quota=1"];
    let (cluster, address) = cluster_and_dead_receiver(2, &flags);
    cluster.nodes[0].post_numbered(&json!({"room": "r"}), 0..3000);
    wait_until(TIMEOUT, "both replicas are within the quota", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_feed_bytes") < 201_000)
    });
    let receiver = Receiver::start(address, |_| 204);
    wait_until(DELIVERY_TIMEOUT, "the feed is empty", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_feed_bytes") == 0)
    });
    let events = receiver.events_of("room:r");
    let lost = events[0]["count"].as_u64().expect("a gap");
    assert!((2000..2900).contains(&lost), "{lost}");
    let bodies: Vec<_> = events[1..]
        .iter()
        .map(|event| event["body"].clone())
        .collect();
    assert_eq!(bodies, (lost..3000).collect::<Vec<_>>());
}

#[test]
fn flood_in_a_shared_room_does_not_evict_other_senders_events_on_either_replica() {
    let flags = [ALL, "--max-node-inbox-bytes=20000000", "--max-feed-quota=1"];
    let (mut cluster, address) = cluster_and_dead_receiver(3, &flags);
    let send = |user: &str, count: usize, body: &str| {
        let (mut client, _) = session_at(&cluster.nodes[0], user);
        for id in (0..count).map(|number| number.to_string()) {
            let request = json!({"type": "send", "id": id, "to": {"room": "r"}, "body": body});
            assert_eq!(client.request(&request)["status"], "accepted");
        }
    };
    send("alice", 20, "hello");
    send("mallory", 40, &"x".repeat(20_000));
    wait_until(TIMEOUT, "both replicas are within the quota", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_feed_bytes") < 201_000)
    });
    let has_dropped = |node: &Node| node.metric("ringpost_feed_dropped_total") > 0;
    let owner = cluster
        .nodes
        .iter()
        .position(has_dropped)
        .expect("an owner");
    cluster.nodes[owner].signal(Signal::Kill);
    let receiver = Receiver::start(address, |_| 204);
    wait_until(DELIVERY_TIMEOUT, "the feed is empty", || {
        cluster
            .running()
            .all(|node| node.metric("ringpost_feed_bytes") == 0)
    });
    let events = receiver.events_of("room:r");
    let from_alice = events.iter().filter(|event| event["from"] == "alice");
    assert_eq!(from_alice.count(), 20);
    assert_eq!(events[0]["count"], 60 - (events.len() - 1));
}

#[test]
fn unread_for_many_members_is_stored_once_and_delivered_per_member() {
    let flags = ["--webhook-events=unread", "--unread-after=1s"];
    let (cluster, address) = cluster_and_dead_receiver(2, &flags);
    let node = &cluster.nodes[0];
    let body = "x".repeat(10_000);
    let members: Vec<_> = (100..250).map(|number| format!("u{number}")).collect();
    node.call_admin(
        "PATCH",
        "/v1/rooms/r/members",
        &json!({"add": members}).to_string(),
    );
    let message = json!({"from": "ann", "to": {"room": "r"}, "id": "m", "body": body});
    node.call_admin("POST", "/v1/send", &message.to_string());
    let feed_bytes = |node: &Node| node.metric("ringpost_feed_bytes");
    wait_until(
        DELIVERY_TIMEOUT,
        "each replica stores the body once",
        || {
            cluster
                .nodes
                .iter()
                .all(|node| (10_000..20_000).contains(&feed_bytes(node)))
        },
    );
    let receiver = Receiver::start(address, |request| {
        if request.body.contains(r#""user":"u130""#) {
            400
        } else {
            204
        }
    });
    wait_until(2 * DELIVERY_TIMEOUT, "the feed is empty", || {
        cluster.nodes.iter().all(|node| feed_bytes(node) == 0)
    });
    let (gaps, unread): (Vec<_>, Vec<_>) = receiver
        .events()
        .into_iter()
        .partition(|event| event["type"] == "gap");
    assert_eq!((gaps.len(), &gaps[0]["count"]), (1, &json!(1)));
    let accepted: Vec<_> = members.iter().filter(|user| *user != "u130").collect();
    assert_eq!(json!(field(&unread, "user")), json!(accepted));
    assert!(unread.iter().all(|event| event["body"] == body));
    assert!(
        receiver
            .requests()
            .iter()
            .all(|request| request.body.len() <= 256 * 1024)
    );
}
