//! Decides when a copy with a gap begins to fetch its old data.
//!
//! Most absent nodes are back within a minute, and have that data. So a stand-in takes the new operations at once, and leaves the
//! old data where it is for `--repair-after`. Elasticsearch calls this *delayed allocation*.

use super::step::{Holding, Members};
use crate::map::{Entry, NamedCopy};
use crate::ring::view::Intent;
use crate::store::{Millis, PartitionLog};

/// The default of `--repair-after` for a node with a data directory: the restart of a process or a pod.
const WITH_DISK_MS: Millis = 60_000;
/// The same for a node without one, which has its data only if it was paused or cut off.
const WITHOUT_DISK_MS: Millis = 10_000;
/// A copy waits only while the operations that it keeps for the absent node are smaller than this, in bytes. A node stands in for
/// thousands of partitions, and the budget does not count these operations.
const KEPT_BYTES_MAX: usize = 256 * 1024;

/// The wait of one copy, from its gap until it is whole.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Wait {
    #[default]
    NotBegun,
    /// A node that comes back and goes again does not begin the time anew. Otherwise a crash loop would prevent the repair.
    Since(Millis),
    Over,
}

impl Wait {
    /// Begins or ends the wait if that is due. Returns true if the copy should fetch now.
    pub(super) fn advance(
        &mut self,
        members: &Members<'_>,
        entry: &Entry,
        copy: &PartitionLog,
    ) -> bool {
        let since = match *self {
            Self::NotBegun => members.now,
            Self::Since(since) => since,
            Self::Over => return true,
        };
        let delay_of = |member: &Holding| {
            let default = if member.has_disk {
                WITH_DISK_MS
            } else {
                WITHOUT_DISK_MS
            };
            members.repair_after_ms.unwrap_or(default)
        };
        let expected = expected_back(members, entry);
        let delay = expected.iter().map(|member| delay_of(member)).max();
        *self = if members.now >= since + delay.unwrap_or(0) || copy.kept_bytes() > KEPT_BYTES_MAX {
            Self::Over
        } else if expected.iter().all(|member| member.intent.is_restart()) {
            // The absence has not begun yet.
            *self
        } else {
            Self::Since(since)
        };
        *self == Self::Over
    }
}

/// Returns the members whose return would make this node's copy needless. Holders that are gone are not among them.
fn expected_back<'a>(members: &Members<'a>, entry: &Entry) -> Vec<&'a Holding> {
    let Some(me) = members.me.and_then(|me| members.of_holder(me)) else {
        return Vec::new();
    };
    // A drain waits for this copy if it replaces one of a node that leaves for good, or if that node has the last whole one.
    let leaves = |copy: &NamedCopy| members.intent_of(copy.holder) == Intent::Leave;
    let is_awaited = entry.named.iter().any(leaves) || members.heirs(entry).next().is_none();
    // A node that has come back lacks little.
    if is_awaited || entry.former.contains(&me.node) {
        return Vec::new();
    }
    // The ring does not want the stand-in of a node that lives, and is too slow or still catches up.
    let is_wanted = members.wanted().contains(&me.process);
    let is_away = |member: &&Holding| {
        let is_off_ring = member.intent.is_restart() || member.intent == Intent::StandAside;
        !member.is_live || is_off_ring || !is_wanted
    };
    let holders = members.holders.iter();
    let mentioned =
        holders.filter(|member| member.holder != me.holder && entry.mentions(&member.node));
    mentioned.filter(is_away).collect()
}
