//! What backends learn about a user, and what they ask to remove. The owner of the user answers.

use ringpost_base::id::{NodeId, SessionId, StreamKey, UserId};
use ringpost_chat::{MessageKey, Position};

use super::{Fault, bad};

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

/// A backend's name for one removal or patch, which it also gives to the repeats of that call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(String);

impl IdempotencyKey {
    const BYTES_MAX: usize = 255;

    /// Checks a key.
    pub fn new(key: &str) -> Result<Self, Fault> {
        let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if is_printable && (1..=Self::BYTES_MAX).contains(&key.len()) {
            return Ok(Self(key.to_owned()));
        }
        Err(bad(format!(
            "a call takes one idempotency key, of 1 to {} printable ASCII characters",
            Self::BYTES_MAX
        )))
    }

    /// Returns the id by which the owner of `stream` remembers one part of the call. Each kind of call names its parts
    /// differently, so a key that is used for another call does not keep that from being carried out.
    pub fn id(&self, stream: &StreamKey, part: &str) -> MessageKey {
        MessageKey::of_removal(stream, part, &self.0)
    }

    /// Returns the id of the change that carries a patch for `stream`.
    pub fn id_of_patch(&self, stream: &StreamKey) -> String {
        format!("{:x}", u128::from_be_bytes(self.id(stream, "patch").0))
    }
}
