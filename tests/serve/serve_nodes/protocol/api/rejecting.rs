//! API error responses and cross-origin protection.

use std::time::Instant;

use ringpost_testkit::{Cluster, Node, Response, http};
use serde_json::json;

use super::{GRACE, call, message};

/// Checks the shape of an error response, and returns its status and error code.
#[track_caller]
fn error(response: &Response) -> (u16, String) {
    assert_eq!(response.header("content-type"), Some("application/json"));
    let error = &response.json()["error"];
    assert!(error["message"].is_string(), "{response:?}");
    assert!(error["retry"].is_boolean(), "{response:?}");
    let code = error["code"].as_str().expect("a code");
    (response.status, code.to_owned())
}

#[track_caller]
fn post(node: &Node, headers: &[(&str, &str)], body: &[u8]) -> Response {
    let response = http::call(node.admin, ("POST", "/v1/send"), headers, body);
    response.unwrap_or_else(|e| panic!("{}: {e}", node.id))
}

#[test]
fn errors_are_json() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let rejected = |status: u16, code: &str| (status, code.to_owned());
    for body in ["", "{", "7", "null", "{} {}", "\"x\"", "{\"from\":"] {
        let response = call(node, "POST", "/v1/send", body);
        assert_eq!(error(&response), rejected(400, "bad_request"), "{body}");
    }
    for (method, target) in [
        ("GET", "/v1/nothing"),
        ("POST", "/nothing"),
        ("GET", "/v1/users/"),
    ] {
        let response = call(node, method, target, "");
        let status = if target == "/v1/users/" { 400 } else { 404 };
        assert_eq!(
            error(&response),
            rejected(status, "bad_request"),
            "{target}"
        );
    }
    for (method, target, allow) in [
        ("GET", "/v1/send", "POST"),
        ("PUT", "/v1/users/bob", "GET, HEAD, DELETE"),
        ("GET", "/v1/users/bob/sessions", "DELETE"),
        ("POST", "/v1/cluster", "GET, HEAD"),
    ] {
        let response = call(node, method, target, "");
        assert_eq!(error(&response), rejected(405, "bad_request"), "{target}");
        assert_eq!(response.header("allow"), Some(allow), "{target}");
    }
    let valid = message("shop", "bob", "o1", &json!(1));
    for (field, value, code, status) in [
        ("from", json!(null), "bad_request", 400),
        ("from", json!("a\n"), "bad_request", 400),
        ("to", json!("bob"), "bad_request", 400),
        ("to", json!({"room": ""}), "bad_request", 400),
        ("id", json!(""), "bad_request", 400),
        ("qos", json!(2), "bad_request", 400),
        ("notify", json!(1), "bad_request", 400),
    ] {
        let mut message = valid.clone();
        message[field] = value;
        let response = call(node, "POST", "/v1/send", &message.to_string());
        assert_eq!(error(&response), rejected(status, code), "{message}");
        let receipt = response.json();
        assert_eq!(receipt["status"], "failed", "{receipt}");
        assert_eq!(receipt.get("id").is_some(), field != "id", "{receipt}");
    }
}

#[test]
fn an_invalid_name_in_a_path_gets_400_and_an_unknown_path_gets_404() {
    let cluster = Cluster::of(1, &[]);
    let too_long = format!("/v1/users/{}", "u".repeat(257));
    for (method, target, status) in [
        ("GET", "/v1/users/%ff", 400),
        ("GET", "/v1/users/%0a", 400),
        ("GET", &too_long, 400),
        ("DELETE", "/v1/users//messages", 400),
        ("DELETE", "/v1/rooms/", 400),
        ("DELETE", "/v1/rooms/lobby/members/", 400),
        ("DELETE", "/v1/cluster/members/", 400),
        ("GET", "/v1/rooms/lobby?after=%ff", 400),
        ("GET", "/v1", 404),
        ("GET", "/v1/send/", 404),
        ("GET", "/v1/users", 404),
        ("GET", "/v1/users/bob/x", 404),
        ("GET", "/V1/send", 404),
        ("get", "/healthz", 405),
    ] {
        let response = call(&cluster.nodes[0], method, target, "");
        assert_eq!(
            error(&response),
            (status, "bad_request".to_owned()),
            "{target}"
        );
    }
}

#[test]
fn requests_and_messages_over_a_limit_get_413() {
    let cluster = Cluster::of(1, &["--max-message-bytes", "2000"]);
    let node = &cluster.nodes[0];
    let too_large = (413, "too_large".to_owned());
    let large = message("shop", "bob", "o1", &json!("x".repeat(2000)));
    let response = call(node, "POST", "/v1/send", &large.to_string());
    assert_eq!(error(&response), too_large);
    assert_eq!(response.json()["id"], "o1");
    let list = format!("[{}]", vec!["{}"; 1001].join(","));
    assert_eq!(error(&call(node, "POST", "/v1/send", &list)), too_large);
    let json = [("Content-Type", "application/json")];
    let response = post(node, &json, &vec![b' '; 4 * 1024 * 1024 + 1]);
    assert_eq!(error(&response), too_large);
    let largest = format!("[{}]", vec!["{}"; 1000].join(","));
    assert_eq!(call(node, "POST", "/v1/send", &largest).status, 200);
}

#[test]
fn cross_site_browser_requests_are_rejected() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let body = message("shop", "bob", "o1", &json!(1)).to_string();
    // Any website can send these content types without a CORS preflight.
    for kind in ["text/plain", "application/x-www-form-urlencoded"] {
        let headers = [("Content-Type", kind), ("Sec-Fetch-Site", "cross-site")];
        let response = post(node, &headers, body.as_bytes());
        assert_eq!(error(&response), (415, "bad_request".to_owned()));
    }
    // curl sends this content type by default, and some clients send none.
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    for headers in [&form[..], &[]] {
        assert_eq!(post(node, headers, body.as_bytes()).status, 200);
    }
    let own = format!("http://{}", node.admin);
    for origin in ["https://evil.example", "null", &own] {
        let headers = [("Origin", origin), ("Content-Type", "application/json")];
        let response = post(node, &headers, body.as_bytes());
        assert_eq!(error(&response), (403, "not_allowed".to_owned()));
    }
    let image = http::get_with(node.admin, "/v1/rooms", &[("Sec-Fetch-Site", "cross-site")]);
    assert_eq!(image.unwrap().status, 403);
    // The dashboard identifies itself with a custom header, which cross-origin pages cannot set.
    let marked = [("Origin", &*own), ("X-Ringpost-Dashboard", "1")];
    assert_eq!(post(node, &marked, body.as_bytes()).status, 200);
    let preflight = call(node, "OPTIONS", "/v1/send", "");
    assert_eq!(
        (
            preflight.status,
            preflight.header("access-control-allow-origin")
        ),
        (405, None)
    );
    let kind = "application/json; charset=utf-8";
    let response = post(node, &[("Content-Type", kind)], body.as_bytes());
    assert_eq!(response.status, 200, "{response:?}");
}

#[test]
fn a_node_rejects_requests_until_it_has_a_cluster() {
    let body = message("shop", "bob", "o1", &json!(1)).to_string();
    for attempt in 1..=3 {
        let mut cluster = Cluster::reserve(2);
        let started_at = Instant::now();
        // The second node never starts.
        cluster.start_in_order(&[0]);
        let node = &cluster.nodes[0];
        let sent = call(node, "POST", "/v1/send", &body);
        let found = call(node, "GET", "/v1/users/bob", "");
        // On a busy machine the node may form a cluster before the requests are made. If so, try
        // again.
        if started_at.elapsed() < GRACE || attempt == 3 {
            for response in [sent, found] {
                assert_eq!(error(&response), (503, "unreachable".to_owned()));
            }
            return;
        }
    }
}
