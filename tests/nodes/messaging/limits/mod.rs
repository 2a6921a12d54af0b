//! Limits of the client address. Each test exceeds one, checks the answer and the counter, and checks that the node
//! still serves other clients.

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

mod connections;
mod fairness;
mod files;
mod greedy;
mod messages;
mod overload;
mod proxied;
mod rates;
mod slow;
mod strangers;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use ringpost_testkit::client::KEY;
use ringpost_testkit::http::{self, Response};
use ringpost_testkit::{Client, Node, PATIENCE};

/// Applies the limits of addresses to loopback addresses, which are exempt by default.
const BOUNDED: [&str; 2] = ["--exempt-networks", "192.0.2.0/24"];

/// The default message rate and CPU budget, which the nodes of other tests do not have.
const RATE: [&str; 4] = ["--message-rate", "200", "--message-burst", "1000"];

/// A second client address. Other connections come from 127.0.0.1.
const ELSEWHERE: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 9, 9, 9));

/// Connects from this address.
fn connect_from(from: IpAddr, to: SocketAddr) -> TcpStream {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .unwrap();
    runtime.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let stream = socket.connect(to).await.unwrap().into_std().unwrap();
        stream.set_nonblocking(false).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    })
}

/// Returns the head of a valid handshake.
fn handshake(node: &Node, query: &str) -> String {
    format!(
        "GET /ws?{query} HTTP/1.1\r\nHost: {}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n",
        node.listen
    )
}

/// Sends a request from this address. Returns `None` if the connection ends without an answer.
fn ask_from(from: IpAddr, node: &Node, request: &str) -> Option<(TcpStream, Response)> {
    let mut stream = connect_from(from, node.listen);
    let _ = stream.write_all(request.as_bytes());
    let (response, _) = http::read_response(&mut stream).ok()?;
    Some((stream, response))
}

/// Asserts that a client from another address is served.
#[track_caller]
fn assert_served_elsewhere(node: &Node) {
    let asked = ask_from(ELSEWHERE, node, &handshake(node, "user=elsewhere"));
    assert_eq!(asked.expect("the node answers").1.status, 101);
}

/// Asserts that a refusal has this status and says when to try again.
#[track_caller]
fn assert_says_when(response: &Response, status: u16) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(response.header("retry-after"), Some("1"), "{response:?}");
    assert_eq!(response.header("connection"), Some("close"), "{response:?}");
}

/// Asserts that the node refuses a client with `redirect=frame`, with this error and Close 1013.
#[track_caller]
fn assert_told_in_frames(node: &Node, code: &str) {
    assert!(
        is_told_in_frames(node, code),
        "the node accepted the client"
    );
}

/// Returns whether the node refuses a client with `redirect=frame`. A refusal must have this error and Close 1013.
#[track_caller]
fn is_told_in_frames(node: &Node, code: &str) -> bool {
    let url = format!("{}&redirect=frame", node.url("told"));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let error = client.recv_json(PATIENCE);
    if error["type"] == "welcome" {
        return false;
    }
    let (texts, close) = client.read_to_close(PATIENCE);
    assert_eq!((texts.len(), close), (0, Some(1013)), "{error} {texts:?}");
    assert_eq!(error["type"], "error", "{error}");
    assert_eq!(error["code"], code, "{error}");
    assert_eq!(error["retry"], true, "{error}");
    assert_eq!(error["retry_after_ms"], 1000, "{error}");
    true
}

/// Returns whether the connection ends before the node is silent for this time. Received bytes are ignored.
fn ends_within(stream: &mut TcpStream, time: Duration) -> bool {
    stream.set_read_timeout(Some(time)).unwrap();
    let mut buffer = [0; 1024];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => return !ringpost_testkit::client::is_timeout(&error),
        }
    }
}
