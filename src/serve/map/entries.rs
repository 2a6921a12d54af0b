//! Partition entries, and the rules for changing them.
//!
//! An [`Entry`] records one partition's epoch, owner and *listed* replicas. A listed replica is
//! either *in sync*, meaning that it holds every committed operation, or *temporary*, meaning that
//! it holds only recent ones.
//!
//! An entry normally changes like this:
//!
//! 1. The coordinator elects an owner (`Elect`), which starts a new epoch.
//! 2. If the partition is new, the owner lists itself as the first in-sync replica (`Rebuilt`).
//! 3. The owner adds and drops followers (`SetReplicas`).
//! 4. Ownership moves when the owner hands it off (`HandOver`), or fails and is replaced (`Elect`).
//!
//! If no in-sync replica is available, a *rebuilding* owner reassembles the partition from the
//! replicas that remain, and then submits `Rebuilt`. If data may have been lost, this is an
//! *unclean recovery*. An incarnation is *gone* once it is no longer a member, and a map is *in
//! doubt* if the bootstrap that created it may have missed committed records.
//!
//! Every [`EntryChange`] is a compare-and-swap on the entry's epoch and version, which makes late
//! and duplicate changes harmless.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use ringpost_base::id::NodeId;
use ringpost_common::rpc::{LIST_MAX, are_safe, compact};
use serde::{Deserialize, Serialize};

use super::{DirectoryId, Incarnation, MEMBERS_MAX, MapMember, Stamp};
use crate::epoch::{EpochId, Offset, Process};
use ringpost_cluster::ring::{PartitionId, Partitions};

/// The process that owns a partition during one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub incarnation: Incarnation,
    pub process: Process,
}

/// A replica that is listed in an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedReplica {
    /// The node that hosts the replica. It may still hold most of the data after the incarnation is
    /// gone.
    pub node: NodeId,
    pub directory: DirectoryId,
    pub incarnation: Incarnation,
    /// The first offset that a temporary replica holds, or 0 for an in-sync replica.
    pub first: Offset,
}

impl ListedReplica {
    /// Returns true for an in-sync replica and false for a temporary one.
    pub fn is_in_sync(&self) -> bool {
        self.first == 0
    }

    fn to_former(&self) -> FormerReplica {
        FormerReplica {
            node: self.node.clone(),
            directory: self.directory,
        }
    }
}

/// A replica that an entry no longer lists but may still need. See [`Entry::former`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerReplica {
    pub node: NodeId,
    pub directory: DirectoryId,
}

/// A replica that an owner proposes to list. See [`ListedReplica`] for the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProposedReplica {
    pub incarnation: Incarnation,
    pub first: Offset,
}

/// The map's state for one partition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Entry {
    /// The index of the last record that changed this entry.
    pub version: u64,
    pub epoch: EpochId,
    /// The index of the record that started the current epoch.
    pub elected: u64,
    /// `None` until the first election in a generation. An owner that is not in sync serves no
    /// requests, and only tries to rebuild the partition.
    pub owner: Option<Owner>,
    /// The in-sync and temporary replicas. Their incarnations may be gone.
    pub listed: Vec<ListedReplica>,
    /// Unlisted replicas that may still hold the partition's data: those dropped from the entry
    /// while it has a temporary replica, and every possible replica after an in-doubt bootstrap.
    pub former: Vec<FormerReplica>,
    /// False until the partition's first replica is created.
    pub has_history: bool,
    /// The most recent epoch that started with an unclean recovery.
    pub loss: Option<EpochId>,
}

impl Entry {
    /// Returns the replicas that hold every committed operation.
    pub fn in_sync(&self) -> impl Iterator<Item = &ListedReplica> {
        self.listed.iter().filter(|replica| replica.is_in_sync())
    }

    /// Returns the replicas that hold only recent operations.
    pub fn temp_replicas(&self) -> impl Iterator<Item = &ListedReplica> {
        self.listed.iter().filter(|replica| !replica.is_in_sync())
    }

    /// Returns true if `incarnation` is listed, as either an in-sync or a temporary replica.
    pub fn lists(&self, incarnation: Incarnation) -> bool {
        self.listed
            .iter()
            .any(|replica| replica.incarnation == incarnation)
    }

    /// Returns true if `incarnation` holds every committed operation.
    pub fn is_in_sync(&self, incarnation: Incarnation) -> bool {
        self.in_sync()
            .any(|replica| replica.incarnation == incarnation)
    }

    /// Returns true if `node` has a listed or former replica, from which the partition might be
    /// rebuilt.
    pub fn mentions(&self, node: &NodeId) -> bool {
        self.listed.iter().any(|replica| replica.node == *node) || self.has_former(node)
    }

    /// Returns true if `node` has a [former replica](Self::former).
    pub fn has_former(&self, node: &NodeId) -> bool {
        self.former.iter().any(|former| former.node == *node)
    }

    /// Like [`Self::mentions`], but for a specific data directory.
    pub fn refers_to(&self, directory: DirectoryId) -> bool {
        self.listed
            .iter()
            .any(|replica| replica.directory == directory)
            || self
                .former
                .iter()
                .any(|former| former.directory == directory)
    }

    /// Creates a change that applies only to the current epoch and version of this entry.
    pub fn change(&self, partition: PartitionId, kind: EntryChangeKind) -> EntryChange {
        EntryChange {
            partition,
            epoch: self.epoch,
            version: self.version,
            kind,
        }
    }

    /// Returns true if a decoded value is within bounds.
    fn is_valid(&self) -> bool {
        are_safe(&[self.version, self.elected])
            && self.listed.len() <= MEMBERS_MAX
            && self.listed.iter().all(|replica| are_safe(&[replica.first]))
            && self.former.len() <= LIST_MAX
    }
}

/// A conditional change to one entry. It is ignored unless the entry still has this epoch and
/// version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    pub partition: PartitionId,
    pub epoch: EpochId,
    pub version: u64,
    pub kind: EntryChangeKind,
}

impl EntryChange {
    /// Returns true if a decoded value is within bounds.
    fn is_valid(&self) -> bool {
        let replicas = match &self.kind {
            EntryChangeKind::SetReplicas(replicas) => replicas.as_slice(),
            _ => &[],
        };
        are_safe(&[self.version])
            && replicas.len() <= MEMBERS_MAX
            && replicas.iter().all(|replica| are_safe(&[replica.first]))
    }
}

/// The kinds of change to an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryChangeKind {
    /// The coordinator makes this incarnation the owner in a new epoch. The listed replicas are
    /// unchanged.
    Elect(Incarnation),
    /// Like `Elect`, but requested by the current owner.
    HandOver(Incarnation),
    /// The owner replaces the listed replicas. It must remain in sync itself.
    SetReplicas(Vec<ProposedReplica>),
    /// A rebuilding owner has collected all surviving data, and becomes the only listed replica.
    /// `is_loss` marks an unclean recovery.
    Rebuilt { is_loss: bool },
}

/// A batch of entry changes in one record. There is at most one per partition, unless a node
/// retried.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EntryChanges {
    /// The submitting node's wall clock time, in microseconds since the Unix epoch. It becomes part
    /// of any new epoch ID.
    pub unix_us: u64,
    #[serde(with = "compact")]
    pub all: Vec<EntryChange>,
}

impl EntryChanges {
    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        self.all.len() <= usize::from(Partitions::MAX.count())
            && self.all.iter().all(EntryChange::is_valid)
    }
}

/// The entries of all partitions. Clones share the individual entries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Entries {
    /// Indexed by partition. Trailing partitions that have never changed are omitted.
    #[serde(with = "compact")]
    pub all: Vec<Arc<Entry>>,
    /// The index of the last record that changed an owner.
    pub last_election: u64,
}

/// The parts of the map that are needed to validate and apply an entry change.
#[derive(Debug, Clone, Copy)]
pub(super) struct MapContext<'a> {
    /// The map's stamp, including the record being applied.
    pub stamp: Stamp,
    /// Keyed by incarnation, because one record can look up thousands of them.
    pub members: &'a BTreeMap<Incarnation, (&'a NodeId, &'a MapMember)>,
    pub missing: &'a [(NodeId, MapMember)],
    /// Whether a gone incarnation may still hold a lease.
    pub awaits_leases: bool,
}

impl<'a> MapContext<'a> {
    fn member(&self, incarnation: Incarnation) -> Option<(&'a NodeId, &'a MapMember)> {
        self.members.get(&incarnation).copied()
    }

    fn is_gone(&self, replica: &ListedReplica) -> bool {
        self.member(replica.incarnation).is_none()
    }

    fn missing(&self) -> impl Iterator<Item = DirectoryId> {
        self.missing.iter().map(|(_, member)| member.directory)
    }

    /// Returns false if the directory was abandoned, or stands for a diskless process that has
    /// exited.
    fn may_exist(&self, directory: DirectoryId) -> bool {
        self.members
            .values()
            .map(|(_, member)| member.directory)
            .chain(self.missing())
            .any(|id| id == directory)
    }
}

impl Entries {
    /// Returns a partition's entry, which is the default entry if it has never changed.
    pub fn of(&self, partition: PartitionId) -> &Arc<Entry> {
        static NEW: LazyLock<Arc<Entry>> = LazyLock::new(Arc::default);
        self.all.get(partition.get()).unwrap_or(&NEW)
    }

    /// Returns true if any entry lists `incarnation`.
    pub fn lists(&self, incarnation: Incarnation) -> bool {
        self.all.iter().any(|entry| entry.lists(incarnation))
    }

    /// Applies the changes whose epoch and version match their entries, and ignores the rest.
    pub(super) fn apply(&mut self, map: MapContext<'_>, changes: &EntryChanges) -> EntriesSummary {
        let mut summary = EntriesSummary::default();
        for change in &changes.all {
            let old = self.of(change.partition);
            if (old.epoch, old.version) != (change.epoch, change.version) {
                continue;
            }
            // An invalid change still bumps the version. The owner that proposed it is waiting for
            // a newer entry, and would otherwise retry forever.
            let new = apply_change(old, &change.kind, map, changes.unix_us);
            let mut new = new.unwrap_or_else(|| Entry::clone(old));
            new.version = map.stamp.index;
            // In a later generation, an entry may look untouched only because its records were
            // lost. Assume that the partition had data.
            new.has_history |= old.version == 0 && map.stamp.map.generation > 1;
            summary.add(old, &new, &change.kind, map);
            self.last_election = self.last_election.max(new.elected);
            let index = change.partition.get();
            if self.all.len() <= index {
                self.all.resize(index + 1, Arc::default());
            }
            self.all[index] = Arc::new(new);
        }
        summary
    }

    /// Returns the initial entries of the next generation.
    ///
    /// Every partition needs a new election, because its owner may have a pending proposal that
    /// only the old generation knew about. An in-doubt map might list the wrong replicas, so it
    /// lists none, and treats all of `disks` as former replicas.
    pub(super) fn next_generation(
        &self,
        stamp: Stamp,
        is_exact: bool,
        disks: &[FormerReplica],
    ) -> Self {
        let carry_over = |old: &Arc<Entry>| {
            let mut entry = Entry::clone(old);
            entry.owner = None;
            entry.version = stamp.index;
            if !is_exact {
                let listed = std::mem::take(&mut entry.listed);
                entry
                    .former
                    .extend(listed.iter().map(ListedReplica::to_former));
                entry.former.extend_from_slice(disks);
                entry.former.sort();
                entry.former.dedup();
                entry.has_history = true;
            }
            Arc::new(entry)
        };
        Self {
            all: self.all.iter().map(carry_over).collect(),
            last_election: self.last_election,
        }
    }

    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        are_safe(&[self.last_election])
            && self.all.len() <= usize::from(Partitions::MAX.count())
            && self.all.iter().all(|entry| entry.is_valid())
    }
}

/// Returns the entry that results from a change, or `None` if the change violates a protocol rule.
fn apply_change(
    old: &Entry,
    kind: &EntryChangeKind,
    map: MapContext<'_>,
    unix_us: u64,
) -> Option<Entry> {
    let mut new = old.clone();
    match kind {
        EntryChangeKind::Elect(incarnation) | EntryChangeKind::HandOver(incarnation) => {
            let (node, member) = map.member(*incarnation)?;
            new.owner = Some(Owner {
                incarnation: *incarnation,
                process: Process::new(node, member.process),
            });
            new.elected = map.stamp.index;
            new.epoch = EpochId {
                generation: map.stamp.map.generation,
                number: old.epoch.number.checked_add(1)?,
                started_us: unix_us,
            };
        }
        EntryChangeKind::SetReplicas(replicas) => {
            let owner = old.owner?.incarnation;
            let to_listed = |replica: &ProposedReplica| {
                let (node, member) = map.member(replica.incarnation)?;
                Some(ListedReplica {
                    node: node.clone(),
                    directory: member.directory,
                    incarnation: replica.incarnation,
                    first: replica.first,
                })
            };
            new.listed = replicas.iter().map(to_listed).collect::<Option<_>>()?;
            // Only an in-sync owner may change the listed replicas, and it must remain in sync.
            if !old.is_in_sync(owner) || !new.is_in_sync(owner) {
                return None;
            }
            // A temporary replica holds only recent operations, so a rebuild would need the older
            // ones from elsewhere. While there is one, we therefore remember the replicas that used
            // to be in sync (rule 8 in `docs/internals/replication.md`).
            let has_temp_replica = new.temp_replicas().next().is_some();
            let mut former = old.former.clone();
            former.extend(old.in_sync().map(ListedReplica::to_former));
            former.retain(|former| {
                let is_in_sync_again = new
                    .in_sync()
                    .any(|replica| replica.directory == former.directory);
                has_temp_replica && !is_in_sync_again && map.may_exist(former.directory)
            });
            former.sort();
            former.dedup();
            new.former = former;
        }
        EntryChangeKind::Rebuilt { is_loss } => {
            let incarnation = old.owner?.incarnation;
            // Unclean recovery discards data, so we allow it only as a last resort: all in-sync
            // replicas are gone, their leases have expired, and no missing directory could hold
            // more data. A lossless rebuild requires either a new partition or a surviving
            // temporary replica, which holds the latest operations. See rules 9 to 11 in
            // `docs/internals/replication.md`.
            let is_allowed = if *is_loss {
                old.in_sync().all(|replica| map.is_gone(replica))
                    && !map.awaits_leases
                    && !map.missing().any(|directory| old.refers_to(directory))
            } else {
                !old.has_history || old.temp_replicas().any(|replica| !map.is_gone(replica))
            };
            if !is_allowed {
                return None;
            }
            let (node, member) = map.member(incarnation)?;
            new.listed = vec![ListedReplica {
                node: node.clone(),
                directory: member.directory,
                incarnation,
                first: 0,
            }];
            new.former = Vec::new();
            new.has_history = true;
            if *is_loss {
                new.loss = Some(old.epoch);
            }
        }
    }
    Some(new)
}

/// Why a partition's owner changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// The partition had no owner in this generation of the map.
    NoOwner,
    /// The coordinator replaced the owner on this node.
    Replaced(NodeId),
    /// The owner on this node requested a handoff.
    HandOver(NodeId),
}

/// A summary of entry changes, for logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EntriesSummary {
    /// The number of partitions that each node took over, grouped by reason.
    pub elected: BTreeMap<Reason, BTreeMap<NodeId, usize>>,
    /// The number of partitions for which each node became an in-sync replica.
    pub added_in_sync: BTreeMap<NodeId, usize>,
    /// The number of partitions for which each node became a temporary replica.
    pub added_temporary: BTreeMap<NodeId, usize>,
    /// The number of partitions that stopped listing each node.
    pub dropped: BTreeMap<NodeId, usize>,
    /// The number of partitions that went through unclean recovery.
    pub losses: usize,
}

impl EntriesSummary {
    fn add(&mut self, old: &Entry, new: &Entry, kind: &EntryChangeKind, map: MapContext<'_>) {
        // Find the owner's node. Try the entry first, because the owner may no longer be a member.
        let node_of = |entry: &Entry| {
            let incarnation = entry.owner?.incarnation;
            let listed = entry
                .listed
                .iter()
                .find(|replica| replica.incarnation == incarnation);
            listed
                .map(|replica| &replica.node)
                .or_else(|| Some(map.member(incarnation)?.0))
                .cloned()
        };
        // Count the change of owner, then the added replicas, then the dropped ones.
        if new.epoch != old.epoch
            && let Some(node) = node_of(new)
        {
            let reason = match (node_of(old), kind) {
                (None, _) => Reason::NoOwner,
                (Some(old), EntryChangeKind::HandOver(_)) => Reason::HandOver(old),
                (Some(old), _) => Reason::Replaced(old),
            };
            *self
                .elected
                .entry(reason)
                .or_default()
                .entry(node)
                .or_default() += 1;
        }
        for replica in new
            .listed
            .iter()
            .filter(|replica| !old.listed.contains(replica))
        {
            let counts = if replica.is_in_sync() {
                &mut self.added_in_sync
            } else {
                &mut self.added_temporary
            };
            *counts.entry(replica.node.clone()).or_default() += 1;
        }
        for replica in old
            .listed
            .iter()
            .filter(|replica| !new.lists(replica.incarnation))
        {
            *self.dropped.entry(replica.node.clone()).or_default() += 1;
        }
        if new.loss != old.loss {
            self.losses += 1;
        }
    }

    /// Merges the summary of later records into this one.
    pub fn extend(&mut self, later: Self) {
        let add = |sums: &mut BTreeMap<NodeId, usize>, counts: BTreeMap<NodeId, usize>| {
            for (node, count) in counts {
                *sums.entry(node).or_default() += count;
            }
        };
        for (reason, counts) in later.elected {
            add(self.elected.entry(reason).or_default(), counts);
        }
        add(&mut self.added_in_sync, later.added_in_sync);
        add(&mut self.added_temporary, later.added_temporary);
        add(&mut self.dropped, later.dropped);
        self.losses += later.losses;
    }

    /// Returns the number of ownership changes.
    pub fn elections(&self) -> usize {
        self.elected.values().flat_map(BTreeMap::values).sum()
    }
}

/// Formats per-node counts, spelling out only the first: "n1 takes over 683 partitions, n3 681".
fn format_counts(counts: &BTreeMap<NodeId, usize>, verb: &str) -> String {
    let part = |(index, (node, count)): (usize, (&NodeId, &usize))| match (index, count) {
        (0, 1) => format!("{node} {verb} 1 partition"),
        (0, _) => format!("{node} {verb} {count} partitions"),
        _ => format!("{node} {count}"),
    };
    let parts: Vec<String> = counts.iter().enumerate().map(part).collect();
    parts.join(", ")
}

impl fmt::Display for EntriesSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let election = |(reason, counts)| {
            let new_owners = format_counts(counts, "takes over");
            match reason {
                &Reason::NoOwner => format!("the cluster starts: {new_owners}"),
                Reason::Replaced(node) => format!("{node} has stopped or restarted: {new_owners}"),
                Reason::HandOver(node) => format!("{node} hands off: {new_owners}"),
            }
        };
        let mut parts: Vec<String> = self.elected.iter().map(election).collect();
        if self.losses > 0 {
            let count = self.losses;
            parts.push(format!(
                "{count} partitions resume after an unclean recovery"
            ));
        }
        parts.push(format_counts(&self.dropped, "is dropped from"));
        parts.push(format_counts(
            &self.added_temporary,
            "is a temporary replica for",
        ));
        parts.push(format_counts(&self.added_in_sync, "is in sync for"));
        parts.retain(|part| !part.is_empty());
        f.write_str(&parts.join("; "))
    }
}

#[cfg(test)]
mod tests;
