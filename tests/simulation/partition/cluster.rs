//! The machines, the links between them, and what gossip finds out over these links.

use std::sync::Arc;

use ringpost::id::NodeId;
use ringpost_chat::{Millis, Process};
use ringpost_cluster::ring::view::View;
use ringpost_testkit::agreed::Surroundings;

use super::node::{Node, Rumour, machine_of, view_of};

/// After this time without news, gossip reports a member as down.
const DOWN_MS: Millis = 2000;

/// The way from one machine to another.
#[derive(Debug, Default, Clone)]
pub struct Link {
    pub connection: u64,
    pub last_arrival: Millis,
    /// If set, what was on its way over an earlier connection is not lost, but so much later.
    pub straggle_ms: Option<Millis>,
    /// Nothing passes before this time.
    pub blocked_until: Millis,
    /// Gossip and the map pass before this time, but no message of a partition.
    pub muted_until: Millis,
    /// Before this time the first node takes the second one for dead, whatever it hears.
    pub doubted_until: Millis,
}

pub struct Cluster {
    pub now: Millis,
    /// The process of each machine.
    pub nodes: Vec<Option<Node>>,
    pub links: Vec<Vec<Link>>,
}

impl Cluster {
    pub fn new(machines: usize) -> Self {
        Self {
            now: 1,
            nodes: (0..machines).map(|_| None).collect(),
            links: vec![vec![Link::default(); machines]; machines],
        }
    }

    pub fn node(&self, machine: usize) -> &Node {
        self.nodes[machine].as_ref().expect("it runs")
    }

    pub fn node_mut(&mut self, machine: usize) -> &mut Node {
        self.nodes[machine].as_mut().expect("it runs")
    }

    /// Returns the machines that have a process.
    pub fn running(&self) -> Vec<usize> {
        let machines = 0..self.nodes.len();
        machines
            .filter(|machine| self.nodes[*machine].is_some())
            .collect()
    }

    /// Returns the machine of a process, if that still runs.
    pub fn find(&self, process: Process) -> Option<usize> {
        let mut nodes = self.nodes.iter();
        nodes.position(|node| node.as_ref().is_some_and(|node| node.process == process))
    }

    /// Returns true if a machine has a process that does not stand still.
    pub fn works(&self, machine: usize) -> bool {
        matches!(&self.nodes[machine], Some(node) if node.paused_until <= self.now)
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        self.links[from][to].blocked_until <= self.now
    }

    /// Returns true if a probe of one node gets an answer from another one, perhaps with the help of a third.
    fn hears(&self, one: usize, other: usize) -> bool {
        let is_direct =
            |from, to| self.works(to) && self.is_open(from, to) && self.is_open(to, from);
        is_direct(one, other)
            || (0..self.nodes.len()).any(|third| is_direct(one, third) && is_direct(third, other))
    }

    /// Brings the view of a node up to date. Returns the machines to which it opens new links.
    pub fn gossip(&mut self, machine: usize) -> Vec<usize> {
        let (now, mut rumours) = (self.now, Vec::new());
        for other in 0..self.nodes.len() {
            let rumour = if other == machine || self.hears(machine, other) {
                self.node_mut(machine).heard.insert(other, now);
                let node = self.node(other);
                Some(Rumour {
                    machine: other,
                    process: node.process,
                    phase: node.phase,
                    restarts: node.restarts,
                    is_down: false,
                })
            } else {
                let mut known = self.node(machine).rumours.iter();
                known.find(|rumour| rumour.machine == other).copied()
            };
            rumours.extend(rumour.map(|rumour| Rumour {
                is_down: now > self.node(machine).heard[&other] + DOWN_MS
                    || now < self.links[machine][other].doubted_until,
                ..rumour
            }));
        }
        let node = self.node_mut(machine);
        if rumours == node.rumours {
            return Vec::new();
        }
        let is_new = |rumour: &&Rumour| !rumour.is_down && !node.sees(rumour.process);
        let new = rumours.iter().filter(is_new).map(|rumour| rumour.machine);
        let new = new.collect();
        (node.view, node.rumours) = (Arc::new(view_of(machine, &rumours)), rumours);
        new
    }
}

impl Surroundings for Cluster {
    fn is_awake(&self, node: &NodeId) -> bool {
        self.works(machine_of(node))
    }

    fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        self.is_open(machine_of(from), machine_of(to))
    }

    fn view(&self, node: &NodeId) -> Arc<View> {
        Arc::clone(&self.node(machine_of(node)).view)
    }
}
