//! Client-specific responses set `Cache-Control: no-store`.

use ringpost_testkit::client::KEY;
use ringpost_testkit::http::{Response, call, exchange};
use ringpost_testkit::{Cluster, Node};

fn handshake(node: &Node, query: &str, fields: &str) -> Response {
    let request = format!(
        "GET /ws?{query} HTTP/1.1\r\nHost: {}\r\n{fields}Connection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n",
        node.listen
    );
    exchange(node.listen, request.as_bytes()).expect("the node responds")
}

#[track_caller]
fn assert_not_cached(response: &Response, status: u16) {
    assert_eq!(response.status, status, "{response:?}");
    assert_eq!(
        response.header("cache-control"),
        Some("no-store"),
        "{response:?}"
    );
}

#[test]
fn client_specific_responses_are_not_cached() {
    let cluster = Cluster::of(2, &[]);
    let node = &cluster.nodes[0];
    let user = cluster.user_of(1, "u");
    assert_not_cached(
        &handshake(node, &format!("user={user}&redirect=http"), ""),
        307,
    );
    assert_not_cached(&handshake(node, "redirect=http", ""), 401);
    assert_not_cached(&handshake(node, "user=%00&redirect=http", ""), 400);
    let foreign = "Origin: https://evil.example\r\n";
    assert_not_cached(&handshake(node, "user=a&redirect=http", foreign), 403);

    let locate = |query: &str| node.get(&format!("/locate?{query}"));
    assert_not_cached(&locate(&format!("user={user}")), 200);
    assert_not_cached(&locate(""), 401);
    assert_not_cached(&locate("user=%00"), 400);
    assert_not_cached(&locate("user=a&user=b"), 400);
    let post = call(node.listen, ("POST", "/locate?user=a"), &[], b"").expect("the node responds");
    assert_not_cached(&post, 405);
    let origin = format!("http://{}", node.listen);
    for (origin, status) in [(&*origin, 204), ("null", 403)] {
        let fields = [("Origin", origin)];
        let preflight = call(node.listen, ("OPTIONS", "/locate"), &fields, b"");
        assert_not_cached(&preflight.expect("the node responds"), status);
    }
}

#[test]
fn rejected_lookups_are_not_cached() {
    let cluster = Cluster::of(1, &["--locate-rate", "1"]);
    let responses: Vec<Response> = (0..20)
        .map(|_| cluster.nodes[0].get("/locate?user=a"))
        .collect();
    let rejected = responses.iter().find(|response| response.status == 429);
    assert_not_cached(rejected.expect("the node rejects a lookup"), 429);
}
