//! Tests for `locate`, `status` and `send`, mostly against scripted servers.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use sha1::{Digest, Sha1};

use super::checking::Secret;
use super::serving::Serving;
use super::{output, ringpost};

/// Starts an HTTP server that replies to each connection with the next response. Returns its
/// address and a thread that yields the request heads.
fn server(responses: Vec<String>) -> (String, thread::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let heads = thread::spawn(move || {
        let respond = |response: String| {
            let (mut stream, _) = listener.accept().unwrap();
            let head = read_head(&mut stream);
            stream.write_all(response.as_bytes()).unwrap();
            head
        };
        responses.into_iter().map(respond).collect()
    });
    (address, heads)
}

pub fn read_head(stream: &mut TcpStream) -> String {
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    String::from_utf8(head).unwrap()
}

fn http(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}")
}

#[test]
fn locate_prints_a_row_for_each_user_and_reports_failures() {
    let (node, heads) = server(vec![
        http(
            "200 OK",
            r#"{"user":"a b","node":"n2","url":"ws://h:1/ws?user=a+b&hop=1"}"#,
        ),
        http(
            "429 Too Many Requests",
            r#"{"error":{"code":"rate_limited","message":"slow"}}"#,
        ),
    ]);
    let (code, out, error) = output(
        ringpost("locate --node")
            .arg(format!("ws://{node}"))
            .args(["a b", "c"]),
    );
    assert_eq!(code, 1);
    assert!(
        out.contains("USER") && out.contains("a b   n2    ws://h:1/ws?user=a+b&hop=1"),
        "{out}"
    );
    assert!(
        error.contains("c: ") && error.contains("429") && error.contains("slow"),
        "{error}"
    );
    let heads = heads.join().unwrap();
    assert!(
        heads[0].starts_with("GET /locate?user=a%20b HTTP/1.1\r\n"),
        "{heads:?}"
    );
    assert!(
        heads[0]
            .to_lowercase()
            .contains(&format!("host: {node}\r\n")),
        "{heads:?}"
    );
}

#[test]
fn status_and_locate_suggest_the_right_port_after_a_404() {
    let (node, _) = server(vec![http("404 Not Found", ""), http("404 Not Found", "")]);
    let (code, _, error) = output(ringpost("status --node").arg(&node));
    assert!(code == 1 && error.contains("--admin-listen"), "{error}");
    let (code, _, error) = output(ringpost("locate --node").arg(&node).arg("a"));
    assert!(code == 1 && error.contains("client address"), "{error}");
}

#[test]
fn errors_for_a_wrong_port_or_scheme_include_a_hint() {
    let keys = Secret::new("wrong-port", "0123456789abcdef");
    let nodes = [
        String::new(),
        format!("--api-keys-file {}", keys.0.display()),
    ];
    for node in nodes.map(|more| Serving::start(&more)) {
        let at = |key: &str| node.ready[key].as_str().unwrap().replace("ws://", "");
        let client = at("url");
        let peer = at("peer");
        let admin = at("admin");
        for (line, words) in [
            (
                format!("send --node {admin} --from a --to b hi"),
                "--listen",
            ),
            (format!("locate --node {admin} a"), "--listen"),
            (format!("status --node {client}"), "--admin-listen"),
            (
                format!("send --node {peer} --from a --to b hi"),
                "--peer-listen is for nodes",
            ),
            (
                format!("send --node wss://{client} --from a --to b hi"),
                "no TLS on this port",
            ),
            (
                format!("locate --node https://{client} a"),
                "no TLS on this port",
            ),
        ] {
            let (code, out, error) = output(&mut ringpost(&line));
            assert_eq!((code, out.as_str()), (1, ""), "{line}");
            assert!(error.contains(words), "{line}: {error}");
        }
    }
}

#[test]
fn an_unreachable_node_is_reported_with_exit_code_1() {
    // Port 1 is below the ephemeral range, so no other test can be listening on it.
    let closed = "127.0.0.1:1";
    for line in [
        format!("status --node http://{closed}"),
        format!("locate --node {closed} alice"),
        format!("send --node ws://{closed} --from a --to b hi"),
    ] {
        let (code, out, error) = output(&mut ringpost(&line));
        assert_eq!((code, out.as_str()), (1, ""), "{line}");
        assert!(
            error.contains(&format!("cannot connect to {closed}")),
            "{error}"
        );
    }
}

#[test]
fn send_times_out_if_the_server_never_responds() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let line = format!("send --node {address} --from a --to b --timeout 200ms hi");
    let (code, _, error) = output(&mut ringpost(&line));
    assert!(code == 1 && error.contains("may or may not"), "{error}");
}

#[test]
fn send_retries_while_a_load_balancer_has_no_node() {
    let (balancer, heads) = server(vec![
        http("502 Bad Gateway", ""),
        http("503 Service Unavailable", ""),
        http("401 Unauthorized", "a node"),
    ]);
    let line = format!("send --node {balancer} --from a --to b hi");
    let (code, _, error) = output(&mut ringpost(&line));
    assert!(code == 1 && error.contains("401"), "{error}");
    assert_eq!(heads.join().unwrap().len(), 3);
}

#[test]
fn send_follows_a_redirect_by_its_body_or_its_location_header() {
    let (owner, owner_heads) = server(vec![http("503 Service Unavailable", ""); 2]);
    let body = format!(r#"{{"node":"n2","url":"ws://{owner}/ws?user=a&hop=1"}}"#);
    let (node, heads) = server(vec![
        http("307 Temporary Redirect", &body),
        http(
            &format!("307 Temporary Redirect\r\nLocation: //{owner}/ws?user=a&hop=1"),
            "",
        ),
    ]);
    for _ in 0..2 {
        let line = format!("send --node {node} --from a --to b hi");
        let (code, _, error) = output(&mut ringpost(&line));
        assert!(code == 1 && error.contains("503"), "{error}");
    }
    assert!(heads.join().unwrap()[0].starts_with("GET /ws?user=a&redirect=http HTTP/1.1\r\n"));
    for head in owner_heads.join().unwrap() {
        assert!(
            head.starts_with("GET /ws?user=a&hop=1 HTTP/1.1\r\n"),
            "{head}"
        );
    }
}

/// Builds the reply to a request.
type Reply = fn(&serde_json::Value) -> String;

/// Starts a server that accepts one WebSocket connection, sends `greetings`, and replies to the
/// first request. Returns its address and a thread that yields that request.
fn websocket(
    greetings: Vec<String>,
    reply: impl Fn(&serde_json::Value) -> String + Send + 'static,
) -> (String, thread::JoinHandle<Option<serde_json::Value>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let request = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let head = read_head(&mut stream);
        stream
            .write_all(upgrade_response(&head).as_bytes())
            .unwrap();
        for text in greetings {
            stream.write_all(&short_text_frame(&text)).unwrap();
        }
        let message = read_text_frame(&mut stream)?;
        stream
            .write_all(&short_text_frame(&reply(&message)))
            .unwrap();
        Some(message)
    });
    (address, request)
}

/// Builds the `101 Switching Protocols` response to a handshake request.
pub fn upgrade_response(request: &str) -> String {
    let field = |name: &str| {
        let mut lines = request.lines().filter_map(|line| line.split_once(": "));
        lines
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .unwrap()
            .1
    };
    assert_eq!(field("sec-websocket-protocol"), "ringpost.v1.json");
    let mut hash = Sha1::new();
    hash.update(field("sec-websocket-key"));
    hash.update("258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    let accept = base64::engine::general_purpose::STANDARD.encode(hash.finalize());
    format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accept}\r\n\r\n"
    )
}

fn short_text_frame(text: &str) -> Vec<u8> {
    assert!(text.len() < 126, "the text needs a longer header");
    [&[0x81, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

/// Reads a masked text frame of up to 64 KiB. Returns `None` on EOF or for any other kind of frame.
pub fn read_text_frame(stream: &mut TcpStream) -> Option<serde_json::Value> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).ok()?;
    // A busy client sends unsolicited pongs to show that it is alive.
    let is_pong = head[0] == 0x8a;
    if head[0] != 0x81 && !is_pong {
        return None;
    }
    let mut length = usize::from(head[1] & 0x7f);
    if length == 126 {
        let mut long = [0; 2];
        stream.read_exact(&mut long).unwrap();
        length = usize::from(u16::from_be_bytes(long));
    }
    let mut mask = [0; 4];
    stream.read_exact(&mut mask).unwrap();
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).unwrap();
    if is_pong {
        return read_text_frame(stream);
    }
    payload
        .iter_mut()
        .zip(mask.iter().cycle())
        .for_each(|(byte, mask)| *byte ^= mask);
    Some(serde_json::from_slice(&payload).unwrap())
}

const WELCOME: &str = r#"{"type":"welcome","user":"a","session":"1","node":"n1"}"#;

fn sent(request: &serde_json::Value) -> String {
    format!(
        r#"{{"type":"receipt","id":{},"status":"sent"}}"#,
        request["id"]
    )
}

fn accepted(request: &serde_json::Value) -> String {
    format!(
        r#"{{"type":"receipt","id":{},"status":"accepted","replicas":2}}"#,
        request["id"]
    )
}

fn failed(request: &serde_json::Value) -> String {
    format!(
        r#"{{"type":"receipt","id":{},"status":"failed"}}"#,
        request["id"]
    )
}

#[test]
fn send_prints_its_receipt_and_sets_the_exit_code() {
    let cases: [(&str, i32, Reply, i32); 4] = [
        ("", 1, accepted, 0),
        ("--qos 1", 1, failed, 1),
        ("--qos 0", 0, sent, 0),
        ("--qos 0", 0, failed, 1),
    ];
    for (flag, qos, reply, expected) in cases {
        let other = r#"{"type":"receipt","id":"other","status":"failed"}"#;
        let (node, request) = websocket(vec![WELCOME.into(), other.into()], reply);
        let line = format!("send --node {node} --from a --to b {flag} --json-body");
        let mut command = ringpost(&line);
        let (code, out, error) = output(command.arg(r#"{"n":1}"#));
        assert_eq!(code, expected, "{error}");
        let request = request.join().unwrap().unwrap();
        assert_eq!(out.trim(), reply(&request));
        assert_eq!(
            (&request["type"], &request["qos"]),
            (&"send".into(), &qos.into())
        );
        assert_eq!(request["to"], serde_json::json!({"user": "b"}));
        assert_eq!(request["body"], serde_json::json!({"n": 1}));
    }
}

#[test]
fn send_supports_rooms_and_broadcasts() {
    let room = serde_json::json!({"room": "lobby"});
    let cases: [(&str, serde_json::Value, i32, Reply); 3] = [
        ("--to-room lobby", room.clone(), 1, accepted),
        ("--to-room lobby --qos 0", room, 0, sent),
        ("--everyone", "everyone".into(), 0, sent),
    ];
    for (flags, to, qos, reply) in cases {
        let (node, request) = websocket(vec![WELCOME.into()], reply);
        let line = format!("send --node {node} --from a {flags} hi");
        let (code, out, error) = output(&mut ringpost(&line));
        assert_eq!(code, 0, "{error}");
        let request = request.join().unwrap().unwrap();
        assert_eq!(out.trim(), reply(&request));
        assert_eq!((&request["to"], &request["qos"]), (&to, &qos.into()));
    }
}

#[test]
fn send_needs_exactly_one_recipient() {
    for (flags, named) in [
        ("", "--to-room"),
        ("--to b --to-room r", "--to-room"),
        ("--to-room r --everyone", "--everyone"),
        ("--to-room=", "--to-room"),
        ("--everyone --qos 1", "--qos 0"),
    ] {
        let line = format!("send --node 127.0.0.1:1 --from a {flags} hi");
        let (code, _, error) = output(&mut ringpost(&line));
        assert!(code == 2 && error.contains(named), "{flags}: {error}");
    }
}

#[test]
fn send_follows_a_redirect_message() {
    let (owner, owner_request) = websocket(vec![WELCOME.into()], sent);
    let redirect = format!(r#"{{"type":"redirect","url":"ws://{owner}/ws?user=a&hop=1"}}"#);
    let (node, request) = websocket(vec![redirect], failed);
    let line = format!("send --node ws://{node} --from a --to b hi");
    let (code, _, error) = output(&mut ringpost(&line));
    assert_eq!(code, 0, "{error}");
    assert_eq!(request.join().unwrap(), None);
    assert_eq!(owner_request.join().unwrap().unwrap()["body"], "hi");
}

#[test]
fn send_warns_of_a_possible_delivery_if_a_retry_fails() {
    let rejected = |request: &serde_json::Value| {
        let id = &request["id"];
        let error = r#"{"code":"offline","message":"x"}"#;
        format!(r#"{{"type":"receipt","id":{id},"status":"failed","error":{error}}}"#)
    };
    let stderr_of = |node: &str| {
        let line = format!("send --node {node} --from a --to b hi");
        let (code, out, error) = output(&mut ringpost(&line));
        assert_eq!(code, 1, "{error}");
        assert!(out.contains("offline"), "{out}");
        error
    };
    let (node, _) = websocket(vec![WELCOME.into()], rejected);
    assert_eq!(stderr_of(&node), "");

    let (owner, _) = websocket(vec![WELCOME.into()], rejected);
    let moved = format!(r#"{{"type":"redirect","url":"ws://{owner}/ws?hop=1","reason":"moved"}}"#);
    let (node, request) = websocket(vec![WELCOME.into()], move |_| moved.clone());
    let error = stderr_of(&node);
    assert!(request.join().unwrap().is_some());
    assert!(error.contains("may still have been delivered"), "{error}");
}

#[test]
fn send_rejects_an_unknown_qos() {
    let line = "send --node 127.0.0.1:1 --from a --to b --qos 2 hi";
    let (code, _, error) = output(&mut ringpost(line));
    assert!(code == 2 && error.contains("--qos"), "{error}");
}

#[test]
fn send_rejects_a_body_that_is_not_json() {
    let line = "send --node 127.0.0.1:1 --from a --to b --json-body hi";
    let (code, _, error) = output(&mut ringpost(line));
    assert!(code == 2 && error.contains("--json-body"), "{error}");
}
