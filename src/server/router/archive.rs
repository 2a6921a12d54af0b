//! The requests of owners that need the archive. Another task reads that, and no lock is held meanwhile.

use ringpost_base::id::UserId;
use ringpost_chat::{ArchivePage, Coverage};
use ringpost_replication::Lookup;

use super::continuation::Continuation;

/// Maximum number of requests that the archive has not begun. Beyond it pages do without the archive, and changes wait.
pub(super) const REQUESTS_MAX: usize = 1024;

/// Work of an owner that needs the archive.
#[derive(Debug)]
pub enum ArchiveRequest {
    /// Completes a page.
    Page {
        /// Has the messages of its stream.
        page: Box<ArchivePage>,
        /// How much of the page these are.
        coverage: Coverage,
        /// The user whose turn it takes. `None` for a backend.
        user: Option<UserId>,
        /// Has to be [resumed](super::Router::resume) with the page.
        reply_to: Continuation,
    },
    /// Finds the target of a change, for [`Router::take_target`](super::Router::take_target).
    Lookup(Box<Lookup>),
}
