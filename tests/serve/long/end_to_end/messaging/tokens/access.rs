//! Authorization through token claims, access rules and backend callbacks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Barrier, Mutex};
use std::thread;
use std::time::Duration;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::schema::assert_matches_webhook_schema;
use ringpost_testkit::wait::{TIMEOUT, scaled, wait_until};
use ringpost_testkit::{Cluster, Signal};
use serde_json::{Value, json};

use super::{cluster, url, user_of, with_header};
use crate::docs::markdown;

/// Opens a session for `user` on the given node, with `claims` added to the token.
pub(super) fn session(
    cluster: &Cluster,
    node: usize,
    issuer: &Issuer,
    user: &str,
    claims: &Value,
) -> Client {
    let token = token(issuer, user, claims);
    let url = url(&cluster.nodes[node], "redirect=never");
    let mut client = with_header(&url, &token)
        .connect()
        .expect("the token is accepted");
    client.expect("welcome");
    client
}

pub(super) fn token(issuer: &Issuer, user: &str, claims: &Value) -> String {
    let mut all = json!({"sub": user, "exp": now() + 600});
    let claims = claims.as_object().expect("an object").clone();
    all.as_object_mut().expect("an object").extend(claims);
    issuer.sign(&all)
}

/// Sends a request under a unique ID and returns the reply.
pub(super) fn send_request(client: &mut Client, mut request: Value) -> Value {
    static IDS: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    let id = IDS.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    request["id"] = id.to_string().into();
    client.send_json(&request);
    client.reply_to(&id.to_string(), TIMEOUT)
}

pub(super) fn join(client: &mut Client, room: &str) -> Value {
    send_request(client, json!({"type": "join", "room": room}))
}

fn send(client: &mut Client, to: &Value) -> Value {
    send_request(client, json!({"type": "send", "to": to, "body": "hi"}))
}

#[track_caller]
pub(super) fn assert_rejected(reply: &Value, words: &str) {
    assert_eq!(reply["error"]["code"], "not_allowed", "{reply}");
    assert_eq!(reply["error"]["retry"], false, "{reply}");
    let message = reply["error"]["message"]
        .as_str()
        .expect("an error message");
    assert!(message.contains(words), "{message}");
}

#[test]
fn token_without_permissions_allows_nothing_and_errors_name_what_is_missing() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &[]);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let user = json!({"user": "bob"});
    for (request, words) in [
        (json!({"type": "join", "room": "a"}), r#""rooms":{"a":"r"}"#),
        (
            json!({"type": "send", "to": {"room": "a"}, "body": 1}),
            r#""rooms":{"a":"w"}"#,
        ),
        (
            json!({"type": "send", "to": user, "body": 1}),
            r#""users":{"bob":"w"}"#,
        ),
        (
            json!({"type": "send", "to": user, "body": 1, "qos": 0}),
            r#""users":{"bob":"w"}"#,
        ),
        (
            json!({"type": "send", "to": "everyone", "body": 1}),
            "--clients-may-broadcast",
        ),
        (
            json!({"type": "presence", "room": "a"}),
            r#""rooms":{"a":"r"}"#,
        ),
        (
            json!({"type": "presence", "users": ["bob"]}),
            r#""users":{"bob":"r"}"#,
        ),
        (
            json!({"type": "presence", "users": ["bob"], "subscribe": true}),
            r#""users":{"bob":"r"}"#,
        ),
    ] {
        assert_rejected(&send_request(&mut alice, request), words);
    }
    let joined = send_request(
        &mut alice,
        json!({"type": "join", "rooms": [{"room": "a"}, {"room": "b"}]}),
    );
    assert_rejected(&joined["rooms"][0], r#""rooms":{"a":"r"}"#);
    assert_rejected(&joined["rooms"][1], r#""rooms":{"b":"r"}"#);
    assert_eq!(cluster.nodes[0].metric("ringpost_not_allowed_total"), 9);
}

#[test]
fn redirect_preserves_token_permissions() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(2, &keys, &[]);
    let user = user_of(&cluster, &issuer, 1);
    let token = token(
        &issuer,
        &user,
        &json!({"rooms": {"ticket:*": "r"}, "users": {"{user}": "w"}}),
    );
    let start = url(&cluster.nodes[0], &format!("token={token}"));
    let mut client = Client::connect_following(&start);
    assert_eq!(client.expect("welcome")["node"], "n2");
    assert_eq!(join(&mut client, "ticket:1")["status"], "joined");
    assert_rejected(&join(&mut client, "other"), "other");
    assert_rejected(&send(&mut client, &json!({"room": "ticket:1"})), "ticket:1");
    assert_eq!(
        send(&mut client, &json!({"user": user}))["status"],
        "accepted"
    );
    assert_rejected(&send(&mut client, &json!({"user": "bob"})), "bob");
}

#[test]
fn client_is_not_redirected_if_its_claims_do_not_fit_in_a_ticket() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(2, &keys, &[]);
    let user = user_of(&cluster, &issuer, 1);
    let claims = json!({"rooms": {"a": "r"}, "more": "x".repeat(3000)});
    let start = url(
        &cluster.nodes[0],
        &format!("token={}", token(&issuer, &user, &claims)),
    );
    let (mut client, welcome) = Client::welcomed(&start);
    assert_eq!(welcome["node"], "n1");
    assert_eq!(join(&mut client, "a")["status"], "joined");
}

#[test]
fn new_token_applies_immediately_and_revokes_disallowed_joins() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(2, &keys, &[]);
    let before = json!({"rooms": {"a": "r", "b": "r"}, "users": {"bob": "r"}});
    let mut alice = session(&cluster, 0, &issuer, "alice", &before);
    for room in ["a", "b"] {
        assert_eq!(join(&mut alice, room)["status"], "joined");
    }
    let watch = json!({"type": "presence", "users": ["bob"], "subscribe": true});
    assert_eq!(send_request(&mut alice, watch)["online"]["bob"], false);
    assert_rejected(&join(&mut alice, "c"), "c");
    let after = token(&issuer, "alice", &json!({"rooms": {"b": "r", "c": "r"}}));
    let renewed = send_request(&mut alice, json!({"type": "auth", "token": after}));
    assert_eq!(renewed["status"], "accepted");
    assert_left(&mut alice, "alice", "a", "the token needs");
    let error = alice.expect("error");
    assert!(error["message"].to_string().contains("bob"), "{error}");
    assert_eq!(join(&mut alice, "c")["status"], "joined");
    // Alice now receives messages only from rooms that are still allowed, and no presence events
    // for Bob.
    let mut bob = session(&cluster, 1, &issuer, "bob", &json!({"rooms": {"*": "w"}}));
    for room in ["a", "b"] {
        assert_eq!(send(&mut bob, &json!({"room": room}))["status"], "accepted");
    }
    assert_eq!(alice.expect("message")["to"]["room"], "b");
    alice.assert_quiet_and_alive();
}

/// Asserts that the client is notified of its removal from `room`, with a reason that contains
/// `words`. Skips any messages that arrive first.
#[track_caller]
pub(super) fn assert_left(client: &mut Client, user: &str, room: &str, words: &str) {
    let mut next = || {
        let next = client.find(TIMEOUT, |message| message["type"] != "message");
        next.expect("an event")
    };
    let left = next();
    let error = next();
    assert_eq!(left, json!({"type": "left", "room": room, "user": user}));
    assert_eq!(
        (&error["type"], &error["room"], &error["code"]),
        (&json!("error"), &json!(room), &json!("not_allowed"))
    );
    assert!(error["message"].to_string().contains(words), "{error}");
}

#[test]
fn rules_override_tokens_and_are_reloaded() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let rule =
        |join: &str| format!("[[room]]\nname = \"lobby\"\njoin = \"{join}\"\nsend = \"members\"");
    let cluster = Cluster::reserve(1)
        .with(&["--jwt-keys", keys.name()])
        .with_rules(&rule("anyone"))
        .started();
    let all = json!({"rooms": {"*": "rw"}});
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let mut bob = session(&cluster, 0, &issuer, "bob", &all);
    let lobby = json!({"room": "lobby"});
    assert_rejected(&send(&mut alice, &lobby), "join it first");
    assert_rejected(&send(&mut bob, &lobby), "join it first");
    assert_eq!(join(&mut alice, "lobby")["status"], "joined");
    assert_eq!(send(&mut alice, &lobby)["status"], "accepted");
    let watch = json!({"type": "presence", "room": "lobby", "subscribe": true});
    assert_eq!(send_request(&mut bob, watch)["count"], 1);
    // The new rule removes Alice from the room and cancels Bob's presence subscription.
    cluster.write_rules(&rule("nobody"));
    assert_left(&mut alice, "alice", "lobby", r#"join = \"nobody\""#);
    let ended = bob.find(TIMEOUT, |message| message["type"] == "error");
    let message = ended.expect("the subscription ends")["message"].to_string();
    assert!(message.contains("see who is in"), "{message}");
    assert_rejected(&join(&mut bob, "lobby"), r#"join = "nobody""#);
    cluster.write_rules("[[room]]");
    let errors = || cluster.nodes[0].metric("ringpost_key_reload_errors_total");
    wait_until(TIMEOUT, "the broken file is counted", || errors() == 1);
    assert_rejected(&join(&mut bob, "lobby"), r#"join = "nobody""#);
}

/// The callbacks that a mock backend has received.
pub type Callbacks = Arc<Mutex<Vec<Value>>>;

/// Starts a mock backend that runs until the test process exits. `respond` returns the response
/// body for each callback, or an empty string to never respond.
pub(super) fn backend(
    respond: impl Fn(&Value) -> String + Send + Sync + 'static,
) -> (SocketAddr, Callbacks) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener is bound");
    let received = Callbacks::default();
    let respond = Arc::new(respond);
    let callbacks = Arc::clone(&received);
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let received = Arc::clone(&received);
            let respond = Arc::clone(&respond);
            thread::spawn(move || while serve(&stream, &received, &*respond).is_some() {});
        }
    });
    (address, callbacks)
}

/// Starts a mock backend that allows everything after `delay`.
fn slow_backend(delay: Duration) -> SocketAddr {
    let (address, _) = backend(move |_| {
        thread::sleep(delay);
        r#"{"allow":true}"#.to_owned()
    });
    address
}

/// Handles one request. Returns `None` once the connection is closed.
fn serve(
    mut stream: &TcpStream,
    received: &Callbacks,
    respond: &dyn Fn(&Value) -> String,
) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    let mut is_signed = false;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        let line = line.trim_end().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().expect("a number");
        }
        is_signed |= line.starts_with("webhook-signature: v1,");
    }
    assert!(is_signed);
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    let callback = serde_json::from_slice(&body).expect("the body is JSON");
    assert_matches_webhook_schema(&callback);
    let response = respond(&callback);
    received
        .lock()
        .expect("no thread has panicked")
        .push(callback);
    if !response.is_empty() {
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n",
            response.len()
        );
        stream.write_all((head + &response).as_bytes()).ok()?;
    }
    Some(())
}

/// Starts a node that makes an authorization callback for every join.
pub(super) fn with_join_callbacks(keys: &KeyFile, backend: SocketAddr, args: &[&str]) -> Cluster {
    with_backend(
        "[[room]]\nname = \"*\"\njoin = \"backend\"",
        keys,
        backend,
        args,
    )
}

/// Starts a node with the given rules, and sends its callbacks to `backend`.
pub(super) fn with_backend(
    rules: &str,
    keys: &KeyFile,
    backend: SocketAddr,
    args: &[&str],
) -> Cluster {
    start_with_backend(Cluster::reserve(1).with_rules(rules), keys, backend, args)
}

pub(super) fn start_with_backend(
    reserved: Cluster,
    keys: &KeyFile,
    backend: SocketAddr,
    args: &[&str],
) -> Cluster {
    let secret = reserved.directory.join("secret");
    std::fs::write(&secret, "whsec_SecretOfTheTestedBackend").expect("the file is writable");
    let secret = secret.to_str().expect("the path is UTF-8");
    let access_url = format!("http://{backend}/access");
    reserved
        .with(&["--jwt-keys", keys.name(), "--access-url", &access_url])
        .with(&["--webhook-secret-file", secret])
        .with(args)
        .started()
}

#[test]
fn denials_are_not_final_while_memberships_are_unavailable() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, _) =
        backend(|callback| json!({"allow": callback["room"] == "asked:yes"}).to_string());
    let reserved =
        Cluster::reserve(2).with_rules("[[room]]\nname = \"asked:*\"\njoin = \"backend\"");
    let mut cluster = start_with_backend(reserved, &keys, address, &[]);
    let mut earlier = session(&cluster, 0, &issuer, "bob", &json!({}));
    cluster.nodes[1].signal(Signal::Stop);
    assert_eq!(earlier.read_to_close(scaled(3 * TIMEOUT)).1, Some(1013));
    let mut alice = session(
        &cluster,
        0,
        &issuer,
        "alice",
        &json!({"rooms": {"own": "r"}}),
    );
    for room in ["own", "asked:yes"] {
        assert_eq!(join(&mut alice, room)["status"], "joined", "{room}");
    }
    for room in ["other", "asked:no"] {
        assert_eq!(
            join(&mut alice, room)["error"]["code"],
            "unreachable",
            "{room}"
        );
    }

    cluster.nodes[1].signal(Signal::Continue);
    for room in ["other", "asked:no"] {
        wait_until(scaled(3 * TIMEOUT), "the denial is final", || {
            join(&mut alice, room)["error"]["code"] == "not_allowed"
        });
    }
}

#[test]
fn rule_can_delegate_to_a_backend_whose_responses_are_cached() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, received) = backend(|callback| match callback["room"].as_str() {
        Some(room) if room.starts_with("yes") => r#"{"allow":true,"for_ms":600000}"#.to_owned(),
        Some("no") => r#"{"allow":false}"#.to_owned(),
        Some("odd") => "yes".to_owned(),
        _ => String::new(),
    });
    let cluster = with_join_callbacks(&keys, address, &["--access-timeout", "500ms"]);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "red"}));
    let callbacks = || received.lock().expect("no thread has panicked").clone();
    for _ in 0..2 {
        assert_eq!(join(&mut alice, "yes")["status"], "joined");
    }
    let [callback] = &callbacks()[..] else {
        panic!("the response was not cached: {:?}", callbacks());
    };
    assert_eq!(callback["action"], "join");
    assert_eq!(
        (&callback["user"], &callback["room"]),
        (&json!("alice"), &json!("yes"))
    );
    assert_eq!(callback["claims"]["team"], "red");
    assert_rejected(&join(&mut alice, "no"), "the backend denied it");
    for room in ["odd", "silent"] {
        let reply = join(&mut alice, room);
        assert_eq!(reply["error"]["code"], "unreachable", "{reply}");
        assert_eq!(reply["error"]["retry"], true, "{reply}");
    }
    // Each room in a batch has its own result. After a timeout, the node makes no callbacks for the
    // remaining rooms.
    let mut rooms = vec![json!({"room": "no"}), json!({"room": "silent"})];
    rooms.extend((2..16).map(|at| json!({"room": format!("yes{at}")})));
    rooms.push(json!({"room": "later"}));
    let joined = send_request(&mut alice, json!({"type": "join", "rooms": rooms}));
    let codes = [0, 1, 2, 16].map(|at| joined["rooms"][at]["error"]["code"].clone());
    assert_eq!(
        codes,
        [
            json!("not_allowed"),
            json!("unreachable"),
            json!(null),
            json!("unreachable")
        ]
    );
    assert!(
        callbacks()
            .iter()
            .all(|callback| callback["room"] != "later")
    );
    assert_eq!(
        cluster.nodes[0].metric("ringpost_callbacks_failed_total"),
        3
    );
}

#[test]
fn reauthorizes_after_a_claim_change_until_the_backend_responds() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    // The first response for the new team is malformed.
    let (address, received) = backend({
        let blue = std::sync::atomic::AtomicUsize::new(0);
        move |callback| match callback["claims"]["team"].as_str() {
            Some("red") => r#"{"allow":true}"#.to_owned(),
            _ if blue.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0 => "?".to_owned(),
            _ => r#"{"allow":false}"#.to_owned(),
        }
    });
    let cluster = with_join_callbacks(&keys, address, &["--heartbeat-interval", "500ms"]);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "red"}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    let mut renew = |more: &Value| {
        let token = token(&issuer, "alice", more);
        let renewed = send_request(&mut alice, json!({"type": "auth", "token": token}));
        assert_eq!(renewed["status"], "accepted");
    };
    renew(&json!({"team": "red", "jti": "another"}));
    assert_eq!(received.lock().expect("no thread has panicked").len(), 1);
    renew(&json!({"team": "blue"}));
    assert_left(&mut alice, "alice", "a", "the backend denied it");
    assert_eq!(received.lock().expect("no thread has panicked").len(), 3);
}

/// Builds a request to join 16 rooms, which triggers 16 concurrent callbacks.
pub(super) fn join_16() -> Value {
    let rooms = (0..16).map(|room| json!({"room": format!("r{room}")}));
    json!({"type": "join", "id": "all", "rooms": rooms.collect::<Vec<_>>()})
}

#[test]
fn callbacks_for_a_batch_join_run_concurrently() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let barrier = Barrier::new(16);
    let (address, _) = backend(move |_| {
        barrier.wait();
        r#"{"allow":true}"#.to_owned()
    });
    let cluster = with_join_callbacks(&keys, address, &[]);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    assert_all_joined(&send_request(&mut alice, join_16()));
}

#[track_caller]
fn assert_all_joined(reply: &Value) {
    let rooms = reply["rooms"].as_array().expect("a list");
    assert_eq!(rooms.len(), 16);
    assert!(rooms.iter().all(|room| room["error"].is_null()), "{reply}");
}

#[test]
fn access_timeout_excludes_queueing_time() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let address = slow_backend(Duration::from_millis(200));
    // 480 callbacks take 1.5 s at a concurrency of 64.
    let cluster = with_join_callbacks(&keys, address, &["--access-timeout", "1s"]);
    let user = |user| session(&cluster, 0, &issuer, &format!("user{user}"), &json!({}));
    let mut clients: Vec<_> = (0..30).map(user).collect();
    for client in &mut clients {
        client.send_json(&join_16());
    }
    for client in &mut clients {
        assert_all_joined(&client.reply_to("all", TIMEOUT));
    }
}

#[test]
fn slow_batch_join_returns_partial_results() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let address = slow_backend(Duration::from_millis(100));
    // The callbacks take 3 s in total, but the node waits only 2 s.
    let cluster = with_join_callbacks(&keys, address, &["--access-timeout", "400ms"]);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let rooms = (0..480).map(|room| json!({"room": format!("r{room}")}));
    let rooms = rooms.collect::<Vec<_>>();
    let joined = send_request(&mut alice, json!({"type": "join", "rooms": rooms}));
    assert!(joined["rooms"][0]["error"].is_null(), "{joined}");
    assert_eq!(joined["rooms"][479]["error"]["code"], "unreachable");
}

#[test]
fn user_with_many_pending_callbacks_does_not_block_others() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, received) = backend(|callback| match callback["user"].as_str() {
        Some("bob") => r#"{"allow":true}"#.to_owned(),
        _ => String::new(),
    });
    let cluster = with_join_callbacks(&keys, address, &["--access-timeout", "1m"]);
    let alice = |_| session(&cluster, 0, &issuer, "alice", &json!({}));
    let mut sessions: Vec<_> = (0..5).map(alice).collect();
    for session in &mut sessions {
        session.send_json(&join_16());
    }
    let callbacks = || received.lock().expect("no thread has panicked").len();
    wait_until(TIMEOUT, "16 callbacks arrive", || callbacks() >= 16);
    let mut bob = session(&cluster, 0, &issuer, "bob", &json!({}));
    assert_eq!(join(&mut bob, "a")["status"], "joined");
    assert_eq!(callbacks(), 17);
}

#[test]
fn session_waiting_on_the_backend_closes_when_its_token_expires() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let address = slow_backend(Duration::from_millis(100));
    let cluster = with_join_callbacks(&keys, address, &["--jwt-leeway", "0s"]);
    let claims = json!({"exp": now() + 3});
    let mut alice = session(&cluster, 0, &issuer, "alice", &claims);
    // The callbacks take 20 s in total.
    let join = |room| json!({"type": "join", "id": "j", "room": format!("r{room}")}).to_string();
    alice.send_texts(&(0..200).map(join).collect::<Vec<_>>());
    let (_, code) = alice.read_to_close(Duration::from_secs(15));
    assert_eq!(code, Some(4501));
}

#[test]
fn migration_guide_rules_restrict_clients_to_their_own_personal_channel() {
    let mut blocks = markdown::read("docs/guides/migrating.md")
        .blocks
        .into_iter();
    let rules = blocks.find(|block| block.value("file") == Some("namespaces.toml"));
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = Cluster::reserve(1).with_rules(&rules.expect("the rules").text);
    let cluster = cluster.with(&["--jwt-keys", keys.name()]).started();
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    client.send_json(&json!({"id": 1, "connect": {"token": token(&issuer, "42", &json!({}))}}));
    client
        .find(TIMEOUT, |reply| reply["id"] == 1)
        .expect("a reply");

    client.send_json(&json!({"id": 2, "publish": {"channel": "#43", "data": "theirs"}}));
    let reply = client.find(TIMEOUT, |reply| reply["id"] == 2);
    assert_eq!(reply.expect("a reply")["error"]["code"], 103);
    client.send_json(&json!({"id": 3, "publish": {"channel": "#42", "data": "mine"}}));
    let push = client.find(TIMEOUT, |frame| frame["push"]["channel"] == "#42");
    assert_eq!(push.expect("a push")["push"]["pub"]["data"], "mine");
}
