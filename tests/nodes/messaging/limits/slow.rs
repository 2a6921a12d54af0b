//! Clients that send their handshake slowly, or do not read answers.

use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, PATIENCE, holds_for, http, wait_until};

use super::handshake;

const CLIENTS: usize = 500;

#[test]
fn slow_handshakes_are_dropped_in_time_and_need_little_memory() {
    rlimit::increase_nofile_limit(u64::MAX).unwrap();
    let cluster = Cluster::of(1, &["--handshake-timeout", "3s"]);
    let node = &cluster.nodes[0];
    let (mut client, _) = Client::welcomed(&node.url("a"));
    let resident = node.resident_kib();
    let start = Instant::now();
    let mut slow: Vec<_> = (0..CLIENTS)
        .map(|_| TcpStream::connect(node.listen).expect("the node listens"))
        .collect();
    let connected = start.elapsed();
    let head = handshake(node, "user=slow");
    let mut bytes = head.bytes();
    let mut grown = 0;
    // Send byte by byte until the node has closed all connections.
    while let Some(byte) = bytes.next()
        && !slow.is_empty()
    {
        slow.retain_mut(|stream| stream.write_all(&[byte]).is_ok());
        grown = grown.max(node.resident_kib().saturating_sub(resident));
        let sent = Instant::now();
        holds_for(Duration::from_millis(200), "others are served", || {
            client.assert_quiet_and_alive();
            true
        });
        assert!(sent.elapsed() < PATIENCE, "the other client had to wait");
    }
    let took = start.elapsed();
    assert!(slow.is_empty(), "{} connections are still open", slow.len());
    assert!(took > Duration::from_secs(2), "{took:?}");
    assert!(took < connected + Duration::from_secs(20), "{took:?}");
    println!("{grown} KiB more resident with {CLIENTS} slow handshakes");
    let each = grown / CLIENTS;
    assert!(each < 32, "{each} KiB each");
    let counted = || node.metric("ringpost_handshakes_refused_total");
    wait_until(PATIENCE, "all refused handshakes are counted", || {
        counted() >= CLIENTS as u64
    });
    client.assert_quiet_and_alive();
}

#[test]
fn a_client_that_sends_requests_but_reads_no_answers_is_dropped() {
    let flags = ["--handshake-timeout", "1s", "--locate-rate", "1000000"];
    let cluster = Cluster::of(1, &flags);
    let node = &cluster.nodes[0];
    let resident = node.resident_kib();
    let mut stream = TcpStream::connect(node.listen).unwrap();
    stream
        .set_write_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    let request = format!(
        "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\n\r\n",
        node.listen
    );
    let many = request.repeat(1_000);
    let start = Instant::now();
    // Send until the node stops reading.
    while stream.write_all(many.as_bytes()).is_ok() {
        assert!(
            start.elapsed() < Duration::from_secs(60),
            "the node never stopped reading"
        );
    }
    // Detect the end by writing, because reading would free space for more answers.
    stream.set_nonblocking(true).unwrap();
    wait_until(
        Duration::from_secs(20),
        "the node closes the connection",
        || {
            let taken = stream.write(b"x");
            taken.is_err_and(|error| error.kind() != ErrorKind::WouldBlock)
        },
    );
    let grown = node.resident_kib().saturating_sub(resident);
    assert!(grown < 16 * 1024, "{grown} KiB");
    assert_eq!(node.get("/locate?user=a").status, 200);
}

#[test]
fn a_request_with_too_many_or_too_long_header_fields_is_rejected_and_counted() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let good = handshake(node, "user=a");
    let with = |more: &str| good.replace("\r\n\r\n", &format!("\r\n{more}\r\n\r\n"));
    for (number, request) in [
        with(&format!("X-Long: {}", "x".repeat(40_000))),
        with(&vec!["X-Many: x"; 200].join("\r\n")),
    ]
    .into_iter()
    .enumerate()
    {
        let answer = http::exchange(node.listen, request.as_bytes()).unwrap();
        assert_eq!(answer.status, 431);
        let counted = || node.metric("ringpost_handshakes_refused_total");
        wait_until(PATIENCE, "the refusal is counted", || {
            counted() == number as u64 + 1
        });
    }
    assert!(Client::connect(&node.url("a")).is_ok());
}
