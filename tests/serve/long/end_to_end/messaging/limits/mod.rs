//! Limits on the client port. Each test exceeds one limit, checks the response and the metric, and
//! verifies that the node still serves other clients.

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

mod connections;
mod fairness;
mod file_descriptors;
mod greedy;
mod messages;
mod overload;
mod proxied;
mod rates;
mod slow;
mod unauthenticated;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use ringpost_testkit::client::KEY;
use ringpost_testkit::http::{self, Response};
use ringpost_testkit::{Client, Node, TIMEOUT};

/// Flags that apply the per-address limits to loopback addresses, which are exempt by default.
const LIMIT_LOOPBACK: [&str; 2] = ["--exempt-networks", "192.0.2.0/24"];

/// Flags that restore the default message rate and CPU budget, which the test kit normally lifts.
const DEFAULT_RATE: [&str; 4] = ["--message-rate", "200", "--message-burst", "1000"];

/// A second client address. All other connections come from 127.0.0.1.
const OTHER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 9, 9, 9));

/// Connects to `to` from the source address `from`.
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
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    })
}

/// Builds a valid WebSocket handshake request.
fn handshake(node: &Node, query: &str) -> String {
    format!(
        "GET /ws?{query} HTTP/1.1\r\nHost: {}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n",
        node.listen
    )
}

/// Sends `request` from the source address `from`. Returns `None` if the connection closes without
/// a response.
fn request_from(from: IpAddr, node: &Node, request: &str) -> Option<(TcpStream, Response)> {
    let mut stream = connect_from(from, node.listen);
    let _ = stream.write_all(request.as_bytes());
    let (response, _) = http::read_response(&mut stream).ok()?;
    Some((stream, response))
}

/// Asserts that a client at a different address can still connect.
#[track_caller]
fn assert_serves_other_address(node: &Node) {
    let result = request_from(OTHER_ADDRESS, node, &handshake(node, "user=elsewhere"));
    assert_eq!(result.expect("the node responds").1.status, 101);
}

/// Asserts that `response` has the given status, sets `Retry-After` and closes the connection.
#[track_caller]
fn assert_retry_after(response: &Response, status: u16) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(response.header("retry-after"), Some("1"), "{response:?}");
    assert_eq!(response.header("connection"), Some("close"), "{response:?}");
}

/// Asserts that the node rejects a `redirect=frame` client with the error `code` and close code
/// 1013.
#[track_caller]
fn assert_rejected_by_frame(node: &Node, code: &str) {
    assert!(
        is_rejected_by_frame(node, code),
        "the node accepted the client"
    );
}

/// Returns whether the node rejects a `redirect=frame` client. Panics if it does so with anything
/// other than the error `code` and close code 1013.
#[track_caller]
fn is_rejected_by_frame(node: &Node, code: &str) -> bool {
    let url = format!("{}&redirect=frame", node.url("framed"));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let error = client.recv_json(TIMEOUT);
    if error["type"] == "welcome" {
        return false;
    }
    let (texts, close) = client.read_to_close(TIMEOUT);
    assert_eq!((texts.len(), close), (0, Some(1013)), "{error} {texts:?}");
    assert_eq!(error["type"], "error", "{error}");
    assert_eq!(error["code"], code, "{error}");
    assert_eq!(error["retry"], true, "{error}");
    assert_eq!(error["retry_after_ms"], 1000, "{error}");
    true
}

/// Returns whether the node closes `stream` before a read times out after `time`. Discards any data
/// received.
fn closes_within(stream: &mut TcpStream, time: Duration) -> bool {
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
