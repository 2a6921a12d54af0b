//! What the map says about each partition: its epoch, its owner, and the copies that have every
//! committed operation.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock};

use ringpost_base::id::NodeId;

use super::{DirectoryId, Incarnation, MapMember, Stamp};
use crate::epoch::{EpochId, Offset, Process};
use crate::ring::PartitionId;

/// The process that owns a partition in one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub incarnation: Incarnation,
    pub process: Process,
}

/// A copy that an entry names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedCopy {
    /// The node of the holder. When the holder is gone, this node may still have most of the copy.
    pub node: NodeId,
    pub directory: DirectoryId,
    pub incarnation: Incarnation,
    /// 0 for an in-sync copy. A stand-in has the operations from this offset on.
    pub first: Offset,
}

impl NamedCopy {
    /// Returns true if the copy has every committed operation, and false for a stand-in.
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

/// A replica that an entry no longer names, but may still need; see [`Entry::former`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FormerReplica {
    pub node: NodeId,
    pub directory: DirectoryId,
}

/// A copy that an owner wants its entry to name; see [`NamedCopy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposedCopy {
    pub incarnation: Incarnation,
    pub first: Offset,
}

/// What the map says about one partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    /// The index of the record that has changed the entry last.
    pub version: u64,
    pub epoch: EpochId,
    /// The index of the record that has begun the epoch.
    pub elected: u64,
    /// `None` until the first election of a generation. An owner that is not in sync only tries to
    /// rebuild the partition.
    pub owner: Option<Owner>,
    /// The in-sync copies and the stand-ins. Their holders may be gone.
    pub named: Vec<NamedCopy>,
    /// Nodes that may have the partition although they are not named: those that have left the
    /// entry while it has a stand-in, and all that may have had it under a map in doubt.
    pub former: Vec<FormerReplica>,
    /// False until the partition has had its first copy.
    pub has_past: bool,
    /// The last epoch in which the partition has begun again after a loss.
    pub loss: Option<EpochId>,
}

impl Entry {
    /// Returns the copies that have every committed operation.
    pub fn in_sync(&self) -> impl Iterator<Item = &NamedCopy> {
        self.named.iter().filter(|copy| copy.is_in_sync())
    }

    /// Returns the copies that have only the new operations.
    pub fn temp_replicas(&self) -> impl Iterator<Item = &NamedCopy> {
        self.named.iter().filter(|copy| !copy.is_in_sync())
    }

    /// Returns true if the entry names this holder, in sync or as a stand-in.
    pub fn names(&self, incarnation: Incarnation) -> bool {
        self.named
            .iter()
            .any(|copy| copy.incarnation == incarnation)
    }

    /// Returns true if this holder has every committed operation.
    pub fn is_in_sync(&self, incarnation: Incarnation) -> bool {
        self.in_sync().any(|copy| copy.incarnation == incarnation)
    }

    /// Returns true if this node may have a copy from which the partition could be rebuilt.
    pub fn mentions(&self, node: &NodeId) -> bool {
        self.named.iter().any(|copy| copy.node == *node) || self.has_former(node)
    }

    /// Returns true if this node has one of the [former replicas](Self::former).
    pub fn has_former(&self, node: &NodeId) -> bool {
        self.former.iter().any(|former| former.node == *node)
    }

    /// Like [`Self::mentions`], for one data directory of a node.
    pub fn refers_to(&self, directory: DirectoryId) -> bool {
        self.named.iter().any(|copy| copy.directory == directory)
            || self
                .former
                .iter()
                .any(|former| former.directory == directory)
    }

    /// Returns the change that is meant for this very state of the entry.
    pub fn change(&self, partition: PartitionId, kind: EntryChangeKind) -> EntryChange {
        EntryChange {
            partition,
            epoch: self.epoch,
            version: self.version,
            kind,
        }
    }
}

/// A change of one entry. It counts only if the entry still has this epoch and this version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryChange {
    pub partition: PartitionId,
    pub epoch: EpochId,
    pub version: u64,
    pub kind: EntryChangeKind,
}

/// The ways in which an entry changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryChangeKind {
    /// The coordinator gives the partition to this holder, in a new epoch. The named copies stay.
    Elect(Incarnation),
    /// The same, because the owner asks for it.
    HandOver(Incarnation),
    /// The owner replaces the named copies. It stays in sync itself.
    Name(Vec<ProposedCopy>),
    /// An owner that was not in sync has all that is left of the partition, and becomes its only
    /// named copy.
    Rebuilt { is_loss: bool },
}

/// The changes of entries in one record: at most one for each partition, unless a node repeats
/// itself.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EntryChanges {
    /// The wall clock of the node that submits them, in microseconds since the Unix epoch. It
    /// becomes a part of new epochs.
    pub unix_us: u64,
    pub all: Vec<EntryChange>,
}

/// The entries of all partitions. A clone shares them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entries {
    /// By partition, up to the last one that has had a change.
    pub all: Vec<Arc<Entry>>,
    /// The index of the last record that has changed an owner.
    pub last_election: u64,
}

/// What the rest of the map contributes to a change of entries.
#[derive(Debug, Clone, Copy)]
pub(super) struct MapContext<'a> {
    /// The stamp of the map with this record.
    pub stamp: Stamp,
    pub members: &'a BTreeMap<NodeId, MapMember>,
    pub missing: &'a [(NodeId, MapMember)],
    /// A holder that is gone may still run under its lease.
    pub awaits_leases: bool,
}

impl<'a> MapContext<'a> {
    fn member(&self, incarnation: Incarnation) -> Option<(&'a NodeId, &'a MapMember)> {
        self.members
            .iter()
            .find(|(_, member)| member.incarnation == incarnation)
    }

    fn is_gone(&self, copy: &NamedCopy) -> bool {
        self.member(copy.incarnation).is_none()
    }

    fn missing(&self) -> impl Iterator<Item = DirectoryId> {
        self.missing.iter().map(|(_, member)| member.directory)
    }

    /// Returns true unless the directory was given up, or was the memory of a process that exited.
    fn may_exist(&self, directory: DirectoryId) -> bool {
        let present = self.members.values().map(|member| member.directory);
        present.chain(self.missing()).any(|id| id == directory)
    }
}

impl Entries {
    /// Returns the entry of a partition.
    pub fn of(&self, partition: PartitionId) -> &Arc<Entry> {
        static NEW: LazyLock<Arc<Entry>> = LazyLock::new(Arc::default);
        self.all.get(partition.get()).unwrap_or(&NEW)
    }

    /// Returns true if some partition names this holder.
    pub fn names(&self, incarnation: Incarnation) -> bool {
        self.all.iter().any(|entry| entry.names(incarnation))
    }

    /// Applies those changes that are meant for the present state of their entries.
    pub(super) fn apply(&mut self, map: MapContext<'_>, changes: &EntryChanges) -> EntriesSummary {
        let mut summary = EntriesSummary::default();
        for change in &changes.all {
            let old = self.of(change.partition);
            if (old.epoch, old.version) != (change.epoch, change.version) {
                continue;
            }
            // A change that breaks a rule still raises the version. Its owner waits for a newer
            // entry, and would otherwise repeat the change for ever.
            let new = changed(old, &change.kind, map, changes.unix_us);
            let mut new = new.unwrap_or_else(|| Entry::clone(old));
            new.version = map.stamp.index;
            // In a later generation, an entry that has never changed may be one whose records were
            // all lost. So assume that the partition had data.
            new.has_past |= old.version == 0 && map.stamp.map.generation > 1;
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

    /// Returns the entries with which a later generation begins. Every partition needs a new
    /// election, because its owner may have an open proposal that only the old generation knew. A
    /// map that is not exact may name the wrong copies, so it names none, and any of the `disks`
    /// may have the newest one.
    pub(super) fn refounded(&self, stamp: Stamp, is_exact: bool, disks: &[FormerReplica]) -> Self {
        let refounded = |old: &Arc<Entry>| {
            let mut entry = Entry::clone(old);
            (entry.owner, entry.version) = (None, stamp.index);
            if !is_exact {
                let named = std::mem::take(&mut entry.named);
                entry.former.extend(named.iter().map(NamedCopy::to_former));
                entry.former.extend_from_slice(disks);
                entry.former.sort();
                entry.former.dedup();
                entry.has_past = true;
            }
            Arc::new(entry)
        };
        Self {
            all: self.all.iter().map(refounded).collect(),
            last_election: self.last_election,
        }
    }
}

/// Returns an entry after a change, or `None` if the change breaks a rule.
fn changed(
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
                began_us: unix_us,
            };
        }
        EntryChangeKind::Name(copies) => {
            let owner = old.owner?.incarnation;
            let named = |copy: &ProposedCopy| {
                let (node, member) = map.member(copy.incarnation)?;
                Some(NamedCopy {
                    node: node.clone(),
                    directory: member.directory,
                    incarnation: copy.incarnation,
                    first: copy.first,
                })
            };
            new.named = copies.iter().map(named).collect::<Option<_>>()?;
            // Only an in-sync owner may change the named copies, and it must stay in sync itself.
            if !old.is_in_sync(owner) || !new.is_in_sync(owner) {
                return None;
            }
            // While there is a stand-in, remember the nodes that were in sync before (rule 8).
            let has_temp_replica = new.temp_replicas().next().is_some();
            let mut former = old.former.clone();
            former.extend(old.in_sync().map(NamedCopy::to_former));
            former.retain(|former| {
                let is_back = new.in_sync().any(|copy| copy.directory == former.directory);
                has_temp_replica && !is_back && map.may_exist(former.directory)
            });
            former.sort();
            former.dedup();
            new.former = former;
        }
        EntryChangeKind::Rebuilt { is_loss } => {
            let incarnation = old.owner?.incarnation;
            // A loss needs all in-sync copies gone, their leases over, and no missing directory
            // that could have more data (rules 10 and 11).
            // Without a loss the partition must be new, or a stand-in must have had the last
            // operations (rule 9).
            let is_allowed = if *is_loss {
                old.in_sync().all(|copy| map.is_gone(copy))
                    && !map.awaits_leases
                    && !map.missing().any(|directory| old.refers_to(directory))
            } else {
                !old.has_past || old.temp_replicas().any(|copy| !map.is_gone(copy))
            };
            let (node, member) = map.member(incarnation).filter(|_| is_allowed)?;
            new.named = vec![NamedCopy {
                node: node.clone(),
                directory: member.directory,
                incarnation,
                first: 0,
            }];
            (new.former, new.has_past) = (Vec::new(), true);
            new.loss = is_loss.then_some(old.epoch).or(old.loss);
        }
    }
    Some(new)
}

/// Why partitions have another owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// They had none in this generation of the map.
    NoOwner,
    /// The coordinator has replaced the owner on this node.
    Down(NodeId),
    /// The owner on this node has asked for it.
    HandOver(NodeId),
}

/// What records have done to the entries, for the log and the metrics.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EntriesSummary {
    /// The number of partitions that each node has taken over, by the reason.
    pub elected: BTreeMap<Reason, BTreeMap<NodeId, usize>>,
    /// The number of partitions in which each node has become in sync.
    pub entered: BTreeMap<NodeId, usize>,
    /// The number of partitions in which each node has become a stand-in.
    pub standing_in: BTreeMap<NodeId, usize>,
    /// The number of partitions that no longer name each node.
    pub left: BTreeMap<NodeId, usize>,
    /// The number of partitions that begin again after a loss.
    pub losses: usize,
}

impl EntriesSummary {
    fn add(&mut self, old: &Entry, new: &Entry, kind: &EntryChangeKind, map: MapContext<'_>) {
        let node_of = |entry: &Entry| {
            let incarnation = entry.owner?.incarnation;
            let named = entry
                .named
                .iter()
                .find(|copy| copy.incarnation == incarnation);
            let node = named.map(|copy| &copy.node);
            node.or_else(|| Some(map.member(incarnation)?.0)).cloned()
        };
        if let Some(node) = node_of(new).filter(|_| new.epoch != old.epoch) {
            let reason = match (node_of(old), kind) {
                (None, _) => Reason::NoOwner,
                (Some(old), EntryChangeKind::HandOver(_)) => Reason::HandOver(old),
                (Some(old), _) => Reason::Down(old),
            };
            *self
                .elected
                .entry(reason)
                .or_default()
                .entry(node)
                .or_default() += 1;
        }
        for copy in new.named.iter().filter(|copy| !old.named.contains(copy)) {
            let counts = if copy.is_in_sync() {
                &mut self.entered
            } else {
                &mut self.standing_in
            };
            *counts.entry(copy.node.clone()).or_default() += 1;
        }
        for copy in old.named.iter().filter(|copy| !new.names(copy.incarnation)) {
            *self.left.entry(copy.node.clone()).or_default() += 1;
        }
        self.losses += usize::from(new.loss != old.loss);
    }

    /// Adds what later records have done.
    pub fn extend(&mut self, later: Self) {
        let add = |sums: &mut BTreeMap<NodeId, usize>, counts: BTreeMap<NodeId, usize>| {
            for (node, count) in counts {
                *sums.entry(node).or_default() += count;
            }
        };
        for (reason, counts) in later.elected {
            add(self.elected.entry(reason).or_default(), counts);
        }
        add(&mut self.entered, later.entered);
        add(&mut self.standing_in, later.standing_in);
        add(&mut self.left, later.left);
        self.losses += later.losses;
    }

    /// Returns the number of partitions that have another owner.
    pub fn elections(&self) -> usize {
        self.elected.values().flat_map(BTreeMap::values).sum()
    }
}

/// Writes the first count as a sentence, and the others briefly: "n1 takes over 683 partitions, n3
/// 681".
fn sentence(counts: &BTreeMap<NodeId, usize>, verb: &str) -> String {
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
            let who = sentence(counts, "takes over");
            match reason {
                &Reason::NoOwner => format!("the map is new: {who}"),
                Reason::Down(node) => format!("{node} is down: {who}"),
                Reason::HandOver(node) => format!("{node} hands over: {who}"),
            }
        };
        let mut parts: Vec<String> = self.elected.iter().map(election).collect();
        if self.losses > 0 {
            let count = self.losses;
            parts.push(format!(
                "{count} partitions begin again from what is left of them"
            ));
        }
        parts.push(sentence(&self.left, "is out of"));
        parts.push(sentence(&self.standing_in, "stands in for"));
        parts.push(sentence(&self.entered, "is in sync for"));
        parts.retain(|part| !part.is_empty());
        f.write_str(&parts.join("; "))
    }
}

#[cfg(test)]
mod tests;
