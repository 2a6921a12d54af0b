//! Invalid handshakes get an HTTP error, and incomplete ones time out.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ringpost_testkit::client::KEY;
use ringpost_testkit::http::exchange;
use ringpost_testkit::{Client, Cluster, Handshake, Response};

use super::upgrade;

/// Sends a raw request and asserts that the response has one of these statuses.
#[track_caller]
fn expect_status(cluster: &Cluster, name: &str, request: &str, statuses: &[u16]) -> Response {
    let response = exchange(cluster.nodes[0].listen, request.as_bytes())
        .unwrap_or_else(|e| panic!("{name}: disconnected without a response ({e})"));
    assert!(statuses.contains(&response.status), "{name}: {response:?}");
    response
}

/// A case's name, request, and acceptable response statuses.
type BadCase = (&'static str, String, &'static [u16]);

/// Returns handshakes with an invalid host, key or body.
fn bad_heads(valid: &str, host: &str) -> Vec<BadCase> {
    let key = format!("Sec-WebSocket-Key: {KEY}\r\n");
    let with = |more: &str| valid.replace("\r\n\r\n", &format!("\r\n{more}\r\n\r\n"));
    vec![
        ("no Host", valid.replace(host, ""), &[400]),
        ("two Hosts", valid.replace(host, &host.repeat(2)), &[400]),
        ("no key", valid.replace(&key, ""), &[400]),
        ("two keys", valid.replace(&key, &key.repeat(2)), &[400]),
        ("a short key", valid.replace(KEY, "c2hvcnQ="), &[400]),
        (
            "a key that is not base64",
            valid.replace(KEY, "dGhlIHNhbXBsZSBub25j!!=="),
            &[400],
        ),
        (
            "a key without padding",
            valid.replace(KEY, &KEY[..22]),
            &[400],
        ),
        ("a body", with("Content-Length: 5") + "hello", &[400]),
        (
            "chunks",
            with("Transfer-Encoding: chunked") + "0\r\n\r\n",
            &[400],
        ),
        (
            "a length and chunks",
            with("Content-Length: 3\r\nTransfer-Encoding: chunked") + "0\r\n\r\n",
            &[400],
        ),
    ]
}

/// Returns requests that are invalid for other reasons.
fn bad_requests(valid: &str) -> Vec<BadCase> {
    let with = |more: &str| valid.replace("\r\n\r\n", &format!("\r\n{more}\r\n\r\n"));
    vec![
        ("POST", valid.replacen("GET", "POST", 1), &[405]),
        ("PUT", valid.replacen("GET", "PUT", 1), &[405]),
        (
            "HTTP/1.0",
            valid.replacen("HTTP/1.1", "HTTP/1.0", 1),
            &[400, 426, 505],
        ),
        (
            "version 12",
            valid.replace("Version: 13", "Version: 12"),
            &[426],
        ),
        (
            "no version",
            valid.replace("Sec-WebSocket-Version: 13\r\n", ""),
            &[400, 426],
        ),
        (
            "no Upgrade",
            valid.replace("Upgrade: websocket\r\n", ""),
            &[426],
        ),
        (
            "another Upgrade",
            valid.replace("Upgrade: websocket", "Upgrade: h2c"),
            &[426],
        ),
        (
            "no Connection",
            valid.replace("Connection: Upgrade", "Connection: close"),
            &[400, 426],
        ),
        ("another path", valid.replace("/ws?", "/nothing?"), &[404]),
        ("a subpath", valid.replace("/ws?", "/ws/x?"), &[404]),
        ("not HTTP", "\u{16}\u{3}\u{1}\r\n\r\n".to_owned(), &[400]),
        (
            "a long header",
            with(&format!("X-Long: {}", "x".repeat(40_000))),
            &[431],
        ),
        (
            "many headers",
            with(&vec!["X-Many: x"; 200].join("\r\n")),
            &[431],
        ),
        (
            "a long target",
            valid.replace("alice", &"a".repeat(40_000)),
            &[400, 414, 431],
        ),
    ]
}

#[test]
fn an_invalid_handshake_gets_an_http_error() {
    let cluster = Cluster::of(1, &[]);
    let valid = upgrade(&cluster, 0);
    expect_status(&cluster, "a valid handshake", &valid, &[101]);
    let host = format!("Host: {}\r\n", cluster.nodes[0].listen);
    let cases = [bad_heads(&valid, &host), bad_requests(&valid)].concat();
    for (name, request, statuses) in cases {
        let response = expect_status(&cluster, name, &request, statuses);
        if response.status == 426 {
            assert_eq!(
                response.header("sec-websocket-version"),
                Some("13"),
                "{name}"
            );
        }
        if response.status == 405 {
            assert!(
                response.header("allow").is_some_and(|a| a.contains("GET")),
                "{name}"
            );
        }
    }
    expect_status(
        &cluster,
        "a valid handshake after the invalid ones",
        &valid,
        &[101],
    );
}

#[test]
fn an_invalid_query_gets_400() {
    let cluster = Cluster::of(1, &[]);
    let long = format!("user={}", "a".repeat(257));
    let without_user = upgrade(&cluster, 0).replace("user=alice&hop=1", "");
    expect_status(&cluster, "no user", &without_user, &[401]);
    for query in [
        "user=",
        "user=a&user=b",
        "user=a&us%65r=a",
        "user=%ff",
        "user=a%0ab",
        &long,
        "user=a&epoch=0",
        "user=a&offset=0",
        "user=a&epoch=0&offset=9007199254740992",
        "user=a&epoch=a.b&offset=0",
        "user=a&redirect=sideways",
        "user=a&redirect=http&redirect=http",
        "user=a&hop=1&hop=1",
    ] {
        let request = upgrade(&cluster, 0).replace("user=alice&hop=1", query);
        expect_status(&cluster, query, &request, &[400]);
        if !query.contains("redirect") && !query.contains("hop") {
            let response = cluster.nodes[0].get(&format!("/locate?{query}"));
            assert_eq!(response.status, 400, "/locate?{query}");
        }
    }
    for (query, user) in [
        ("user=a+b", "a b"),
        ("user=Zo%C3%AB%20%2B1", "Zoë +1"),
        ("us%65r=alice", "alice"),
        ("colour=red&user=alice&colour=blue", "alice"),
        ("user=%F0%9F%A6%80&", "🦀"),
        (&long[..5 + 256], &long[5..5 + 256]),
    ] {
        let url = format!("ws://{}/ws?{query}", cluster.nodes[0].listen);
        let mut client = Client::connect(&url).expect("the handshake succeeds");
        assert_eq!(client.expect("welcome")["user"], user, "{query}");
    }
}

#[test]
fn every_node_decodes_a_user_id_in_the_same_way() {
    let cluster = Cluster::of(3, &[]);
    for (query_user, user) in [("a+b%2Bc%26d", "a b+c&d"), ("Zo%c3%ab", "Zoë")] {
        let owner = cluster.owner(query_user);
        for node in &cluster.nodes {
            let (_, welcome) = Client::welcomed(&node.url(query_user));
            assert_eq!(welcome["user"], user);
            assert_eq!(welcome["node"], cluster.nodes[owner].id.as_str());
        }
    }
}

#[test]
fn only_the_ringpost_subprotocol_is_selected() {
    let cluster = Cluster::of(1, &[]);
    let ours = "ringpost.v1.json";
    for (offered, selected) in [
        (None, None),
        (Some("ringpost.v1.json"), Some(ours)),
        (Some("chat, ringpost.v1.json"), Some(ours)),
        (Some("ringpost.v1.json, ringpost.bearer.abc"), Some(ours)),
        (Some("ringpost.bearer.abc, ringpost.v1.json"), Some(ours)),
        (Some("chat"), None),
        (Some("ringpost.bearer.abc"), None),
    ] {
        let mut handshake = Handshake::to(&cluster.nodes[0].url("alice"));
        if let Some(offered) = offered {
            handshake = handshake.header("Sec-WebSocket-Protocol", offered);
        }
        let mut client = handshake.connect().expect("the handshake succeeds");
        assert_eq!(
            client.head.header("sec-websocket-protocol"),
            selected,
            "{offered:?}"
        );
        client.expect("welcome");
    }
    let mut client = Handshake::to(&cluster.nodes[0].url("alice"))
        .header("Sec-WebSocket-Extensions", "permessage-deflate")
        .connect()
        .expect("the handshake succeeds");
    client.expect("welcome");
}

/// Deadline for dropping a handshake when the timeout is 1 s. It is below the default timeout of 10
/// s, to prove that the flag took effect.
const DROP_DEADLINE: Duration = Duration::from_secs(8);

#[test]
fn an_incomplete_handshake_is_dropped_after_the_timeout() {
    let cluster = Cluster::of(1, &["--handshake-timeout", "1s"]);
    let valid = upgrade(&cluster, 0);
    for sent in [0, 20, valid.len() - 2] {
        let start = Instant::now();
        let mut stream = TcpStream::connect(cluster.nodes[0].listen).expect("a connection");
        let timeout = Some(Duration::from_secs(15));
        stream.set_read_timeout(timeout).expect("a valid timeout");
        stream
            .write_all(&valid.as_bytes()[..sent])
            .expect("an open connection");
        let mut response = Vec::new();
        let end = stream.read_to_end(&mut response);
        let took = start.elapsed();
        let text = String::from_utf8_lossy(&response);
        let kind = end.err().map(|e| e.kind());
        assert!(
            took < DROP_DEADLINE,
            "{sent} bytes: {took:?} {kind:?} {text}"
        );
        assert!(took > Duration::from_millis(500), "{sent} bytes: {took:?}");
        assert!(text.is_empty() || text.contains(" 408 "), "{text}");
    }
    // Trickling bytes does not extend the timeout.
    let mut stream = TcpStream::connect(cluster.nodes[0].listen).expect("a connection");
    let poll = Some(Duration::from_millis(100));
    stream.set_read_timeout(poll).expect("a valid timeout");
    let start = Instant::now();
    for byte in valid.bytes() {
        let ended = stream.write_all(&[byte]).is_err();
        if ended || matches!(stream.read(&mut [0; 512]), Ok(0)) {
            break;
        }
        let elapsed = start.elapsed();
        assert!(elapsed < DROP_DEADLINE, "not dropped after {elapsed:?}");
    }
    // The timeout does not apply to established sessions.
    let (mut client, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    assert_eq!(client.text(Duration::from_millis(1_500)), None);
    client.assert_quiet_and_alive();
}
