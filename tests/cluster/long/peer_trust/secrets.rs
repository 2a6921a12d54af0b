//! Peer authentication with a shared cluster secret.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use tonic::Status;

use super::files::{secret, set_secrets};
use super::peer::{self, Caller};
use super::traffic::Traffic;
use super::{assert_apart, members};

/// Starts `count` nodes with the same secret, and reserves one more node, the outsider, which has
/// no secret and is not started.
fn cluster_and_outsider(count: usize) -> Cluster {
    let mut cluster = Cluster::reserve(count + 1).with_seeds(count);
    if count > 1 {
        // n1 also dials the outsider. Another node bootstraps the map without waiting for it.
        cluster.nodes[0].seeds = cluster.seeds();
    }
    for index in 0..count {
        set_secrets(&mut cluster, index, &[secret("ours")]);
    }
    let members: Vec<usize> = (0..count).collect();
    cluster.start_in_order(&members);
    cluster.wait_settled(3 * TIMEOUT);
    cluster
}

#[test]
fn nodes_with_the_same_secret_form_a_cluster() {
    let cluster = cluster_and_outsider(3);
    let traffic = Traffic::start(&cluster, 0, 1);
    traffic.wait_for_progress();
    let (sent, _) = traffic.finish();
    assert!(sent > 0);
    for node in cluster.running() {
        assert_eq!(node.metric("ringpost_links_connected"), 2, "{}", node.id);
        assert_eq!(
            node.metric("ringpost_peers_rejected_total"),
            0,
            "{}",
            node.id
        );
        // On a busy machine a caller may time out mid-handshake, which the log then shows.
        let errors = node.metric("ringpost_peer_tls_errors_total");
        let log = node.log_text();
        let aborted = ["tls handshake eof", "reset by peer"];
        assert!(
            errors == 0 || aborted.iter().any(|reason| log.contains(reason)),
            "{}: {errors}",
            node.id
        );
    }
}

#[test]
fn a_node_with_a_different_secret_cannot_join() {
    let mut cluster = cluster_and_outsider(2);
    set_secrets(&mut cluster, 2, &[secret("theirs")]);
    cluster.nodes[2].start();
    wait_until(TIMEOUT, "both nodes have failed to connect", || {
        let failed = |index: usize| cluster.nodes[index].metric("ringpost_peer_tls_errors_total");
        failed(0) > 0 && failed(2) > 0
    });
    assert_apart(&cluster, 2);
    for index in [0, 2] {
        let log = cluster.nodes[index].wait_for_log("the cluster secrets of the two nodes differ");
        assert!(!log.contains(&secret("ours")), "{log}");
    }
}

#[test]
fn a_node_without_a_secret_cannot_join() {
    let mut cluster = cluster_and_outsider(2);
    cluster.nodes[2].start();
    wait_until(TIMEOUT, "n1 rejects the new node", || {
        cluster.nodes[0].metric("ringpost_peer_tls_errors_total") > 0
    });
    assert_apart(&cluster, 2);
    cluster.nodes[0].wait_for_log("it has no cluster secret");
    let log = cluster.nodes[2].wait_for_log("it has a cluster secret");
    assert!(!log.contains("n1\""), "{log}");
}

#[test]
fn a_node_with_a_secret_and_one_without_reject_each_other() {
    let mut cluster = Cluster::reserve(2);
    set_secrets(&mut cluster, 0, &[secret("ours")]);
    cluster.start_in_order(&[0, 1]);
    wait_until(TIMEOUT, "the nodes reject each other", || {
        cluster.nodes[0].metric("ringpost_peer_tls_errors_total") > 0
            && cluster.nodes[1].metric("ringpost_peers_rejected_total") > 0
    });
    assert_apart(&cluster, 1);
    cluster.nodes[1].wait_for_log("it speaks TLS");
}

#[test]
fn a_tls_peer_port_does_not_serve_plaintext_grpc() {
    let cluster = cluster_and_outsider(1);
    let node = &cluster.nodes[0];
    let rejected = peer::runtime().block_on(async {
        let mut client = peer::plain(node).await?;
        // The client can hang if the node closes the connection before the client has sent
        // anything.
        let response = client.exchange(Caller::new("n9").exchange("n9"));
        let response = tokio::time::timeout(TIMEOUT, response).await;
        response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
    });
    assert!(rejected.is_err(), "the node responded without TLS");
    let mut stream = TcpStream::connect(node.peer).expect("the node listens");
    stream
        .set_read_timeout(Some(TIMEOUT))
        .expect("a valid timeout");
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .expect("the node reads");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    // The node may send a TLS alert (record type 21), but no HTTP/2.
    assert!(
        response.len() <= 7 && response.first().is_none_or(|kind| *kind == 21),
        "{response:?}"
    );
    assert_eq!(members(node), ["n1"]);
}
