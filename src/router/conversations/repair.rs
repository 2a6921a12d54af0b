//! Keeps the indexes of users right without a caller: after a crash between the two writes, a restore or a loss.

use std::sync::Arc;

use crate::link::Request;
use crate::partition::PartitionSet;
use crate::ring::PartitionId;
use crate::router::Router;
use crate::router::state::origin::Waiter;
use crate::router::state::repair::{Sweep, Task};
use crate::store::IndexChange;
use crate::util::lock::locked;

/// Maximum number of changes that one sweep has under way. With a tick of 50 ms it repairs up to 40,000 a second.
const UNDER_WAY_MAX: usize = 2048;
/// Number of memberships that a walk looks at in one tick: up to 10,000 a second.
const WALK_STEP: usize = 512;

impl Router {
    /// Sends the pending changes of members, and the removals that marks "all rooms" ask for.
    pub(in crate::router) fn repair_indexes(&self) {
        if (self.shards.iter()).any(|shard| locked(shard).streams.needs_repair()) {
            self.sweep(Task::Index);
            self.sweep(Task::Expel);
        }
        self.report_losses();
        if locked(&self.conversations.walk).is_new_day(self.unix_ms()) {
            self.reindex(self.partitions());
        }
        self.walk();
    }

    /// Begins to send the users of these partitions all their memberships in the rooms of this node.
    pub(in crate::router) fn reindex(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        locked(&self.conversations.walk).begin(self.since_start(), partitions, self.partitions());
    }

    /// Tells all members of the partitions that this node has opened after a loss.
    fn report_losses(&self) {
        let lost = std::mem::take(&mut locked(&self.conversations.walk).lost);
        if lost.is_empty() {
            return;
        }
        for link in self.topology.load().links() {
            let notice = Request::Reindex(lost.iter().copied().collect());
            // The daily walk makes up for a notice that is lost.
            let _ = link.push(notice, None, self.replica_deadline());
        }
        self.reindex(lost);
    }

    /// Takes the next steps of the walk, if there is one.
    fn walk(&self) {
        let (view, mut seen) = (Arc::clone(&self.topology.load().view), 0);
        locked(&self.conversations.walk).repeat_failed(self.since_start(), self.partitions());
        while seen < WALK_STEP {
            let Some(step) = locked(&self.conversations.walk).step() else {
                return;
            };
            let mut changes: Vec<_> = {
                let shard = locked(self.mutex_of(step.partition));
                let after = step.after.as_ref().map(|(room, user)| (room, user));
                shard
                    .streams
                    .memberships(step.partition, after)
                    .take(WALK_STEP)
                    .collect()
            };
            seen += changes.len();
            let last = changes.last().filter(|_| changes.len() == WALK_STEP);
            let last = last.map(|it| (it.room.clone(), it.user.clone()));
            let walk = locked(&self.conversations.walk);
            changes.retain(|it| walk.wants(view.partition(it.user.as_str())));
            drop(walk);
            let view = Arc::clone(&view);
            self.send_to_indexes(changes, self.short_deadline(), move |router, failed| {
                let failed = failed.iter().map(|it| view.partition(it.user.as_str()));
                locked(&router.conversations.walk).stepped(&step, last, failed);
            });
        }
    }

    /// Goes on through the shards until enough is under way, or each has had its turn.
    fn sweep(&self, task: Task) {
        for _ in 0..self.shards.len() {
            let sweep = *locked(self.conversations.sweep(task));
            let space = UNDER_WAY_MAX.saturating_sub(sweep.under_way);
            if space == 0 {
                return;
            }
            let changes = self.due(
                &locked(&self.shards[sweep.shard]).streams,
                task,
                sweep,
                space,
            );
            let count = changes.len();
            locked(self.conversations.sweep(task)).took(count, count < space, self.shards.len());
            if count == 0 {
                continue;
            }
            let ended = move |router: &Self, failed: Vec<IndexChange>| {
                let failed = failed.len();
                (router.counters.index_repairs).add_many((count - failed) as u64);
                locked(router.conversations.sweep(task)).ended(sweep.shard, count, failed);
            };
            match task {
                Task::Index => self.send_to_indexes(changes, self.short_deadline(), ended),
                Task::Expel => self.expel(changes, self.short_deadline(), ended),
            }
        }
    }

    /// Returns up to `space` changes of a shard that nobody is sending, and that have not failed in this turn.
    fn due(
        &self,
        streams: &PartitionSet<Waiter>,
        task: Task,
        sweep: Sweep,
        space: usize,
    ) -> Vec<IndexChange> {
        let take = |all: &mut dyn Iterator<Item = IndexChange>| {
            let idle = all.filter(|it| !locked(&self.conversations.under_way).contains(it));
            idle.skip(sweep.failed).take(space).collect()
        };
        match task {
            Task::Index => take(&mut streams.pending_changes()),
            Task::Expel => take(&mut streams.covered_rooms()),
        }
    }
}
