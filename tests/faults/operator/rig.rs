//! Durable nodes whose directories, seeds, clocks and network a test controls.
//!
//! Nodes are identified by index: 0 is `n1`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::network::Network;
use ringpost_testkit::node::program;
use ringpost_testkit::view::agree;
use ringpost_testkit::{Cluster, Node, Signal, http, promised};
use serde_json::Value;

use crate::ledger::{Ledger, USERS, Users, all_users, assert_on_disk};

/// Deadline for writes to succeed again after a fault.
const FAILOVER: Duration = Duration::from_secs(40);
/// Deadline for everything else. A one-way block makes a node flap, after which it waits for up to
/// four minutes to get its partitions back.
const RECOVERY: Duration = Duration::from_secs(300);
/// How long writes must keep succeeding. It exceeds the 10 s lease, which can mask a fault.
const STEADY: Duration = Duration::from_secs(12);
/// Long enough for a cluster to give up on missing nodes, if it were going to: 10 s for a ballot
/// and 15 s for old leases to expire.
pub const GIVE_UP: Duration = Duration::from_secs(30);
/// Interval between rounds of reads or writes.
pub const ROUND: Duration = Duration::from_millis(500);
/// Makes writes beyond the file size limit fail instead of killing the node, and exempts its log.
const WRAPPER: [&str; 3] = [
    "bash",
    "-c",
    r#"trap '' XFSZ; exec "$0" "$@" 2> >(cat >&2)"#,
];

/// What a node uses at its next start.
pub struct Host {
    /// The advertised peer address, where the node's proxy listens.
    pub address: String,
    /// `None` for a diskless node.
    pub directory: Option<PathBuf>,
    /// A command prefix that changes the wall clock, or empty.
    pub clock: Vec<String>,
}

pub struct Rig {
    pub cluster: Cluster,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub ledger: Arc<Ledger>,
    flags: BTreeMap<&'static str, &'static str>,
    /// The nodes that held each user's inbox at the last [`Self::assert_recovers`].
    replicas: Vec<Vec<usize>>,
    directories_created: usize,
}

impl Rig {
    /// Creates stopped nodes with empty directories and each other as seeds.
    pub fn new(count: usize) -> Self {
        let mut cluster = Cluster::reserve(count);
        let network = Network::between(&mut cluster);
        let addresses = cluster.nodes[0].seeds.split(',');
        let hosts = addresses.zip(&cluster.nodes).map(|(address, node)| Host {
            address: address.to_owned(),
            directory: Some(cluster.directory.join(&node.id)),
            clock: Vec::new(),
        });
        Self {
            hosts: hosts.collect(),
            cluster,
            network,
            ledger: Arc::default(),
            flags: BTreeMap::from([
                ("--replicas", "2"),
                ("--sync", "always"),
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

    /// Bootstraps a cluster from these nodes alone, and stores a message in every inbox.
    #[track_caller]
    pub fn serving(mut self, nodes: &[usize]) -> Self {
        self.form_cluster(nodes);
        self.assert_recovers(nodes);
        self
    }

    /// Bootstraps a cluster from these nodes alone, and writes nothing to it.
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
            let (node, host) = (&mut self.cluster.nodes[index], &self.hosts[index]);
            let mut flags: BTreeMap<&str, &str> = self.flags.clone();
            flags.insert("--advertise-peer", &host.address);
            match &host.directory {
                Some(path) => flags.insert("--data-dir", path.to_str().expect("UTF-8")),
                None => flags.remove("--sync"),
            };
            let args = flags.iter().map(|(flag, value)| format!("{flag}={value}"));
            node.args = args.collect();
            node.runner = WRAPPER.map(str::to_owned).to_vec();
            node.runner.extend_from_slice(&host.clock);
        }
        self.network.start(&mut self.cluster, nodes);
    }

    /// Signals these nodes together. After SIGKILL or SIGTERM, waits for them to exit.
    pub fn signal(&mut self, nodes: &[usize], signal: Signal) {
        for &node in nodes {
            self.cluster.nodes[node].signal(signal);
        }
        if signal == Signal::Terminate {
            for &node in nodes {
                self.cluster.nodes[node].wait_exit(promised(RECOVERY));
            }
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
        self.signal(&[node], Signal::Stop);
        run(Command::new("cp").arg("-aT").args([&source, &copy])).expect("cp succeeds");
        self.signal(&[node], Signal::Continue);
        copy
    }

    /// Makes all file writes of these processes fail, even into reserved space, or work again.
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

    /// Returns the index of the node with this ID.
    pub fn index_of(&self, id: &Value) -> Option<usize> {
        self.cluster.nodes.iter().position(|node| *id == node.id)
    }

    /// Returns a node's `/v1/cluster`, or null if it does not respond.
    pub fn view(&self, node: usize) -> Value {
        self.node(node).view().map_or(Value::Null, |view| view.0)
    }

    pub fn is_ready(&self, node: usize) -> bool {
        http::get(self.node(node).admin, "/readyz").is_ok_and(|response| response.status == 200)
    }

    /// Returns the coordinator according to `n1`.
    #[track_caller]
    pub fn coordinator(&self) -> usize {
        eventually("there is a coordinator", || {
            self.index_of(&self.view(0)["coordinator"])
        })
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
        let ids: Vec<_> = nodes.iter().map(|&n| self.node(n).id.as_str()).collect();
        let views: Vec<_> = nodes.iter().map(|&n| self.node(n).view()).collect();
        let is_complete = views.iter().flatten().all(|view| {
            let partitions = &view.0["partitions"];
            let is_full_member = |id: &&str| {
                view.on_ring(id)
                    && list(&view.0["voters"]).iter().any(|voter| voter == id)
                    && partitions["copying"][id].is_null()
                    && view.member(id).is_some_and(|m| m["under_replicated"] == 0)
            };
            partitions["unavailable"] == 0 && ids.iter().all(is_full_member)
        });
        is_complete && agree(&views, &ids) && nodes.iter().all(|&node| self.is_ready(node))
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

    /// Stores a message in every inbox through this node.
    #[track_caller]
    pub fn store(&self, node: usize, ledger: &Ledger) {
        wait("every inbox accepts a message", || {
            ledger.write(self.node(node).admin, &all_users()).is_empty()
        });
    }

    /// Checks that each of these nodes serves all of the ledger's messages.
    #[track_caller]
    pub fn assert_serves(&self, nodes: &[usize], ledger: &Ledger) {
        for &node in nodes {
            wait("every inbox is available", || {
                ledger.audit(self.node(node)).is_empty()
            });
        }
    }

    /// Checks that these nodes settle, accept writes, and serve everything accepted so far.
    #[track_caller]
    pub fn assert_recovers(&mut self, nodes: &[usize]) {
        self.wait_settled(nodes);
        self.store(nodes[0], &self.ledger);
        self.assert_serves(nodes, &self.ledger);
        self.wait_settled(nodes);
        let copies = nodes
            .len()
            .min(self.flags["--replicas"].parse().expect("a number"));
        let locate = |user| {
            let target = format!("/v1/users/user{user}?details=false");
            let found = self.node(nodes[0]).call_admin("GET", &target, "");
            let ids = list(&found["successors"])[..copies - 1]
                .iter()
                .chain([&found["owner"]]);
            ids.map(|id| self.index_of(id).expect("a node")).collect()
        };
        self.replicas = (0..USERS).map(locate).collect();
    }

    /// Checks safety at these nodes for some time, and at least once.
    pub fn assert_safe_for(&self, time: Duration, nodes: &[usize]) {
        let start = Instant::now();
        loop {
            let is_last = start.elapsed() >= time;
            thread::scope(|scope| {
                for &node in nodes {
                    scope.spawn(move || self.ledger.audit(self.node(node)));
                }
            });
            if is_last {
                return;
            }
            thread::sleep(4 * ROUND);
        }
    }

    /// Checks liveness during a fault. For [`STEADY`] without interruption, the `healthy` nodes
    /// must be ready and accept writes for these users, and so must each of the `faulty` nodes that
    /// reports ready.
    #[track_caller]
    pub fn assert_live(&self, healthy: &[usize], faulty: &[usize], users: &Users) {
        let violation = |&index: &usize| {
            let Node { id, admin, .. } = self.node(index);
            if !self.is_ready(index) {
                let is_healthy = healthy.contains(&index);
                return is_healthy.then(|| format!("{id} is healthy but not ready"));
            }
            let failed = self.ledger.write(*admin, users);
            (!failed.is_empty()).then(|| format!("{id} is ready but rejects users {failed:?}"))
        };
        let deadline = Instant::now() + promised(FAILOVER);
        let mut steady_since = Instant::now();
        while steady_since.elapsed() < STEADY {
            thread::sleep(ROUND);
            if let Some(violation) = healthy.iter().chain(faulty).find_map(violation) {
                steady_since = Instant::now();
                assert!(steady_since < deadline, "liveness: {violation}");
            }
        }
    }

    /// Checks the aftermath of `remove --force` or `--accept-loss` when the removed nodes are
    /// running after all: they stay out, keep their data, and rejoin with empty directories.
    #[track_caller]
    pub fn assert_out_until_emptied(&mut self, removed: &[usize], survivors: &[usize]) {
        let held = |&node: &usize| self.ledger.bodies(&self.users_on(&[node]));
        let held: Vec<_> = removed.iter().map(held).collect();
        self.accept_loss(survivors);
        // Each node finds out separately, and until then accepts the writes that others forward.
        wait("all removed nodes report that they have stopped", || {
            removed.iter().all(|&node| {
                let view = self.view(node);
                view["forced_out"] == true && view["majority"] == false && !self.is_ready(node)
            })
        });
        for &node in removed {
            let failed = self.ledger.write(self.node(node).admin, &all_users());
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

    /// Stops expecting the messages of which these nodes have no replica.
    pub fn accept_loss(&self, survivors: &[usize]) {
        let lost = &all_users() - &self.users_on(survivors);
        self.ledger.accept_loss(&lost);
    }
}

impl Drop for Rig {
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

/// Polls until there is a value, for at most [`RECOVERY`].
#[track_caller]
fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + promised(RECOVERY);
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out, expected: {what}");
        thread::sleep(ROUND);
    }
}

/// Waits for a condition, for at most [`RECOVERY`].
#[track_caller]
pub fn wait(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, || condition().then_some(()));
}

/// Returns the items of a JSON array, which is omitted when empty.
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
    let mut command = Command::new(program());
    run(command.args(args.split_whitespace()).env_clear())
}

/// Runs a command, and returns all its output, as an error if it fails.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text)
    }
}
