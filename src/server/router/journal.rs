//! The journal of a node with a data directory, as the router sees it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::error::Outcome;
use ringpost_chat::Journal;
use ringpost_cluster::ring::view::DiskState;
use ringpost_messaging::subsystem::Response;
use ringpost_protocol::link::Answer;
use ringpost_replication::LocalDisk;
use tokio::sync::Notify;

/// The journal in which the shards record their changes, and the way to wake its writer.
#[derive(Debug)]
pub struct JournalHandle {
    pub(crate) journal: Arc<Journal>,
    /// Notified when something must be written at once.
    pub(crate) urgent: Arc<Notify>,
    pub(crate) compactions: Arc<Compactions>,
}

/// The compactions that operators have asked for, by their numbers from 1.
#[derive(Debug, Default)]
pub(crate) struct Compactions {
    /// The last request.
    pub requested: AtomicU64,
    /// The last request that the writer has carried out, with all before it.
    pub done: AtomicU64,
}

impl JournalHandle {
    /// Creates the handle of a journal for which no compaction was requested yet.
    pub fn new(journal: Arc<Journal>) -> Self {
        Self {
            journal,
            urgent: Arc::default(),
            compactions: Arc::default(),
        }
    }

    /// Asks for a compaction of the data directory, or looks at the one with this number. Answers with the number, and with
    /// `Busy` until the compaction is `Done`, or `Unreachable` while the disk has failed.
    pub(super) fn compact(&self, number: Option<u64>) -> Response {
        let Compactions { requested, done } = &*self.compactions;
        // A higher number is one of an earlier process.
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
        let answer = Answer::Count(number);
        Response { outcome, answer }
    }

    /// Returns what the state of the disk means for the partitions.
    pub(super) fn local_disk(&self) -> LocalDisk {
        if self.journal.rejects() {
            LocalDisk::Rejecting
        } else {
            LocalDisk::Usual
        }
    }

    /// Returns the state of the disk, as other nodes and operators see it.
    pub(crate) fn disk_state(&self) -> DiskState {
        if self.journal.rejects() {
            DiskState::Rejecting
        } else if self.journal.has_failed() {
            DiskState::Failed
        } else {
            DiskState::Working
        }
    }

    /// Wakes the writer if the changes that wait must be written at once.
    pub(crate) fn wake_writer(&self) {
        if self.journal.take_urgency() {
            self.urgent.notify_one();
        }
    }
}
