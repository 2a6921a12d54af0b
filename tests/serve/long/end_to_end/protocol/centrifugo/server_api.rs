//! Centrifugo's server API on the admin port, tested with unmodified backend libraries.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};

use ringpost_testkit::issuer;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Client, Cluster, Node, Response, Signal, http};
use serde_json::{Value, json};

use crate::docs::markdown::root;
use crate::docs::sandbox::Sandbox;
use crate::docs::snippets::{accepting_tokens, signed};
use crate::messaging::tokens::logins::{respond_by_cookie, start_with_logins};

const KEY: &str = "first-key-0123456789abcdef";

fn post(node: &Node, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
    http::call(node.admin, ("POST", path), headers, body.as_bytes()).expect("a response")
}

/// Calls a server API method without an API key, and returns the response body.
#[track_caller]
fn call(node: &Node, method: &str, params: &Value) -> Value {
    let response = post(node, &format!("/api/{method}"), &[], &params.to_string());
    assert_eq!(response.status, 200, "{response:?}");
    response.json()
}

/// Opens a native-protocol session that is never redirected from this node.
fn session_at(node: &Node, query: &str) -> Client {
    let url = format!("ws://{}/ws?{query}&redirect=never", node.listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.expect("welcome");
    client
}

#[test]
fn the_python_backend_library_and_client_sdk_work_together() {
    if !Sandbox::can_run("python server_api.py") {
        return;
    }
    let cluster = accepting_tokens(Cluster::reserve(3)).with_rules(r#"namespaces = ["chat"]"#);
    let mut sandbox = Sandbox::new(cluster.started());
    let urls = |url: fn(&Node) -> String| sandbox.cluster.nodes.iter().map(url).collect::<Vec<_>>();
    let setup = json!({
        "backends": urls(|node| format!("http://{}/api", node.admin)),
        "clients": urls(|node| format!("ws://{}/connection/websocket", node.listen)),
        "tokens": {"ann": signed(json!({"sub": "ann"})), "bob": signed(json!({"sub": "bob"}))},
        "key": KEY,
        "timeout": 3 * TIMEOUT.as_secs(),
    });
    sandbox.write("setup.json", &setup.to_string());
    let script = fs::read_to_string(
        root().join("tests/serve/long/end_to_end/protocol/centrifugo/server_api.py"),
    );
    sandbox.write("server_api.py", &script.expect("the script exists"));
    let mut running = sandbox.start("python server_api.py");
    wait_until(12 * TIMEOUT, "the script has exited", || {
        running.status().is_some()
    });
    assert!(
        running.output().lines().any(|line| line == "done"),
        "{}",
        running.output()
    );
}

#[test]
fn the_server_api_requires_a_key_and_honors_the_error_mode() {
    let mut cluster = Cluster::reserve(1);
    let file = cluster.directory.join("keys");
    fs::write(&file, KEY).expect("the directory is writable");
    cluster = cluster.with(&["--api-keys-file", file.to_str().expect("UTF-8")]);
    cluster.start_in_order(&[0]);
    let node = &cluster.nodes[0];
    wait_until(TIMEOUT, "the node is ready", || {
        node.get_admin("/readyz").status == 200
    });
    let key = ("X-API-Key", KEY);
    let scheme = format!("apikey {KEY}");
    let in_query = format!("/api/info?api_key={KEY}");
    let transport = ("X-Centrifugo-Error-Mode", "transport");
    for (path, headers, body, status) in [
        ("/api/info", &[][..], "{}", 401),
        ("/api/info", &[("X-API-Key", "wrong")], "{}", 401),
        (
            "/api/info",
            &[key, ("Content-Type", "text/plain")],
            "{}",
            200,
        ),
        ("/api/info", &[("Authorization", &scheme)], "{}", 200),
        (&in_query, &[], "{}", 200),
        ("/v1/compact", &[key], "", 401),
        (
            "/api/info",
            &[key, ("Origin", "https://evil.example")],
            "{}",
            403,
        ),
        ("/api/info", &[key], "{", 400),
        ("/api/block_user", &[key], "{}", 404),
        ("/api/publish", &[key], "{}", 200),
        (
            "/api/history",
            &[key, transport],
            r#"{"channel":"a","since":{"epoch":"x"}}"#,
            416,
        ),
    ] {
        let response = post(node, path, headers, body);
        assert_eq!(response.status, status, "{path} {headers:?}: {response:?}");
    }
    let rejected = post(node, "/api/publish", &[key, transport], "{}");
    let error = r#"{"code":107,"message":"bad request"}"#;
    assert_eq!((rejected.status, &*rejected.text()), (400, error));
    let legacy_body = "{\"id\":1,\"method\":\"publish\"}\n{\"method\":\"channels\",\"params\":{}}";
    let expected = format!("{{\"id\":1,\"error\":{error}}}\n{{\"result\":{{\"channels\":{{}}}}}}");
    assert_eq!(post(node, "/api", &[key], legacy_body).text(), expected);
}

#[test]
fn a_server_side_subscription_survives_a_token_refresh_but_still_expires() {
    let cluster = accepting_tokens(Cluster::reserve(1))
        .with(&["--max-rooms-per-session", "2"])
        .started();
    let node = &cluster.nodes[0];
    let mut bob = session_at(node, &format!("token={}", signed(json!({"sub": "bob"}))));
    let subscribe = |channel: &str, expire_at: i64| {
        let params = json!({"user": "bob", "channel": channel, "expire_at": expire_at, "data": 7});
        call(node, "subscribe", &params)
    };
    for (room, expire_at) in [("lasting", 0), ("brief", issuer::now() + 4)] {
        assert_eq!(subscribe(room, expire_at), json!({"result": {}}));
        let event = bob.expect("subscribed");
        assert_eq!((&event["room"], &event["data"]), (&json!(room), &json!(7)));
    }
    assert_eq!(subscribe("third", 0)["error"]["code"], 106);
    let token = signed(json!({"sub": "bob", "rooms": {"other": "r"}}));
    bob.send_json(&json!({"type": "auth", "id": "a", "token": token}));
    assert_eq!(bob.expect("receipt")["status"], "accepted");
    assert_eq!(bob.expect("left")["room"], "brief");
    assert_eq!(
        bob.expect("error")["message"],
        "the subscription has expired"
    );

    call(node, "publish", &json!({"channel": "lasting", "data": 1}));
    assert_eq!(bob.expect("message")["from"], "$backend");
    call(
        node,
        "unsubscribe",
        &json!({"user": "bob", "channel": "lasting"}),
    );
    call(node, "publish", &json!({"channel": "lasting", "data": 2}));
    assert_eq!(bob.expect("left")["user"], "bob");
    assert_eq!(bob.expect("error")["code"], "not_allowed");
    bob.assert_quiet_and_alive();
    call(node, "disconnect", &json!({"user": "bob"}));
    assert_eq!(bob.read_to_close(TIMEOUT).1, Some(4510));
}

#[test]
fn an_empty_user_selects_only_anonymous_clients() {
    let cluster = accepting_tokens(Cluster::reserve(1))
        .with(&["--anonymous"])
        .started();
    let node = &cluster.nodes[0];
    let mut bob = session_at(node, &format!("token={}", signed(json!({"sub": "bob"}))));
    let mut anonymous = session_at(node, "");
    call(node, "subscribe", &json!({"user": "", "channel": "news"}));
    call(node, "publish", &json!({"channel": "news", "data": 1}));
    anonymous.expect("subscribed");
    anonymous.expect("message");
    call(node, "disconnect", &json!({"disconnect": {"code": 4000}}));
    assert_eq!(anonymous.read_to_close(TIMEOUT).1, Some(4000));
    bob.assert_quiet_and_alive();
}

#[test]
fn a_node_declared_down_applies_only_the_unsubscribes_it_missed() {
    let mut cluster = Cluster::of(3, &[]);
    let mut bob = session_at(&cluster.nodes[2], "user=bob");
    let command = |node: &Node, method, room| {
        let response = call(node, method, &json!({"user": "bob", "channel": room}));
        assert_eq!(response, json!({"result": {}}));
    };
    for (method, room) in [
        ("unsubscribe", "again"),
        ("subscribe", "again"),
        ("subscribe", "secret"),
    ] {
        command(&cluster.nodes[0], method, room);
    }
    cluster.nodes[2].signal(Signal::Stop);
    cluster.wait_down("n3", 3 * TIMEOUT);
    command(&cluster.nodes[0], "unsubscribe", "secret");
    cluster.nodes[2].signal(Signal::Continue);
    // Missed commands are replayed in order, so an error for the other room would come first.
    let removed = bob.find(3 * TIMEOUT, |message| message["code"] == "not_allowed");
    assert_eq!(removed.expect("an error")["room"], "secret");
}

#[test]
fn an_unsubscribe_cancels_a_join_that_is_awaiting_authorization() {
    let barrier = Arc::new(Barrier::new(2));
    let is_first = AtomicBool::new(true);
    let backend_barrier = Arc::clone(&barrier);
    let (cluster, _) = start_with_logins(1, &["--access-timeout", "30s"], move |_| {
        let allow = is_first.swap(false, Ordering::Relaxed);
        if allow {
            // The test sends its unsubscribe between these two waits.
            backend_barrier.wait();
            backend_barrier.wait();
        }
        json!({"allow": allow, "for_ms": 600_000}).to_string()
    });
    let node = &cluster.nodes[0];
    let mut bob = session_at(node, &format!("token={}", signed(json!({"sub": "bob"}))));
    bob.send_json(&json!({"type": "join", "id": "j", "room": "asked"}));
    barrier.wait();
    call(
        node,
        "unsubscribe",
        &json!({"user": "bob", "channel": "asked"}),
    );
    barrier.wait();
    assert_eq!(bob.reply_to("j", TIMEOUT)["error"]["code"], "not_allowed");
}

#[test]
fn an_unsubscribe_ends_a_members_only_presence_subscription() {
    let (cluster, _) = start_with_logins(1, &[], respond_by_cookie);
    let node = &cluster.nodes[0];
    let mut bob = session_at(node, &format!("token={}", signed(json!({"sub": "bob"}))));
    for request in [
        json!({"type": "join", "id": "a", "room": "club"}),
        json!({"type": "presence", "id": "a", "room": "club", "subscribe": true}),
    ] {
        bob.send_json(&request);
        assert!(bob.reply_to("a", TIMEOUT)["error"].is_null());
    }
    call(
        node,
        "unsubscribe",
        &json!({"user": "bob", "channel": "club"}),
    );
    // One error for the room, and one for its presence subscription.
    for _ in 0..2 {
        assert!(
            bob.find(TIMEOUT, |message| message["code"] == "not_allowed")
                .is_some()
        );
    }
}

#[test]
fn a_chat_with_personal_channels_gets_each_broadcast_once_and_recovers() {
    if !Sandbox::can_run("node personal.mjs") {
        return;
    }
    let cluster = accepting_tokens(Cluster::reserve(2)).with_rules(r#"namespaces = ["personal"]"#);
    let mut sandbox = Sandbox::new(cluster.started());
    sandbox.write("personal.mjs", include_str!("personal.mjs"));
    let tokens = |user: &str| {
        let channel_claims = json!({"sub": user, "channel": format!("personal:{user}")});
        json!({"connection": signed(json!({"sub": user})), "channel": signed(channel_claims)})
    };
    let nodes = &sandbox.cluster.nodes;
    let setup = json!({
        "backends": nodes.iter().map(|node| format!("http://{}/api", node.admin)).collect::<Vec<_>>(),
        "clients": nodes.iter().map(|node| format!("ws://{}/connection/websocket", node.listen)).collect::<Vec<_>>(),
        "tokens": {"1": tokens("1"), "2": tokens("2")},
    });
    sandbox.write("setup.json", &setup.to_string());
    let mut running = sandbox.start("node personal.mjs");
    wait_until(6 * TIMEOUT, "the script has exited", || {
        running.status().is_some()
    });
    assert_eq!(running.output(), "done\n");
}
