//! The operator's actions and the assertions that the tests are written in.
//!
//! Nodes are identified by index: 0 is `n1`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::network::Network;
use ringpost_testkit::node::{LateClock, binary};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Node, Signal, scaled};
use serde_json::Value;

use crate::inboxes::{Inboxes, USERS, Users, all_users, assert_on_disk};

/// Deadline for writes to succeed again after a fault.
const FAILOVER: Duration = Duration::from_secs(40);
/// Deadline for everything else. A one-way block makes a node flap, after which it waits for up to
/// four minutes to regain its partitions.
const RECOVERY: Duration = Duration::from_secs(300);
/// How long writes must keep succeeding. This exceeds the 10 s lease, which could mask a fault.
const STEADY: Duration = Duration::from_secs(12);
/// Long enough for a cluster to abandon missing nodes, if it were going to: 10 s for a ballot and
/// 15 s for old leases to expire.
pub const ABANDON_TIME: Duration = Duration::from_secs(30);
/// Interval between rounds of reads or writes.
pub const ROUND: Duration = Duration::from_millis(500);
/// Makes writes beyond the file size limit fail instead of killing the node. The log is piped
/// through `cat`, which exempts it from the limit.
const WRAPPER: [&str; 3] = [
    "bash",
    "-c",
    r#"trap '' XFSZ; exec "$0" "$@" 2> >(cat >&2)"#,
];

/// The environment that a node gets at its next start.
pub struct Host {
    /// The advertised peer address, where the node's proxy listens.
    pub address: String,
    /// `None` for a diskless node.
    pub directory: Option<PathBuf>,
    pub clock: Option<LateClock>,
}

/// A cluster of durable nodes whose directories, seeds, clocks and network the test controls.
pub struct Scenario {
    pub cluster: Cluster,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub inboxes: Inboxes,
    flags: BTreeMap<&'static str, &'static str>,
    /// The nodes that held each user's inbox at the last [`Self::assert_recovers`].
    replicas: Vec<Vec<usize>>,
    directories_created: usize,
}

impl Scenario {
    /// Creates stopped nodes with empty directories and each other as seeds.
    pub fn new(count: usize) -> Self {
        let mut cluster = Cluster::reserve(count);
        let network = Network::between(&mut cluster);
        let addresses = cluster.nodes[0].seeds.split(',');
        let hosts = addresses.enumerate().map(|(index, address)| Host {
            address: address.to_owned(),
            directory: Some(cluster.data_dir(index)),
            clock: None,
        });
        Self {
            hosts: hosts.collect(),
            cluster,
            network,
            inboxes: Inboxes::new(),
            flags: BTreeMap::from([
                ("--replicas", "2"),
                ("--sync", "auto"),
                ("--repair-after", "1m"),
                ("--request-timeout", "5s"),
                ("--max-inbox-messages", "100000"),
            ]),
            replicas: Vec::new(),
            directories_created: 0,
        }
    }

    /// Sets a flag for all nodes.
    pub fn with(mut self, flag: &'static str, value: &'static str) -> Self {
        self.flags.insert(flag, value);
        self
    }

    /// Bootstraps a cluster from only these nodes, and stores a message in every inbox.
    #[track_caller]
    pub fn serving(mut self, nodes: &[usize]) -> Self {
        self.form_cluster(nodes);
        self.assert_recovers(nodes);
        self
    }

    /// Bootstraps a cluster from only these nodes, without writing to it.
    #[track_caller]
    pub fn form_cluster(&mut self, nodes: &[usize]) {
        self.set_seeds(nodes, nodes);
        self.start(nodes);
        self.wait_settled(nodes);
    }

    pub fn set_seeds(&mut self, nodes: &[usize], seeds: &[usize]) {
        let addresses = seeds.iter().map(|&seed| self.hosts[seed].address.as_str());
        let addresses = addresses.collect::<Vec<_>>().join(",");
        for &node in nodes {
            self.cluster.nodes[node].seeds.clone_from(&addresses);
        }
    }

    pub fn start(&mut self, nodes: &[usize]) {
        for &index in nodes {
            let node = &mut self.cluster.nodes[index];
            let host = &self.hosts[index];
            let mut flags: BTreeMap<&str, &str> = self.flags.clone();
            flags.insert("--advertise-peer", &host.address);
            match &host.directory {
                Some(path) => flags.insert("--data-dir", path.to_str().expect("UTF-8")),
                None => flags.remove("--sync"),
            };
            let args = flags.iter().map(|(flag, value)| format!("{flag}={value}"));
            node.args = args.collect();
            node.runner = WRAPPER.map(str::to_owned).to_vec();
            node.clock.clone_from(&host.clock);
        }
        self.network.start(&mut self.cluster, nodes);
    }

    /// Signals the nodes together. After SIGKILL or SIGTERM, waits for them to exit.
    pub fn signal(&mut self, nodes: &[usize], signal: Signal) {
        if signal == Signal::Terminate {
            self.cluster.stop(nodes, scaled(RECOVERY));
        } else {
            self.cluster.signal(nodes, signal);
        }
    }

    pub fn stop(&mut self, nodes: &[usize]) {
        self.signal(nodes, Signal::Terminate);
    }

    /// Sets the directory for a node's next start, and returns the previous one.
    pub fn mount(&mut self, node: usize, directory: PathBuf) -> PathBuf {
        let previous = self.hosts[node].directory.replace(directory);
        previous.expect("the node is durable")
    }

    /// Like [`Self::mount`], with a new, empty directory.
    pub fn mount_empty(&mut self, node: usize) -> PathBuf {
        let directory = self.create_directory(node);
        self.mount(node, directory)
    }

    /// Restarts nodes together, each on the given directory.
    pub fn restart_on(&mut self, volumes: &[(usize, PathBuf)]) {
        let nodes: Vec<_> = volumes.iter().map(|(node, _)| *node).collect();
        self.stop(&nodes);
        for (node, volume) in volumes {
            self.mount(*node, volume.clone());
        }
        self.start(&nodes);
    }

    fn create_directory(&mut self, node: usize) -> PathBuf {
        self.directories_created += 1;
        let name = format!("{}-{}", self.node(node).id, self.directories_created);
        let directory = self.cluster.directory.join(name);
        fs::create_dir(&directory).expect("the directory can be created");
        directory
    }

    /// Takes a consistent copy of a running node's directory.
    pub fn copy_directory(&mut self, node: usize) -> PathBuf {
        let copy = self.create_directory(node);
        let source = self.hosts[node].directory.clone().expect("a durable node");
        self.cluster.snapshot(node, &source, &copy);
        copy
    }

    /// Makes every file write by these nodes fail, even into reserved space, or lifts that
    /// restriction.
    pub fn set_disk_full(&self, nodes: &[usize], is_full: bool) {
        let limit = format!("--fsize={}:", if is_full { "0" } else { "unlimited" });
        for &node in nodes {
            let pid = format!("--pid={}", self.node(node).pid());
            run(Command::new("prlimit").args([&pid, &limit])).expect("prlimit succeeds");
        }
    }

    pub fn node(&self, node: usize) -> &Node {
        &self.cluster.nodes[node]
    }

    /// Returns a node's `/v1/cluster`, or null if it does not respond.
    pub fn view(&self, node: usize) -> Value {
        self.node(node).view().map_or(Value::Null, |view| view.0)
    }

    pub fn is_ready(&self, node: usize) -> bool {
        self.node(node).is_ready()
    }

    /// Returns the coordinator according to `n1`.
    #[track_caller]
    pub fn coordinator(&self) -> usize {
        eventually("there is a coordinator", || self.cluster.coordinator())
    }

    /// Runs a `ringpost` command against a node.
    pub fn command(&self, node: usize, args: &str) -> Result<String, String> {
        ringpost(&format!("{args} --node http://{}", self.node(node).admin))
    }

    /// Waits until `ringpost status` prints a line with this label and text, and returns the line.
    #[track_caller]
    pub fn wait_status(&self, node: usize, label: &str, text: &str) -> String {
        eventually(&format!("status prints `{label} … {text}`"), || {
            let (Ok(status) | Err(status)) = self.command(node, "status");
            let mut lines = status.lines().map(str::to_owned);
            lines.find(|line| line.split(' ').next() == Some(label) && line.contains(text))
        })
    }

    /// Returns whether exactly these nodes form a cluster, with all replicas in their final place.
    pub fn is_settled(&self, nodes: &[usize]) -> bool {
        let settled = self.cluster.check_settled(nodes, |view| {
            let partitions = &view.0["partitions"];
            let is_full_member = |&node: &usize| {
                let id = self.node(node).id.as_str();
                view.on_ring(id)
                    && list(&view.0["voters"]).iter().any(|voter| voter == id)
                    && partitions["copying"][id].is_null()
                    && view.member(id).is_some_and(|m| m["under_replicated"] == 0)
            };
            partitions["unavailable"] == 0 && nodes.iter().all(is_full_member)
        });
        settled.is_ok()
    }

    #[track_caller]
    pub fn wait_settled(&self, nodes: &[usize]) {
        wait("the cluster settles", || self.is_settled(nodes));
    }

    /// Returns the users who had a replica on one of these nodes before the current faults.
    pub fn users_on(&self, nodes: &[usize]) -> Users {
        let has_replica = |&user: &usize| self.replicas[user].iter().any(|n| nodes.contains(n));
        (0..USERS).filter(has_replica).collect()
    }

    /// Stores a message in every inbox through `node`, retrying until all are accepted.
    #[track_caller]
    pub fn store(&self, node: usize, inboxes: &Inboxes) {
        wait("every inbox accepts a message", || {
            inboxes
                .write(self.node(node).admin, &all_users())
                .is_empty()
        });
    }

    /// Asserts that each node serves every accepted message in `inboxes`.
    #[track_caller]
    pub fn assert_serves(&self, nodes: &[usize], inboxes: &Inboxes) {
        for &node in nodes {
            wait("every inbox is available", || {
                inboxes.audit(self.node(node)).is_empty()
            });
        }
    }

    /// Asserts that the nodes settle, accept writes, and serve everything accepted so far.
    #[track_caller]
    pub fn assert_recovers(&mut self, nodes: &[usize]) {
        self.wait_settled(nodes);
        self.store(nodes[0], &self.inboxes);
        self.assert_serves(nodes, &self.inboxes);
        self.wait_settled(nodes);
        let replica_count = nodes
            .len()
            .min(self.flags["--replicas"].parse().expect("a number"));
        let locate = |user| {
            let target = format!("/v1/users/user{user}?details=false");
            let found = self.node(nodes[0]).call_admin("GET", &target, "");
            let ids = list(&found["successors"])[..replica_count - 1]
                .iter()
                .chain([&found["owner"]]);
            ids.map(|id| self.cluster.index_of(id).expect("a node"))
                .collect()
        };
        self.replicas = (0..USERS).map(locate).collect();
    }

    /// Audits the nodes repeatedly for the given time, and at least once.
    pub fn assert_safe_for(&self, time: Duration, nodes: &[usize]) {
        let start = Instant::now();
        loop {
            let is_last = start.elapsed() >= time;
            thread::scope(|scope| {
                for &node in nodes {
                    scope.spawn(move || self.inboxes.audit(self.node(node)));
                }
            });
            if is_last {
                return;
            }
            thread::sleep(4 * ROUND);
        }
    }

    /// Asserts liveness during a fault. For an uninterrupted [`STEADY`], the `healthy` nodes must
    /// be ready and accept writes for `users`. So must any `faulty` node that reports ready.
    #[track_caller]
    pub fn assert_live(&self, healthy: &[usize], faulty: &[usize], users: &Users) {
        let violation = |&index: &usize| {
            let Node { id, admin, .. } = self.node(index);
            if !self.is_ready(index) {
                let is_healthy = healthy.contains(&index);
                return is_healthy.then(|| format!("{id} is healthy but not ready"));
            }
            let failed = self.inboxes.write(*admin, users);
            (!failed.is_empty()).then(|| format!("{id} is ready but rejects users {failed:?}"))
        };
        let deadline = Instant::now() + scaled(FAILOVER);
        let mut steady_since = Instant::now();
        while steady_since.elapsed() < STEADY {
            thread::sleep(ROUND);
            if let Some(violation) = healthy.iter().chain(faulty).find_map(violation) {
                steady_since = Instant::now();
                assert!(steady_since < deadline, "liveness: {violation}");
            }
        }
    }

    /// Checks the aftermath of `remove --force` or `--accept-loss` when the removed nodes turn out
    /// to be running: they stay out, keep their data, and can rejoin with empty directories.
    #[track_caller]
    pub fn assert_out_until_emptied(&mut self, removed: &[usize], survivors: &[usize]) {
        let held = |&node: &usize| self.inboxes.bodies(&self.users_on(&[node]));
        let held: Vec<_> = removed.iter().map(held).collect();
        self.accept_loss(survivors);
        // Each node discovers its removal separately, and accepts forwarded writes until then.
        wait("all removed nodes report that they have stopped", || {
            removed.iter().all(|&node| {
                let view = self.view(node);
                view["forced_out"] == true && view["quorum"] == false && !self.is_ready(node)
            })
        });
        for &node in removed {
            let failed = self.inboxes.write(self.node(node).admin, &all_users());
            assert_eq!(failed, all_users(), "a forced-out node accepts writes");
        }
        self.assert_recovers(survivors);
        self.stop(removed);
        for (&node, bodies) in removed.iter().zip(held) {
            assert_on_disk(&self.mount_empty(node), &bodies);
        }
        self.start(removed);
        self.assert_recovers(&[survivors, removed].concat());
    }

    /// Stops expecting the messages that have no replica on any survivor.
    pub fn accept_loss(&self, survivors: &[usize]) {
        let lost = &all_users() - &self.users_on(survivors);
        self.inboxes.accept_loss(&lost);
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("logs and data: {}", self.cluster.directory.display());
            for (index, node) in self.cluster.nodes.iter().enumerate() {
                let (Ok(status) | Err(status)) = self.command(index, "status");
                eprintln!("--- status of {}\n{status}", node.id);
            }
        }
    }
}

/// Polls until there is a value, for up to [`RECOVERY`].
#[track_caller]
fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    retry(ROUND, scaled(RECOVERY), || {
        poll().ok_or_else(|| format!("expected: {what}"))
    })
}

/// Waits for a condition, for up to [`RECOVERY`].
#[track_caller]
pub fn wait(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, || condition().then_some(()));
}

/// Returns the items of a JSON array that may be omitted when empty.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the nodes that are not excluded.
pub fn except(nodes: &[usize], excluded: &[usize]) -> Vec<usize> {
    let nodes = nodes.iter().copied();
    nodes.filter(|node| !excluded.contains(node)).collect()
}

/// Runs the binary under test.
pub fn ringpost(args: &str) -> Result<String, String> {
    let mut command = Command::new(binary());
    run(command.args(args.split_whitespace()).env_clear())
}

/// Runs a command and returns its combined output, as an error if it fails.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}
