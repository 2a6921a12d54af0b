//! Scales a cluster from three nodes to five and back under load, as Kubernetes does. The only seed of all nodes is one
//! host name with the addresses of all pods, and two nodes join or leave at the same time.
//!
//! The host name is in a hosts file that a mount namespace puts over the system's. The tests are skipped where mount
//! namespaces are not available.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use ringpost_testkit::{Cluster, Node, Signal, holds_for, promised, skipped, wait_until};

use crate::fleet::Fleet;
use crate::ledger::Sends;
use crate::random::Random;
use crate::{COPIED, DRAINED, cluster_flags, rounds};

/// Host name in the only seed of all nodes.
const NAME: &str = "ringpost-peers";
/// Number of nodes at the start and at the end.
const FEW: usize = 3;
/// Number of nodes in between.
const MANY: usize = 5;
/// After this time, a node that finds no other node gives another reason why it is not ready.
const GRACE: Duration = Duration::from_secs(5);

/// Path of the nodes' hosts file.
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

    /// Lets the name resolve to these nodes. Running nodes see the change, because the file is written in place.
    fn set<'a>(&self, nodes: impl Iterator<Item = &'a Node>) {
        let names = nodes.map(|node| format!("{} {NAME}\n", node.peer.ip()));
        let lines: Vec<_> = ["127.0.0.1 localhost\n".to_owned()]
            .into_iter()
            .chain(names)
            .collect();
        fs::write(&self.0, lines.concat()).expect("the hosts file is writable");
    }

    /// Returns the reason if mount namespaces are not available.
    fn impossible(&self) -> Option<String> {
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

/// Gives each node an address of its own and all nodes the same ports, as pods have them.
fn like_pods(cluster: &mut Cluster, hosts: &Hosts) {
    let IpAddr::V4(first) = cluster.ip else {
        panic!("{} is not an IPv4 address", cluster.ip);
    };
    let ports = {
        let node = &cluster.nodes[0];
        [node.listen, node.peer, node.admin].map(|address| address.port())
    };
    let [a, b, c, d] = first.octets();
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        // Wraps after 250, so that no node gets the last address of the network.
        let last = (usize::from(d) - 1 + index) % 250 + 1;
        let ip = IpAddr::from([a, b, c, u8::try_from(last).expect("at most 250")]);
        let [listen, peer, admin] = ports.map(|port| SocketAddr::new(ip, port));
        (node.listen, node.peer, node.admin) = (listen, peer, admin);
        node.seeds = format!("{NAME}:{}", peer.port());
        node.runner = hosts.runner();
    }
}

#[test]
fn scaling_from_three_nodes_to_five_and_back_loses_no_message() {
    let random = Random::seeded();
    let mut cluster = Cluster::reserve(MANY).with(&cluster_flags());
    let hosts = Hosts(Path::new(&cluster.directory).join("hosts"));
    if let Some(why) = hosts.impossible() {
        skipped(&why);
        return;
    }
    like_pods(&mut cluster, &hosts);

    // The name has no address yet, like a Service without pods. The nodes look it up repeatedly.
    cluster.start_in_order(&[0, 1, 2]);
    holds_for(Duration::from_secs(1), "each node is alone", || {
        let views: Vec<_> = cluster.running().filter_map(Node::view).collect();
        views.len() == FEW && views.iter().all(|view| view.0["members"][1].is_null())
    });
    hosts.set(cluster.nodes[..FEW].iter());
    cluster.wait_settled(promised(COPIED));
    let nodes = cluster.nodes[..FEW].iter().map(|node| node.listen);
    let fleet = Fleet::start(nodes.collect(), &random);
    for round in 0..rounds(1) {
        // The name has the addresses of the new nodes before they listen, as with publishNotReadyAddresses.
        hosts.set(cluster.nodes.iter());
        let start = Instant::now();
        cluster.start_in_order(&[3, 4]);
        cluster.wait_settled(promised(COPIED));
        let grown = start.elapsed();

        let start = Instant::now();
        for node in &mut cluster.nodes[FEW..] {
            node.signal(Signal::Terminate);
        }
        for node in &mut cluster.nodes[FEW..] {
            let status = node.wait_exit(promised(DRAINED));
            assert_eq!(status.code(), Some(0), "{}", node.id);
        }
        hosts.set(cluster.nodes[..FEW].iter());
        cluster.wait_settled(promised(COPIED));

        println!(
            "round {round}: five nodes after {grown:?}, three nodes after another {:?}",
            start.elapsed()
        );
    }
    fleet.finish(Sends::AllAccepted);
}

#[test]
fn a_node_that_reaches_only_itself_among_its_seeds_waits_for_others() {
    let mut cluster = Cluster::reserve(2).with(&cluster_flags());
    let hosts = Hosts(Path::new(&cluster.directory).join("hosts"));
    if let Some(why) = hosts.impossible() {
        skipped(&why);
        return;
    }
    like_pods(&mut cluster, &hosts);
    // The name also has the address of the second node, which does not run.
    hosts.set(cluster.nodes.iter());
    let start = Instant::now();
    cluster.start_in_order(&[0]);
    let alone = &cluster.nodes[0];
    holds_for(Duration::from_secs(1), "the node waits for others", || {
        let answer = alone.get_admin("/readyz");
        let waits = answer.status == 503
            && String::from_utf8_lossy(&answer.body).contains("no other node has responded");
        // The reason changes after the grace period, and this machine may be slow.
        waits || start.elapsed() >= GRACE
    });
    alone.wait_cut_off();
    cluster.start_in_order(&[1]);
    cluster.wait_settled(promised(COPIED));
}

#[test]
fn a_node_finds_the_only_live_seed_among_silent_ones() {
    let mut cluster = Cluster::reserve(10).with(&cluster_flags());
    let hosts = Hosts(Path::new(&cluster.directory).join("hosts"));
    if let Some(why) = hosts.impossible() {
        skipped(&why);
        return;
    }
    like_pods(&mut cluster, &hosts);
    let (joining, live) = (0, 9);
    // These seeds accept connections but never answer.
    let silent: Vec<TcpListener> = cluster.nodes[1..live]
        .iter()
        .map(|node| TcpListener::bind(node.peer).expect("the address is free"))
        .collect();
    cluster.start_in_order(&[live]);
    hosts.set(cluster.nodes[1..].iter());
    let found = Duration::from_secs(2);
    let start = cluster.start_in_order(&[joining]);
    wait_until(promised(found), "the nodes see each other", || {
        cluster.agreed()
    });
    println!("found {:?} after the second start", start.elapsed());
    drop(silent);
}
