//! Permissions expire on time, regardless of what the client or the backend does.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::access::{
    assert_left, assert_rejected, backend, join, join_16, send_request, session, token,
    with_join_callbacks,
};
use super::{bearer, cluster, url, with_header};

/// Flags that make a session wait on an unresponsive backend for the rest of the test.
const NO_TIMEOUT: [&str; 4] = ["--access-timeout", "1m", "--jwt-leeway", "0s"];

/// Connects using the Centrifugo protocol. Returns the client and its server-side subscriptions.
fn centrifuge(cluster: &Cluster, token: &str) -> (Client, Vec<String>) {
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let connected = command(&mut client, &json!({"id": 1, "connect": {"token": token}}));
    let subs = connected["connect"]["subs"].as_object().expect("channels");
    (client, subs.keys().cloned().collect())
}

fn command(client: &mut Client, command: &Value) -> Value {
    client.send_json(command);
    let reply = client.find(TIMEOUT, |message| message["id"] == command["id"]);
    reply.expect("a reply")
}

fn subscribe(issuer: &Issuer, channel: &str, exp: i64) -> Value {
    let token = token(issuer, "alice", &json!({"channel": channel, "exp": exp}));
    json!({"id": 5, "subscribe": {"channel": channel, "token": token}})
}

/// Waits for an unsubscribe push, and returns its channel and code.
fn unsubscribed(client: &mut Client) -> (Value, Value) {
    let push = client.find(TIMEOUT, |message| {
        message["push"]["unsubscribe"].is_object()
    });
    let push = &push.expect("a subscription ends")["push"];
    (push["channel"].clone(), push["unsubscribe"]["code"].clone())
}

fn members(cluster: &Cluster, room: &str) -> Value {
    let room = cluster.nodes[0].get_admin(&format!("/v1/rooms/{room}"));
    room.json()["count"].clone()
}

/// Blocks a session on a callback that the backend never responds to.
fn keep_busy(client: &mut Client) {
    client.send_json(&json!({"type": "join", "id": "busy", "room": "ask-busy"}));
}

/// Calls `prepare` with an `exp` a few seconds away, waits until that time, and returns the result.
///
/// If `prepare` overruns `exp` on a slow machine, it is called again with a later one. It must
/// therefore tolerate an expired token.
fn at_expiry<T>(mut prepare: impl FnMut(i64) -> T) -> T {
    let in_time = [3, 9, 27].into_iter().find_map(|seconds| {
        let exp = now() + seconds;
        let prepared = prepare(exp);
        (now() < exp).then_some((prepared, exp))
    });
    let (prepared, exp) = in_time.expect("the node responds before the token expires");
    wait_until(Duration::from_secs(60), "the token expires", || {
        now() >= exp
    });
    prepared
}

#[test]
fn subscription_token_cannot_open_or_renew_a_session() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &[]);
    let node = &cluster.nodes[0];
    let subscription_token = token(&issuer, "alice", &json!({"channel": "news"}));
    let rejected = with_header(&url(node, ""), &subscription_token)
        .connect()
        .err();
    assert_eq!(rejected.map(|response| response.status), Some(401));
    let header = bearer(&subscription_token);
    let located = http::get_with(node.listen, "/locate", &[("Authorization", &header)]);
    assert_eq!(located.expect("a response").status, 401);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let renewed = send_request(
        &mut alice,
        json!({"type": "auth", "token": subscription_token}),
    );
    assert_rejected(&renewed, "a subscription token");
}

#[test]
fn subscription_expires_even_if_its_unsubscribe_was_rate_limited() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &["--message-rate", "1", "--message-burst", "10"]);
    let (_alice, subscribed, rejected) = at_expiry(|exp| {
        let (mut alice, _) = centrifuge(&cluster, &issuer.token("alice", 600));
        let subscribed = command(&mut alice, &subscribe(&issuer, "paid", exp));
        let leave = json!({"id": 6, "unsubscribe": {"channel": "paid"}});
        alice.send_text(&format!("{}{leave}", "{\"id\":2}\n".repeat(15)));
        let rejected = alice
            .find(TIMEOUT, |message| message["id"] == 6)
            .expect("a reply");
        (alice, subscribed, rejected)
    });
    assert!(subscribed["subscribe"].is_object(), "{subscribed}");
    assert_eq!(rejected["error"]["code"], 111);
    let is_empty = || members(&cluster, "paid") == 0;
    wait_until(TIMEOUT, "the subscription ends", is_empty);
}

#[test]
fn only_refreshed_subscriptions_outlive_their_token_in_a_blocked_session() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = with_join_callbacks(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let mut alice = at_expiry(|exp| {
        let (mut alice, _) = centrifuge(&cluster, &issuer.token("alice", 600));
        command(&mut alice, &subscribe(&issuer, "refreshed", exp));
        let longer = &subscribe(&issuer, "refreshed", exp + 600)["subscribe"];
        command(&mut alice, &json!({"id": 6, "sub_refresh": longer}));
        command(&mut alice, &subscribe(&issuer, "expiring", exp + 1));
        alice.send_json(&json!({"id": 7, "subscribe": {"channel": "ask-busy"}}));
        alice
    });
    assert_eq!(unsubscribed(&mut alice), (json!("expiring"), json!(2501)));
    assert_eq!(members(&cluster, "refreshed"), 1);
}

#[test]
fn session_expires_while_a_callback_is_pending() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = with_join_callbacks(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let (mut alice, renewed) = at_expiry(|exp| {
        let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
        let short = token(&issuer, "alice", &json!({"exp": exp}));
        alice.send_json(&json!({"type": "auth", "id": "short", "token": short}));
        keep_busy(&mut alice);
        let renewed = alice.find(TIMEOUT, |message| message["id"] == "short");
        (alice, renewed)
    });
    assert_eq!(renewed.expect("a reply")["status"], "accepted");
    assert_eq!(alice.read_to_close(TIMEOUT).1, Some(4501));
}

#[test]
fn http_stream_session_expires_while_a_callback_is_pending() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = with_join_callbacks(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let connect = json!({"id": 1, "connect": {"token": issuer.token("alice", 3)}});
    let body = format!(
        "{connect}{}",
        json!({"id": 2, "subscribe": {"channel": "ask-busy"}})
    );
    let head = "POST /connection/http_stream HTTP/1.1\r\nHost: a\r\nContent-Length";
    let mut stream = TcpStream::connect(cluster.nodes[0].listen).expect("the node is listening");
    stream
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    write!(stream, "{head}: {}\r\n\r\n{body}", body.len()).expect("the node reads");
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains(r#""disconnect":{"code":3005"#)));
}

#[test]
fn rules_apply_to_the_channels_claim_and_nobody_overrides_subscription_tokens() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, _) = backend(|callback| match callback["room"].as_str() {
        Some("ask-busy") => String::new(),
        _ => json!({"allow": callback["room"] == "ask-yes"}).to_string(),
    });
    let cluster = with_join_callbacks(&keys, address, &NO_TIMEOUT);
    let rule = |name, join| format!("[[room]]\nname = \"{name}\"\njoin = \"{join}\"\n");
    cluster.write_rules(&(rule("shut*", "nobody") + &rule("ask*", "backend")));
    let reloads = || cluster.nodes[0].metric("ringpost_key_reloads_total");
    wait_until(TIMEOUT, "the rules are reloaded", || reloads() > 0);
    let claims =
        json!({"channels": ["a", "b", "ask-no", "ask-yes", "shut"], "subs": {"shut2": {}}});
    let (mut alice, channels) = centrifuge(&cluster, &token(&issuer, "alice", &claims));
    assert_eq!(channels, ["#alice", "a", "ask-yes", "b"]);
    let rejected = command(&mut alice, &subscribe(&issuer, "shut", now() + 600));
    assert_eq!(rejected["error"]["code"], 103, "{rejected}");
    // Channels that were denied before do not count as a change.
    let same = json!({"id": 5, "refresh": {"token": token(&issuer, "alice", &claims)}});
    assert!(command(&mut alice, &same)["refresh"].is_object());
    let fewer = token(&issuer, "alice", &json!({"channels": ["a", "ask-yes"]}));
    alice.send_json(&json!({"id": 6, "refresh": {"token": fewer}}));
    assert_eq!(alice.read_to_close(TIMEOUT).1, Some(3010));
    let (mut alice, channels) = centrifuge(&cluster, &fewer);
    assert_eq!(channels, ["#alice", "a", "ask-yes"]);
    command(&mut alice, &subscribe(&issuer, "paid", now() + 600));
    // New rules take effect even while the session is blocked.
    alice.send_json(&json!({"id": 7, "subscribe": {"channel": "ask-busy"}}));
    cluster.write_rules(&rule("*", "nobody"));
    let ended = [(); 3].map(|()| unsubscribed(&mut alice).0);
    for channel in ["a", "ask-yes", "paid"] {
        assert!(ended.contains(&json!(channel)), "{ended:?}");
    }
}

/// Starts a node whose backend grants Alice everything for `for_ms` while the returned flag is set,
/// and responds with `later` once it is cleared. The backend never responds to [`keep_busy`] or to
/// other users.
fn start_with_revocable_grants(
    keys: &KeyFile,
    for_ms: u64,
    later: &'static str,
) -> (Cluster, Arc<AtomicBool>, super::access::Callbacks) {
    let allows = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&allows);
    let (address, received) = backend(move |callback| {
        if callback["user"] != "alice" || callback["room"] == "ask-busy" {
            String::new()
        } else if flag.load(Ordering::SeqCst) {
            json!({"allow": true, "for_ms": for_ms}).to_string()
        } else {
            later.to_owned()
        }
    });
    (
        with_join_callbacks(keys, address, &NO_TIMEOUT),
        allows,
        received,
    )
}

#[test]
fn grants_are_renewed_until_denied_even_when_callback_slots_are_exhausted() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, received) =
        start_with_revocable_grants(&keys, 1000, r#"{"allow":false}"#);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    let watch = json!({"type": "presence", "room": "b", "subscribe": true});
    assert_eq!(send_request(&mut alice, watch)["count"], 0);
    keep_busy(&mut alice);
    let _others = ["u1", "u2", "u3", "u4", "u5"].map(|user| {
        let mut other = session(&cluster, 0, &issuer, user, &json!({}));
        other.send_json(&join_16());
        other
    });
    wait_until(TIMEOUT, "the grant is renewed three times", || {
        let received = received.lock().expect("no thread has panicked");
        received
            .iter()
            .filter(|callback| callback["room"] == "a")
            .count()
            > 3
    });
    assert_eq!(members(&cluster, "a"), 1);
    allows.store(false, Ordering::SeqCst);
    let errors = [(); 2].map(|()| {
        alice
            .find(TIMEOUT, |message| message["type"] == "error")
            .expect("an error")
    });
    assert!(
        errors.iter().all(|error| error["code"] == "not_allowed"),
        "{errors:?}"
    );
    assert_eq!(
        errors.iter().filter(|error| error["room"] == "a").count(),
        1
    );
    let watched = errors.iter().find(|error| error["room"].is_null());
    assert_eq!(
        watched.expect("a presence error")["presence"],
        json!({"room": "b"})
    );
    wait_until(TIMEOUT, "the room is empty", || members(&cluster, "a") == 0);
}

#[test]
fn other_users_token_changes_do_not_block_renewals_or_cached_responses() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, received) = backend(|callback| match callback["claims"]["team"].as_str() {
        Some("silent") => String::new(),
        Some("denied") => r#"{"allow":false,"for_ms":600000}"#.to_owned(),
        Some("renewed") => r#"{"allow":true,"for_ms":1000}"#.to_owned(),
        _ => r#"{"allow":true}"#.to_owned(),
    });
    let cluster = with_join_callbacks(&keys, address, &NO_TIMEOUT);
    let count = |team: &str| {
        let received = received.lock().expect("no thread has panicked");
        received
            .iter()
            .filter(|callback| callback["claims"]["team"] == team)
            .count()
    };
    let auth = |client: &mut Client, user, claims: &Value| {
        let token = token(&issuer, user, claims);
        send_request(client, json!({"type": "auth", "token": token}));
    };
    let rejected = json!({"team": "denied", "exp": now() + 600});
    let mut bob = session(&cluster, 0, &issuer, "bob", &rejected);
    assert_rejected(&join(&mut bob, "b"), "the backend denied it");
    auth(&mut bob, "bob", &json!({}));
    assert_eq!(join(&mut bob, "b")["status"], "joined");
    let mut others = ["u1", "u2", "u3", "u4", "u5", "u6"].map(|user| {
        let mut other = session(&cluster, 0, &issuer, user, &json!({}));
        send_request(&mut other, join_16());
        (user, other)
    });
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "renewed"}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    for (user, other) in &mut others {
        auth(other, user, &json!({"team": "silent"}));
    }
    wait_until(TIMEOUT, "all 64 callback slots are in use", || {
        count("silent") == 64
    });
    let before = count("renewed");
    auth(&mut bob, "bob", &rejected);
    assert_left(&mut bob, "bob", "b", "the backend denied it");
    wait_until(TIMEOUT, "a grant is renewed", || count("renewed") > before);
}

#[test]
fn grant_is_renewed_even_if_it_expired_during_a_slow_batch_join() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, received) = backend(|callback| {
        if callback["room"] == "slow" {
            std::thread::sleep(Duration::from_millis(3200));
        }
        r#"{"allow":true,"for_ms":1}"#.to_owned()
    });
    let cluster = with_join_callbacks(&keys, address, &NO_TIMEOUT);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let rooms = json!([{"room": "a"}, {"room": "slow"}]);
    send_request(&mut alice, json!({"type": "join", "rooms": rooms}));
    wait_until(TIMEOUT, "the grant is renewed", || {
        let received = received.lock().expect("no thread has panicked");
        received
            .iter()
            .filter(|callback| callback["room"] == "a")
            .count()
            > 1
    });
}

#[test]
fn connect_fails_temporarily_if_the_backend_cannot_authorize_claimed_channels() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = with_join_callbacks(&keys, backend(|_| "?".to_owned()).0, &NO_TIMEOUT);
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut alice = Client::connect(&url).expect("the handshake succeeds");
    let token = token(&issuer, "alice", &json!({"channels": ["a"]}));
    let failed = command(&mut alice, &json!({"id": 1, "connect": {"token": token}}));
    assert_eq!(failed["error"]["temporary"], true, "{failed}");
    assert_eq!(alice.read_to_close(TIMEOUT).1, Some(1013));
}

#[test]
fn grant_expires_unless_the_backend_renews_it() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, _) = start_with_revocable_grants(&keys, 1000, "");
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    allows.store(false, Ordering::SeqCst);
    assert_eq!(alice.expect("left")["room"], "a");
    let error = alice.expect("error");
    assert_eq!(
        (&error["code"], &error["retry"]),
        (&json!("unreachable"), &json!(true))
    );
    assert_eq!(cluster.nodes[0].metric("ringpost_access_expired_total"), 1);
}

#[test]
fn new_token_does_not_reuse_responses_cached_for_the_old_one() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, _) = start_with_revocable_grants(&keys, 600_000, r#"{"allow":false}"#);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "red"}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    allows.store(false, Ordering::SeqCst);
    let blue = token(&issuer, "alice", &json!({"team": "blue"}));
    send_request(&mut alice, json!({"type": "auth", "token": blue}));
    keep_busy(&mut alice);
    assert_left(&mut alice, "alice", "a", "the backend denied it");
}

#[test]
fn closing_a_users_sessions_evicts_cached_responses_on_every_node() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (mut cluster, allows, _) =
        start_with_revocable_grants(&keys, 600_000, r#"{"allow":false}"#);
    let second = cluster.add();
    cluster.nodes[second].start();
    cluster.wait_settled(3 * TIMEOUT);
    // Reuse the same claims, because they are part of the cache key.
    let claims = json!({"exp": now() + 600});
    let joins = |node| join(&mut session(&cluster, node, &issuer, "alice", &claims), "a");
    for node in 0..2 {
        assert_eq!(joins(node)["status"], "joined");
    }
    allows.store(false, Ordering::SeqCst);
    let close = ("DELETE", "/v1/users/alice/sessions");
    let closed = http::call(cluster.nodes[0].admin, close, &[], b"");
    assert_eq!(closed.expect("a response").status, 200);
    for node in 0..2 {
        assert_rejected(&joins(node), "the backend denied it");
    }
}
