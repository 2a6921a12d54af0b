//! Replays the simulations' faults with real processes and the real Raft library. No fault may lose
//! a message or fork a conversation's history. Network faults are in [`crate::partition`].

use std::time::Duration;
use std::{fs, thread};

use ringpost_testkit::workload::{Conversations, Sends};
use ringpost_testkit::{Cluster, Rng, Signal, scaled};

use crate::{DRAIN_TIME, FLAGS, REPLICATION_TIME, fleet_of, rounds};

const NODES: usize = 5;
/// Maximum duration of a pause, long enough for the paused nodes' leases to expire.
const PAUSE_MAX: Duration = Duration::from_secs(14);
/// Approximate time from a crash to the end of its failover.
const FAILOVER: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Pauses the coordinator.
    PauseCoordinator,
    /// Pauses this many nodes. Two make some partitions unavailable, and three make all of them.
    Pause(usize),
    /// Kills a node, and then the coordinator at some point during the failover.
    KillInFailover,
    /// Restarts a node with an empty data directory.
    LoseDisk,
    /// Restarts a node from an outdated snapshot of its data directory.
    OldDisk,
    Drain,
}

const FAULTS: [Fault; 7] = [
    Fault::PauseCoordinator,
    Fault::Pause(2),
    Fault::KillInFailover,
    Fault::LoseDisk,
    Fault::Pause(3),
    Fault::OldDisk,
    Fault::Drain,
];

struct Scenario {
    conversations: Conversations,
    cluster: Cluster,
    rng: Rng,
}

impl Scenario {
    fn pause(&mut self, nodes: &[usize]) {
        for &index in nodes {
            self.cluster.nodes[index].signal(Signal::Stop);
            self.conversations.set_paused(index, true);
        }
        thread::sleep(self.rng.up_to(PAUSE_MAX));
        for &index in nodes {
            self.conversations.set_paused(index, false);
            self.cluster.nodes[index].signal(Signal::Continue);
        }
    }

    fn kill(&mut self, index: usize) {
        self.cluster.nodes[index].signal(Signal::Kill);
        thread::sleep(self.rng.up_to(FAILOVER));
    }

    fn inject(&mut self, fault: Fault) {
        let node = self.rng.range(0..NODES);
        let coordinator = self.cluster.coordinator().expect("there is a coordinator");
        match fault {
            Fault::PauseCoordinator => self.pause(&[coordinator]),
            Fault::Pause(count) => {
                let nodes: Vec<_> = (node..node + count).map(|index| index % NODES).collect();
                self.pause(&nodes);
            }
            Fault::KillInFailover => {
                self.kill((coordinator + 1 + node % (NODES - 1)) % NODES);
                self.kill(coordinator);
            }
            Fault::LoseDisk => {
                self.kill(node);
                fs::remove_dir_all(self.cluster.data_dir(node)).expect("the directory exists");
            }
            Fault::OldDisk => {
                let directory = self.cluster.data_dir(node);
                let old = self.cluster.directory.join("old");
                self.cluster.snapshot(node, &directory, &old);
                self.conversations.wait_changes();
                self.kill(node);
                fs::remove_dir_all(&directory).expect("the directory exists");
                fs::rename(old, directory).expect("the snapshot exists");
            }
            Fault::Drain => {
                self.cluster.stop(&[node], scaled(DRAIN_TIME));
            }
        }
        for node in &mut self.cluster.nodes {
            if !node.is_started() {
                node.start();
            }
        }
    }
}

#[test]
fn conversations_keep_one_history_through_pauses_crashes_and_lost_disks() {
    let rng = Rng::from_env();
    let cluster = Cluster::reserve(NODES).with(&FLAGS);
    let cluster = cluster.with_disks("always").started();
    let fleet = fleet_of(&cluster, &rng);
    let addresses = cluster.nodes.iter().map(|node| (node.listen, node.admin));
    let mut scenario = Scenario {
        conversations: Conversations::start(addresses, &rng),
        cluster,
        rng,
    };
    for round in 0..rounds(1) {
        for fault in FAULTS {
            scenario.inject(fault);
            let settled = scenario.cluster.wait_settled(scaled(2 * REPLICATION_TIME));
            scenario.conversations.wait_changes();
            println!("round {round}: {fault:?}, settled after {settled:?}");
        }
    }
    scenario.conversations.finish();
    fleet.finish(Sends::MayFail);
}
