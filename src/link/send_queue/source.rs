//! The senders that have send queues.

use crate::id::{SessionId, UserId};

/// A sender whose messages to one recipient keep their order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Session(SessionId),
    /// All backends at this node that send in the name of this user.
    Backends(UserId),
}
