//! Decides when an incomplete replica starts its backfill.
//!
//! Most nodes that go down return within a minute with their data intact. A temporary replica
//! therefore accepts new operations immediately, but waits for `--repair-after` before fetching
//! older data. Elasticsearch calls this *delayed allocation*.

use ringpost_map::advertised::Intent;
use ringpost_map::{Entry, ListedReplica};

use crate::replica::Replica;
use crate::state_machine::{Millis, StateMachine};
use crate::step::{IncarnationStatus, Members};

/// The default `--repair-after` for a node with a data directory. It covers a process or pod
/// restart.
const WITH_DISK_MS: Millis = 60_000;
/// The default for a diskless node, which keeps its data only if it was paused or cut off.
const WITHOUT_DISK_MS: Millis = 10_000;
/// The delay ends early once the operations retained for the absent node exceed this size. A node
/// can hold thousands of temporary replicas, and no memory budget covers these operations.
const RETAINED_BYTES_MAX: usize = 256 * 1024;

/// The state of the delay before an incomplete replica is backfilled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RepairDelay {
    #[default]
    NotStarted,
    /// The delay started at this time. It does not restart if the absent node returns and fails
    /// again, because a crash loop would then prevent the repair.
    Since(Millis),
    Elapsed,
}

impl RepairDelay {
    /// Starts or ends the delay as appropriate, and returns whether the backfill should start.
    pub(super) fn advance<S: StateMachine>(
        &mut self,
        members: &Members<'_>,
        entry: &Entry,
        replica: &Replica<S>,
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
            // The nodes are still draining, and the delay starts only once they have stopped.
            *self
        } else {
            Self::Since(since)
        };
        *self == Self::Elapsed
    }
}

/// Returns the absent members whose return would make this node's replica unnecessary. If there are
/// none, the backfill should start immediately.
fn expected_back<'a>(members: &Members<'a>, entry: &Entry) -> Vec<&'a IncarnationStatus> {
    let Some(me) = members.me.and_then(|me| members.of_incarnation(me)) else {
        return Vec::new();
    };
    // Do not delay if a drain is waiting for this replica, either because it replaces a node that
    // is leaving permanently or because no remaining node has a complete replica.
    let leaves = |replica: &ListedReplica| members.intent_of(replica.incarnation) == Intent::Leave;
    let is_awaited =
        entry.listed.iter().any(leaves) || members.eligible_owners(entry).next().is_none();
    // Do not delay on a returning node either, because it has little to fetch.
    if is_awaited || entry.has_former(&me.node) {
        return Vec::new();
    }
    // If this node is not a desired replica, it is substituting for a live node that is slow or
    // still catching up. That node is also expected back.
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
