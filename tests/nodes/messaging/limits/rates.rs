//! Limits for the rate of handshakes of one address, and of lookups at a node.

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::time::Instant;

use ringpost_testkit::{Client, Cluster, Node, PATIENCE, http, wait_until};

use super::{
    BOUNDED, ask_from, assert_says_when, assert_served_elsewhere, handshake, is_told_in_frames,
};

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Makes this many handshakes, one after the other, and returns their statuses. 0 is a connection without an answer.
fn statuses(node: &Node, count: usize) -> Vec<u16> {
    let ask = |_| ask_from(HERE, node, &handshake(node, "user=a"));
    let status = |asked: Option<(_, http::Response)>| asked.map_or(0, |(_, answer)| answer.status);
    (0..count).map(ask).map(status).collect()
}

#[test]
fn after_a_burst_an_address_can_make_a_limited_number_of_handshakes_a_second() {
    let flags = ["--handshake-rate", "1", "--handshake-burst", "5"];
    let cluster = Cluster::of(1, &[&flags, &BOUNDED[..]].concat());
    let node = &cluster.nodes[0];
    let start = Instant::now();
    let before: Vec<_> = statuses(node, 30);
    let seconds = usize::try_from(start.elapsed().as_secs()).unwrap() + 1;
    let of = |status| {
        before
            .iter()
            .filter(|answered| **answered == status)
            .count()
    };
    assert_eq!(before[..5], [101; 5], "{before:?}");
    assert!(of(101) <= 5 + seconds, "{before:?}");
    assert!(of(429) >= 3, "{before:?}");
    // Every handshake needs an answer: a proxy would consider a silent node dead.
    assert_eq!(of(101) + of(429), 30, "{before:?}");
    let over = node.metric("ringpost_handshakes_over_rate_total");
    assert_eq!(usize::try_from(over).unwrap(), of(429));
    let log = node.log_with("--handshake-rate = 1");
    let named = |line: &&str| line.contains("--handshake-rate = 1") && line.contains("127.0.0.1");
    assert_eq!(log.lines().filter(named).count(), 1, "{log}");
    assert_served_elsewhere(node);
    wait_until(PATIENCE, "another handshake passes after a second", || {
        statuses(node, 1) == [101]
    });
}

#[test]
fn a_rejected_handshake_or_lookup_says_when_to_try_again() {
    let flags = ["--handshake-rate", "1", "--handshake-burst", "20"];
    let cluster = Cluster::of(1, &[&flags, &BOUNDED[..]].concat());
    let node = &cluster.nodes[0];
    // Use one connection, because new connections have a limit of their own.
    let mut stream = TcpStream::connect(node.listen).unwrap();
    let request = format!(
        "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\n\r\n",
        node.listen
    );
    let mut answered = 0;
    let rejection = loop {
        stream.write_all(request.as_bytes()).unwrap();
        let (answer, _) = http::read_response(&mut stream).unwrap();
        if answer.status != 200 {
            break answer;
        }
        answered += 1;
        assert!(answered < 40, "lookups are not limited");
    };
    assert!(
        answered >= 20,
        "only {answered} lookups of the burst passed"
    );
    assert_says_when(&rejection, 429);
    assert_eq!(rejection.header("cache-control"), Some("no-store"));
    // One more handshake may be allowed by now.
    let rejection = (0..5).find_map(|_| Client::connect(&node.url("a")).err());
    let rejection = rejection.expect("the address is over the rate");
    assert_says_when(&rejection, 429);
    let told = (0..5).any(|_| is_told_in_frames(node, "rate_limited"));
    assert!(told, "no handshake was refused");
    assert_served_elsewhere(node);
}

#[test]
fn a_node_answers_a_limited_number_of_lookups_a_second() {
    let cluster = Cluster::of(1, &["--locate-rate", "5"]);
    let node = &cluster.nodes[0];
    let answers: Vec<_> = (0..50).map(|_| node.get("/locate?user=a")).collect();
    assert!(answers[..5].iter().all(|answer| answer.status == 200));
    let rejected: Vec<_> = answers
        .iter()
        .filter(|answer| answer.status == 429)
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
