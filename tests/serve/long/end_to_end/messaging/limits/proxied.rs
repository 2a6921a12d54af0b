//! Per-address limits behind a trusted proxy. Each client is limited separately, and cannot spoof
//! the address that it is counted under.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::Duration;

use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, http, wait_until};

use super::{LIMIT_LOOPBACK, OTHER_ADDRESS, closes_within, connect_from, handshake, request_from};

/// The trusted proxy's address.
const PROXY: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 7, 7, 7));

fn cluster(flags: &[&str]) -> Cluster {
    let trusted = ["--trusted-proxies", "127.7.7.7"];
    Cluster::of(1, &[&trusted, &LIMIT_LOOPBACK[..], flags].concat())
}

/// Builds a PROXY protocol v2 header. `rest` is everything after the length field.
fn v2_header(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
    let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
    let start = b"\r\n\r\n\0\r\nQUIT\n";
    [&start[..], &[0x20 | command, family], &length, rest].concat()
}

/// Sends `bytes` followed by a handshake. Returns the response status, or `None` if the connection
/// closes without a response.
fn status_after(from: IpAddr, node: &Node, bytes: &[u8]) -> Option<u16> {
    let mut stream = connect_from(from, node.listen);
    let request = [bytes, handshake(node, "user=a").as_bytes()].concat();
    let _ = stream.write_all(&request);
    Some(http::read_response(&mut stream).ok()?.0.status)
}

#[test]
fn limits_apply_to_the_address_in_x_forwarded_for() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let send = |from, forwarded: &str| {
        let lines = format!("\r\n{forwarded}\r\n\r\n");
        let request = handshake(node, "user=a").replace("\r\n\r\n", &lines);
        request_from(from, node, &request).expect("the node responds")
    };
    let (first, response) = send(PROXY, "X-Forwarded-For: 192.0.3.1");
    assert_eq!(response.status, 101);
    // Spoofed addresses appear further to the left, or in an earlier header line.
    for spoofed in [
        "X-Forwarded-For: 192.0.3.9, 192.0.3.1",
        "X-Forwarded-For: 192.0.3.9\r\nX-Forwarded-For: 192.0.3.1:4711",
        "X-Forwarded-For: 192.0.3.9, 192.0.3.1, 127.7.7.7",
    ] {
        assert_eq!(send(PROXY, spoofed).1.status, 429, "{spoofed}");
    }
    let (_second, response) = send(PROXY, "X-Forwarded-For: 2001:db8::1");
    assert_eq!(response.status, 101);
    // The header is ignored unless it comes from the trusted proxy.
    let (_third, response) = send(OTHER_ADDRESS, "X-Forwarded-For: 192.0.3.5");
    assert_eq!(response.status, 101);
    let (_, response) = send(OTHER_ADDRESS, "X-Forwarded-For: 192.0.3.6");
    assert_eq!(response.status, 429);
    drop(first);
    wait_until(TIMEOUT, "the first client can connect again", || {
        send(PROXY, "X-Forwarded-For: 192.0.3.1").1.status == 101
    });
}

#[test]
fn clients_that_share_a_proxy_connection_are_limited_separately() {
    let limits = ["--handshake-rate", "1", "--handshake-burst", "3"];
    let cluster = cluster(&limits);
    let node = &cluster.nodes[0];
    let mut stream = connect_from(PROXY, node.listen);
    let mut send = |client: &str| {
        let request = format!(
            "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\nX-Forwarded-For: {client}\r\n\r\n",
            node.listen
        );
        stream.write_all(request.as_bytes()).unwrap();
        http::read_response(&mut stream).unwrap().0.status
    };
    for client in 1..=20 {
        assert_eq!(send(&format!("192.0.3.{client}")), 200, "{client}");
    }
    assert!((0..4).any(|_| send("192.0.3.1") == 429));
}

#[test]
fn limits_apply_to_the_address_in_the_proxy_header() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let connect = |header: &[u8]| {
        let mut stream = connect_from(PROXY, node.listen);
        // Split the header across two writes, as the network might.
        let (start, end) = header.split_at(header.len() / 2);
        stream.write_all(start).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(end).unwrap();
        // After a PROXY header, `X-Forwarded-For` can only come from the client, so it is ignored.
        let lines = "\r\nX-Forwarded-For: 192.0.3.99\r\n\r\n";
        let request = handshake(node, "user=a").replace("\r\n\r\n", lines);
        stream.write_all(request.as_bytes()).unwrap();
        let status = http::read_response(&mut stream).unwrap().0.status;
        (stream, status)
    };
    let ipv4 = [192, 0, 3, 2, 10, 0, 0, 1, 1, 2, 0, 80];
    // Some proxies append TLV fields after the addresses.
    let with_tlv = [&ipv4[..], &[4, 0, 1, 0]].concat();
    let mut ipv6 = [0; 36];
    ipv6[..4].copy_from_slice(&[0x20, 0x01, 0x0d, 0xb8]);
    let headers = [
        b"PROXY TCP4 192.0.3.1 10.0.0.1 4711 80\r\n".to_vec(),
        b"PROXY TCP6 fd00::1 fd00::2 4711 80\r\n".to_vec(),
        v2_header(1, 0x11, &with_tlv),
        v2_header(1, 0x21, &ipv6),
    ];
    let first: Vec<_> = headers.iter().map(|header| connect(header)).collect();
    let statuses = |all: &[(_, u16)]| all.iter().map(|(_, status)| *status).collect::<Vec<_>>();
    assert_eq!(statuses(&first), [101; 4]);
    let again: Vec<_> = headers.iter().map(|header| connect(header)).collect();
    assert_eq!(statuses(&again), [429; 4]);
    assert_eq!(node.metric("ringpost_proxy_headers_rejected_total"), 0);
}

#[test]
fn proxy_health_checks_need_no_client_address() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let request = format!("GET /healthz HTTP/1.1\r\nHost: {}\r\n\r\n", node.listen);
    let headers = [
        b"PROXY UNKNOWN\r\n".to_vec(),
        b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n".to_vec(),
        v2_header(0, 0, &[]),
        Vec::new(),
    ];
    let checks = headers.map(|header| {
        let mut stream = connect_from(PROXY, node.listen);
        stream.write_all(&header).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let status = http::read_response(&mut stream).unwrap().0.status;
        (stream, status)
    });
    assert!(checks.iter().all(|(_, status)| *status == 200));
}

#[test]
fn malformed_slow_and_untrusted_proxy_headers_are_rejected_and_counted() {
    let cluster = cluster(&["--handshake-timeout", "1s"]);
    let node = &cluster.nodes[0];
    let mut rejected = 0;
    let mut expect_rejection = |what: &str| {
        rejected += 1;
        let counted = || node.metric("ringpost_proxy_headers_rejected_total");
        wait_until(TIMEOUT, what, || counted() == rejected);
    };
    let good = b"PROXY TCP4 192.0.3.1 10.0.0.1 4711 80\r\n";
    assert_eq!(status_after(OTHER_ADDRESS, node, good), Some(400));
    expect_rejection("an untrusted header is counted");
    let local = v2_header(0, 0, &[]);
    assert_eq!(status_after(OTHER_ADDRESS, node, &local), Some(400));
    expect_rejection("an untrusted v2 header is counted");
    for malformed in [
        b"PROXY TCP4 192.0.3.1 10.0.0.1 x 80\r\n".to_vec(),
        format!("PROXY TCP4 {}", "1".repeat(10_000)).into_bytes(),
        v2_header(1, 0x11, &[0; 3]),
        v2_header(1, 0x11, &vec![0; 60_000]),
    ] {
        assert_eq!(status_after(PROXY, node, &malformed), None);
        expect_rejection("a malformed header is counted");
    }
    let mut slow = connect_from(PROXY, node.listen);
    slow.write_all(&good[..20]).unwrap();
    assert!(closes_within(&mut slow, Duration::from_secs(10)));
    expect_rejection("a slow header is counted");
    assert_eq!(status_after(PROXY, node, good), Some(101));
    node.wait_for_log("--trusted-proxies");
}

/// Requests `target` on an open connection. Returns the status, and whether the node will close it.
fn get(stream: &mut TcpStream, target: &str, headers: &str) -> (u16, bool) {
    let host = stream.peer_addr().unwrap();
    let request = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let response = http::read_response(stream).unwrap().0;
    (
        response.status,
        response.header("connection") == Some("close"),
    )
}

#[test]
fn a_proxys_idle_connections_stay_open_on_both_ports_until_the_node_stops() {
    let mut cluster = cluster(&["--handshake-timeout", "1s"]);
    let node = &cluster.nodes[0];
    let ports = [node.listen, node.admin];
    let mut used = ports.map(|port| connect_from(PROXY, port));
    let mut unused = ports.map(|port| connect_from(PROXY, port));
    for stream in &mut used {
        assert_eq!(get(stream, "/healthz", ""), (200, false));
    }
    // A connection with a PROXY header belongs to a single client.
    let mut passed_through = connect_from(PROXY, node.listen);
    let header = b"PROXY TCP4 192.0.3.1 10.0.0.1 4711 80\r\n";
    passed_through.write_all(header).unwrap();
    // The admin port's timeout of 10 s also outlasts the lifetime of a client's connection.
    let others = ports.map(|port| connect_from(OTHER_ADDRESS, port));
    for mut stream in others.into_iter().chain([passed_through]) {
        assert!(closes_within(&mut stream, Duration::from_secs(60)));
    }
    for stream in used.iter_mut().chain(&mut unused) {
        assert_eq!(get(stream, "/healthz", ""), (200, false));
    }
    cluster.nodes[0].signal(Signal::Terminate);
    for stream in used.iter_mut().chain(&mut unused) {
        assert!(closes_within(stream, TIMEOUT));
    }
}

#[test]
fn a_proxys_idle_connection_does_not_count_against_its_last_client() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let mut pool = [(); 3].map(|()| connect_from(PROXY, cluster.nodes[0].listen));
    for stream in &mut pool {
        let forwarded = "X-Forwarded-For: 192.0.3.1\r\n";
        assert_eq!(get(stream, "/locate?user=a", forwarded), (200, false));
    }
}

#[test]
fn a_proxys_idle_connections_cannot_fill_the_admin_port() {
    let cluster = cluster(&[]);
    let admin = cluster.nodes[0].admin;
    let mut pool: Vec<_> = (0..1024).map(|_| connect_from(PROXY, admin)).collect();
    wait_until(3 * TIMEOUT, "a probe gets through", || {
        http::get(admin, "/healthz").is_ok_and(|response| response.status == 200)
    });
    assert_eq!(get(&mut pool[0], "/healthz", ""), (200, false));
}
