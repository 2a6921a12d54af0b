//! An in-process cluster of three real nodes.

use ringpost::client::{Client, http};
use ringpost::{Config, Node};
use ringpost_testkit::cluster::embedded_configs;
use ringpost_testkit::{ClusterPermit, cluster_permit};
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard};

use super::{connected, fast_options, wait_until};

/// Allows only one cluster at a time, because several would overload the machine.
static CLUSTER_LOCK: Mutex<()> = Mutex::const_new(());

pub struct Cluster {
    nodes: Vec<Option<Node>>,
    _lock: MutexGuard<'static, ()>,
    /// Counts this cluster toward the limit shared with other tests.
    _permit: ClusterPermit,
}

impl Cluster {
    /// Starts a cluster and waits until it is fully formed.
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Starts a cluster with `configure` applied to each node, after any other cluster has stopped.
    pub async fn start_with(configure: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            _lock: CLUSTER_LOCK.lock().await,
            _permit: tokio::task::spawn_blocking(cluster_permit).await.unwrap(),
        };
        for mut config in embedded_configs(3) {
            // Tests send as fast as possible, so lift the rate limit.
            config.limits.message_rate = 1_000_000;
            config.limits.message_burst = 1_000_000;
            // Retain enough history for subscribers that reconnect under load.
            config.room.messages_max = 100_000;
            config.room.bytes_max = 16 * 1024 * 1024;
            configure(&mut config);
            let node = Node::start(config).await.unwrap();
            cluster.nodes.push(Some(node));
        }
        cluster.wait_for_members(3).await;
        // A node reports full replication only after all its peers have responded, so this also
        // waits for every link.
        cluster.wait_replicated().await;
        cluster
    }

    /// Waits until every running node sees exactly `alive` live members.
    pub async fn wait_for_members(&self, alive: usize) {
        self.wait_for_all("membership to converge", async |admin| {
            live_member_count(admin).await == alive
        })
        .await;
    }

    /// Waits until every stored message is fully replicated.
    pub async fn wait_replicated(&self) {
        self.wait_for_all("full replication", async |admin| {
            under_replicated(admin).await == 0
        })
        .await;
    }

    /// Waits until `condition` holds for the admin address of every running node.
    async fn wait_for_all(&self, what: &str, condition: impl AsyncFn(&str) -> bool) {
        for node in self.nodes.iter().flatten() {
            wait_until(what, async || condition(&node.ready().admin).await).await;
        }
    }

    /// Connects a user through any node. Keeps trying, because nodes may still redirect to one that
    /// has just crashed.
    pub async fn client(&self, user: &str) -> Client {
        let mut options = fast_options(user);
        options.keep_trying = true;
        let mut urls = self.urls();
        let first = urls.remove(0);
        options.fallback_urls = urls;
        Client::connect(&first, options).await.unwrap()
    }

    /// Connects as a user that `node` owns.
    pub async fn client_at(&self, node: &str) -> Client {
        self.client_where(|at| at == node).await
    }

    /// Connects as a user that `node` does not own.
    pub async fn client_not_at(&self, node: &str) -> Client {
        self.client_where(|at| at != node).await
    }

    async fn client_where(&self, matches_node: impl Fn(&str) -> bool) -> Client {
        for number in 0..200 {
            let client = self.client(&format!("user{number}")).await;
            if matches_node(&connected(&client).await) {
                return client;
            }
            client.close().await;
        }
        panic!("none of 200 users connected to a matching node");
    }

    /// Returns a node's client URL.
    pub fn url_of(&self, id: &str) -> String {
        let mut nodes = self.nodes.iter().flatten();
        let node = nodes.find(|node| node.ready().id.as_str() == id);
        node.expect("the node should be running")
            .ready()
            .url
            .clone()
    }

    /// Returns the client URLs of all running nodes.
    pub fn urls(&self) -> Vec<String> {
        let nodes = self.nodes.iter().flatten();
        nodes.map(|node| node.ready().url.clone()).collect()
    }

    /// Returns the admin address of any running node.
    pub fn admin(&self) -> &str {
        let node = self.nodes.iter().flatten().next();
        &node
            .expect("at least one node should be running")
            .ready()
            .admin
    }

    /// Removes a running node from the cluster and returns it.
    pub fn take(&mut self, id: &str) -> Node {
        let node = self
            .nodes
            .iter_mut()
            .find_map(|node| node.take_if(|node| node.ready().id.as_str() == id));
        node.expect("the node should be running")
    }
}

/// Returns the members that the node at `admin` considers alive and not draining.
async fn live_members(admin: &str) -> Vec<Value> {
    let response = http::get(&admin.parse().unwrap(), "/v1/cluster", None).await;
    let mut cluster: Value = serde_json::from_slice(&response.unwrap()).unwrap();
    let mut members = std::mem::take(cluster["members"].as_array_mut().unwrap());
    members.retain(|member| member["state"] == "alive" && member["draining"] == false);
    members
}

async fn live_member_count(admin: &str) -> usize {
    live_members(admin).await.len()
}

async fn under_replicated(admin: &str) -> u64 {
    let members = live_members(admin).await;
    let missing = members.iter().map(|m| m["under_replicated"].as_u64());
    missing.map(Option::unwrap).sum()
}
