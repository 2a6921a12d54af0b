//! The router's handle to the journal, on nodes with a data directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_chat::Journal;
use ringpost_common::error::Outcome;
use ringpost_map::advertised::DiskState;
use ringpost_protocol::link::Compaction;
use ringpost_replication::{ByDurability, Durability, LocalDisk};
use tokio::sync::Notify;

/// The journal in which shards record their changes, and the means to wake its writer.
#[derive(Debug, Clone)]
pub struct JournalHandle {
    pub journal: Arc<Journal>,
    /// Notified when the changes so far must reach a level without delay.
    pub urgent: Arc<ByDurability<Notify>>,
    pub compactions: Arc<Compactions>,
}

/// Tracks the compactions that operators have requested, numbered from 1.
#[derive(Debug, Default)]
pub struct Compactions {
    /// The most recently requested compaction.
    pub requested: AtomicU64,
    /// The most recently completed compaction. All earlier ones are complete too.
    pub done: AtomicU64,
}

impl JournalHandle {
    /// Creates a handle with no compactions requested.
    pub fn new(journal: Arc<Journal>) -> Self {
        Self {
            journal,
            urgent: Arc::default(),
            compactions: Arc::default(),
        }
    }

    /// Requests a compaction of the data directory, or polls the one identified by `number`.
    pub(super) fn compact(&self, number: Option<u64>) -> Compaction {
        let Compactions { requested, done } = &*self.compactions;
        // A number that was never issued comes from before a restart, so start a new compaction.
        let number =
            number.filter(|number| (1..=requested.load(Ordering::Acquire)).contains(number));
        let number = number.unwrap_or_else(|| {
            let number = requested.fetch_add(1, Ordering::AcqRel) + 1;
            self.urgent[Durability::Synced].notify_one();
            number
        });
        let outcome = if done.load(Ordering::Acquire) >= number {
            Outcome::Done
        } else if self.journal.has_failed() {
            Outcome::Unreachable
        } else {
            Outcome::Busy
        };
        Compaction { number, outcome }
    }

    /// Returns the disk state as it affects partitions.
    pub(super) fn local_disk(&self) -> LocalDisk {
        if self.journal.has_failed() {
            LocalDisk::Rejecting
        } else {
            LocalDisk::Normal
        }
    }

    /// Returns the disk state reported to peers and operators.
    pub fn disk_state(&self) -> DiskState {
        if self.journal.has_failed() {
            DiskState::Rejecting
        } else {
            DiskState::Working
        }
    }

    /// Wakes the writer if an operation is waiting for the disk.
    pub fn wake_writer(&self) {
        for level in [Durability::Written, Durability::Synced] {
            if self.journal.take_request(level) {
                self.urgent[level].notify_one();
            }
        }
    }
}
