//! Keys fetched from an identity provider's URL, across key rotations and provider outages.

use std::process::Command;
use std::time::Instant;

use ringpost_testkit::client::Client;
use ringpost_testkit::issuer::{Issuer, KeyFile, now};
use ringpost_testkit::node::{Node, Signal, built_binary};
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use ringpost_testkit::{Cluster, http};
use serde_json::{Value, json};

use super::provider::Provider;
use super::{bearer, url, with_header};

/// A `max-age`, in seconds, that outlasts any test.
const LONG_MAX_AGE: u32 = 900;

fn status(node: &Node, token: &str) -> u16 {
    let headers = [("Authorization", &*bearer(token))];
    let response = http::get_with(node.listen, "/locate", &headers);
    response.expect("a response").status
}

fn status_of(node: &Node, issuer: &Issuer) -> u16 {
    status(node, &issuer.token("alice", 600))
}

fn wait_for_keys(node: &Node) {
    wait_until(TIMEOUT, "the node has keys", || {
        node.metric("ringpost_key_urls_without_keys") == 0
    });
}

/// Sends a Centrifugo command and returns its reply.
fn command(client: &mut Client, id: u32, name: &str, fields: &Value) -> Value {
    client.send_json(&json!({"id": id, name: fields}));
    client
        .find(TIMEOUT, |message| message["id"] == id)
        .expect("a reply")
}

fn centrifuge(node: &Node, token: &str) -> (Client, Value) {
    let url = format!("ws://{}/connection/websocket", node.listen);
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let reply = command(&mut client, 1, "connect", &json!({"token": token}));
    (client, reply)
}

#[test]
fn new_keys_work_on_first_use_and_withdrawn_keys_stop_working() {
    let [first, second, third, fourth, own] = ["1", "2", "3", "4", "own"].map(Issuer::new);
    let provider = Provider::start();
    let file = KeyFile::of(&[&own]);
    provider.publish(&[&first], LONG_MAX_AGE);
    let keys = format!("{},{}", provider.url("/keys"), file.name());
    let cluster = Cluster::of(1, &["--jwt-keys", &keys]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    assert_eq!(
        [&first, &own].map(|token| status_of(node, token)),
        [200, 200]
    );
    assert_eq!(provider.requests(), 1, "known keys need no fetch");

    provider.publish(&[&first, &second], LONG_MAX_AGE);
    let (mut client, reply) = centrifuge(node, &second.token("alice", 600));
    assert!(reply["connect"].is_object(), "{reply}");
    provider.publish(&[&first, &third], LONG_MAX_AGE);
    let token = third.token("alice", 600);
    let reply = command(&mut client, 2, "refresh", &json!({"token": token}));
    assert!(reply["refresh"].is_object(), "{reply}");
    provider.publish(&[&first, &fourth], 1);
    let token = fourth.sign(&json!({"sub": "alice", "channel": "paid"}));
    let subscribe = json!({"channel": "paid", "token": token});
    let reply = command(&mut client, 3, "subscribe", &subscribe);
    assert!(reply["subscribe"].is_object(), "{reply}");

    provider.publish(&[&fourth], LONG_MAX_AGE);
    wait_until(3 * TIMEOUT, "the withdrawn key is rejected", || {
        status_of(node, &first) == 401
    });
    let (_, reply) = centrifuge(node, &first.token("alice", -600));
    assert_eq!(
        reply["error"]["code"], 109,
        "the client is told to refresh its token"
    );
}

#[test]
fn new_key_with_an_old_kid_works_immediately_and_forgeries_cause_few_fetches() {
    let (provider, [old, new, forger]) = (Provider::start(), ["main"; 3].map(Issuer::new));
    provider.publish(&[&old], LONG_MAX_AGE);
    let cluster = Cluster::of(1, &["--jwt-keys", &provider.url("/keys")]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let started = Instant::now();
    provider.publish(&[&new], LONG_MAX_AGE);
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
fn unknown_keys_cause_few_fetches_and_then_fail_temporarily() {
    let provider = Provider::start();
    let known = Issuer::new("known");
    provider.publish(&[&known], LONG_MAX_AGE);
    let cluster = Cluster::of(1, &["--jwt-keys", &provider.url("/keys")]);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let started = Instant::now();
    let unknown_key = |number: usize| status_of(node, &Issuer::new(&number.to_string()));
    let statuses: Vec<_> = (0..40).map(unknown_key).collect();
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
fn cached_keys_survive_a_provider_outage_and_a_restart() {
    let (provider, [old, new]) = (Provider::start(), ["old", "new"].map(Issuer::new));
    provider.publish(&[&old], LONG_MAX_AGE);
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
        provider.respond("/keys", status, body);
        // Wait for two errors, because one fetch may already have been in flight.
        let errors = node.metric("ringpost_key_fetch_errors_total");
        wait_until(TIMEOUT, "fetches fail", || {
            node.signal(Signal::Hangup);
            node.metric("ringpost_key_fetch_errors_total") > errors + 1
        });
        assert_eq!(status_of(node, &old), 200, "{status}");
    }
    assert_eq!(node.metric("ringpost_key_urls_failing"), 1);
    assert!(
        !node
            .wait_for_log("keys cannot be fetched")
            .contains("hidden")
    );

    node.signal(Signal::Kill);
    node.start();
    cluster.wait_settled(3 * TIMEOUT);
    let node = &cluster.nodes[0];
    wait_for_keys(node);
    let good = old.token("alice", 600);
    let unknown = new.token("alice", 600);
    let mut native = with_header(&url(node, ""), &good)
        .connect()
        .expect("the key was saved");
    let (mut client, _) = centrifuge(node, &good);

    provider.hang();
    assert_eq!(status(node, &unknown), 503);
    let (mut rejected, reply) = centrifuge(node, &unknown);
    assert_eq!(reply["error"]["temporary"], true, "{reply}");
    assert_eq!(rejected.read_to_close(TIMEOUT).1, Some(1013));
    let subscription_token = new.sign(&json!({"sub": "alice", "channel": "paid"}));
    for (id, name, fields) in [
        (2, "refresh", json!({"token": unknown})),
        (
            3,
            "subscribe",
            json!({"channel": "paid", "token": subscription_token}),
        ),
    ] {
        let reply = command(&mut client, id, name, &fields);
        assert_eq!(reply["error"]["temporary"], true, "{reply}");
    }
    native.send_json(&json!({"type": "auth", "id": "a", "token": unknown}));
    let receipt = native
        .find(TIMEOUT, |message| message["id"] == "a")
        .expect("a receipt");
    assert_eq!(receipt["error"]["code"], "unreachable", "{receipt}");
    assert_eq!(node.metric("ringpost_tokens_deferred_total"), 5);
    assert_eq!(node.metric("ringpost_unauthorized_total"), 0);
}

#[test]
fn issuers_keys_verify_only_its_own_tokens() {
    const DISCOVERY: &str = "/realm/.well-known/openid-configuration";
    let provider = Provider::start();
    let shared = Issuer::new("k");
    let ours = provider.url("/realm");
    let theirs = provider.url("/other");
    let describe = |issuer: &str| {
        let document = json!({"issuer": issuer, "jwks_uri": provider.url("/keys")});
        provider.respond(DISCOVERY, "200 OK", &document.to_string());
    };
    provider.respond("/realm", "200 OK", r#"{"realm":"ours"}"#);
    provider.publish(&[&shared], LONG_MAX_AGE);
    describe(&theirs);
    let check = [
        "serve",
        "--check",
        "--id=n1",
        "--data-dir=none",
        "--jwt-keys",
        &ours,
    ];
    let checked = Command::new(built_binary())
        .args(check)
        .output()
        .expect("the binary starts");
    let output = String::from_utf8_lossy(&checked.stderr);
    assert!(checked.status.success(), "{output}");
    assert!(output.contains("it describes the issuer"), "{output}");
    let mut check_with_issuer = Command::new(built_binary());
    check_with_issuer.args(check).args(["--jwt-issuer", &ours]);
    let checked = check_with_issuer.output().expect("the binary starts");
    let output = String::from_utf8_lossy(&checked.stderr);
    assert!(!checked.status.success(), "{output}");
    assert!(output.contains("could not verify any token"), "{output}");

    let cluster = Cluster::of(1, &["--jwt-keys", &ours]);
    let node = &cluster.nodes[0];
    let token_from =
        |issuer: &str| shared.sign(&json!({"sub": 7, "iss": issuer, "exp": now() + 600}));
    assert_eq!(status(node, &token_from(&theirs)), 503);
    assert_eq!(node.metric("ringpost_key_urls_without_keys"), 1);
    describe(&ours);
    wait_until(3 * TIMEOUT, "the node has keys", || {
        status(node, &token_from(&ours)) == 200
    });
    assert_eq!(status(node, &token_from(&theirs)), 401);
}
