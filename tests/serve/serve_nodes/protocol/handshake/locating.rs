//! `/locate`, and the origin checks on it and on WebSocket handshakes.

use ringpost_testkit::http::{exchange, get_with};
use ringpost_testkit::{Client, Cluster, Handshake, Response, TIMEOUT};

use super::{assert_is_owners_url, remote_user};

#[test]
fn locate_returns_the_owner_and_its_url() {
    let cluster = Cluster::of(3, &[]);
    let (_, owner, user) = remote_user(&cluster);
    for node in &cluster.nodes {
        let response = node.get(&format!("/locate?user={user}"));
        assert_eq!(response.status, 200, "{response:?}");
        let cache = response.header("cache-control").unwrap_or_default();
        assert!(cache.contains("no-store"), "{response:?}");
        let body = response.json();
        assert_eq!(body["user"], user.as_str());
        assert_eq!(body["node"], cluster.nodes[owner].id.as_str());
        assert_eq!(body["ttl_ms"], 30_000);
        let view = node.view().expect("a view");
        assert_eq!(body["digest"], view.digest());
        let url = body["url"].as_str().expect("a URL");
        assert_is_owners_url(url, cluster.nodes[owner].listen, &user);
        let mut client = Client::connect(url).expect("the handshake succeeds");
        client.expect("welcome");
        assert_eq!(node.get("/nothing").status, 404);
    }
}

/// Sends a CORS request to `/locate`. Returns the response and its `Access-Control-Allow-Origin`.
fn cors(cluster: &Cluster, method: &str, origin: &str) -> (Response, Option<String>) {
    let address = cluster.nodes[0].listen;
    let request = format!(
        "{method} /locate?user=alice HTTP/1.1\r\nHost: {address}\r\nOrigin: {origin}\r\n\
         Access-Control-Request-Method: GET\r\n\
         Access-Control-Request-Headers: authorization\r\nConnection: close\r\n\r\n"
    );
    let response = exchange(address, request.as_bytes()).expect("a response");
    let allowed = response.header("access-control-allow-origin");
    let allowed = allowed.map(str::to_owned);
    (response, allowed)
}

#[test]
fn locate_serves_only_allowed_origins() {
    let cluster = Cluster::of(1, &[]);
    let ours = format!("http://{}:8000", cluster.ip);
    let (preflight, allowed) = cors(&cluster, "OPTIONS", &ours);
    assert!(matches!(preflight.status, 200 | 204), "{preflight:?}");
    assert_eq!(allowed.as_ref(), Some(&ours), "{preflight:?}");
    let methods = preflight.header("access-control-allow-methods");
    assert!(methods.is_some_and(|m| m.contains("GET")), "{preflight:?}");
    let headers = preflight.header("access-control-allow-headers");
    let headers = headers.unwrap_or_default().to_ascii_lowercase();
    assert!(headers.contains("authorization"), "{preflight:?}");
    let (response, allowed) = cors(&cluster, "GET", &ours);
    assert_eq!(
        (response.status, allowed),
        (200, Some(ours)),
        "{response:?}"
    );

    for method in ["OPTIONS", "GET"] {
        let (response, allowed) = cors(&cluster, method, "https://evil.example");
        assert_eq!(allowed, None, "{response:?}");
        assert_eq!(response.status, 403, "{response:?}");
    }
}

#[test]
fn a_foreign_origin_is_rejected() {
    let cluster = Cluster::of(1, &[]);
    let url = format!("{}&redirect=http", cluster.nodes[0].url("alice"));
    for origin in ["https://evil.example", "null", "http://"] {
        let rejection = Handshake::to(&url).header("Origin", origin).connect();
        let rejection = rejection.expect_err("a rejection");
        assert_eq!(rejection.status, 403, "{origin}: {rejection:?}");
    }
    // Browser scripts cannot read the HTTP status, so these modes send an error message and a Close
    // frame instead.
    for mode in ["frame", "never"] {
        let url = format!("{}&redirect={mode}", cluster.nodes[0].url("alice"));
        let browser = Handshake::to(&url).header("Origin", "https://evil.example");
        let mut client = browser.connect().expect("the handshake succeeds");
        let (texts, code) = client.read_to_close(TIMEOUT);
        assert_eq!(code, Some(4503), "{texts:?}");
        assert_eq!(texts.len(), 1, "{texts:?}");
        assert!(
            texts[0].starts_with(r#"{"type":"error","code":"not_allowed""#),
            "{texts:?}"
        );
    }
}

#[test]
fn a_rejected_origin_is_logged_only_once() {
    let cluster = Cluster::of(1, &["--allowed-origins", "https://app.example"]);
    let node = &cluster.nodes[0];
    for _ in 0..3 {
        let handshake = Handshake::to(&node.url("alice")).header("Origin", "https://other.example");
        assert_eq!(handshake.connect().expect_err("a rejection").status, 403);
    }
    let log = node.wait_for_log("rejected a cross-origin request");
    let mut lines = log
        .lines()
        .filter(|line| line.contains("rejected a cross-origin request"));
    let line = lines.next().expect("a line");
    for part in ["https://other.example", "--allowed-origins"] {
        assert!(line.contains(part), "{line}");
    }
    assert_eq!(lines.next(), None, "{log}");
}

#[test]
fn listed_origins_match_exactly() {
    let cluster = Cluster::of(1, &["--allowed-origins", "https://app.example"]);
    let url = format!("{}&redirect=http", cluster.nodes[0].url("alice"));
    let connect = |origin: &str| Handshake::to(&url).header("Origin", origin).connect();
    connect("https://app.example").expect("the origin is allowed");
    let own = format!("http://{}", cluster.nodes[0].listen);
    for origin in [
        "http://app.example",
        "https://app.example:8443",
        "https://x.app.example",
        &own,
    ] {
        assert_eq!(
            connect(origin).expect_err("a rejection").status,
            403,
            "{origin}"
        );
    }
    let none = get_with(cluster.nodes[0].listen, "/locate?user=alice", &[]);
    assert_eq!(none.expect("a response").status, 200, "no origin is needed");
}
