//! Types that identify the sender behind a send queue.

use ringpost_common::id::{SessionId, UserId};

/// The scope of the ordering guarantee: messages from one source to one recipient stay in order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Session(SessionId),
    /// All backend requests on this node that send on behalf of this user. A run uses the queue
    /// of its first message's sender.
    Backends(UserId),
}

/// The send queue's handle to a message's sender.
pub trait SenderHandle: Sized {
    /// Returns a new handle to the same session, or `None` for a backend.
    fn session(&self) -> Option<Self>;

    /// Notifies the session that the number of failed parts tracked for one of its open messages
    /// changed from `before` to `after`. The session must limit the total.
    fn count_failed_parts(&self, before: usize, after: usize);
}
