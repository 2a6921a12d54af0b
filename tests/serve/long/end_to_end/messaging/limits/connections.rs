//! Per-node and per-address connection limits.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use ringpost_testkit::{Client, Cluster, Handshake, TIMEOUT, http, wait_until};

use super::{
    LIMIT_LOOPBACK, OTHER_ADDRESS, assert_rejected_by_frame, assert_retry_after,
    assert_serves_other_address, closes_within, handshake, request_from,
};

#[test]
fn rejects_connections_over_the_limit_until_one_closes() {
    let cluster = Cluster::of(1, &["--max-connections", "3"]);
    let node = &cluster.nodes[0];
    let mut clients: Vec<_> = ["a", "b", "c"]
        .map(|user| Client::welcomed(&node.url(user)).0)
        .into();
    let rejection = Client::connect(&node.url("d")).expect_err("the node is at its limit");
    assert_retry_after(&rejection, 503);
    let frame_url = format!("{}&redirect=frame", node.url("d"));
    let rejection = Client::connect(&frame_url).expect_err("the node is at its limit");
    assert_retry_after(&rejection, 503);
    assert_retry_after(&node.get("/locate?user=a"), 503);
    assert_eq!(node.get("/healthz").status, 200);
    assert_eq!(node.metric("ringpost_connections_over_limit_total"), 3);
    for client in &mut clients {
        client.assert_quiet_and_alive();
    }
    clients.pop().expect("three clients").close();
    wait_until(TIMEOUT, "another client can connect", || {
        Client::connect(&node.url("d")).is_ok()
    });
}

#[test]
fn plain_http_requests_do_not_extend_the_handshake_timeout() {
    let cluster = Cluster::of(1, &["--handshake-timeout", "1s"]);
    let node = &cluster.nodes[0];
    let mut stream = TcpStream::connect(node.listen).expect("the node is listening");
    stream
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    let request = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n";
    let mut responses = 0;
    wait_until(2 * TIMEOUT, "the node closes the connection", || {
        let mut buffer = [0; 4096];
        let read = stream
            .write_all(request)
            .and_then(|()| stream.read(&mut buffer));
        let is_open = read.is_ok_and(|bytes| bytes > 0);
        if is_open {
            responses += 1;
        }
        !is_open
    });
    assert!(responses > 10, "only {responses} responses were received");
}

#[test]
fn closes_new_connections_immediately_when_too_many_await_rejection() {
    rlimit::increase_nofile_limit(u64::MAX).unwrap();
    let flags = ["--max-connections", "1", "--handshake-timeout", "60s"];
    let cluster = Cluster::of(1, &flags);
    let node = &cluster.nodes[0];
    let (mut client, _) = Client::welcomed(&node.url("a"));
    let connect = || TcpStream::connect(node.listen).expect("the node is listening");
    let silent: Vec<_> = (0..1_000).map(|_| connect()).collect();
    let accepted = || node.metric("ringpost_connections_total");
    wait_until(TIMEOUT, "all connections are accepted", || {
        accepted() >= 1_001
    });
    let before = node.metric("ringpost_connections_over_limit_total");
    assert_eq!(before, 0, "the silent connections were rejected");
    assert!(closes_within(&mut connect(), TIMEOUT));
    assert!(node.metric("ringpost_connections_over_limit_total") > before);
    client.assert_quiet_and_alive();
    drop(silent);
    wait_until(TIMEOUT, "the next client receives a 503", || {
        let result = Handshake::to(&node.url("d")).try_connect();
        result.is_ok_and(|handshake| handshake.is_err_and(|rejection| rejection.status == 503))
    });
    client.assert_quiet_and_alive();
}

#[test]
fn per_address_limit_does_not_affect_other_addresses() {
    let flags = [&["--max-connections-per-address", "2"], &LIMIT_LOOPBACK[..]].concat();
    let cluster = Cluster::of(1, &flags);
    let node = &cluster.nodes[0];
    let (mut first, _) = Client::welcomed(&node.url("a"));
    let (second, _) = Client::welcomed(&node.url("b"));
    let rejection = Client::connect(&node.url("c")).expect_err("the address is at its limit");
    assert_retry_after(&rejection, 429);
    assert_retry_after(&node.get("/locate?user=a"), 429);
    assert_rejected_by_frame(node, "rate_limited");
    assert_eq!(
        node.metric("ringpost_connections_over_address_limit_total"),
        3
    );
    assert_serves_other_address(node);
    first.assert_quiet_and_alive();
    second.close();
    wait_until(TIMEOUT, "another client can connect", || {
        Client::connect(&node.url("c")).is_ok()
    });
}

#[test]
fn connections_count_for_their_whole_lifetime_even_without_a_handshake() {
    let flags = [
        &[
            "--max-connections-per-address",
            "1",
            "--handshake-timeout",
            "6s",
        ],
        &LIMIT_LOOPBACK[..],
    ];
    let cluster = Cluster::of(1, &flags.concat());
    let node = &cluster.nodes[0];
    let is_full = || node.get("/locate?user=a").status == 429;
    // An idle connection counts, and so does one that is kept alive after a response.
    let mut silent = TcpStream::connect(node.listen).unwrap();
    wait_until(TIMEOUT, "the connection counts", is_full);
    assert!(closes_within(&mut silent, 2 * TIMEOUT));
    wait_until(TIMEOUT, "the connection no longer counts", || !is_full());
    let connect = || TcpStream::connect(node.listen).unwrap();
    let request = format!(
        "GET /locate?user=a HTTP/1.1\r\nHost: {}\r\n\r\n",
        node.listen
    );
    let mut kept_alive = None;
    wait_until(TIMEOUT, "a lookup succeeds", || {
        let mut stream = connect();
        stream.write_all(request.as_bytes()).unwrap();
        let succeeded = http::read_response(&mut stream).unwrap().0.status == 200;
        kept_alive = Some(stream);
        succeeded
    });
    assert!(is_full());
    drop(kept_alive);
    wait_until(TIMEOUT, "the connection no longer counts", || !is_full());
    // A rejected handshake releases its slot when the connection closes.
    let responds_with = |query: &str, status: u16| {
        let result = request_from(OTHER_ADDRESS, node, &handshake(node, query));
        result.is_some_and(|(_, response)| response.status == status)
    };
    for _ in 0..5 {
        wait_until(TIMEOUT, "the previous connection no longer counts", || {
            responds_with("user=", 400)
        });
    }
    wait_until(TIMEOUT, "the rejected connections no longer count", || {
        responds_with("user=a", 101)
    });
}
