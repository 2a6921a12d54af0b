//! The router's handle to the journal, on nodes with a data directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_chat::Journal;
use ringpost_common::error::Outcome;
use ringpost_map::advertised::DiskState;
use ringpost_protocol::link::Compaction;
use ringpost_replication::LocalDisk;
use tokio::sync::Notify;

/// The journal in which shards record their changes, and the means to wake its writer.
#[derive(Debug)]
pub struct JournalHandle {
    pub journal: Arc<Journal>,
    /// Notified when a change must be written immediately.
    pub urgent: Arc<Notify>,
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
            self.urgent.notify_one();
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
        if self.journal.rejects() {
            LocalDisk::Rejecting
        } else {
            LocalDisk::Normal
        }
    }

    /// Returns the disk state reported to peers and operators.
    pub fn disk_state(&self) -> DiskState {
        if self.journal.rejects() {
            DiskState::Rejecting
        } else if self.journal.has_failed() {
            DiskState::Failed
        } else {
            DiskState::Working
        }
    }

    /// Wakes the writer if pending changes must be written immediately.
    pub(crate) fn wake_writer(&self) {
        if self.journal.take_flush_request() {
            self.urgent.notify_one();
        }
    }
}
