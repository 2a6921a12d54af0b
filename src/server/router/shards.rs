//! The locks of the shards.

use std::sync::{Mutex, MutexGuard};

use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;

use super::pace::Paced;
use super::shard::Shard;

/// A shard while it is locked. Whoever calls a subject through it has to carry out the effects, so most code uses
/// `Router::with_shard` instead.
pub(crate) type LockedShard<'a> = MutexGuard<'a, Paced<Shard>>;

/// All shards of a node. No shard's lock is held while another shard's is taken.
#[derive(Debug)]
pub(crate) struct Shards(Box<[Mutex<Paced<Shard>>]>);

impl Shards {
    /// Number of shards, so large that two threads rarely need the same one. There are fewer only with fewer partitions.
    pub const MAX: usize = 64;

    pub(super) fn new(shards: impl Iterator<Item = Shard>) -> Self {
        Self(shards.map(|shard| Mutex::new(Paced::new(shard))).collect())
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the index of the shard that has a partition.
    pub fn index_of(&self, partition: PartitionId) -> usize {
        partition.get() % self.0.len()
    }

    pub fn lock(&self, index: usize) -> LockedShard<'_> {
        locked(&self.0[index])
    }

    /// Locks the shard that has a partition.
    pub fn lock_partition(&self, partition: PartitionId) -> LockedShard<'_> {
        self.lock(self.index_of(partition))
    }

    /// Locks one shard after the other. The caller drops each before it takes the next.
    pub fn each(&self) -> impl Iterator<Item = LockedShard<'_>> {
        self.0.iter().map(locked)
    }
}
