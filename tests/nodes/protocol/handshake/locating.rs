//! `/locate`, and the origins of pages that may use it and connect.

use ringpost_testkit::http::{exchange, get_with};
use ringpost_testkit::{Client, Cluster, Handshake, PATIENCE, Response};

use super::{assert_is_owners_url, stranger};

#[test]
fn locate_returns_the_owner_and_its_url() {
    let cluster = Cluster::of(3, &[]);
    let (_, owner, user) = stranger(&cluster);
    for node in &cluster.nodes {
        let response = node.get(&format!("/locate?user={user}"));
        assert_eq!(response.status, 200, "{response:?}");
        let cache = response.header("cache-control").unwrap_or_default();
        assert!(cache.contains("no-store"), "{response:?}");
        let answer = response.json();
        assert_eq!(answer["user"], user.as_str());
        assert_eq!(answer["node"], cluster.nodes[owner].id.as_str());
        assert_eq!(answer["ttl_ms"], 30_000);
        let view = node.view().expect("a view");
        assert_eq!(answer["digest"], view.digest());
        let url = answer["url"].as_str().expect("a URL");
        assert_is_owners_url(url, cluster.nodes[owner].listen, &user);
        let mut client = Client::connect(url).expect("the handshake succeeds");
        client.expect("welcome");
        assert_eq!(node.get("/nothing").status, 404);
    }
}

/// Sends a CORS request to `/locate`. Returns the response and the origin that it allows.
fn cors(cluster: &Cluster, method: &str, origin: &str) -> (Response, Option<String>) {
    let address = cluster.nodes[0].listen;
    let request = format!(
        "{method} /locate?user=alice HTTP/1.1\r\nHost: {address}\r\nOrigin: {origin}\r\n\
         Access-Control-Request-Method: GET\r\n\
         Access-Control-Request-Headers: authorization\r\nConnection: close\r\n\r\n"
    );
    let response = exchange(address, request.as_bytes()).expect("an answer");
    let allowed = response.header("access-control-allow-origin");
    let allowed = allowed.map(str::to_owned);
    (response, allowed)
}

#[test]
fn locate_answers_pages_of_allowed_origins_only() {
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
    let (answer, allowed) = cors(&cluster, "GET", &ours);
    assert_eq!((answer.status, allowed), (200, Some(ours)), "{answer:?}");

    for method in ["OPTIONS", "GET"] {
        let (answer, allowed) = cors(&cluster, method, "https://evil.example");
        assert_eq!(allowed, None, "{answer:?}");
        assert_eq!(answer.status, 403, "{answer:?}");
    }
}

#[test]
fn a_page_of_a_foreign_origin_is_rejected() {
    let cluster = Cluster::of(1, &[]);
    let url = format!("{}&redirect=http", cluster.nodes[0].url("alice"));
    for origin in ["https://evil.example", "null", "http://"] {
        let rejection = Handshake::to(&url).header("Origin", origin).connect();
        let rejection = rejection.expect_err("a refusal");
        assert_eq!(rejection.status, 403, "{origin}: {rejection:?}");
    }
    // Scripts cannot read a status. In these modes, a page gets an error message and a Close instead.
    for mode in ["frame", "never"] {
        let url = format!("{}&redirect={mode}", cluster.nodes[0].url("alice"));
        let browser = Handshake::to(&url).header("Origin", "https://evil.example");
        let mut client = browser.connect().expect("the handshake succeeds");
        let (texts, code) = client.read_to_close(PATIENCE);
        assert_eq!(code, Some(4503), "{texts:?}");
        assert_eq!(texts.len(), 1, "{texts:?}");
        assert!(
            texts[0].starts_with(r#"{"type":"error","code":"not_allowed""#),
            "{texts:?}"
        );
    }
}

#[test]
fn the_log_names_a_rejected_origin_only_once() {
    let cluster = Cluster::of(1, &["--allowed-origins", "https://app.example"]);
    let node = &cluster.nodes[0];
    for _ in 0..3 {
        let page = Handshake::to(&node.url("alice")).header("Origin", "https://other.example");
        assert_eq!(page.connect().expect_err("a refusal").status, 403);
    }
    let log = node.log_with("rejected a cross-origin request");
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
            connect(origin).expect_err("refused").status,
            403,
            "{origin}"
        );
    }
    let none = get_with(cluster.nodes[0].listen, "/locate?user=alice", &[]);
    assert_eq!(none.expect("an answer").status, 200, "no origin is needed");
}
