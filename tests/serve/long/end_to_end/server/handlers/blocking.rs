//! A node stays in the cluster even if the application blocks every thread of its runtime.

use std::net::SocketAddr;
use std::time::Duration;

use ringpost::id::NodeId;
use ringpost::{Config, Node};
use ringpost_testkit::{cluster_permit, http, wait_until};
use tokio::runtime::{Builder, Runtime};

/// Starts a node on a runtime that is never driven again, as if a handler had blocked its only
/// thread.
fn start_blocked(id: &str, seeds: &[String]) -> (Node, Runtime) {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut config = Config::new(NodeId::new(id).unwrap());
    config.listen = any;
    config.peer_listen = any;
    config.admin_listen = any;
    config.insecure_users = true;
    config.seeds = seeds.to_vec();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let node = runtime.block_on(Node::start(config)).unwrap();
    (node, runtime)
}

#[test]
fn nodes_with_blocked_runtimes_form_a_cluster_and_become_ready() {
    let _permit = cluster_permit();
    let first = start_blocked("n1", &[]);
    let second = start_blocked("n2", &[first.0.ready().peer.clone()]);
    for (node, _) in [&first, &second] {
        let admin: SocketAddr = node.ready().admin.parse().unwrap();
        wait_until(Duration::from_secs(20), "both nodes are ready", || {
            let cluster = http::get(admin, "/v1/cluster").unwrap().json();
            let members = cluster["members"].as_array().unwrap();
            let alive = members.iter().filter(|member| member["state"] == "alive");
            alive.count() == 2 && http::get(admin, "/readyz").unwrap().status == 200
        });
    }
}
