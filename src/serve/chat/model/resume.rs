//! Where a client asks to resume a stream, and where it actually does.

use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{EpochId, Millis, Offset, Position};
use serde::{Deserialize, Serialize};

use crate::model::row::MessageName;
use crate::model::version::Version;

/// The point at which a subscription resumes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Resumed {
    /// The client receives the messages after this offset.
    pub cursor: Offset,
    /// Whether the client will receive everything that it missed, or `None` if it gave no position.
    pub recovered: Option<bool>,
}

/// The point at which a client asks to resume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Resume {
    /// The client gave no position, and receives its unread messages.
    #[default]
    Unread,
    /// The client resumes after this position, which the owner may not recognize.
    After(Position),
    /// The client wants only new messages.
    Now,
    /// The client gave a position that no node can have issued.
    Unknown,
}

/// Exclusive upper bound on offsets. All JSON parsers represent smaller integers exactly.
pub const OFFSET_END: Offset = 1 << 53;

impl Resume {
    /// Converts a client's position. [`is_epoch`] must hold for `epoch`, and `offset` must be below
    /// [`OFFSET_END`].
    pub fn given(epoch: &str, offset: Offset) -> Self {
        match EpochId::parse(epoch) {
            Some(epoch) => Self::After(Position { epoch, offset }),
            None => Self::Unknown,
        }
    }

    /// Returns the position, if a node may have issued it.
    pub fn position(self) -> Option<Position> {
        match self {
            Self::After(position) => Some(position),
            Self::Unread | Self::Now | Self::Unknown => None,
        }
    }
}

/// Returns whether a client may send `text` as an epoch: 1 to 64 characters from `A-Z a-z 0-9 _ -`.
/// The epochs that nodes issue are shorter.
pub fn is_epoch(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    (1..=64).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Selects the messages on one side of a position, or those around a message.
#[derive(Debug, Clone)]
pub struct PageQuery {
    pub stream: StreamKey,
    /// The page ends before this position. `None` selects the newest messages.
    pub at: Option<Position>,
    /// Whether the page starts after `at` instead. `None` then selects the oldest messages.
    pub is_forward: bool,
    /// Centers the page on the last message with this name. Mutually exclusive with `at`.
    pub around: Option<MessageName>,
    /// Maximum number of messages, at least 1.
    pub count: usize,
    /// Soft size limit: the message that reaches it is still included.
    pub bytes_max: usize,
    /// Messages with a lower version are hidden.
    pub visible_from: Version,
    /// See [`Viewer::user`](crate::Viewer::user).
    pub user: Option<UserId>,
    /// See [`MessageRecord::is_same`](crate::MessageRecord::is_same).
    pub dedupe_ms: Millis,
}

impl PageQuery {
    /// Returns the maximum number of messages after the position, or after the central message.
    pub fn later_count(&self) -> usize {
        if self.is_forward {
            self.count
        } else {
            self.count / 2
        }
    }
}
