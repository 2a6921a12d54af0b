//! Requests with `as_user` are subject to that user's permissions, moderation and limits.

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::{Cluster, Node, TIMEOUT, backend, wait_until};
use serde_json::{Value, json};

use super::sending::send_ordered;
use super::{call, message, send};

const RULES: &str = r#"
[[room]]
name = "news"
send = "nobody"
history = "nobody"
presence = "nobody"
[[user]]
name = "support"
send = "anyone"
"#;

/// Starts a cluster that requires tokens. The key file must outlive it.
fn start(reserved: Cluster, rules: &str) -> (Cluster, KeyFile) {
    let keys = KeyFile::of(&[&Issuer::new("k")]);
    let cluster = reserved.with(&["--jwt-keys", keys.name()]);
    (cluster.with_rules(rules).started(), keys)
}

#[track_caller]
fn add(node: &Node, room: &str, user: &str, options: &Value) {
    let target = format!("/v1/rooms/{room}/members/{user}");
    node.call_admin("PUT", &target, &options.to_string());
}

fn to_room(from: &str, room: &str, id: &str) -> Value {
    backend::message(from, room, id, "hi")
}

fn to_user(from: &str, user: &str, id: &str) -> Value {
    message(from, user, id, &json!("hi"))
}

fn as_user(mut message: Value) -> Value {
    message["as_user"] = true.into();
    message
}

/// Sends a batch, and returns each receipt's status or error code.
#[track_caller]
fn outcomes(node: &Node, messages: &[Value]) -> Vec<String> {
    let (status, receipts) = send(node, &json!(messages));
    assert_eq!(status, 200, "{receipts}");
    let receipts = receipts.as_array().expect("a list");
    receipts.iter().map(outcome).collect()
}

/// Returns the IDs in a page of messages.
#[track_caller]
fn ids(node: &Node, target: &str) -> Vec<Value> {
    let page = node.call_admin("GET", target, "");
    let messages = page["messages"].as_array().expect("a list");
    messages.iter().map(|entry| entry["id"].clone()).collect()
}

#[track_caller]
fn assert_forbidden(node: &Node, target: &str) {
    let response = call(node, "GET", target, "");
    assert_eq!(response.status, 403, "{target}: {response:?}");
    assert_eq!(response.json()["error"]["code"], "not_allowed");
}

#[test]
fn each_message_needs_its_senders_permission_even_in_a_passive_room() {
    let reserved = Cluster::reserve(1).with_disks("auto");
    let reserved = reserved.with(&["--archive", "--passivate-after", "300ms"]);
    let (cluster, _keys) = start(reserved, RULES);
    let node = &cluster.nodes[0];
    add(node, "team", "ann", &json!({}));
    add(node, "team", "bob", &json!({"permissions": "r"}));
    add(node, "news", "ann", &json!({}));
    wait_until(3 * TIMEOUT, "both rooms are passive", || {
        node.metric("ringpost_conversations_passive") == 2
    });

    let (messages, expected): (Vec<_>, Vec<_>) = [
        (as_user(to_room("ann", "team", "member")), "accepted"),
        (as_user(to_room("bob", "team", "reader")), "not_allowed"),
        (as_user(to_room("eve", "team", "stranger")), "not_allowed"),
        (to_room("eve", "team", "backend"), "accepted"),
        (as_user(to_room("ann", "news", "nobody")), "not_allowed"),
        (as_user(to_user("eve", "support", "anyone")), "accepted"),
        (as_user(to_user("eve", "ann", "token")), "not_allowed"),
    ]
    .into_iter()
    .unzip();
    assert_eq!(outcomes(node, &messages), expected);
    assert_eq!(send(node, &messages[2]).0, 403);
    assert_eq!(ids(node, "/v1/rooms/team/messages"), ["member", "backend"]);

    let mut shared = as_user(to_user("eve", "support", "shared"));
    shared["to"] = json!({"users": ["support", "ann"]});
    assert_eq!(outcomes(node, &[shared]), ["accepted", "not_allowed"]);
}

#[test]
fn reads_return_only_what_the_user_may_see() {
    let (cluster, _keys) = start(Cluster::reserve(1), RULES);
    let node = &cluster.nodes[0];
    add(node, "team", "ann", &json!({}));
    add(node, "news", "ann", &json!({}));
    backend::send(node, &[to_room("bot", "team", "old")]);
    add(node, "team", "bob", &json!({"history": false}));
    backend::send(node, &[to_room("bot", "team", "new")]);
    backend::send(node, &[to_user("bot", "ann", "private")]);

    let team = |user: &str| ids(node, &format!("/v1/rooms/team/messages?as_user={user}"));
    assert_eq!(team("ann"), ["old", "new"]);
    assert_eq!(team("bob"), ["new"]);
    assert_eq!(ids(node, "/v1/users/ann/messages?as_user=ann"), ["private"]);
    let page = node.call_admin("GET", "/v1/rooms/team/members?as_user=bob", "");
    assert_eq!(page["members"].as_array().map(Vec::len), Some(2), "{page}");
    let page = node.call_admin("GET", "/v1/users/bob/rooms?as_user=bob", "");
    assert_eq!(page["rooms"][0]["room"], "team", "{page}");

    assert_forbidden(node, "/v1/rooms/team/messages?as_user=eve");
    assert_forbidden(node, "/v1/rooms/team/members?as_user=eve");
    assert_forbidden(node, "/v1/rooms/news/messages?as_user=ann");
    assert_forbidden(node, "/v1/rooms/news/members?as_user=ann");
    assert_forbidden(node, "/v1/users/ann/messages?as_user=bob");
    assert_forbidden(node, "/v1/users/ann/rooms?as_user=bob");
}

#[test]
fn each_user_has_a_message_rate() {
    let flags = ["--message-rate", "1", "--message-burst", "2"];
    let (cluster, _keys) = start(Cluster::reserve(1).with(&flags), RULES);
    let messages = [
        as_user(to_user("ann", "support", "1")),
        as_user(to_user("ann", "support", "2")),
        as_user(to_user("ann", "support", "3")),
        as_user(to_user("bob", "support", "4")),
        to_user("ann", "bob", "5"),
    ];
    assert_eq!(
        outcomes(&cluster.nodes[0], &messages),
        [
            "accepted",
            "accepted",
            "rate_limited",
            "accepted",
            "accepted"
        ]
    );
}

#[test]
fn the_senders_inbox_quota_applies_only_with_as_user() {
    let flags = ["--max-inbox-messages", "40"];
    let (cluster, _keys) = start(Cluster::reserve(1).with(&flags), RULES);
    let node = &cluster.nodes[0];
    let half: Vec<_> = (0..20)
        .map(|number| as_user(to_user("eve", "support", &format!("m{number}"))))
        .collect();
    backend::send(node, &half);
    for (request, expected) in [
        (as_user(to_user("eve", "support", "over")), "inbox_full"),
        (as_user(to_user("ann", "support", "other")), "accepted"),
        (to_user("eve", "support", "backend"), "accepted"),
    ] {
        assert_eq!(outcome(&send(node, &request).1), expected, "{request}");
    }
}

#[test]
fn a_moderated_room_accepts_nothing_from_a_user_while_the_moderator_is_down() {
    let reserved = Cluster::reserve(1);
    let secret = reserved.directory.join("secret").display().to_string();
    std::fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file is writable");
    let reserved = reserved
        .with(&["--access-url", "http://127.0.0.1:9/access"])
        .with(&["--access-timeout", "500ms"])
        .with(&["--webhook-secret-file", &secret]);
    let (cluster, _keys) = start(reserved, "[[room]]\nname = 'team'\ncheck = 'backend'\n");
    let node = &cluster.nodes[0];
    add(node, "team", "ann", &json!({}));
    let mut streamed = as_user(to_room("ann", "team", "streamed"));
    streamed["open"] = true.into();
    for (request, expected) in [
        (streamed, "not_allowed"),
        (as_user(to_room("ann", "team", "whole")), "unreachable"),
        (to_room("ann", "team", "backend"), "accepted"),
    ] {
        assert_eq!(outcome(&send(node, &request).1), expected, "{request}");
    }
}

#[test]
fn a_slow_ordered_batch_returns_its_rest_unsent() {
    let moderator = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/access", moderator.local_addr().unwrap());
    let reserved = Cluster::reserve(1);
    let secret = reserved.directory.join("secret").display().to_string();
    std::fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file is writable");
    let reserved = reserved
        .with(&["--access-url", &url, "--access-timeout", "1200ms"])
        .with(&["--webhook-secret-file", &secret]);
    let (cluster, _keys) = start(reserved, "[[room]]\nname = 'team'\ncheck = 'backend'\n");
    let node = &cluster.nodes[0];
    add(node, "team", "ann", &json!({}));
    let list = [
        as_user(to_room("ann", "team", "slow")),
        to_room("shop", "team", "held"),
        to_room("shop", "other", "late"),
    ];
    let expected = ["unreachable", "unreachable", "rate_limited"];
    assert_eq!(send_ordered(node, &list), expected);
    assert_eq!(send_ordered(node, &list[1..]), ["accepted"; 2]);
}

#[test]
fn a_rule_that_depends_on_a_claim_can_forbid_but_not_allow() {
    let rules = r#"
        [[room]]
        name = "{claim:tenant}:news"
        send = "nobody"
        [[room]]
        name = "{claim:tenant}:vault"
        join = "nobody"
        [[room]]
        name = "{claim:tenant}:open"
        send = "anyone"
        [[room]]
        name = "{claim:tenant}:{user}"
        send = "nobody"
        [[user]]
        name = "{claim:tenant}-boss"
        send = "nobody"
        [[user]]
        name = "*"
        send = "anyone"
    "#;
    let (cluster, _keys) = start(Cluster::reserve(1), rules);
    let node = &cluster.nodes[0];
    for room in [
        "acme:news",
        "$acme:news",
        "acme:vault",
        "acme:ann",
        "acme:bob",
    ] {
        add(node, room, "ann", &json!({}));
    }
    for (request, expected) in [
        (to_room("ann", "acme:news", "m"), "not_allowed"),
        (to_room("ann", "$acme:news", "m"), "not_allowed"),
        (to_room("ann", "acme:open", "m"), "not_allowed"),
        (to_room("ann", "acme:ann", "m"), "not_allowed"),
        (to_room("ann", "acme:bob", "m"), "accepted"),
        (to_user("ann", "acme-boss", "m"), "not_allowed"),
        (to_user("ann", "bob", "m"), "accepted"),
    ] {
        let request = as_user(request);
        assert_eq!(outcome(&send(node, &request).1), expected, "{request}");
    }
    assert_forbidden(node, "/v1/rooms/acme:vault/messages?as_user=ann");
    assert_forbidden(node, "/v1/rooms/acme:vault/members?as_user=ann");
    let list = node.call_admin("GET", "/v1/users/ann/rooms?as_user=ann", "");
    assert!(list.to_string().contains("acme:bob"), "{list}");
}
