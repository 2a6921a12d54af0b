//! Nodes with certificates of a CA.

use ringpost_testkit::{Cluster, Node, PATIENCE, wait_until};
use tonic::{Code, Status};

use super::files::{Ca, Certified, give_certificate, peer_file, write};
use super::peer::{self, Caller};
use super::talk::Talk;
use super::{assert_apart, members};

/// Starts nodes with certificates of this CA. The last node of the cluster has no certificate, and is not started.
fn cluster_and_stranger(count: usize, ca: &Ca) -> Cluster {
    let mut cluster = Cluster::reserve(count + 1).with_seeds(count);
    if count > 1 {
        // n1 calls the stranger, too. Another node founds the map without waiting for it.
        cluster.nodes[0].seeds = cluster.seeds();
    }
    for index in 0..count {
        give_certificate(&mut cluster, index, ca, ca);
    }
    let members: Vec<usize> = (0..count).collect();
    cluster.start_in_order(&members);
    cluster.wait_settled(3 * PATIENCE);
    cluster
}

/// Makes the three calls that peers make, and returns their results.
async fn three_calls(
    (node, ca, own): (&Node, &Ca, &Certified),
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

fn codes(answers: &[Result<(), Status>]) -> Vec<Code> {
    let code =
        |answer: &Result<(), Status>| answer.as_ref().map_or_else(Status::code, |()| Code::Ok);
    answers.iter().map(code).collect()
}

#[test]
fn nodes_with_certificates_of_one_ca_form_a_cluster() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_stranger(3, &ca);
    let talk = Talk::begin(&cluster, 2, 0);
    talk.goes_on();
    talk.end();
}

#[test]
fn a_node_with_a_certificate_of_another_ca_stays_alone() {
    let (ours, theirs) = (Ca::new("ours"), Ca::new("theirs"));
    let mut cluster = cluster_and_stranger(2, &ours);
    // This node trusts the certificates of the others.
    give_certificate(&mut cluster, 2, &ours, &theirs);
    cluster.nodes[2].start();
    wait_until(PATIENCE, "n1 refuses the new node", || {
        cluster.nodes[0].metric("ringpost_peer_tls_errors_total") > 0
    });
    assert_apart(&cluster, 2);
}

#[test]
fn a_certificate_is_valid_only_for_its_own_node() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_stranger(1, &ca);
    let node = &cluster.nodes[0];
    let n2 = ca.certify("n2");
    peer::runtime().block_on(async {
        let denied = [Code::PermissionDenied; 3];
        let as_another = three_calls((node, &ca, &n2), &Caller::new("n3"), "n3").await;
        assert_eq!(codes(&as_another), denied);
        let about_another = three_calls((node, &ca, &n2), &Caller::new("n2"), "n3").await;
        assert_eq!(
            codes(&about_another)[..2],
            denied[..2],
            "n2 could speak for n3"
        );
        assert_eq!(members(node), ["n1"]);
        let as_itself = three_calls((node, &ca, &n2), &Caller::new("n2"), "n2").await;
        assert_eq!(codes(&as_itself), [Code::Ok; 3]);
    });
    wait_until(PATIENCE, "n2 is a member", || members(node).len() == 2);
    assert!(node.metric("ringpost_peers_refused_total") >= 5);
}

#[test]
fn peers_without_a_valid_certificate_are_rejected() {
    let (ca, theirs) = (Ca::new("ours"), Ca::new("theirs"));
    let cluster = cluster_and_stranger(1, &ca);
    let foreign = theirs.certify("n2");
    peer::runtime().block_on(async {
        for own in [None, Some(&foreign)] {
            let rejected = match peer::with_certificate(&cluster.nodes[0], &ca, own).await {
                Ok(mut client) => client.exchange(Caller::new("n2").exchange("n2")).await,
                Err(status) => Err(status),
            };
            let status = rejected.expect_err("the node refuses the peer");
            assert_ne!(
                status.code(),
                Code::PermissionDenied,
                "the node accepted the connection: {status}"
            );
        }
    });
    assert_eq!(members(&cluster.nodes[0]), ["n1"]);
}

/// The record of n9 has the address of n2, which has a valid certificate of its own.
#[test]
fn a_link_is_rejected_if_another_node_answers() {
    let ca = Ca::new("ours");
    let cluster = cluster_and_stranger(2, &ca);
    let [n1, n2] = &cluster.nodes[..2] else {
        unreachable!()
    };
    let n9 = ca.certify("n9");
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
    wait_until(PATIENCE, "n1 refuses the link", || {
        n1.log_text().contains("and n9 was called")
    });
    assert_eq!(
        n1.metric("ringpost_links_connected"),
        1,
        "n1 has a link to n9"
    );
}

#[test]
fn a_node_does_not_start_with_the_certificate_of_another() {
    let ca = Ca::new("ours");
    let mut cluster = Cluster::reserve(1);
    give_certificate(&mut cluster, 0, &ca, &ca);
    let other = ca.certify("n2");
    write(&peer_file(&cluster, 0, "cert"), &other.certificate);
    write(&peer_file(&cluster, 0, "key"), &other.key);
    let output = cluster.nodes[0]
        .command()
        .output()
        .expect("the program starts");
    assert_eq!(output.status.code(), Some(2));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        said.contains("--peer-cert") && said.contains("this node, n1"),
        "{said}"
    );
}
