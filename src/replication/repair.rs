//! Decides when an incomplete replica starts its backfill.
//!
//! Most nodes that go down return within a minute with their data intact. A temporary replica
//! therefore accepts new operations immediately, but waits for `--repair-after` before fetching
//! older data. Elasticsearch calls this *delayed allocation*.

use ringpost_chat::{Millis, PartitionLog};
use ringpost_cluster::map::{Entry, ListedReplica};
use ringpost_cluster::ring::view::Intent;

use super::step::{IncarnationStatus, Members};

/// The default of `--repair-after` for a node with a data directory: the restart of a process or a
/// pod.
const WITH_DISK_MS: Millis = 60_000;
/// The same for a node without one, which has its data only if it was paused or cut off.
const WITHOUT_DISK_MS: Millis = 10_000;
/// A replica waits only while the operations that it keeps for the absent node are smaller than
/// this, in bytes. A node stands in for thousands of partitions, and the budget does not count
/// these operations.
const RETAINED_BYTES_MAX: usize = 256 * 1024;

/// How long a replica with a gap has put off fetching its old data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RepairDelay {
    #[default]
    NotStarted,
    /// The wait began at this time. It does not restart if the absent node comes back and goes
    /// again, because a crash loop would then prevent the repair.
    Since(Millis),
    Elapsed,
}

impl RepairDelay {
    /// Begins or ends the wait if that is due. Returns true if the replica should fetch now.
    pub(super) fn advance(
        &mut self,
        members: &Members<'_>,
        entry: &Entry,
        replica: &PartitionLog,
    ) -> bool {
        let since = match *self {
            Self::NotStarted => members.now,
            Self::Since(since) => since,
            Self::Elapsed => return true,
        };
        let delay_of = |member: &IncarnationStatus| {
            let default = if member.has_disk {
                WITH_DISK_MS
            } else {
                WITHOUT_DISK_MS
            };
            members.repair_after_ms.unwrap_or(default)
        };
        let expected = expected_back(members, entry);
        let delay = expected.iter().map(|member| delay_of(member)).max();
        *self = if members.now >= since + delay.unwrap_or(0)
            || replica.retained_bytes() > RETAINED_BYTES_MAX
        {
            Self::Elapsed
        } else if expected.iter().all(|member| member.intent.is_restart()) {
            // The nodes still drain. The time counts from when they have stopped.
            *self
        } else {
            Self::Since(since)
        };
        *self == Self::Elapsed
    }
}

/// Returns the absent members whose return would make this node's replica unnecessary. If there are
/// none, the replica should fetch its old data now.
fn expected_back<'a>(members: &Members<'a>, entry: &Entry) -> Vec<&'a IncarnationStatus> {
    let Some(me) = members.me.and_then(|me| members.of_incarnation(me)) else {
        return Vec::new();
    };
    // Fetch at once if a drain waits for this replica: it replaces the replica of a node that
    // leaves for good, or no node that stays has a complete replica.
    let leaves = |replica: &ListedReplica| members.intent_of(replica.incarnation) == Intent::Leave;
    let is_awaited =
        entry.listed.iter().any(leaves) || members.eligible_owners(entry).next().is_none();
    // Also fetch at once if this node is itself one that has come back, because it lacks little.
    if is_awaited || entry.has_former(&me.node) {
        return Vec::new();
    }
    // If the ring does not want this node, it stands in for a live node that is too slow or still
    // catches up. That node is expected back, too.
    let is_desired = members.desired().contains(&me.process);
    let is_away = |member: &&IncarnationStatus| {
        let is_off_ring = member.intent.is_restart() || member.intent == Intent::Excluded;
        !member.is_live || is_off_ring || !is_desired
    };
    let mentioned = members
        .incarnations
        .iter()
        .filter(|member| member.incarnation != me.incarnation && entry.mentions(&member.node));
    mentioned.filter(is_away).collect()
}
