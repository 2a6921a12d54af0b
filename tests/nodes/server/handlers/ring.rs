//! Nodes in this process, all with the same handler.

use std::time::Duration;

use ringpost::handler::{Handle, Handler, RawHandler};
use ringpost::{Config, Node};
use ringpost_testkit::cluster::embedded_configs;
use ringpost_testkit::{Client, Turn, http, turn, wait_until};
use tokio::runtime::Runtime;

/// Maximum time until all nodes have found each other.
const TOGETHER: Duration = Duration::from_secs(20);

pub struct Ring {
    nodes: Vec<Node>,
    pub runtime: Runtime,
    _turn: Turn,
}

impl Ring {
    /// Starts `count` nodes. Waits until all nodes know each other and are ready.
    pub fn start<H: Handler>(count: usize, handler: impl Fn() -> H) -> Self {
        let start = async |config| Node::start_with(config, handler()).await.unwrap();
        Self::of(count, start)
    }

    /// Starts one node with a raw handler, which defines the protocol of the sessions.
    pub fn raw(handler: impl RawHandler) -> Self {
        let handler = std::cell::Cell::new(Some(handler));
        let start = async |config| {
            let handler = handler.take().unwrap();
            Node::start_raw(config, handler).await.unwrap()
        };
        Self::of(1, start)
    }

    /// Starts `count` nodes with raw handlers. A drain closes `rate` sessions per second.
    pub fn raw_at<H: RawHandler>(rate: u32, count: usize, handler: impl Fn() -> H) -> Self {
        let start = async |mut config: Config| {
            config.rebalance_rate = rate;
            Node::start_raw(config, handler()).await.unwrap()
        };
        Self::of(count, start)
    }

    /// Starts `count` nodes without a handler.
    pub fn plain(count: usize) -> Self {
        Self::of(count, async |config| Node::start(config).await.unwrap())
    }

    /// Starts `count` nodes with `start`, which gets the settings of each.
    pub fn of(count: usize, start: impl AsyncFn(Config) -> Node) -> Self {
        let turn = turn();
        let runtime = Runtime::new().unwrap();
        let mut nodes = Vec::new();
        for mut config in embedded_configs(count) {
            config.trusted_proxies = vec![config.listen.ip().into()];
            nodes.push(runtime.block_on(start(config)));
        }
        let ring = Self {
            nodes,
            runtime,
            _turn: turn,
        };
        wait_until(TOGETHER, "all nodes are ready", || {
            (0..count).all(|index| ring.knows(index, count))
        });
        ring
    }

    fn knows(&self, index: usize, count: usize) -> bool {
        let ready = self.get_admin(index, "/readyz").status == 200;
        let cluster = self.get_admin(index, "/v1/cluster").json();
        let members = cluster["members"].as_array().unwrap();
        let alive = members.iter().filter(|member| member["state"] == "alive");
        // Each count stays above 0 until that node has settled its partitions and has reported this over its links.
        let settled = members.iter().all(|member| member["under_replicated"] == 0);
        ready && alive.count() == count && settled
    }

    pub fn get_admin(&self, index: usize, target: &str) -> http::Response {
        let admin = self.nodes[index].ready().admin.parse().unwrap();
        http::get(admin, target).unwrap()
    }

    /// Returns a counter of this node. The name is without `ringpost_` and `_total`.
    pub fn metric(&self, index: usize, name: &str) -> u64 {
        let metrics = self.get_admin(index, "/metrics").text();
        let line = format!("ringpost_{name}_total ");
        let value = metrics.lines().find_map(|known| known.strip_prefix(&line));
        value.unwrap().parse().unwrap()
    }

    pub fn handle(&self, index: usize) -> Handle {
        self.nodes[index].handle()
    }

    /// Returns the client URL of a node.
    pub fn url(&self, index: usize) -> &str {
        &self.nodes[index].ready().url
    }

    /// Opens a session of this user at its owner.
    pub fn client(&self, user: &str) -> Client {
        Client::welcomed(&format!("{}/ws?user={user}", self.url(0))).0
    }

    /// Returns a user that this node owns.
    pub fn user_of(&self, index: usize, prefix: &str) -> String {
        let address = self.url(0).strip_prefix("ws://").unwrap().parse().unwrap();
        let mut users = (0..1000).map(|number| format!("{prefix}{number}"));
        let is_there = |user: &String| {
            let located = http::get(address, &format!("/locate?user={user}")).unwrap();
            located.json()["node"] == self.nodes[index].ready().id.as_str()
        };
        users.find(is_there).unwrap()
    }

    /// Drains and stops all nodes.
    pub fn drain(&self) {
        for node in &self.nodes {
            self.runtime.block_on(node.drain());
        }
    }
}
