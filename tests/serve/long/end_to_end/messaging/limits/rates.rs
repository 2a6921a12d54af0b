//! Rate limits on handshakes (per address) and on `/locate` requests (per node).

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::Instant;

use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, http, wait_until};

use super::{
    LIMIT_LOOPBACK, assert_retry_after, assert_serves_other_address, handshake,
    is_rejected_by_frame, request_from,
};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Performs `count` handshakes in sequence and returns their statuses. A status of 0 means that the
/// connection closed without a response.
fn statuses(node: &Node, count: usize) -> Vec<u16> {
    let connect = |_| request_from(LOCALHOST, node, &handshake(node, "user=a"));
    let status =
        |result: Option<(_, http::Response)>| result.map_or(0, |(_, response)| response.status);
    (0..count).map(connect).map(status).collect()
}

#[test]
fn handshakes_are_rate_limited_per_address_after_a_burst() {
    let flags = ["--handshake-rate", "1", "--handshake-burst", "5"];
    let cluster = Cluster::of(1, &[&flags, &LIMIT_LOOPBACK[..]].concat());
    let node = &cluster.nodes[0];
    let start = Instant::now();
    let results: Vec<_> = statuses(node, 30);
    let seconds = usize::try_from(start.elapsed().as_secs()).unwrap() + 1;
    let count_of = |status| results.iter().filter(|actual| **actual == status).count();
    assert_eq!(results[..5], [101; 5], "{results:?}");
    assert!(count_of(101) <= 5 + seconds, "{results:?}");
    assert!(count_of(429) >= 3, "{results:?}");
    // Every handshake must get a response, or a proxy would mark the node as down.
    assert_eq!(count_of(101) + count_of(429), 30, "{results:?}");
    let over = node.metric("ringpost_handshakes_over_rate_total");
    assert_eq!(usize::try_from(over).unwrap(), count_of(429));
    let log = node.wait_for_log("--handshake-rate = 1");
    let mentions_limit =
        |line: &&str| line.contains("--handshake-rate = 1") && line.contains("127.0.0.1");
    assert_eq!(log.lines().filter(mentions_limit).count(), 1, "{log}");
    assert_serves_other_address(node);
    wait_until(TIMEOUT, "another handshake succeeds after a second", || {
        statuses(node, 1) == [101]
    });
}

#[test]
fn rejected_handshakes_and_lookups_set_retry_after() {
    let flags = ["--handshake-rate", "1", "--handshake-burst", "20"];
    let cluster = Cluster::of(1, &[&flags, &LIMIT_LOOPBACK[..]].concat());
    let node = &cluster.nodes[0];
    // Reuse one connection, because new connections are limited separately.
    let mut stream = TcpStream::connect(node.listen).unwrap();
    let request = format!(
        "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\n\r\n",
        node.listen
    );
    let mut succeeded = 0;
    let rejection = loop {
        stream.write_all(request.as_bytes()).unwrap();
        let (response, _) = http::read_response(&mut stream).unwrap();
        if response.status != 200 {
            break response;
        }
        succeeded += 1;
        assert!(succeeded < 40, "lookups are not limited");
    };
    assert!(
        succeeded >= 20,
        "only {succeeded} lookups in the burst succeeded"
    );
    assert_retry_after(&rejection, 429);
    assert_eq!(rejection.header("cache-control"), Some("no-store"));
    // The limiter may have refilled enough for one more handshake.
    let rejection = (0..5).find_map(|_| Client::connect(&node.url("a")).err());
    let rejection = rejection.expect("the address is over the rate");
    assert_retry_after(&rejection, 429);
    let was_rejected = (0..5).any(|_| is_rejected_by_frame(node, "rate_limited"));
    assert!(was_rejected, "no handshake was rejected");
    assert_serves_other_address(node);
}

#[test]
fn lookups_are_rate_limited_per_node() {
    let cluster = Cluster::of(1, &["--locate-rate", "5"]);
    let node = &cluster.nodes[0];
    let responses: Vec<_> = (0..50).map(|_| node.get("/locate?user=a")).collect();
    assert!(responses[..5].iter().all(|response| response.status == 200));
    let rejected: Vec<_> = responses
        .iter()
        .filter(|response| response.status == 429)
        .collect();
    assert!(!rejected.is_empty());
    assert_eq!(rejected[0].header("retry-after"), Some("1"));
    let counted = node.metric("ringpost_locates_over_rate_total");
    assert_eq!(usize::try_from(counted).unwrap(), rejected.len());
    // Handshakes are not affected.
    Client::welcomed(&node.url("a")).0.assert_quiet_and_alive();
}

#[test]
fn exempt_addresses_have_no_limits() {
    let flags = [
        "--handshake-rate",
        "1",
        "--handshake-burst",
        "1",
        "--max-connections-per-address",
        "1",
    ];
    let cluster = Cluster::of(1, &flags);
    let node = &cluster.nodes[0];
    let clients: Vec<_> = (0..10)
        .map(|number| Client::welcomed(&node.url(&format!("user{number}"))))
        .collect();
    assert_eq!(clients.len(), 10);
}
