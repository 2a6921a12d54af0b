//! A cluster of real `ringpost` processes on its own loopback address.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_base::config::Config;
use ringpost_base::id::NodeId;

use super::node::Node;
use super::view::agree;
use super::wait::{PATIENCE, Turn, turn, wait_until, within};

/// Number of clusters so far, for the names of their log directories.
static CLUSTERS: AtomicUsize = AtomicUsize::new(0);

/// Nodes `n1`, `n2`, … with each other as seeds. Dropping the cluster ends their processes.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub directory: PathBuf,
    pub ip: IpAddr,
    _turn: Turn,
}

impl Cluster {
    /// Creates nodes with free ports on a new loopback address. Does not start them.
    pub fn reserve(count: usize) -> Self {
        Self::reserve_at(fresh_loopback(), count)
    }

    /// Creates nodes with free ports on this address. Does not start them.
    pub fn reserve_at(ip: IpAddr, count: usize) -> Self {
        let turn = turn();
        let directory = log_directory();
        let mut cluster = Self {
            nodes: Vec::new(),
            directory,
            ip,
            _turn: turn,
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

    /// Adds flags to all current nodes. They take effect at the next start.
    #[must_use]
    pub fn with(mut self, args: &[&str]) -> Self {
        for node in &mut self.nodes {
            node.args.extend(args.iter().map(ToString::to_string));
        }
        self
    }

    /// Makes only the first nodes the seeds of all. They then found their map without waiting for the others.
    #[must_use]
    pub fn with_seeds(mut self, count: usize) -> Self {
        let peers = self.nodes[..count].iter().map(|node| node.peer.to_string());
        let seeds = peers.collect::<Vec<_>>().join(",");
        for node in &mut self.nodes {
            node.seeds.clone_from(&seeds);
        }
        self
    }

    /// Gives each current node its own data directory. Takes effect at the next start.
    #[must_use]
    pub fn with_disks(mut self, sync: &str) -> Self {
        for node in &mut self.nodes {
            let disk = self.directory.join(&node.id);
            let disk = disk.to_str().expect("the path is UTF-8").to_owned();
            let flags = [
                "--sync".to_owned(),
                sync.to_owned(),
                "--data-dir".to_owned(),
            ];
            node.args.extend(flags.into_iter().chain([disk]));
        }
        self
    }

    /// Gives all current nodes the same access rules. Takes effect at the next start.
    #[must_use]
    pub fn with_rules(self, rules: &str) -> Self {
        let file = self.write_rules(rules);
        self.with(&["--access", file.to_str().expect("the path is UTF-8")])
    }

    /// Writes the file of [`Self::with_rules`].
    pub fn write_rules(&self, rules: &str) -> PathBuf {
        let file = self.directory.join("access.toml");
        fs::write(&file, rules).expect("the file can be written");
        file
    }

    /// Starts all nodes at once and waits until the cluster has settled.
    #[must_use]
    #[track_caller]
    pub fn started(mut self) -> Self {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.start_in_order(&all);
        self.wait_settled(3 * PATIENCE);
        self
    }

    /// Starts a cluster with these flags.
    #[track_caller]
    pub fn of(count: usize, args: &[&str]) -> Self {
        Self::reserve(count).with(args).started()
    }

    /// Starts these nodes without waiting between them. Returns the time at which the last one was ready.
    #[track_caller]
    pub fn start_in_order(&mut self, order: &[usize]) -> Instant {
        let ready: Vec<_> = order
            .iter()
            .map(|&index| (index, self.nodes[index].spawn()))
            .collect();
        let times = ready
            .iter()
            .map(|(index, lines)| self.nodes[*index].take_ready(lines, PATIENCE));
        times.max().expect("at least one node")
    }

    /// Adds a node with the seeds and flags of the first one, and returns its index. Does not start the node.
    pub fn add(&mut self) -> usize {
        let id = format!("n{}", self.nodes.len() + 1);
        let addresses = free_addresses(self.ip);
        let mut node = Node::new(&id, addresses, &self.directory);
        if let Some(first) = self.nodes.first() {
            node.seeds.clone_from(&first.seeds);
            node.args.clone_from(&first.args);
        }
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Returns the peer addresses of all nodes in the format of `--seeds`.
    pub fn seeds(&self) -> String {
        let peers: Vec<_> = self.nodes.iter().map(|n| n.peer.to_string()).collect();
        peers.join(",")
    }

    /// Returns all nodes that have been started and not ended.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_started())
    }

    /// Returns whether all running nodes have the same ring, and exactly the running nodes as live members.
    pub fn agreed(&self) -> bool {
        let ids: Vec<_> = self.running().map(|node| node.id.as_str()).collect();
        let views: Vec<_> = self.running().map(Node::view).collect();
        agree(&views, &ids)
    }

    /// Waits until [`Self::agreed`]. Returns the time that it took.
    #[track_caller]
    pub fn wait_agreed(&self, deadline: Duration) -> Duration {
        let what = "all nodes see all nodes and the same ring";
        wait_until(deadline, what, || self.agreed())
    }

    /// Returns whether every running node is ready and sees no missing copies.
    pub fn settled(&self) -> bool {
        self.unsettled().is_none()
    }

    /// Returns why the cluster has not settled.
    fn unsettled(&self) -> Option<String> {
        if !self.agreed() {
            let views = self.running().map(|node| match node.view() {
                Some(view) => format!("\n{}: {}", node.id, view.0),
                None => format!("\n{} does not answer", node.id),
            });
            return Some(format!(
                "the nodes do not agree:{}",
                views.collect::<String>()
            ));
        }
        self.running().find_map(|node| {
            let ready = node.get_admin("/readyz");
            if ready.status != 200 {
                return Some(format!("{}: {}", node.id, ready.text()));
            }
            let Some(view) = node.view() else {
                return Some(format!("{} does not answer", node.id));
            };
            let members = view.0["members"].as_array().expect("a list");
            let lacking = members
                .iter()
                .find(|member| member["under_replicated"] != 0)?;
            Some(format!("{} sees missing copies: {lacking}", node.id))
        })
    }

    /// Waits until [`Self::settled`]. Returns the time that it took.
    #[track_caller]
    pub fn wait_settled(&self, deadline: Duration) -> Duration {
        let mut last = None;
        let settled = within(deadline, || {
            last = self.unsettled();
            last.is_none()
        });
        let Some(after) = settled else {
            let last = last.unwrap_or_default();
            panic!("timed out after {deadline:?}, the cluster has not settled: {last}");
        };
        after
    }

    /// Waits until all other running nodes see this one as down. Returns the time that it took.
    #[track_caller]
    pub fn wait_down(&self, id: &str, deadline: Duration) -> Duration {
        let what = format!("{id} is down for every other node");
        let others = || self.running().filter(|node| node.id != id);
        wait_until(deadline, &what, || {
            others().all(|node| node.view().is_some_and(|view| view.state(id) == "down"))
        })
    }

    /// Returns the index of the user's owner, as the first running node sees it. The user must be URL-encoded.
    #[track_caller]
    pub fn owner(&self, query_user: &str) -> usize {
        let first = self.running().next().expect("a node runs");
        let id = first.locate(query_user);
        let position = self.nodes.iter().position(|node| node.id == id);
        position.unwrap_or_else(|| panic!("{id} is not in this cluster"))
    }

    /// Returns users that this node owns, with names that start with `prefix`.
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

    /// Returns a user that this node owns, with a name that starts with `prefix`.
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

/// Creates a directory for the logs of a cluster, inside the build directory.
pub fn log_directory() -> PathBuf {
    let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let name = format!("cluster-{}-{number}", std::process::id());
    let directory = crate::tmp_dir().join(name);
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("the build directory is writable");
    directory
}

/// Returns a random loopback address. Only Linux accepts connections on all of 127/8, so other systems use 127.0.0.1.
fn fresh_loopback() -> IpAddr {
    if !cfg!(target_os = "linux") {
        return Ipv4Addr::LOCALHOST.into();
    }
    let [a, b, c, ..] = RandomState::new().hash_one("an address").to_be_bytes();
    Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254)).into()
}

/// Returns the settings of nodes `n1`, `n2`, … for this process. They have each other as seeds: a first node without
/// seeds would take all partitions, and handing them over doubles the work of a start.
pub fn embedded_configs(count: usize) -> Vec<Config> {
    let ip = fresh_loopback();
    let peers: Vec<_> = (0..count).map(|_| free_addresses(ip)[0]).collect();
    let config = |(peer, number): (&SocketAddr, usize)| {
        let mut config = Config::new(NodeId::new(&format!("n{number}")).expect("an id"));
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        (config.listen, config.peer_listen, config.admin_listen) = (any, *peer, any);
        config.insecure_users = true;
        config.repair_after = Some(Duration::ZERO);
        // Tests send as fast as possible.
        config.limits.overload_delay = Duration::ZERO;
        config.seeds = peers.iter().map(ToString::to_string).collect();
        config
    };
    peers.iter().zip(1..).map(config).collect()
}

/// Addresses that were given to nodes. Such a node may not have started yet.
static GIVEN: Mutex<BTreeSet<(IpAddr, u16)>> = Mutex::new(BTreeSet::new());

/// Returns three free ports for a node that starts later. They are below the range for outgoing connections, so that
/// no connection takes them before.
pub fn free_addresses(ip: IpAddr) -> [SocketAddr; 3] {
    let free = || {
        let random = RandomState::new().hash_one("a port");
        let port = 10_000 + u16::try_from(random % 20_000).expect("below 20,000");
        let new = GIVEN
            .lock()
            .expect("no thread has panicked")
            .insert((ip, port));
        // Listening would be no safe probe. A process that another test is just starting has a copy of each socket until
        // its `exec`, and could still hold the port when the node wants it.
        let is_rejected = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        let address = SocketAddr::new(ip, port);
        (new && TcpStream::connect(address).is_err_and(is_rejected)).then_some(address)
    };
    [(); 3].map(|()| (0..100).find_map(|_| free()).expect("a free port"))
}
