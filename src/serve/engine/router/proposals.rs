//! Buffers the partition map changes that this node's partitions propose, until they are submitted.

use std::collections::BTreeMap;
use std::sync::Mutex;

use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;
use ringpost_map::EntryChange;
use tokio::sync::Notify;

/// Batches proposals so that one record covers many partitions. No other lock is acquired while its
/// lock is held.
#[derive(Debug, Default)]
pub struct Proposals {
    /// The latest proposal for each partition.
    pending: Mutex<BTreeMap<PartitionId, EntryChange>>,
    added: Notify,
}

impl Proposals {
    /// Adds a proposal, replacing any earlier one for the same partition.
    pub fn push(&self, change: EntryChange) {
        locked(&self.pending).insert(change.partition, change);
        self.added.notify_one();
    }

    /// Waits until a proposal has been added since the last call.
    pub async fn wait(&self) {
        self.added.notified().await;
    }

    /// Takes all proposals.
    pub fn take(&self) -> Vec<EntryChange> {
        std::mem::take(&mut *locked(&self.pending))
            .into_values()
            .collect()
    }
}
