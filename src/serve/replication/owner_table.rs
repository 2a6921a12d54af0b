//! A compact table of partition owners, which is all that request routing needs from the partition
//! map.
//!
//! A node whose own map is outdated fetches this table from a peer.

use indexmap::IndexSet;
use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::Process;
use ringpost_map::{PartitionMap, Stamp};
use serde::{Deserialize, Serialize};

/// The owner of each partition according to some committed map. It is used only for routing, and
/// gives no node a role in replication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerTable {
    /// See [`Self::version_of`].
    pub version: Stamp,
    pub processes: Vec<Process>,
    /// For each partition, an index into `processes`, which is out of range if there is no owner.
    pub indexes: Vec<u32>,
}

impl OwnerTable {
    pub fn new(map: &PartitionMap) -> Self {
        let mut processes = IndexSet::new();
        let indexes = map.entries.all.iter().map(|entry| {
            let index = entry
                .owner
                .map(|owner| processes.insert_full(owner.process).0);
            index
                .and_then(|index| u32::try_from(index).ok())
                .unwrap_or(u32::MAX)
        });
        Self {
            version: Self::version_of(map),
            indexes: indexes.collect(),
            processes: processes.into_iter().collect(),
        }
    }

    /// Returns the stamp of a map's last election. Maps with the same version have the same owners.
    pub fn version_of(map: &PartitionMap) -> Stamp {
        Stamp {
            index: map.entries.last_election,
            ..map.stamp
        }
    }

    /// Returns the owner of a partition, which may be down.
    pub fn owner(&self, partition: PartitionId) -> Option<Process> {
        let index = *self.indexes.get(partition.get())?;
        self.processes.get(index as usize).copied()
    }
}
