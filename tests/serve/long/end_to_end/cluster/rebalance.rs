//! Sessions behind a single URL spread to a node that joins or restarts.

use std::time::Duration;

use ringpost_testkit::wait::scaled;
use ringpost_testkit::{Client, Cluster, TIMEOUT, holds_for, wait_until};

/// Clients that reconnect through a least-connections balancer whenever they are redirected.
struct Clients(Vec<(usize, Client)>);

impl Clients {
    fn connect(cluster: &Cluster, count: usize) -> Self {
        let connect = |user| {
            (
                0,
                Client::welcomed(&cluster.nodes[0].url(&format!("u{user}"))).0,
            )
        };
        Self((0..count).map(connect).collect())
    }

    fn count_on(&self, node: usize) -> usize {
        self.0.iter().filter(|(at, _)| *at == node).count()
    }

    /// Reconnects the redirected clients to one of the first `nodes` nodes, and returns their number.
    fn reconnect(&mut self, cluster: &Cluster, nodes: usize) -> usize {
        let mut count = 0;
        for user in 0..self.0.len() {
            if let Some(text) = self.0[user].1.text(Duration::from_millis(1)) {
                assert_eq!(text, r#"{"type":"redirect","reason":"moved","after_ms":0}"#);
                let node = (0..nodes).min_by_key(|node| self.count_on(*node));
                let node = node.expect("a node");
                let url = cluster.nodes[node].url(&format!("u{user}"));
                self.0[user] = (node, Client::welcomed(&url).0);
                count += 1;
            }
        }
        count
    }
}

#[test]
fn a_full_node_sheds_clients_only_after_another_node_has_joined() {
    let mut cluster = Cluster::of(3, &["--redirect", "never"]);
    let mut clients = Clients::connect(&cluster, 40);
    holds_for(Duration::from_secs(5), "the clients stay", || {
        clients.reconnect(&cluster, 3) == 0
    });
    let new = cluster.add();
    cluster.nodes[new].start();
    cluster.wait_settled(TIMEOUT);
    wait_until(
        scaled(Duration::from_secs(60)),
        "the nodes are even",
        || {
            clients.reconnect(&cluster, 4);
            clients.count_on(0) <= 11
        },
    );
    holds_for(Duration::from_secs(5), "the clients stay", || {
        clients.reconnect(&cluster, 4) == 0
    });
}
