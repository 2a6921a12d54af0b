//! Limits for clients behind a trusted proxy: each client has its own, and cannot choose the address that is counted.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ringpost_testkit::{Cluster, Node, PATIENCE, http, wait_until};

use super::{BOUNDED, ELSEWHERE, ask_from, connect_from, ends_within, handshake};

/// The address of the trusted proxy.
const PROXY: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 7, 7, 7));

fn cluster(flags: &[&str]) -> Cluster {
    let trusted = ["--trusted-proxies", "127.7.7.7"];
    Cluster::of(1, &[&trusted, &BOUNDED[..], flags].concat())
}

/// Returns a PROXY header of version 2. `rest` is everything after the length.
fn version_2(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
    let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
    let start = b"\r\n\r\n\0\r\nQUIT\n";
    [&start[..], &[0x20 | command, family], &length, rest].concat()
}

/// Sends these bytes and then a handshake. Returns its status, or `None` if the connection ends without an answer.
fn status_behind(from: IpAddr, node: &Node, bytes: &[u8]) -> Option<u16> {
    let mut stream = connect_from(from, node.listen);
    let request = [bytes, handshake(node, "user=a").as_bytes()].concat();
    let _ = stream.write_all(&request);
    Some(http::read_response(&mut stream).ok()?.0.status)
}

#[test]
fn limits_apply_to_the_client_that_a_trusted_proxy_names_in_x_forwarded_for() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let ask = |from, forwarded: &str| {
        let lines = format!("\r\n{forwarded}\r\n\r\n");
        let request = handshake(node, "user=a").replace("\r\n\r\n", &lines);
        ask_from(from, node, &request).expect("the node answers")
    };
    let (first, answer) = ask(PROXY, "X-Forwarded-For: 192.0.3.1");
    assert_eq!(answer.status, 101);
    // Addresses that the client has made up are further left, or in an earlier line.
    for invented in [
        "X-Forwarded-For: 192.0.3.9, 192.0.3.1",
        "X-Forwarded-For: 192.0.3.9\r\nX-Forwarded-For: 192.0.3.1:4711",
        "X-Forwarded-For: 192.0.3.9, 192.0.3.1, 127.7.7.7",
    ] {
        assert_eq!(ask(PROXY, invented).1.status, 429, "{invented}");
    }
    let (_second, answer) = ask(PROXY, "X-Forwarded-For: 2001:db8::1");
    assert_eq!(answer.status, 101);
    // The header is ignored if it does not come from the trusted proxy.
    let (_third, answer) = ask(ELSEWHERE, "X-Forwarded-For: 192.0.3.5");
    assert_eq!(answer.status, 101);
    let (_, answer) = ask(ELSEWHERE, "X-Forwarded-For: 192.0.3.6");
    assert_eq!(answer.status, 429);
    drop(first);
    wait_until(PATIENCE, "the first client can connect again", || {
        ask(PROXY, "X-Forwarded-For: 192.0.3.1").1.status == 101
    });
}

#[test]
fn requests_of_many_clients_on_one_connection_of_a_proxy_count_separately() {
    let limits = ["--handshake-rate", "1", "--handshake-burst", "3"];
    let cluster = cluster(&limits);
    let node = &cluster.nodes[0];
    let mut stream = connect_from(PROXY, node.listen);
    let mut ask = |client: &str| {
        let request = format!(
            "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\nX-Forwarded-For: {client}\r\n\r\n",
            node.listen
        );
        stream.write_all(request.as_bytes()).unwrap();
        http::read_response(&mut stream).unwrap().0.status
    };
    for client in 1..=20 {
        assert_eq!(ask(&format!("192.0.3.{client}")), 200, "{client}");
    }
    assert!((0..4).any(|_| ask("192.0.3.1") == 429));
}

#[test]
fn limits_apply_to_the_client_that_a_proxy_header_names() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let connect = |header: &[u8]| {
        let mut stream = connect_from(PROXY, node.listen);
        // Send the header in two pieces, as a network may deliver it.
        let (start, end) = header.split_at(header.len() / 2);
        stream.write_all(start).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(end).unwrap();
        // After a PROXY header this field comes from the client, and is ignored.
        let lines = "\r\nX-Forwarded-For: 192.0.3.99\r\n\r\n";
        let request = handshake(node, "user=a").replace("\r\n\r\n", lines);
        stream.write_all(request.as_bytes()).unwrap();
        let status = http::read_response(&mut stream).unwrap().0.status;
        (stream, status)
    };
    let four = [192, 0, 3, 2, 10, 0, 0, 1, 1, 2, 0, 80];
    // Some proxies send more fields after the addresses.
    let more = [&four[..], &[4, 0, 1, 0]].concat();
    let mut six = [0; 36];
    six[..4].copy_from_slice(&[0x20, 0x01, 0x0d, 0xb8]);
    let headers = [
        b"PROXY TCP4 192.0.3.1 10.0.0.1 4711 80\r\n".to_vec(),
        b"PROXY TCP6 fd00::1 fd00::2 4711 80\r\n".to_vec(),
        version_2(1, 0x11, &more),
        version_2(1, 0x21, &six),
    ];
    let first: Vec<_> = headers.iter().map(|header| connect(header)).collect();
    let statuses = |all: &[(_, u16)]| all.iter().map(|(_, status)| *status).collect::<Vec<_>>();
    assert_eq!(statuses(&first), [101; 4]);
    let again: Vec<_> = headers.iter().map(|header| connect(header)).collect();
    assert_eq!(statuses(&again), [429; 4]);
    assert_eq!(node.metric("ringpost_proxy_headers_refused_total"), 0);
}

#[test]
fn health_checks_of_proxies_need_no_client_address() {
    let cluster = cluster(&["--max-connections-per-address", "1"]);
    let node = &cluster.nodes[0];
    let request = format!("GET /healthz HTTP/1.1\r\nHost: {}\r\n\r\n", node.listen);
    let headers = [
        b"PROXY UNKNOWN\r\n".to_vec(),
        b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n".to_vec(),
        version_2(0, 0, &[]),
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
    let mut counts = |what: &str| {
        rejected += 1;
        let counted = || node.metric("ringpost_proxy_headers_refused_total");
        wait_until(PATIENCE, what, || counted() == rejected);
    };
    let good = b"PROXY TCP4 192.0.3.1 10.0.0.1 4711 80\r\n";
    assert_eq!(status_behind(ELSEWHERE, node, good), Some(400));
    counts("an untrusted header is counted");
    let local = version_2(0, 0, &[]);
    assert_eq!(status_behind(ELSEWHERE, node, &local), Some(400));
    counts("an untrusted header of version 2 is counted");
    for malformed in [
        b"PROXY TCP4 192.0.3.1 10.0.0.1 x 80\r\n".to_vec(),
        format!("PROXY TCP4 {}", "1".repeat(10_000)).into_bytes(),
        version_2(1, 0x11, &[0; 3]),
        version_2(1, 0x11, &vec![0; 60_000]),
    ] {
        assert_eq!(status_behind(PROXY, node, &malformed), None);
        counts("a malformed header is counted");
    }
    let mut slow = connect_from(PROXY, node.listen);
    slow.write_all(&good[..20]).unwrap();
    assert!(ends_within(&mut slow, Duration::from_secs(10)));
    counts("a slow header is counted");
    assert_eq!(status_behind(PROXY, node, good), Some(101));
    node.log_with("--trusted-proxies");
}
