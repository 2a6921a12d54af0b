//! Peer authentication with CA-signed certificates.

use ringpost_testkit::{Cluster, Node, TIMEOUT, wait_until};
use tonic::{Code, Status};

use super::files::{Ca, CertifiedKey, peer_file, set_certificate, write};
use super::peer::{self, Caller};
use super::traffic::Traffic;
use super::{assert_apart, members};

/// Starts `count` nodes with certificates from `ca`, and reserves one more node, the outsider,
/// which has no certificate and is not started.
fn cluster_and_outsider(count: usize, ca: &Ca) -> Cluster {
    let mut cluster = Cluster::reserve(count + 1).with_seeds(count);
    if count > 1 {
        // n1 also dials the outsider. Another node bootstraps the map without waiting for it.
        cluster.nodes[0].seeds = cluster.seeds();
    }
    for index in 0..count {
        set_certificate(&mut cluster, index, ca, ca);
    }
    let members: Vec<usize> = (0..count).collect();
    cluster.start_in_order(&members);
    cluster.wait_settled(3 * TIMEOUT);
    cluster
}

/// Makes the gossip, exchange and link calls with the certificate `own`, and returns their results.
/// `author` is the node that the payloads claim to come from.
async fn peer_calls(
    node: &Node,
    ca: &Ca,
    own: &CertifiedKey,
    caller: &Caller,
    author: &str,
) -> [Result<(), Status>; 3] {
    let packets = tokio_stream::once(caller.packet(author));
    let connected = peer::with_certificate(node, ca, Some(own)).await;
    let mut client = connected.expect("the certificate is valid");
    let link = peer::link(node, Some(peer::tls(ca, Some(own))), caller, Vec::new());
    [
        client.gossip(packets).await.map(drop),
        client.exchange(caller.exchange(author)).await.map(drop),
        link.await.map(drop),
    ]
}

fn codes(results: &[Result<(), Status>]) -> Vec<Code> {
    let code =
        |result: &Result<(), Status>| result.as_ref().map_or_else(Status::code, |()| Code::Ok);
    results.iter().map(code).collect()
}

#[test]
fn nodes_with_certificates_from_one_ca_form_a_cluster() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_outsider(3, &ca);
    let traffic = Traffic::start(&cluster, 2, 0);
    traffic.wait_for_progress();
    traffic.finish();
}

#[test]
fn a_node_with_a_certificate_from_another_ca_cannot_join() {
    let ours = Ca::new("ours");
    let theirs = Ca::new("theirs");
    let mut cluster = cluster_and_outsider(2, &ours);
    // The outsider trusts our CA, so only its own certificate is at fault.
    set_certificate(&mut cluster, 2, &ours, &theirs);
    cluster.nodes[2].start();
    wait_until(TIMEOUT, "n1 rejects the new node", || {
        cluster.nodes[0].metric("ringpost_peer_tls_errors_total") > 0
    });
    assert_apart(&cluster, 2);
}

#[test]
fn a_certificate_is_valid_only_for_its_own_node() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_outsider(1, &ca);
    let node = &cluster.nodes[0];
    let n2 = ca.issue("n2");
    peer::runtime().block_on(async {
        let denied = [Code::PermissionDenied; 3];
        let as_other_node = peer_calls(node, &ca, &n2, &Caller::new("n3"), "n3").await;
        assert_eq!(codes(&as_other_node), denied);
        let with_forged_author = peer_calls(node, &ca, &n2, &Caller::new("n2"), "n3").await;
        assert_eq!(
            codes(&with_forged_author)[..2],
            denied[..2],
            "n2 could speak for n3"
        );
        assert_eq!(members(node), ["n1"]);
        let as_itself = peer_calls(node, &ca, &n2, &Caller::new("n2"), "n2").await;
        assert_eq!(codes(&as_itself), [Code::Ok; 3]);
    });
    wait_until(TIMEOUT, "n2 is a member", || members(node).len() == 2);
    assert!(node.metric("ringpost_peers_rejected_total") >= 5);
}

#[test]
fn peers_without_a_valid_certificate_are_rejected() {
    let ca = Ca::new("ours");
    let theirs = Ca::new("theirs");
    let cluster = cluster_and_outsider(1, &ca);
    let foreign = theirs.issue("n2");
    peer::runtime().block_on(async {
        for own in [None, Some(&foreign)] {
            let rejected = match peer::with_certificate(&cluster.nodes[0], &ca, own).await {
                Ok(mut client) => client.exchange(Caller::new("n2").exchange("n2")).await,
                Err(status) => Err(status),
            };
            let status = rejected.expect_err("the node rejects the peer");
            assert_ne!(
                status.code(),
                Code::PermissionDenied,
                "the node accepted the connection: {status}"
            );
        }
    });
    assert_eq!(members(&cluster.nodes[0]), ["n1"]);
}

/// n9's record points at the address of n2, whose certificate is valid but names n2.
#[test]
fn a_link_is_rejected_if_the_wrong_node_responds() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_outsider(2, &ca);
    let [n1, n2] = &cluster.nodes[..2] else {
        unreachable!()
    };
    let n9 = ca.issue("n9");
    let mut from = Caller::identity("n9");
    from.peer = n2.peer.to_string().into();
    let exchange = Caller::new("n9").exchange_with(from, Vec::new());
    peer::runtime().block_on(async {
        let connected = peer::with_certificate(n1, &ca, Some(&n9)).await;
        let mut client = connected.expect("the certificate is valid");
        client
            .exchange(exchange)
            .await
            .expect("the node accepts the exchange");
    });
    wait_until(TIMEOUT, "n1 rejects the link", || {
        n1.log_text().contains("but expected n9")
    });
    assert_eq!(
        n1.metric("ringpost_links_connected"),
        1,
        "n1 has a link to n9"
    );
}

#[test]
fn a_node_does_not_start_with_another_nodes_certificate() {
    let ca = Ca::new("ours");
    let mut cluster = Cluster::reserve(1);
    set_certificate(&mut cluster, 0, &ca, &ca);
    let other = ca.issue("n2");
    write(&peer_file(&cluster, 0, "cert"), &other.certificate);
    write(&peer_file(&cluster, 0, "key"), &other.key);
    let output = cluster.nodes[0]
        .command()
        .output()
        .expect("the binary starts");
    assert_eq!(output.status.code(), Some(2));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("--peer-cert") && stderr.contains("this node, n1"),
        "{stderr}"
    );
}
