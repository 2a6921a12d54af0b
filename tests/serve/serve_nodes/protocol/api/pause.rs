//! After a process pause, a node rejects the writes that queued up meanwhile instead of applying
//! them late.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use ringpost_testkit::{Cluster, Node, Response, Signal, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::{call, send};

/// Long enough to trigger the pause detector.
const PAUSE: Duration = Duration::from_millis(2500);

fn request(method: &str, target: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "{method} {target} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

/// Opens a connection and writes to it. This works while the node is paused, because the kernel
/// accepts the connection and buffers the data.
fn connect_and_write(node: &Node, bytes: &str) -> TcpStream {
    let mut connection = TcpStream::connect(node.admin).expect("the node listens");
    connection
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    connection
        .write_all(bytes.as_bytes())
        .expect("the write succeeds");
    connection
}

fn receive(connection: &mut TcpStream) -> Response {
    http::read_response(connection).expect("a response").0
}

fn to_lobby(id: &str) -> Value {
    json!({"from": "shop", "to": {"room": "lobby"}, "id": id, "body": 1})
}

#[test]
fn writes_that_reach_a_paused_node_are_rejected_but_later_ones_succeed() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    assert_eq!(send(node, &to_lobby("before")).0, 200);
    // This request starts before the pause, and is completed once the node accepts writes again.
    let slow = request("POST", "/v1/send", &to_lobby("slow").to_string());
    let (head, rest) = slow.split_once("\r\n\r\n").expect("a request");
    let mut slow = connect_and_write(node, &format!("{head}\r\nExpect: 100-continue\r\n\r\n"));
    let mut interim = [0; 25];
    slow.read_exact(&mut interim).unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
    let mut kept_alive = connect_and_write(node, &request("GET", "/healthz", ""));
    assert_eq!(receive(&mut kept_alive).status, 200);

    node.signal(Signal::Stop);
    let clear = request("DELETE", "/v1/rooms/lobby/messages", "");
    kept_alive.write_all(clear.as_bytes()).unwrap();
    let mut changes = vec![kept_alive];
    for change in [
        clear,
        request("DELETE", "/v1/users/shop", ""),
        request("PUT", "/v1/rooms/lobby/members/bob", ""),
        request("POST", "/v1/send", &to_lobby("meanwhile").to_string()),
    ] {
        changes.push(connect_and_write(node, &change));
    }
    let command = request("POST", "/api/history_remove", r#"{"channel":"lobby"}"#);
    let mut centrifugo = connect_and_write(node, &command);
    let mut read = connect_and_write(node, &request("GET", "/v1/rooms/lobby/messages", ""));
    thread::sleep(PAUSE);
    node.signal(Signal::Continue);

    for connection in &mut changes {
        let rejection = receive(connection);
        assert_eq!(rejection.status, 503, "{rejection:?}");
        assert_eq!(rejection.json()["error"]["retry"], true);
    }
    assert_eq!(receive(&mut centrifugo).json()["error"]["code"], 100);
    assert_eq!(receive(&mut read).status, 200);
    assert_eq!(node.metric("ringpost_api_stale_calls_total"), 6);
    assert_eq!(node.metric("ringpost_process_pauses_total"), 1);

    wait_until(TIMEOUT, "the node accepts writes again", || {
        send(node, &to_lobby("after")).0 == 200
    });
    slow.write_all(rest.as_bytes()).unwrap();
    assert_eq!(receive(&mut slow).json()["error"]["retry"], true);
    let page = call(node, "GET", "/v1/rooms/lobby/messages", "").json();
    let messages = page["messages"].as_array().expect("a list");
    let ids: Vec<_> = messages.iter().map(|message| &message["id"]).collect();
    assert_eq!(ids, ["before", "after"]);
    let members = call(node, "GET", "/v1/rooms/lobby/members", "").json();
    assert_eq!(members["count"], 0);
}
