//! `--allowed-origins`, which controls the web origins that can connect and read `/locate`
//! responses.

use ringpost_testkit::http::{Response, exchange};
use ringpost_testkit::{Cluster, Handshake};

/// The value passed to `--allowed-origins`.
const LIST: &str = "https://*.example.com,https://chat.example.org:8443,http://[::1]:3000";

const GOOD: [&str; 6] = [
    "https://a.example.com",
    "https://a.b.example.com",
    "https://A.Example.COM:443",
    "https://chat.example.org:8443",
    "http://[::1]:3000",
    "http://[0:0:0::1]:3000",
];

const BAD: [&str; 20] = [
    "null",
    "https://example.com",
    "https://evilexample.com",
    "https://good.evil",
    "https://example.com.evil.com",
    "https://a.example.com.evil.com",
    "https://a.example.com.",
    "https://a.example.com:8443",
    "https://a.example.com:444",
    "http://a.example.com",
    "https://.example.com",
    "https://*.example.com",
    "https://user@a.example.com",
    "https://user:a.example.com@evil.com",
    "https://a.example.com/",
    "https://chat.example.org",
    "http://[::1]:3001",
    "http://[::2]:3000",
    "https://evil.com#.example.com",
    "https://evil.com\\.example.com",
];

/// Sends a CORS request to `/locate`, with one `Origin` header per entry in `origins`.
fn locate(cluster: &Cluster, method: &str, origins: &[&str]) -> Response {
    let address = cluster.nodes[0].listen;
    let fields = origins.iter().map(|origin| format!("Origin: {origin}\r\n"));
    let fields = fields.collect::<Vec<_>>().concat();
    let request = format!(
        "{method} /locate?user=alice HTTP/1.1\r\nHost: {address}\r\n{fields}\
         Access-Control-Request-Method: GET\r\nConnection: close\r\n\r\n"
    );
    exchange(address, request.as_bytes()).expect("the node responds")
}

fn assert_no_cors_headers(response: &Response) {
    let cors = |name: &str| name.starts_with("access-control-");
    assert!(
        !response.headers.iter().any(|(name, _)| cors(name)),
        "{response:?}"
    );
}

#[test]
fn only_allowed_origins_can_connect() {
    let cluster = Cluster::of(1, &["--allowed-origins", LIST]);
    let url = format!("{}&redirect=http", cluster.nodes[0].url("alice"));
    for origin in GOOD {
        let client = Handshake::to(&url).header("Origin", origin).connect();
        client
            .unwrap_or_else(|rejection| panic!("{origin}: {rejection:?}"))
            .close();
    }
    for origin in BAD {
        let rejection = Handshake::to(&url).header("Origin", origin).connect();
        let rejection = rejection.expect_err(origin);
        assert_eq!(rejection.status, 403, "{origin}: {rejection:?}");
        assert_no_cors_headers(&rejection);
    }
    let twice = Handshake::to(&url)
        .header("Origin", GOOD[0])
        .header("Origin", GOOD[0]);
    assert_eq!(
        twice
            .connect()
            .expect_err("a duplicate `Origin` is rejected")
            .status,
        403
    );
}

#[test]
fn only_allowed_origins_can_read_locate_responses() {
    let cluster = Cluster::of(1, &["--allowed-origins", LIST]);
    for origin in GOOD {
        for (method, status) in [("OPTIONS", 204), ("GET", 200), ("PUT", 405)] {
            let response = locate(&cluster, method, &[origin]);
            assert_eq!(response.status, status, "{origin}: {response:?}");
            let echoed = response.header("access-control-allow-origin");
            assert_eq!(echoed, Some(origin), "the origin was changed: {response:?}");
            assert_eq!(response.header("vary"), Some("Origin"), "{response:?}");
            // These nodes do not use cookies, so browsers have no reason to send credentials.
            assert_eq!(response.header("access-control-allow-credentials"), None);
        }
    }
    for origins in BAD
        .iter()
        .map(|origin| vec![*origin])
        .chain([vec![GOOD[0], GOOD[0]]])
    {
        for method in ["OPTIONS", "GET", "PUT"] {
            let response = locate(&cluster, method, &origins);
            assert_eq!(response.status, 403, "{origins:?}: {response:?}");
            assert_no_cors_headers(&response);
        }
    }
}

#[test]
fn overly_broad_origin_patterns_are_rejected_at_startup() {
    let cluster = Cluster::reserve(1);
    for list in [
        "*",
        "https://*",
        "https://*:443",
        "https://*.com",
        "https://a.*.example.com",
    ] {
        let mut command = cluster.nodes[0].command();
        let output = command
            .args(["--allowed-origins", list, "--check"])
            .output();
        let output = output.expect("the binary starts");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{list}: {stderr}");
        let prefix = format!("--allowed-origins = {list}: ");
        assert!(
            stderr.contains(&prefix) && stderr.contains("such as https://"),
            "{stderr}"
        );
    }
}

#[test]
fn a_node_that_trusts_user_names_on_loopback_rejects_foreign_hosts() {
    let args = [
        "--allowed-origins",
        LIST,
        "--advertise-url",
        "ws://n1.test:80",
    ];
    let cluster = Cluster::of(1, &args);
    let status = |path: &str, host: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let response = exchange(cluster.nodes[0].listen, request.as_bytes());
        response.expect("the node responds").status
    };
    for host in [
        "localhost:1",
        "[::1]",
        "10.0.0.1",
        "N1.test:2",
        "a.example.com",
    ] {
        assert_eq!(status("/locate?user=alice", host), 200, "{host}");
    }
    for host in ["rebound.example", "localhost.evil:1", "example.com", ""] {
        for path in ["/locate", "/ws", "/connection/sse", "/connection/websocket"] {
            assert_eq!(status(&format!("{path}?user=alice"), host), 403, "{host}");
        }
        assert_eq!(status("/healthz", host), 200);
    }
}
