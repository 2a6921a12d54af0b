//! The faults of the simulations, with real processes and the real Raft library: none of them may lose a message, or give a
//! conversation a second history. `partition` has the faults of the network.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use ringpost_testkit::{Cluster, Signal, promised};

use crate::desks::Desks;
use crate::ledger::Sends;
use crate::random::Random;
use crate::{COPIED, DRAINED, cluster_flags, coordinator_of, fleet_of, rounds};

const NODES: usize = 5;
/// Longest time for which nodes stand still. Their leases end within it.
const PAUSE_MAX: Duration = Duration::from_secs(14);
/// About the time from a death to the end of its failover.
const FAILOVER: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The coordinator stands still.
    PauseCoordinator,
    /// So many nodes stand still: with two, some partitions wait; with three, all do.
    Pause(usize),
    /// A node dies, and the coordinator at some moment of the failover.
    KillInFailover,
    /// A node comes back without its disk.
    LoseDisk,
    /// A node comes back with an earlier state of its disk.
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

struct Scene {
    desks: Desks,
    cluster: Cluster,
    random: Random,
}

impl Scene {
    fn directory(&self, index: usize) -> PathBuf {
        self.cluster.directory.join(&self.cluster.nodes[index].id)
    }

    fn pause(&mut self, nodes: &[usize]) {
        for &index in nodes {
            self.cluster.nodes[index].signal(Signal::Stop);
            self.desks.set_paused(index, true);
        }
        thread::sleep(self.random.up_to(PAUSE_MAX));
        for &index in nodes {
            self.desks.set_paused(index, false);
            self.cluster.nodes[index].signal(Signal::Continue);
        }
    }

    fn kill(&mut self, index: usize) {
        self.cluster.nodes[index].signal(Signal::Kill);
        thread::sleep(self.random.up_to(FAILOVER));
    }

    fn cause(&mut self, fault: Fault) {
        let (node, coordinator) = (self.random.below(NODES), coordinator_of(&self.cluster));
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
                fs::remove_dir_all(self.directory(node)).expect("the directory is there");
            }
            Fault::OldDisk => {
                let (directory, old) = (self.directory(node), self.cluster.directory.join("old"));
                self.cluster.nodes[node].signal(Signal::Stop);
                copy_files(&directory, &old);
                self.cluster.nodes[node].signal(Signal::Continue);
                self.desks.wait_changes();
                self.kill(node);
                fs::remove_dir_all(&directory).expect("the directory is there");
                fs::rename(old, directory).expect("the copy is there");
            }
            Fault::Drain => {
                self.cluster.nodes[node].signal(Signal::Terminate);
                self.cluster.nodes[node].wait_exit(promised(DRAINED));
            }
        }
        for node in self
            .cluster
            .nodes
            .iter_mut()
            .filter(|node| !node.is_started())
        {
            node.start();
        }
    }
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir(to).expect("the directory is new");
    for entry in fs::read_dir(from).expect("the directory is there") {
        let entry = entry.expect("the directory can be read");
        fs::copy(entry.path(), to.join(entry.file_name())).expect("the file is copied");
    }
}

#[test]
fn conversations_have_one_history_through_pauses_deaths_and_lost_disks() {
    let random = Random::seeded();
    let cluster = Cluster::reserve(NODES).with(&cluster_flags());
    let cluster = cluster.with_disks("always").started();
    let fleet = fleet_of(&cluster, &random);
    let addresses = cluster.nodes.iter().map(|node| (node.listen, node.admin));
    let mut scene = Scene {
        desks: Desks::start(addresses, &random),
        cluster,
        random,
    };
    for round in 0..rounds(1) {
        for fault in FAULTS {
            scene.cause(fault);
            let settled = scene.cluster.wait_settled(promised(2 * COPIED));
            scene.desks.wait_changes();
            println!("round {round}: {fault:?}, settled after {settled:?}");
        }
    }
    scene.desks.finish();
    fleet.finish(Sends::MayFail);
}
