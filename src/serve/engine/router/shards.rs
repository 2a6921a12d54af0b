//! The shard locks.

use std::sync::{Arc, Mutex, MutexGuard};

use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;
use tokio::sync::Notify;

use super::opaque::Opaque;
use super::pace::Paced;
use super::shard::Shard;

/// A locked shard. Code that calls a subsystem through it must also execute the effects, so prefer
/// `Router::with_shard`.
pub(crate) type LockedShard<'a> = MutexGuard<'a, Paced<Shard>>;

/// All of a node's shards. Never lock one shard while holding another.
#[derive(Debug)]
pub(crate) struct Shards {
    all: Opaque<Vec<Mutex<Paced<Shard>>>>,
    woken: Arc<Notify>,
}

impl Shards {
    /// Number of shards, large enough that threads rarely contend. There are only fewer if there
    /// are fewer partitions.
    pub const MAX: usize = 64;

    pub(super) fn new(shards: impl Iterator<Item = Shard>) -> Self {
        let woken = Arc::<Notify>::default();
        let paced = |shard| Mutex::new(Paced::new(shard, Arc::clone(&woken)));
        let all = Opaque::new(shards.map(paced).collect());
        Self { all, woken }
    }

    /// Completes once an idle shard has woken up, which may have happened before this call.
    pub(super) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Ends the wait in [`Self::woken`], for work outside the shards that needs the next tick.
    pub(super) fn wake_ticks(&self) {
        self.woken.notify_one();
    }

    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Returns the index of the shard containing `partition`.
    pub fn index_of(&self, partition: PartitionId) -> usize {
        partition.get() % self.all.len()
    }

    pub fn lock(&self, index: usize) -> LockedShard<'_> {
        locked(&self.all[index])
    }

    /// Locks the shard containing `partition`.
    pub fn lock_partition(&self, partition: PartitionId) -> LockedShard<'_> {
        self.lock(self.index_of(partition))
    }

    /// Locks each shard in turn. The caller must drop each guard before advancing the iterator.
    pub fn each(&self) -> impl Iterator<Item = LockedShard<'_>> {
        self.all.iter().map(locked)
    }
}
