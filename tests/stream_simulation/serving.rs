//! Checks during the run that two nodes that see each other alive do not both own a partition. Nodes that see only
//! draining nodes have an empty ring, and each serves its remaining sessions.

use ringpost::partition::Partition;
use ringpost::ring::PartitionId;

use super::scenario::{MS, SECOND};
use super::world::{Pid, World};

/// Time between two checks.
const LOOK_EVERY: u64 = 100 * MS;
/// The checks stop when no view has changed for this long.
const LOOK_FOR: u64 = 3 * SECOND;

/// Times of the last check and of the last new view.
#[derive(Default)]
pub struct Looks {
    looked: u64,
    pub published: u64,
    /// Two owners of one partition, and the time when they were first seen.
    rivals: Option<((PartitionId, Pid, Pid), u64)>,
}

impl World {
    /// Checks from time to time whether a partition has two owners.
    pub fn look_who_serves(&mut self) {
        let Looks {
            looked, published, ..
        } = self.looks;
        if self.now < looked + LOOK_EVERY {
            return;
        }
        self.looks.looked = self.now;
        self.look_for_harm();
        if self.now > published + LOOK_FOR {
            return;
        }
        // Two owners that reach each other resolve their conflict within a second.
        let rivals = self.served_twice();
        let since = self
            .looks
            .rivals
            .filter(|(known, _)| Some(*known) == rivals);
        self.looks.rivals = since.or(rivals.map(|rivals| (rivals, self.now)));
        if let Some(((id, one, other), since)) = self.looks.rivals
            && self.now > since + 2 * SECOND
        {
            let text = format!("{one:?} and {other:?} both own {id:?} and see each other");
            self.ledger.fail(text);
        }
    }

    fn served_twice(&self) -> Option<(PartitionId, Pid, Pid)> {
        let nodes = self.pids().into_iter();
        let nodes: Vec<_> = nodes
            .filter_map(|pid| Some((pid, &self.process(pid)?.router)))
            .collect();
        let mut partitions = nodes.first()?.1.partitions();
        partitions.find_map(|id| {
            let owners = nodes
                .iter()
                .filter(|(_, router)| router.look_at(id, Partition::is_owner));
            let owners: Vec<Pid> = owners.map(|(pid, _)| *pid).collect();
            let rivals = owners.iter().enumerate().find_map(|(index, one)| {
                let others = &mut owners[index + 1..].iter();
                Some((*one, *others.find(|other| self.can_talk(*one, **other))?))
            });
            rivals.map(|(one, other)| (id, one, other))
        })
    }

    /// Returns whether both nodes see each other alive and can exchange messages.
    pub fn can_talk(&self, one: Pid, other: Pid) -> bool {
        let ways = [(one, other), (other, one)];
        ways.iter().all(|&(from, to)| {
            let is_cut = self.blocked.contains(&(from.machine, to.machine));
            self.sees(from, to) && !is_cut && !self.is_paused(from)
        })
    }

    /// Returns whether one node sees another one alive.
    pub fn sees(&self, one: Pid, other: Pid) -> bool {
        let known = self.process(one).and_then(|p| p.known.get(&other.machine));
        known.is_some_and(|record| !record.down && record.is_of(other))
    }
}
