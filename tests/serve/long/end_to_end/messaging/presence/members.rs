//! Presence of a room's members, for clients whose tokens grant no permissions.

use ringpost_testkit::client::outcome;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::{Client, Cluster, TIMEOUT, wait_until};
use serde_json::{Value, json};

struct Chat {
    cluster: Cluster,
    issuer: Issuer,
    _keys: KeyFile,
}

impl Chat {
    fn new(rooms: &Value) -> Self {
        Self::on(2, rooms)
    }

    fn on(nodes: usize, rooms: &Value) -> Self {
        let issuer = Issuer::new("k");
        let keys = KeyFile::of(&[&issuer]);
        let cluster = Cluster::reserve(nodes).with(&["--jwt-keys", keys.name()]);
        let cluster = cluster.with_rules("room = []").started();
        for (room, users) in rooms.as_object().expect("rooms by name") {
            for user in users.as_array().expect("a list of users") {
                let user = user.as_str().expect("a user ID");
                let target = format!("/v1/rooms/{room}/members/{user}");
                cluster.nodes[0].call_admin("PUT", &target, "{}");
            }
        }
        Self {
            cluster,
            issuer,
            _keys: keys,
        }
    }

    fn token(&self, user: &str, users: &Value) -> String {
        self.issuer
            .sign(&json!({"sub": user, "exp": now() + 600, "users": users}))
    }

    fn connect(&self, user: &str) -> Client {
        let url = self.cluster.nodes[0].url(user);
        let token = self.token(user, &json!({}));
        Client::welcomed(&format!("{url}&redirect=never&token={token}")).0
    }

    fn renew(&self, client: &mut Client, user: &str, users: &Value) {
        let reply =
            client.request(&json!({"type": "auth", "id": "a", "token": self.token(user, users)}));
        assert!(reply["code"].is_null(), "{reply}");
    }

    fn remove(&self, room: &str, user: &str) {
        self.cluster.nodes[0].call_admin("DELETE", &format!("/v1/rooms/{room}/members/{user}"), "");
    }

    fn update(&self, room: &str, changes: &Value) {
        let target = format!("/v1/rooms/{room}/members");
        self.cluster.nodes[0].call_admin("PATCH", &target, &changes.to_string());
    }

    fn reload(&self, rules: &str) {
        let reloads = || self.cluster.nodes[0].metric("ringpost_key_reloads_total");
        let before = reloads();
        self.cluster.write_rules(rules);
        wait_until(TIMEOUT, "the rules are reloaded", || reloads() > before);
    }
}

fn members(client: &mut Client, room: &str, subscribe: bool) -> Value {
    client.request(&json!({"type": "presence", "id": "p", "room": room, "members": true, "subscribe": subscribe}))
}

/// Waits until `count` presence subscriptions are revoked, and returns their users in sorted order.
#[track_caller]
fn revoked(client: &mut Client, count: usize) -> Vec<String> {
    let mut users = Vec::new();
    for _ in 0..count {
        let error = client
            .find(TIMEOUT, |event| event["type"] == "error")
            .expect("a subscription ends");
        assert_eq!(error["code"], "not_allowed", "{error}");
        let user = error["presence"]["user"].as_str().expect("a user ID");
        users.push(user.to_owned());
    }
    users.sort();
    users
}

/// Asserts that the next presence event, ignoring those about `ann`, reports `user` as online.
#[track_caller]
fn expect_online(client: &mut Client, user: &str) {
    let is_relevant = |event: &Value| {
        event["type"] == "error" || event["type"] == "presence_change" && event["user"] != "ann"
    };
    let event = client
        .find(TIMEOUT, is_relevant)
        .expect("a presence change arrives");
    assert_eq!(
        (&event["user"], &event["online"]),
        (&json!(user), &json!(true)),
        "{event}"
    );
}

#[test]
fn membership_grants_presence_access_across_token_and_rule_changes() {
    let large: Vec<_> = (0..100)
        .map(|n| format!("u{n}"))
        .chain(["ann".into()])
        .collect();
    let chat = Chat::new(&json!({"team": ["ann", "bob", "cy"], "other": ["bob"], "large": large}));
    let mut ann = chat.connect("ann");
    assert_eq!(outcome(&members(&mut ann, "other", true)), "not_allowed");
    assert_eq!(outcome(&members(&mut ann, "large", true)), "too_large");
    chat.remove("large", "u0");
    assert_eq!(
        members(&mut ann, "large", false)["online"]
            .as_object()
            .unwrap()
            .len(),
        100
    );
    assert_eq!(
        members(&mut ann, "team", true)["online"],
        json!({"ann": true, "bob": false, "cy": false})
    );

    chat.renew(&mut ann, "ann", &json!({"nobody": "r"}));
    chat.reload("[[user]]\nname = \"cy\"\npresence = \"nobody\"");
    assert_eq!(revoked(&mut ann, 1), ["cy"]);
    let _online = ["cy", "bob"].map(|user| chat.connect(user));
    expect_online(&mut ann, "bob");
    assert_eq!(
        members(&mut ann, "team", true)["online"],
        json!({"ann": true, "bob": true})
    );

    chat.reload("[[room]]\nname = \"team\"\njoin = \"token\"\npresence = \"nobody\"");
    assert_eq!(revoked(&mut ann, 2), ["ann", "bob"]);
    assert_eq!(outcome(&members(&mut ann, "team", true)), "not_allowed");
}

#[test]
fn subscription_lasts_while_any_of_its_grants_remains() {
    let chat = Chat::new(&json!({
        "a": ["ann", "both", "leaves", "named", "only"], "b": ["ann", "both"], "c": ["ann", "dropped", "both"],
    }));
    let mut ann = chat.connect("ann");
    for room in ["a", "b", "c"] {
        assert!(members(&mut ann, room, true)["online"].is_object());
    }
    chat.renew(&mut ann, "ann", &json!({"named": "r"}));
    let by_name = json!({"type": "presence", "id": "n", "users": ["named"], "subscribe": true});
    assert_eq!(ann.request(&by_name)["online"], json!({"named": false}));
    members(&mut ann, "c", false);
    chat.remove("a", "leaves");
    assert_eq!(revoked(&mut ann, 1), ["leaves"]);
    chat.remove("a", "ann");
    assert_eq!(revoked(&mut ann, 1), ["only"]);

    let _unwatched = ["dropped", "leaves", "only"].map(|user| chat.connect(user));
    let _watched = ["both", "named"].map(|user| {
        let client = chat.connect(user);
        expect_online(&mut ann, user);
        client
    });
    chat.remove("b", "ann");
    assert_eq!(revoked(&mut ann, 2), ["ann", "both"]);
}

#[test]
fn a_removal_ends_the_subscription_after_the_room_has_grown_large() {
    let chat = Chat::new(&json!({"team": ["ann", "bob", "cy"]}));
    let mut ann = chat.connect("ann");
    assert!(members(&mut ann, "team", true)["online"].is_object());
    let added: Vec<_> = (0..100).map(|number| format!("u{number}")).collect();
    chat.update("team", &json!({"add": added}));
    chat.remove("team", "bob");
    assert_eq!(revoked(&mut ann, 1), ["bob"]);
    let _online = ["bob", "cy"].map(|user| chat.connect(user));
    expect_online(&mut ann, "cy");
}

#[test]
fn a_removal_ends_the_subscription_even_if_the_session_misses_its_event() {
    let chat = Chat::on(1, &json!({"team": ["ann", "bob", "cy"]}));
    let mut ann = chat.connect("ann");
    assert!(members(&mut ann, "team", true)["online"].is_object());
    // A single node commits these changes at once, and they are too large for a delivery.
    let added: Vec<_> = (0..990).map(|number| format!("{number:0250}")).collect();
    chat.update("team", &json!({"add": added, "remove": ["bob"]}));
    let error = ann.find(TIMEOUT, |event| event["type"] == "error");
    assert_eq!(error.expect("events are missed")["code"], "unknown");
    assert_eq!(revoked(&mut ann, 1), ["bob"]);
    let _online = ["bob", "cy"].map(|user| chat.connect(user));
    expect_online(&mut ann, "cy");
}
