//! Seed discovery and scaling as on Kubernetes: the only seed is a host name that resolves to all
//! pods, and nodes join or leave two at a time.
//!
//! The name is defined in a hosts file that is bind-mounted over `/etc/hosts`. The tests are
//! skipped if mount namespaces are unavailable.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use ringpost_testkit::workload::{Fleet, Sends};
use ringpost_testkit::{Cluster, Node, Rng, holds_for, scaled, skipped, wait_until};

use crate::{DRAIN_TIME, FLAGS, REPLICATION_TIME, rounds};

/// The host name that all nodes use as their seed.
const NAME: &str = "ringpost-peers";
/// Cluster size at the start and the end.
const FEW: usize = 3;
/// Cluster size after scaling up.
const MANY: usize = 5;
/// How long a node looks for peers before its not-ready reason changes.
const GRACE: Duration = Duration::from_secs(5);

/// The nodes' hosts file.
struct Hosts(PathBuf);

impl Hosts {
    fn runner(&self) -> Vec<String> {
        let script = format!(
            "mount --bind '{}' /etc/hosts && exec \"$0\" \"$@\"",
            self.0.display()
        );
        ["unshare", "--mount", "sh", "-c", &script]
            .map(str::to_owned)
            .to_vec()
    }

    /// Makes the name resolve to these nodes. The file is rewritten in place, so running nodes see
    /// the change.
    fn set<'a>(&self, nodes: impl Iterator<Item = &'a Node>) {
        let names = nodes.map(|node| format!("{} {NAME}\n", node.peer.ip()));
        let lines: Vec<_> = ["127.0.0.1 localhost\n".to_owned()]
            .into_iter()
            .chain(names)
            .collect();
        fs::write(&self.0, lines.concat()).expect("the hosts file is writable");
    }

    /// Returns the reason why mount namespaces are unavailable, if they are.
    fn unavailable(&self) -> Option<String> {
        self.set(std::iter::empty());
        let runner = self.runner();
        let output = Command::new(&runner[0])
            .args(&runner[1..])
            .arg("true")
            .output();
        match output {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(format!(
                "mount namespaces need root: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            )),
            Err(error) => Some(format!("unshare cannot be run: {error}")),
        }
    }
}

/// Reserves a cluster whose nodes have distinct IP addresses and identical ports, like pods. Skips
/// the test if mount namespaces are unavailable.
fn reserve_pods(count: usize) -> Option<(Cluster, Hosts)> {
    let mut cluster = Cluster::reserve(count).with(&FLAGS);
    let hosts = Hosts(cluster.directory.join("hosts"));
    if let Some(reason) = hosts.unavailable() {
        skipped(&reason);
        return None;
    }
    let IpAddr::V4(first) = cluster.ip else {
        panic!("{} is not an IPv4 address", cluster.ip);
    };
    let ports = {
        let node = &cluster.nodes[0];
        [node.listen, node.peer, node.admin].map(|address| address.port())
    };
    let [a, b, c, d] = first.octets();
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        // Wrap around after 250 to avoid the broadcast address.
        let last = (usize::from(d) - 1 + index) % 250 + 1;
        let ip = IpAddr::from([a, b, c, u8::try_from(last).expect("at most 250")]);
        let [listen, peer, admin] = ports.map(|port| SocketAddr::new(ip, port));
        (node.listen, node.peer, node.admin) = (listen, peer, admin);
        node.seeds = format!("{NAME}:{}", peer.port());
        node.runner = hosts.runner();
    }
    Some((cluster, hosts))
}

#[test]
fn scaling_from_three_nodes_to_five_and_back_loses_no_message() {
    let rng = Rng::from_env();
    let Some((mut cluster, hosts)) = reserve_pods(MANY) else {
        return;
    };

    // The name does not resolve yet, like a Service without pods, so the nodes must keep retrying.
    cluster.start_in_order(&[0, 1, 2]);
    holds_for(Duration::from_secs(1), "each node is alone", || {
        let views: Vec<_> = cluster.running().filter_map(Node::view).collect();
        views.len() == FEW && views.iter().all(|view| view.0["members"][1].is_null())
    });
    hosts.set(cluster.nodes[..FEW].iter());
    cluster.wait_settled(scaled(REPLICATION_TIME));
    let nodes = cluster.nodes[..FEW].iter().map(|node| node.listen);
    let fleet = Fleet::start(nodes.collect(), &rng);
    for round in 0..rounds(1) {
        // The new nodes are in DNS before they listen, as with `publishNotReadyAddresses`.
        hosts.set(cluster.nodes.iter());
        let start = Instant::now();
        cluster.start_in_order(&[3, 4]);
        cluster.wait_settled(scaled(REPLICATION_TIME));
        let grown = start.elapsed();

        let start = Instant::now();
        cluster.drain(&[3, 4], scaled(DRAIN_TIME));
        hosts.set(cluster.nodes[..FEW].iter());
        cluster.wait_settled(scaled(REPLICATION_TIME));

        println!(
            "round {round}: five nodes after {grown:?}, three nodes after another {:?}",
            start.elapsed()
        );
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn a_node_that_reaches_only_itself_among_its_seeds_waits_for_others() {
    let Some((mut cluster, hosts)) = reserve_pods(2) else {
        return;
    };
    // The name also resolves to the second node, which is not running.
    hosts.set(cluster.nodes.iter());
    let start = Instant::now();
    cluster.start_in_order(&[0]);
    let alone = &cluster.nodes[0];
    holds_for(Duration::from_secs(1), "the node waits for others", || {
        let response = alone.get_admin("/readyz");
        let waits = response.status == 503
            && String::from_utf8_lossy(&response.body).contains("no other node has responded");
        // The reason changes after the grace period, and this machine may be slow.
        waits || start.elapsed() >= GRACE
    });
    alone.wait_cut_off();
    cluster.start_in_order(&[1]);
    cluster.wait_settled(scaled(REPLICATION_TIME));
}

#[test]
fn a_node_finds_the_only_live_seed_among_silent_ones() {
    let Some((mut cluster, hosts)) = reserve_pods(10) else {
        return;
    };
    let joining = 0;
    let live = 9;
    // These seeds accept connections but never respond.
    let silent: Vec<TcpListener> = cluster.nodes[1..live]
        .iter()
        .map(|node| TcpListener::bind(node.peer).expect("the address is free"))
        .collect();
    cluster.start_in_order(&[live]);
    hosts.set(cluster.nodes[1..].iter());
    let found = Duration::from_secs(2);
    let start = cluster.start_in_order(&[joining]);
    wait_until(scaled(found), "the nodes see each other", || {
        cluster.agreed()
    });
    println!("found {:?} after the second start", start.elapsed());
    drop(silent);
}
