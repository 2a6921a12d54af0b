//! The journal of a node with a data directory, as the router sees it.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::store::Journal;

/// The journal in which the shards record their changes, and the way to wake its writer.
#[derive(Debug)]
pub(crate) struct JournalHandle {
    pub journal: Arc<Journal>,
    /// Notified when something must be written at once.
    pub urgent: Arc<Notify>,
}

impl JournalHandle {
    /// Wakes the writer if the changes that wait must be written at once.
    pub fn wake_writer(&self) {
        if self.journal.take_urgency() {
            self.urgent.notify_one();
        }
    }
}
