//! Unauthenticated clients cannot generate traffic between nodes or hold much memory.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use ringpost_testkit::raw_ws::{ClientFrame, RawWs};
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::{LIMIT_LOOPBACK, OTHER_ADDRESS, closes_within, connect_from, request_from};

fn post(path: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn emulate(node: &Node, request: &Value) -> u16 {
    let body = request.to_string();
    let response = http::call(node.listen, ("POST", "/emulation"), &[], body.as_bytes());
    response.unwrap().status
}

/// Opens a session over HTTP streaming. Returns the connection, and an `/emulation` request body
/// that pings the session.
fn open_http_stream(node: &Node) -> (TcpStream, Value) {
    let mut stream = connect_from(OTHER_ADDRESS, node.listen);
    let request = post("/connection/http_stream?user=a", r#"{"id":1,"connect":{}}"#);
    stream.write_all(request.as_bytes()).unwrap();
    let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
    let reply = lines.find(|line| line.starts_with('{')).unwrap();
    let reply = &serde_json::from_str::<Value>(&reply).unwrap()["connect"];
    let ping = r#"{"id":2,"ping":{}}"#;
    let request = json!({"node": reply["node"], "session": reply["session"], "data": ping});
    (stream, request)
}

#[test]
fn unknown_or_closed_sessions_are_rejected_without_contacting_their_node() {
    let mut cluster = Cluster::of(2, &[]);
    let (stream, ended) = open_http_stream(&cluster.nodes[1]);
    let status = |cluster: &Cluster, request| emulate(&cluster.nodes[0], request);
    wait_until(TIMEOUT, "a command is forwarded", || {
        status(&cluster, &ended) == 204
    });
    drop(stream);
    wait_until(TIMEOUT, "the session is closed", || {
        status(&cluster, &ended) == 404
    });
    let mut elsewhere = open_http_stream(&cluster.nodes[0]).1;
    elsewhere["node"] = "n2".into();
    let forged = json!({"node": "n2", "session": "1", "data": "{}"});
    // With n2 paused, a request that was forwarded to it would time out with a 503.
    cluster.nodes[1].signal(Signal::Stop);
    for request in [&forged, &elsewhere, &ended] {
        assert_eq!(status(&cluster, request), 404, "{request}");
    }
}

#[test]
fn only_requests_without_a_session_count_as_handshakes() {
    let limits = ["--handshake-rate", "1", "--handshake-burst", "5"];
    let cluster = Cluster::reserve(1)
        .with(&LIMIT_LOOPBACK)
        .with(&limits)
        .started();
    let node = &cluster.nodes[0];
    let (_stream, command) = open_http_stream(node);
    let forged = json!({"node": "n1", "session": "1", "data": "{}"});
    let status = |request: &Value| {
        let request = post("/emulation", &request.to_string());
        request_from(OTHER_ADDRESS, node, &request)
            .unwrap()
            .1
            .status
    };
    assert_eq!(status(&forged), 404);
    assert!((0..100).any(|_| status(&forged) == 429));
    assert_eq!(status(&command), 204);
    let large = format!("{command}{}", " ".repeat(5000));
    let chunked = format!(
        "POST /emulation HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{command}\r\n0\r\n\r\n",
        command.to_string().len()
    );
    for request in [post("/emulation", &large), chunked] {
        for _ in 0..6 {
            assert_eq!(
                request_from(OTHER_ADDRESS, node, &request)
                    .unwrap()
                    .1
                    .status,
                204
            );
        }
    }
}

#[test]
fn evicts_the_oldest_unfinished_requests() {
    let flags = [LIMIT_LOOPBACK, ["--handshake-timeout", "1m"]].concat();
    let cluster = Cluster::of(1, &flags);
    let node = &cluster.nodes[0];
    let evicted = || node.metric("ringpost_unfinished_evicted_total");
    // The per-address memory budget holds at most 34 bodies of this size.
    let large = "x".repeat(60_000);
    let mut open = Vec::new();
    for path in ["/emulation", "/connection/http_stream", "/connection/sse"] {
        let before = evicted();
        let request = post(path, &large);
        for _ in 0..50 {
            let mut stream = TcpStream::connect(node.listen).unwrap();
            let _ = stream.write_all(&request.as_bytes()[..request.len() - 1]);
            open.push(stream);
        }
        wait_until(TIMEOUT, path, || evicted() >= before + 16);
    }
    drop(open);
    let address = node.listen.to_string();
    let fragment = ClientFrame::text(&large).more();
    let start_message = || {
        let mut socket = RawWs::connect(&address, "/connection/websocket").unwrap();
        let _ = socket.send(&fragment);
        socket
    };
    let mut sockets: Vec<_> = (0..50).map(|_| start_message()).collect();
    assert_eq!(sockets[0].read_close_frame().unwrap(), Some(1013));
    let url = format!("ws://{address}/connection/websocket?user=honest");
    let mut honest = Client::connect(&url).unwrap();
    honest.send_json(&json!({"id": 1, "connect": {"name": large}}));
    assert!(honest.recv_json(TIMEOUT)["connect"].is_object());
}

#[test]
fn rejects_a_first_message_with_too_many_deflate_blocks() {
    let cluster = Cluster::of(1, &["--compression", "auto"]);
    let address = cluster.nodes[0].listen.to_string();
    let close_code_for = |empty_blocks| {
        let path = "/connection/websocket?user=a";
        let offer = ("Sec-WebSocket-Extensions", "permessage-deflate");
        let mut socket = RawWs::connect_with(&address, path, &[offer]).unwrap();
        // Uncompressed DEFLATE blocks (RFC 1951, section 3.2.4): several empty ones, then one with
        // the 21-byte command.
        let mut payload = b"\0\0\0\xff\xff".repeat(empty_blocks);
        payload.extend(b"\0\x15\0\xea\xff{\"id\":1,\"connect\":{}}\0");
        socket.send(&ClientFrame::text(payload).rsv(0b100)).unwrap();
        let frame = socket.read_frame().unwrap().unwrap();
        frame.close_code().filter(|_| frame.opcode == 8)
    };
    assert_eq!((close_code_for(1), close_code_for(100)), (None, Some(1002)));
}

const KEY: &str = "0123456789abcdef0123456789abcdef";

fn with_api_key() -> Cluster {
    let mut cluster = Cluster::reserve(1);
    let file = cluster.directory.join("api-keys");
    std::fs::write(&file, KEY).unwrap();
    cluster = cluster.with(&["--api-keys-file", file.to_str().unwrap()]);
    cluster.nodes[0].start();
    cluster
}

#[test]
fn unauthenticated_connections_cannot_lock_backends_out_of_the_admin_port() {
    let cluster = with_api_key();
    let connect = || TcpStream::connect(cluster.nodes[0].admin).unwrap();
    let get = |stream: &mut TcpStream| {
        let request = format!(
            "GET /v1/cluster HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {KEY}\r\n\r\n"
        );
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        http::read_response(stream).unwrap().0.status
    };
    let mut early = connect();
    assert_eq!(get(&mut early), 200);
    let mut unauthenticated = Vec::new();
    for _ in 0..11 {
        unauthenticated.extend((0..100).map(|_| connect()));
        assert_eq!(get(&mut early), 200);
    }
    assert_eq!(get(&mut connect()), 200);
    assert_eq!(get(&mut early), 200);
}

#[test]
fn unauthenticated_connection_cannot_keep_many_requests_open() {
    let cluster = with_api_key();
    let mut stream = TcpStream::connect(cluster.nodes[0].admin).unwrap();
    // The HTTP/2 preface (RFC 9113), then a SETTINGS frame with a window size of 0, so that no
    // response can complete.
    let mut bytes =
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0".to_vec();
    for id in (1..80).step_by(2) {
        // A HEADERS frame for `GET http://a/`, encoded with the HPACK static table.
        bytes.extend([0, 0, 6, 1, 5, 0, 0, 0, id, 0x82, 0x86, 0x84, 0x01, 1, b'a']);
    }
    stream.write_all(&bytes).unwrap();
    // Wait for less than the node's ping interval.
    assert!(closes_within(&mut stream, TIMEOUT.mul_f32(0.9)));
}
