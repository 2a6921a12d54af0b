//! A model of gossip membership. Every change reaches every node after a random delay, and a live
//! node refutes a report of its death as soon as it receives one.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use rand::RngExt as _;
use ringpost::id::{Generation, NodeId, StreamKey, ZoneName};
use ringpost_cluster::ring::view::{Member, MemberState, Unstable, View};
use ringpost_cluster::ring::{PartitionId, Partitions, Seed};
use ringpost_map::advertised::{DiskState, Storage};

use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

const SEED: Seed = Seed(7);

/// The spacing between the generations of consecutive starts on a machine. It exceeds the length of
/// any run in milliseconds.
const GENERATION_STRIDE: u64 = 1_000_000;

/// The gossiped state of one machine's node. Newer records compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "mirrors the real gossip record"
)]
pub struct Record {
    pub generation: u64,
    pub revision: u32,
    pub down: bool,
    pub draining: bool,
    pub leaving: bool,
    pub restarts: bool,
    pub unstable: bool,
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let down = if self.down { " down" } else { "" };
        let draining = if self.draining { " draining" } else { "" };
        write!(f, "{}+{}{down}{draining}", self.generation, self.revision)
    }
}

impl Record {
    /// Creates the record for a node that is starting.
    pub fn new(pid: Pid, now: u64) -> Self {
        Self {
            generation: GENERATION_STRIDE * u64::from(pid.start) + now / MS,
            revision: 0,
            down: false,
            draining: false,
            leaving: false,
            restarts: false,
            unstable: false,
        }
    }

    /// Returns whether the record describes this particular start of the machine.
    pub fn describes(self, pid: Pid) -> bool {
        self.generation / GENERATION_STRIDE == u64::from(pid.start)
    }
}

/// One node's gossip records, by machine.
pub type Known = BTreeMap<usize, Record>;

/// Caches views by ring membership, so that each ring is built only once.
pub struct Rings {
    pub partitions: Partitions,
    pub replicas: usize,
    /// See [`super::scenario::Scenario::zones`].
    pub zones: usize,
    pub has_disks: bool,
    pub views: BTreeMap<Vec<usize>, Arc<View>>,
}

pub fn node_id(machine: usize) -> NodeId {
    NodeId::new(&format!("m{machine}")).expect("a valid name")
}

/// Returns the machine that a node runs on. There are always fewer than ten machines.
pub fn machine_of(node: &NodeId) -> usize {
    usize::from(node.as_str().as_bytes()[1] - b'0')
}

fn zone_name(zone: usize) -> ZoneName {
    ZoneName::new(&format!("z{zone}")).expect("a valid name")
}

impl Rings {
    /// Returns a stream's partition, which is the same on every ring. Panics if no node has
    /// started.
    pub fn partition(&self, key: &StreamKey) -> PartitionId {
        let view = self.views.values().next().expect("a node has started");
        view.partition(key.as_str())
    }

    /// Builds a node's view from its gossip records.
    pub fn view(&mut self, me: usize, known: &Known, accepted: bool) -> Arc<View> {
        let replicas = u8::try_from(self.replicas).expect("few replicas");
        let members = known.iter().map(|(machine, record)| Member {
            id: node_id(*machine),
            generation: Generation(record.generation),
            revision: record.revision,
            peer: format!("m{machine}:1").into(),
            url: format!("ws://m{machine}:2").into(),
            weight: 1,
            zone: (self.zones > 0).then(|| zone_name(machine % self.zones)),
            metadata: Storage {
                replicas,
                disk: self.has_disks.then_some(DiskState::Working),
            }
            .into(),
            draining: record.draining,
            leaving: record.leaving,
            restarts: record.restarts,
            unstable: record.unstable.then_some(Unstable::Slow),
            state: if record.down {
                MemberState::Down
            } else {
                MemberState::Alive
            },
        });
        let on_ring: Vec<usize> = known
            .iter()
            .filter(|(_, record)| !record.down && !record.draining)
            .map(|(machine, _)| *machine)
            .collect();
        let members = members.collect();
        let mut view = match self.views.get(&on_ring) {
            Some(before) => before.with_members(members),
            None => View::new(node_id(me), SEED, self.partitions, members),
        };
        view.me = node_id(me);
        view.accepted = accepted;
        let view = Arc::new(view);
        self.views
            .entry(on_ring)
            .or_insert_with(|| Arc::clone(&view));
        view
    }
}

impl World {
    /// Sends a record to every other node, each with its own random delay.
    pub fn spread(&mut self, from: usize, machine: usize, record: Record) {
        for pid in self.pids() {
            if pid.machine == from {
                continue;
            }
            let quick = self.rng.random_bool(0.6);
            let longest = if quick { 300 * MS } else { 2 * SECOND };
            let after = self.rng.random_range(MS..longest);
            self.send_record(after, from, pid, machine, record);
        }
    }

    fn send_record(&mut self, after: u64, from: usize, to: Pid, machine: usize, record: Record) {
        let event = Event::Gossip {
            to,
            from,
            machine,
            record,
        };
        let late = self.late.iter().find(|(late, _)| *late == to.machine);
        let later = late.map_or(0, |(_, by)| *by);
        self.after(after + later, event);
    }

    /// Delivers a record to a node. The caller is responsible for checking that the node is
    /// reachable.
    pub fn receive_record(&mut self, pid: Pid, machine: usize, record: Record) {
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        if machine == pid.machine {
            let me = process.me();
            if record.generation == me.generation && record.down && record.revision >= me.revision {
                let refutation = Record {
                    revision: record.revision + 1,
                    ..me
                };
                process.known.insert(machine, refutation);
                self.publish(pid);
                self.spread(machine, machine, refutation);
            }
            return;
        }
        if process
            .known
            .get(&machine)
            .is_some_and(|known| *known >= record)
        {
            return;
        }
        if process.known.get(&machine).is_none_or(|known| known.down) {
            // This record may end a false suspicion that started after the last periodic check.
            self.record_cut_off_nodes();
        }
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        process.known.insert(machine, record);
        self.publish(pid);
        let running = self.machines[machine].process.as_ref();
        if !record.down
            && running.is_none_or(|process| process.me().generation != record.generation)
        {
            // This is a late record for a node that has died, so its failure must be detected
            // again.
            self.after(SECOND, Event::Detect(machine));
        }
    }

    /// Runs an anti-entropy exchange between a node and a random peer.
    pub fn exchange(&mut self, pid: Pid) {
        let others: Vec<Pid> = self.pids().into_iter().filter(|p| *p != pid).collect();
        if others.is_empty() {
            return;
        }
        let other = others[self.rng.random_range(0..others.len())];
        let records_of = |world: &Self, pid| world.process(pid).map(|p| p.known.clone());
        let (Some(mine), Some(theirs)) = (records_of(self, pid), records_of(self, other)) else {
            return;
        };
        for (machine, record) in theirs {
            if mine.get(&machine) != Some(&record) {
                self.send_record(5 * MS, other.machine, pid, machine, record);
            }
        }
        for (machine, record) in mine {
            self.send_record(5 * MS, pid.machine, other, machine, record);
        }
    }

    /// Returns whether messages from one machine can reach another, directly or through relays.
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        let mut reached = vec![from];
        let mut next = 0;
        while let Some(at) = reached.get(next).copied() {
            next += 1;
            if at == to {
                return true;
            }
            for pid in self.pids() {
                let far = pid.machine;
                if !reached.contains(&far) && !self.blocked.contains(&(at, far)) {
                    reached.push(far);
                }
            }
        }
        false
    }

    /// Makes every node that has lost contact with a machine report it as down.
    pub fn detect(&mut self, machine: usize) {
        let alive = self.pids().into_iter().find(|pid| pid.machine == machine);
        if alive.is_none()
            && self.pids().iter().all(|pid| self.is_paused(*pid))
            && !self.pids().is_empty()
        {
            return self.after(SECOND, Event::Detect(machine));
        }
        let silent = alive.is_none_or(|pid| self.is_paused(pid));
        for pid in self.pids() {
            if pid.machine == machine || self.is_paused(pid) {
                continue;
            }
            let is_unreachable =
                !self.reaches(pid.machine, machine) || !self.reaches(machine, pid.machine);
            let cut = silent || is_unreachable;
            let known = self
                .process(pid)
                .and_then(|p| p.known.get(&machine).copied());
            let newer = self.machines[machine].process.as_ref();
            let newer = newer.map(|process| process.me().generation);
            if let Some(known) = known
                && (cut || newer.is_some_and(|newer| newer > known.generation))
            {
                self.declare_down(pid, machine, known);
            }
        }
    }

    pub fn declare_down(&mut self, by: Pid, machine: usize, known: Record) {
        let down = Record {
            down: true,
            ..known
        };
        self.receive_record(by, machine, down);
        self.spread(by.machine, machine, down);
    }

    /// Returns whether two nodes consider each other up and can exchange messages.
    pub fn can_talk(&self, one: Pid, other: Pid) -> bool {
        [(one, other), (other, one)].into_iter().all(|(from, to)| {
            let awake = self.process(from).filter(|process| !process.paused);
            let known = awake.and_then(|process| process.known.get(&to.machine));
            known.is_some_and(|record| !record.down && record.describes(to))
                && !self.blocked.contains(&(from.machine, to.machine))
        })
    }

    /// Returns whether every node sees exactly the running nodes, each in its current state.
    pub fn has_gossip_converged(&self) -> bool {
        let live: Vec<(usize, Record)> = self
            .pids()
            .into_iter()
            .filter_map(|pid| Some((pid.machine, self.process(pid)?.me())))
            .collect();
        self.pids().into_iter().all(|pid| {
            let Some(process) = self.process(pid) else {
                return false;
            };
            let seen = process.known.iter().filter(|(_, record)| !record.down);
            seen.map(|(machine, record)| (*machine, *record))
                .eq(live.iter().copied())
        })
    }
}
