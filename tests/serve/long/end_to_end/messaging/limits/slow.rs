//! Clients that send their handshake slowly (Slowloris), or never read their responses.

use std::io::{ErrorKind, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, TIMEOUT, holds_for, http, wait_until};

use super::handshake;

const CLIENTS: usize = 500;

#[test]
fn slow_handshakes_time_out_and_use_little_memory() {
    rlimit::increase_nofile_limit(u64::MAX).unwrap();
    let cluster = Cluster::of(1, &["--handshake-timeout", "3s"]);
    let node = &cluster.nodes[0];
    let (mut client, _) = Client::welcomed(&node.url("a"));
    let resident = node.resident_kib();
    let start = Instant::now();
    let mut slow: Vec<_> = (0..CLIENTS)
        .map(|_| TcpStream::connect(node.listen).expect("the node is listening"))
        .collect();
    let connected = start.elapsed();
    let head = handshake(node, "user=slow");
    let mut bytes = head.bytes();
    let mut growth = 0;
    // Send one byte at a time until the node has closed every connection.
    while let Some(byte) = bytes.next()
        && !slow.is_empty()
    {
        slow.retain_mut(|stream| stream.write_all(&[byte]).is_ok());
        growth = growth.max(node.resident_kib().saturating_sub(resident));
        let sent = Instant::now();
        holds_for(Duration::from_millis(200), "others are served", || {
            client.assert_quiet_and_alive();
            true
        });
        assert!(sent.elapsed() < TIMEOUT, "the other client had to wait");
    }
    let elapsed = start.elapsed();
    assert!(slow.is_empty(), "{} connections are still open", slow.len());
    assert!(elapsed > Duration::from_secs(2), "{elapsed:?}");
    assert!(elapsed < connected + Duration::from_secs(20), "{elapsed:?}");
    println!("RSS grew by {growth} KiB with {CLIENTS} slow handshakes");
    let per_client = growth / CLIENTS;
    assert!(per_client < 32, "{per_client} KiB each");
    let counted = || node.metric("ringpost_handshakes_rejected_total");
    wait_until(TIMEOUT, "all rejected handshakes are counted", || {
        counted() >= CLIENTS as u64
    });
    client.assert_quiet_and_alive();
}

#[test]
fn client_that_never_reads_responses_is_disconnected() {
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
    // Detect the close by writing, because reading would make room for more responses.
    stream.set_nonblocking(true).unwrap();
    wait_until(
        Duration::from_secs(20),
        "the node closes the connection",
        || {
            let written = stream.write(b"x");
            written.is_err_and(|error| error.kind() != ErrorKind::WouldBlock)
        },
    );
    let growth = node.resident_kib().saturating_sub(resident);
    assert!(growth < 16 * 1024, "{growth} KiB");
    assert_eq!(node.get("/locate?user=a").status, 200);
}

#[test]
fn oversized_request_headers_are_rejected_and_counted() {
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
        let response = http::exchange(node.listen, request.as_bytes()).unwrap();
        assert_eq!(response.status, 431);
        let counted = || node.metric("ringpost_handshakes_rejected_total");
        wait_until(TIMEOUT, "the rejection is counted", || {
            counted() == number as u64 + 1
        });
    }
    assert!(Client::connect(&node.url("a")).is_ok());
}
