//! Peers with hostile names or addresses cannot forge log lines or join the cluster.

use std::time::Duration;

use ringpost::id::{Generation, NodeId};
use ringpost_cluster::membership::{Exchange, Identity, Record};
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_map::advertised::Storage;
use ringpost_net::wire::proto::peer_client::PeerClient;
use ringpost_net::wire::{PROTOCOL_VERSION, proto};
use ringpost_testkit::Node;
use ringpost_testkit::node::partitions;
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::Channel;

use super::logs::assert_is_clean;
use super::{all_logs, cluster_with_trace_logs};

async fn client(node: &Node) -> PeerClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", node.peer)).expect("a valid URL");
    let endpoint = endpoint.timeout(Duration::from_secs(20));
    PeerClient::new(endpoint.connect().await.expect("the node is listening"))
}

fn caller(cluster: &str, node: &str) -> proto::Caller {
    proto::Caller {
        cluster: cluster.to_owned(),
        protocol_version: PROTOCOL_VERSION,
        node: node.to_owned(),
        generation: 1,
        partitions: partitions().count().into(),
        mode: "serve".to_owned(),
        mode_version: ringpost_protocol::wire::PROTOCOL_VERSION,
        data: bytes::Bytes::new(),
    }
}

/// Builds a membership exchange from a node that advertises the given peer address and URL.
fn exchange(peer: &str, url: &str) -> proto::MemberList {
    let identity = Identity::new(Member {
        id: NodeId::new("n9").expect("a valid ID"),
        generation: Generation(1_732_350_000_123),
        revision: 0,
        peer: peer.into(),
        url: url.into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    });
    proto::MemberList {
        caller: Some(caller("ringpost", "n9")),
        ..proto::MemberList::from(Exchange {
            feedback: ringpost_cluster::membership::HealthFeedback::default(),
            from: Record::alive(identity),
            digest: 0,
            members: Vec::new(),
        })
    }
}

#[test]
fn peer_from_another_cluster_cannot_forge_log_lines() {
    let cluster = cluster_with_trace_logs(1, &[]);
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
                .expect_err("the node rejects the call");
            assert!(rejected.message().len() < 2_000, "{rejected:?}");
        }
    });
    let log = all_logs(&cluster);
    assert!(log.contains("rejected a peer"), "{log}");
    assert_is_clean(&log);
}

#[test]
fn peer_with_another_protocol_version_is_rejected_with_a_reason() {
    let cluster = cluster_with_trace_logs(1, &[]);
    let node = &cluster.nodes[0];
    Runtime::new().expect("the runtime starts").block_on(async {
        let mut client = client(node).await;
        let fields: [fn(&mut proto::Caller) -> &mut u32; 2] =
            [|it| &mut it.protocol_version, |it| &mut it.mode_version];
        for (field, offset) in fields.into_iter().flat_map(|it| [(it, -1), (it, 1)]) {
            let mut call = exchange("127.0.0.1:1", "ws://n9");
            let version = field(call.caller.as_mut().expect("a caller"));
            let expected = *version;
            *version = expected.wrapping_add_signed(offset);
            let reason = format!("uses protocol version {version}, but expected {expected}");
            let rejected = client.exchange(call).await;
            let rejected = rejected.expect_err("the node rejects the call");
            assert!(rejected.message().contains(&reason), "{rejected:?}");
        }
    });
    node.wait_for_log("uses protocol version");
    assert_eq!(node.view().expect("the node responds").state("n9"), "down");
}

#[test]
fn peer_credentials_do_not_appear_in_logs() {
    const SECRET: &str = "c2VjcmV0LW9mLXRoZS1jbHVzdGVy";
    let cluster = cluster_with_trace_logs(1, &[]);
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
        // It does not matter whether the call succeeds.
        let _ = peer.gossip(call).await;
    });
    let log = all_logs(&cluster);
    assert!(log.contains("h2::"), "trace logging is not enabled");
    let leaked = log.lines().find(|line| line.contains(SECRET));
    assert_eq!(leaked, None);
}

#[test]
fn peer_with_an_invalid_address_cannot_join() {
    let cluster = cluster_with_trace_logs(1, &[]);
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
                .expect_err("the node rejects the call");
            assert_eq!(
                rejected.code(),
                Code::InvalidArgument,
                "{peer:?} {url:?}: {rejected:?}"
            );
        }
    });
    assert_eq!(
        node.view().expect("the node responds").state("n9"),
        "down",
        "n9 joined the cluster"
    );
    assert_is_clean(&all_logs(&cluster));
}
