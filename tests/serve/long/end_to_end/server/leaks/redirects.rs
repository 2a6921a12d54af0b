//! Redirects only ever point to cluster members, and clients cannot inject response headers.

use ringpost_testkit::client::KEY;
use ringpost_testkit::http::{Response, exchange};
use ringpost_testkit::{Cluster, Node};

/// Sends a handshake with the given request target and extra header lines. Returns `None` if the
/// node does not respond.
fn handshake(node: &Node, target: &str, fields: &str) -> Option<Response> {
    let host = format!("Host: {}\r\n", node.listen);
    let host = if fields.starts_with("Host:") {
        ""
    } else {
        &host
    };
    let request = format!(
        "GET {target} HTTP/1.1\r\n{host}{fields}Connection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n"
    );
    exchange(node.listen, request.as_bytes()).ok()
}

/// Asserts that `response` is either a rejection or a redirect to `owner`, and that it reflects
/// none of the attacker's input.
#[track_caller]
fn assert_safe_response(response: &Response, owner: &Node, what: &str) {
    let dump = format!("{:?} {}", response.headers, response.text());
    assert!(!dump.contains("evil"), "{what}: {dump}");
    let known = [
        "cache-control",
        "connection",
        "content-length",
        "content-type",
        "date",
        "location",
    ];
    match response.status {
        307 => {
            let location = response
                .header("location")
                .expect("a redirect has a `Location`");
            let start = format!("//{}/ws?", owner.listen);
            assert!(location.starts_with(&start), "{what}: {location}");
            let mut names = response.headers.iter().map(|(name, _)| &**name);
            assert!(names.all(|name| known.contains(&name)), "{what}: {dump}");
            assert_eq!(response.header("cache-control"), Some("no-store"), "{what}");
        }
        400..500 => assert_eq!(response.header("location"), None, "{what}: {dump}"),
        status => panic!("{what}: {status} {dump}"),
    }
}

#[test]
fn clients_cannot_change_the_host_in_a_redirect() {
    let cluster = Cluster::of(2, &[]);
    let user = cluster.user_of(1, "u");
    let node = &cluster.nodes[0];
    let owner = &cluster.nodes[1];
    let plain = format!("/ws?user={user}&redirect=http");
    for fields in [
        "Host: evil.example\r\n",
        "Host: evil.example:80\r\n",
        "Host: evil.example@127.0.0.1\r\n",
        "Host: evil.example\r\nHost: 127.0.0.1\r\n",
        "X-Forwarded-Host: evil.example\r\n",
        "X-Forwarded-Proto: https\r\nX-Forwarded-Port: 666\r\n",
        "X-Forwarded-For: evil.example\r\nX-Real-Ip: evil.example\r\n",
        "X-Original-Url: http://evil.example/\r\nX-Rewrite-Url: //evil.example/\r\n",
        "Forwarded: host=evil.example;proto=https\r\n",
        "Referer: http://evil.example/\r\n",
    ] {
        let response = handshake(node, &plain, fields).expect("the node responds");
        assert_safe_response(&response, owner, fields);
    }
    for target in [
        "http://evil.example/ws",
        "https://evil.example:666/ws",
        "ws://evil.example/ws",
        "//evil.example/ws",
        "///evil.example/ws",
        "/\\evil.example/ws",
        "\\\\evil.example/ws",
        "/ws/../\\evil.example/ws",
        "/ws/%2f%2fevil.example",
        "/evil.example/ws",
        "evil.example/ws",
        "http://evil.example@127.0.0.1/ws",
        "http:/evil.example/ws",
        "/http://evil.example/ws",
    ] {
        let target = format!("{target}?user={user}&redirect=http");
        // The node may close the connection without responding to a malformed request.
        if let Some(response) = handshake(node, &target, "") {
            assert_safe_response(&response, owner, &target);
        }
    }
    // The redirect preserves the client's query, and any URLs in it remain part of the query.
    let target = format!("{plain}&next=//e-v-i-l/&url=http://e-v-i-l@x/#@e-v-i-l");
    let response = handshake(node, &target, "").expect("the node responds");
    assert_safe_response(&response, owner, &target);
}

#[test]
fn clients_cannot_inject_response_headers() {
    let cluster = Cluster::of(2, &[]);
    let user = cluster.user_of(1, "u");
    let node = &cluster.nodes[0];
    let owner = &cluster.nodes[1];
    for text in [
        "%0d%0aSet-Cookie:%20evil=1",
        "%0aSet-Cookie:%20evil=1",
        "%0d%0a%0d%0a%3Cscript%3Eevil%3C/script%3E",
        "%E5%98%8A%E5%98%8DSet-Cookie:evil",
        "%250d%250aSet-Cookie:evil",
        "%00evil",
    ] {
        // The redirect preserves this part of the query, still percent-encoded.
        for target in [
            format!("/ws?user={user}&redirect=http&x={text}"),
            format!("/ws?user={user}&redirect=http&{text}=x"),
        ] {
            let response = handshake(node, &target, "").expect("the node responds");
            assert_eq!(response.status, 307, "{response:?}");
            let location = response
                .header("location")
                .expect("a redirect has a `Location`");
            assert!(
                location.starts_with(&format!("//{}/ws?", owner.listen)),
                "{location}"
            );
            assert!(location.contains(text), "{location}");
            assert_eq!(response.header("set-cookie"), None, "{response:?}");
            assert_eq!(response.json()["url"], format!("ws:{location}"));
        }
        for target in [
            format!("/ws?user={text}&redirect=http"),
            format!("/ws?user={user}&redirect={text}"),
            format!("/ws?user={user}&epoch={text}&offset=1"),
            format!("/locate?user={text}"),
            format!("/{text}"),
        ] {
            let response = handshake(node, &target, "").expect("the node responds");
            assert_eq!(response.header("set-cookie"), None, "{response:?}");
            for (name, value) in &response.headers {
                let clean = name != "location" && !value.contains("evil");
                assert!(clean || response.status == 307, "{target}: {response:?}");
            }
        }
    }
    // Raw line breaks may make the request invalid. Either way, the response must not reflect any
    // of the input.
    for fields in [
        "Origin: http://evil\r\n\tX: y\r\n",
        "Origin: http://evil\rSet-Cookie: evil=1\r\n",
        "Host: evil\rSet-Cookie: evil=1\r\n",
        "Sec-WebSocket-Protocol: evil\rSet-Cookie: evil=1\r\n",
    ] {
        let target = format!("/ws?user={user}&redirect=http");
        if let Some(response) = handshake(node, &target, fields) {
            assert_safe_response(&response, owner, fields);
        }
    }
}
