//! Keys from the URL of an identity provider, which changes them, fails, and comes back.

use std::process::Command;
use std::time::Instant;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::node::{Node, Signal, built_binary};
use ringpost_testkit::wait::{PATIENCE, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::provider::Provider;
use super::{bearer, url, with_header};

/// A `max-age` that outlasts a test.
const LONG: u32 = 900;

fn status(node: &Node, token: &str) -> u16 {
    let headers = [("Authorization", &*bearer(token))];
    let answer = http::get_with(node.listen, "/locate", &headers);
    answer.expect("an answer").status
}

fn status_of(node: &Node, issuer: &Issuer) -> u16 {
    status(node, &issuer.token("alice", 600))
}

fn wait_for_keys(node: &Node) {
    wait_until(PATIENCE, "the node has keys", || {
        node.metric("ringpost_key_urls_without_keys") == 0
    });
}

/// Sends a command in Centrifugo's protocol, and returns its reply.
fn command(client: &mut Client, id: u32, name: &str, fields: &Value) -> Value {
    client.send_json(&json!({"id": id, name: fields}));
    client
        .find(PATIENCE, |message| message["id"] == id)
        .expect("a reply")
}

fn centrifuge(node: &Node, token: &str) -> (Client, Value) {
    let url = format!("ws://{}/connection/websocket", node.listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let reply = command(&mut client, 1, "connect", &json!({"token": token}));
    (client, reply)
}

#[test]
fn the_first_token_of_a_new_key_gets_in_and_a_withdrawn_key_stops_working() {
    let [first, second, third, fourth, own] = ["1", "2", "3", "4", "own"].map(Issuer::new);
    let (provider, file) = (Provider::start(), KeyFile::of(&[&own]));
    provider.publish(&[&first], LONG);
    let keys = format!("{},{}", provider.url("/keys"), file.name());
    let cluster = Cluster::of(1, &["--jwt-keys", &keys]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    assert_eq!(
        [&first, &own].map(|token| status_of(node, token)),
        [200, 200]
    );
    assert_eq!(provider.requests(), 1, "known keys need no fetch");

    provider.publish(&[&first, &second], LONG);
    let (mut client, reply) = centrifuge(node, &second.token("alice", 600));
    assert!(reply["connect"].is_object(), "{reply}");
    provider.publish(&[&first, &third], LONG);
    let token = third.token("alice", 600);
    let reply = command(&mut client, 2, "refresh", &json!({"token": token}));
    assert!(reply["refresh"].is_object(), "{reply}");
    provider.publish(&[&first, &fourth], 1);
    let token = fourth.sign(&json!({"sub": "alice", "channel": "paid"}));
    let subscribe = json!({"channel": "paid", "token": token});
    let reply = command(&mut client, 3, "subscribe", &subscribe);
    assert!(reply["subscribe"].is_object(), "{reply}");

    provider.publish(&[&fourth], LONG);
    wait_until(3 * PATIENCE, "the withdrawn key is refused", || {
        status_of(node, &first) == 401
    });
    let (_, reply) = centrifuge(node, &first.token("alice", -600));
    assert_eq!(reply["error"]["code"], 109, "the client gets another token");
}

#[test]
fn a_new_key_under_the_old_kid_gets_in_at_once_and_forgeries_cause_few_fetches() {
    let (provider, [old, new, forger]) = (Provider::start(), ["main"; 3].map(Issuer::new));
    provider.publish(&[&old], LONG);
    let cluster = Cluster::of(1, &["--jwt-keys", &provider.url("/keys")]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let started = Instant::now();
    provider.publish(&[&new], LONG);
    assert_eq!(status_of(node, &new), 200);
    assert_eq!(status_of(node, &old), 401, "the key is withdrawn");

    let statuses: Vec<_> = (0..40).map(|_| status_of(node, &forger)).collect();
    assert_eq!(statuses[0], 401);
    assert!(
        statuses.contains(&503) && !statuses.contains(&200),
        "{statuses:?}"
    );
    let allowed = 1 + 3 + started.elapsed().as_secs() / 5;
    assert!(provider.requests() as u64 <= allowed);
    assert_eq!(status_of(node, &new), 200);
}

#[test]
fn strangers_cause_few_fetches_and_then_unknown_keys_are_rejected_only_for_now() {
    let (provider, known) = (Provider::start(), Issuer::new("known"));
    provider.publish(&[&known], LONG);
    let cluster = Cluster::of(1, &["--jwt-keys", &provider.url("/keys")]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let started = Instant::now();
    let stranger = |number: usize| status_of(node, &Issuer::new(&number.to_string()));
    let statuses: Vec<_> = (0..40).map(stranger).collect();
    assert_eq!(statuses[..3], [401; 3]);
    assert!(statuses.contains(&503), "{statuses:?}");
    let allowed = 1 + 3 + started.elapsed().as_secs() / 5;
    assert!(
        provider.requests() as u64 <= allowed,
        "{}",
        provider.requests()
    );
    assert_eq!(status_of(node, &known), 200);
}

#[test]
fn while_the_provider_fails_the_last_keys_work_also_after_a_restart() {
    let (provider, [old, new]) = (Provider::start(), ["old", "new"].map(Issuer::new));
    provider.publish(&[&old], LONG);
    let keys = provider.url("/keys?api_key=hidden");
    let cluster = Cluster::reserve(1).with(&["--jwt-keys", &keys]);
    let mut cluster = cluster.with_disks("always").started();
    let node = &mut cluster.nodes[0];
    wait_for_keys(node);
    let too_long = json!({"keys": [new.jwk()], "more": "x".repeat(300_000)}).to_string();
    let failures = [
        ("200 OK", "<html>"),
        ("200 OK", r#"{"keys":[]}"#),
        ("200 OK", &too_long),
        ("302 Found\r\nLocation: /other", ""),
        ("500 Oops", &json!({"keys": [new.jwk()]}).to_string()),
    ];
    for (status, body) in failures {
        provider.answer("/keys", status, body);
        // One fetch may have begun before.
        let errors = node.metric("ringpost_key_fetch_errors_total");
        wait_until(PATIENCE, "fetches fail", || {
            node.signal(Signal::Hangup);
            node.metric("ringpost_key_fetch_errors_total") > errors + 1
        });
        assert_eq!(status_of(node, &old), 200, "{status}");
    }
    assert_eq!(node.metric("ringpost_key_urls_failing"), 1);
    assert!(!node.log_with("keys cannot be fetched").contains("hidden"));

    node.signal(Signal::Kill);
    node.start();
    cluster.wait_settled(3 * PATIENCE);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let (good, unknown) = (old.token("alice", 600), new.token("alice", 600));
    let mut native = with_header(&url(node, ""), &good)
        .connect()
        .expect("the key was saved");
    let (mut client, _) = centrifuge(node, &good);

    provider.hang();
    assert_eq!(status(node, &unknown), 503);
    let (mut rejected, reply) = centrifuge(node, &unknown);
    assert_eq!(reply["error"]["temporary"], true, "{reply}");
    assert_eq!(rejected.read_to_close(PATIENCE).1, Some(1013));
    let of_room = new.sign(&json!({"sub": "alice", "channel": "paid"}));
    for (id, name, fields) in [
        (2, "refresh", json!({"token": unknown})),
        (3, "subscribe", json!({"channel": "paid", "token": of_room})),
    ] {
        let reply = command(&mut client, id, name, &fields);
        assert_eq!(reply["error"]["temporary"], true, "{reply}");
    }
    native.send_json(&json!({"type": "auth", "id": "a", "token": unknown}));
    let receipt = native
        .find(PATIENCE, |message| message["id"] == "a")
        .expect("a receipt");
    assert_eq!(receipt["error"]["code"], "unreachable", "{receipt}");
    assert_eq!(node.metric("ringpost_tokens_deferred_total"), 5);
    assert_eq!(node.metric("ringpost_unauthorized_total"), 0);
}

#[test]
fn the_keys_of_an_issuer_verify_only_its_own_tokens() {
    const DISCOVERY: &str = "/realm/.well-known/openid-configuration";
    let (provider, shared) = (Provider::start(), Issuer::new("k"));
    let (ours, theirs) = (provider.url("/realm"), provider.url("/other"));
    let describe = |issuer: &str| {
        let document = json!({"issuer": issuer, "jwks_uri": provider.url("/keys")});
        provider.answer(DISCOVERY, "200 OK", &document.to_string());
    };
    provider.answer("/realm", "200 OK", r#"{"realm":"ours"}"#);
    provider.publish(&[&shared], LONG);
    describe(&theirs);
    let check = ["serve", "--check", "--id", "n1", "--jwt-keys", &ours];
    let checked = Command::new(built_binary())
        .args(check)
        .output()
        .expect("it runs");
    let output = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.success(), "{output}");
    assert!(output.contains("it is about the issuer"), "{output}");
    assert!(output.contains("no --jwt-audience"), "{output}");
    let mut check_with_issuer = Command::new(built_binary());
    check_with_issuer.args(check).args(["--jwt-issuer", &ours]);
    let checked = check_with_issuer.output().expect("it runs");
    let output = String::from_utf8_lossy(&checked.stderr);
    assert!(!checked.status.success(), "{output}");
    assert!(output.contains("could verify no token"), "{output}");

    let cluster = Cluster::of(1, &["--jwt-keys", &ours]);
    let node = &cluster.nodes[0];
    let of = |issuer: &str| shared.sign(&json!({"sub": 7, "iss": issuer, "exp": now() + 600}));
    assert_eq!(status(node, &of(&theirs)), 503);
    assert_eq!(node.metric("ringpost_key_urls_without_keys"), 1);
    describe(&ours);
    wait_until(3 * PATIENCE, "the node has keys", || {
        status(node, &of(&ours)) == 200
    });
    assert_eq!(status(node, &of(&theirs)), 401);
}
