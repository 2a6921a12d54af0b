//! The partition map: what a majority of the nodes has agreed on. `docs/concepts/replication.md` has the
//! rules.
//!
//! The map changes only by [`Record`]s, which all nodes apply in the same order. A node *submits* a
//! record, and repeats that until its own map shows the result. So a record may come late, twice or
//! never, and each one names the state that it is meant for. This module does not order the
//! records: in a node Raft does that, and in a simulation a list.
//!
//! | | |
//! | --- | --- |
//! | `members` | the records about members, and what they do to the map |
//! | `directory` | how the map recognizes a data directory |
//! | `identity` | the cluster ID, and which peers a node rejects |
//! | `entries` | what the map says about each partition, and how that changes |
//! | `applicant` | which of these records a process submits about itself |
//! | `coordinator`, `elections` | which records the coordinator submits |
//! | `voters` | who keeps the log of the records, and which of these nodes vote |
//! | `founding` | how a node finds a map, or founds one |

mod applicant;
pub mod bootstrap;
mod coordinator;
mod directory;
mod elections;
mod entries;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
pub mod identity;
mod members;
#[cfg(test)]
pub mod tests;
pub mod voters;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use self::applicant::{Applicant, ExclusiveResources};
pub use self::coordinator::{Coordinator, LEASE, LEASES_OVER};
pub use self::directory::{
    Coverage, DirectoryId, DirectoryToken, Provenance, TOKENS_MAX, tokens_with,
};
pub use self::entries::{
    Entries, EntriesSummary, Entry, EntryChange, EntryChangeKind, EntryChanges, FormerReplica,
    NamedCopy, Owner, ProposedCopy, Reason,
};
pub use self::members::{AcceptedLoss, Join, LOSSES_MAX, MEMBERS_MAX, MapMemberChange, Removal};
use ringpost_base::id::{Generation, NodeId};

/// Names one generation of the map. Each founding begins one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MapId {
    /// 1 for a new cluster, and one more with each later founding. 0 before a node knows a map.
    pub generation: u32,
    /// A random number. It tells apart two clusters with one name.
    pub name: u64,
}

/// How much of a map a node has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Stamp {
    pub map: MapId,
    /// Number of records that were applied, in this generation and those before it.
    pub index: u64,
}

/// What the map names in place of a node: one process without a disk, or an intact data directory.
/// A random number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

/// A random number by which the map knows one process. A data directory has those of its last
/// processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token(pub u64);

/// A node that belongs to the cluster, whether it lives or not.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct MapMember {
    /// The start of the last process that has joined, as gossip has it.
    pub process: Generation,
    pub incarnation: Incarnation,
    pub directory: DirectoryId,
    pub has_disk: bool,
    /// The process had copies of partitions when it joined.
    pub had_copies: bool,
    /// The process is leaving for good, and no longer counts for `--min-copies auto`.
    pub is_leaving: bool,
    /// The process has joined this generation of the map, and not only an earlier one.
    pub has_joined: bool,
    pub token: Token,
    /// The address and the data directory of the process.
    pub resources: ExclusiveResources,
    /// For how long the process has been absent, as far as coordinators have recorded it.
    pub absent: Duration,
    /// The index of the last record that has changed this member. A record that was made before
    /// that is late.
    pub version: u64,
}

/// A change of the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A process becomes the member with its `--id`.
    Join(Join),
    /// A member has begun to leave for good. A restart needs no record.
    Leaving { node: NodeId, version: u64 },
    /// A member no longer belongs to the cluster. Partitions that need its directory keep waiting.
    Remove {
        node: NodeId,
        version: u64,
        reason: Removal,
    },
    /// An operator gives up the member or the missing directory with this version, and accepts the
    /// loss of whatever only it has.
    AcceptLoss {
        node: NodeId,
        version: u64,
        unix_ms: u64,
    },
    /// The cluster has accepted its first write.
    Established,
    /// A member has been absent for so long, or is back if the time is zero. The next coordinator
    /// counts on from there.
    Absence {
        node: NodeId,
        version: u64,
        absent: Duration,
    },
    /// No holder that was gone at this value of [`PartitionMap::awaits_leases`] can still have a
    /// lease.
    LeasesOver { index: u64 },
    /// The elections of the coordinator, or the proposals of an owner.
    Entries(EntryChanges),
}

/// What a record has changed. Its text is the line of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapChange {
    Member {
        node: NodeId,
        change: MapMemberChange,
    },
    LeasesOver,
    Established,
    Entries(EntriesSummary),
}

impl fmt::Display for MapChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member { node, change } => write!(f, "{node} {change}"),
            Self::Entries(summary) => summary.fmt(f),
            Self::Established => f.write_str("the cluster has accepted its first write"),
            Self::LeasesOver => f.write_str("the leases of all former holders have ended"),
        }
    }
}

/// The agreed state of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionMap {
    pub stamp: Stamp,
    /// The cluster ID: a random number from the first bootstrap.
    pub cluster: u64,
    /// The cluster has accepted a write, so it never dissolves.
    pub is_established: bool,
    /// A holder that is neither here nor in `missing` is *gone*.
    pub members: BTreeMap<NodeId, MapMember>,
    /// Data directories whose node was removed or came back with another one, as their last member
    /// records. Each stays until it returns, no entry refers to it, or an operator gives it up.
    pub missing: Vec<(NodeId, MapMember)>,
    /// The last [`LOSSES_MAX`] losses that operators accepted, oldest first.
    pub losses: Vec<AcceptedLoss>,
    /// The index of the last record that has ended a holder which may still have a lease. `None`
    /// when all such leases are over.
    pub awaits_leases: Option<u64>,
    /// The index of the last record that has removed a member. It stands for the version of each
    /// node that is no member.
    pub last_removal: u64,
    pub entries: Entries,
}

impl PartitionMap {
    /// Returns the first map of a new cluster. It has no members: each process joins by a record.
    pub fn founded(name: u64) -> Self {
        let map = MapId {
            generation: 1,
            name,
        };
        Self {
            stamp: Stamp { map, index: 0 },
            cluster: name,
            ..Self::default()
        }
    }

    /// Returns the first map of the generation `id`, which is founded from this map. Without
    /// `is_exact`, this map may lack records that its generation has committed.
    #[must_use]
    pub fn refounded(&self, id: MapId, is_exact: bool) -> Self {
        let mut map = self.clone();
        let index = self.stamp.index + 1;
        map.stamp = Stamp { map: id, index };
        for member in map.members.values_mut() {
            (member.has_joined, member.version) = (false, index);
        }
        let missing = self.missing.iter().map(|(node, member)| (node, member));
        let disks = self
            .members
            .iter()
            .chain(missing)
            .filter(|(_, member)| member.has_disk);
        let disks: Vec<_> = disks
            .map(|(node, member)| FormerReplica {
                node: node.clone(),
                directory: member.directory,
            })
            .collect();
        map.entries = self.entries.refounded(map.stamp, is_exact, &disks);
        if !is_exact && self.members.len() > 1 {
            // The missing records may have named holders that this map does not know, and those may
            // still have leases. That cannot happen with a single member: its last process must
            // have ended, or there would be no new founding.
            map.awaits_leases = Some(index);
        }
        map
    }

    /// Applies the next record. Returns `None` if it is late or repeated, and so has changed
    /// nothing but the index.
    pub fn apply(&mut self, record: &Record) -> Option<MapChange> {
        self.stamp.index += 1;
        let change = self.change(record);
        let entries = &self.entries.all;
        self.missing.retain(|(_, member)| {
            member.has_disk
                && entries
                    .iter()
                    .any(|entry| entry.refers_to(member.directory))
        });
        change
    }

    fn change(&mut self, record: &Record) -> Option<MapChange> {
        let (node, change) = match record {
            Record::Join(join) => (&join.node, members::join(self, join)),
            Record::Leaving { node, version } => (node, members::leave(self, node, *version)),
            Record::Remove {
                node,
                version,
                reason,
            } => (node, members::remove(self, node, *version, *reason)),
            Record::Absence {
                node,
                version,
                absent,
            } => (node, members::note_absence(self, node, *version, *absent)),
            Record::AcceptLoss {
                node,
                version,
                unix_ms,
            } => (node, members::accept_loss(self, node, *version, *unix_ms)),
            Record::Established => {
                let was_established = std::mem::replace(&mut self.is_established, true);
                return (!was_established).then_some(MapChange::Established);
            }
            Record::Entries(changes) => {
                let context = entries::MapContext {
                    stamp: self.stamp,
                    members: &self.members,
                    missing: &self.missing,
                    awaits_leases: self.awaits_leases.is_some(),
                };
                let summary = self.entries.apply(context, changes);
                return (summary != EntriesSummary::default())
                    .then_some(MapChange::Entries(summary));
            }
            Record::LeasesOver { index } => {
                let awaited = self.awaits_leases.take_if(|awaited| awaited == index);
                return awaited.map(|_| MapChange::LeasesOver);
            }
        };
        let node = node.clone();
        change.map(|change| MapChange::Member { node, change })
    }

    /// Merges all changes of entries into one last record, and leaves out those that are late or
    /// repeated. Reordering is safe, because submitted records have no guaranteed order. Merging
    /// pays, because each record costs every node of the cluster some work, however small it is.
    pub fn condense(&self, records: impl IntoIterator<Item = Record>) -> Vec<Record> {
        let (mut others, mut unix_us) = (Vec::new(), 0);
        let mut by_partition = BTreeMap::<_, EntryChange>::new();
        for record in records {
            let Record::Entries(changes) = record else {
                others.push(record);
                continue;
            };
            unix_us = changes.unix_us.max(unix_us);
            for change in changes.all {
                let is_late = change.version < self.entries.of(change.partition).version;
                let earlier = by_partition.get(&change.partition);
                if !is_late && earlier.is_none_or(|earlier| earlier.version < change.version) {
                    by_partition.insert(change.partition, change);
                }
            }
        }
        let all: Vec<_> = by_partition.into_values().collect();
        others.extend((!all.is_empty()).then_some(Record::Entries(EntryChanges { unix_us, all })));
        others
    }

    /// Returns the record that removes a member of this map.
    pub fn removal(&self, node: &NodeId, reason: Removal) -> Option<Record> {
        self.members.get(node).map(|member| Record::Remove {
            node: node.clone(),
            version: member.version,
            reason,
        })
    }

    /// Returns the records that give up the missing directories of a node, and the member itself
    /// unless it `stays`.
    pub fn loss_acceptances(&self, node: &NodeId, stays: bool, unix_ms: u64) -> Vec<Record> {
        let member = self.members.get(node).filter(|_| !stays);
        let record = |lost: &MapMember| Record::AcceptLoss {
            node: node.clone(),
            version: lost.version,
            unix_ms,
        };
        self.missing_of(node).chain(member).map(record).collect()
    }

    /// Returns the missing directories of a node, oldest first.
    pub fn missing_of(&self, node: &NodeId) -> impl Iterator<Item = &MapMember> {
        let missing = self.missing.iter().filter(move |(id, _)| id == node);
        missing.map(|(_, member)| member)
    }

    /// Returns the current directory of a node, and then its missing ones.
    pub fn directories_of(&self, node: &NodeId) -> impl Iterator<Item = &MapMember> {
        let current = self.members.get(node).into_iter();
        current.chain(self.missing_of(node))
    }

    /// Returns the accepted loss by which a data directory was forced out, if it was.
    fn loss_of(&self, node: &NodeId, provenance: Provenance<'_>) -> Option<&AcceptedLoss> {
        self.losses.iter().find(|loss| {
            loss.node == *node && loss.member.has_disk && provenance.is_directory_of(&loss.member)
        })
    }

    /// Returns true if the cluster goes on without `node`: another member has joined, and does not
    /// drain.
    pub fn goes_on_without(&self, node: &NodeId) -> bool {
        let mut others = self.members.iter().filter(|(id, _)| *id != node);
        others.any(|(_, member)| member.has_joined && !member.is_leaving)
    }
}

/// What one node knows of the map, and of its own role in it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Standing {
    pub map: Arc<PartitionMap>,
    /// This node's holder, once this process has joined this generation of the map.
    pub incarnation: Option<Incarnation>,
    /// The end of this node's lease, as time since the start of the node. Until then it counts as
    /// having a majority.
    pub lease_until: Duration,
    pub coordinator: Option<NodeId>,
    /// Sorted.
    pub voters: Vec<NodeId>,
    /// How often this process has given up its map for one that does not descend from it. The
    /// copies that it had before belong to another history. [`PartitionMap::cluster`] does not
    /// always show that, because two rival maps may have a common ancestor.
    pub maps_given_up: u32,
    pub obstacles: Obstacles,
}

impl Standing {
    /// Compares everything but the map and the lease.
    pub fn has_same_role(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation
            && self.coordinator == other.coordinator
            && self.voters == other.voters
            && self.maps_given_up == other.maps_given_up
            && self.obstacles == other.obstacles
    }
}

/// What keeps a node from bootstrapping or voting, for operators.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Obstacles {
    /// Before the first bootstrap: the seed addresses that have not responded.
    pub missing_seeds: Vec<String>,
    /// Before the first bootstrap: how many more nodes `--min-members` requires.
    pub missing_members: usize,
    /// Without a quorum: the members that are running without their data directories.
    pub without_directory: Vec<NodeId>,
    /// This node cannot write its Raft log, so it does not vote.
    pub has_failed_log: bool,
}

impl Obstacles {
    /// Returns true if the first bootstrap is waiting for other nodes.
    pub fn awaits_bootstrap(&self) -> bool {
        !self.missing_seeds.is_empty() || self.missing_members > 0
    }
}
