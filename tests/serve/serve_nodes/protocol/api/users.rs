//! Looking up a user's sessions and inbox via the HTTP API.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ringpost_testkit::{Cluster, Signal, TIMEOUT, wait_until};
use serde_json::{Value, json};

use super::{call, look_up, message, send, session_at};

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let since = since.expect("a time after 1970");
    u64::try_from(since.as_millis()).expect("fewer than 2^64 ms")
}

/// Returns the node and ID of each session.
fn session_ids(user: &Value) -> Vec<(String, String)> {
    let sessions = user["sessions"].as_array().expect("a list");
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let node_and_id = |session: &Value| (text(&session["node"]), text(&session["session"]));
    sessions.iter().map(node_and_id).collect()
}

/// Returns the successors of the owner, n2, after asserting that they are the other two nodes.
fn checked_successors(user: &Value) -> Value {
    let successors = user["successors"].as_array().expect("a list").clone();
    let mut sorted: Vec<_> = successors.iter().filter_map(Value::as_str).collect();
    sorted.sort_unstable();
    assert_eq!(sorted, ["n1", "n3"], "{user}");
    json!(successors)
}

#[test]
fn an_inbox_reports_its_position_and_unread_messages() {
    let cluster = Cluster::of(2, &[]);
    let bob = cluster.user_of(1, "bob");
    assert_eq!(look_up(&cluster.nodes[0], &bob).get("inbox"), None);
    for number in 0..3 {
        let body = message("shop", &bob, &format!("m{number}"), &json!(number));
        assert_eq!(send(&cluster.nodes[0], &body).0, 200);
    }
    for node in &cluster.nodes {
        let inbox = &look_up(node, &bob)["inbox"];
        assert_eq!(
            (&inbox["offset"], &inbox["acked"], &inbox["waiting"]),
            (&json!(3), &json!(0), &json!(3))
        );
    }
    let (mut client, _) = session_at(&cluster, 1, &bob);
    let last = (0..3)
        .map(|_| client.expect("message"))
        .last()
        .expect("a last message");
    let ack = json!({"type": "ack", "stream": "inbox", "epoch": last["epoch"], "offset": 3});
    client.send_json(&ack);
    wait_until(TIMEOUT, "all messages are acknowledged", || {
        let inbox = &look_up(&cluster.nodes[0], &bob)["inbox"];
        (&inbox["epoch"], &inbox["acked"], &inbox["waiting"])
            == (&last["epoch"], &json!(3), &json!(0))
    });
}

#[test]
fn every_node_lists_all_sessions_of_a_user() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let owner = json!({"owner": cluster.nodes[1].id, "successors": checked_successors(&look_up(&cluster.nodes[0], &bob))});
    let offline = json!({
        "user": bob, "online": false, "sessions": [], "owner": owner["owner"],
        "successors": owner["successors"],
    });
    let before = now_ms();
    let brief = format!("/v1/users/{bob}?details=false");
    for node in &cluster.nodes {
        assert_eq!(node.get_admin(&brief).json(), offline);
    }
    let opened = [0, 1, 1, 2].map(|index| session_at(&cluster, index, &bob));
    let mut expected: Vec<_> = opened
        .iter()
        .map(|(_, welcome)| {
            let text = |name: &str| welcome[name].as_str().expect("a string").to_owned();
            (text("node"), text("session"))
        })
        .collect();
    expected.sort();
    for node in &cluster.nodes {
        let user = look_up(node, &bob);
        assert_eq!(
            (&user["user"], &user["online"]),
            (&json!(bob), &json!(true))
        );
        assert_eq!(session_ids(&user), expected, "{user}");
        for session in user["sessions"].as_array().expect("a list") {
            let since = session["since"].as_u64().expect("a number");
            assert!((before..=now_ms()).contains(&since), "{session}");
        }
    }
    for (client, _) in opened {
        client.close();
    }
    for node in &cluster.nodes {
        wait_until(TIMEOUT, "bob is offline", || {
            node.get_admin(&brief).json() == offline
        });
    }
}

#[test]
fn only_the_sessions_of_a_dead_node_disappear() {
    let mut cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let (_guest, welcome) = session_at(&cluster, 0, &bob);
    let _home = session_at(&cluster, 1, &bob);
    let since = look_up(&cluster.nodes[0], &bob)["sessions"][0]["since"].clone();
    // The owner dies along with one session. n1 registers the other session with the new owner.
    cluster.nodes[1].signal(Signal::Kill);
    let only = vec![(
        "n1".to_owned(),
        welcome["session"].as_str().expect("a string").to_owned(),
    )];
    for node in [0, 2] {
        let node = &cluster.nodes[node];
        wait_until(TIMEOUT, "only the guest's session is left", || {
            let user = look_up(node, &bob);
            session_ids(&user) == only && user["sessions"][0]["since"] == since
        });
    }
}

#[test]
fn a_user_id_in_a_path_is_percent_encoded() {
    let cluster = Cluster::of(2, &[]);
    let _session = session_at(&cluster, 0, "a%2Fb%20%F0%9F%A6%80");
    let user = look_up(&cluster.nodes[1], "a%2Fb%20%F0%9F%A6%80");
    assert_eq!(
        (&user["user"], &user["online"]),
        (&json!("a/b 🦀"), &json!(true))
    );
    for name in ["a+b", "sessions", "%"] {
        assert_eq!(look_up(&cluster.nodes[1], name)["user"], name);
    }
    let added = call(
        &cluster.nodes[1],
        "PUT",
        "/v1/rooms/a%2Fb/members/members",
        "",
    );
    assert_eq!(
        added.json(),
        json!({"room": "a/b", "user": "members", "member": true})
    );
}

#[test]
fn a_lookup_returns_503_if_the_owner_is_unresponsive() {
    // The long suspicion timeout keeps the paused node in the cluster.
    let flags = ["--request-timeout", "500ms", "--suspicion-timeout", "20s"];
    let mut cluster = Cluster::of(2, &flags);
    let bob = cluster.user_of(1, "bob");
    cluster.nodes[1].signal(Signal::Stop);
    let response = call(&cluster.nodes[0], "GET", &format!("/v1/users/{bob}"), "");
    cluster.nodes[1].signal(Signal::Continue);
    assert_eq!(response.status, 503, "{response:?}");
    let error = &response.json()["error"];
    assert_eq!(
        (&error["code"], &error["retry"]),
        (&json!("unreachable"), &json!(true))
    );
    wait_until(Duration::from_secs(10), "the owner responds again", || {
        call(&cluster.nodes[0], "GET", &format!("/v1/users/{bob}"), "").status == 200
    });
}

#[test]
fn stored_messages_are_paginated() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    let bob = cluster.user_of(1, "bob");
    for number in 1..=5 {
        let message = format!(
            r#"{{"from":"shop","to":{{"user":"{bob}"}},"id":"m{number}","body":[ {number} ]}}"#
        );
        assert_eq!(call(node, "POST", "/v1/send", &message).status, 200);
    }
    let read = |query: &str| {
        call(
            node,
            "GET",
            &format!("/v1/users/{bob}/messages?{query}"),
            "",
        )
    };
    let outline = |page: &Value| {
        let messages = page["messages"].as_array().expect("a list");
        let ids: Vec<_> = messages.iter().map(|message| &message["id"]).collect();
        json!([ids, page["more"], page["recovered"]])
    };
    let response = read("limit=2");
    assert!(response.text().contains(r#""body":[ 4 ]"#), "{response:?}");
    let latest = response.json();
    assert_eq!(outline(&latest), json!([["m4", "m5"], true, null]));
    let fourth = &latest["messages"][0];
    assert_eq!(fourth["from"], "shop");
    let epoch = fourth["epoch"].as_str().expect("an epoch");
    let fourth = format!("{epoch}:{}", fourth["offset"]);
    let older = read(&format!("before={fourth}")).json();
    assert_eq!(outline(&older), json!([["m1", "m2", "m3"], false, null]));
    let newer = read(&format!("since={fourth}")).json();
    assert_eq!(outline(&newer), json!([["m5"], false, true]));
    assert_eq!(newer["offset"], latest["offset"]);
    for invalid in ["since=:0", "limit=1001", "since=0:0&before=0:0"] {
        assert_eq!(read(invalid).status, 400, "{invalid}");
    }
}
