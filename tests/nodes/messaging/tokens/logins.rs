//! Clients without a token: those that the backend logs in, and anonymous ones.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, RwLock};
use std::thread;

use ringpost::client::{self, Options};
use ringpost_testkit::client::{Client, Handshake, outcome};
use ringpost_testkit::issuer::now;
use ringpost_testkit::wait::{PATIENCE, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::access::{Asked, ask, assert_rejected, backend, join};
use super::{url, with_header};
use crate::docs::snippets::{signed, taking_tokens};

const PAGE: &str = "https://app.example";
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

/// Answers as a backend whose cookies are `user=NAME`, `brief=NAME` for two seconds, `visitor` and `broken`.
pub fn by_cookie(question: &Value) -> String {
    let cookie = question["headers"]["cookie"].as_str().unwrap_or_default();
    let (kind, user) = cookie.split_once('=').unwrap_or((cookie, ""));
    let claims = |seconds| json!({"sub": user, "exp": now() + seconds, "rooms": {"mine": "r"}});
    match kind {
        "user" => json!({"allow": true, "claims": claims(600), "data": question}),
        "brief" => json!({"allow": true, "claims": claims(2)}),
        "visitor" => json!({"allow": true}),
        "broken" => json!("an error page"),
        _ => json!({"allow": question["action"] != "connect"}),
    }
    .to_string()
}

/// Starts nodes that take tokens, and show cookies to a backend that answers with `answer`.
pub fn logging_in(
    nodes: usize,
    args: &[&str],
    answer: impl Fn(&Value) -> String + Send + Sync + 'static,
) -> (Cluster, Asked) {
    let (address, asked) = backend(answer);
    let cluster = taking_tokens(Cluster::reserve(nodes)).with_rules(RULES);
    let secret = cluster.directory.join("secret");
    std::fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file can be written");
    let cluster = cluster
        .with(&["--webhook-secret-file", secret.to_str().expect("UTF-8")])
        .with(&["--access-url", &format!("http://{address}/access")])
        .with(&["--login-headers", "Cookie", "--allowed-origins", PAGE]);
    (cluster.with(args).started(), asked)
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
fn the_backend_sees_only_the_named_headers_of_allowed_pages_without_a_token() {
    let (cluster, asked) = logging_in(1, &[], by_cookie);
    let (node, alice) = (&cluster.nodes[0], || with_cookie(&cluster, "user=alice"));
    assert_eq!(
        status(&alice().header("Origin", "https://evil.example")),
        403
    );
    assert_eq!(status(&alice().header("Sec-Fetch-Site", "cross-site")), 403);
    assert_eq!(
        status(&alice().header("Authorization", "Bearer wrong")),
        401
    );
    assert!(asked.lock().unwrap().is_empty());

    let (mut client, welcome) = welcomed(&alice().header("Origin", PAGE).header("X-Other", "1"));
    assert_eq!(welcome["user"], "alice");
    assert_eq!(
        *asked.lock().unwrap(),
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
    let headers = [("Cookie", "user=alice"), ("Origin", PAGE)];
    let located = http::get_with(node.listen, "/locate", &headers).unwrap();
    assert_eq!(
        located.header("access-control-allow-credentials"),
        Some("true")
    );
    assert!(!node.log_text().contains("secret-guess"));

    // The ticket stands for the cookie, and says that there is no token to renew.
    let located = http::get_with(node.listen, "/locate", &[("Cookie", "brief=bob")]).unwrap();
    let (mut bob, _) = Client::welcomed(located.json()["url"].as_str().unwrap());
    assert_eq!(bob.read_to_close(PATIENCE), (vec![], Some(4401)));
}

#[test]
fn strangers_have_few_places_at_the_backend_and_hold_up_no_user() {
    let (gate, waiting) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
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
    let (cluster, _) = logging_in(1, &args, move |question| {
        if question["headers"]["cookie"] == "slow" {
            shared.1.fetch_add(1, Ordering::Relaxed);
            drop(shared.0.read());
        }
        by_cookie(question)
    });
    let from = |address, cookie| with_cookie(&cluster, cookie).header("X-Forwarded-For", address);
    thread::scope(|scope| {
        for _ in 0..80 {
            let stranger = from("192.0.2.1", "slow");
            scope.spawn(move || assert_eq!(status(&stranger), 401));
        }
        wait_until(PATIENCE, "logins wait", || {
            waiting.load(Ordering::Relaxed) >= 8
        });
        let token = signed(json!({"sub": "alice"}));
        let (mut alice, _) = welcomed(&with_header(&url(&cluster.nodes[0], ""), &token));
        assert_eq!(outcome(&join(&mut alice, "asked")), "joined");
        let most = waiting.load(Ordering::Relaxed);
        drop(closed);
        assert_eq!(most, 8);
    });
}

#[test]
fn a_stranger_who_hangs_up_keeps_the_place_at_the_backend() {
    let (gate, waiting) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
    let closed = gate.write().unwrap();
    let shared = (Arc::clone(&gate), Arc::clone(&waiting));
    let args = ["--exempt-networks", "10.0.0.0/8", "--access-timeout", "30s"];
    let (cluster, _) = logging_in(1, &args, move |question| {
        if question["action"] == "connect" {
            shared.1.fetch_add(1, Ordering::Relaxed);
            drop(shared.0.read());
        }
        by_cookie(question)
    });
    let node = &cluster.nodes[0];
    let log_in = |()| {
        let mut stream = TcpStream::connect(node.listen).unwrap();
        let request = b"GET /locate HTTP/1.1\r\nHost: node\r\nCookie: slow\r\n\r\n";
        stream.write_all(request).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    };
    let first = [(); 8].map(log_in);
    wait_until(PATIENCE, "logins wait", || {
        waiting.load(Ordering::Relaxed) == 8
    });
    for mut stream in first {
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    let _second = [(); 8].map(log_in);
    // These logins would reach the backend before a later client's question does.
    let token = signed(json!({"sub": "alice"}));
    let (mut alice, _) = welcomed(&with_header(&url(node, ""), &token));
    assert_eq!(outcome(&join(&mut alice, "asked")), "joined");
    assert_eq!(waiting.load(Ordering::Relaxed), 8);
    drop(closed);
    wait_until(PATIENCE, "the places are free", || {
        waiting.load(Ordering::Relaxed) == 16
    });
}

/// Connects in Centrifugo's protocol with these fields of `connect`. Returns the result, too.
fn of_centrifugo(cluster: &Cluster, cookie: &str, connect: &Value) -> (Client, Value) {
    let at = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let handshake = Handshake::to(&at).header("Cookie", cookie);
    let mut client = handshake.connect().expect("a WebSocket");
    client.send_json(&json!({"id": 1, "connect": connect}));
    let result = reply_of(&mut client, 1)["connect"].take();
    (client, result)
}

/// Waits for the reply to a command of Centrifugo's protocol. Drops all that comes before it or with it.
fn reply_of(client: &mut Client, id: u32) -> Value {
    loop {
        let text = client.text(PATIENCE).expect("a reply");
        let mut replies = text
            .lines()
            .map(|line| line.parse::<Value>().expect("JSON"));
        if let Some(reply) = replies.find(|reply| reply["id"] == id) {
            return reply;
        }
    }
}

#[test]
fn a_client_can_give_only_the_client_headers_in_its_connect_command() {
    let (cluster, asked) = logging_in(1, &["--login-client-headers", "x-session"], |_| {
        json!({"allow": true, "claims": {"sub": "alice"}}).to_string()
    });
    let connect = json!({"headers": {"cookie": "forged", "X-Session": "s"}});
    of_centrifugo(&cluster, "", &connect);
    assert_eq!(
        asked.lock().unwrap()[0]["headers"],
        json!({"x-session": "s"})
    );
}

#[test]
fn a_cookie_logs_in_a_stream_of_server_sent_events() {
    let (cluster, _) = logging_in(1, &[], by_cookie);
    let mut stream = TcpStream::connect(cluster.nodes[0].listen).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let request = format!(
        "GET /connection/sse?cf_connect=%7B%22id%22:1,%22connect%22:%7B%7D%7D HTTP/1.1\r\n\
         Host: node\r\nOrigin: {PAGE}\r\nCookie: user=alice\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let (mut text, mut buffer) = (String::new(), [0; 1024]);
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
fn the_backend_is_asked_about_the_presence_of_several_subscriptions_at_once() {
    let together = Barrier::new(4);
    let (cluster, _) = logging_in(1, &["--access-timeout", "30s"], move |question| {
        if question["action"] == "presence" {
            together.wait();
        }
        by_cookie(question)
    });
    let (mut alice, _) = of_centrifugo(&cluster, "user=alice", &json!({}));
    let commands = [2, 3, 4, 5].map(|id| {
        let channel = format!("watched-{id}");
        let mut subscribe = json!({"channel": channel, "join_leave": true});
        if id % 2 == 0 {
            subscribe["token"] = signed(json!({"sub": "alice", "channel": channel})).into();
        }
        json!({"id": id, "subscribe": subscribe}).to_string()
    });
    alice.send_text(&commands.join("\n"));
    let reply = reply_of(&mut alice, 5);
    assert!(reply["subscribe"].is_object(), "{reply}");
}

#[test]
fn what_a_rule_turns_off_is_not_available_to_centrifugos_clients() {
    let (cluster, _) = logging_in(1, &[], by_cookie);
    let (mut alice, _) = of_centrifugo(&cluster, "user=alice", &json!({}));
    for command in ["history", "presence", "presence_stats"] {
        for (channel, code) in [("blind", 108), ("other", 103)] {
            alice.send_json(&json!({"id": 2, command: {"channel": channel}}));
            assert_eq!(reply_of(&mut alice, 2)["error"]["code"], code, "{command}");
        }
    }
    let (mut alice, _) = welcomed(&with_cookie(&cluster, "user=alice"));
    let presence = json!({"type": "presence", "room": "blind"});
    assert_rejected(&ask(&mut alice, presence), "nobody");
}

#[test]
fn a_node_without_keys_believes_no_subscription_token_of_an_anonymous_client() {
    let cluster = Cluster::of(1, &["--anonymous"]);
    let (mut stranger, _) = of_centrifugo(&cluster, "", &json!({}));
    stranger.send_json(&json!({"id": 2, "subscribe": {"channel": "a", "token": "junk"}}));
    assert_eq!(reply_of(&mut stranger, 2)["error"]["code"], 103);
}

#[test]
fn an_anonymous_client_has_no_inbox_and_may_do_only_what_is_public() {
    let (cluster, asked) = logging_in(3, &["--anonymous"], by_cookie);
    let at = url(&cluster.nodes[0], "redirect=http");
    let (mut stranger, welcome) = welcomed(&Handshake::to(&at));
    assert!(welcome.get("epoch").is_none(), "{welcome}");
    assert_eq!(outcome(&join(&mut stranger, "news")), "joined");
    for request in [
        json!({"type": "join", "room": "club"}),
        json!({"type": "join", "room": "asked"}),
        json!({"type": "join", "room": "$news"}),
        json!({"type": "send", "to": {"room": "news"}, "body": 1}),
        json!({"type": "history", "stream": "inbox"}),
        json!({"type": "call", "method": "m", "body": 1}),
    ] {
        assert_rejected(&ask(&mut stranger, request), "anonymous");
    }
    assert!(asked.lock().unwrap().is_empty());

    let never = url(&cluster.nodes[1], "redirect=never");
    let (mut alice, _) = welcomed(&Handshake::to(&never).header("Cookie", "user=alice"));
    let send =
        |qos| json!({"type": "send", "to": {"user": welcome["user"]}, "body": qos, "qos": qos});
    assert_rejected(&ask(&mut alice, send(1)), "no inbox");
    assert_eq!(outcome(&ask(&mut alice, send(0))), "sent");
    assert_eq!(stranger.expect("message")["body"], 0);
    let body = send(1)
        .to_string()
        .replace(r#""type":"send""#, r#""from":"shop","id":"m""#);
    let json = [("Content-Type", "application/json")];
    let answer = http::call(
        cluster.nodes[2].admin,
        ("POST", "/v1/send"),
        &json,
        body.as_bytes(),
    );
    assert!(answer.unwrap().text().contains("no inbox"));

    for handshake in [
        with_cookie(&cluster, "visitor"),
        with_header(&at, &signed(json!({}))),
    ] {
        let (mut other, its) = welcomed(&handshake);
        assert!(
            its["user"] != welcome["user"] && its.get("epoch").is_none(),
            "{its}"
        );
        let renewal = json!({"type": "auth", "token": signed(json!({"sub": ""}))});
        assert_eq!(outcome(&ask(&mut other, renewal)), "accepted");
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
fn the_anonymous_clients_of_one_network_have_the_sessions_of_one_user() {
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
    assert_eq!(third.read_to_close(PATIENCE).1, Some(1013));
    first.close();
    wait_until(PATIENCE, "a place is free", || {
        let mut next = from("2001:db8::3").connect().expect("a WebSocket");
        next.recv_json(PATIENCE)["type"] == "welcome"
    });
}

#[test]
fn a_subscription_to_presence_for_members_ends_when_the_session_leaves() {
    let (cluster, _) = logging_in(1, &[], by_cookie);
    let (mut alice, _) = welcomed(&with_cookie(&cluster, "user=alice"));
    let watch = json!({"type": "presence", "room": "club", "subscribe": true});
    assert_rejected(&ask(&mut alice, watch.clone()), "only members");
    join(&mut alice, "club");
    assert_eq!(ask(&mut alice, watch)["type"], "presence");
    alice.send_json(&json!({"type": "leave", "id": "l", "room": "club"}));
    let error = alice.find(PATIENCE, |message| message["type"] == "error");
    assert_eq!(error.expect("an error")["presence"]["room"], "club");
}

#[tokio::test]
async fn the_rust_client_connects_by_cookie_and_anonymously() {
    let (cluster, _) = logging_in(1, &["--anonymous"], by_cookie);
    let at = format!("ws://{}", cluster.nodes[0].listen);
    let mut options = Options::default();
    options.tokenless = true;
    let stranger = client::Client::connect(&at, options.clone()).await.unwrap();
    assert!(stranger.join("news").await.is_ok() && stranger.join("mine").await.is_err());
    options.login_headers = vec![("cookie".into(), "user=alice".into())];
    let alice = client::Client::connect(&at, options).await.unwrap();
    alice.join("mine").await.unwrap();
}
