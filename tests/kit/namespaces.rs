//! Runs three nodes in separate network namespaces, joined by a bridge that can drop frames.
//!
//! Requires root, `ip` and `nft`. Every interface and rule lives in a namespace named after this
//! process's ID, so the host's network is never modified.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use super::cluster::log_directory;
use super::metrics::Metrics;
use super::node::{Node, built_binary};
use super::view::{View, agree};

/// Number of nodes. Each has its own namespace, and the bridge has a fourth, the *hub*.
pub const NODES: usize = 3;
pub const IDS: [&str; NODES] = ["n1", "n2", "n3"];

/// Namespace names are unique only per process, so at most one network may exist at a time.
static LOCK: Mutex<()> = Mutex::new(());

/// The namespaces and the bridge, which are deleted on drop.
#[derive(Debug)]
pub struct Network {
    /// Common prefix of the namespace names.
    name: String,
    nodes: Vec<Node>,
    log_directory: Option<PathBuf>,
    _lock: MutexGuard<'static, ()>,
}

/// The direction from one node to another, as `(from, to)` indexes.
pub type Direction = (usize, usize);

impl Network {
    /// Returns the reason why namespaces are unavailable on this machine, if they are.
    fn unavailable() -> Option<String> {
        for (program, argument) in [("ip", "-Version"), ("nft", "--version")] {
            if Command::new(program).arg(argument).output().is_err() {
                return Some(format!("{program} is not installed"));
            }
        }
        let probe = format!("rp{}-probe", std::process::id());
        if let Err(reason) = try_run(&["ip", "netns", "add", &probe]) {
            return Some(format!("network namespaces need root: {reason}"));
        }
        let _ = try_run(&["ip", "netns", "del", &probe]);
        None
    }

    /// Creates a fully connected network. Skips the test if namespaces are unavailable.
    ///
    /// # Panics
    /// If a setup command fails.
    pub fn create() -> Option<Self> {
        let lock = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reason) = Self::unavailable() {
            crate::skipped(&reason);
            return None;
        }
        remove_leftovers();
        let network = Self {
            name: format!("rp{}", std::process::id()),
            nodes: Vec::new(),
            log_directory: None,
            _lock: lock,
        };
        let hub = network.hub();
        run(&["ip", "netns", "add", &hub]);
        run(&["ip", "-n", &hub, "link", "add", "br0", "type", "bridge"]);
        run(&["ip", "-n", &hub, "link", "set", "br0", "up"]);
        for index in 0..NODES {
            let namespace = network.namespace(index);
            let port = port(index);
            run(&["ip", "netns", "add", &namespace]);
            run(&[
                "ip", "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0",
                "netns", &namespace,
            ]);
            run(&[
                "ip", "-n", &hub, "link", "set", &port, "master", "br0", "up",
            ]);
            let address = format!("{}/24", ip(index));
            run(&[
                "ip", "-n", &namespace, "address", "add", &address, "dev", "eth0",
            ]);
            run(&["ip", "-n", &namespace, "link", "set", "eth0", "up"]);
            run(&["ip", "-n", &namespace, "link", "set", "lo", "up"]);
        }
        network.nft("add table bridge faults");
        network.nft(
            "add chain bridge faults forward \
             { type filter hook forward priority 0; policy accept; }",
        );
        Some(network)
    }

    /// Shrinks the TCP send buffers, so that sockets fill up soon after a cut, as they would on
    /// busy nodes.
    #[must_use]
    pub fn with_small_send_buffers(self) -> Self {
        let script = "echo 4096 8192 8192 > /proc/sys/net/ipv4/tcp_wmem";
        for namespace in (0..NODES).map(|index| self.namespace(index)) {
            run(&["ip", "netns", "exec", &namespace, "sh", "-c", script]);
        }
        self
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    /// Gives the hub an address from which all nodes stay reachable during faults. Returns a
    /// command prefix that runs a process there.
    pub fn hub_runner(&self) -> Vec<String> {
        let hub = self.hub();
        let address = "10.77.0.254/24";
        run(&["ip", "-n", &hub, "address", "add", address, "dev", "br0"]);
        run(&["ip", "-n", &hub, "link", "set", "lo", "up"]);
        ["ip", "netns", "exec", &hub].map(str::to_owned).to_vec()
    }

    /// Returns the name of a node's namespace.
    pub fn namespace(&self, index: usize) -> String {
        format!("{}-n{}", self.name, index + 1)
    }

    /// Returns a command prefix that runs a process in a node's namespace.
    pub fn runner(&self, index: usize) -> Vec<String> {
        let args = ["ip", "netns", "exec", &self.namespace(index)];
        args.map(str::to_owned).to_vec()
    }

    /// Drops every frame in the given directions, replacing any previous faults.
    pub fn cut(&self, directions: &[Direction]) {
        self.heal();
        for direction in directions {
            self.drop_on(*direction, "");
        }
    }

    /// Randomly drops a percentage of the frames in the given directions, replacing any previous
    /// faults.
    pub fn lose(&self, percent: u32, directions: &[Direction]) {
        self.heal();
        for direction in directions {
            self.drop_on(*direction, &format!("numgen random mod 100 < {percent}"));
        }
    }

    fn drop_on(&self, (from, to): Direction, condition: &str) {
        let from = port(from);
        let to = port(to);
        self.nft(&format!(
            "add rule bridge faults forward iifname {from} oifname {to} {condition} counter drop"
        ));
    }

    /// Returns the number of frames dropped since the faults last changed.
    pub fn dropped(&self) -> u64 {
        let rules = self.nft("-j list chain bridge faults forward");
        let rules: Value = serde_json::from_str(&rules).expect("nft prints JSON");
        let rules = rules["nftables"].as_array().expect("a list").iter();
        let parts = rules.filter_map(|rule| rule["rule"]["expr"].as_array());
        let packets = parts
            .flatten()
            .filter_map(|part| part["counter"]["packets"].as_u64());
        packets.sum()
    }

    /// Stops dropping frames.
    pub fn heal(&self) {
        self.nft("flush chain bridge faults forward");
    }

    fn nft(&self, command: &str) -> String {
        let mut args = vec!["ip", "netns", "exec"];
        let hub = self.hub();
        args.extend([hub.as_str(), "nft"]);
        args.extend(command.split(' ').filter(|word| !word.is_empty()));
        run(&args)
    }

    /// Starts one node in each namespace, after applying `configure` to it.
    pub fn start_nodes(&mut self, configure: impl Fn(&mut Node)) {
        let directory = log_directory();
        let seeds: Vec<_> = (0..NODES).map(|i| format!("{}:7101", ip(i))).collect();
        for (index, id) in IDS.into_iter().enumerate() {
            let at = |port| SocketAddr::new(ip(index).parse().expect("an address"), port);
            let addresses = [at(7001), at(7101), at(7201)];
            let mut node = Node::new(id, addresses, &directory);
            node.seeds = seeds.join(",");
            node.args = vec!["--insecure-peers".to_owned()];
            node.runner = self.runner(index);
            // The admin port is queried from inside the namespace.
            node.admin = SocketAddr::new([127, 0, 0, 1].into(), 7201);
            configure(&mut node);
            node.start();
            self.nodes.push(node);
        }
        self.log_directory = Some(directory);
    }

    /// Fetches a node's view of the cluster from inside its namespace.
    pub fn view(&self, index: usize) -> Option<View> {
        let url = "http://127.0.0.1:7201";
        let namespace = self.namespace(index);
        let args = [
            "ip",
            "netns",
            "exec",
            &namespace,
            built_binary(),
            "status",
            "--json",
            "--node",
            url,
        ];
        let text = try_run(&args).ok()?;
        serde_json::from_str(&text).ok().map(View)
    }

    /// Fetches one of a node's metrics from inside its namespace.
    pub fn metric(&self, index: usize, name: &str) -> Option<u64> {
        let namespace = self.namespace(index);
        let script = "exec 3<>/dev/tcp/127.0.0.1/7201 && \
                      printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3 && cat <&3";
        let text = try_run(&["ip", "netns", "exec", &namespace, "bash", "-c", script]).ok()?;
        Metrics(text).get(name)
    }

    /// Fetches every node's view of the cluster.
    pub fn views(&self) -> Vec<Option<View>> {
        (0..NODES).map(|index| self.view(index)).collect()
    }

    /// Returns whether all nodes see each other and the same ring.
    pub fn agreed(&self) -> bool {
        agree(&self.views(), &IDS)
    }

    /// Returns whether node `observer` considers node `target` down.
    pub fn sees_down(&self, (observer, target): Direction) -> bool {
        self.view(observer)
            .is_some_and(|view| view.state(IDS[target]) == "down")
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.nodes.clear();
        if let Some(directory) = &self.log_directory
            && !std::thread::panicking()
        {
            let _ = fs::remove_dir_all(directory);
        }
        for index in 0..NODES {
            let _ = try_run(&["ip", "netns", "del", &self.namespace(index)]);
        }
        let _ = try_run(&["ip", "netns", "del", &self.hub()]);
    }
}

/// Returns every direction between two of `count` nodes for which `filter(from, to)` is true.
pub fn directions_where(count: usize, filter: impl Fn(usize, usize) -> bool) -> Vec<Direction> {
    (0..count)
        .flat_map(|from| (0..count).map(move |to| (from, to)))
        .filter(|&(from, to)| from != to && filter(from, to))
        .collect()
}

/// Returns a node's address on the bridge.
fn ip(index: usize) -> String {
    format!("10.77.0.{}", index + 1)
}

/// Returns the name of the bridge port that a node is attached to.
fn port(index: usize) -> String {
    format!("port{}", index + 1)
}

/// Deletes namespaces left behind by test processes that were killed.
fn remove_leftovers() {
    let list = try_run(&["ip", "netns", "list"]).unwrap_or_default();
    for name in list.lines().filter_map(|l| l.split_whitespace().next()) {
        let pid = name
            .strip_prefix("rp")
            .and_then(|rest| rest.split_once('-'));
        let pid = pid.and_then(|(pid, _)| pid.parse::<u32>().ok());
        if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
            let _ = try_run(&["ip", "netns", "del", name]);
        }
    }
}

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
fn run(args: &[&str]) -> String {
    try_run(args).unwrap_or_else(|reason| panic!("{}: {reason}", args.join(" ")))
}

fn try_run(args: &[&str]) -> Result<String, String> {
    let output = Command::new(args[0]).args(&args[1..]).output();
    let output = output.map_err(|e| e.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }
}
