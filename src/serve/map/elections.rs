//! Owner elections, as a pure function of the map, the gossip view and the ring.
//!
//! A *candidate* is a node that is up, has joined the map and is in contact with the coordinator.
//! For each partition, we rank the candidates: those with an in-sync replica come first, then those
//! with a working disk. The current owner stays if it is a candidate and no other ranks higher.
//! Otherwise we elect the best candidate, breaking ties in favor of nodes that the partition's
//! entry already mentions, and then by ring order.
//!
//! The coordinator only replaces an owner that cannot serve. Rebalancing is left to the owners: a
//! live owner hands off its partition once the ring's preferred node has the data.

use ringpost_base::id::NodeId;

use super::entries::{Entry, EntryChange, EntryChangeKind, Owner};
use super::{Incarnation, PartitionMap, Stamp};
use crate::epoch::Process;
use ringpost_cluster::ring::view::{MemberState, View};
use ringpost_cluster::ring::{Digest, PartitionId};

/// A live member that has joined the map.
#[derive(Debug)]
struct Candidate<'a> {
    node: &'a NodeId,
    owner: Owner,
    /// Whether its disk has failed, so that it cannot commit.
    has_failed_disk: bool,
}

/// All inputs that determine the result of [`elections`].
#[derive(Debug, PartialEq, Eq)]
struct ElectionInputs {
    map: Stamp,
    ring: Digest,
    /// The [`Candidate::owner`] and [`Candidate::has_failed_disk`] of each member in the view.
    candidates: Vec<Option<(Owner, bool)>>,
    awaits_joins: bool,
}

/// Caches an empty result of [`elections`], which scans every partition. The scan runs again only
/// after an input changes.
#[derive(Debug, Default)]
pub struct ElectionSearch {
    last_empty: Option<ElectionInputs>,
}

impl ElectionSearch {
    /// Equivalent to [`elections`].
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
                .map(|member| member.map(|candidate| (candidate.owner, candidate.has_failed_disk)))
                .collect(),
            awaits_joins,
        };
        if self.last_empty.as_ref() == Some(&inputs) {
            debug_assert_eq!(elections(map, view, has_lease, awaits_joins), []);
            return Vec::new();
        }
        let due = elections(map, view, has_lease, awaits_joins);
        self.last_empty = due.is_empty().then_some(inputs);
        due
    }
}

/// Returns the elections that are due. `has_lease` reports whether a member is in contact with the
/// coordinator.
///
/// While `awaits_joins` is true, a partition that has had no owner in this generation waits for the
/// ring's preferred node. Nodes that start together join one at a time, so partitions and their
/// clients would otherwise have to move again right away.
pub fn elections(
    map: &PartitionMap,
    view: &View,
    has_lease: impl Fn(&NodeId) -> bool,
    awaits_joins: bool,
) -> Vec<EntryChange> {
    let candidates = candidates(map, view, has_lease);
    let elect = |partition: PartitionId| {
        let entry = map.entries.of(partition);
        let first = view.preference_indexes(partition).next()?;
        if entry.owner.is_none() && awaits_joins && candidates[first].is_none() {
            return None;
        }
        // A draining node is not on the ring but may hold the last replica, so consider all
        // candidates after those on the ring.
        let on_ring = view
            .preference_indexes(partition)
            .map(|index| &candidates[index]);
        let incarnation = successor(map, entry, on_ring.chain(&candidates).flatten())?;
        Some(entry.change(partition, EntryChangeKind::Elect(incarnation)))
    };
    view.partitions.all().filter_map(elect).collect()
}

/// Returns one element per member of the view, which is `None` if the member is not eligible.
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
            has_failed_disk: !member.metadata.is_fit,
        })
    });
    candidates.collect()
}

/// Returns the incarnation that should replace a partition's owner, or `None` if no election is
/// needed or possible. `candidates` must be in order of preference.
fn successor<'a>(
    map: &PartitionMap,
    entry: &Entry,
    mut candidates: impl Iterator<Item = &'a Candidate<'a>> + Clone,
) -> Option<Incarnation> {
    // Being in sync matters most, followed by having a working disk.
    let fitness = |candidate: &Candidate<'_>| {
        (
            entry.is_in_sync(candidate.owner.incarnation),
            !candidate.has_failed_disk,
        )
    };
    // Keep the current owner if no candidate is fitter.
    let current = candidates
        .clone()
        .find(|candidate| Some(candidate.owner) == entry.owner);
    if current.is_some_and(|current| fitness(current) == (true, true)) {
        return None;
    }
    let best = candidates.clone().map(fitness).max()?;
    if current.is_some_and(|current| fitness(current) == best) {
        return None;
    }
    let (is_in_sync, _) = best;
    let is_gone = |incarnation| {
        !map.members
            .values()
            .any(|member| member.incarnation == incarnation)
    };
    let is_temp_replica = |candidate: &Candidate<'_>| entry.lists(candidate.owner.incarnation);
    // Without a live in-sync replica, we can only elect an owner to rebuild the partition. We do so
    // if no in-sync replica can ever return, or if a temporary replica is up. Otherwise the
    // partition stays unavailable (rule 9 in `docs/internals/replication.md`).
    let may_rebuild = || {
        entry.in_sync().all(|replica| is_gone(replica.incarnation))
            || candidates.clone().any(is_temp_replica)
    };
    if !is_in_sync && !may_rebuild() {
        return None;
    }
    // Prefer a node that the entry mentions. This is only an optimization, because a rebuilding
    // owner passes the partition on if another node has a better replica.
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
