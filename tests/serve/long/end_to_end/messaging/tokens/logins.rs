//! Clients without a token: login callbacks and anonymous access.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, RwLock};
use std::thread;

use ringpost::client::{self, Options};
use ringpost_testkit::client::{Client, Handshake, outcome};
use ringpost_testkit::issuer::now;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::access::{Callbacks, assert_rejected, backend, join, send_request};
use super::{url, with_header};
use crate::docs::snippets::{accepting_tokens, signed};

const ORIGIN: &str = "https://app.example";
const RULES: &str = r#"
namespaces = ["news"]

[[room]]
name = "*news*"
join = "public"
send = "members"

[[room]]
name = "blind"
join = "anyone"
history = "nobody"
presence = "nobody"

[[room]]
name = "watched-*"
join = "anyone"
presence = "backend"

[[room]]
name = "asked"
join = "backend"

[[room]]
name = "club"
join = "anyone"
presence = "members"

[[user]]
name = "*"
send = "anyone"
"#;

/// Responds to a callback based on its cookie: `user=NAME` logs in for ten minutes, `brief=NAME`
/// for two seconds, and `visitor` without claims. `broken` produces a malformed response.
pub fn respond_by_cookie(callback: &Value) -> String {
    let cookie = callback["headers"]["cookie"].as_str().unwrap_or_default();
    let (kind, user) = cookie.split_once('=').unwrap_or((cookie, ""));
    let claims = |seconds| json!({"sub": user, "exp": now() + seconds, "rooms": {"mine": "r"}});
    match kind {
        "user" => json!({"allow": true, "claims": claims(600), "data": callback}),
        "brief" => json!({"allow": true, "claims": claims(2)}),
        "visitor" => json!({"allow": true}),
        "broken" => json!("an error page"),
        _ => json!({"allow": callback["action"] != "connect"}),
    }
    .to_string()
}

/// Starts nodes that accept tokens and forward cookies to a mock backend, which responds with
/// `respond`.
pub fn start_with_logins(
    nodes: usize,
    args: &[&str],
    respond: impl Fn(&Value) -> String + Send + Sync + 'static,
) -> (Cluster, Callbacks) {
    let (address, received) = backend(respond);
    let cluster = accepting_tokens(Cluster::reserve(nodes)).with_rules(RULES);
    let secret = cluster.directory.join("secret");
    std::fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file is writable");
    let cluster = cluster
        .with(&["--webhook-secret-file", secret.to_str().expect("UTF-8")])
        .with(&["--access-url", &format!("http://{address}/access")])
        .with(&["--login-headers", "Cookie", "--allowed-origins", ORIGIN]);
    (cluster.with(args).started(), received)
}

fn with_cookie(cluster: &Cluster, cookie: &str) -> Handshake {
    Handshake::to(&url(&cluster.nodes[0], "redirect=http")).header("Cookie", cookie)
}

fn status(handshake: &Handshake) -> u16 {
    handshake
        .connect()
        .map_or_else(|rejected| rejected.status, |_| 101)
}

fn welcomed(handshake: &Handshake) -> (Client, Value) {
    let mut client = handshake.connect().expect("the client is accepted");
    let welcome = client.expect("welcome");
    (client, welcome)
}

#[test]
fn login_callback_forwards_only_listed_headers_from_allowed_origins() {
    let (cluster, received) = start_with_logins(1, &[], respond_by_cookie);
    let node = &cluster.nodes[0];
    let alice = || with_cookie(&cluster, "user=alice");
    assert_eq!(
        status(&alice().header("Origin", "https://evil.example")),
        403
    );
    assert_eq!(status(&alice().header("Sec-Fetch-Site", "cross-site")), 403);
    assert_eq!(
        status(&alice().header("Authorization", "Bearer wrong")),
        401
    );
    assert!(received.lock().unwrap().is_empty());

    let (mut client, welcome) = welcomed(&alice().header("Origin", ORIGIN).header("X-Other", "1"));
    assert_eq!(welcome["user"], "alice");
    assert_eq!(
        *received.lock().unwrap(),
        [json!({"action": "connect", "headers": {"cookie": "user=alice"}})]
    );
    assert_eq!(outcome(&join(&mut client, "mine")), "joined");
    for (cookie, expected) in [
        ("secret-guess", 401),
        ("visitor", 401),
        ("user=~anon-x", 401),
        ("broken", 503),
    ] {
        assert_eq!(status(&with_cookie(&cluster, cookie)), expected, "{cookie}");
    }
    let headers = [("Cookie", "user=alice"), ("Origin", ORIGIN)];
    let located = http::get_with(node.listen, "/locate", &headers).unwrap();
    assert_eq!(
        located.header("access-control-allow-credentials"),
        Some("true")
    );
    assert!(!node.log_text().contains("secret-guess"));

    // The ticket replaces the cookie, and records that the session has no token to renew.
    let located = http::get_with(node.listen, "/locate", &[("Cookie", "brief=bob")]).unwrap();
    let (mut bob, _) = Client::welcomed(located.json()["url"].as_str().unwrap());
    assert_eq!(bob.read_to_close(TIMEOUT), (vec![], Some(4401)));
}

#[test]
fn pending_logins_are_capped_and_do_not_block_authenticated_users() {
    let gate = Arc::new(RwLock::new(()));
    let waiting = Arc::new(AtomicUsize::new(0));
    let closed = gate.write().unwrap();
    let shared = (Arc::clone(&gate), Arc::clone(&waiting));
    let args = [
        "--trusted-proxies",
        "127.0.0.1/32",
        "--exempt-networks",
        "10.0.0.0/8",
        "--access-timeout",
        "30s",
    ];
    let (cluster, _) = start_with_logins(1, &args, move |callback| {
        if callback["headers"]["cookie"] == "slow" {
            shared.1.fetch_add(1, Ordering::Relaxed);
            drop(shared.0.read());
        }
        respond_by_cookie(callback)
    });
    let from = |address, cookie| with_cookie(&cluster, cookie).header("X-Forwarded-For", address);
    thread::scope(|scope| {
        for _ in 0..80 {
            let anonymous = from("192.0.2.1", "slow");
            scope.spawn(move || assert_eq!(status(&anonymous), 401));
        }
        wait_until(TIMEOUT, "the logins reach the backend", || {
            waiting.load(Ordering::Relaxed) >= 8
        });
        let token = signed(json!({"sub": "alice"}));
        let (mut alice, _) = welcomed(&with_header(&url(&cluster.nodes[0], ""), &token));
        assert_eq!(outcome(&join(&mut alice, "asked")), "joined");
        let peak = waiting.load(Ordering::Relaxed);
        drop(closed);
        assert_eq!(peak, 8);
    });
}

#[test]
fn aborted_login_keeps_its_callback_slot() {
    let gate = Arc::new(RwLock::new(()));
    let waiting = Arc::new(AtomicUsize::new(0));
    let closed = gate.write().unwrap();
    let shared = (Arc::clone(&gate), Arc::clone(&waiting));
    let args = ["--exempt-networks", "10.0.0.0/8", "--access-timeout", "30s"];
    let (cluster, _) = start_with_logins(1, &args, move |callback| {
        if callback["action"] == "connect" {
            shared.1.fetch_add(1, Ordering::Relaxed);
            drop(shared.0.read());
        }
        respond_by_cookie(callback)
    });
    let node = &cluster.nodes[0];
    let log_in = |()| {
        let mut stream = TcpStream::connect(node.listen).unwrap();
        let request = b"GET /locate HTTP/1.1\r\nHost: node\r\nCookie: slow\r\n\r\n";
        stream.write_all(request).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    let first = [(); 8].map(log_in);
    wait_until(TIMEOUT, "the logins reach the backend", || {
        waiting.load(Ordering::Relaxed) == 8
    });
    for mut stream in first {
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    let _second = [(); 8].map(log_in);
    // If these logins were admitted, they would reach the backend before the next client's
    // callback.
    let token = signed(json!({"sub": "alice"}));
    let (mut alice, _) = welcomed(&with_header(&url(node, ""), &token));
    assert_eq!(outcome(&join(&mut alice, "asked")), "joined");
    assert_eq!(waiting.load(Ordering::Relaxed), 8);
    drop(closed);
    wait_until(TIMEOUT, "the slots are released", || {
        waiting.load(Ordering::Relaxed) == 16
    });
}

/// Connects using the Centrifugo protocol, with `connect` as the command's fields. Returns the
/// client and the connect result.
fn connect_centrifugo(cluster: &Cluster, cookie: &str, connect: &Value) -> (Client, Value) {
    let at = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let handshake = Handshake::to(&at).header("Cookie", cookie);
    let mut client = handshake.connect().expect("a WebSocket");
    client.send_json(&json!({"id": 1, "connect": connect}));
    let result = wait_for_reply(&mut client, 1)["connect"].take();
    (client, result)
}

/// Waits for the reply to a Centrifugo command. Discards everything that arrives before it or in
/// the same frame.
fn wait_for_reply(client: &mut Client, id: u32) -> Value {
    loop {
        let text = client.text(TIMEOUT).expect("a reply");
        let mut replies = text
            .lines()
            .map(|line| line.parse::<Value>().expect("JSON"));
        if let Some(reply) = replies.find(|reply| reply["id"] == id) {
            return reply;
        }
    }
}

#[test]
fn connect_command_can_only_set_client_login_headers() {
    let (cluster, received) =
        start_with_logins(1, &["--login-client-headers", "x-session"], |_| {
            json!({"allow": true, "claims": {"sub": "alice"}}).to_string()
        });
    let connect = json!({"headers": {"cookie": "forged", "X-Session": "s"}});
    connect_centrifugo(&cluster, "", &connect);
    assert_eq!(
        received.lock().unwrap()[0]["headers"],
        json!({"x-session": "s"})
    );
}

#[test]
fn cookie_logs_in_an_sse_session() {
    let (cluster, _) = start_with_logins(1, &[], respond_by_cookie);
    let mut stream = TcpStream::connect(cluster.nodes[0].listen).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!(
        "GET /connection/sse?cf_connect=%7B%22id%22:1,%22connect%22:%7B%7D%7D HTTP/1.1\r\n\
         Host: node\r\nOrigin: {ORIGIN}\r\nCookie: user=alice\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut text = String::new();
    let mut buffer = [0; 1024];
    while !text.contains("\"#alice\"") {
        let count = stream.read(&mut buffer).expect(&text);
        assert_ne!(count, 0, "{text}");
        text += &String::from_utf8_lossy(&buffer[..count]);
    }
    assert!(
        text.contains("access-control-allow-credentials: true"),
        "{text}"
    );
}

#[test]
fn presence_callbacks_for_several_subscriptions_run_concurrently() {
    let barrier = Barrier::new(4);
    let (cluster, _) = start_with_logins(1, &["--access-timeout", "30s"], move |callback| {
        if callback["action"] == "presence" {
            barrier.wait();
        }
        respond_by_cookie(callback)
    });
    let (mut alice, _) = connect_centrifugo(&cluster, "user=alice", &json!({}));
    let commands = [2, 3, 4, 5].map(|id| {
        let channel = format!("watched-{id}");
        let mut subscribe = json!({"channel": channel, "join_leave": true});
        if id % 2 == 0 {
            subscribe["token"] = signed(json!({"sub": "alice", "channel": channel})).into();
        }
        json!({"id": id, "subscribe": subscribe}).to_string()
    });
    alice.send_text(&commands.join("\n"));
    let reply = wait_for_reply(&mut alice, 5);
    assert!(reply["subscribe"].is_object(), "{reply}");
}

#[test]
fn features_disabled_by_a_rule_are_unavailable_to_centrifugo_clients() {
    let (cluster, _) = start_with_logins(1, &[], respond_by_cookie);
    let (mut alice, _) = connect_centrifugo(&cluster, "user=alice", &json!({}));
    for command in ["history", "presence", "presence_stats"] {
        for (channel, code) in [("blind", 108), ("other", 103)] {
            alice.send_json(&json!({"id": 2, command: {"channel": channel}}));
            assert_eq!(
                wait_for_reply(&mut alice, 2)["error"]["code"],
                code,
                "{command}"
            );
        }
    }
    let (mut alice, _) = welcomed(&with_cookie(&cluster, "user=alice"));
    let presence = json!({"type": "presence", "room": "blind"});
    assert_rejected(&send_request(&mut alice, presence), "nobody");
}

#[test]
fn node_without_keys_rejects_subscription_tokens_from_anonymous_clients() {
    let cluster = Cluster::of(1, &["--anonymous"]);
    let (mut anonymous, _) = connect_centrifugo(&cluster, "", &json!({}));
    anonymous.send_json(&json!({"id": 2, "subscribe": {"channel": "a", "token": "junk"}}));
    assert_eq!(wait_for_reply(&mut anonymous, 2)["error"]["code"], 103);
}

#[test]
fn anonymous_client_has_no_inbox_and_only_public_access() {
    let (cluster, received) = start_with_logins(3, &["--anonymous"], respond_by_cookie);
    let at = url(&cluster.nodes[0], "redirect=http");
    let (mut anonymous, welcome) = welcomed(&Handshake::to(&at));
    assert!(welcome.get("epoch").is_none(), "{welcome}");
    assert_eq!(outcome(&join(&mut anonymous, "news")), "joined");
    for request in [
        json!({"type": "join", "room": "club"}),
        json!({"type": "join", "room": "asked"}),
        json!({"type": "join", "room": "$news"}),
        json!({"type": "send", "to": {"room": "news"}, "body": 1}),
        json!({"type": "history", "stream": "inbox"}),
        json!({"type": "call", "method": "m", "body": 1}),
    ] {
        assert_rejected(&send_request(&mut anonymous, request), "anonymous");
    }
    assert!(received.lock().unwrap().is_empty());

    let never = url(&cluster.nodes[1], "redirect=never");
    let (mut alice, _) = welcomed(&Handshake::to(&never).header("Cookie", "user=alice"));
    let send =
        |qos| json!({"type": "send", "to": {"user": welcome["user"]}, "body": qos, "qos": qos});
    assert_rejected(&send_request(&mut alice, send(1)), "no inbox");
    assert_eq!(outcome(&send_request(&mut alice, send(0))), "sent");
    assert_eq!(anonymous.expect("message")["body"], 0);
    let body = send(1)
        .to_string()
        .replace(r#""type":"send""#, r#""from":"shop","id":"m""#);
    let json = [("Content-Type", "application/json")];
    let response = http::call(
        cluster.nodes[2].admin,
        ("POST", "/v1/send"),
        &json,
        body.as_bytes(),
    );
    assert!(response.unwrap().text().contains("no inbox"));

    for handshake in [
        with_cookie(&cluster, "visitor"),
        with_header(&at, &signed(json!({}))),
    ] {
        let (mut other, other_welcome) = welcomed(&handshake);
        assert!(
            other_welcome["user"] != welcome["user"] && other_welcome.get("epoch").is_none(),
            "{other_welcome}"
        );
        let renewal = json!({"type": "auth", "token": signed(json!({"sub": ""}))});
        assert_eq!(outcome(&send_request(&mut other, renewal)), "accepted");
    }
    let impostor = signed(json!({"sub": welcome["user"]}));
    for rejected in [
        with_cookie(&cluster, "wrong"),
        with_header(&at, "wrong"),
        with_header(&at, &impostor),
    ] {
        assert_eq!(status(&rejected), 401);
    }
}

#[test]
fn anonymous_clients_on_one_network_share_a_session_limit() {
    let args = [
        "--anonymous",
        "--trusted-proxies",
        "127.0.0.1/32",
        "--max-sessions-per-user",
        "2",
    ];
    let cluster = Cluster::of(1, &args);
    let node = &cluster.nodes[0];
    let from = |address| Handshake::to(&url(node, "")).header("X-Forwarded-For", address);
    let [first, _second, _other] =
        ["2001:db8::1", "2001:db8::2", "2001:db8:1::1"].map(|address| welcomed(&from(address)).0);
    let mut third = from("2001:db8::3").connect().expect("a WebSocket");
    assert_eq!(third.read_to_close(TIMEOUT).1, Some(1013));
    first.close();
    wait_until(TIMEOUT, "a slot is free", || {
        let mut next = from("2001:db8::3").connect().expect("a WebSocket");
        next.recv_json(TIMEOUT)["type"] == "welcome"
    });
}

#[test]
fn members_only_presence_subscription_ends_when_the_session_leaves() {
    let (cluster, _) = start_with_logins(1, &[], respond_by_cookie);
    let (mut alice, _) = welcomed(&with_cookie(&cluster, "user=alice"));
    let watch = json!({"type": "presence", "room": "club", "subscribe": true});
    assert_rejected(&send_request(&mut alice, watch.clone()), "only members");
    join(&mut alice, "club");
    assert_eq!(send_request(&mut alice, watch)["type"], "presence");
    alice.send_json(&json!({"type": "leave", "id": "l", "room": "club"}));
    let error = alice.find(TIMEOUT, |message| message["type"] == "error");
    assert_eq!(error.expect("an error")["presence"]["room"], "club");
}

#[tokio::test]
async fn rust_client_connects_with_a_cookie_or_anonymously() {
    let (cluster, _) = start_with_logins(1, &["--anonymous"], respond_by_cookie);
    let at = format!("ws://{}", cluster.nodes[0].listen);
    let mut options = Options::default();
    options.tokenless = true;
    let anonymous = client::Client::connect(&at, options.clone()).await.unwrap();
    assert!(anonymous.join("news").await.is_ok() && anonymous.join("mine").await.is_err());
    options.login_headers = vec![("cookie".into(), "user=alice".into())];
    let alice = client::Client::connect(&at, options).await.unwrap();
    alice.join("mine").await.unwrap();
}
