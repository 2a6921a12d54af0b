//! What backends learn about a user, and what they ask to remove. The owner of the user answers.

use crate::id::{NodeId, SessionId, StreamKey, UserId};
use crate::store::Position;

/// An open session of a user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserSession {
    /// The node that serves the session.
    pub node: NodeId,
    /// The id of the session, which is unique on its node.
    pub session: SessionId,
    /// Start of the session in milliseconds since the Unix epoch, or 0 if it is unknown.
    pub since_ms: u64,
}

/// State of a user, as the owner knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UserReport {
    /// All sessions, in the order of their nodes.
    pub sessions: Vec<UserSession>,
    /// State of the inbox. `None` if it never had a message.
    pub inbox: Option<InboxReport>,
}

/// State of an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InboxReport {
    /// Position up to which everything is committed.
    pub position: Position,
    /// Offset up to which everything is acked.
    pub acked: u64,
    /// Number of stored messages that are not acked.
    pub waiting: u64,
}

/// Stored messages that a backend asks to remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// All messages of an inbox or room.
    AllIn(StreamKey),
    /// All messages of one sender, in all inboxes and rooms.
    SentBy(UserId),
}
