//! Peers with hostile names and addresses can neither forge log lines nor become members.

use std::time::Duration;

use ringpost::id::{Generation, NodeId};
use ringpost_cluster::membership::{Exchange, Identity, Record};
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_protocol::wire::proto::peer_client::PeerClient;
use ringpost_protocol::wire::{PROTOCOL_VERSION, proto};
use ringpost_testkit::Node;
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::Channel;

use super::logs::assert_is_clean;
use super::{logged, talkative};

async fn client(node: &Node) -> PeerClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", node.peer)).expect("a valid URL");
    let endpoint = endpoint.timeout(Duration::from_secs(20));
    PeerClient::new(endpoint.connect().await.expect("the node listens"))
}

fn caller(cluster: &str, node: &str) -> proto::Caller {
    proto::Caller {
        cluster: cluster.to_owned(),
        protocol_version: PROTOCOL_VERSION,
        node: node.to_owned(),
        generation: 1,
        partitions: Partitions::DEFAULT.count().into(),
        identity: None,
    }
}

/// Returns an exchange from a node with these addresses.
fn exchange(peer: &str, url: &str) -> proto::MemberList {
    let identity = Identity::new(Member {
        id: NodeId::new("n9").expect("a valid id"),
        generation: Generation(1_732_350_000_123),
        revision: 0,
        peer: peer.into(),
        url: url.into(),
        weight: 1,
        zone: None,
        replicas: 2,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        disk: None,
        state: MemberState::Alive,
    });
    proto::MemberList {
        caller: Some(caller("ringpost", "n9")),
        ..proto::MemberList::from(Exchange {
            opinion: ringpost_cluster::membership::Opinion::default(),
            from: Record::alive(identity),
            digest: 0,
            members: Vec::new(),
        })
    }
}

#[test]
fn a_peer_of_another_cluster_cannot_forge_log_lines() {
    let cluster = talkative(1, &[]);
    let forged = format!("\nERROR forged \u{1b}[31m{}", "x".repeat(100_000));
    Runtime::new().expect("the runtime starts").block_on(async {
        let mut client = client(&cluster.nodes[0]).await;
        for caller in [
            caller(&forged, "n9"),
            caller("ringpost", &forged),
            caller(&forged, &forged),
        ] {
            let packet = proto::GossipPacket {
                caller: Some(caller),
                packet: "no packet".into(),
            };
            let rejected = client
                .gossip(tokio_stream::once(packet))
                .await
                .expect_err("the node refuses the call");
            assert!(rejected.message().len() < 2_000, "{rejected:?}");
        }
    });
    let log = logged(&cluster);
    assert!(log.contains("a peer is refused"), "{log}");
    assert_is_clean(&log);
}

#[test]
fn a_peer_with_another_protocol_version_is_rejected_and_told_why() {
    let cluster = talkative(1, &[]);
    let node = &cluster.nodes[0];
    Runtime::new().expect("the runtime starts").block_on(async {
        let mut client = client(node).await;
        for version in [PROTOCOL_VERSION - 1, PROTOCOL_VERSION + 1] {
            let mut call = exchange("127.0.0.1:1", "ws://n9");
            call.caller.as_mut().expect("a caller").protocol_version = version;
            let rejected = client.exchange(call).await;
            let rejected = rejected.expect_err("the node refuses the call");
            let why =
                format!("speaks version {version} of the protocol, this node {PROTOCOL_VERSION}");
            assert!(rejected.message().contains(&why), "{rejected:?}");
        }
    });
    node.log_with("of the protocol");
    assert_eq!(node.view().expect("the node answers").state("n9"), "down");
}

#[test]
fn credentials_of_peers_do_not_appear_in_logs() {
    const SECRET: &str = "c2VjcmV0LW9mLXRoZS1jbHVzdGVy";
    let cluster = talkative(1, &[]);
    let node = &cluster.nodes[0];
    Runtime::new().expect("the runtime starts").block_on(async {
        let mut peer = client(node).await;
        let mut call = tonic::Request::new(tokio_stream::once(proto::GossipPacket {
            caller: Some(caller("ringpost", "n9")),
            packet: "no packet".into(),
        }));
        for name in ["authorization", "cookie", "x-ringpost-secret"] {
            let value = format!("Bearer {SECRET}").parse().expect("visible ASCII");
            call.metadata_mut().insert(name, value);
        }
        // The node may accept or refuse the call.
        let _ = peer.gossip(call).await;
    });
    let log = logged(&cluster);
    assert!(
        log.contains("h2::"),
        "the node does not log what it receives"
    );
    let shown = log.lines().find(|line| line.contains(SECRET));
    assert_eq!(shown, None);
}

#[test]
fn a_peer_with_an_invalid_address_does_not_become_a_member() {
    let cluster = talkative(1, &[]);
    let node = &cluster.nodes[0];
    Runtime::new().expect("the runtime starts").block_on(async {
        let mut client = client(node).await;
        for (peer, url) in [
            ("127.0.0.1:1", "ws://n9\r\nSet-Cookie: evil=1"),
            ("127.0.0.1:1", "ws://n9\u{1b}[31m"),
            ("127.0.0.1:1", "ws://n9 /"),
            ("127.0.0.1:1", "ws://n9\u{202e}"),
            ("127.0.0.1:1\nERROR forged", "ws://n9"),
        ] {
            let rejected = client
                .exchange(exchange(peer, url))
                .await
                .expect_err("the node refuses the call");
            assert_eq!(
                rejected.code(),
                Code::InvalidArgument,
                "{peer:?} {url:?}: {rejected:?}"
            );
        }
    });
    assert_eq!(
        node.view().expect("the node answers").state("n9"),
        "down",
        "n9 has become a member"
    );
    assert_is_clean(&logged(&cluster));
}
