//! User authentication: tokens, tickets, expiry and key rotation.

mod access;
mod algorithms;
mod calls;
mod embedded;
mod expiry;
mod libraries;
pub mod logins;
mod moderation;
pub mod provider;
mod urls;

use std::process::Command;
use std::time::Duration;

use ringpost_testkit::Cluster;
use ringpost_testkit::client::{Client, Handshake};
use ringpost_testkit::http;
use ringpost_testkit::issuer::{Issuer, KeyFile};
use ringpost_testkit::node::{Node, Signal, built_binary};
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use serde_json::json;

fn bearer(token: &str) -> String {
    format!("Bearer {token}")
}

fn url(node: &Node, query: &str) -> String {
    format!("ws://{}/ws?{query}", node.listen)
}

fn with_header(url: &str, token: &str) -> Handshake {
    Handshake::to(url).header("Authorization", &bearer(token))
}

/// Starts a cluster that verifies tokens against `keys`, with no clock leeway.
fn cluster(count: usize, keys: &KeyFile, args: &[&str]) -> Cluster {
    let flags = ["--jwt-keys", keys.name(), "--jwt-leeway", "0s"];
    Cluster::of(count, &[&flags, args].concat())
}

/// Returns a user that is owned by the given node.
fn user_of(cluster: &Cluster, issuer: &Issuer, node: usize) -> String {
    let node_id = &cluster.nodes[node].id;
    let user = |number: usize| format!("user{number}");
    let located = |at: &Node, user: &str| {
        let header = bearer(&issuer.token(user, 60));
        let headers = [("Authorization", &*header)];
        let response = http::get_with(at.listen, "/locate", &headers);
        response.expect("a response")
    };
    // Nodes exchange ticket keys shortly after their links come up.
    wait_until(TIMEOUT, "all nodes have exchanged ticket keys", || {
        let can_locate = |at: &Node, number| located(at, &user(number)).status == 200;
        cluster
            .nodes
            .iter()
            .all(|at| (0..30).all(|number| can_locate(at, number)))
    });
    (0..10_000)
        .map(user)
        .find(|user| located(&cluster.nodes[0], user).json()["node"] == node_id.as_str())
        .expect("every node owns some users")
}

#[test]
fn accepts_a_token_in_the_header_subprotocol_or_query() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &[]);
    let node = &cluster.nodes[0];
    let token = issuer.token("alice", 60);
    let offered = format!("ringpost.bearer.{token}, ringpost.v1.json");
    for handshake in [
        with_header(&url(node, "x=1"), &token),
        Handshake::to(&url(node, "")).header("Sec-WebSocket-Protocol", &offered),
        Handshake::to(&url(node, &format!("user=alice&token={token}"))),
    ] {
        let mut client = handshake.connect().expect("the token is accepted");
        assert_eq!(client.expect("welcome")["user"], "alice");
    }
    let mut request = Handshake::to(&url(node, "")).header("Sec-WebSocket-Protocol", &offered);
    request = request.header("Authorization", &bearer(&issuer.token("bob", 60)));
    let mut client = request.connect().expect("the token is accepted");
    let user = client.expect("welcome");
    assert_eq!(
        user["user"], "bob",
        "the header takes precedence over the subprotocol"
    );
}

#[test]
fn invalid_tokens_are_rejected_with_a_status_or_a_close_code() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &["--jwt-audience", "chat"]);
    let node = &cluster.nodes[0];
    let exp = ringpost_testkit::issuer::now() + 60;
    let good = issuer.sign(&json!({"sub": "alice", "aud": "chat", "exp": exp}));
    assert!(with_header(&url(node, ""), &good).connect().is_ok());
    let impostor = Issuer::new("k");
    let bad = [
        ("", "no token"),
        ("x.y.z", "not a token"),
        (
            &impostor.sign(&json!({"sub": "alice", "aud": "chat"})),
            "signature",
        ),
        (
            &issuer.sign(&json!({"sub": "alice", "aud": "chat", "exp": exp - 61})),
            "expired",
        ),
        (&issuer.sign(&json!({"sub": "alice"})), "aud"),
        (&issuer.sign(&json!({"aud": "chat"})), "sub"),
    ];
    for (token, word) in bad {
        let query = format!("token={token}");
        let query = if token.is_empty() {
            "user=alice"
        } else {
            &query
        };
        for target in ["/ws", "/locate"] {
            let rejected = if target == "/ws" {
                Handshake::to(&url(node, query)).connect().err().unwrap()
            } else {
                node.get(&format!("{target}?{query}"))
            };
            assert_eq!(rejected.status, 401, "{word}: {rejected:?}");
            assert_eq!(rejected.header("www-authenticate"), Some("Bearer"));
            assert_eq!(rejected.header("cache-control"), Some("no-store"));
            assert!(rejected.text().contains(word), "{rejected:?}");
            let dump = format!("{rejected:?}");
            assert!(token.is_empty() || !dump.contains(token), "{dump}");
        }
        let framed = url(node, &format!("{query}&redirect=frame"));
        let mut client = Client::connect(&framed).unwrap_or_else(|r| panic!("{r:?}"));
        let (texts, code) = client.read_to_close(TIMEOUT);
        assert_eq!(code, Some(4501), "{word}");
        assert!(texts[0].contains(r#""type":"error","code":"not_allowed""#));
    }
    let other = with_header(&url(node, "user=bob"), &good).connect();
    assert_eq!(other.err().unwrap().status, 403);
    let framed = url(node, "user=bob&redirect=frame");
    let mut client = with_header(&framed, &good).connect().unwrap();
    assert_eq!(client.read_to_close(TIMEOUT).1, Some(4503));
    // Each invalid token was rejected three times, and the other user's token twice.
    assert_eq!(node.metric("ringpost_unauthorized_total"), 3 * 6 + 2);
}

#[test]
fn redirect_ticket_is_valid_once_for_one_node_and_user() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(3, &keys, &[]);
    let start = &cluster.nodes[0];
    let owner = &cluster.nodes[1];
    let third = &cluster.nodes[2];
    let user = user_of(&cluster, &issuer, 1);
    let token = issuer.token(&user, 60);
    let redirected = || {
        let start_url = url(start, &format!("a=b&token={token}"));
        let response = Handshake::to(&start_url).connect().expect_err("a 307");
        assert_eq!(response.status, 307, "{response:?}");
        assert_eq!(response.header("cache-control"), Some("no-store"));
        let location = response
            .header("location")
            .expect("a 307 has a Location")
            .to_owned();
        let dump = format!("{location}{}", response.text());
        assert!(!dump.contains(&token) && !dump.contains("token="), "{dump}");
        format!("ws:{location}")
    };
    let to = redirected();
    assert!(to.starts_with(&format!("ws://{}/ws?a=b&hop=1&ticket=", owner.listen)));
    let mut client = Client::connect(&to).expect("the ticket is valid");
    assert_eq!(client.expect("welcome")["user"], user.as_str());
    let again = Client::connect(&to).expect_err("the ticket was already used");
    assert_eq!(again.status, 401, "{again:?}");
    let elsewhere = redirected().replace(&owner.listen.to_string(), &third.listen.to_string());
    assert_eq!(Client::connect(&elsewhere).err().unwrap().status, 401);
    let another_user = format!("{}&user=mallory", redirected());
    assert_eq!(Client::connect(&another_user).err().unwrap().status, 403);
    let mut forged = redirected();
    let last = if forged.pop() == Some('A') { 'B' } else { 'A' };
    forged.push(last);
    assert_eq!(Client::connect(&forged).err().unwrap().status, 401);
    // A ticket takes precedence over a token. The token on its own still works.
    let both = with_header(&to, &token).connect();
    assert_eq!(both.err().unwrap().status, 401);
    assert!(with_header(&url(owner, ""), &token).connect().is_ok());
}

#[test]
fn behind_one_url_every_node_serves_every_user_and_a_drain_closes_sessions() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let mut cluster = cluster(3, &keys, &["--advertise-url", "ws://127.0.0.1:9"]);
    let user = user_of(&cluster, &issuer, 1);
    let token = issuer.token(&user, 3600);
    let visit = |node: &Node| {
        let client = with_header(&url(node, ""), &token).connect();
        let mut client = client.expect("every node serves the user");
        assert_eq!(client.expect("welcome")["node"], node.id.as_str());
        client
    };
    let mut guest = visit(&cluster.nodes[0]);
    visit(&cluster.nodes[1]);
    visit(&cluster.nodes[2]);
    // The ticket is valid on every node, because the load balancer chooses which one the client
    // reaches.
    let header = bearer(&token);
    for node in &cluster.nodes {
        let headers = [("Authorization", &*header)];
        let located = http::get_with(cluster.nodes[0].listen, "/locate", &headers);
        let located = located.expect("a response").json()["url"].to_string();
        let located = located.trim_matches('"');
        let here = located.replace("127.0.0.1:9", &node.listen.to_string());
        let mut client = Client::connect(&here).expect("the ticket is valid");
        assert_eq!(client.expect("welcome")["user"], user.as_str());
        assert_eq!(
            Client::connect(&here).err().unwrap().status,
            401,
            "the ticket was already used"
        );
    }
    let log = cluster.nodes[0].wait_for_log("same --advertise-url");
    let warnings = log
        .lines()
        .filter(|line| line.contains("same --advertise-url"));
    assert_eq!(warnings.count(), 1, "{log}");
    cluster.nodes[0].signal(Signal::Terminate);
    let (messages, code) = guest.read_to_close(3 * TIMEOUT);
    assert_eq!(code, Some(1012), "{messages:?}");
    assert!(
        messages.iter().all(|text| !text.contains("url")),
        "the client got a URL: {messages:?}"
    );
}

#[test]
fn draining_node_does_not_consume_tickets() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let mut cluster = cluster(2, &keys, &[]);
    let user = user_of(&cluster, &issuer, 1);
    let token = issuer.token(&user, 60);
    let start_url = url(&cluster.nodes[0], &format!("token={token}"));
    let redirect = Handshake::to(&start_url).connect().expect_err("a 307");
    let to = format!(
        "ws:{}",
        redirect.header("location").expect("a 307 has a Location")
    );
    // A session that ignores redirects keeps the draining node running.
    let stays = url(&cluster.nodes[1], "redirect=never");
    let mut stays = with_header(&stays, &token).connect().expect("101");
    stays.expect("welcome");
    cluster.nodes[1].signal(ringpost_testkit::Signal::Terminate);
    wait_until(TIMEOUT, "the node drains", || {
        cluster.nodes[1].get_admin("/readyz").status == 503
    });
    for _ in 0..2 {
        let rejection = Client::connect(&to).expect_err("a draining node rejects the client");
        assert_eq!(rejection.status, 503, "{rejection:?}");
    }
}

#[test]
fn browser_gets_a_ticket_from_locate_or_the_redirect_message() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(2, &keys, &[]);
    let start = &cluster.nodes[0];
    let owner = &cluster.nodes[1];
    for (node, at) in [(start, 0), (owner, 1)] {
        let user = user_of(&cluster, &issuer, at);
        let header = bearer(&issuer.token(&user, 60));
        let response = http::get_with(start.listen, "/locate", &[("Authorization", &header)]);
        let response = response.expect("a response").json();
        assert_eq!(response["node"], node.id.as_str());
        let to = response["url"].as_str().expect("a URL");
        assert!(Client::connect(to).is_ok(), "{to}");
        assert_eq!(Client::connect(to).err().unwrap().status, 401);
    }
    let user = user_of(&cluster, &issuer, 1);
    let offered = format!("ringpost.bearer.{}", issuer.token(&user, 60));
    let mut browser = Handshake::to(&url(start, "redirect=frame"))
        .header("Sec-WebSocket-Protocol", &offered)
        .connect()
        .expect("101");
    let redirect = browser.expect("redirect");
    let to = redirect["url"].as_str().expect("a URL");
    assert!(to.contains("&ticket="), "{to}");
    assert_eq!(browser.read_to_close(TIMEOUT).1, Some(4307));
    let (_client, welcome) = Client::welcomed(to);
    assert_eq!(welcome["user"], user.as_str());
}

#[test]
fn drain_redirect_includes_a_ticket() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let mut cluster = cluster(2, &keys, &[]);
    let user = user_of(&cluster, &issuer, 1);
    let token = issuer.token(&user, 3600);
    let mut client = with_header(&url(&cluster.nodes[1], ""), &token)
        .connect()
        .expect("the token is accepted");
    client.expect("welcome");
    cluster.nodes[1].signal(Signal::Terminate);
    let redirect = client.expect("redirect");
    assert_eq!(redirect["reason"], "drain");
    let (_moved, welcome) = Client::welcomed(redirect["url"].as_str().expect("a URL"));
    assert_eq!(welcome["user"], user.as_str());
    assert_eq!(welcome["node"], "n1");
}

#[test]
fn token_expiry_is_announced_and_then_closes_the_session() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &["--token-warning", "1h"]);
    let node = &cluster.nodes[0];
    let mut client = with_header(&url(node, ""), &issuer.token("alice", 8))
        .connect()
        .expect("the token is accepted");
    client.expect("welcome");
    let warning = client.expect("token_expiring");
    let left = warning["in_ms"].as_u64().expect("a number");
    assert!((1..=8000).contains(&left), "{warning}");
    let (texts, code) = client.read_to_close(2 * TIMEOUT);
    assert_eq!(code, Some(4501));
    assert_eq!(texts.len(), 1, "the warning is sent only once: {texts:?}");
    assert!(texts[0].contains("expired"), "{texts:?}");
    assert_eq!(node.metric("ringpost_tokens_expired_total"), 1);
}

#[test]
fn renewing_the_token_keeps_the_session_open() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(1, &keys, &["--token-warning", "1h"]);
    let node = &cluster.nodes[0];
    let mut client = with_header(&url(node, ""), &issuer.token("alice", 8))
        .connect()
        .expect("the token is accepted");
    client.expect("welcome");
    client.expect("token_expiring");
    let renew = |client: &mut Client, id: &str, token: &str| {
        client.send_json(&json!({"type": "auth", "id": id, "token": token}));
        client.reply_to(id, TIMEOUT)
    };
    let bad = [
        issuer.token("bob", 60),
        issuer.token("alice", -1),
        Issuer::new("k").token("alice", 60),
        "x".to_owned(),
    ];
    for (number, token) in bad.iter().enumerate() {
        let receipt = renew(&mut client, &format!("bad{number}"), token);
        assert_eq!(receipt["error"]["code"], "not_allowed", "{receipt}");
    }
    let receipt = renew(&mut client, "good", &issuer.token("alice", 16));
    assert_eq!(
        receipt,
        json!({"type": "receipt", "id": "good", "status": "accepted"})
    );
    // The warning for the new token arrives when the first token expires.
    let warning = client.expect("token_expiring");
    assert!(warning["in_ms"].as_u64() > Some(8000), "{warning}");
    let (_, code) = client.read_to_close(Duration::from_secs(30));
    assert_eq!(code, Some(4501));
}

#[test]
fn changed_keys_are_reloaded_and_a_broken_file_is_ignored() {
    let old = Issuer::new("old");
    let new = Issuer::new("new");
    let keys = KeyFile::of(&[&old]);
    let cluster = cluster(1, &keys, &[]);
    let node = &cluster.nodes[0];
    let is_accepted = |issuer: &Issuer| {
        with_header(&url(node, ""), &issuer.token("alice", 60))
            .connect()
            .is_ok()
    };
    assert!(is_accepted(&old) && !is_accepted(&new));
    keys.write(&[&old, &new]);
    wait_until(TIMEOUT, "the new key is accepted", || is_accepted(&new));
    assert!(is_accepted(&old));
    keys.write_text("{\"keys\":[]}");
    let errors = || node.metric("ringpost_key_reload_errors_total");
    wait_until(TIMEOUT, "the broken file is counted", || errors() == 1);
    assert!(is_accepted(&old) && is_accepted(&new));
    keys.write(&[&new]);
    wait_until(TIMEOUT, "the old key is rejected", || !is_accepted(&old));
    assert!(is_accepted(&new));
    // The node counts a reload only after switching to the new keys.
    wait_until(TIMEOUT, "both changes are counted", || {
        node.metric("ringpost_key_reloads_total") == 2
    });
}

#[test]
fn cli_sends_and_locates_with_a_token_from_the_environment() {
    let issuer = Issuer::new("k");
    let keys = KeyFile::of(&[&issuer]);
    let cluster = cluster(2, &keys, &[]);
    let user = user_of(&cluster, &issuer, 1);
    let token = issuer.token(&user, 3600);
    let node = cluster.nodes[0].listen.to_string();
    let run = |words: &[&str], token: Option<&str>| {
        let mut command = Command::new(built_binary());
        command.args(words).args(["--node", &node]);
        command.env_remove("RINGPOST_TOKEN");
        command.envs(token.map(|token| ("RINGPOST_TOKEN", token)));
        let output = command.output().expect("the command starts");
        let text = [output.stdout, output.stderr].concat();
        (
            output.status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        )
    };
    let (sent, text) = run(
        &["send", "--from", &user, "--to", "bob", "hi"],
        Some(&token),
    );
    assert!(
        sent && text.contains(r#""status":"accepted","replicas":2"#),
        "{text}"
    );
    let (located, text) = run(&["locate", &user], Some(&token));
    assert!(located && text.contains("n2"), "{text}");
    for words in [
        &["send", "--from", &user, "--to", "bob", "hi"][..],
        &["locate", &user],
    ] {
        let (done, text) = run(words, None);
        assert!(
            !done && text.contains("--token or RINGPOST_TOKEN"),
            "{text}"
        );
    }
    let (_, help) = run(&["send", "--help"], Some(&token));
    assert!(!help.contains(&token), "{help}");
}

#[test]
fn insecure_users_mode_does_not_accept_tokens() {
    let cluster = Cluster::of(1, &[]);
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    client.send_json(&json!({"type": "auth", "id": "a", "token": "x"}));
    let receipt = client.reply_to("a", TIMEOUT);
    assert_eq!(receipt["error"]["code"], "unsupported", "{receipt}");
}
