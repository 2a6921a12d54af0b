//! Counts unavailable and under-replicated partitions for status reports.
//!
//! Any node can compute these counts from its own partition map and gossip view, without contacting
//! its peers.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::View;
use ringpost_map::{Entry, PartitionMap};

use crate::placement::Placement;
use crate::step::IncarnationStatus;

/// Partition counts by availability.
#[derive(Debug, Default)]
pub struct Availability {
    pub total: usize,
    /// Partitions without a live, in-sync owner.
    pub unavailable: usize,
    /// For each node, the number of unavailable partitions that are waiting for it or for its
    /// missing data directory. A partition can wait for several nodes.
    pub waiting_for: BTreeMap<NodeId, usize>,
    /// For each live member, the number of available partitions for which it is a desired replica
    /// but is not in sync yet.
    pub copying: BTreeMap<NodeId, usize>,
}

impl Availability {
    /// Counts the partitions. `placement` must be derived from `view` and `map`.
    pub fn new(view: &View, placement: &Placement, map: &PartitionMap) -> Self {
        let mut counts = Self::default();
        let members = &placement.incarnations;
        let live = members.iter().filter(|member| member.is_live);
        let live: BTreeMap<_, _> = live.map(|member| (member.process, member)).collect();
        let may_wait = live.len() < members.len() || !map.missing.is_empty();
        for partition in view.partitions.all() {
            let entry = map.entries.of(partition);
            counts.total += 1;
            let is_served = entry.owner.is_some_and(|owner| {
                entry.is_in_sync(owner.incarnation) && live.contains_key(&owner.process)
            });
            if !is_served {
                counts.unavailable += 1;
                let blocking = may_wait.then(|| blocking_nodes(entry, members, map));
                for node in blocking.into_iter().flatten() {
                    *counts.waiting_for.entry(node.clone()).or_default() += 1;
                }
                continue;
            }
            let desired = placement.preference(view, partition);
            for process in desired.iter().take(placement.replicas) {
                let member = live.get(process);
                if let Some(member) = member.filter(|member| !entry.is_in_sync(member.incarnation))
                {
                    *counts.copying.entry(member.node.clone()).or_default() += 1;
                }
            }
        }
        counts
    }
}

/// Returns the nodes that an unavailable partition is waiting for, or none if it only needs an
/// election.
fn blocking_nodes<'a>(
    entry: &Entry,
    members: &'a [IncarnationStatus],
    map: &'a PartitionMap,
) -> BTreeSet<&'a NodeId> {
    if members
        .iter()
        .any(|member| member.is_live && entry.is_in_sync(member.incarnation))
    {
        return BTreeSet::new();
    }
    let absent = members
        .iter()
        .filter(|member| !member.is_live && entry.mentions(&member.node));
    let missing = map
        .missing
        .iter()
        .filter(|(_, member)| entry.refers_to(member.directory));
    let absent = absent.map(|member| &member.node);
    absent.chain(missing.map(|(node, _)| node)).collect()
}
