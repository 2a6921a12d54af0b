//! Applies the records that add, update and remove members.
//!
//! Each function that applies a record returns `None` if the record had no effect.

use std::fmt;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    Coverage, DirectoryId, DirectoryToken, ExclusiveResources, Incarnation, MapMember,
    PartitionMap, Provenance, Stamp, Token, tokens_with,
};

/// Maximum number of members. Once it is reached, no node can join until another is removed.
pub const MEMBERS_MAX: usize = 1024;
/// Number of accepted losses that the map remembers. Once a loss is evicted, its directory can
/// rejoin.
pub const LOSSES_MAX: usize = 64;

/// A member or missing directory that an operator has abandoned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptedLoss {
    pub node: NodeId,
    /// The last member record, which is used to recognize the directory if it returns.
    pub member: MapMember,
    pub unix_ms: u64,
    /// The number of partitions that still relied on it for a replica.
    pub partitions: usize,
}

/// A process's request to become the member for its `--id`.
#[derive(Debug, Clone, PartialEq, Eq)]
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

/// Why a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// The member removed itself at the end of a drain, so it has stopped serving.
    Drained,
    /// The member was absent for longer than `--max-absence`.
    Absent,
    /// An operator requested the removal.
    Operator,
}

/// The effect of a record on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    let mut known = map.directories_of(node);
    let same = known.find(|known| provenance.is_directory_of(known));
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
    // A late record could resurrect a process that has since been replaced or removed.
    let version = before.map_or(map.last_removal, |member| member.version);
    if join.seen.map != map.stamp.map || join.seen.index < version {
        return None;
    }
    let provenance = Provenance {
        tokens: &tokens_with(&join.inherited, join.token),
        voter_tag: join.resources.directory,
    };
    let same_process = before.filter(|member| member.token == join.token);
    let is_duplicate =
        same_process.is_some_and(|member| member.has_joined && member.process >= join.process);
    let is_full = before.is_none() && map.members.len() >= MEMBERS_MAX;
    if is_duplicate || is_full || map.loss_of(&join.node, provenance).is_some() {
        return None;
    }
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
    let change = match before {
        None => MapMemberChange::Added,
        Some(_) if same_process.is_some() => MapMemberChange::Rejoined,
        Some(before) if before.incarnation == member.incarnation => MapMemberChange::Restarted,
        Some(before) => {
            // The old process may still be running elsewhere with a valid lease (rule 11).
            if !join.resources.excludes(&before.resources) {
                map.awaits_leases = Some(index);
            }
            MapMemberChange::Replaced {
                gone: before.incarnation,
            }
        }
    };
    // The node's previous directory is now missing, unless it is the one that just joined.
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

/// Removes a member. Unless it removed itself, it may still hold a lease (rule 11).
pub(super) fn remove(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    reason: Removal,
) -> Option<MapMemberChange> {
    let gone = member_at_version(map, node, version)?.incarnation;
    if reason != Removal::Drained {
        map.awaits_leases = Some(map.stamp.index);
    } else if !map.continues_without(node) || map.entries.lists(gone) {
        // A node may not remove itself while an entry still lists it, or when all nodes are
        // draining, because they then expect each other to return.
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
