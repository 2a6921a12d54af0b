//! Applies the records that add, update and remove members.
//!
//! A member's life in the map normally looks like this:
//!
//! 1. A process starts and submits a `Join`, which makes it the member for its node ID.
//! 2. After a restart, the new process submits its own `Join`. If its data directory still holds
//!    everything that the previous process acknowledged, it keeps the incarnation, so its replicas
//!    remain valid. Otherwise it becomes a new incarnation.
//! 3. To leave permanently, the member marks itself as leaving, hands off its replicas, and removes
//!    itself. A member that disappears instead is removed by the coordinator after `--max-absence`,
//!    or by an operator.
//!
//! # Terms
//!
//! - *Incarnation*: a node's identity for as long as it loses no data. Partition entries refer to
//!   replicas by incarnation.
//! - *Token*: a random number that identifies one process. The process writes it to its data
//!   directory, which lets the map recognize that directory later (see `directory.rs`).
//! - *Generation*: the lifetime of one Raft group. Every bootstrap starts a new generation of the
//!   map. The `Generation` type is unrelated, and orders the processes of one node.
//! - *Stamp*: the version of the whole map, made up of its generation and its record index.
//! - *Version*: the index of the last record that changed a member. Each record states the version
//!   or stamp that its author saw, so that we can ignore it if the member has changed since.
//! - *Missing directory*: a data directory whose node was removed or came back without it. The map
//!   remembers it while partitions may need its data.
//! - *Accepted loss*: an operator's decision to stop waiting for a directory.
//! - *Lease*: a node's time-limited permission to serve stored data.
//!
//! Each function that applies a record returns `None` if the record had no effect.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_common::rpc::{are_safe, invalid};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    Coverage, DirectoryId, DirectoryToken, ExclusiveResources, Incarnation, MapMember,
    PartitionMap, Provenance, Stamp, TOKENS_MAX, Token, tokens_with,
};

/// Maximum number of members. Once it is reached, no node can join until another is removed.
pub const MEMBERS_MAX: usize = 1024;
/// Number of accepted losses that the map remembers. Once a loss is evicted, its directory can
/// rejoin.
pub const LOSSES_MAX: usize = 64;

/// Encodes the members as a list, because decoding a map would silently drop duplicates.
pub(super) fn serialize<S: Serializer>(
    members: &BTreeMap<NodeId, MapMember>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(members)
}

/// Decodes a list of members, and rejects duplicate node IDs.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<NodeId, MapMember>, D::Error> {
    let list = Vec::<(NodeId, MapMember)>::deserialize(deserializer)?;
    let count = list.len();
    let members = BTreeMap::from_iter(list);
    (members.len() == count)
        .then_some(members)
        .ok_or_else(|| invalid("member list"))
}

/// A member or missing directory that an operator has abandoned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedLoss {
    pub node: NodeId,
    /// The last member record, which is used to recognize the directory if it returns.
    pub member: MapMember,
    pub unix_ms: u64,
    /// The number of partitions that still relied on it for a replica.
    pub partitions: usize,
}

impl AcceptedLoss {
    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        are_safe(&[self.unix_ms, self.partitions as u64]) && self.member.is_valid()
    }
}

/// A process's request to become the member for its `--id`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub node: NodeId,
    pub process: Generation,
    pub token: Token,
    /// The tokens of the earlier processes that used this data directory.
    pub inherited: Vec<DirectoryToken>,
    pub resources: ExclusiveResources,
    pub has_disk: bool,
    pub had_replicas: bool,
    /// The stamp of the process's map when it created this record.
    pub seen: Stamp,
}

impl Join {
    /// Returns true if a decoded value is within bounds.
    pub(super) fn is_valid(&self) -> bool {
        are_safe(&[self.process.0])
            && self.inherited.len() <= TOKENS_MAX
            && self.resources.is_valid()
    }
}

/// Why a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// The member removed itself at the end of a drain, so it has stopped serving.
    Drained,
    /// The member was absent for longer than `--max-absence`.
    Absent,
    /// An operator requested the removal.
    Operator,
}

/// The effect of a record on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapMemberChange {
    /// The node was not a member before.
    Added,
    /// The same process joined again, as it must in every new generation.
    Rejoined,
    /// A new process joined as the same incarnation.
    Restarted,
    /// A process joined as a new incarnation, replacing `gone`.
    Replaced {
        gone: Incarnation,
    },
    Leaving,
    Removed {
        gone: Incarnation,
        reason: Removal,
    },
    /// An operator abandoned the member or one of its missing directories.
    Lost,
    /// The member has been absent for the given duration.
    Absent(Duration),
    /// The member is no longer absent.
    Returned,
}

impl fmt::Display for MapMemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Added => "has joined",
            Self::Rejoined => "has joined this generation of the map",
            Self::Restarted => "has restarted with all of its replicas",
            Self::Replaced { .. } => {
                "has joined as a new incarnation because it may have lost data"
            }
            Self::Leaving => "is leaving",
            Self::Removed { reason, .. } => match reason {
                Removal::Drained => "has left after draining",
                Removal::Absent => "was removed after being absent for --max-absence",
                Removal::Operator => "was removed by an operator",
            },
            Self::Absent(time) => return write!(f, "has been absent for {}s", time.as_secs()),
            Self::Lost => "was abandoned by an operator, who accepted the loss of its data",
            Self::Returned => "is back",
        })
    }
}

/// Returns the last member record for the directory that a joining process is running on, or `None`
/// if the map does not recognize the directory.
fn recognize<'a>(
    map: &'a PartitionMap,
    node: &'a NodeId,
    provenance: Provenance<'_>,
) -> Option<&'a MapMember> {
    // Normally, the directory proves by its contents that it is one we know for this node.
    let mut known = map.directories_of(node);
    let same = known.find(|known| provenance.is_directory_of(known));
    // A restored backup may be too old to prove that. The operator has declared that it replaces
    // the original, which we take to be the oldest missing directory, or else the current one.
    let original = map
        .missing_directories(node)
        .next()
        .or(map.members.get(node));
    same.or(original.filter(|_| provenance.is_restored()))
}

/// Applies a [`Join`]. The process resumes an earlier incarnation only if it has all of that
/// incarnation's data.
pub(super) fn join(map: &mut PartitionMap, join: &Join) -> Option<MapMemberChange> {
    let before = map.members.get(&join.node);
    let index = map.stamp.index;
    // Ignore a record that was created in another generation, or before this member last changed.
    // It could resurrect a process that has since been replaced or removed. A non-member has no
    // version of its own, so we use the index of the last removal of any member.
    let version = before.map_or(map.last_removal, |member| member.version);
    if join.seen.map != map.stamp.map || join.seen.index < version {
        return None;
    }
    let provenance = Provenance {
        tokens: &tokens_with(&join.inherited, join.token),
        voter_tag: join.resources.directory,
    };
    // Also ignore the record if this process has already joined, if the map is full, or if an
    // operator has abandoned the directory.
    let same_process = before.filter(|member| member.token == join.token);
    let is_duplicate =
        same_process.is_some_and(|member| member.has_joined && member.process >= join.process);
    let is_full = before.is_none() && map.members.len() >= MEMBERS_MAX;
    if is_duplicate || is_full || map.loss_of(&join.node, provenance).is_some() {
        return None;
    }
    // Choose the identity. A directory that we recognize keeps its directory ID, but it keeps its
    // incarnation only if it has lost nothing.
    let known = recognize(map, &join.node, provenance);
    let intact = known.filter(|known| provenance.coverage(known) == Some(Coverage::Complete));
    // Mix in the record index, so that a process that was removed from the map never gets its old
    // incarnation back.
    let new_id = xxh3_64_with_seed(&index.to_le_bytes(), join.token.0);
    let member = MapMember {
        process: join.process,
        incarnation: intact.map_or(Incarnation(new_id), |intact| intact.incarnation),
        directory: known.map_or(DirectoryId(new_id), |known| known.directory),
        has_disk: join.has_disk,
        had_replicas: join.had_replicas,
        is_leaving: same_process.is_some_and(|member| member.is_leaving),
        has_joined: true,
        token: join.token,
        resources: join.resources.clone(),
        absent: Duration::ZERO,
        version: index,
    };
    // Classify the join by comparing the new member with the previous one.
    let change = match before {
        None => MapMemberChange::Added,
        Some(_) if same_process.is_some() => MapMemberChange::Rejoined,
        Some(before) if before.incarnation == member.incarnation => MapMemberChange::Restarted,
        Some(before) => {
            // If the new process holds the old one's address or directory, the old one must have
            // stopped. Otherwise it may still be serving elsewhere, so unclean recovery has to wait
            // for its lease to expire (rule 11 in `docs/internals/replication.md`).
            if !join.resources.excludes(&before.resources) {
                map.awaits_leases = Some(index);
            }
            MapMemberChange::Replaced {
                gone: before.incarnation,
            }
        }
    };
    // Install the new member. The node's previous directory is now missing, unless it is the one
    // that just joined.
    let directory = member.directory;
    let before = map.members.insert(join.node.clone(), member);
    map.missing
        .extend(before.map(|before| (join.node.clone(), before)));
    map.missing
        .retain(|(_, missing)| missing.directory != directory);
    Some(change)
}

/// Returns the member if it is still at `version`.
fn member_at_version<'a>(
    map: &'a mut PartitionMap,
    node: &NodeId,
    version: u64,
) -> Option<&'a mut MapMember> {
    let member = map.members.get_mut(node);
    member.filter(|member| member.version == version)
}

/// Marks a member as leaving permanently.
pub(super) fn leave(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
) -> Option<MapMemberChange> {
    let index = map.stamp.index;
    let member = member_at_version(map, node, version).filter(|member| !member.is_leaving)?;
    member.is_leaving = true;
    member.version = index;
    Some(MapMemberChange::Leaving)
}

/// Removes a member, and records its directory as missing.
pub(super) fn remove(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    reason: Removal,
) -> Option<MapMemberChange> {
    let gone = member_at_version(map, node, version)?.incarnation;
    // A member that did not remove itself may only be paused or cut off, and may still be serving.
    // Unclean recovery has to wait for its lease to expire (rule 11 in
    // `docs/internals/replication.md`).
    if reason != Removal::Drained {
        map.awaits_leases = Some(map.stamp.index);
    } else if !map.continues_without(node) || map.entries.lists(gone) {
        // A drained node must stay a member if all other nodes are leaving too, because they then
        // expect each other to return. It must also stay while any partition still lists it as a
        // replica.
        return None;
    }
    map.missing.extend(map.members.remove_entry(node));
    map.last_removal = map.stamp.index;
    Some(MapMemberChange::Removed { gone, reason })
}

/// Abandons the member or missing directory of `node` that has the given version.
pub(super) fn accept_loss(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    unix_ms: u64,
) -> Option<MapMemberChange> {
    // If the version belongs to the current member, this moves its directory to `missing`.
    remove(map, node, version, Removal::Operator);
    // Either way, the directory is now in `missing`, unless the record is outdated. Move it from
    // there to `losses`, so that partitions stop waiting for it and it cannot rejoin.
    let position = map
        .missing
        .iter()
        .position(|(id, member)| id == node && member.version == version)?;
    let (node, member) = map.missing.remove(position);
    let entries = map.entries.all.iter();
    if map.losses.len() >= LOSSES_MAX {
        map.losses.remove(0);
    }
    map.losses.push(AcceptedLoss {
        node,
        unix_ms,
        partitions: entries
            .filter(|entry| entry.refers_to(member.directory))
            .count(),
        member,
    });
    Some(MapMemberChange::Lost)
}

/// Records how long a member has been absent.
pub(super) fn record_absence(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    absent: Duration,
) -> Option<MapMemberChange> {
    let index = map.stamp.index;
    let member = member_at_version(map, node, version).filter(|member| member.absent != absent)?;
    member.absent = absent;
    member.version = index;
    Some(if absent.is_zero() {
        MapMemberChange::Returned
    } else {
        MapMemberChange::Absent(absent)
    })
}
