//! `--peer-networks`, and validation of the member records that peers send.

use std::net::{IpAddr, SocketAddr};

use ringpost::id::Generation;
use ringpost_cluster::ring::view::Member;
use ringpost_testkit::node::partitions;
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;
use tonic::Code;

use super::members;
use super::peer::{self, Caller};

/// A loopback address that no node uses.
const FOREIGN_IP: &str = "127.66.6.6";

/// Reserves nodes that allow only the cluster's IP address and 127.0.0.1, the source address of
/// loopback connections.
fn cluster(count: usize) -> Cluster {
    let cluster = Cluster::reserve(count);
    let networks = format!("127.0.0.1/32,{}/32", cluster.ip);
    cluster.with(&["--peer-networks", &networks])
}

#[test]
fn nodes_in_the_allowed_networks_form_a_cluster() {
    let cluster = cluster(2).started();
    for node in cluster.running() {
        assert_eq!(node.metric("ringpost_records_rejected_total"), 0);
        assert_eq!(node.metric("ringpost_peers_rejected_total"), 0);
    }
}

#[test]
fn a_connection_from_another_network_is_closed_immediately() {
    let cluster = cluster(1).started();
    let node = &cluster.nodes[0];
    let read = peer::runtime().block_on(async {
        let socket = TcpSocket::new_v4().expect("the socket opens");
        let from = SocketAddr::new(FOREIGN_IP.parse::<IpAddr>().expect("a valid address"), 0);
        socket.bind(from).expect("a loopback address");
        let mut stream = socket.connect(node.peer).await.expect("the node listens");
        let read = stream.read_u8();
        tokio::time::timeout(TIMEOUT, read).await
    });
    assert!(read.expect("the node closes the connection").is_err());
    assert_eq!(node.metric("ringpost_peers_rejected_total"), 1);
    // Make sure that the address caused the close, rather than a timeout.
    node.wait_for_log("it is not in --peer-networks");
}

#[test]
fn a_node_with_an_address_in_another_network_cannot_join() {
    let mut cluster = cluster(2);
    let id = cluster.add();
    let outsider = &mut cluster.nodes[id];
    outsider
        .peer
        .set_ip(FOREIGN_IP.parse().expect("a valid address"));
    outsider.args.clear();
    cluster.start_in_order(&[0, 1, id]);
    wait_until(TIMEOUT, "n1 rejects the record of n3", || {
        cluster.nodes[0].metric("ringpost_records_rejected_total") > 0
    });
    for node in &cluster.nodes[..2] {
        wait_until(TIMEOUT, "n1 and n2 are the only members", || {
            members(node) == ["n1", "n2"]
        });
    }
    // The counter is incremented before the reason is logged.
    wait_until(TIMEOUT, "the node logs the reason", || {
        let log = cluster.nodes[0].log_text();
        log.contains("is not in --peer-networks")
    });
}

#[test]
fn a_seed_that_resolves_to_another_network_is_not_dialed() {
    let mut cluster = Cluster::reserve(1);
    let networks = format!("{}/32", cluster.ip);
    let node = &mut cluster.nodes[0];
    node.args = vec!["--peer-networks".to_owned(), networks];
    "localhost:9".clone_into(&mut node.seeds);
    node.start();
    let node = &cluster.nodes[0];
    wait_until(TIMEOUT, "the node rejects the seed", || {
        node.metric("ringpost_peers_rejected_total") > 0
    });
    // The counter is incremented before the reason is logged.
    wait_until(TIMEOUT, "the node logs the reason", || {
        node.log_text().contains("not dialed")
    });
}

/// A trusted peer sends records for other members, most of them invalid.
#[test]
fn invalid_records_are_dropped_and_valid_ones_are_used() {
    let cluster = cluster(1).started();
    let node = &cluster.nodes[0];
    let identity = |change: &dyn Fn(&mut Member)| {
        let mut record = Caller::identity("x");
        change(&mut record);
        record
    };
    let others = vec![
        identity(&|member| member.weight = 0),
        identity(&|member| member.weight = 65),
        identity(&|member| member.generation = Generation(0)),
        identity(&|member| member.generation = Generation(1 << 53)),
        identity(&|member| member.generation = Generation((1 << 53) - 1)),
        identity(&|member| member.url = "http://x".into()),
        identity(&|member| member.peer = "0.0.0.0:1".into()),
        identity(&|member| member.peer = "192.168.0.1:1".into()),
        Caller::identity("good"),
    ];
    let mut exchange = Caller::new("n9").exchange_with(Caller::identity("n9"), others);
    exchange
        .members
        .push(ringpost_net::wire::proto::MemberRecord::default());
    peer::runtime().block_on(async {
        let mut client = peer::plain(node).await.expect("the node listens");
        client.exchange(exchange).await.expect("the node responds");
    });
    // The node may respond before it publishes the new view.
    wait_until(TIMEOUT, "the valid records are members", || {
        members(node) == ["good", "n1", "n9"]
    });
    assert_eq!(node.metric("ringpost_records_rejected_total"), 9);
}

#[test]
fn a_partition_count_mismatch_is_rejected_and_reports_both_counts() {
    let cluster = cluster(1).started();
    let node = &cluster.nodes[0];
    let mut exchange = Caller::new("n9").exchange("n9");
    exchange
        .caller
        .as_mut()
        .expect("the exchange has a caller")
        .partitions = 8192;
    let rejected = peer::runtime().block_on(async {
        let mut client = peer::plain(node).await.expect("the node listens");
        client
            .exchange(exchange)
            .await
            .expect_err("the node rejects the call")
    });
    assert_eq!(rejected.code(), Code::FailedPrecondition);
    let count = partitions().count();
    let expected = format!(
        "node \"n9\" has 8192 partitions, but expected {count}; --partitions must be the same on \
         every node"
    );
    assert_eq!(rejected.message(), expected);
    wait_until(TIMEOUT, "the node logs the rejection", || {
        node.log_text().contains("8192")
    });
}
