//! `ringpost serve` finds its seeds like the proxy, so misleading addresses still give one cluster.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::sync::mpsc;
use std::thread;

use ringpost_testkit::{Cluster, Node, TIMEOUT, scaled};

use crate::files::write;
use crate::machines::{run_isolated, shell};
use crate::reuse::relay;

#[track_caller]
fn assert_one_cluster(cluster: &Cluster) {
    cluster.wait_settled(scaled(6 * TIMEOUT));
    let coordinator = |node: &Node| node.view().expect("the node responds").0["coordinator"].take();
    let coordinators: Vec<_> = cluster.running().map(coordinator).collect();
    let is_shared = coordinators.iter().all(|it| *it == coordinators[0]);
    assert!(is_shared && coordinators[0].is_string(), "{coordinators:?}");
}

/// The first call of each node leads back to itself. Later calls go round.
#[test]
fn a_seed_behind_a_load_balancer_gives_one_cluster() {
    let mut cluster = Cluster::reserve(3);
    let balancer = TcpListener::bind((cluster.ip, 0)).unwrap();
    let peers: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.peer).collect();
    let seed = balancer.local_addr().unwrap().to_string();
    let (targets, next_target) = mpsc::channel();
    let (calls, called) = mpsc::channel();
    thread::spawn(move || {
        let targets = next_target.into_iter().chain(peers.into_iter().cycle());
        for (target, incoming) in targets.zip(balancer.incoming().flatten()) {
            let _ = calls.send(relay(incoming, target));
        }
    });
    for node in &mut cluster.nodes {
        node.seeds.clone_from(&seed);
        node.start();
        targets.send(node.peer).unwrap();
        called.recv_timeout(scaled(TIMEOUT)).unwrap().unwrap();
    }
    drop(targets);
    assert_one_cluster(&cluster);
}

#[test]
fn names_with_a_filtered_address_give_one_cluster() {
    let test = "seeds::names_with_a_filtered_address_give_one_cluster";
    run_isolated(test, &[ipv6_is_filtered]);
}

fn ipv6_is_filtered() {
    const NAMES: &str = "n1.example n2.example n3.example";
    const DROP: &str = "nft 'add table ip6 firewall
        add chain ip6 firewall input { type filter hook input priority 0; policy drop; }'";
    let mut cluster = Cluster::reserve_at(Ipv4Addr::LOCALHOST.into(), 3);
    let hosts = cluster.directory.join("hosts");
    write(&hosts, &format!("::1 {NAMES}\n127.0.0.1 {NAMES}\n"));
    shell(
        &[],
        &format!("mount --bind '{}' /etc/hosts", hosts.display()),
    );
    shell(&[], DROP);
    let addresses = "n1.example:1".to_socket_addrs().expect("it resolves");
    assert_eq!(addresses.count(), 2);

    let name = |node: &Node| format!("{}.example:{}", node.id, node.peer.port());
    let seeds: Vec<_> = cluster.nodes.iter().map(name).collect();
    for (node, name) in cluster.nodes.iter_mut().zip(&seeds) {
        node.seeds = seeds.join(",");
        node.args = vec![
            format!("--advertise-peer={name}"),
            "--insecure-peers".to_owned(),
        ];
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    assert_one_cluster(&cluster);
}
