//! Injects one fault, and measures its duration and repair traffic.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::namespaces::directions_where;
use ringpost_testkit::network::{self, Network};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Signal, View, scaled};

use crate::NODES;
use crate::samples::mib;

/// The node that is never restarted, so that slow leaks become visible. It is only ever
/// partitioned.
pub const STEADY: usize = 0;
/// Deadline for each step of a fault. It only catches hangs: timings depend on the machine and are
/// not evaluated.
const STEP_TIME: Duration = Duration::from_secs(240);
/// Interval between checks for whether the cluster has settled. Each check locks every shard.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to measure baseline inter-node traffic before a fault.
const BASELINE_TIME: Duration = Duration::from_secs(2);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `kill -9`, followed by a restart from the data directory once the others have re-replicated.
    Kill,
    /// A drain followed by an immediate restart, as in a rolling update.
    Restart,
    /// A partition from both peers until they have re-replicated. Clients can still reach the node.
    Partition,
}

impl Kind {
    /// All kinds, in the order in which they are injected.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Restart, Self::Partition];

    /// Returns the label used in the report and the plot.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Restart => "restart",
            Self::Partition => "partition",
        }
    }
}

/// Returns the kind and the victim of the `number`-th fault. Each kind rotates through its eligible
/// nodes.
pub fn plan(number: usize) -> (Kind, usize) {
    let round = number / Kind::ALL.len();
    let kind = Kind::ALL[number % Kind::ALL.len()];
    let victim = match kind {
        Kind::Kill => STEADY + 1 + round % (NODES - 1),
        Kind::Restart => STEADY + 1 + (round + 1) % (NODES - 1),
        Kind::Partition => STEADY + round,
    };
    (kind, victim % NODES)
}

/// The measurements of a completed fault.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    pub kind: Kind,
    pub victim: usize,
    /// Start time, relative to the start of the load.
    pub at: Duration,
    /// Time until the node has drained, or until the other two hold all replicas.
    pub downtime: Duration,
    /// Time from the node's return until all three nodes have settled.
    pub recovery: Duration,
    /// Inter-node traffic during both phases, in MiB above the baseline.
    pub mib: f64,
    /// Baseline inter-node traffic, in MiB per second.
    pub baseline_mib: f64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "| {:.1} | {} of n{} | {:.1} | {:.1} | {:.1} |",
            self.at.as_secs_f64() / 60.0,
            self.kind.name(),
            self.victim + 1,
            self.downtime.as_secs_f64(),
            self.recovery.as_secs_f64(),
            self.mib,
        )
    }
}

/// Measures the current inter-node traffic, in MiB per second.
pub fn baseline_traffic(network: &Network) -> f64 {
    let started_at = Instant::now();
    let bytes = network.bytes();
    thread::sleep(BASELINE_TIME);
    mib(network.bytes() - bytes) / started_at.elapsed().as_secs_f64()
}

/// Takes a node out and brings it back. Returns once the cluster has settled.
pub fn inject(
    cluster: &mut Cluster,
    network: &Network,
    kind: Kind,
    victim: usize,
    baseline_mib: f64,
    load_started_at: Instant,
) -> Fault {
    let started_at = Instant::now();
    let bytes = network.bytes();
    let others: Vec<_> = (0..NODES).filter(|&index| index != victim).collect();
    match kind {
        Kind::Kill => {
            cluster.signal(&[victim], Signal::Kill);
            wait_settled(cluster, &others);
        }
        Kind::Restart => {
            cluster.drain(&[victim], scaled(STEP_TIME));
        }
        Kind::Partition => {
            let directions = directions_where(NODES, |from, to| from == victim || to == victim);
            network.cut(network::Fault::Stall, &directions);
            wait_settled(cluster, &others);
        }
    }
    let downtime = started_at.elapsed();
    match kind {
        Kind::Kill | Kind::Restart => network.start_within(cluster, &[victim], scaled(STEP_TIME)),
        Kind::Partition => network.heal(),
    }
    wait_settled(cluster, &cluster.all());
    let elapsed = started_at.elapsed();
    Fault {
        kind,
        victim,
        at: started_at - load_started_at,
        downtime,
        recovery: elapsed.saturating_sub(downtime),
        mib: (mib(network.bytes() - bytes) - baseline_mib * elapsed.as_secs_f64()).max(0.0),
        baseline_mib,
    }
}

/// Waits until these nodes are ready and fully replicated, and consider every other node down.
fn wait_settled(cluster: &Cluster, nodes: &[usize]) {
    let is_complete = |view: &View| {
        view.is_replicated() && view.members().all(|member| member["state"] != "suspect")
    };
    retry(POLL_INTERVAL, scaled(STEP_TIME), || {
        cluster.check_settled(nodes, is_complete)
    });
}
