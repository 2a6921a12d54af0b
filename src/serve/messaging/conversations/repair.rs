//! Progress tracking for the background repair of room indexes.
//!
//! A membership is written first to its room, where it is marked as *pending*, and then to the
//! user's room index. Two mechanisms repair an index that has fallen out of step with the rooms:
//!
//! - A [`Sweep`] retries changes that are still marked as pending, for example after a restore, or
//!   after a crash between writing the room and writing the index.
//! - A [`Walk`] resends all memberships to indexes that may have lost data. A node that opens a
//!   partition after a loss notifies its peers, and each starts a walk. Every node also walks once
//!   a day, in case a notice was lost or a walk did not complete.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, UserId};

/// What a sweep looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Pending membership changes, to be sent to the users' owners.
    Index,
    /// Index entries covered by an "all rooms" tombstone, to be sent to the rooms' owners.
    Expel,
}

/// A round-robin scan over the shards. It skips changes that have failed, so that one stuck owner
/// cannot starve the others.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sweep {
    /// The shard currently being swept.
    pub shard: usize,
    /// Number of that shard's changes that have failed during this visit.
    pub failed: usize,
    /// Number of changes awaiting a result, across all shards.
    pub in_flight: usize,
}

impl Sweep {
    /// Records that `count` of the current shard's changes were sent. If they were its last, moves
    /// on to the next of `shards` shards.
    pub fn record_sent(&mut self, count: usize, are_last: bool, shards: usize) {
        self.in_flight += count;
        if are_last {
            self.shard = (self.shard + 1) % shards;
            self.failed = 0;
        }
    }

    /// Records that `count` of a shard's changes have finished, `failed` of them unsuccessfully.
    pub fn record_finished(&mut self, shard: usize, count: usize, failed: usize) {
        self.in_flight -= count;
        if shard == self.shard {
            self.failed += failed;
        }
    }
}

/// How long after a loss notice newly opened partitions are added to the walk, since their previous
/// owner may not have finished walking them.
const WALK_TIME: Duration = Duration::from_secs(600);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The last membership that a walk has visited in a partition.
pub type Bookmark = (RoomName, UserId);

/// A scan over all memberships in this node's rooms, which resends them to indexes that may have
/// lost them.
///
/// If a write to a partition fails, that partition's users are skipped and retried in another
/// *pass*, so that one stuck owner cannot starve the others.
#[derive(Debug, Default)]
pub struct Walk {
    /// The partitions whose users need their memberships resent.
    targets: BTreeSet<PartitionId>,
    /// The subset of `targets` that the current pass covers, if it is a retry.
    retrying: Option<BTreeSet<PartitionId>>,
    /// The subset of `targets` that has failed during the current pass.
    failed: BTreeSet<PartitionId>,
    /// The room partitions left to scan, each with the position to resume from.
    remaining: BTreeMap<PartitionId, Option<Bookmark>>,
    /// Until this time, newly opened partitions are added and failed passes are retried.
    until: Duration,
    /// Incremented on every restart, so that a step from an earlier walk cannot advance this one.
    number: u64,
    is_in_flight: bool,
    /// The wall-clock day as of the last tick.
    day: Option<u64>,
    /// Partitions that this node opened after a loss, and has not yet notified its peers about.
    pub lost: BTreeSet<PartitionId>,
}

/// The next part of a [`Walk`].
#[derive(Debug)]
pub struct WalkStep {
    pub partition: PartitionId,
    pub after: Option<Bookmark>,
    number: u64,
}

impl Walk {
    /// Restarts the walk over `all` partitions, for the users in `targets` plus those of any
    /// unfinished walk.
    pub fn begin(
        &mut self,
        now: Duration,
        targets: impl IntoIterator<Item = PartitionId>,
        all: impl Iterator<Item = PartitionId>,
    ) {
        // Forget the previous targets only if that walk has finished and can no longer be extended.
        if now >= self.until && self.remaining.is_empty() {
            self.targets.clear();
        }
        self.targets.extend(targets);
        self.retrying = None;
        self.failed.clear();
        self.remaining = all.map(|partition| (partition, None)).collect();
        self.until = now + WALK_TIME;
        self.number += 1;
    }

    /// Records that this node has started serving a partition.
    pub fn opened(&mut self, now: Duration, partition: PartitionId) {
        if now < self.until {
            self.remaining.insert(partition, None);
            // No pass has covered this partition yet, so it must be sent to all targets.
            self.retrying = None;
        }
    }

    /// Starts another pass over `all` partitions if the previous one has finished and skipped some
    /// users.
    pub fn retry_failed(&mut self, now: Duration, all: impl Iterator<Item = PartitionId>) {
        if !self.remaining.is_empty() || self.failed.is_empty() {
            return;
        }
        self.retrying = Some(std::mem::take(&mut self.failed));
        // After the deadline, leave them to the daily walk.
        if now < self.until {
            self.remaining = all.map(|partition| (partition, None)).collect();
        }
    }

    /// Returns `true` once per new wall-clock day. Using the wall clock means that restarts do not
    /// postpone the daily walk.
    pub fn is_new_day(&mut self, unix_ms: u64) -> bool {
        let today = unix_ms / DAY_MS;
        self.day.replace(today).is_some_and(|day| day != today)
    }

    /// Returns `true` if the current pass sends memberships to the users in `partition`.
    pub fn wants(&self, partition: PartitionId) -> bool {
        let targets = self.retrying.as_ref().unwrap_or(&self.targets);
        targets.contains(&partition) && !self.failed.contains(&partition)
    }

    /// Returns the next step's partition, or `None` if a step is in flight or the walk has
    /// finished.
    pub fn next_partition(&self) -> Option<PartitionId> {
        if self.is_in_flight {
            return None;
        }
        self.remaining.keys().next().copied()
    }

    /// Starts the next step. Returns `None` if a step is in flight or the walk has finished.
    pub fn step(&mut self) -> Option<WalkStep> {
        if self.is_in_flight {
            return None;
        }
        let (&partition, after) = self.remaining.first_key_value()?;
        let after = after.clone();
        let number = self.number;
        self.is_in_flight = true;
        Some(WalkStep {
            partition,
            after,
            number,
        })
    }

    /// Finishes a step that stopped at `last`, or at the end of its partition if that is `None`.
    /// `failed` lists the user partitions that did not receive everything.
    pub fn finish_step(
        &mut self,
        step: &WalkStep,
        last: Option<Bookmark>,
        failed: impl IntoIterator<Item = PartitionId>,
    ) {
        self.is_in_flight = false;
        // Ignore the result if the walk, or this partition's scan, restarted during the step.
        if step.number != self.number || self.remaining.get(&step.partition) != Some(&step.after) {
            return;
        }
        self.failed.extend(failed);
        if last.is_some() {
            self.remaining.insert(step.partition, last);
        } else {
            self.remaining.remove(&step.partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = PartitionId> {
        (0..3).map(PartitionId)
    }

    /// Runs the next pass, in which writes to the `stuck` partition fail. Every room partition has
    /// members in all partitions. Returns the user partitions that each step targeted.
    fn pass(walk: &mut Walk, now: Duration, stuck: Option<u16>) -> Vec<Vec<u16>> {
        walk.retry_failed(now, all());
        let step = || {
            let step = walk.step()?;
            let sent: Vec<_> = all()
                .filter(|partition| walk.wants(*partition))
                .map(|partition| partition.0)
                .collect();
            let failed = stuck.filter(|partition| sent.contains(partition));
            walk.finish_step(&step, None, failed.map(PartitionId));
            Some(sent)
        };
        std::iter::from_fn(step).take(10).collect()
    }

    #[test]
    fn walk_skips_failing_partition_and_retries_it() {
        let mut walk = Walk::default();
        let now = Duration::ZERO;
        walk.begin(now, all(), all());
        let first = pass(&mut walk, now, Some(1));
        assert_eq!(first, [&[0, 1, 2][..], &[0, 2], &[0, 2]]);
        assert_eq!(pass(&mut walk, now, Some(1)), [&[1][..], &[], &[]]);
        assert_eq!(pass(&mut walk, now, None), [[1]; 3]);
        assert!(pass(&mut walk, now, None).is_empty());
        walk.opened(now, PartitionId(2));
        assert_eq!(pass(&mut walk, now, Some(1)), [[0, 1, 2]]);
        assert!(pass(&mut walk, WALK_TIME, None).is_empty());
    }
}
