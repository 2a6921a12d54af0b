//! Link relaying: two nodes cannot reach each other, but a third can reach both.
#![cfg(target_os = "linux")]

use std::fs;
use std::time::{Duration, Instant};

use ringpost_testkit::client::{outcome, send_text};
use ringpost_testkit::namespaces::Direction;
use ringpost_testkit::network::{Fault, Network};
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, scaled, wait_until};
use serde_json::json;

/// Both directions between n1 and n2.
const BOTH_DIRECTIONS: [Direction; 2] = [(0, 1), (1, 0)];
/// The default `--request-timeout`, before it is scaled for slow machines.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Reserves a cluster with peer TLS and a controllable network, without starting it.
fn reserve(count: usize) -> (Cluster, Network) {
    let cluster = Cluster::reserve(count);
    let secret = cluster.directory.join("secret");
    fs::write(&secret, "0123456789abcdef0123456789abcdef").expect("the directory is writable");
    let secret = secret.to_str().expect("the path is UTF-8");
    let timeout = format!("--request-timeout={}", scaled(REQUEST_TIMEOUT).as_secs());
    let mut cluster = cluster.with(&["--cluster-secret-file", secret, &timeout]);
    let network = Network::between(&mut cluster);
    (cluster, network)
}

#[track_caller]
fn started(count: usize) -> (Cluster, Network) {
    let (mut cluster, network) = reserve(count);
    network.start(&mut cluster, &(0..count).collect::<Vec<_>>());
    wait_relayed(&cluster, &vec![0; count]);
    (cluster, network)
}

/// Waits until all links are up, each node has its `expected` number of relayed links, and all
/// partitions are fully replicated.
#[track_caller]
fn wait_relayed(cluster: &Cluster, expected: &[u64]) {
    let others = cluster.running().count() as u64 - 1;
    let what = format!("the relayed links are {expected:?}");
    wait_until(scaled(3 * TIMEOUT), &what, || {
        cluster.running().zip(expected).all(|(node, relayed)| {
            node.metric("ringpost_links_connected") == others
                && node.metric("ringpost_links_relayed") == *relayed
        })
    });
    cluster.wait_settled(scaled(3 * TIMEOUT));
}

/// A user connected to the node that owns it.
struct User {
    name: String,
    client: Client,
}

impl User {
    fn connect(cluster: &Cluster, index: usize) -> Self {
        let name = cluster.user_of(index, "user");
        let (client, _) = Client::welcomed(&cluster.nodes[index].url(&name));
        Self { name, client }
    }

    /// Asserts that a stored message, a transient message and a presence query all reach the other
    /// user's node.
    #[track_caller]
    fn assert_reaches(&mut self, other: &mut Self, id: &str) {
        // With its framing, this is larger than one tunnel chunk.
        let body = json!("x".repeat(60_000)).to_string();
        self.client.send_stored(&other.name, id, &body);
        let receipt = self.client.reply_to(id, scaled(RECEIPT_TIMEOUT));
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
        assert_eq!(receipt["replicas"], 2, "{receipt}");
        let stored = other.client.expect_messages(&[id]).remove(0);
        assert_eq!(stored["body"].to_string(), body);
        let transient = format!("{id}-transient");
        assert_eq!(self.client.deliver(&other.name, &transient, "1"), "sent");
        other.client.expect_messages(&[&transient]);
        let query = json!({"type":"presence","id":"p","users":[other.name]});
        self.client.send_json(&query);
        let reply = self.client.reply_to("p", RECEIPT_TIMEOUT);
        assert_eq!(reply["online"][&other.name], true, "{reply}");
    }
}

#[track_caller]
fn assert_no_node_was_down(cluster: &Cluster) {
    for node in cluster.running() {
        let log = node.log_text();
        assert!(!log.contains(" is down"), "{log}");
        assert!(!log.contains(" has stopped or restarted"), "{log}");
    }
}

#[test]
fn messages_are_relayed_as_soon_as_a_link_breaks() {
    let (cluster, network) = started(3);
    let mut alice = User::connect(&cluster, 0);
    let mut bob = User::connect(&cluster, 1);
    for (id, fault, directions, relayed) in [
        ("dropped", Fault::Drop, &BOTH_DIRECTIONS[..], [1, 1, 0]),
        ("rejected", Fault::Reject, &BOTH_DIRECTIONS[..1], [1, 0, 0]),
    ] {
        network.cut(fault, directions);
        alice.assert_reaches(&mut bob, id);
        wait_relayed(&cluster, &relayed);
        bob.assert_reaches(&mut alice, id);
        network.heal();
        wait_relayed(&cluster, &[0, 0, 0]);
    }
    assert!(cluster.nodes[2].metric("ringpost_tunnel_bytes_total") > 3 * 60_000);
    let log = cluster.nodes[0].wait_for_log("link is direct again");
    assert!(log.contains("link is relayed") && log.contains("relay=n3"));
    assert_no_node_was_down(&cluster);
}

#[test]
fn a_node_joins_even_if_one_member_is_unreachable() {
    let (mut cluster, network) = reserve(3);
    network.cut(Fault::Drop, &BOTH_DIRECTIONS);
    network.start(&mut cluster, &[0, 2]);
    wait_relayed(&cluster, &[0, 0]);
    let users: Vec<String> = (0..20).map(|number| format!("early{number}")).collect();
    let (mut sender, _) = Client::welcomed(&(cluster.nodes[0].url("sender") + "&redirect=never"));
    for user in &users {
        sender.store_accepted(user, user, "1");
    }
    network.start(&mut cluster, &[1]);
    wait_relayed(&cluster, &[1, 1, 0]);
    let mut alice = User::connect(&cluster, 0);
    let mut bob = User::connect(&cluster, 1);
    alice.assert_reaches(&mut bob, "there");
    bob.assert_reaches(&mut alice, "back");
    for user in &users {
        let (mut reader, _) = Client::welcomed(&cluster.nodes[cluster.owner(user)].url(user));
        reader.expect_messages(&[user]);
    }
    assert_no_node_was_down(&cluster);
}

/// Streams transient messages until `is_done` returns true. They are never retried, so any
/// interruption of the link shows up: each must get a receipt and arrive once, in order.
#[track_caller]
fn stream_until(from: &mut User, to: &mut User, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + scaled(3 * TIMEOUT);
    let send = |from: &mut User, round: usize| {
        let ids: Vec<String> = (0..50).map(|number| format!("{round}-{number}")).collect();
        let texts = ids.iter().map(|id| send_text(&to.name, id, "1"));
        from.client.send_texts(&texts.collect::<Vec<_>>());
        ids
    };
    let mut in_flight = send(from, 0);
    for round in 1.. {
        assert!(Instant::now() < deadline, "the link has not moved");
        // Send the next batch before checking this one, so that the link is never idle.
        let next = if is_done() {
            Vec::new()
        } else {
            send(from, round)
        };
        for id in &in_flight {
            assert_eq!(
                outcome(&from.client.reply_to(id, RECEIPT_TIMEOUT)),
                "sent",
                "{id}"
            );
            to.client.expect_messages(&[id]);
        }
        in_flight = next;
        if in_flight.is_empty() {
            return;
        }
    }
}

#[test]
fn a_link_switches_relays_and_returns_to_the_direct_route_without_interruption() {
    let (mut cluster, network) = started(4);
    let mut alice = User::connect(&cluster, 0);
    let mut bob = User::connect(&cluster, 1);
    network.cut(Fault::Reject, &BOTH_DIRECTIONS[..1]);
    wait_relayed(&cluster, &[1, 0, 0, 0]);
    let count = |cluster: &Cluster, needle: &str| {
        let log = cluster.nodes[0].log_text();
        let lines = log.lines().filter(|line| line.contains("peer=n2}"));
        lines.filter(|line| line.contains(needle)).count()
    };
    let log = cluster.nodes[0].wait_for_log("link is relayed");
    let last = log.lines().rfind(|line| line.contains("link is relayed"));
    let is_n4 = last.is_some_and(|line| line.contains("relay=n4"));
    let relay = if is_n4 { 3 } else { 2 };
    let down_before = count(&cluster, "is down");
    let relayed_before = count(&cluster, "is relayed");

    // An open session keeps the relay draining for a while.
    let _session = User::connect(&cluster, relay);
    cluster.nodes[relay].signal(Signal::Terminate);
    wait_until(TIMEOUT, "the link has another relay", || {
        count(&cluster, "is relayed") > relayed_before
    });
    cluster.nodes[relay].wait_exit(scaled(4 * TIMEOUT));
    wait_relayed(&cluster, &[1, 0, 0]);

    let direct_before = count(&cluster, "is direct again");
    network.heal();
    stream_until(&mut alice, &mut bob, || {
        count(&cluster, "is direct again") > direct_before
    });
    alice.assert_reaches(&mut bob, "afterwards");
    assert_eq!(count(&cluster, "is down"), down_before);
}
