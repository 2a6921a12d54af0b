//! The coordinator's choice of owners: a pure function of the map, the members and the ring.
//!
//! The coordinator only replaces an owner that cannot work. A live owner hands its partition to the
//! ring's first node by itself, when that node has the data.

use ringpost_base::id::NodeId;

use super::entries::{Entry, EntryChange, EntryChangeKind, Owner};
use super::{Incarnation, PartitionMap, Stamp};
use crate::epoch::Process;
use crate::ring::view::{MemberState, View};
use crate::ring::{Digest, PartitionId};

/// A member that lives and has joined the map.
#[derive(Debug)]
struct Candidate<'a> {
    node: &'a NodeId,
    owner: Owner,
    /// Its disk has failed under `--sync always`, so it commits nothing.
    rejects: bool,
}

/// All inputs of [`elections`]. While they stay the same, so does its result.
#[derive(Debug, PartialEq, Eq)]
struct ElectionInputs {
    map: Stamp,
    ring: Digest,
    /// [`Candidate::owner`] and [`Candidate::rejects`].
    candidates: Vec<Option<(Owner, bool)>>,
    awaits_joins: bool,
}

/// A cache for [`elections`], which reads all partitions. After a search that found none, it
/// searches again only when an input has changed.
#[derive(Debug, Default)]
pub struct ElectionSearch {
    found_none: Option<ElectionInputs>,
}

impl ElectionSearch {
    /// Returns the same as [`elections`].
    pub fn due(
        &mut self,
        map: &PartitionMap,
        view: &View,
        has_lease: impl Fn(&NodeId) -> bool,
        awaits_joins: bool,
    ) -> Vec<EntryChange> {
        let candidates = candidates(map, view, &has_lease).into_iter();
        let inputs = ElectionInputs {
            map: map.stamp,
            ring: view.ring.digest,
            candidates: candidates
                .map(|member| member.map(|candidate| (candidate.owner, candidate.rejects)))
                .collect(),
            awaits_joins,
        };
        if self.found_none.as_ref() == Some(&inputs) {
            debug_assert_eq!(elections(map, view, has_lease, awaits_joins), []);
            return Vec::new();
        }
        let due = elections(map, view, has_lease, awaits_joins);
        self.found_none = due.is_empty().then_some(inputs);
        due
    }
}

/// Returns the elections that are due. `has_lease` says whether a member is in touch with the
/// coordinator.
///
/// While `awaits_joins`, a partition without an owner in this generation waits for the ring's first
/// node. Nodes that start together join one after the other, and the partitions would otherwise
/// move at once, together with their clients.
pub fn elections(
    map: &PartitionMap,
    view: &View,
    has_lease: impl Fn(&NodeId) -> bool,
    awaits_joins: bool,
) -> Vec<EntryChange> {
    let candidates = candidates(map, view, has_lease);
    let elect = |partition: PartitionId| {
        let entry = map.entries.of(partition);
        let first = view.home(partition).next()?;
        if entry.owner.is_none() && awaits_joins && candidates[first].is_none() {
            return None;
        }
        // Draining nodes are not on the ring, but may have the last copy. So all candidates follow
        // those on the ring.
        let on_ring = view.home(partition).map(|place| &candidates[place]);
        let incarnation = successor(map, entry, on_ring.chain(&candidates).flatten())?;
        Some(entry.change(partition, EntryChangeKind::Elect(incarnation)))
    };
    view.partitions.all().filter_map(elect).collect()
}

/// Returns the candidate that each member of the view is, if it is one.
fn candidates<'a>(
    map: &PartitionMap,
    view: &'a View,
    has_lease: impl Fn(&NodeId) -> bool,
) -> Vec<Option<Candidate<'a>>> {
    let candidates = view.members.iter().map(|member| {
        let joined = map.members.get(&member.id)?;
        let is_live = member.state != MemberState::Down && member.generation == joined.process;
        (is_live && joined.has_joined && has_lease(&member.id)).then(|| Candidate {
            node: &member.id,
            owner: Owner {
                incarnation: joined.incarnation,
                process: Process::from(member),
            },
            rejects: member.rejects_copies(),
        })
    });
    candidates.collect()
}

/// Returns the holder that should replace the owner of a partition, if one should. `candidates`
/// come in the order of preference.
fn successor<'a>(
    map: &PartitionMap,
    entry: &Entry,
    mut candidates: impl Iterator<Item = &'a Candidate<'a>> + Clone,
) -> Option<Incarnation> {
    // Being in sync counts first, and then having a disk that works.
    let fitness = |candidate: &Candidate<'_>| {
        (
            entry.is_in_sync(candidate.owner.incarnation),
            !candidate.rejects,
        )
    };
    let present = candidates
        .clone()
        .find(|candidate| Some(candidate.owner) == entry.owner);
    if present.is_some_and(|present| fitness(present) == (true, true)) {
        return None;
    }
    let best = candidates.clone().map(fitness).max()?;
    if present.is_some_and(|present| fitness(present) == best) {
        return None;
    }
    let (is_in_sync, _) = best;
    let is_gone = |incarnation| {
        !map.members
            .values()
            .any(|member| member.incarnation == incarnation)
    };
    let is_temp_replica = |candidate: &Candidate<'_>| entry.names(candidate.owner.incarnation);
    // Without a live in-sync copy, the partition waits unless it can be rebuilt (rule 9).
    let may_rebuild = || {
        entry.in_sync().all(|copy| is_gone(copy.incarnation))
            || candidates.clone().any(is_temp_replica)
    };
    if !is_in_sync && !may_rebuild() {
        return None;
    }
    // Prefer a node that the entry mentions. That only saves time, because a rebuilding owner hands
    // the partition on if another node has a better copy.
    let is_best = |candidate: &&Candidate<'_>| fitness(candidate) == best;
    let mentioned = candidates
        .clone()
        .filter(is_best)
        .find(|candidate| entry.mentions(candidate.node));
    let chosen = mentioned.or_else(|| candidates.find(is_best))?;
    Some(chosen.owner.incarnation)
}

#[cfg(test)]
mod tests;
