//! The changes of entries that this node's partitions have proposed, until they are submitted to the map.

use std::collections::BTreeMap;
use std::sync::Mutex;

use ringpost_base::util::lock::locked;
use ringpost_cluster::map::EntryChange;
use ringpost_cluster::ring::PartitionId;
use tokio::sync::Notify;

/// Collects proposals, so that one record serves many partitions. No other lock is taken under its own.
#[derive(Debug, Default)]
pub struct Proposals {
    /// At most one for each partition: the newest.
    waiting: Mutex<BTreeMap<PartitionId, EntryChange>>,
    added: Notify,
}

impl Proposals {
    /// Adds a proposal.
    pub fn push(&self, change: EntryChange) {
        locked(&self.waiting).insert(change.partition, change);
        self.added.notify_one();
    }

    /// Waits until a proposal has been added since the last call.
    pub async fn wait(&self) {
        self.added.notified().await;
    }

    /// Takes all proposals.
    pub fn take(&self) -> Vec<EntryChange> {
        std::mem::take(&mut *locked(&self.waiting))
            .into_values()
            .collect()
    }
}
