//! Simulated membership. Every node learns of every change after a random time. A live node that is reported as down
//! denies that as soon as it hears of the report.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use rand::RngExt as _;
use ringpost::id::{Generation, NodeId, StreamKey, ZoneName};
use ringpost_cluster::ring::view::{Disk, DiskState, Member, MemberState, Unstable, View};
use ringpost_cluster::ring::{PartitionId, Partitions, Seed};

use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

const SEED: Seed = Seed(7);

/// No simulated disk fails while its node runs.
const DISK: Disk = Disk {
    state: DiskState::Working,
};

/// Difference between the generations of two starts on a machine. More than the milliseconds of a run.
const STARTS_APART: u64 = 1_000_000;

/// State of one machine's node. The greater of two records is the newer one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "gossip has them, too")]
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
    /// Creates the record of a node that starts.
    pub fn new(pid: Pid, now: u64) -> Self {
        Self {
            generation: STARTS_APART * u64::from(pid.start) + now / MS,
            revision: 0,
            down: false,
            draining: false,
            leaving: false,
            restarts: false,
            unstable: false,
        }
    }

    /// Returns whether the record is about this start of the machine.
    pub fn is_of(self, pid: Pid) -> bool {
        self.generation / STARTS_APART == u64::from(pid.start)
    }
}

/// The records that one node has, by machine.
pub type Known = BTreeMap<usize, Record>;

/// Views by the nodes on their ring, so that each ring is built only once.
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

/// Returns the machine of a node. There are fewer than ten.
pub fn machine_of(node: &NodeId) -> usize {
    usize::from(node.as_str().as_bytes()[1] - b'0')
}

fn zone_name(zone: usize) -> ZoneName {
    ZoneName::new(&format!("z{zone}")).expect("a valid name")
}

impl Rings {
    /// Returns the partition of a stream. It is the same on all rings, and a node must have started.
    pub fn partition(&self, key: &StreamKey) -> PartitionId {
        let view = self.views.values().next().expect("a node has started");
        view.partition(key.as_str())
    }

    /// Returns the view of a node.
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
            replicas,
            draining: record.draining,
            leaving: record.leaving,
            restarts: record.restarts,
            unstable: record.unstable.then_some(Unstable::Slow),
            disk: self.has_disks.then_some(DISK),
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
    /// Sends a record to every other node, each after a random time.
    pub fn spread(&mut self, from: usize, machine: usize, record: Record) {
        for pid in self.pids() {
            if pid.machine == from {
                continue;
            }
            let quick = self.rng.random_bool(0.6);
            let longest = if quick { 300 * MS } else { 2 * SECOND };
            let after = self.rng.random_range(MS..longest);
            self.tell(after, from, pid, machine, record);
        }
    }

    fn tell(&mut self, after: u64, from: usize, to: Pid, machine: usize, record: Record) {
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

    /// Gives a record to a node. The caller checks whether the record can reach the node.
    pub fn hear(&mut self, pid: Pid, machine: usize, record: Record) {
        let Some(process) = self.process_mut(pid) else {
            return;
        };
        if machine == pid.machine {
            let me = process.me();
            if record.generation == me.generation && record.down && record.revision >= me.revision {
                let denial = Record {
                    revision: record.revision + 1,
                    ..me
                };
                process.known.insert(machine, denial);
                self.publish(pid);
                self.spread(machine, machine, denial);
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
            // This news may end a mistake that began after the last look.
            self.note_who_is_apart();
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
            // News of a dead node that came late: the others have to notice its death again.
            self.after(SECOND, Event::Detect(machine));
        }
    }

    /// Exchanges all records of a node with those of a random other node.
    pub fn exchange(&mut self, pid: Pid) {
        let others: Vec<Pid> = self.pids().into_iter().filter(|p| *p != pid).collect();
        if others.is_empty() {
            return;
        }
        let other = others[self.rng.random_range(0..others.len())];
        let knows = |world: &Self, pid| world.process(pid).map(|p| p.known.clone());
        let (Some(mine), Some(theirs)) = (knows(self, pid), knows(self, other)) else {
            return;
        };
        for (machine, record) in theirs {
            if mine.get(&machine) != Some(&record) {
                self.tell(5 * MS, other.machine, pid, machine, record);
            }
        }
        for (machine, record) in mine {
            self.tell(5 * MS, pid.machine, other, machine, record);
        }
    }

    /// Returns whether messages from one machine reach another one, directly or through other machines.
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

    /// Lets all nodes that have lost contact with a machine report its node as down.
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
            let unheard =
                !self.reaches(pid.machine, machine) || !self.reaches(machine, pid.machine);
            let cut = silent || unheard;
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
        self.hear(by, machine, down);
        self.spread(by.machine, machine, down);
    }

    /// Returns whether both nodes see each other alive and can exchange messages.
    pub fn can_talk(&self, one: Pid, other: Pid) -> bool {
        [(one, other), (other, one)].into_iter().all(|(from, to)| {
            let awake = self.process(from).filter(|process| !process.paused);
            let known = awake.and_then(|process| process.known.get(&to.machine));
            known.is_some_and(|record| !record.down && record.is_of(to))
                && !self.blocked.contains(&(from.machine, to.machine))
        })
    }

    /// Returns whether every node sees exactly the running nodes, in their current state.
    pub fn all_see_all(&self) -> bool {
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
