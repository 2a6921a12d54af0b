//! A rolling upgrade and rollback of three durable nodes under client load. No accepted message may
//! be lost, duplicated or reordered, and conversations must keep their history, members and read
//! positions.
//!
//! The old release is the kit's usual binary, and `RINGPOST_BIN_NEXT` names the next one. That is
//! normally the mock release from `build-next`, whose additions must leave traces ([`markers`]).
//! Set `RINGPOST_TEST_MARKERS=0` to test two real releases.

mod markers;

use std::time::Duration;

use ringpost_testkit::workload::{Conversations, Fleet, Sends};
use ringpost_testkit::{
    Cluster, Node, Rng, Signal, TIMEOUT, env_or, node, scaled, skipped, wait_until,
};

const NODES: usize = 3;
/// Maximum time until every partition is fully replicated again.
const REPLICATION_TIME: Duration = Duration::from_secs(40);
/// Maximum time from SIGTERM until a node exits.
const DRAIN_TIME: Duration = Duration::from_secs(10);
/// Keeps inboxes from filling up, and shortens the wait for clients that ignore a drain's redirect.
const FLAGS: [&str; 4] = ["--max-inbox-messages", "100000", "--drain-timeout", "4s"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Release {
    Old,
    Next,
}

#[derive(Debug, Clone, Copy)]
enum Stop {
    Drain,
    Kill,
}

/// Which node to stop, how to stop it, and which release to start on its data directory.
const STEPS: [(usize, Stop, Release); 2 * NODES] = [
    (0, Stop::Drain, Release::Next),
    (1, Stop::Drain, Release::Next),
    (2, Stop::Drain, Release::Next),
    (0, Stop::Drain, Release::Old),
    // A bad release may well crash. The old one must then recover from its journal, and the
    // failover involves one node of each release.
    (1, Stop::Kill, Release::Old),
    (2, Stop::Drain, Release::Old),
];

/// The cluster, and the release that each of its nodes runs.
struct Deployment {
    cluster: Cluster,
    releases: [Release; NODES],
    next_binary: String,
    /// The length of each node's log when its current process started, in bytes.
    log_starts: [usize; NODES],
}

impl Deployment {
    fn start(next_binary: String) -> Self {
        let cluster = Cluster::reserve(NODES).with(&FLAGS).with_disks("always");
        let mut cluster = cluster.with(&["--min-members", &NODES.to_string()]);
        // As in production, wait for a restarting node instead of replacing its replicas.
        for node in &mut cluster.nodes {
            node.env
                .retain(|(name, _)| *name != "RINGPOST_REPAIR_AFTER");
        }
        Self {
            cluster: cluster.started(),
            releases: [Release::Old; NODES],
            next_binary,
            log_starts: [0; NODES],
        }
    }

    fn stop(&mut self, index: usize, stop: Stop) {
        match stop {
            Stop::Drain => {
                self.cluster.drain(&[index], scaled(DRAIN_TIME));
            }
            Stop::Kill => {
                self.cluster.nodes[index].signal(Signal::Kill);
                let id = &self.cluster.nodes[index].id;
                self.cluster.wait_down(id, scaled(TIMEOUT));
            }
        }
    }

    /// Starts a stopped node and waits for the cluster to settle. Returns the time that took.
    ///
    /// The node must recover its entire data directory. The workloads cannot check that, because a
    /// node that discarded its files would fetch everything from the other replicas.
    fn restart(&mut self, index: usize, release: Release) -> Duration {
        let restarts_before = self.intact_restarts(index);
        let node = &mut self.cluster.nodes[index];
        node.binary = match release {
            Release::Old => node::binary(),
            Release::Next => self.next_binary.clone(),
        };
        self.releases[index] = release;
        self.log_starts[index] = node.log_text().len();
        node.start_within(scaled(TIMEOUT));
        let settled = self.cluster.wait_settled(scaled(REPLICATION_TIME));
        wait_until(TIMEOUT, "the node has kept its replicas", || {
            self.intact_restarts(index) > restarts_before
        });
        for node in &self.cluster.nodes {
            assert_eq!(node.metric("ringpost_disk_errors_total"), 0, "{}", node.id);
        }
        settled
    }

    /// Counts the log lines in which a coordinator reports that a node restarted without data loss.
    fn intact_restarts(&self, index: usize) -> usize {
        let id = &self.cluster.nodes[index].id;
        let line = format!("{id} has restarted with all of its replicas");
        let logs = self.cluster.nodes.iter().map(Node::log_text);
        logs.map(|log| log.matches(&line).count()).sum()
    }

    /// Returns the log of a node's current process.
    fn log(&self, index: usize) -> String {
        let mut log = self.cluster.nodes[index].log_text();
        log.split_off(self.log_starts[index])
    }

    /// Compacts all data directories through each node in turn, so that the next restart reads
    /// checkpoints as well as journals.
    fn compact(&self) {
        for node in &self.cluster.nodes {
            let compacted = node.call_admin("POST", "/v1/compact", "");
            assert_eq!(compacted["nodes"].as_array().map(Vec::len), Some(NODES));
        }
    }
}

#[test]
fn a_rolling_upgrade_and_rollback_under_load_lose_nothing() {
    let Ok(next_binary) = std::env::var("RINGPOST_BIN_NEXT") else {
        return skipped("RINGPOST_BIN_NEXT is not set; run `just upgrade`");
    };
    let has_markers = env_or("RINGPOST_TEST_MARKERS", 1) != 0;
    let rng = Rng::from_env();
    let mut deployment = Deployment::start(next_binary);
    let nodes = &deployment.cluster.nodes;
    let fleet = Fleet::start(nodes.iter().map(|node| node.listen).collect(), &rng);
    let addresses = nodes.iter().map(|node| (node.listen, node.admin));
    let conversations = Conversations::start(addresses, &rng);
    let wait_progress = || {
        conversations.wait_changes();
        fleet.wait_accepted(300)
    };
    for (index, stop, release) in STEPS {
        deployment.stop(index, stop);
        // The two remaining nodes must keep serving, even if their releases differ.
        wait_progress();
        let settled = deployment.restart(index, release);
        // Each release writes new messages to both its checkpoints and its journal.
        wait_progress();
        deployment.compact();
        let accepted = wait_progress();
        if has_markers {
            markers::check(&deployment);
        }
        println!(
            "n{}: {stop:?}, settled as {:?} in {settled:?}, {accepted} messages accepted",
            index + 1,
            deployment.releases
        );
    }
    conversations.finish();
    fleet.finish(Sends::AllAccepted);
}
