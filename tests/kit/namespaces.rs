//! Three nodes in separate network namespaces, connected by a bridge that can drop frames.
//!
//! Needs root, `ip` and `nft`. All interfaces and rules are inside namespaces with the id of this process in their
//! names. The machine's own network does not change.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::node::{Node, built_binary};
use super::view::View;

/// Number of nodes. Each has its own namespace, and the bridge has another one.
pub const NODES: usize = 3;

/// A namespace with a bridge, and three namespaces with a link to the bridge.
#[derive(Debug)]
pub struct Network {
    /// Prefix of the namespaces' names.
    name: String,
}

/// A direction between two nodes: the indices of the sender and the receiver.
pub type Way = (usize, usize);

impl Network {
    /// Returns the reason if this machine cannot create namespaces.
    pub fn impossible() -> Option<String> {
        for (program, argument) in [("ip", "-Version"), ("nft", "--version")] {
            if Command::new(program).arg(argument).output().is_err() {
                return Some(format!("there is no {program}"));
            }
        }
        let probe = format!("rp{}-probe", std::process::id());
        if let Err(why) = try_run(&["ip", "netns", "add", &probe]) {
            return Some(format!("network namespaces need root: {why}"));
        }
        let _ = try_run(&["ip", "netns", "del", &probe]);
        None
    }

    /// Creates the namespaces, the bridge and the links. Every node can reach every other node.
    ///
    /// # Panics
    /// If a step fails.
    pub fn new() -> Self {
        remove_left_overs();
        let network = Self {
            name: format!("rp{}", std::process::id()),
        };
        let hub = network.hub();
        run(&["ip", "netns", "add", &hub]);
        run(&["ip", "-n", &hub, "link", "add", "br0", "type", "bridge"]);
        run(&["ip", "-n", &hub, "link", "set", "br0", "up"]);
        for index in 0..NODES {
            let (space, port) = (network.space(index), port(index));
            run(&["ip", "netns", "add", &space]);
            run(&[
                "ip", "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0",
                "netns", &space,
            ]);
            run(&[
                "ip", "-n", &hub, "link", "set", &port, "master", "br0", "up",
            ]);
            let address = format!("{}/24", ip(index));
            run(&[
                "ip", "-n", &space, "address", "add", &address, "dev", "eth0",
            ]);
            run(&["ip", "-n", &space, "link", "set", "eth0", "up"]);
            run(&["ip", "-n", &space, "link", "set", "lo", "up"]);
        }
        network.nft("add table bridge faults");
        network.nft(
            "add chain bridge faults forward { type filter hook forward priority 0; policy accept; }",
        );
        network
    }

    /// Like [`Self::new`], but the sockets of the nodes are full soon after a cut, as those of busy nodes are.
    pub fn with_small_send_buffers() -> Self {
        let network = Self::new();
        let script = "echo 4096 8192 8192 > /proc/sys/net/ipv4/tcp_wmem";
        for space in (0..NODES).map(|index| network.space(index)) {
            run(&["ip", "netns", "exec", &space, "sh", "-c", script]);
        }
        network
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    /// Connects the bridge's own namespace to all nodes, even while frames between the nodes are dropped. Returns the
    /// prefix of commands that run in this namespace.
    pub fn hub_runner(&self) -> Vec<String> {
        let hub = self.hub();
        let address = "10.77.0.254/24";
        run(&["ip", "-n", &hub, "address", "add", address, "dev", "br0"]);
        run(&["ip", "-n", &hub, "link", "set", "lo", "up"]);
        ["ip", "netns", "exec", &hub].map(str::to_owned).to_vec()
    }

    /// Returns the name of a node's namespace.
    pub fn space(&self, index: usize) -> String {
        format!("{}-n{}", self.name, index + 1)
    }

    /// Returns the prefix of commands that run in a node's namespace.
    pub fn runner(&self, index: usize) -> Vec<String> {
        let words = ["ip", "netns", "exec", &self.space(index)];
        words.map(str::to_owned).to_vec()
    }

    /// Drops all frames in these directions, and no others.
    pub fn cut(&self, ways: &[Way]) {
        self.heal();
        for way in ways {
            self.drop_on(*way, "");
        }
    }

    /// Drops this percentage of the frames in these directions at random, and no others.
    pub fn lose(&self, percent: u32, ways: &[Way]) {
        self.heal();
        for way in ways {
            self.drop_on(*way, &format!("numgen random mod 100 < {percent}"));
        }
    }

    fn drop_on(&self, (from, to): Way, condition: &str) {
        let (from, to) = (port(from), port(to));
        self.nft(&format!(
            "add rule bridge faults forward iifname {from} oifname {to} {condition} counter drop"
        ));
    }

    /// Returns the number of dropped frames since the last change.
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
        let mut words = vec!["ip", "netns", "exec"];
        let hub = self.hub();
        words.extend([hub.as_str(), "nft"]);
        words.extend(command.split(' ').filter(|word| !word.is_empty()));
        run(&words)
    }

    /// Creates the nodes, one in each namespace. Does not start them.
    pub fn nodes(&self, directory: &Path) -> Vec<Node> {
        let seeds: Vec<_> = (0..NODES).map(|i| format!("{}:7101", ip(i))).collect();
        let node = |index| {
            let at = |port| SocketAddr::new(ip(index).parse().expect("an address"), port);
            let addresses = [at(7001), at(7101), at(7201)];
            let mut node = Node::new(&format!("n{}", index + 1), addresses, directory);
            node.seeds = seeds.join(",");
            node.args = vec!["--insecure-peers".to_owned()];
            node.runner = self.runner(index);
            // The tests use the admin address only from inside the namespace.
            node.admin = SocketAddr::new([127, 0, 0, 1].into(), 7201);
            node
        };
        (0..NODES).map(node).collect()
    }

    /// Returns this node's view of the cluster, requested from inside its namespace.
    pub fn view(&self, index: usize) -> Option<View> {
        let url = "http://127.0.0.1:7201";
        let space = self.space(index);
        let words = [
            "ip",
            "netns",
            "exec",
            &space,
            built_binary(),
            "status",
            "--json",
            "--node",
            url,
        ];
        let text = try_run(&words).ok()?;
        serde_json::from_str(&text).ok().map(View)
    }

    /// Returns the value of a metric of this node, requested from inside its namespace.
    pub fn metric(&self, index: usize, name: &str) -> Option<u64> {
        let space = self.space(index);
        let script = "exec 3<>/dev/tcp/127.0.0.1/7201 && \
                      printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3 && cat <&3";
        let text = try_run(&["ip", "netns", "exec", &space, "bash", "-c", script]).ok()?;
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.trim().parse().ok()
    }

    /// Returns all nodes' views of the cluster.
    pub fn views(&self) -> Vec<Option<View>> {
        (0..NODES).map(|index| self.view(index)).collect()
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for index in 0..NODES {
            let _ = try_run(&["ip", "netns", "del", &self.space(index)]);
        }
        let _ = try_run(&["ip", "netns", "del", &self.hub()]);
    }
}

/// Returns all directions between two different nodes.
pub fn all_ways() -> Vec<Way> {
    let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to).collect()
}

/// Returns a node's address on the bridge.
fn ip(index: usize) -> String {
    format!("10.77.0.{}", index + 1)
}

/// Returns the name of the bridge's port for a node.
fn port(index: usize) -> String {
    format!("port{}", index + 1)
}

/// Deletes the namespaces of test processes that were killed.
fn remove_left_overs() {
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

/// Runs a command, which must succeed, and returns its output.
#[track_caller]
fn run(words: &[&str]) -> String {
    try_run(words).unwrap_or_else(|why| panic!("{}: {why}", words.join(" ")))
}

fn try_run(words: &[&str]) -> Result<String, String> {
    let output = Command::new(words[0]).args(&words[1..]).output();
    let output = output.map_err(|e| e.to_string())?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }
}
