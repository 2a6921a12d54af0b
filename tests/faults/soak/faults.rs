//! Causes a fault, and measures what it costs.

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::view::agree;
use ringpost_testkit::{Cluster, Node, Signal, http, promised};

use crate::NODES;
use crate::network::Network;
use crate::samples::mib;

/// The node that is never restarted, so that a slow leak shows. It is only cut off.
pub const STEADY: usize = 0;
/// Deadline for each step of a fault. It only ends a run that hangs: times depend on the machine, and are not judged.
const STEP_TIME: Duration = Duration::from_secs(240);
/// Time between two checks whether the cluster has settled. Each check takes the locks of all shards.
const POLL: Duration = Duration::from_millis(250);
/// Time in which the usual traffic between the nodes is measured before a fault.
const BASELINE_TIME: Duration = Duration::from_secs(2);

/// What happens to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `kill -9`, and a start from its data directory when the others have copied all that it had.
    Kill,
    /// A drain, and a start from its data directory at once, as in a rolling update.
    Restart,
    /// The node is cut off from both others until they have copied all that it had. Its clients still reach it.
    Split,
}

impl Kind {
    /// All kinds, in the order in which they happen.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Restart, Self::Split];

    /// Returns the name for the table and the plot.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Restart => "restart",
            Self::Split => "split",
        }
    }
}

/// Returns the kind and the victim of the fault with this number. Each kind hits its nodes in turn.
pub fn plan(number: usize) -> (Kind, usize) {
    let (round, kind) = (
        number / Kind::ALL.len(),
        Kind::ALL[number % Kind::ALL.len()],
    );
    let victim = match kind {
        Kind::Kill => STEADY + 1 + round % (NODES - 1),
        Kind::Restart => STEADY + 1 + (round + 1) % (NODES - 1),
        Kind::Split => STEADY + round,
    };
    (kind, victim % NODES)
}

/// A fault that is over.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    pub kind: Kind,
    pub victim: usize,
    /// Its start, since the start of the load.
    pub at: Duration,
    /// Time until the node has drained, or until the two others have all copies.
    pub away: Duration,
    /// Time from then, when the node comes back, until all three have their partitions and copies.
    pub recovery: Duration,
    /// MiB between the nodes in both times, beyond the usual traffic.
    pub mib: f64,
    /// MiB of the usual traffic in one second.
    pub usual_mib: f64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "| {:.1} | {} of n{} | {:.1} | {:.1} | {:.1} |",
            self.at.as_secs_f64() / 60.0,
            self.kind.name(),
            self.victim + 1,
            self.away.as_secs_f64(),
            self.recovery.as_secs_f64(),
            self.mib,
        )
    }
}

/// Measures the MiB that pass between the nodes in a second.
pub fn usual_traffic(network: &Network) -> f64 {
    let (began, bytes) = (Instant::now(), network.bytes());
    thread::sleep(BASELINE_TIME);
    mib(network.bytes() - bytes) / began.elapsed().as_secs_f64()
}

/// Takes a node away, and brings it back. Returns when the cluster has settled.
pub fn cause(
    cluster: &mut Cluster,
    network: &Network,
    (kind, victim): (Kind, usize),
    usual_mib: f64,
    load_began: Instant,
) -> Fault {
    let (began, bytes) = (Instant::now(), network.bytes());
    let node = &mut cluster.nodes[victim];
    match kind {
        Kind::Kill => node.signal(Signal::Kill),
        Kind::Restart => {
            node.signal(Signal::Terminate);
            let status = node.wait_exit(promised(STEP_TIME));
            assert!(status.success(), "the drain has ended with {status}");
        }
        Kind::Split => network.cut_off(victim, node.pid()),
    }
    if kind != Kind::Restart {
        let others = cluster.nodes.iter().enumerate();
        let others = others.filter_map(|(index, node)| (index != victim).then_some(node));
        wait_settled(&others.collect::<Vec<_>>());
    }
    let away = began.elapsed();
    match kind {
        Kind::Kill | Kind::Restart => {
            let node = &mut cluster.nodes[victim];
            // The last start has put the advertised address here.
            node.peer = network.peers[victim];
            node.start_within(promised(STEP_TIME));
        }
        Kind::Split => network.heal(),
    }
    wait_settled(&cluster.nodes.iter().collect::<Vec<_>>());
    let took = began.elapsed();
    Fault {
        kind,
        victim,
        at: began - load_began,
        away,
        recovery: took.saturating_sub(away),
        mib: (mib(network.bytes() - bytes) - usual_mib * took.as_secs_f64()).max(0.0),
        usual_mib,
    }
}

/// Waits until these nodes see each other and nobody else, are ready, and miss no copies.
fn wait_settled(nodes: &[&Node]) {
    let ids: Vec<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
    let deadline = Instant::now() + promised(STEP_TIME);
    loop {
        let views: Vec<_> = nodes.iter().map(|node| node.view()).collect();
        let members = views
            .iter()
            .flatten()
            .filter_map(|view| view.0["members"].as_array());
        let mut members = members.flatten();
        let is_ready = |node: &&Node| {
            http::get(node.admin, "/readyz").is_ok_and(|response| response.status == 200)
        };
        if agree(&views, &ids)
            && members.all(|member| member["under_replicated"] == 0 && member["state"] != "suspect")
            && nodes.iter().all(is_ready)
        {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{ids:?} have not settled: {views:?}"
        );
        thread::sleep(POLL);
    }
}
