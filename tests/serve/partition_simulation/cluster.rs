//! The simulated machines, the links between them, and a simple model of gossip over those links.

use std::sync::Arc;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::View;
use ringpost_replication::{Millis, Process};

use crate::consensus::Environment;
use crate::node::{Node, Rumor, machine_of, view_of};
use crate::workload::Workload;

/// How long a member can be unreachable before gossip reports it as down.
const DOWN_MS: Millis = 2000;

/// One direction of the network between two machines.
#[derive(Debug, Default, Clone)]
pub struct Link {
    pub connection: u64,
    pub last_arrival: Millis,
    /// If set, messages in flight on an earlier connection arrive this much later instead of being
    /// lost.
    pub straggle_ms: Option<Millis>,
    /// All traffic is dropped until this time.
    pub blocked_until: Millis,
    /// Replication messages are dropped until this time, while gossip and Raft still work.
    pub muted_until: Millis,
    /// Until this time, the source node considers the destination down even if it is reachable.
    pub suspected_until: Millis,
}

pub struct Cluster<W: Workload> {
    pub now: Millis,
    /// The process running on each machine, if any.
    pub nodes: Vec<Option<Node<W>>>,
    pub links: Vec<Vec<Link>>,
}

impl<W: Workload> Cluster<W> {
    pub fn new(machines: usize) -> Self {
        Self {
            now: 1,
            nodes: (0..machines).map(|_| None).collect(),
            links: vec![vec![Link::default(); machines]; machines],
        }
    }

    pub fn node(&self, machine: usize) -> &Node<W> {
        self.nodes[machine].as_ref().expect("the node is running")
    }

    pub fn node_mut(&mut self, machine: usize) -> &mut Node<W> {
        self.nodes[machine].as_mut().expect("the node is running")
    }

    /// Returns the machines that are running a process.
    pub fn running(&self) -> Vec<usize> {
        let machines = 0..self.nodes.len();
        machines
            .filter(|machine| self.nodes[*machine].is_some())
            .collect()
    }

    /// Returns the machine that a process runs on, or `None` if the process has stopped.
    pub fn find(&self, process: Process) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.as_ref().is_some_and(|node| node.process == process))
    }

    /// Returns whether a machine is running a process that is not paused.
    pub fn is_responsive(&self, machine: usize) -> bool {
        matches!(&self.nodes[machine], Some(node) if node.paused_until <= self.now)
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        self.links[from][to].blocked_until <= self.now
    }

    /// Returns whether a probe from `one` to `other` would succeed, directly or via a third node.
    fn can_probe(&self, one: usize, other: usize) -> bool {
        let is_direct =
            |from, to| self.is_responsive(to) && self.is_open(from, to) && self.is_open(to, from);
        is_direct(one, other)
            || (0..self.nodes.len()).any(|third| is_direct(one, third) && is_direct(third, other))
    }

    /// Updates a node's view of the membership. Returns the machines that it must open new links
    /// to.
    pub fn gossip(&mut self, machine: usize) -> Vec<usize> {
        let now = self.now;
        let mut rumors = Vec::new();
        for other in 0..self.nodes.len() {
            let rumor = if other == machine || self.can_probe(machine, other) {
                self.node_mut(machine).last_seen.insert(other, now);
                let node = self.node(other);
                Some(Rumor {
                    machine: other,
                    process: node.process,
                    phase: node.phase,
                    restarts: node.restarts,
                    is_down: false,
                })
            } else {
                self.node(machine)
                    .rumors
                    .iter()
                    .find(|rumor| rumor.machine == other)
                    .copied()
            };
            rumors.extend(rumor.map(|rumor| Rumor {
                is_down: now > self.node(machine).last_seen[&other] + DOWN_MS
                    || now < self.links[machine][other].suspected_until,
                ..rumor
            }));
        }
        let node = self.node_mut(machine);
        if rumors == node.rumors {
            return Vec::new();
        }
        let is_new = |rumor: &&Rumor| !rumor.is_down && !node.sees(rumor.process);
        let new = rumors.iter().filter(is_new).map(|rumor| rumor.machine);
        let new = new.collect();
        (node.view, node.rumors) = (Arc::new(view_of(machine, &rumors)), rumors);
        new
    }
}

impl<W: Workload> Environment for Cluster<W> {
    fn is_awake(&self, node: &NodeId) -> bool {
        self.is_responsive(machine_of(node))
    }

    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        self.is_open(machine_of(from), machine_of(to))
    }

    fn view(&self, node: &NodeId) -> Arc<View> {
        Arc::clone(&self.node(machine_of(node)).view)
    }
}
