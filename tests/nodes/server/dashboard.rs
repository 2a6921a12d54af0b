//! The HTTP responses of the dashboard. `tests/pages` tests the dashboard in a browser.

use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;

use ringpost_testkit::{Cluster, PATIENCE, http, wait_until};

/// The number of admin connections is limited, and health probes need them too.
#[test]
fn a_client_that_does_not_read_its_responses_is_disconnected() {
    let cluster = Cluster::of(1, &[]);
    let mut stream = TcpStream::connect(cluster.nodes[0].admin).expect("a connection");
    stream.set_nonblocking(true).expect("a non-blocking socket");
    let ask = b"GET /dashboard/style.css HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let asks = ask.repeat(1024);
    let (mut at, mut is_full) = (0, false);
    wait_until(3 * PATIENCE, "the connection is closed", || {
        match stream.write(&asks[at..]) {
            Ok(written) => {
                at = (at + written) % ask.len();
                false
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                is_full = true;
                false
            }
            Err(_) => true,
        }
    });
    assert!(is_full, "the node stopped reading requests");
}

#[test]
fn the_page_needs_no_key_but_its_data_does() {
    let keys = std::env::temp_dir().join(format!("ringpost-dashboard-{}", std::process::id()));
    std::fs::write(&keys, "0123456789abcdef0123456789abcdef\n").expect("a file");
    let flags = ["--api-keys-file", keys.to_str().expect("UTF-8")];
    let mut cluster = Cluster::reserve(1).with(&flags);
    cluster.nodes[0].start();
    let node = &cluster.nodes[0];
    for (path, status) in [
        ("/", 200),
        ("/dashboard/dashboard.js", 200),
        ("/v1/cluster", 401),
        ("/v1/stats", 401),
        ("/metrics", 401),
    ] {
        assert_eq!(node.get_admin(path).status, status, "{path}");
    }
    let page = node.get_admin("/");
    let policy = page.header("content-security-policy").expect("a policy");
    assert!(
        policy.contains("default-src 'none'") && !policy.contains("unsafe"),
        "{policy}"
    );
    let _ = std::fs::remove_file(&keys);
}

#[test]
fn a_node_on_loopback_rejects_the_host_name_of_a_web_site() {
    let cluster = Cluster::of(1, &[]);
    for (host, status) in [("evil.example", 403), ("localhost:80", 200)] {
        let head = format!("GET /v1/cluster HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let answer = http::exchange(cluster.nodes[0].admin, head.as_bytes()).expect("an answer");
        assert_eq!(answer.status, status, "{host}");
    }
}
