//! The journal of a node with a data directory, as the router sees it.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use tokio::sync::Notify;

use crate::store::Journal;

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

    /// Wakes the writer if the changes that wait must be written at once.
    pub(crate) fn wake_writer(&self) {
        if self.journal.take_urgency() {
            self.urgent.notify_one();
        }
    }
}
