//! The partition map: the authoritative record of the cluster's members, and of each partition's
//! owner and replicas.
//!
//! Gossip and the ring, in `ringpost-cluster`, only supply hints: where each partition *should* be.
//! The map records where it actually *is*, and converges on the ring as fast as data can be
//! transferred. A wrong suspicion can cause an unnecessary failover, but ownership changes only
//! through the map, so safety never depends on gossip being accurate.
//!
//! The map is a replicated state machine. It changes only through [`Record`]s, which every node
//! applies in the same order. This crate does not do the ordering: Raft does in a real node, and a
//! plain list does in simulations.
//!
//! A node *submits* a record and retries until its own map reflects the change, so a record can
//! arrive late, more than once, or not at all. To make that safe, records specify the version that
//! they apply to, and are ignored otherwise.
//!
//! The map refers to nodes by [`Incarnation`] rather than by ID, because a node can restart with
//! less data than it acknowledged. An incarnation is *gone* once it has been replaced or removed.
//! `docs/internals/replication.md` specifies the full protocol.
//!
//! - `members` and `entries` apply the records for members and for partitions.
//! - `registration` decides which records a process submits about itself.
//! - `coordinator` and `elections` decide which records the coordinator writes.
//! - `directory` recognizes data directories across restarts.
//! - [`identity`] rejects peers from other clusters.
//! - [`voters`] chooses the Raft voters.
//! - [`bootstrap`] finds an existing map or creates a new one.
//! - [`epoch`] defines the identifiers that the map shares with the replication layer.
//! - [`advertised`] and [`uneven_zones`] interpret what gossip reports about the members.
//!
//! # Terminology
//!
//! Three terms have one meaning in gossip and another in the map:
//!
//! | Term | In gossip | In the map |
//! | --- | --- | --- |
//! | member | A node that gossip knows about | A node that has joined and not been removed |
//! | generation | One process of a node, by start time | One Raft group, started by a bootstrap |
//! | incarnation | SWIM's counter for refuting suspicion | A node's identity until it loses data |

// Time and random seeds must be passed in as arguments. `clippy.toml` lists the forbidden calls.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod advertised;
pub mod bootstrap;
mod coordinator;
mod directory;
mod elections;
mod entries;
pub mod epoch;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
pub mod identity;
mod members;
mod registration;
#[cfg(test)]
pub mod tests;
pub mod uneven_zones;
pub mod voters;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use self::coordinator::{Coordinator, LEASE, LEASES_OVER};
pub use self::directory::{
    Coverage, DirectoryId, DirectoryToken, Provenance, TOKENS_MAX, tokens_with,
};
pub use self::entries::{
    Entries, EntriesSummary, Entry, EntryChange, EntryChangeKind, EntryChanges, FormerReplica,
    ListedReplica, Owner, ProposedReplica, Reason,
};
pub use self::members::{AcceptedLoss, Join, LOSSES_MAX, MEMBERS_MAX, MapMemberChange, Removal};
pub use self::registration::{ExclusiveResources, Registration};
use ringpost_base::id::{Generation, NodeId};
use ringpost_common::rpc::{LIST_MAX, are_safe, safe_integer};
use serde::{Deserialize, Serialize};

/// Maximum absence in a decoded member or record, so that adding to it cannot overflow.
const ABSENCE_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// Identifies one generation of the map. Every bootstrap starts a new generation.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct MapId {
    /// Starts at 1 and increases with each bootstrap. 0 means that the node has no map yet.
    pub generation: u32,
    /// A random number that distinguishes generations that were bootstrapped independently.
    pub name: u64,
}

/// The version of a map: its generation and the number of records applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Stamp {
    pub map: MapId,
    /// The number of records applied, including those of earlier generations.
    #[serde(deserialize_with = "safe_integer")]
    pub index: u64,
}

/// A random number that identifies a node for as long as it loses no data. It corresponds to an
/// intact data directory, or to one run of a diskless process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// A random number that identifies one process to the map. A data directory stores the tokens of
/// its most recent processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token(pub u64);

/// A node that belongs to the cluster, whether it is up or down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct MapMember {
    /// The gossip generation of the last process that joined.
    pub process: Generation,
    pub incarnation: Incarnation,
    pub directory: DirectoryId,
    pub has_disk: bool,
    /// Whether the process held replicas when it joined.
    pub had_replicas: bool,
    /// Whether the process is leaving permanently, and so no longer counts toward
    /// `--min-replicas auto`.
    pub is_leaving: bool,
    /// Whether the process has joined the current generation of the map, as opposed to an earlier
    /// one.
    pub has_joined: bool,
    pub token: Token,
    /// The process's peer address and data directory.
    pub resources: ExclusiveResources,
    /// How long the process has been absent, as last recorded by a coordinator.
    pub absent: Duration,
    /// The index of the last record that changed this member. Records created before then are
    /// ignored.
    pub version: u64,
}

impl MapMember {
    /// Returns true if a decoded value is within bounds.
    fn is_valid(&self) -> bool {
        are_safe(&[self.process.0, self.version])
            && self.absent <= ABSENCE_MAX
            && self.resources.is_valid()
    }
}

/// A command for the map's state machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A process becomes the member for its `--id`.
    Join(Join),
    /// A member has started to leave permanently. A restart needs no record.
    Leaving { node: NodeId, version: u64 },
    /// Removes a member. Partitions that need its directory keep waiting for it.
    Remove {
        node: NodeId,
        version: u64,
        reason: Removal,
    },
    /// An operator abandons the member or missing directory with this version, accepting the loss
    /// of any data stored only there.
    AcceptLoss {
        node: NodeId,
        version: u64,
        unix_ms: u64,
    },
    /// The cluster has accepted its first write.
    Established,
    /// Checkpoints how long a member has been absent, so that the next coordinator can resume
    /// counting. Zero means that the member has returned.
    Absence {
        node: NodeId,
        version: u64,
        absent: Duration,
    },
    /// All leases have expired for the incarnations that were gone when
    /// [`PartitionMap::awaits_leases`] had this value.
    LeasesOver { index: u64 },
    /// A batch of elections by the coordinator, or of proposals by owners.
    Entries(EntryChanges),
}

impl Record {
    /// Returns true if a decoded value is within bounds.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Join(join) => join.is_valid(),
            Self::Leaving { version, .. } | Self::Remove { version, .. } => are_safe(&[*version]),
            Self::AcceptLoss {
                version, unix_ms, ..
            } => are_safe(&[*version, *unix_ms]),
            Self::Established => true,
            Self::Absence {
                version, absent, ..
            } => are_safe(&[*version]) && *absent <= ABSENCE_MAX,
            Self::LeasesOver { index } => are_safe(&[*index]),
            Self::Entries(changes) => changes.is_valid(),
        }
    }
}

/// The effect of a record. Its `Display` output is the log message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
            Self::LeasesOver => f.write_str("the leases of all former incarnations have expired"),
        }
    }
}

/// The cluster state that all nodes agree on. See the [module documentation](self).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartitionMap {
    pub stamp: Stamp,
    /// The cluster ID, a random number generated by the first bootstrap.
    pub cluster: u64,
    /// Whether the cluster has ever accepted a write. A durable cluster that has done so never
    /// dissolves.
    pub is_established: bool,
    /// The current members. An incarnation that is neither here nor in `missing` can never return.
    #[serde(serialize_with = "members::serialize")]
    #[serde(deserialize_with = "members::deserialize")]
    pub members: BTreeMap<NodeId, MapMember>,
    /// The last member records of data directories whose node was removed or rejoined with a
    /// different directory. A directory stays here until it returns, no entry refers to it, or an
    /// operator abandons it.
    pub missing: Vec<(NodeId, MapMember)>,
    /// The last [`LOSSES_MAX`] losses that operators accepted, oldest first.
    pub losses: Vec<AcceptedLoss>,
    /// The index of the last record that ended an incarnation that may still hold a lease. `None`
    /// once all such leases have expired.
    pub awaits_leases: Option<u64>,
    /// The index of the last record that removed a member. It serves as the version of every
    /// non-member.
    pub last_removal: u64,
    pub entries: Entries,
}

impl PartitionMap {
    /// Returns the initial map of a new cluster. It has no members, because every process joins by
    /// submitting a record.
    pub fn initial(name: u64) -> Self {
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

    /// Returns the initial map of generation `id`, which succeeds this map. If `is_exact` is false,
    /// this map may be missing records that its generation committed.
    #[must_use]
    pub fn next_generation(&self, id: MapId, is_exact: bool) -> Self {
        // Every process must join the new generation again. Bumping the versions invalidates any
        // member records that are still in flight.
        let mut map = self.clone();
        let index = self.stamp.index + 1;
        map.stamp = Stamp { map: id, index };
        for member in map.members.values_mut() {
            member.has_joined = false;
            member.version = index;
        }
        // Collect every known data directory. If records were lost, any of them could hold a
        // replica of any partition.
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
        map.entries = self.entries.next_generation(map.stamp, is_exact, &disks);
        if !is_exact && self.members.len() > 1 {
            // The lost records may have added incarnations that this map does not know about, and
            // those may still hold leases. A single-member cluster is exempt: its previous process
            // must have exited, or there would be no new bootstrap.
            map.awaits_leases = Some(index);
        }
        map
    }

    /// Applies the next record. Returns `None` if there is no change to report, as for a late or
    /// duplicate record. The index advances either way.
    pub fn apply(&mut self, record: &Record) -> Option<MapChange> {
        self.stamp.index += 1;
        let change = self.dispatch(record);
        // A missing directory only matters while some entry refers to it.
        let entries = &self.entries.all;
        self.missing.retain(|(_, member)| {
            member.has_disk
                && entries
                    .iter()
                    .any(|entry| entry.refers_to(member.directory))
        });
        change
    }

    fn dispatch(&mut self, record: &Record) -> Option<MapChange> {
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
            } => (node, members::record_absence(self, node, *version, *absent)),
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
                let members = self.members.iter();
                let members = members
                    .map(|(node, member)| (member.incarnation, (node, member)))
                    .collect();
                let context = entries::MapContext {
                    stamp: self.stamp,
                    members: &members,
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

    /// Merges all entry changes into a single trailing record, dropping late and duplicate changes.
    ///
    /// Reordering is safe because submitted records have no guaranteed order. Merging is worthwhile
    /// because every record, however small, costs work on every node.
    pub fn coalesce(&self, records: impl IntoIterator<Item = Record>) -> Vec<Record> {
        let mut others = Vec::new();
        let mut unix_us = 0;
        let mut by_partition = BTreeMap::<_, EntryChange>::new();
        for record in records {
            let Record::Entries(changes) = record else {
                others.push(record);
                continue;
            };
            unix_us = changes.unix_us.max(unix_us);
            for change in changes.all {
                // Keep one change per partition: the first that is based on the newest version.
                let is_late = change.version < self.entries.of(change.partition).version;
                let earlier = by_partition.get(&change.partition);
                if !is_late && earlier.is_none_or(|earlier| earlier.version < change.version) {
                    by_partition.insert(change.partition, change);
                }
            }
        }
        let all: Vec<_> = by_partition.into_values().collect();
        if !all.is_empty() {
            others.push(Record::Entries(EntryChanges { unix_us, all }));
        }
        others
    }

    /// Returns the record that removes `node`, or `None` if it is not a member.
    pub fn removal(&self, node: &NodeId, reason: Removal) -> Option<Record> {
        self.members.get(node).map(|member| Record::Remove {
            node: node.clone(),
            version: member.version,
            reason,
        })
    }

    /// Returns the records that abandon a node's missing directories and, unless `keep_member` is
    /// true, the member itself.
    pub fn accept_loss_records(
        &self,
        node: &NodeId,
        keep_member: bool,
        unix_ms: u64,
    ) -> Vec<Record> {
        let member = self.members.get(node).filter(|_| !keep_member);
        let record = |lost: &MapMember| Record::AcceptLoss {
            node: node.clone(),
            version: lost.version,
            unix_ms,
        };
        self.missing_directories(node)
            .chain(member)
            .map(record)
            .collect()
    }

    /// Returns a node's missing directories, oldest first.
    pub fn missing_directories(&self, node: &NodeId) -> impl Iterator<Item = &MapMember> {
        self.missing
            .iter()
            .filter(move |(id, _)| id == node)
            .map(|(_, member)| member)
    }

    /// Returns a node's current directory, followed by its missing ones.
    pub fn directories_of(&self, node: &NodeId) -> impl Iterator<Item = &MapMember> {
        self.members
            .get(node)
            .into_iter()
            .chain(self.missing_directories(node))
    }

    /// Returns the accepted loss that forced out the given data directory, if any.
    fn loss_of(&self, node: &NodeId, provenance: Provenance<'_>) -> Option<&AcceptedLoss> {
        self.losses.iter().find(|loss| {
            loss.node == *node && loss.member.has_disk && provenance.is_directory_of(&loss.member)
        })
    }

    /// Returns true if the cluster would continue without `node`, because another member has joined
    /// and is not leaving.
    pub fn continues_without(&self, node: &NodeId) -> bool {
        self.members
            .iter()
            .filter(|(id, _)| *id != node)
            .any(|(_, member)| member.has_joined && !member.is_leaving)
    }

    /// Returns true if a decoded value is within bounds.
    pub fn is_valid(&self) -> bool {
        self.members.len() <= MEMBERS_MAX
            && self.members.values().all(MapMember::is_valid)
            && self.missing.len() <= LIST_MAX
            && self.missing.iter().all(|(_, member)| member.is_valid())
            && self.losses.len() <= LOSSES_MAX
            && self.losses.iter().all(AcceptedLoss::is_valid)
            && are_safe(&[self.awaits_leases.unwrap_or(0), self.last_removal])
            && self.entries.is_valid()
    }
}

/// One node's copy of the map, together with its own role and lease.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MapState {
    pub map: Arc<PartitionMap>,
    /// This node's incarnation, once the process has joined the current generation of the map.
    pub incarnation: Option<Incarnation>,
    /// When this node's lease expires, measured from node startup. Until then, the node is
    /// considered to have a quorum.
    pub lease_until: Duration,
    pub coordinator: Option<NodeId>,
    /// The nodes of the Raft voters, sorted by ID.
    pub voters: Vec<NodeId>,
    /// How many times this process has abandoned its map for one that does not descend from it.
    /// Replicas from before such a switch belong to a different history. Comparing
    /// [`PartitionMap::cluster`] is not enough to detect this, because two competing maps can share
    /// an ancestor.
    pub maps_abandoned: u32,
    pub blockers: Blockers,
}

impl MapState {
    /// Compares all fields except the map and the lease.
    pub fn has_same_role(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation
            && self.coordinator == other.coordinator
            && self.voters == other.voters
            && self.maps_abandoned == other.maps_abandoned
            && self.blockers == other.blockers
    }
}

/// The conditions that prevent a node from bootstrapping or voting, as reported to operators.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Blockers {
    /// The seed addresses that have not responded. Only set before the first bootstrap.
    pub missing_seeds: Vec<String>,
    /// How many more nodes `--min-members` requires. Only set before the first bootstrap.
    pub missing_members: usize,
    /// The members that are running without their data directories. Only set while there is no
    /// quorum.
    pub without_directory: Vec<NodeId>,
    /// Whether this node has stopped voting because it cannot write its Raft log.
    pub has_failed_log: bool,
}

impl Blockers {
    /// Returns true if the first bootstrap is waiting for other nodes.
    pub fn awaits_bootstrap(&self) -> bool {
        !self.missing_seeds.is_empty() || self.missing_members > 0
    }
}
