//! The senders that have send queues.

use ringpost_base::id::{SessionId, UserId};

/// A sender whose messages to one recipient keep their order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Session(SessionId),
    /// All backends at this node that send in the name of this user.
    Backends(UserId),
}

/// The handle by which a send queue knows the sender of a message.
pub trait SenderHandle: Sized {
    /// Returns another handle of the same session, or `None` for a backend.
    fn session(&self) -> Option<Self>;

    /// Tells a session that `after` failed parts of one of its texts are remembered, instead of `before`. The session has to
    /// limit their sum.
    fn count_failed_parts(&self, before: usize, after: usize);
}
