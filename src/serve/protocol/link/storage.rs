//! RPCs that remove stored data or repair it.

use ringpost_chat::{Eviction, FeedTrim, Key, MessageKey, SenderTombstone, Version};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::{Rpc, bounded_list, optional_safe_integer, safe_integer};
use serde::{Deserialize, Serialize};

/// Removes stored messages on behalf of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveMessages {
    pub remove: Remove,
    /// The receiver removes nothing once its own wall clock has passed this deadline.
    #[serde(deserialize_with = "safe_integer")]
    pub not_after_ms: u64,
}

impl Rpc for RemoveMessages {
    const NAME: &'static str = "remove_messages";
    type Reply = Removed;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// The two phases of a removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remove {
    /// Writes a tombstone to a stream that the receiver owns.
    Tombstone {
        stream: StreamKey,
        key: Key,
        /// The tombstone is assigned a version greater than this.
        above: Version,
        /// An idempotency key, if retries must be deduplicated.
        id: Option<MessageKey>,
    },
    /// Removes one sender's messages from all streams that the receiver owns.
    Search {
        /// The tombstone in the sender's inbox.
        mark: SenderTombstone,
        /// The index of the partition at which to start searching.
        from: u32,
        /// Keeps messages whose version is greater than the tombstone's.
        spares_newer: bool,
    },
}

/// The progress of a removal. It is reported even after a failure, because a retry will not find
/// the removed messages again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// `Done` if every tombstone was committed.
    pub outcome: Outcome,
    #[serde(deserialize_with = "safe_integer")]
    pub messages: u64,
    /// The index of the partition at which to continue searching, or 0 after the last one.
    pub next: u32,
    /// The highest version among the tombstones that were written.
    pub version: Version,
}

/// Asks a partition's owner to evict history because the sender is low on memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evict(pub Eviction);

impl Rpc for Evict {
    const NAME: &'static str = "evict";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Reports the sender's [memory pressure](ringpost_chat::Budget::pressure_to_report). Only owners
/// can passivate the rooms that fill the sender's replicas, or reject their messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryPressure(pub u8);

impl Rpc for MemoryPressure {
    const NAME: &'static str = "memory_pressure";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Asks a partition's owner to drop feed events because the sender's feed exceeds its memory limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimFeed(pub FeedTrim);

impl Rpc for TrimFeed {
    const NAME: &'static str = "trim_feed";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Starts a compaction of the receiver's data directory, or polls the one with this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compact(#[serde(deserialize_with = "optional_safe_integer")] pub Option<u64>);

impl Rpc for Compact {
    const NAME: &'static str = "compact";
    type Reply = Compaction;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// The status of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compaction {
    #[serde(deserialize_with = "safe_integer")]
    pub number: u64,
    /// `Busy` while it is running, `Done` once it completes, and `Unreachable` if the disk has
    /// failed.
    pub outcome: Outcome,
}

/// Notifies a node that the sender has opened these partitions after a data loss. Room owners
/// respond by resending the memberships of the users in those partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reindex(#[serde(deserialize_with = "bounded_list")] pub Vec<PartitionId>);

impl Rpc for Reindex {
    const NAME: &'static str = "reindex";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}
