//! A cluster of three real nodes in this process.

use ringpost::client::{Client, http};
use ringpost::{Config, Node};
use ringpost_testkit::cluster::embedded_configs;
use ringpost_testkit::{Turn, turn};
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::{connected, hasty, soon_true};

/// Held by the cluster that runs. Several at once would overload the machine.
static ONLY_ONE: Mutex<()> = Mutex::const_new(());

pub struct Cluster {
    nodes: Vec<Option<Node>>,
    _only_one: MutexGuard<'static, ()>,
    /// It counts among the clusters of other tests, too.
    _turn: Turn,
}

impl Cluster {
    /// Starts a cluster, and waits until all nodes know each other.
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Starts a cluster with a changed configuration. Waits until no other cluster runs.
    pub async fn start_with(change: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            _only_one: ONLY_ONE.lock().await,
            _turn: tokio::task::spawn_blocking(turn).await.unwrap(),
        };
        for mut config in embedded_configs(3) {
            // Tests send as fast as possible.
            config.limits.message_rate = 1_000_000;
            config.limits.message_burst = 1_000_000;
            // Enough history for members that reconnect under load.
            config.room.messages_max = 100_000;
            config.room.bytes_max = 16 * 1024 * 1024;
            change(&mut config);
            let node = Node::start(config).await.unwrap();
            cluster.nodes.push(Some(node));
        }
        cluster.settled(3).await;
        // A node reports no missing copies only after all others have answered it, so all links work then.
        cluster.copied().await;
        cluster
    }

    /// Waits until every running node sees exactly `alive` live members.
    pub async fn settled(&self, alive: usize) {
        self.every("all members", async |admin| alive_for(admin).await == alive)
            .await;
    }

    /// Waits until every stored message has all its copies.
    pub async fn copied(&self) {
        self.every("no copy is missing", async |admin| {
            missing_copies(admin).await == 0
        })
        .await;
    }

    /// Waits until a condition holds for every running node.
    async fn every(&self, what: &str, holds: impl AsyncFn(&str) -> bool) {
        for node in self.nodes.iter().flatten() {
            soon_true(what, async || holds(&node.ready().admin).await).await;
        }
    }

    /// Connects a user to any node. Keeps trying, because nodes may still redirect to one that has just crashed.
    pub async fn client(&self, user: &str) -> Client {
        let mut options = hasty(user);
        options.keep_trying = true;
        let mut urls = self.urls();
        let first = urls.remove(0);
        options.also = urls;
        Client::connect(&first, options).await.unwrap()
    }

    /// Connects a user that this node serves.
    pub async fn client_at(&self, node: &str) -> Client {
        self.client_where(|at| at == node).await
    }

    /// Connects a user that another node serves.
    pub async fn client_not_at(&self, node: &str) -> Client {
        self.client_where(|at| at != node).await
    }

    async fn client_where(&self, fits: impl Fn(&str) -> bool) -> Client {
        for number in 0..200 {
            let client = self.client(&format!("user{number}")).await;
            if fits(&connected(&client).await) {
                return client;
            }
            client.close().await;
        }
        panic!("none of 200 users is at such a node");
    }

    /// Returns the URL of this node for clients.
    pub fn url_of(&self, id: &str) -> String {
        let mut nodes = self.nodes.iter().flatten();
        let node = nodes.find(|node| node.ready().id.as_str() == id);
        node.expect("the node runs").ready().url.clone()
    }

    /// Returns the URLs of all running nodes for clients.
    pub fn urls(&self) -> Vec<String> {
        let nodes = self.nodes.iter().flatten();
        nodes.map(|node| node.ready().url.clone()).collect()
    }

    /// Returns the admin address of a running node.
    pub fn admin(&self) -> &str {
        let node = self.nodes.iter().flatten().next();
        &node.expect("a node runs").ready().admin
    }

    /// Removes a running node from the cluster and returns it.
    pub fn take(&mut self, id: &str) -> Node {
        let mut nodes = self.nodes.iter_mut();
        let node = nodes.find_map(|node| node.take_if(|node| node.ready().id.as_str() == id));
        node.expect("the node runs")
    }
}

/// Returns the members that this node sees as alive and not draining.
async fn members_for(admin: &str) -> Vec<Value> {
    let answer = http::get(&admin.parse().unwrap(), "/v1/cluster", None).await;
    let mut cluster: Value = serde_json::from_slice(&answer.unwrap()).unwrap();
    let mut members = std::mem::take(cluster["members"].as_array_mut().unwrap());
    members.retain(|member| member["state"] == "alive" && member["draining"] == false);
    members
}

async fn alive_for(admin: &str) -> usize {
    members_for(admin).await.len()
}

async fn missing_copies(admin: &str) -> u64 {
    let members = members_for(admin).await;
    let missing = members.iter().map(|m| m["under_replicated"].as_u64());
    missing.map(Option::unwrap).sum()
}
