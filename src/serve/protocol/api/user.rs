//! Types for backend requests about a user: status reports, removals and idempotency keys.

use ringpost_base::id::NodeId;
use ringpost_chat::{MessageKey, Position};
use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_common::rpc::{Rpc, bounded_list, safe_integer};
use serde::{Deserialize, Serialize};

use super::{Fault, bad};

/// Asks a user's owner for the user's sessions and inbox state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetUser(pub UserId);

impl Rpc for GetUser {
    const NAME: &'static str = "get_user";
    type Reply = UserReport;

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.0).into())
    }
}

/// One of a user's open sessions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UserSession {
    /// The node that the session is connected to.
    pub node: NodeId,
    /// The session ID, which is unique within its node.
    pub session: SessionId,
    /// When the session started, in milliseconds since the Unix epoch, or 0 if unknown.
    #[serde(deserialize_with = "safe_integer")]
    pub since_ms: u64,
}

/// A user's state, as reported by the user's owner.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserReport {
    /// All of the user's sessions, sorted by node.
    #[serde(deserialize_with = "bounded_list")]
    pub sessions: Vec<UserSession>,
    /// The inbox state, or `None` if the inbox has never held a message.
    pub inbox: Option<InboxReport>,
}

/// The state of an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboxReport {
    /// The last committed position.
    pub position: Position,
    /// The offset up to which all messages are acknowledged.
    #[serde(deserialize_with = "safe_integer")]
    pub acked: u64,
    /// The number of stored messages that are not yet acknowledged.
    #[serde(deserialize_with = "safe_integer")]
    pub waiting: u64,
}

/// The stored messages that a removal applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// All messages in one inbox or room.
    AllIn(StreamKey),
    /// All messages from one sender, across all inboxes and rooms.
    SentBy(UserId),
}

/// A backend-supplied key that identifies a removal or patch across retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(String);

impl IdempotencyKey {
    const BYTES_MAX: usize = 255;

    /// Validates a key.
    pub fn new(key: &str) -> Result<Self, Fault> {
        let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        if is_printable && (1..=Self::BYTES_MAX).contains(&key.len()) {
            return Ok(Self(key.to_owned()));
        }
        Err(bad(format!(
            "expected a single idempotency key of 1 to {} printable ASCII characters",
            Self::BYTES_MAX
        )))
    }

    /// Derives the ID under which the owner of `stream` deduplicates one step of a request.
    ///
    /// Each endpoint uses different `part` names, so reusing a key on another endpoint does not
    /// suppress that request.
    pub fn id(&self, stream: &StreamKey, part: &str) -> MessageKey {
        MessageKey::for_removal(stream, part, &self.0)
    }

    /// Derives the message ID for the change that carries a patch to `stream`.
    pub fn patch_id(&self, stream: &StreamKey) -> String {
        format!("{:x}", u128::from_be_bytes(self.id(stream, "patch").0))
    }
}
