//! What the data directory needs of the shards: they get their copies back at the start, and learn what was written.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::state::Router;
use super::state::journal::JournalHandle;
use super::state::topology::Topology;
use crate::config::millis;
use crate::partition::LocalDisk;
use crate::ring::PartitionId;
use crate::store::{Journal, PartitionLog, Replay};
use crate::util::lock::locked;

impl Router {
    /// Begins to repeat the changes that an earlier process of this node has written.
    pub fn replay(&self, journal: &Arc<Journal>) -> Replay {
        Replay::new(journal, &self.budget, self.wall_clock_at_zero())
    }

    /// Returns the wall clock at the time 0 of this node, in milliseconds since the Unix epoch.
    pub fn wall_clock_at_zero(&self) -> u64 {
        self.unix_ms()
            .saturating_sub(millis(self.clock.since_start()))
    }

    /// Records all changes in a journal from now on. `has_loss` is true if `copies` may lack the last messages.
    pub(crate) fn with_journal(
        mut self,
        handle: JournalHandle,
        mut copies: BTreeMap<PartitionId, Vec<PartitionLog>>,
        has_loss: bool,
    ) -> Self {
        for shard in &self.shards {
            (locked(shard).streams).attach_journal(&handle.journal, &mut copies, has_loss);
        }
        self.journal = Some(handle);
        self.takeover.defer();
        self
    }

    /// Continues with what has waited for the disk.
    pub fn changes_written(&self) {
        self.with_each_shard(|shard, ctx, _| shard.streams.changes_written(ctx));
    }

    /// Writes the copies of a partition to the journal again.
    pub fn record_again(&self, id: PartitionId) {
        self.with_locked(self.mutex_of(id), |shard, ctx, _| {
            shard.streams.record_again(ctx, id);
        });
    }

    /// Returns what the state of this node's disk means for its partitions.
    pub(super) fn local_disk<'a>(&self, topology: &'a Topology) -> LocalDisk<'a> {
        match &self.journal {
            Some(handle) if handle.journal.refuses() => LocalDisk::Refusing,
            Some(_) if self.is_draining() => LocalDisk::Draining {
                disks: &topology.placement.disks,
            },
            _ => LocalDisk::Usual,
        }
    }

    /// Returns whether this node can accept no messages because they cannot be written.
    pub(crate) fn lacks_disk(&self) -> bool {
        self.journal.iter().any(|it| it.journal.refuses())
    }
}
