//! The operations that modify a partition.
//!
//! The owner and its followers apply the same operations in the same order. Operations are
//! unconditional: the owner has already made every decision about limits, expiry and duplicates.

use std::sync::Arc;

use ringpost_base::id::{StreamKey, UserId};

use super::feed_event::{Consumer, FeedEvent};
use super::history::Offset;
use super::keyed::{Key, Versioned, size_of_entry};
use super::limits::Millis;
use super::message::{Message, MessageKey};
use super::reactions::Reactions;
use super::tally::{Count, Recount};
use super::version::Version;

/// A change of a partition. Each operation takes the next offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Adds a message at the end of a stream, and remembers its key.
    Append {
        stream: StreamKey,
        key: MessageKey,
        message: Message,
        version: Version,
        /// The age that the message has already. 0 unless it comes from a backup.
        age_ms: Millis,
        /// See [`super::Entry::is_restored`].
        is_restored: bool,
        count: Count,
        /// The reactions that the message has already. None unless it comes from a backup.
        reactions: Reactions,
    },
    /// Adds a change to a message, as a step. A delete also sets the tombstone [`Key::Message`].
    Change {
        stream: StreamKey,
        /// The key by which duplicates are recognized. `None` if the owner itself makes the change.
        key: Option<MessageKey>,
        /// Offset of the message.
        target: Offset,
        /// Offset of the message's last change before this one, or of the message. A replica with a
        /// gap may lack that one.
        after: Offset,
        change: Message,
        version: Version,
    },
    /// Compacts the changes of the message at `target` into it, up to `through`, which is
    /// committed.
    Compact {
        stream: StreamKey,
        target: Offset,
        through: Offset,
    },
    /// Marks everything up to `through` as read by the user.
    Read { stream: StreamKey, through: Offset },
    /// Removes messages because they are too old or too many.
    Drop { stream: StreamKey, through: Offset },
    /// Sets a keyed entry. A tombstone also removes the messages that it covers.
    Put {
        stream: StreamKey,
        key: Key,
        state: Versioned,
        /// Messages after this offset stay, and get a version after the tombstone's. They are not
        /// committed, so no reader has seen them, and their removal would be a gap for all readers.
        through: Offset,
    },
    /// Removes messages to make space for newer ones.
    Evict {
        stream: StreamKey,
        /// Offsets of the messages, rising.
        offsets: Vec<Offset>,
    },
    /// Changes the tally of a room, because messages have gone or were deleted.
    Recount { stream: StreamKey, recount: Recount },
    /// Remembers an ID like that of a message, so that its duplicates are recognized: that of a
    /// removal, a patch, or a reaction that changes nothing. It follows their other operations. The
    /// ID counts in the quota of the user, if there is one.
    RememberId(MessageKey, Option<UserId>),
    /// Expires the IDs of messages up to this offset, and the tombstones of deletes. From then on a
    /// duplicate is recognized only if its message is still stored.
    ExpireIds(Offset),
    /// Replaces the low watermarks of empty streams up to this offset by one default low watermark.
    ExpireLowWatermarks(Offset),
    /// Expires the tombstones that were set up to this offset.
    ExpireTombstones(Offset),
    /// Expires the epochs that ended up to this offset.
    ExpireEpochs(Offset),
    /// Records that time has passed; see [`super::Timeline`].
    Age {
        by_ms: Millis,
        /// Ages above this one need not be told apart.
        longest_ms: Millis,
    },
    /// Changes nothing. It lets the owner add an event to the feed without any other change.
    Barrier,
    /// Another operation together with its event for the feed. They share one offset, so no replica
    /// has one without the other.
    Reported(Arc<Reported>),
    /// Removes events from the feed, because their consumer has them or because they are dropped.
    Settle {
        consumer: Consumer,
        stream: StreamKey,
        offsets: Vec<Offset>,
    },
    /// Records its own offset as that of the last `unread` of an inbox. It comes with that event.
    Notified(StreamKey),
    /// Changes nothing, and takes all offsets up to this one. It takes at least one offset, like
    /// any operation.
    SkipTo(Offset),
}

/// See [`Operation::Reported`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reported {
    /// Never a [`Operation::Reported`] itself. [`Operation::Barrier`] if only the event is added.
    pub operation: Operation,
    pub event: Arc<FeedEvent>,
    /// At least one.
    pub consumers: Vec<Consumer>,
    /// For the change of an archived message: the key by which its duplicates are recognized.
    pub key: Option<MessageKey>,
}

impl Reported {
    /// Adds an event to an operation.
    pub fn new(
        operation: Operation,
        event: impl Into<Arc<FeedEvent>>,
        consumers: Vec<Consumer>,
    ) -> Self {
        Self {
            operation,
            event: event.into(),
            consumers,
            key: None,
        }
    }
}

impl From<Reported> for Operation {
    fn from(reported: Reported) -> Self {
        Self::Reported(Arc::new(reported))
    }
}

impl Operation {
    /// Returns the operation without its event.
    pub fn plain(&self) -> &Self {
        match self {
            Self::Reported(reported) => &reported.operation,
            _ => self,
        }
    }

    /// Returns true if this operation is a delete or a removal that may concern a message at
    /// `offset` or later.
    pub fn erases_from(&self, offset: Offset) -> bool {
        match self.plain() {
            Self::Change { change, after, .. } => change.deletes() && *after >= offset,
            Self::Put { key, state, .. } => {
                matches!(key, Key::Messages | Key::MessagesFrom(_)) && state.value.is_tombstone()
            }
            _ => false,
        }
    }

    /// Returns the offset that the operation gets if it follows the one at `before`.
    pub fn offset_after(&self, before: Offset) -> Offset {
        match self {
            Self::SkipTo(offset) => (before + 1).max(*offset),
            _ => before + 1,
        }
    }

    /// Returns the stream that changes, if the operation changes a single one.
    pub fn stream(&self) -> Option<&StreamKey> {
        match self {
            Self::Append { stream, .. }
            | Self::Change { stream, .. }
            | Self::Compact { stream, .. }
            | Self::Read { stream, .. }
            | Self::Drop { stream, .. }
            | Self::Put { stream, .. }
            | Self::Recount { stream, .. }
            | Self::Evict { stream, .. } => Some(stream),
            Self::Reported(reported) => Some(&reported.event.stream),
            _ => None,
        }
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 48;
        let content = match self {
            Self::Append {
                stream,
                message,
                reactions,
                ..
            } => stream.as_str().len() + message.size() + reactions.size(),
            Self::Change { stream, change, .. } => stream.as_str().len() + change.size(),
            Self::Reported(reported) => reported.operation.size().max(reported.event.size()),
            Self::Evict { stream, offsets }
            | Self::Settle {
                stream, offsets, ..
            } => stream.as_str().len() + size_of_val(offsets.as_slice()),
            Self::Put {
                stream, key, state, ..
            } => size_of_entry(stream, key, &state.value),
            Self::Recount { stream, recount } => stream.as_str().len() + recount.size(),
            _ => 0,
        };
        FIXED + content
    }
}
