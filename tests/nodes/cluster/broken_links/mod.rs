//! Two nodes that cannot reach each other, while a third one reaches both.
#![cfg(target_os = "linux")]

use std::fs;
use std::time::{Duration, Instant};

use ringpost_testkit::client::{outcome, send_text};
use ringpost_testkit::namespaces::Way;
use ringpost_testkit::network::{Fault, Network};
use ringpost_testkit::stored::RECEIPT;
use ringpost_testkit::{Client, Cluster, PATIENCE, Signal, promised, wait_until};
use serde_json::json;

/// Both ways between n1 and n2.
const BOTH_WAYS: [Way; 2] = [(0, 1), (1, 0)];
/// The default of `--request-timeout`. The nodes of a busy machine get more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Creates nodes with TLS between them. They are not started.
fn reserve(count: usize) -> (Cluster, Network) {
    let cluster = Cluster::reserve(count);
    let secret = cluster.directory.join("secret");
    fs::write(&secret, "0123456789abcdef0123456789abcdef").expect("the directory is writable");
    let secret = secret.to_str().expect("the path is UTF-8");
    let timeout = format!("--request-timeout={}", promised(REQUEST_TIMEOUT).as_secs());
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

/// Waits until all links are up, each node has this number of relayed ones, and no copies are missing.
#[track_caller]
fn wait_relayed(cluster: &Cluster, expected: &[u64]) {
    let others = cluster.running().count() as u64 - 1;
    let what = format!("the relayed links are {expected:?}");
    wait_until(promised(3 * PATIENCE), &what, || {
        cluster.running().zip(expected).all(|(node, relayed)| {
            node.metric("ringpost_links_connected") == others
                && node.metric("ringpost_links_relayed") == *relayed
        })
    });
    cluster.wait_settled(promised(3 * PATIENCE));
}

/// A user of a node, with a session at that node.
struct User {
    name: String,
    client: Client,
}

impl User {
    fn of(cluster: &Cluster, index: usize) -> Self {
        let name = cluster.user_of(index, "user");
        let (client, _) = Client::welcomed(&cluster.nodes[index].url(&name));
        Self { name, client }
    }

    /// Checks that a stored message, a transient one and a question about presence reach the other user's node.
    #[track_caller]
    fn reaches(&mut self, other: &mut Self, id: &str) {
        // Larger than a chunk of a tunnel, together with the frames around it.
        let body = json!("x".repeat(60_000)).to_string();
        self.client.send_stored(&other.name, id, &body);
        let receipt = self.client.reply_to(id, promised(RECEIPT));
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
        assert_eq!(receipt["copies"], 2, "{receipt}");
        let stored = other.client.expect_messages(&[id]).remove(0);
        assert_eq!(stored["body"].to_string(), body);
        let transient = format!("{id}-transient");
        assert_eq!(self.client.deliver(&other.name, &transient, "1"), "sent");
        other.client.expect_messages(&[&transient]);
        let question = json!({"type":"presence","id":"p","users":[other.name]});
        self.client.send_json(&question);
        let answer = self.client.reply_to("p", RECEIPT);
        assert_eq!(answer["online"][&other.name], true, "{answer}");
    }
}

#[track_caller]
fn assert_nobody_was_down(cluster: &Cluster) {
    for node in cluster.running() {
        let log = node.log_text();
        let is_about_a_node = |line: &&str| !line.contains("link is down");
        let mut lines = log.lines().filter(is_about_a_node);
        assert!(!lines.any(|line| line.contains(" is down")), "{log}");
    }
}

#[test]
fn messages_go_through_a_third_node_from_the_moment_that_a_link_breaks() {
    let (cluster, network) = started(3);
    let (mut alice, mut bob) = (User::of(&cluster, 0), User::of(&cluster, 1));
    for (id, fault, ways, relayed) in [
        ("dropped", Fault::Drop, &BOTH_WAYS[..], [1, 1, 0]),
        ("refused", Fault::Reject, &BOTH_WAYS[..1], [1, 0, 0]),
    ] {
        network.cut(fault, ways);
        alice.reaches(&mut bob, id);
        wait_relayed(&cluster, &relayed);
        bob.reaches(&mut alice, id);
        network.heal();
        wait_relayed(&cluster, &[0, 0, 0]);
    }
    assert!(cluster.nodes[2].metric("ringpost_tunnel_bytes_total") > 3 * 60_000);
    let log = cluster.nodes[0].log_with("link is direct again");
    assert!(log.contains("link is relayed") && log.contains("relay=n3"));
    assert_nobody_was_down(&cluster);
}

#[test]
fn a_node_joins_although_it_cannot_reach_one_member() {
    let (mut cluster, network) = reserve(3);
    network.cut(Fault::Drop, &BOTH_WAYS);
    network.start(&mut cluster, &[0, 2]);
    wait_relayed(&cluster, &[0, 0]);
    let users: Vec<String> = (0..20).map(|number| format!("early{number}")).collect();
    let (mut sender, _) = Client::welcomed(&(cluster.nodes[0].url("sender") + "&redirect=never"));
    for user in &users {
        sender.store_accepted(user, user, "1");
    }
    network.start(&mut cluster, &[1]);
    wait_relayed(&cluster, &[1, 1, 0]);
    let (mut alice, mut bob) = (User::of(&cluster, 0), User::of(&cluster, 1));
    alice.reaches(&mut bob, "there");
    bob.reaches(&mut alice, "back");
    for user in &users {
        let (mut reader, _) = Client::welcomed(&cluster.nodes[cluster.owner(user)].url(user));
        reader.expect_messages(&[user]);
    }
    assert_nobody_was_down(&cluster);
}

/// Sends transient messages, which nobody repeats, until `is_over`. All must be confirmed, and arrive once and in order.
#[track_caller]
fn stream_until(from: &mut User, to: &mut User, is_over: impl Fn() -> bool) {
    let deadline = Instant::now() + promised(3 * PATIENCE);
    let send = |from: &mut User, round: usize| {
        let ids: Vec<String> = (0..50).map(|number| format!("{round}-{number}")).collect();
        let texts = ids.iter().map(|id| send_text(&to.name, id, "1"));
        from.client.send_texts(&texts.collect::<Vec<_>>());
        ids
    };
    let mut under_way = send(from, 0);
    for round in 1.. {
        assert!(Instant::now() < deadline, "the link has not moved");
        // The next messages are sent first, so that the link is never idle.
        let next = if is_over() {
            Vec::new()
        } else {
            send(from, round)
        };
        for id in &under_way {
            assert_eq!(outcome(&from.client.reply_to(id, RECEIPT)), "sent", "{id}");
            to.client.expect_messages(&[id]);
        }
        under_way = next;
        if under_way.is_empty() {
            return;
        }
    }
}

#[test]
fn a_link_moves_to_another_relay_and_back_to_the_direct_route_without_a_break() {
    let (mut cluster, network) = started(4);
    let (mut alice, mut bob) = (User::of(&cluster, 0), User::of(&cluster, 1));
    network.cut(Fault::Reject, &BOTH_WAYS[..1]);
    wait_relayed(&cluster, &[1, 0, 0, 0]);
    let count = |cluster: &Cluster, words: &str| {
        let log = cluster.nodes[0].log_text();
        let lines = log.lines().filter(|line| line.contains("peer=n2}"));
        lines.filter(|line| line.contains(words)).count()
    };
    let log = cluster.nodes[0].log_with("link is relayed");
    let last = log.lines().rfind(|line| line.contains("link is relayed"));
    let relay = 2 + usize::from(last.is_some_and(|line| line.contains("relay=n4")));
    let (breaks, relays) = (count(&cluster, "is down"), count(&cluster, "is relayed"));

    // A session keeps the relay draining for a while.
    let _stays = User::of(&cluster, relay);
    cluster.nodes[relay].signal(Signal::Terminate);
    wait_until(PATIENCE, "the link has another relay", || {
        count(&cluster, "is relayed") > relays
    });
    cluster.nodes[relay].wait_exit(promised(4 * PATIENCE));
    wait_relayed(&cluster, &[1, 0, 0]);

    let returns = count(&cluster, "is direct again");
    network.heal();
    stream_until(&mut alice, &mut bob, || {
        count(&cluster, "is direct again") > returns
    });
    alice.reaches(&mut bob, "afterwards");
    assert_eq!(count(&cluster, "is down"), breaks);
}
