//! The records about members, and what they do to the map. Each function returns `None` if it has
//! changed nothing.

use std::fmt;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ExclusiveResources, Holder, MapMember, PartitionMap, Stamp, Token};
use crate::id::{Generation, NodeId};

/// Maximum number of members of a map. A further node cannot join until one is removed.
pub const MEMBERS_MAX: usize = 1024;

/// The request of a process to be the member with its `--id`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join {
    pub node: NodeId,
    pub process: Generation,
    pub token: Token,
    /// The tokens of the earlier processes of this data directory, if this process has all their
    /// copies.
    pub inherited: Vec<Token>,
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
    /// A process has joined as a new holder, so this one is gone.
    Replaced {
        gone: Holder,
    },
    Leaving,
    Removed {
        gone: Holder,
        reason: Removal,
    },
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
            Self::Back => "is back",
        })
    }
}

/// Applies a [`Join`]. The process keeps the member's holder only if it has all of that holder's
/// copies.
pub(super) fn join(map: &mut PartitionMap, join: &Join) -> Option<MapMemberChange> {
    let (before, index) = (map.members.get(&join.node), map.stamp.index);
    // A late record would bring back a process that has since been replaced or removed.
    let version = before.map_or(map.last_removal, |member| member.version);
    if join.seen.map != map.stamp.map || join.seen.index < version {
        return None;
    }
    // The index is a part of the number, so that a holder that is gone never returns, even if its
    // process does.
    let new_holder = Holder(xxh3_64_with_seed(&index.to_le_bytes(), join.token.0));
    let (holder, change) = match before {
        None if map.members.len() >= MEMBERS_MAX => return None,
        None => (new_holder, MapMemberChange::Added),
        Some(member) if member.token == join.token => {
            if member.has_joined && member.process >= join.process {
                return None;
            }
            (member.holder, MapMemberChange::Rejoined)
        }
        // The token proves that this process is the later one, even if the clock was set back.
        Some(member) if join.inherited.contains(&member.token) => {
            (member.holder, MapMemberChange::Restarted)
        }
        // A process with an earlier start is refused, unless it has the member's address or
        // directory. That also proves that it is the later one.
        Some(member)
            if join.process < member.process && !join.resources.excludes(&member.resources) =>
        {
            return None;
        }
        Some(member) => {
            // The old process may still run somewhere else, under its lease (rule 11).
            if !join.resources.excludes(&member.resources) {
                map.awaits_leases = Some(index);
            }
            let gone = member.holder;
            (new_holder, MapMemberChange::Replaced { gone })
        }
    };
    let member = MapMember {
        process: join.process,
        holder,
        has_disk: join.has_disk,
        had_copies: join.had_copies,
        is_leaving: before.is_some_and(|member| member.token == join.token && member.is_leaving),
        has_joined: true,
        token: join.token,
        resources: join.resources.clone(),
        absent: Duration::ZERO,
        version: index,
    };
    map.members.insert(join.node.clone(), member);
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
    let gone = unchanged(map, node, version)?.holder;
    if reason != Removal::Drained {
        map.awaits_leases = Some(map.stamp.index);
    } else if !map.goes_on_without(node) || map.entries.names(gone) {
        // A node may not remove itself if all nodes drain, because they expect each other back. Nor
        // may it while an entry still names its copies.
        return None;
    }
    map.members.remove(node);
    map.last_removal = map.stamp.index;
    Some(MapMemberChange::Removed { gone, reason })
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
