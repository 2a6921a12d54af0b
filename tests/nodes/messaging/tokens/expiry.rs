//! Rights end on time, whatever the client and the backend do.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::wait::{PATIENCE, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::access::{
    ask, asking, assert_left, assert_rejected, backend, join, join_16, session, token,
};
use super::{bearer, cluster, url, with_header};

/// With this, a session waits for a silent backend until the test is over.
const NO_TIMEOUT: [&str; 4] = ["--access-timeout", "1m", "--jwt-leeway", "0s"];

/// Connects in Centrifugo's protocol. Returns the client and the channels that it is subscribed to.
fn centrifuge(cluster: &Cluster, token: &str) -> (Client, Vec<String>) {
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let connected = command(&mut client, &json!({"id": 1, "connect": {"token": token}}));
    let subs = connected["connect"]["subs"].as_object().expect("channels");
    (client, subs.keys().cloned().collect())
}

fn command(client: &mut Client, command: &Value) -> Value {
    client.send_json(command);
    let reply = client.find(PATIENCE, |message| message["id"] == command["id"]);
    reply.expect("a reply")
}

fn subscribe(issuer: &Issuer, channel: &str, exp: i64) -> Value {
    let token = token(issuer, "alice", &json!({"channel": channel, "exp": exp}));
    json!({"id": 5, "subscribe": {"channel": channel, "token": token}})
}

/// Waits for the end of a subscription, and returns its channel and the code.
fn unsubscribed(client: &mut Client) -> (Value, Value) {
    let push = client.find(PATIENCE, |message| {
        message["push"]["unsubscribe"].is_object()
    });
    let push = &push.expect("a subscription ends")["push"];
    (push["channel"].clone(), push["unsubscribe"]["code"].clone())
}

fn members(cluster: &Cluster, room: &str) -> Value {
    let room = cluster.nodes[0].get_admin(&format!("/v1/rooms/{room}"));
    room.json()["count"].clone()
}

/// Makes a session wait for a call that the backend never answers.
fn keep_busy(client: &mut Client) {
    client.send_json(&json!({"type": "call", "id": "busy", "method": "silent", "body": 1}));
}

/// Runs `prepare` with an `exp` in the near future, and returns its result at that time. If the machine is too slow to
/// finish before `exp`, it runs again with a later one, so `prepare` must not rely on a valid token.
fn at_expiry<T>(mut prepare: impl FnMut(i64) -> T) -> T {
    let in_time = [3, 9, 27].into_iter().find_map(|seconds| {
        let exp = now() + seconds;
        let prepared = prepare(exp);
        (now() < exp).then_some((prepared, exp))
    });
    let (prepared, exp) = in_time.expect("the node answers within a token's life");
    wait_until(Duration::from_secs(60), "the token expires", || {
        now() >= exp
    });
    prepared
}

#[test]
fn a_subscription_token_opens_no_session_and_renews_none() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &[]);
    let node = &cluster.nodes[0];
    let of_channel = token(&issuer, "alice", &json!({"channel": "news"}));
    let rejected = with_header(&url(node, ""), &of_channel).connect().err();
    assert_eq!(rejected.map(|response| response.status), Some(401));
    let header = bearer(&of_channel);
    let located = http::get_with(node.listen, "/locate", &[("Authorization", &header)]);
    assert_eq!(located.expect("an answer").status, 401);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let renewed = ask(&mut alice, json!({"type": "auth", "token": of_channel}));
    assert_rejected(&renewed, "the token of a subscription");
}

#[test]
fn a_subscription_ends_with_its_token_although_an_unsubscribe_was_rejected() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &["--message-rate", "1", "--message-burst", "10"]);
    let (_alice, subscribed, rejected) = at_expiry(|exp| {
        let (mut alice, _) = centrifuge(&cluster, &issuer.token("alice", 600));
        let subscribed = command(&mut alice, &subscribe(&issuer, "paid", exp));
        let leave = json!({"id": 6, "unsubscribe": {"channel": "paid"}});
        alice.send_text(&format!("{}{leave}", "{\"id\":2}\n".repeat(15)));
        let rejected = alice
            .find(PATIENCE, |message| message["id"] == 6)
            .expect("a reply");
        (alice, subscribed, rejected)
    });
    assert!(subscribed["subscribe"].is_object(), "{subscribed}");
    assert_eq!(rejected["error"]["code"], 111);
    let is_out = || members(&cluster, "paid") == 0;
    wait_until(PATIENCE, "the subscription ends", is_out);
}

#[test]
fn a_refreshed_subscription_outlives_its_first_token_while_others_end_in_a_busy_session() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = asking(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let mut alice = at_expiry(|exp| {
        let (mut alice, _) = centrifuge(&cluster, &issuer.token("alice", 600));
        command(&mut alice, &subscribe(&issuer, "refreshed", exp));
        let longer = &subscribe(&issuer, "refreshed", exp + 600)["subscribe"];
        command(&mut alice, &json!({"id": 6, "sub_refresh": longer}));
        command(&mut alice, &subscribe(&issuer, "expiring", exp + 1));
        alice.send_json(&json!({"id": 7, "rpc": {"method": "silent"}}));
        alice
    });
    assert_eq!(unsubscribed(&mut alice), (json!("expiring"), json!(2501)));
    assert_eq!(members(&cluster, "refreshed"), 1);
}

#[test]
fn a_session_ends_with_its_token_while_one_answer_of_the_backend_is_missing() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = asking(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let (mut alice, renewed) = at_expiry(|exp| {
        let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
        let short = token(&issuer, "alice", &json!({"exp": exp}));
        alice.send_json(&json!({"type": "auth", "id": "short", "token": short}));
        keep_busy(&mut alice);
        let renewed = alice.find(PATIENCE, |message| message["id"] == "short");
        (alice, renewed)
    });
    assert_eq!(renewed.expect("a reply")["status"], "accepted");
    assert_eq!(alice.read_to_close(PATIENCE).1, Some(4501));
}

#[test]
fn a_session_without_a_websocket_ends_with_its_token_while_it_waits_for_the_backend() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = asking(&keys, backend(|_| String::new()).0, &NO_TIMEOUT);
    let connect = json!({"id": 1, "connect": {"token": issuer.token("alice", 3)}});
    let body = format!("{connect}{}", json!({"id": 2, "rpc": {"method": "silent"}}));
    let head = "POST /connection/http_stream HTTP/1.1\r\nHost: a\r\nContent-Length";
    let mut stream = TcpStream::connect(cluster.nodes[0].listen).expect("the node listens");
    stream
        .set_read_timeout(Some(PATIENCE))
        .expect("a valid timeout");
    write!(stream, "{head}: {}\r\n\r\n{body}", body.len()).expect("the node reads");
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains(r#""disconnect":{"code":3005"#)));
}

#[test]
fn rules_decide_about_the_claim_channels_and_nobody_stops_subscription_tokens() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, _) = backend(|question| match question["action"].as_str() {
        Some("call") => String::new(),
        _ => json!({"allow": question["room"] == "ask-yes"}).to_string(),
    });
    let cluster = asking(&keys, address, &NO_TIMEOUT);
    let rule = |name, join| format!("[[room]]\nname = \"{name}\"\njoin = \"{join}\"\n");
    cluster.write_rules(&(rule("shut*", "nobody") + &rule("ask*", "backend")));
    let reloads = || cluster.nodes[0].metric("ringpost_key_reloads_total");
    wait_until(PATIENCE, "the rules are in use", || reloads() > 0);
    let claims =
        json!({"channels": ["a", "b", "ask-no", "ask-yes", "shut"], "subs": {"shut2": {}}});
    let (mut alice, channels) = centrifuge(&cluster, &token(&issuer, "alice", &claims));
    assert_eq!(channels, ["#alice", "a", "ask-yes", "b"]);
    let rejected = command(&mut alice, &subscribe(&issuer, "shut", now() + 600));
    assert_eq!(rejected["error"]["code"], 103, "{rejected}");
    // Channels that were refused are no change.
    let same = json!({"id": 5, "refresh": {"token": token(&issuer, "alice", &claims)}});
    assert!(command(&mut alice, &same)["refresh"].is_object());
    let fewer = token(&issuer, "alice", &json!({"channels": ["a", "ask-yes"]}));
    alice.send_json(&json!({"id": 6, "refresh": {"token": fewer}}));
    assert_eq!(alice.read_to_close(PATIENCE).1, Some(3010));
    let (mut alice, channels) = centrifuge(&cluster, &fewer);
    assert_eq!(channels, ["#alice", "a", "ask-yes"]);
    command(&mut alice, &subscribe(&issuer, "paid", now() + 600));
    // New rules count while the session waits.
    alice.send_json(&json!({"id": 7, "rpc": {"method": "silent"}}));
    cluster.write_rules(&rule("*", "nobody"));
    let ended = [(); 3].map(|()| unsubscribed(&mut alice).0);
    for channel in ["a", "ask-yes", "paid"] {
        assert!(ended.contains(&json!(channel)), "{ended:?}");
    }
}

/// Starts a node whose backend allows Alice everything for `for_ms` while the flag is set, and then answers `later`.
/// Calls and other users get no answer.
fn allowing(
    keys: &KeyFile,
    for_ms: u64,
    later: &'static str,
) -> (Cluster, Arc<AtomicBool>, super::access::Asked) {
    let allows = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&allows);
    let (address, asked) = backend(move |question| {
        if question["user"] != "alice" || question["action"] == "call" {
            String::new()
        } else if flag.load(Ordering::SeqCst) {
            json!({"allow": true, "for_ms": for_ms}).to_string()
        } else {
            later.to_owned()
        }
    });
    (asking(keys, address, &NO_TIMEOUT), allows, asked)
}

#[test]
fn a_right_is_renewed_until_the_backend_rejects_it_while_clients_take_all_its_turns() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, asked) = allowing(&keys, 1000, r#"{"allow":false}"#);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    let watch = json!({"type": "presence", "room": "b", "subscribe": true});
    assert_eq!(ask(&mut alice, watch)["count"], 0);
    keep_busy(&mut alice);
    let _others = ["u1", "u2", "u3", "u4", "u5"].map(|user| {
        let mut other = session(&cluster, 0, &issuer, user, &json!({}));
        other.send_json(&join_16());
        other
    });
    wait_until(PATIENCE, "the right is renewed three times", || {
        let asked = asked.lock().expect("no thread has panicked");
        asked
            .iter()
            .filter(|question| question["room"] == "a")
            .count()
            > 3
    });
    assert_eq!(members(&cluster, "a"), 1);
    allows.store(false, Ordering::SeqCst);
    let errors = [(); 2].map(|()| {
        alice
            .find(PATIENCE, |message| message["type"] == "error")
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
    assert_eq!(watched.expect("one")["presence"], json!({"room": "b"}));
    wait_until(PATIENCE, "the room is empty", || {
        members(&cluster, "a") == 0
    });
}

#[test]
fn new_tokens_of_other_users_hold_up_neither_renewals_nor_cached_answers() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, asked) = backend(|question| match question["claims"]["team"].as_str() {
        Some("silent") => String::new(),
        Some("refused") => r#"{"allow":false,"for_ms":600000}"#.to_owned(),
        Some("renewed") => r#"{"allow":true,"for_ms":1000}"#.to_owned(),
        _ => r#"{"allow":true}"#.to_owned(),
    });
    let cluster = asking(&keys, address, &NO_TIMEOUT);
    let count = |team: &str| {
        let asked = asked.lock().expect("no thread has panicked");
        asked
            .iter()
            .filter(|question| question["claims"]["team"] == team)
            .count()
    };
    let auth = |client: &mut Client, user, claims: &Value| {
        let token = token(&issuer, user, claims);
        ask(client, json!({"type": "auth", "token": token}));
    };
    let rejected = json!({"team": "refused", "exp": now() + 600});
    let mut bob = session(&cluster, 0, &issuer, "bob", &rejected);
    assert_rejected(&join(&mut bob, "b"), "the backend refuses it");
    auth(&mut bob, "bob", &json!({}));
    assert_eq!(join(&mut bob, "b")["status"], "joined");
    let mut others = ["u1", "u2", "u3", "u4", "u5", "u6"].map(|user| {
        let mut other = session(&cluster, 0, &issuer, user, &json!({}));
        ask(&mut other, join_16());
        (user, other)
    });
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "renewed"}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    for (user, other) in &mut others {
        auth(other, user, &json!({"team": "silent"}));
    }
    wait_until(PATIENCE, "64 turns are taken", || count("silent") == 64);
    let before = count("renewed");
    auth(&mut bob, "bob", &rejected);
    assert_left(&mut bob, "bob", "b", "the backend refuses it");
    wait_until(PATIENCE, "a right is renewed", || count("renewed") > before);
}

#[test]
fn a_right_is_renewed_although_its_list_took_longer_than_its_time() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (address, asked) = backend(|question| {
        if question["room"] == "slow" {
            std::thread::sleep(Duration::from_millis(3200));
        }
        r#"{"allow":true,"for_ms":1}"#.to_owned()
    });
    let cluster = asking(&keys, address, &NO_TIMEOUT);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({}));
    let rooms = json!([{"room": "a"}, {"room": "slow"}]);
    ask(&mut alice, json!({"type": "join", "rooms": rooms}));
    wait_until(PATIENCE, "the backend is asked again", || {
        let asked = asked.lock().expect("no thread has panicked");
        asked
            .iter()
            .filter(|question| question["room"] == "a")
            .count()
            > 1
    });
}

#[test]
fn connect_fails_temporarily_while_the_backend_cannot_decide_about_the_claim_channels() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = asking(&keys, backend(|_| "?".to_owned()).0, &NO_TIMEOUT);
    let url = format!("ws://{}/connection/websocket", cluster.nodes[0].listen);
    let mut alice = Client::connect(&url).expect("the handshake succeeds");
    let token = token(&issuer, "alice", &json!({"channels": ["a"]}));
    let failed = command(&mut alice, &json!({"id": 1, "connect": {"token": token}}));
    assert_eq!(failed["error"]["temporary"], true, "{failed}");
    assert_eq!(alice.read_to_close(PATIENCE).1, Some(1013));
}

#[test]
fn a_right_ends_if_the_backend_does_not_confirm_it() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, _) = allowing(&keys, 1000, "");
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
fn a_new_token_gets_no_right_from_an_answer_about_the_old_one() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (cluster, allows, _) = allowing(&keys, 600_000, r#"{"allow":false}"#);
    let mut alice = session(&cluster, 0, &issuer, "alice", &json!({"team": "red"}));
    assert_eq!(join(&mut alice, "a")["status"], "joined");
    allows.store(false, Ordering::SeqCst);
    let blue = token(&issuer, "alice", &json!({"team": "blue"}));
    ask(&mut alice, json!({"type": "auth", "token": blue}));
    keep_busy(&mut alice);
    assert_left(&mut alice, "alice", "a", "the backend refuses it");
}

#[test]
fn closing_the_sessions_of_a_user_makes_every_node_forget_the_answers() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let (mut cluster, allows, _) = allowing(&keys, 600_000, r#"{"allow":false}"#);
    let second = cluster.add();
    cluster.nodes[second].start();
    cluster.wait_settled(3 * PATIENCE);
    // The same claims each time, because they are part of the question.
    let claims = json!({"exp": now() + 600});
    let joins = |node| join(&mut session(&cluster, node, &issuer, "alice", &claims), "a");
    for node in 0..2 {
        assert_eq!(joins(node)["status"], "joined");
    }
    allows.store(false, Ordering::SeqCst);
    let close = ("DELETE", "/v1/users/alice/sessions");
    let closed = http::call(cluster.nodes[0].admin, close, &[], b"");
    assert_eq!(closed.expect("an answer").status, 200);
    for node in 0..2 {
        assert_rejected(&joins(node), "the backend refuses it");
    }
}
