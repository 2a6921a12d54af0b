//! [`MessageRecord`], a message outside its stream.

use ringpost_common::id::UserId;
use ringpost_replication::{Millis, Offset, Position};

use crate::model::message::Message;
use crate::model::reactions::Reactions;
use crate::model::tally::{Count, Sender};
use crate::model::version::Version;

/// A self-contained copy of a message, as held by a feed event or the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageRecord {
    /// The message, with all changes through `revision` applied.
    pub message: Message,
    pub position: Position,
    /// The version at which the message was accepted.
    pub version: Version,
    /// The version of its last change, or 0.
    pub revision: Version,
    /// The offset of the change that closed the message, or 0 if it was never open or still is.
    pub ended: Offset,
    /// The reactions as of `revision`.
    pub reactions: Reactions,
    /// The latest reaction, if the record exists only because reactions changed.
    pub cause: Option<Message>,
    /// The message's number. The effect on its sender is known only when the message is appended.
    pub count: Count,
    /// Whether the archive must not miss the message, as is the case for all in a conversation.
    pub is_in_conversation: bool,
}

/// Orders a stream's messages in the archive. Offsets alone are not enough, because they restart if
/// the cluster loses its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey {
    pub version: Version,
    pub offset: Offset,
}

impl MessageRecord {
    /// Creates the record of an unchanged message.
    pub fn new(message: Message, position: Position, version: Version) -> Self {
        Self {
            message,
            position,
            version,
            revision: Version::default(),
            ended: 0,
            reactions: Reactions::NONE,
            cause: None,
            count: Count::default(),
            is_in_conversation: false,
        }
    }

    /// Returns the message with its reactions as `reader` sees them.
    pub fn shown(&self, reader: Option<&UserId>) -> Message {
        self.message.clone().with_reactions(&self.reactions, reader)
    }

    /// Marks the message as deleted, and discards its content and reactions.
    pub(crate) fn delete(&mut self) {
        (self.message, self.reactions, self.cause) =
            (self.message.deleted(), Reactions::NONE, None);
    }

    /// Removes the change that caused this record, without shifting its sender's charge to the
    /// message's sender.
    pub(crate) fn remove_cause(&mut self) {
        if self.cause.take().is_some() {
            self.message.set_from_backend();
        }
    }

    /// Returns the message or change whose sender is charged for this record.
    pub(crate) fn charged_message(&self) -> &Message {
        self.cause.as_ref().unwrap_or(&self.message)
    }

    pub fn sort_key(&self) -> SortKey {
        SortKey {
            version: self.version,
            offset: self.position.offset,
        }
    }

    /// Returns whether two records from the same stream describe the same message. Their versions
    /// can differ if the sender retried after a data loss. A difference of `dedupe_ms` or more
    /// means that the sender reused the ID for a new message.
    pub fn is_same(&self, other: &Self, dedupe_ms: Millis) -> bool {
        let own = &self.message;
        let theirs = &other.message;
        (own.from(), own.id()) == (theirs.from(), theirs.id())
            && self.version.is_within(dedupe_ms, other.version)
    }

    /// Copies the text and reactions from a newer record of the same message, and returns whether
    /// `other` was newer. A deleted message stays deleted.
    pub fn update(&mut self, other: &Self) -> bool {
        let state = |record: &Self| (record.message.is_deleted(), record.revision);
        let is_later = state(other) > state(self);
        if self.count.sender == Sender::Unchanged && self.count.number == other.count.number {
            self.count = other.count;
        }
        if is_later {
            (self.message, self.revision) = (other.message.clone(), other.revision);
            (self.reactions, self.ended) = (other.reactions.clone(), other.ended);
        }
        is_later
    }
}
