//! How far the repair of the users' indexes is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::id::{RoomName, UserId};
use crate::ring::PartitionId;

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

/// A walk through all memberships of this node, which sends them again to indexes that may have lost them.
#[derive(Debug, Default)]
pub struct Walk {
    /// The partitions of the users whose memberships are sent.
    wanted: BTreeSet<PartitionId>,
    /// The partitions of rooms that are still to be walked, each with the place to go on from.
    remaining: BTreeMap<PartitionId, Option<Bookmark>>,
    /// Until then, opened partitions are added and failed steps are repeated.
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
        self.remaining = all.map(|it| (it, None)).collect();
        (self.until, self.number) = (now + WALK_TIME, self.number + 1);
    }

    /// Records that this node has begun to serve a partition.
    pub fn opened(&mut self, now: Duration, partition: PartitionId) {
        if now < self.until {
            self.remaining.insert(partition, None);
        }
    }

    /// Returns true once for each new day of the wall clock, which a restart does not put off.
    pub fn is_new_day(&mut self, unix_ms: u64) -> bool {
        let today = unix_ms / DAY_MS;
        self.day.replace(today).is_some_and(|it| it != today)
    }

    /// Returns true if the users of a partition get their memberships again.
    pub fn wants(&self, partition: PartitionId) -> bool {
        self.wanted.contains(&partition)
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

    /// Ends a step that went up to `last`, or to the end of its partition. One that `has_failed` is repeated for a while.
    pub fn stepped(
        &mut self,
        now: Duration,
        step: &WalkStep,
        last: Option<Bookmark>,
        has_failed: bool,
    ) {
        self.is_under_way = false;
        let is_current =
            step.number == self.number && self.remaining.get(&step.partition) == Some(&step.after);
        if !is_current || (has_failed && now < self.until) {
            return;
        }
        if last.is_some() {
            self.remaining.insert(step.partition, last);
        } else {
            self.remaining.remove(&step.partition);
        }
    }
}
