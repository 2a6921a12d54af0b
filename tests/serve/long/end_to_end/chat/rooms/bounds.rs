//! Room history limits, and sending to rooms via the HTTP API.

use std::time::Duration;

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Cluster, Position, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::{
    assert_no_message, beginning, expect_messages, join, join_since, leave, message, send,
    session_at, to_room,
};

#[test]
fn a_join_after_messages_expired_is_not_recovered() {
    let cluster = Cluster::of(2, &["--room-age", "1s"]);
    for owner in 0..2 {
        let room = cluster.user_of(owner, "room");
        let mut sender = session_at(&cluster, 0, "eve");
        send(&mut sender, &room, &format!("old{owner}"));
        let mut client = session_at(&cluster, 1, "ann");
        wait_until(Duration::from_secs(20), "the message has expired", || {
            let recovered = join_since(&mut client, &room, &beginning()).1;
            leave(&mut client, &room);
            !recovered
        });
        while client
            .find(Duration::from_millis(1), |m| m["type"] == "message")
            .is_some()
        {}
        join(&mut client, &room);
        send(&mut sender, &room, &format!("new{owner}"));
        expect_messages(&mut client, &[format!("new{owner}")]);
    }
}

#[test]
fn a_join_is_not_recovered_after_the_only_message_of_the_room_expired() {
    let args = "--room-age 3s --request-timeout 1s --dedupe-window 2s";
    let args: Vec<_> = args.split(' ').collect();
    let cluster = Cluster::of(2, &args);
    let mut client = session_at(&cluster, 0, "ann");
    let start = join(&mut client, "lobby");
    leave(&mut client, "lobby");
    send(&mut session_at(&cluster, 1, "eve"), "lobby", "m1");
    wait_until(3 * TIMEOUT, "no node has the message", || {
        cluster
            .nodes
            .iter()
            .all(|node| node.metric("ringpost_streams_held") == 0)
    });
    assert!(!join_since(&mut client, "lobby", &start).1);
}

#[test]
fn an_empty_room_is_removed_after_its_history_expired() {
    let args = "--room-age 8s --request-timeout 4s --dedupe-window 8s";
    let args: Vec<_> = args.split(' ').collect();
    let cluster = Cluster::of(2, &args);
    let mut sender = session_at(&cluster, 0, "eve");
    let rooms: Vec<_> = (0..20).map(|number| format!("room{number}")).collect();
    for room in &rooms {
        join(&mut sender, room);
        send(&mut sender, room, room);
    }
    let owned = || -> u64 {
        cluster
            .nodes
            .iter()
            .map(|node| node.metric("ringpost_streams_owned"))
            .sum()
    };
    assert!(owned() >= 20, "{}", owned());
    for room in &rooms {
        leave(&mut sender, room);
    }
    sender.close();
    wait_until(Duration::from_secs(40), "all rooms are removed", || {
        let empty = |node: &ringpost_testkit::Node| {
            // Each room leaves a few bytes behind, so that returning clients can be told that they
            // missed messages.
            let bytes = node.metric("ringpost_inbox_bytes");
            node.metric("ringpost_streams_held") == 0 && bytes <= 30 * 20
        };
        cluster.nodes.iter().all(empty)
    });
}

#[test]
fn a_full_room_drops_old_messages_and_accepts_new_ones() {
    let cluster = Cluster::of(
        3,
        &["--max-room-messages", "3", "--max-room-bytes", "70000"],
    );
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut sender = session_at(&cluster, 0, "eve");
        let mut members = [0, 1, 2].map(|index| session_at(&cluster, index, "ann"));
        for member in &mut members {
            join(member, &room);
        }
        let ids: Vec<_> = (0..50).map(|number| format!("{owner}-{number}")).collect();
        for id in &ids {
            send(&mut sender, &room, id);
        }
        for member in &mut members {
            expect_messages(member, &ids);
        }
        // After delivery, the room keeps only the last three messages.
        let mut late = session_at(&cluster, 2, "late");
        wait_until(TIMEOUT, "only the last three messages are left", || {
            let recovered = join_since(&mut late, &room, &beginning()).1;
            leave(&mut late, &room);
            let mut ids = Vec::new();
            late.send_json(&json!({"type":"ping","id":"end"}));
            loop {
                let next = late.find(TIMEOUT, |m| m["type"] == "message" || m["id"] == "end");
                let next = next.expect("a message or the pong");
                if next["type"] == "pong" {
                    break;
                }
                ids.push(next["id"].clone());
            }
            !recovered && ids == [47, 48, 49].map(|number| format!("{owner}-{number}"))
        });
    }
}

#[test]
fn new_ids_over_the_dedupe_limit_are_rejected_immediately_but_retries_are_not() {
    let args = ["--max-room-dedupe-ids", "3", "--max-dedupe-ids", "9"];
    let cluster = Cluster::of(2, &args);
    for owner in 0..2 {
        let room = cluster.user_of(owner, "room");
        let mut sender = session_at(&cluster, 0, "eve");
        for id in ["a", "b", "c"] {
            send(&mut sender, &room, id);
        }
        sender.send_json(&to_room(&room, "d", &json!(1)));
        let receipt = sender.reply_to("d", TIMEOUT);
        assert_eq!(receipt["error"]["code"], "rate_limited", "{receipt}");
        assert_eq!(receipt["error"]["retry"], true, "{receipt}");
        send(&mut sender, &room, "c");
        // Rejections are immediate: they do not wait for earlier messages.
        let ids: Vec<_> = (0..200).map(|number| format!("m{number}")).collect();
        for id in &ids {
            sender.send_json(&to_room(&room, id, &json!(1)));
        }
        for id in &ids {
            let receipt = sender.reply_to(id, TIMEOUT);
            assert_eq!(receipt["error"]["code"], "rate_limited", "{receipt}");
        }
    }
    let rejected = cluster.nodes[0].metric("ringpost_messages_over_room_rate_total");
    assert_eq!(rejected, 2 * 201);
}

#[test]
fn a_room_accepts_messages_again_after_a_paused_node_is_removed() {
    let mut cluster = Cluster::of(3, &["--replicas", "1"]);
    let room = cluster.user_of(0, "room");
    let mut member = session_at(&cluster, 1, "ann");
    join(&mut member, &room);
    let mut sender = session_at(&cluster, 0, &cluster.user_of(0, "eve"));
    cluster.nodes[1].signal(Signal::Stop);
    // More than 8 MiB, none of which the paused node reads.
    let body = json!("x".repeat(60_000));
    let ids: Vec<_> = (0..150).map(|number| format!("m{number}")).collect();
    for id in &ids {
        sender.send_json(&to_room(&room, id, &body));
    }
    for id in &ids {
        assert_eq!(outcome(&sender.reply_to(id, RECEIPT_TIMEOUT)), "accepted");
    }
    cluster.nodes[1].signal(Signal::Kill);
}

#[test]
fn backends_send_to_rooms_through_any_node() {
    let cluster = Cluster::of(3, &[]);
    for owner in 0..3 {
        let room = cluster.user_of(owner, "room");
        let mut members = [0, 1, 2].map(|index| session_at(&cluster, index, "ann"));
        for member in &mut members {
            join(member, &room);
        }
        let mut last = None;
        for node in &cluster.nodes {
            for qos in [1, 0] {
                let id = format!("{owner}-{}-{qos}", node.id);
                let request =
                    json!({"from":"shop","id":id,"to":{"room":room},"body":[1],"qos":qos});
                let headers = [("Content-Type", "application/json")];
                let text = request.to_string();
                let call = ("POST", "/v1/send");
                let response = http::call(node.admin, call, &headers, text.as_bytes());
                let response = response.expect("a response");
                let mut receipt = json!({"type":"receipt","id":id,"status":"sent"});
                if qos == 1 {
                    receipt["status"] = json!("accepted");
                    receipt["replicas"] = json!(2);
                }
                assert_eq!((response.status, response.json()), (200, receipt));
                for member in &mut members {
                    let message = expect_messages(member, &[&id]).remove(0);
                    assert_eq!(message["from"], "shop", "{message}");
                    assert_eq!(message["body"], json!([1]), "{message}");
                    assert_eq!(message.get("offset").is_some(), qos == 1, "{message}");
                    if qos == 1 {
                        last = Some(Position::of(&message));
                    }
                }
            }
        }
        let mut late = session_at(&cluster, 0, "late");
        assert!(join_since(&mut late, &room, &beginning()).1);
        let stored: Vec<Value> = (0..3).map(|_| message(&mut late)).collect();
        assert_eq!(Some(Position::of(&stored[2])), last);
        assert_no_message(&mut late);
    }
}
