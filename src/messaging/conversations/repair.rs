//! How far the repair of the users' indexes is. It keeps them right without a caller: after a crash between the write of a room and
//! that of an index, after a restore, and after a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringpost_base::id::{RoomName, UserId};
use ringpost_cluster::ring::PartitionId;

/// What a sweep looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Pending changes of members, for the owners of their users.
    Index,
    /// Entries that a mark "all rooms" covers, for the owners of their rooms.
    Expel,
}

/// A walk through the shards, in a circle. It passes over what has failed, so an owner that is stuck starves no other.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sweep {
    /// The shard whose turn it is.
    pub shard: usize,
    /// Number of its changes that have failed in this turn.
    pub failed: usize,
    /// Number of changes from all shards that have no result yet.
    pub under_way: usize,
}

impl Sweep {
    /// Records that changes of the present shard are sent. After its last ones it is the turn of the next of `shards`.
    pub fn took(&mut self, count: usize, are_last: bool, shards: usize) {
        self.under_way += count;
        if are_last {
            (self.shard, self.failed) = ((self.shard + 1) % shards, 0);
        }
    }

    /// Records the end of `count` changes of a shard, of which some have `failed`.
    pub fn ended(&mut self, shard: usize, count: usize, failed: usize) {
        self.under_way -= count;
        if shard == self.shard {
            self.failed += failed;
        }
    }
}

/// Time after the notice of a loss in which partitions that this node begins to serve are walked, too. Their last owner may
/// not have finished.
const WALK_TIME: Duration = Duration::from_secs(600);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The last membership that a walk has passed in a partition.
pub type Bookmark = (RoomName, UserId);

/// A walk through all memberships of this node, which sends them again to indexes that may have lost them. It passes over
/// the users of a partition that has failed, and makes another *pass* for them. So an owner that is stuck starves no other.
#[derive(Debug, Default)]
pub struct Walk {
    /// The partitions of the users whose memberships are sent.
    wanted: BTreeSet<PartitionId>,
    /// Those of them that this pass is for, if it repeats what has failed.
    repeated: Option<BTreeSet<PartitionId>>,
    /// Those of them that have failed in this pass.
    failed: BTreeSet<PartitionId>,
    /// The partitions of rooms that are still to be walked, each with the place to go on from.
    remaining: BTreeMap<PartitionId, Option<Bookmark>>,
    /// Until then, opened partitions are added and further passes begin.
    until: Duration,
    /// Counts the beginnings, so that a step of an earlier walk does not move this one.
    number: u64,
    is_under_way: bool,
    /// The day of the wall clock at the last tick.
    day: Option<u64>,
    /// Partitions that this node has opened after a loss, of which the members have not been told.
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
    /// Begins anew through `all` partitions, for the users in `wanted` and those of a walk that has not ended.
    pub fn begin(
        &mut self,
        now: Duration,
        wanted: impl IntoIterator<Item = PartitionId>,
        all: impl Iterator<Item = PartitionId>,
    ) {
        if now >= self.until && self.remaining.is_empty() {
            self.wanted.clear();
        }
        self.wanted.extend(wanted);
        (self.repeated, self.failed) = (None, BTreeSet::new());
        self.remaining = all.map(|partition| (partition, None)).collect();
        (self.until, self.number) = (now + WALK_TIME, self.number + 1);
    }

    /// Records that this node has begun to serve a partition.
    pub fn opened(&mut self, now: Duration, partition: PartitionId) {
        if now < self.until {
            self.remaining.insert(partition, None);
            // No pass has sent the memberships of this partition.
            self.repeated = None;
        }
    }

    /// Begins another pass through `all` partitions, if the last one has ended and has passed over some users.
    pub fn repeat_failed(&mut self, now: Duration, all: impl Iterator<Item = PartitionId>) {
        if !self.remaining.is_empty() || self.failed.is_empty() {
            return;
        }
        self.repeated = Some(std::mem::take(&mut self.failed));
        // Later the daily walk makes up for it.
        if now < self.until {
            self.remaining = all.map(|partition| (partition, None)).collect();
        }
    }

    /// Returns true once for each new day of the wall clock, which a restart does not put off.
    pub fn is_new_day(&mut self, unix_ms: u64) -> bool {
        let today = unix_ms / DAY_MS;
        self.day.replace(today).is_some_and(|day| day != today)
    }

    /// Returns true if the users of a partition get their memberships in this pass.
    pub fn wants(&self, partition: PartitionId) -> bool {
        let wanted = self.repeated.as_ref().unwrap_or(&self.wanted);
        wanted.contains(&partition) && !self.failed.contains(&partition)
    }

    /// Returns the partition of the next step, unless one is under way or the walk has ended.
    pub fn next_partition(&self) -> Option<PartitionId> {
        self.remaining
            .keys()
            .next()
            .copied()
            .filter(|_| !self.is_under_way)
    }

    /// Begins the next step, unless one is under way or the walk has ended.
    pub fn step(&mut self) -> Option<WalkStep> {
        let (&partition, after) = self
            .remaining
            .first_key_value()
            .filter(|_| !self.is_under_way)?;
        let (after, number) = (after.clone(), self.number);
        self.is_under_way = true;
        Some(WalkStep {
            partition,
            after,
            number,
        })
    }

    /// Ends a step that went up to `last`, or to the end of its partition. The users in `failed` have not got all of it.
    pub fn stepped(
        &mut self,
        step: &WalkStep,
        last: Option<Bookmark>,
        failed: impl IntoIterator<Item = PartitionId>,
    ) {
        self.is_under_way = false;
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

    /// Makes the next pass, in which the users of `stuck` fail. Each partition of rooms has members in all partitions.
    /// Returns the partitions of the users that each step was for.
    fn pass(walk: &mut Walk, now: Duration, stuck: Option<u16>) -> Vec<Vec<u16>> {
        walk.repeat_failed(now, all());
        let step = || {
            let step = walk.step()?;
            let sent: Vec<_> = all()
                .filter(|pending| walk.wants(*pending))
                .map(|pending| pending.0)
                .collect();
            let failed = stuck.filter(|room| sent.contains(room));
            walk.stepped(&step, None, failed.map(PartitionId));
            Some(sent)
        };
        std::iter::from_fn(step).take(10).collect()
    }

    #[test]
    fn a_walk_passes_over_a_partition_that_fails_and_returns_to_it() {
        let (mut walk, now) = (Walk::default(), Duration::ZERO);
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
