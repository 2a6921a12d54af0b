//! Requests from partition owners to the archive. A separate task queries the database, so no lock
//! is held while they run.

use ringpost_base::id::UserId;
use ringpost_chat::{ArchivePage, Coverage, Lookup};

use super::continuation::Continuation;

/// Capacity of the archive request queue. When it is full, pages are served from memory alone, and
/// changes to archived messages wait.
pub(super) const REQUESTS_MAX: usize = 1024;

/// A request from a partition owner to the archive.
#[derive(Debug)]
pub enum ArchiveRequest {
    /// Completes a history page with archived messages.
    Page {
        /// The page, prefilled with the messages that the stream holds in memory.
        page: Box<ArchivePage>,
        /// How much of the page those messages cover.
        coverage: Coverage,
        /// The requesting user, for fair scheduling. `None` for a backend request.
        user: Option<UserId>,
        /// Must be [resumed](super::Router::resume) with the completed page.
        reply_to: Continuation,
    },
    /// Looks up the message that a change targets. The result goes to
    /// [`Router::complete_lookup`](super::Router::complete_lookup).
    Lookup(Box<Lookup>),
}
