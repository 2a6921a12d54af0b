//! The records about members, and what they do to the map. Each function returns `None` if it has
//! changed nothing.

use std::fmt;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    Coverage, DirectoryId, DirectoryToken, ExclusiveResources, Incarnation, MapMember,
    PartitionMap, Provenance, Stamp, Token, tokens_with,
};

/// Maximum number of members of a map. A further node cannot join until one is removed.
pub const MEMBERS_MAX: usize = 1024;
/// Number of accepted losses that a map remembers. The directory of an older one can rejoin.
pub const LOSSES_MAX: usize = 64;

/// A member or a missing directory that an operator has given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptedLoss {
    pub node: NodeId,
    /// Its last record, by which the directory is recognized if it returns.
    pub member: MapMember,
    pub unix_ms: u64,
    /// Number of partitions that still counted on it for a replica.
    pub partitions: usize,
}

/// The request of a process to be the member with its `--id`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    pub node: NodeId,
    pub process: Generation,
    pub token: Token,
    /// The tokens of the earlier processes of this data directory.
    pub inherited: Vec<DirectoryToken>,
    pub resources: ExclusiveResources,
    pub has_disk: bool,
    pub had_copies: bool,
    /// The map that the process had when it made this record.
    pub seen: Stamp,
}

/// Why a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Removal {
    /// It has asked for that at the end of its drain, so it has stopped serving.
    Drained,
    /// It has been absent for `--max-absence`.
    Absent,
    /// An operator has asked for that.
    Ordered,
}

/// What a record has done to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapMemberChange {
    /// The node was no member before.
    Added,
    /// The same process has joined again, as it must after a founding.
    Rejoined,
    /// A later process has joined as the same holder.
    Restarted,
    /// A process has joined as a new holder, in place of this one.
    Replaced {
        gone: Incarnation,
    },
    Leaving,
    Removed {
        gone: Incarnation,
        reason: Removal,
    },
    /// An operator has given up the member, or one of its missing directories.
    Lost,
    /// The member has been absent for so long.
    Absent(Duration),
    /// The member is no longer absent.
    Back,
}

impl fmt::Display for MapMemberChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Added => "has joined",
            Self::Rejoined => "has joined this generation of the map",
            Self::Restarted => "was started again, and has all its copies",
            Self::Replaced { .. } => "has joined as a new holder, because it may lack copies",
            Self::Leaving => "is leaving",
            Self::Removed { reason, .. } => match reason {
                Removal::Drained => "has left at the end of its drain",
                Removal::Absent => "is removed, because it was absent for --max-absence",
                Removal::Ordered => "is removed by an operator",
            },
            Self::Absent(time) => return write!(f, "has been absent for {}s", time.as_secs()),
            Self::Lost => "was given up by an operator, who accepts the loss of its data",
            Self::Back => "is back",
        })
    }
}

/// Returns the last member record of the directory that a joining process runs on, or `None` if the
/// map does not know the directory.
fn recognize<'a>(
    map: &'a PartitionMap,
    node: &'a NodeId,
    provenance: Provenance<'_>,
) -> Option<&'a MapMember> {
    let mut known = map.directories_of(node);
    let same = known.find(|known| provenance.is_directory_of(known));
    let original = map.missing_of(node).next().or(map.members.get(node));
    same.or(original.filter(|_| provenance.is_restored()))
}

/// Applies a [`Join`]. The process keeps an earlier holder only if it has all of that holder's data.
pub(super) fn join(map: &mut PartitionMap, join: &Join) -> Option<MapMemberChange> {
    let (before, index) = (map.members.get(&join.node), map.stamp.index);
    // A late record would bring back a process that has since been replaced or removed.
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
    // The index is a part of the number, so that a process that the map has forgotten never gets
    // its old holder back.
    let new_id = xxh3_64_with_seed(&index.to_le_bytes(), join.token.0);
    let member = MapMember {
        process: join.process,
        incarnation: intact.map_or(Incarnation(new_id), |intact| intact.incarnation),
        directory: known.map_or(DirectoryId(new_id), |known| known.directory),
        has_disk: join.has_disk,
        had_copies: join.had_copies,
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
            // The old process may still run somewhere else, under its lease (rule 11).
            if !join.resources.excludes(&before.resources) {
                map.awaits_leases = Some(index);
            }
            MapMemberChange::Replaced {
                gone: before.incarnation,
            }
        }
    };
    let directory = member.directory;
    let before = map.members.insert(join.node.clone(), member);
    map.missing
        .extend(before.map(|before| (join.node.clone(), before)));
    map.missing
        .retain(|(_, missing)| missing.directory != directory);
    Some(change)
}

/// Returns a member, unless it has changed since a record was made for this version.
fn unchanged<'a>(
    map: &'a mut PartitionMap,
    node: &NodeId,
    version: u64,
) -> Option<&'a mut MapMember> {
    let member = map.members.get_mut(node);
    member.filter(|member| member.version == version)
}

/// Marks a member as draining.
pub(super) fn leave(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
) -> Option<MapMemberChange> {
    let index = map.stamp.index;
    let member = unchanged(map, node, version).filter(|member| !member.is_leaving)?;
    (member.is_leaving, member.version) = (true, index);
    Some(MapMemberChange::Leaving)
}

/// Removes a member. Unless it has removed itself, it may still have a lease (rule 11).
pub(super) fn remove(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    reason: Removal,
) -> Option<MapMemberChange> {
    let gone = unchanged(map, node, version)?.incarnation;
    if reason != Removal::Drained {
        map.awaits_leases = Some(map.stamp.index);
    } else if !map.goes_on_without(node) || map.entries.names(gone) {
        // A node may not remove itself if all nodes drain, because they expect each other back. Nor
        // may it while an entry still names its copies.
        return None;
    }
    map.missing.extend(map.members.remove_entry(node));
    map.last_removal = map.stamp.index;
    Some(MapMemberChange::Removed { gone, reason })
}

/// Gives up the member or the missing directory of a node that has this version.
pub(super) fn accept_loss(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    unix_ms: u64,
) -> Option<MapMemberChange> {
    remove(map, node, version, Removal::Ordered);
    let mut missing = map.missing.iter();
    let position = missing.position(|(id, member)| id == node && member.version == version)?;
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

/// Records for how long a member has been absent.
pub(super) fn note_absence(
    map: &mut PartitionMap,
    node: &NodeId,
    version: u64,
    absent: Duration,
) -> Option<MapMemberChange> {
    let index = map.stamp.index;
    let member = unchanged(map, node, version).filter(|member| member.absent != absent)?;
    (member.absent, member.version) = (absent, index);
    Some(if absent.is_zero() {
        MapMemberChange::Back
    } else {
        MapMemberChange::Absent(absent)
    })
}
