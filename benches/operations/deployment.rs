//! Sets up a scenario's cluster: CPU-limited nodes, preloaded with conversations.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Node, backend, process, wait_until};
use serde_json::Value;

use crate::cpu_limit::CpuLimit;
use crate::report::Report;
use crate::senders::{Sender, Senders};
use crate::summary::Summary;
use crate::{MIB, Settings, WAIT_MAX};

/// The initial and the maximum cluster size.
pub const NODES: usize = 3;
pub const NODES_MAX: usize = 6;
/// The default value of `--replicas`.
pub const REPLICAS: usize = 2;
/// Each sender writes to this many conversations, and reads as many from another sender.
const ROOMS_PER_SENDER: usize = 4;
/// Preloaded messages are large, so that the cluster fills quickly.
const PRELOAD_BODY_BYTES: usize = 4000;
/// Number of concurrent backend requests while preloading, and messages per request.
const CONCURRENCY: usize = 6;
const BATCH_SIZE: usize = 100;
/// Number of open-loop trials, which find the capacity to within 4% of the closed-loop peak.
const BISECTIONS: usize = 5;
/// The duration of a trial, and the pause that lets the nodes recover from it.
const TRIAL: Duration = Duration::from_secs(8);
const COOL_DOWN: Duration = Duration::from_secs(1);
/// The numbers of in-flight sends per sender at which the closed-loop peak is measured.
const WINDOWS: [usize; 3] = [2, 4, 8];
/// Caps the capacity with `--test`, where the few senders would otherwise exceed `--message-rate`.
const CAPACITY_IN_TEST: f64 = 200.0;

/// The metric for the bytes that a node has backfilled from its peers since it started.
pub const FETCHED_BYTES: &str = "ringpost_fetched_bytes_total";
/// The metric for the memory used by a node's stored data.
pub const STORED_BYTES: &str = "ringpost_inbox_bytes";

pub struct Deployment {
    pub cluster: Cluster,
    /// Declared after `cluster` so that it drops later: only an empty cgroup can be removed.
    limits: Vec<CpuLimit>,
    /// The users who generate the load.
    pub senders: Vec<Sender>,
    /// Total size of the preloaded message bodies, not counting replication.
    pub preloaded_bytes: usize,
    /// Path prefix under which the nodes' logs are saved on drop.
    logs: PathBuf,
}

impl Deployment {
    /// Starts [`NODES`] nodes and preloads them.
    pub fn start(scenario: &str, settings: &Settings, report: &mut Report) -> Self {
        let cluster = Cluster::reserve(NODES_MAX).with_seeds(NODES);
        let mut deployment = Self {
            cluster: cluster.with_production_defaults().with_disks("auto"),
            limits: Vec::new(),
            senders: Vec::new(),
            preloaded_bytes: 0,
            logs: settings.out.join(scenario),
        };
        let cluster = &mut deployment.cluster;
        for node in &mut cluster.nodes {
            let limit = CpuLimit::new(&node.id, &cluster.directory);
            node.runner = limit.runner().to_vec();
            deployment.limits.push(limit);
        }
        // Start with the limits active, because a node sizes its thread pool at startup.
        cluster.start_in_order(&(0..NODES).collect::<Vec<_>>());
        let senders = (0..settings.pick(300, 12)).map(|number| Sender {
            user: format!("user-{number}"),
            rooms: (0..ROOMS_PER_SENDER)
                .map(|room| format!("room-{number}-{room}"))
                .collect(),
        });
        deployment.senders = senders.collect();
        let preloaded = settings.stored_mib * 1024 * 1024 * NODES / REPLICAS / PRELOAD_BODY_BYTES;
        deployment.preloaded_bytes = preloaded * PRELOAD_BODY_BYTES;
        deployment.without_limits(|| deployment.fill(preloaded));
        let stored_mib = deployment.sum(STORED_BYTES) / MIB / NODES as f64;
        let method = deployment.limits[0].method();
        report.note(
            "each node",
            format!("stores {stored_mib:.0} MiB, limited to a quarter of a core by {method}"),
        );
        deployment
    }

    /// Runs a setup step with the CPU limits lifted.
    pub fn without_limits(&self, prepare: impl FnOnce()) {
        self.limits.iter().for_each(|limit| limit.set(false));
        self.cluster.wait_settled(WAIT_MAX);
        prepare();
        self.cluster.wait_settled(WAIT_MAX);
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
        let body = "x".repeat(PRELOAD_BODY_BYTES);
        self.call_for_each(messages.div_ceil(BATCH_SIZE), |node, call| {
            let numbers = (call * BATCH_SIZE..messages).take(BATCH_SIZE);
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

    /// Calls `call` concurrently for each number in `0..count`, spread over the initial nodes.
    pub fn call_for_each(&self, count: usize, call: impl Fn(&Node, usize) + Sync) {
        thread::scope(|scope| {
            for worker in 0..CONCURRENCY {
                let node = &self.cluster.nodes[worker % NODES];
                let call = &call;
                let numbers = (worker..count).step_by(CONCURRENCY);
                scope.spawn(move || numbers.for_each(|number| call(node, number)));
            }
        });
    }

    /// Returns the URLs that clients are configured with.
    pub fn urls(&self) -> Vec<String> {
        self.cluster.client_urls()[..NODES].to_vec()
    }

    /// Connects users who each have a private conversation with an offline user.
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

    /// Returns the highest open-loop rate that the cluster sustains, in messages per second. A rate
    /// is sustained if every send is accepted, and 99% of them within a second.
    pub fn capacity(&self, senders: &mut Senders, settings: &Settings, report: &mut Report) -> f64 {
        if settings.capacity > 0.0 {
            let rate = settings.capacity;
            report.note("capacity", format!("{rate:.0} messages/s, as configured"));
            return rate;
        }
        let peak = self.closed_loop_peak(senders, settings, report);
        if settings.is_test {
            return peak.min(CAPACITY_IN_TEST);
        }
        // An open loop batches less than a closed one, so it cannot exceed the peak by much.
        let (mut sustained, mut too_high) = (0.0, 1.25 * peak);
        let mut details = String::new();
        for _ in 0..BISECTIONS {
            let rate = f64::midpoint(sustained, too_high);
            let (start, before) = (Instant::now(), self.cpu_times());
            senders.offer(rate);
            thread::sleep(TRIAL);
            let cpu = self.cpu_use_since(&before);
            let end = senders.finish();
            let sends = Summary::of(&senders.ledger, &(start..end));
            if sends.are_all_accepted() && sends.is_fast() {
                sustained = rate;
                details = format!("{}; {cpu}", sends.latencies());
            } else {
                too_high = rate;
            }
            thread::sleep(COOL_DOWN);
        }
        assert!(sustained > 0.0, "the nodes sustain no load");
        report.note("capacity", format!("{sustained:.0} messages/s; {details}"));
        sustained
    }

    /// Measures the peak throughput, in messages per second, with senders that wait for their
    /// receipts.
    fn closed_loop_peak(&self, senders: &Senders, settings: &Settings, report: &mut Report) -> f64 {
        let trials = WINDOWS.map(|window| {
            let before = self.cpu_times();
            let rate = senders.saturate(window, settings.seconds(1), settings.seconds(4));
            (rate, window, self.cpu_use_since(&before))
        });
        let best = trials.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        let (rate, window, cpu) = best.expect("there are windows");
        assert!(rate > 0.0, "the nodes accept nothing");
        report.note(
            "closed-loop peak",
            format!("{rate:.0} messages/s with {window} in flight per sender; {cpu}"),
        );
        rate
    }

    pub fn cpu_times(&self) -> CpuTimes {
        CpuTimes {
            at: Instant::now(),
            nodes: self.cluster.running().map(Node::cpu_time).sum(),
            clients: process::cpu_time(std::process::id()),
        }
    }

    /// Summarizes CPU usage since `before`. If the clients saturate a core, the results measure
    /// them rather than the nodes.
    pub fn cpu_use_since(&self, before: &CpuTimes) -> String {
        let now = self.cpu_times();
        let elapsed = before.at.elapsed();
        let percent =
            |now: Duration, then| 100.0 * now.saturating_sub(then).div_duration_f64(elapsed);
        format!(
            "each node uses {:.0}% of a core, and the clients {:.0}%",
            percent(now.nodes, before.nodes) / self.cluster.running().count() as f64,
            percent(now.clients, before.clients),
        )
    }

    /// Sums a metric over the running nodes.
    pub fn sum(&self, metric: &str) -> f64 {
        self.cluster
            .running()
            .map(|node| node.metrics().sum(metric))
            .sum()
    }

    /// Counts how often any node has logged that another is down.
    pub fn down_reports(&self) -> usize {
        let nodes = &self.cluster.nodes;
        let logs: String = nodes.iter().map(Node::log_text).collect();
        let reports_about = |node: &Node| logs.matches(&format!("{} is down ", node.id)).count();
        nodes.iter().map(reports_about).sum()
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for node in &self.cluster.nodes {
            // A node that never started has no log.
            let _ = fs::copy(
                &node.log,
                format!("{}-{}.log", self.logs.display(), node.id),
            );
        }
    }
}

/// Cumulative CPU times at one instant.
pub struct CpuTimes {
    at: Instant,
    nodes: Duration,
    clients: Duration,
}

/// Sends messages through the HTTP API, retrying while the nodes are overloaded.
pub fn send_until_accepted(node: &Node, messages: &[Value]) {
    wait_until(WAIT_MAX, "the backend's messages are accepted", || {
        backend::try_send(node, messages).is_empty()
    });
}

/// Waits until the node is ready and sees no under-replicated member, as the rolling restart
/// procedure in `docs/operations/maintenance.md` prescribes.
pub fn wait_replicated(node: &Node) {
    poll(&format!("{} sees full replication", node.id), || {
        node.is_ready() && node.view().is_some_and(|view| view.is_replicated())
    });
}

/// Waits for a condition, polling rarely enough not to consume much of the nodes' CPU quota.
#[track_caller]
pub fn poll(what: &str, mut condition: impl FnMut() -> bool) {
    retry(Duration::from_millis(500), WAIT_MAX, || {
        condition()
            .then_some(())
            .ok_or_else(|| format!("expected: {what}"))
    });
}
