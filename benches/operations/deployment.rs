//! The cluster of a scenario: nodes with limited CPU, filled with conversations.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::{Cluster, Node, backend, http, process, wait_until};
use serde_json::Value;

use crate::cpu_limit::CpuLimit;
use crate::metrics::Metrics;
use crate::report::Report;
use crate::senders::{Sender, Senders};
use crate::{MIB, PATIENCE, Settings};

/// The nodes that run at the start, and all that there are.
pub const NODES: usize = 3;
pub const NODES_MAX: usize = 6;
/// The default of `--replicas`.
pub const COPIES: usize = 2;
/// Each sender writes to this many conversations, and reads as many of another sender.
const ROOMS_OF_A_SENDER: usize = 4;
/// The old messages are large, so that the cluster is filled soon.
const OLD_BODY_BYTES: usize = 4000;
/// Calls of the backend that are under way at once, and the messages in each.
const CALLERS: usize = 6;
const MESSAGES_OF_A_CALL: usize = 100;
/// The numbers of outstanding sends of each sender with which the capacity is tried. The best one counts.
const WINDOWS: [usize; 3] = [2, 4, 8];
/// In a test the few senders would exceed `--message-rate`.
const CAPACITY_IN_TEST: f64 = 200.0;
/// Takes back the settings that tests give to their nodes.
const WITH_DEFAULTS: &str = "env -u RINGPOST_MESSAGE_RATE -u RINGPOST_MESSAGE_BURST -u RINGPOST_REPAIR_AFTER -u RINGPOST_OVERLOAD_DELAY";

pub struct Deployment {
    pub cluster: Cluster,
    /// Dropped after the cluster, because only an empty cgroup can be removed.
    limits: Vec<CpuLimit>,
    /// The users who make the load.
    pub senders: Vec<Sender>,
    /// The bodies of the old messages, without their copies.
    pub old_bytes: usize,
    /// The logs are copied to this path, with the node's id appended.
    logs: PathBuf,
}

impl Deployment {
    /// Starts [`NODES`] nodes and fills them.
    pub fn start(scenario: &str, settings: &Settings, report: &mut Report) -> Self {
        let cluster = Cluster::reserve(NODES_MAX).with_seeds(NODES);
        let mut deployment = Self {
            cluster: cluster.with_disks("100ms"),
            limits: Vec::new(),
            senders: Vec::new(),
            old_bytes: 0,
            logs: settings.out.join(scenario),
        };
        let cluster = &mut deployment.cluster;
        for node in &mut cluster.nodes {
            let limit = CpuLimit::new(&node.id, &cluster.directory);
            let defaults = WITH_DEFAULTS.split(' ').map(str::to_owned);
            node.runner = defaults.chain(limit.runner()).collect();
            deployment.limits.push(limit);
        }
        // A node chooses its number of threads by the limit that it has at its start.
        cluster.start_in_order(&(0..NODES).collect::<Vec<_>>());
        let senders = (0..settings.pick(300, 12)).map(|number| Sender {
            user: format!("user-{number}"),
            rooms: (0..ROOMS_OF_A_SENDER)
                .map(|room| format!("room-{number}-{room}"))
                .collect(),
        });
        deployment.senders = senders.collect();
        let old_messages = settings.stored_mib * 1024 * 1024 * NODES / COPIES / OLD_BODY_BYTES;
        deployment.old_bytes = old_messages * OLD_BODY_BYTES;
        deployment.without_limits(|| deployment.fill(old_messages));
        let stored_mib = deployment.sum(Metrics::stored_bytes) / MIB / NODES as f64;
        let method = deployment.limits[0].method();
        report.note(
            "each node",
            format!("stores {stored_mib:.0} MiB, and has a quarter of a core by {method}"),
        );
        deployment
    }

    /// Does preparations at full speed.
    pub fn without_limits(&self, prepare: impl FnOnce()) {
        self.limits.iter().for_each(|limit| limit.set(false));
        self.cluster.wait_settled(PATIENCE);
        prepare();
        self.cluster.wait_settled(PATIENCE);
        self.limits.iter().for_each(|limit| limit.set(true));
    }

    fn fill(&self, messages: usize) {
        let senders = &self.senders;
        self.call_for_each(senders.len(), |node, number| {
            let reader = &senders[(number + 1) % senders.len()];
            let members = [senders[number].user.clone(), reader.user.clone()];
            for room in &senders[number].rooms {
                backend::add_members(node, room, &members);
            }
        });
        let rooms: Vec<_> = senders.iter().flat_map(|sender| &sender.rooms).collect();
        let body = "x".repeat(OLD_BODY_BYTES);
        self.call_for_each(messages.div_ceil(MESSAGES_OF_A_CALL), |node, call| {
            let numbers = (call * MESSAGES_OF_A_CALL..messages).take(MESSAGES_OF_A_CALL);
            let message = |number: usize| {
                backend::message(
                    "shop",
                    rooms[number % rooms.len()],
                    &number.to_string(),
                    &body,
                )
            };
            send_until_accepted(node, &numbers.map(message).collect::<Vec<_>>());
        });
    }

    /// Calls `call` with each number below `count` and one of the first nodes, several at once.
    pub fn call_for_each(&self, count: usize, call: impl Fn(&Node, usize) + Sync) {
        thread::scope(|scope| {
            for caller in 0..CALLERS {
                let (node, call) = (&self.cluster.nodes[caller % NODES], &call);
                let numbers = (caller..count).step_by(CALLERS);
                scope.spawn(move || numbers.for_each(|number| call(node, number)));
            }
        });
    }

    /// Returns the addresses that clients know.
    pub fn urls(&self) -> Vec<String> {
        let nodes = self.cluster.nodes[..NODES].iter();
        nodes.map(|node| format!("ws://{}", node.listen)).collect()
    }

    /// Connects users who each have a conversation of their own with somebody who is offline.
    pub fn connect_quiet(&self, users: Vec<String>) -> Senders {
        let quiet = users.into_iter().map(|user| {
            let room = format!("room-of-{user}");
            let members = [user.clone(), format!("friend-of-{user}")];
            backend::add_members(&self.cluster.nodes[0], &room, &members);
            let rooms = vec![room];
            Sender { user, rooms }
        });
        Senders::connect(&self.urls(), &quiet.collect::<Vec<_>>())
    }

    /// Returns the most messages a second that the nodes accept from senders who wait for their receipts.
    pub fn capacity(&self, senders: &Senders, settings: &Settings, report: &mut Report) -> f64 {
        let tries = WINDOWS.map(|window| {
            let before = self.cpu_times();
            let rate = senders.saturate(window, settings.seconds(1), settings.seconds(4));
            (rate, window, self.cpu_use_since(&before))
        });
        let best = tries.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        let (rate, window, cpu) = best.expect("there are windows");
        assert!(rate > 0.0, "the nodes accept nothing");
        report.note(
            "capacity",
            format!(
                "{rate:.0} messages a second, with {window} outstanding for each sender; {cpu}"
            ),
        );
        settings.pick(rate, rate.min(CAPACITY_IN_TEST))
    }

    pub fn cpu_times(&self) -> CpuTimes {
        CpuTimes {
            at: Instant::now(),
            nodes: self.cluster.running().map(Node::cpu_time).sum(),
            clients: process::cpu_time(std::process::id()),
        }
    }

    /// Describes who has used the processors. If the clients take a whole core, the figures are theirs and not the nodes'.
    pub fn cpu_use_since(&self, before: &CpuTimes) -> String {
        let now = self.cpu_times();
        let percent = |now: Duration, then| {
            100.0
                * now
                    .saturating_sub(then)
                    .div_duration_f64(before.at.elapsed())
        };
        format!(
            "a node uses {:.0} % of a core, and all clients {:.0} %",
            percent(now.nodes, before.nodes) / self.cluster.running().count() as f64,
            percent(now.clients, before.clients),
        )
    }

    /// Returns the sum of a value over the running nodes.
    pub fn sum(&self, value: impl Fn(&Metrics) -> f64) -> f64 {
        let running = self.cluster.running();
        running.map(|node| value(&Metrics::of(node))).sum()
    }

    /// Returns how often a node has logged that another one is down.
    pub fn deaths(&self) -> usize {
        let nodes = &self.cluster.nodes;
        let logs: String = nodes.iter().map(Node::log_text).collect();
        let deaths_of = |node: &Node| logs.matches(&format!("{} is down ", node.id)).count();
        nodes.iter().map(deaths_of).sum()
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for node in &self.cluster.nodes {
            // A node that was never started has no log.
            let _ = fs::copy(
                &node.log,
                format!("{}-{}.log", self.logs.display(), node.id),
            );
        }
    }
}

/// The CPU time that has been used up to a moment.
pub struct CpuTimes {
    at: Instant,
    nodes: Duration,
    clients: Duration,
}

/// Sends messages of the backend, and repeats them while the nodes are too busy.
pub fn send_until_accepted(node: &Node, messages: &[Value]) {
    wait_until(PATIENCE, "the backend's messages are accepted", || {
        backend::try_send(node, messages).is_empty()
    });
}

pub fn is_ready(node: &Node) -> bool {
    http::get(node.admin, "/readyz").is_ok_and(|answer| answer.status == 200)
}

/// Waits as "Rolling restarts" in docs/operations/upgrade.md says: until the node is ready, and sees no member that lacks copies.
pub fn wait_for_copies(node: &Node) {
    let has_copies = || {
        let view = node.view()?;
        let members = view.0["members"].as_array()?;
        Some(members.iter().all(|member| member["under_replicated"] == 0))
    };
    poll(&format!("{} sees all copies", node.id), || {
        is_ready(node) && has_copies() == Some(true)
    });
}

/// Waits for a condition, and asks so seldom that the answers take little of the nodes' CPU time.
#[track_caller]
pub fn poll(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "timed out, expected: {what}");
        thread::sleep(Duration::from_millis(500));
    }
}
