//! A cluster of real `ringpost` processes, isolated on its own loopback address.
//!
//! Methods identify nodes by index: 0 is `n1`. The `with…` methods take effect the next time a node
//! starts.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_common::config::Config;
use serde_json::Value;

use super::node::{Node, Signal};
use super::view::{View, agree};
use super::wait::{ClusterPermit, TIMEOUT, cluster_permit, wait_until, within};

/// Number of clusters created so far, used to name their directories.
static CLUSTERS: AtomicUsize = AtomicUsize::new(0);

/// Nodes `n1`, `n2`, … that use each other as seeds. Dropping the cluster kills them and, unless
/// the test is panicking, deletes their logs and data.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub directory: PathBuf,
    pub ip: IpAddr,
    _permit: ClusterPermit,
}

impl Cluster {
    /// Allocates free ports for `count` nodes on a fresh loopback address, without starting them.
    pub fn reserve(count: usize) -> Self {
        Self::reserve_at(fresh_loopback(), count)
    }

    /// Like [`Self::reserve`], on the given address.
    pub fn reserve_at(ip: IpAddr, count: usize) -> Self {
        let cluster_permit = cluster_permit();
        let directory = log_directory();
        let mut cluster = Self {
            nodes: Vec::new(),
            directory,
            ip,
            _permit: cluster_permit,
        };
        for _ in 0..count {
            cluster.add();
        }
        let seeds = cluster.seeds();
        for node in &mut cluster.nodes {
            node.seeds.clone_from(&seeds);
        }
        cluster
    }

    /// Appends flags to every node's command line.
    #[must_use]
    pub fn with(mut self, args: &[&str]) -> Self {
        for node in &mut self.nodes {
            node.args.extend(args.iter().map(ToString::to_string));
        }
        self
    }

    /// Uses only the first `count` nodes as seeds, so that they bootstrap without waiting for the
    /// rest.
    #[must_use]
    pub fn with_seeds(mut self, count: usize) -> Self {
        let peers = self.nodes[..count].iter().map(|node| node.peer.to_string());
        let seeds = peers.collect::<Vec<_>>().join(",");
        for node in &mut self.nodes {
            node.seeds.clone_from(&seeds);
        }
        self
    }

    /// Gives every node a [data directory](Self::data_dir) with the given `--sync` mode.
    #[must_use]
    pub fn with_disks(mut self, sync: &str) -> Self {
        for index in 0..self.nodes.len() {
            let directory = self.data_dir(index).display().to_string();
            let flags = ["--sync", sync, "--data-dir", &directory];
            self.nodes[index].args.extend(flags.map(str::to_owned));
        }
        self
    }

    /// Drops the overrides that [`Node::env`] applies for tests, restoring the production defaults.
    #[must_use]
    pub fn with_production_defaults(mut self) -> Self {
        for node in &mut self.nodes {
            node.env.clear();
        }
        self
    }

    /// Returns the default location of a node's data directory.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.directory.join(&self.nodes[index].id)
    }

    /// Applies the same access rules to every node.
    #[must_use]
    pub fn with_rules(self, rules: &str) -> Self {
        let file = self.write_rules(rules);
        self.with(&["--access", file.to_str().expect("the path is UTF-8")])
    }

    /// Writes or replaces the rules file used by [`Self::with_rules`].
    pub fn write_rules(&self, rules: &str) -> PathBuf {
        let file = self.directory.join("access.toml");
        fs::write(&file, rules).expect("the file can be written");
        file
    }

    /// Starts all nodes concurrently and waits for the cluster to settle.
    #[must_use]
    #[track_caller]
    pub fn started(mut self) -> Self {
        self.start_in_order(&self.all());
        self.wait_settled(3 * TIMEOUT);
        self
    }

    /// Starts a cluster of `count` nodes with the given flags.
    #[track_caller]
    pub fn of(count: usize, args: &[&str]) -> Self {
        Self::reserve(count).with(args).started()
    }

    /// Spawns the nodes in order without waiting in between. Returns when the last one printed its
    /// ready line.
    #[track_caller]
    pub fn start_in_order(&mut self, order: &[usize]) -> Instant {
        let ready: Vec<_> = order
            .iter()
            .map(|&index| (index, self.nodes[index].spawn()))
            .collect();
        let times = ready
            .iter()
            .map(|(index, lines)| self.nodes[*index].take_ready(lines, TIMEOUT));
        times.max().expect("at least one node")
    }

    /// Sends a signal to each of the given nodes.
    pub fn signal(&mut self, nodes: &[usize], signal: Signal) {
        for &index in nodes {
            self.nodes[index].signal(signal);
        }
    }

    /// Sends SIGTERM to all the given nodes, then waits for each to exit.
    #[track_caller]
    pub fn stop(&mut self, nodes: &[usize], deadline: Duration) -> Vec<ExitStatus> {
        self.signal(nodes, Signal::Terminate);
        nodes
            .iter()
            .map(|&index| self.nodes[index].wait_exit(deadline))
            .collect()
    }

    /// Like [`Self::stop`], but asserts that the nodes exit cleanly. Returns the elapsed time.
    #[track_caller]
    pub fn drain(&mut self, nodes: &[usize], deadline: Duration) -> Duration {
        let start = Instant::now();
        let statuses = self.stop(nodes, deadline);
        assert!(
            statuses.iter().all(ExitStatus::success),
            "nodes {nodes:?}: {statuses:?}"
        );
        start.elapsed()
    }

    /// Copies the data directory `from` to `to`, pausing its node to get a consistent snapshot.
    pub fn snapshot(&mut self, index: usize, from: &Path, to: &Path) {
        fs::create_dir_all(to).expect("the directory can be created");
        self.nodes[index].signal(Signal::Stop);
        let status = Command::new("cp")
            .arg("-a")
            .arg(from.join("."))
            .arg(to)
            .status();
        assert!(
            status.expect("cp starts").success(),
            "cannot copy {}",
            from.display()
        );
        self.nodes[index].signal(Signal::Continue);
    }

    /// Adds a stopped node with the same seeds and settings as the first, and returns its index.
    pub fn add(&mut self) -> usize {
        let id = format!("n{}", self.nodes.len() + 1);
        let addresses = free_addresses(self.ip);
        let mut node = Node::new(&id, addresses, &self.directory);
        if let Some(first) = self.nodes.first() {
            node.seeds.clone_from(&first.seeds);
            node.args.clone_from(&first.args);
            node.env.clone_from(&first.env);
        }
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Returns all peer addresses, formatted for `--seeds`.
    pub fn seeds(&self) -> String {
        let peers: Vec<_> = self.nodes.iter().map(|n| n.peer.to_string()).collect();
        peers.join(",")
    }

    /// Returns the base WebSocket URL of every node.
    pub fn client_urls(&self) -> Vec<String> {
        self.nodes
            .iter()
            .map(|node| format!("ws://{}", node.listen))
            .collect()
    }

    /// Returns the index of every node.
    pub fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    /// Returns the index of the node whose ID is the given JSON string.
    pub fn index_of(&self, id: &Value) -> Option<usize> {
        self.nodes.iter().position(|node| *id == node.id)
    }

    /// Returns the index of the coordinator, according to `n1`.
    pub fn coordinator(&self) -> Option<usize> {
        self.index_of(&self.nodes[0].view()?.0["coordinator"])
    }

    /// Returns the nodes that have a process.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_started())
    }

    /// Returns whether all running nodes see the same ring, with exactly the running nodes alive.
    pub fn agreed(&self) -> bool {
        let ids: Vec<_> = self.running().map(|node| node.id.as_str()).collect();
        let views: Vec<_> = self.running().map(Node::view).collect();
        agree(&views, &ids)
    }

    /// Waits until [`Self::agreed`] holds, and returns the elapsed time.
    #[track_caller]
    pub fn wait_agreed(&self, deadline: Duration) -> Duration {
        let what = "all nodes see all nodes and the same ring";
        wait_until(deadline, what, || self.agreed())
    }

    /// Returns whether the running nodes agree, are ready, and see all partitions fully replicated.
    pub fn settled(&self) -> bool {
        self.check_running_settled().is_ok()
    }

    fn check_running_settled(&self) -> Result<(), String> {
        let mut running = self.all();
        running.retain(|&index| self.nodes[index].is_started());
        self.check_settled(&running, View::is_replicated)
    }

    /// Checks that exactly the given nodes form a cluster, that each is ready, and that each one's
    /// view satisfies `is_complete`. The error describes the first problem.
    pub fn check_settled(
        &self,
        nodes: &[usize],
        is_complete: impl Fn(&View) -> bool,
    ) -> Result<(), String> {
        let nodes: Vec<_> = nodes.iter().map(|&index| &self.nodes[index]).collect();
        let ids: Vec<_> = nodes.iter().map(|node| node.id.as_str()).collect();
        let views: Vec<_> = nodes.iter().map(|node| node.view()).collect();
        if !agree(&views, &ids) {
            let views = ids.iter().zip(&views).map(|(id, view)| match view {
                Some(view) => format!("\n{id}: {}", view.0),
                None => format!("\n{id} does not respond"),
            });
            return Err(format!("the nodes disagree:{}", views.collect::<String>()));
        }
        for node in nodes {
            node.check_ready()?;
            // Judge replication from a view that was taken after the node became ready.
            let view = node
                .view()
                .ok_or_else(|| format!("{} does not respond", node.id))?;
            if !is_complete(&view) {
                return Err(format!(
                    "{} sees incomplete replication: {}",
                    node.id, view.0
                ));
            }
        }
        Ok(())
    }

    /// Waits until [`Self::settled`] holds, and returns the elapsed time.
    #[track_caller]
    pub fn wait_settled(&self, deadline: Duration) -> Duration {
        let mut last = None;
        let settled = within(deadline, || {
            last = self.check_running_settled().err();
            last.is_none()
        });
        let Some(elapsed) = settled else {
            let last = last.unwrap_or_default();
            panic!("timed out after {deadline:?}, the cluster has not settled: {last}");
        };
        elapsed
    }

    /// Waits until every other running node sees `id` as down, and returns the elapsed time.
    #[track_caller]
    pub fn wait_down(&self, id: &str, deadline: Duration) -> Duration {
        let what = format!("{id} is down for every other node");
        let others = || self.running().filter(|node| node.id != id);
        wait_until(deadline, &what, || {
            others().all(|node| node.view().is_some_and(|view| view.state(id) == "down"))
        })
    }

    /// Returns the index of a user's owner, according to the first running node. The user ID must
    /// be URL-encoded.
    #[track_caller]
    pub fn owner(&self, encoded_user: &str) -> usize {
        let first = self.running().next().expect("a node is running");
        let id = first.locate(encoded_user);
        let position = self.nodes.iter().position(|node| node.id == id);
        position.unwrap_or_else(|| panic!("{id} is not in this cluster"))
    }

    /// Finds `count` user IDs that start with `prefix` and are owned by the given node.
    #[track_caller]
    pub fn users_of(&self, index: usize, prefix: &str, count: usize) -> Vec<String> {
        let names = (0..10_000).map(|n| format!("{prefix}{n}"));
        let users: Vec<_> = names
            .filter(|user| self.owner(user) == index)
            .take(count)
            .collect();
        assert_eq!(users.len(), count, "node {index} owns too few users");
        users
    }

    /// Finds a user ID that starts with `prefix` and is owned by the given node.
    #[track_caller]
    pub fn user_of(&self, index: usize, prefix: &str) -> String {
        self.users_of(index, prefix, 1).remove(0)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        if !thread::panicking() {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

/// Creates an empty directory under `target/tmp` for a cluster's logs and data.
pub fn log_directory() -> PathBuf {
    let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let name = format!("cluster-{}-{number}", std::process::id());
    let directory = crate::tmp_dir().join(name);
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("the build directory is writable");
    directory
}

/// Returns a random loopback address. Only Linux routes all of 127/8, so other systems get
/// 127.0.0.1.
fn fresh_loopback() -> IpAddr {
    if !cfg!(target_os = "linux") {
        return Ipv4Addr::LOCALHOST.into();
    }
    let [a, b, c, ..] = RandomState::new().hash_one("an address").to_be_bytes();
    Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254)).into()
}

/// Returns configurations for nodes `n1`, `n2`, … embedded in this process.
///
/// The nodes use each other as seeds. A first node without seeds would claim every partition, and
/// handing them off would double the startup work.
pub fn embedded_configs(count: usize) -> Vec<Config> {
    let ip = fresh_loopback();
    let peers: Vec<_> = (0..count).map(|_| free_addresses(ip)[0]).collect();
    let config = |(peer, number): (&SocketAddr, usize)| {
        let mut config = Config::new(NodeId::new(&format!("n{number}")).expect("a valid ID"));
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        (config.listen, config.peer_listen, config.admin_listen) = (any, *peer, any);
        config.insecure_users = true;
        config.partitions = crate::node::partitions().count().into();
        config.repair_after = Some(Duration::ZERO);
        // Tests send as fast as they can, so disable load shedding.
        config.limits.overload_delay = Duration::ZERO;
        config.seeds = peers.iter().map(ToString::to_string).collect();
        config
    };
    peers.iter().zip(1..).map(config).collect()
}

/// Addresses already allocated to nodes, which may not be listening yet.
static ALLOCATED: Mutex<BTreeSet<(IpAddr, u16)>> = Mutex::new(BTreeSet::new());

/// Allocates three free ports for a node that starts later. They lie below the ephemeral range, so
/// no outgoing connection can claim them in the meantime.
pub fn free_addresses(ip: IpAddr) -> [SocketAddr; 3] {
    let free = || {
        let random = RandomState::new().hash_one("a port");
        let port = 10_000 + u16::try_from(random % 20_000).expect("below 20,000");
        let new = ALLOCATED
            .lock()
            .expect("no thread has panicked")
            .insert((ip, port));
        // Probe by connecting rather than binding. A child that another test is spawning inherits
        // every socket until its `exec`, and could still hold the port when the node needs it.
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        let address = SocketAddr::new(ip, port);
        (new && TcpStream::connect(address).is_err_and(is_refused)).then_some(address)
    };
    [(); 3].map(|()| (0..100).find_map(|_| free()).expect("a free port"))
}
