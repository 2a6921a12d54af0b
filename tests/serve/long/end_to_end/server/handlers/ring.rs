//! An in-process cluster whose nodes all run the same handler.

use std::time::Duration;

use ringpost::handler::{Handle, Handler};
use ringpost::{Config, Node};
use ringpost_testkit::cluster::embedded_configs;
use ringpost_testkit::{Client, ClusterPermit, cluster_permit, http, wait_until};
use tokio::runtime::Runtime;

/// How long to wait for the nodes to discover each other.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Ring {
    nodes: Vec<Node>,
    pub runtime: Runtime,
    _permit: ClusterPermit,
}

impl Ring {
    /// Starts `count` nodes, and waits until they have formed a cluster and are ready.
    pub fn start<H: Handler>(count: usize, handler: impl Fn() -> H) -> Self {
        let start = async |config| Node::start_with(config, handler()).await.unwrap();
        Self::of(count, start)
    }

    /// Starts `count` nodes without a handler.
    pub fn plain(count: usize) -> Self {
        Self::of(count, async |config| Node::start(config).await.unwrap())
    }

    /// Starts `count` nodes by calling `start` with each node's configuration.
    pub fn of(count: usize, start: impl AsyncFn(Config) -> Node) -> Self {
        let cluster_permit = cluster_permit();
        let runtime = Runtime::new().unwrap();
        let mut nodes = Vec::new();
        for mut config in embedded_configs(count) {
            config.trusted_proxies = vec![config.listen.ip().into()];
            nodes.push(runtime.block_on(start(config)));
        }
        let ring = Self {
            nodes,
            runtime,
            _permit: cluster_permit,
        };
        wait_until(STARTUP_TIMEOUT, "all nodes are ready", || {
            (0..count).all(|index| ring.is_settled(index, count))
        });
        ring
    }

    fn is_settled(&self, index: usize, count: usize) -> bool {
        let ready = self.get_admin(index, "/readyz").status == 200;
        let cluster = self.get_admin(index, "/v1/cluster").json();
        let members = cluster["members"].as_array().unwrap();
        let alive = members.iter().filter(|member| member["state"] == "alive");
        // A member's count stays above 0 until it has settled its partitions and reported that over
        // its links.
        let settled = members.iter().all(|member| member["under_replicated"] == 0);
        ready && alive.count() == count && settled
    }

    pub fn get_admin(&self, index: usize, target: &str) -> http::Response {
        let admin = self.nodes[index].ready().admin.parse().unwrap();
        http::get(admin, target).unwrap()
    }

    /// Returns the value of the counter `ringpost_{name}_total` on node `index`.
    pub fn metric(&self, index: usize, name: &str) -> u64 {
        let metrics = self.get_admin(index, "/metrics").text();
        let line = format!("ringpost_{name}_total ");
        let value = metrics
            .lines()
            .find_map(|sample| sample.strip_prefix(&line));
        value.unwrap().parse().unwrap()
    }

    pub fn handle(&self, index: usize) -> Handle {
        self.nodes[index].handle()
    }

    /// Returns the URL of a node's client port.
    pub fn url(&self, index: usize) -> &str {
        &self.nodes[index].ready().url
    }

    /// Opens a session for `user`, following the redirect to the owner.
    pub fn client(&self, user: &str) -> Client {
        Client::welcomed(&format!("{}/ws?user={user}", self.url(0))).0
    }

    /// Returns a user that is owned by node `index`.
    pub fn user_of(&self, index: usize, prefix: &str) -> String {
        let address = self.url(0).strip_prefix("ws://").unwrap().parse().unwrap();
        let mut users = (0..1000).map(|number| format!("{prefix}{number}"));
        let is_owned = |user: &String| {
            let located = http::get(address, &format!("/locate?user={user}")).unwrap();
            located.json()["node"] == self.nodes[index].ready().id.as_str()
        };
        users.find(is_owned).unwrap()
    }

    /// Drains and stops all nodes.
    pub fn drain(&self) {
        for node in &self.nodes {
            self.runtime.block_on(node.drain());
        }
    }
}
