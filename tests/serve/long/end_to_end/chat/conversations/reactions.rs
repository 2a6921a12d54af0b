//! Reactions: their events, their representation in history, and their limits.

use std::net::SocketAddr;

use ringpost_testkit::client::outcome;
use ringpost_testkit::{Client, Cluster, TIMEOUT, backend, wait_until};
use serde_json::{Value, json};

use super::chat::{
    add_members, entry, expect_accepted, frames_so_far, messages, post, react, reply,
    request_outcome, try_post, with_defaults,
};
use super::membership::{ok, ok_no_body, pluck};
use super::sessions::{event, session_at};
use crate::messaging::webhooks::receiver::Receiver;
use crate::messaging::webhooks::start_with_webhook;

#[test]
fn readers_and_the_feed_get_each_reaction_once_without_the_body() {
    let cluster = Cluster::reserve(2);
    let receiver = Receiver::start(SocketAddr::new(cluster.ip, 0), |_| 204);
    let flags = ["--webhook-events=reacted,changed"];
    let cluster = start_with_webhook(cluster, receiver.address, &flags);
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    add_members(one, &["ann", "bob"]);
    let mut sessions = [session_at(one, "ann"), session_at(two, "bob")];
    post(one, "ann", json!({"id": "m", "body": "hello"}));
    let [mut message, _] = sessions.each_mut().map(|session| event(session, "message"));
    let [ann, bob] = &mut sessions;
    let read = json!({"type": "read", "epoch": message["epoch"], "offset": message["offset"]});
    expect_accepted(bob, read);

    let first = with_defaults(react("m", "👍", true));
    expect_accepted(bob, first.clone());
    expect_accepted(ann, json!({"type": "react", "target": "m", "name": "👍"}));
    expect_accepted(ann, react("m", "👍", true));
    expect_accepted(ann, react("m", "🎉", false));
    expect_accepted(bob, react("m", "👍", false));
    assert_eq!(reply(bob, first)["duplicate"], true);
    post(two, "cy", react("m", "\"é\"", true));
    let mut without_echo = react("m", "👍", true);
    without_echo["echo"] = false.into();
    expect_accepted(bob, without_echo);

    let steps = [
        ("bob", "👍", true, 1),
        ("ann", "👍", true, 2),
        ("bob", "👍", false, 1),
        ("cy", "\"é\"", true, 1),
        ("bob", "👍", true, 2),
    ];
    let [ann_frames, bob_frames] = sessions.each_mut().map(|session| {
        let mut frames = frames_so_far(one, session);
        frames.retain(|frame| frame["type"] != "read");
        frames
    });
    assert_eq!((ann_frames.len(), &ann_frames[..4]), (5, &bob_frames[..]));
    let webhooks = receiver.wait_for("room:r", 5);
    let mut offset = &message["offset"];
    for ((frame, webhook), (from, name, on, count)) in ann_frames.iter().zip(&webhooks).zip(steps) {
        assert!(frame["offset"].as_u64() > offset.as_u64(), "{frame}");
        offset = &frame["offset"];
        let expected = json!({"type": "reacted", "stream": "room:r", "epoch": message["epoch"], "offset": offset,
            "author": "ann", "target": "m", "from": from, "name": name, "on": on, "count": count});
        assert_eq!(*frame, expected);
        for (field, value) in expected.as_object().unwrap() {
            assert_eq!(webhook[field], *value, "{field} of {webhook}");
        }
        assert_eq!(webhook.get("body"), None);
    }

    // A reaction neither marks the message as edited nor counts as unread.
    message["reactions"] = json!({"👍": {"count": 2, "users": ["ann", "bob"]}, "\"é\"": {"count": 1, "users": ["cy"]}});
    assert_eq!(messages(two)[0], message);
    assert_eq!(entry(one, "bob")["unread"], 0);
    post(
        one,
        "ann",
        json!({"type": "edit", "target": "m", "body": "hi"}),
    );
    let edited = event(&mut sessions[1], "changed");
    assert_eq!(edited["message"]["reactions"], message["reactions"]);
    post(one, "ann", json!({"type": "delete", "target": "m"}));
    let deleted = event(&mut sessions[1], "changed");
    assert_eq!(deleted["message"].get("reactions"), None);
    assert_eq!(messages(two)[0], deleted["message"]);
}

#[test]
fn a_page_lists_the_first_twenty_users_of_a_reaction_plus_the_reader() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    // React in reverse name order, to tell insertion order from sorted order.
    let users: Vec<_> = (10..35).rev().map(|number| format!("u{number}")).collect();
    backend::add_members(node, "r", &users);
    post(node, "ann", json!({"id": "m", "body": 1}));
    let message = messages(node)[0].take();
    for user in &users {
        post(node, user, react("m", "👍", true));
    }
    let shown =
        |more: &[String]| json!({"👍": {"count": 25, "users": ([&users[..20], more].concat())}});
    assert_eq!(messages(node)[0]["reactions"], shown(&[]));

    let since = json!({"epoch": message["epoch"], "offset": message["offset"]});
    let from_start = json!({"epoch": "0", "offset": 0});
    for node in &cluster.nodes {
        for (user, expected) in [(&users[3], shown(&[])), (&users[24], shown(&users[24..]))] {
            let mut reader = session_at(node, user);
            let history = reply(&mut reader, json!({"type": "history"}));
            assert_eq!(history["messages"][0]["reactions"], expected);
            let list = reader.request(&json!({"type": "rooms", "id": "list"}));
            assert_eq!(list["rooms"][0]["last"]["reactions"], expected);

            // A resuming client gets a single `changed` event for everything it missed.
            let resume = json!({"type": "join", "since": since});
            assert_eq!(request_outcome(&mut reader, resume), "joined");
            let changed = reader.expect("changed");
            assert_eq!(changed["message"]["reactions"], expected);
            assert_eq!(changed["offset"], history["top"]["offset"]);
            reader.assert_quiet_and_alive();

            let mut reader = session_at(node, user);
            reply(&mut reader, json!({"type": "join", "since": from_start}));
            assert_eq!(event(&mut reader, "message")["reactions"], expected);
        }
    }
    post(node, &users[0], react("m", "👍", false));
    let expected = json!({"👍": {"count": 24, "users": users[1..21]}});
    assert_eq!(messages(node)[0]["reactions"], expected);
}

#[test]
fn a_rejected_reaction_changes_nothing() {
    let rules = "[[room]]\nname = \"*\"\njoin = \"anyone\"\nsend = \"members\"\n";
    let cluster = Cluster::reserve(2).with_rules(rules).started();
    let one = &cluster.nodes[0];
    let two = &cluster.nodes[1];
    add_members(one, &["ann"]);
    post(one, "ann", json!({"id": "hidden", "body": 1}));
    ok(
        one,
        "PUT",
        "rooms/r/members/bob",
        &json!({"history": false}),
    );
    ok(
        one,
        "PUT",
        "rooms/r/members/cy",
        &json!({"permissions": "r"}),
    );
    for id in ["five", "twenty", "deleted"] {
        post(one, "ann", json!({"id": id, "body": 1}));
    }
    post(one, "ann", json!({"type": "delete", "target": "deleted"}));
    let longest = "é".repeat(32);
    for name in ["1", "2", "3", "4", &longest] {
        post(one, "bob", react("five", name, true));
    }
    for number in 0..20 {
        let name = number.to_string();
        post(one, &format!("u{number}"), react("twenty", &name, true));
    }
    let before = messages(one);
    let mut ann = session_at(one, "ann");
    let with = |field: &str, value: Value| {
        let mut request = react("twenty", "1", true);
        request[field] = value;
        request
    };
    for node in [one, two] {
        let mut bob = session_at(node, "bob");
        for (invalid, code) in [
            (react("five", "6", true), "too_large"),
            (react("twenty", "21", true), "too_large"),
            (react("unknown", "1", true), "not_found"),
            (react("hidden", "1", true), "not_found"),
            (react("deleted", "1", true), "not_found"),
            (with("author", json!("cy")), "not_found"),
            (with("name", json!("")), "bad_request"),
            (with("name", json!(format!("{longest}x"))), "bad_request"),
            (with("name", json!("a\nb")), "bad_request"),
            (with("on", json!(1)), "bad_request"),
            (with("to", json!({"user": "ann"})), "bad_request"),
            (with("qos", json!(0)), "bad_request"),
        ] {
            assert_eq!(
                request_outcome(&mut bob, invalid.clone()),
                code,
                "{invalid}"
            );
            assert_eq!(try_post(node, "bob", invalid.clone()), code, "{invalid}");
        }
        let mut reader = session_at(node, "cy");
        assert_eq!(
            request_outcome(&mut reader, react("five", "1", true)),
            "not_allowed"
        );
    }
    assert_eq!(messages(two), before);
    assert_eq!(json!(frames_so_far(one, &mut ann)), json!([]));

    // At the limits, existing names can still be used, and removing one frees a slot.
    let mut bob = session_at(two, "bob");
    expect_accepted(&mut bob, react("twenty", "1", true));
    expect_accepted(&mut bob, react("five", "1", true));
    expect_accepted(&mut bob, react("five", "1", false));
    expect_accepted(&mut bob, react("five", "6", true));
}

/// Sends five reactions to each target and returns how many are accepted. The rest must fail on the
/// user's quota.
fn react_to_all(client: &mut Client, targets: &[String], on: bool) -> usize {
    let mut count = 0;
    for target in targets {
        let requests = ["1", "2", "3", "4", "5"].map(|name| with_defaults(react(target, name, on)));
        client.send_texts(&requests.each_ref().map(Value::to_string));
        for _ in requests {
            let receipt = event(client, "receipt");
            let reason = receipt["error"]["message"].as_str().unwrap_or_default();
            match &*outcome(&receipt) {
                "accepted" => count += 1,
                code => assert!(
                    code == "inbox_full" && reason.contains("share"),
                    "{receipt}"
                ),
            }
        }
    }
    count
}

#[test]
fn reactions_and_prefs_count_toward_the_users_quota_until_removed() {
    // The quota is 100 KiB, and a reaction costs about 470 bytes.
    let cluster = Cluster::of(1, &["--max-node-inbox-bytes", "1048576"]);
    let node = &cluster.nodes[0];
    add_members(node, &["bob", "eve"]);
    let ids: Vec<_> = (0..120).map(|number| number.to_string()).collect();
    let message = |id: &String| backend::message("ann", "r", id, "hello");
    backend::send(node, &ids.iter().map(message).collect::<Vec<_>>());
    let mut eve = session_at(node, "eve");
    let count = react_to_all(&mut eve, &ids[..60], true);
    assert!((100..300).contains(&count), "{count}");
    let prefs = json!({"type": "prefs", "data": {"draft": "x".repeat(1000)}});
    assert_eq!(request_outcome(&mut eve, prefs.clone()), "inbox_full");
    expect_accepted(&mut session_at(node, "bob"), react("0", "1", true));
    post(node, "eve", react("119", "by a backend", true));

    // Each request's ID also counts toward the quota, so fewer fit than were removed.
    assert_eq!(react_to_all(&mut eve, &ids[..4], false), 20);
    let count = react_to_all(&mut eve, &ids[60..70], true);
    assert!((10..20).contains(&count), "{count}");

    for id in &ids[4..14] {
        post(node, "ann", json!({"type": "delete", "target": id}));
    }
    wait_until(TIMEOUT, "the deletes have freed quota", || {
        request_outcome(&mut eve, prefs.clone()) == "accepted"
    });
    let count = react_to_all(&mut eve, &ids[70..90], true);
    assert!((30..50).contains(&count), "{count}");

    ok_no_body(node, "DELETE", "users/eve/sent");
    let left = pluck(&messages(node), "reactions").to_string();
    assert!(!left.contains("eve"), "{left}");
    assert_eq!(react_to_all(&mut eve, &ids[90..110], true), 100);
}
