//! The dashboard's HTTP responses. `tests/pages` covers its behavior in a browser.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use ringpost_testkit::{Cluster, TIMEOUT, http, wait_until};

/// Admin connections are limited, so a stalled client could otherwise lock out health probes.
#[test]
fn clients_that_never_send_or_never_read_are_disconnected() {
    let cluster = Cluster::of(1, &[]);
    let mut idle = TcpStream::connect(cluster.nodes[0].admin).expect("a connection");
    let mut stream = TcpStream::connect(cluster.nodes[0].admin).expect("a connection");
    stream.set_nonblocking(true).expect("a non-blocking socket");
    let request = b"GET /dashboard/style.css HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let requests = request.repeat(1024);
    let mut at = 0;
    let mut is_full = false;
    wait_until(3 * TIMEOUT, "the connection is closed", || {
        match stream.write(&requests[at..]) {
            Ok(written) => {
                at = (at + written) % request.len();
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
    idle.set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    assert_eq!(idle.read(&mut [0]).expect("the end of the stream"), 0);
}

#[test]
fn dashboard_needs_no_key_but_its_data_does() {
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
fn loopback_admin_port_rejects_foreign_host_headers() {
    let cluster = Cluster::of(1, &[]);
    for (host, status) in [("evil.example", 403), ("localhost:80", 200)] {
        let head = format!("GET /v1/cluster HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let response = http::exchange(cluster.nodes[0].admin, head.as_bytes()).expect("a response");
        assert_eq!(response.status, status, "{host}");
    }
}
