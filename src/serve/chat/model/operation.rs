//! The operations that modify a partition.
//!
//! The owner and its followers apply the same operations in the same order. Operations are
//! unconditional: the owner has already made every decision about limits, expiry and duplicates.

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::RoomName;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{Millis, Offset};

use crate::model::archive::{Activation, Sequence, Stub};
use crate::model::feed_event::{Consumer, FeedEvent};
use crate::model::message::{Message, MessageKey};
use crate::model::reactions::Reactions;
use crate::model::record::MessageRecord;
use crate::model::row::{Key, Value, Versioned, size_of_row};
use crate::model::tally::{Count, Recount};
use crate::model::version::Version;

/// A change to a partition's state. Each operation takes the next offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Appends a message to a stream, and records its key for deduplication.
    Append {
        stream: StreamKey,
        key: MessageKey,
        message: Message,
        version: Version,
        /// The message's initial age, which is 0 unless it comes from a backup.
        age_ms: Millis,
        /// See [`Entry::is_restored`](crate::Entry::is_restored).
        is_restored: bool,
        count: Count,
        /// The message's initial reactions, which are empty unless it comes from a backup.
        reactions: Reactions,
    },
    /// Adds a change to a message as a step. A delete also writes a [`Key::Message`] tombstone.
    Change {
        stream: StreamKey,
        /// The deduplication key, or `None` if the change originates from the owner.
        key: Option<MessageKey>,
        /// The offset of the message to change.
        target: Offset,
        /// The offset of the previous change to the target, or of the target itself. A replica with
        /// a gap may have missed that operation.
        after: Offset,
        change: Message,
        version: Version,
    },
    /// Adds an archived message to its stream as the target of later changes. It is identified by
    /// the offset of this operation. See [`Entry::loaded_from`](crate::Entry::loaded_from).
    Load {
        stream: StreamKey,
        record: Box<MessageRecord>,
    },
    /// Merges the changes up to `through`, which must be committed, into the message at `target`.
    Compact {
        stream: StreamKey,
        target: Offset,
        through: Offset,
    },
    /// Marks everything up to `through` as read by the user.
    Read { stream: StreamKey, through: Offset },
    /// Drops messages that exceed an age or size limit.
    Drop { stream: StreamKey, through: Offset },
    /// Writes a row. A tombstone also removes the messages that it covers.
    Put {
        stream: StreamKey,
        key: Key,
        state: Versioned,
        /// Messages after this offset are spared, and get a version above the tombstone's. They are
        /// uncommitted, so no reader has seen them, and every reader would see their removal as a
        /// gap.
        through: Offset,
    },
    /// Writes the rows of members whose read positions have advanced.
    MarkRead {
        stream: StreamKey,
        members: Vec<(UserId, Versioned)>,
    },
    /// Evicts messages, stored or loaded, to make space for newer ones.
    Evict {
        stream: StreamKey,
        /// The offsets of the messages, in ascending order.
        offsets: Vec<Offset>,
    },
    /// Updates a room's tally after messages were dropped or deleted.
    Recount { stream: StreamKey, recount: Recount },
    /// Records the deduplication ID of a request that stores no message, such as a command, a patch
    /// or a no-op reaction. It follows the request's other operations. The ID counts toward the
    /// given user's quota, if any.
    RememberId(MessageKey, Option<UserId>),
    /// Expires the IDs and delete tombstones up to this offset. After that, a duplicate is detected
    /// only if the original message is still stored.
    ExpireIds(Offset),
    /// Merges the low watermarks of empty streams up to this offset into the default low watermark.
    ExpireLowWatermarks(Offset),
    /// Expires the tombstones that were written at or before this offset.
    ExpireTombstones(Offset),
    /// Like [`Self::ExpireTombstones`], but only for rooms and room index entries. The offset is
    /// that of the last such tombstone.
    ExpireRoomTombstones(Offset),
    /// Expires the epochs that ended at or before this offset.
    ExpireEpochs(Offset),
    /// Advances the [`Timeline`](crate::Timeline).
    Age {
        by_ms: Millis,
        /// Ages above this value need not be distinguished.
        longest_ms: Millis,
    },
    /// A no-op. It can carry a feed event, or give a request an offset to wait for.
    Barrier,
    /// An operation with its feed event. They share an offset, so they are replicated atomically.
    Reported(Arc<Reported>),
    /// Removes acknowledged or dropped events from the feed.
    Settle {
        consumer: Consumer,
        stream: StreamKey,
        offsets: Vec<Offset>,
    },
    /// Accompanies an inbox's `unread` event, and records the event's offset in the inbox.
    Notified(StreamKey),
    /// A no-op that advances the log to this offset, or by one if the log is already there.
    SkipTo(Offset),
    /// Like [`Self::Settle`], for events that the archive has stored in the transaction `sequence`.
    Archived {
        stream: StreamKey,
        offsets: Vec<Offset>,
        sequence: Sequence,
    },
    /// Starts a new generation in the archive, and replaces all stubs. Rooms that have one of the
    /// new stubs leave memory, so the horizon advances if there are any.
    Sync {
        sequence: Sequence,
        /// Sorted by hash.
        stubs: Vec<Stub>,
    },
    /// Records that the partition needs a [`Self::Sync`] before it uses the archive again.
    Unsync,
    /// Replaces a room with a stub, and advances the horizon. See [`Stub::top`].
    Passivate { room: StreamKey, top: Offset },
    /// Replaces a room's stub with its state from the archive.
    Activate(Arc<Activation>),
    /// Deletes a passive room from a user's index without a tombstone, and advances the horizon.
    Unindex {
        inbox: StreamKey,
        room: RoomName,
        /// The room's partition, and a sequence of it that includes the room's list rows.
        archived: (PartitionId, Sequence),
    },
}

/// See [`Operation::Reported`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reported {
    /// Never an [`Operation::Reported`]. It is [`Operation::Barrier`] for a standalone event.
    pub operation: Operation,
    pub event: Arc<FeedEvent>,
    /// Never empty.
    pub consumers: Vec<Consumer>,
    /// A second event, for the archive alone. If it is set, `consumers` does not list the archive.
    pub for_archive: Option<Arc<FeedEvent>>,
}

impl Reported {
    pub fn new(
        operation: Operation,
        event: impl Into<Arc<FeedEvent>>,
        consumers: Vec<Consumer>,
    ) -> Self {
        debug_assert!(!matches!(operation, Operation::Reported(_)));
        Self {
            operation,
            event: event.into(),
            consumers,
            for_archive: None,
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

    /// Returns the affected stream, if the operation affects exactly one.
    pub fn stream(&self) -> Option<&StreamKey> {
        match self {
            Self::Append { stream, .. }
            | Self::Change { stream, .. }
            | Self::Load { stream, .. }
            | Self::Compact { stream, .. }
            | Self::Read { stream, .. }
            | Self::Drop { stream, .. }
            | Self::Put { stream, .. }
            | Self::MarkRead { stream, .. }
            | Self::Recount { stream, .. }
            | Self::Evict { stream, .. } => Some(stream),
            Self::Activate(activation) => Some(&activation.room),
            Self::Reported(reported) => Some(&reported.event.stream),
            _ => None,
        }
    }

    /// Returns the operation that writes a row without removing any messages.
    pub(crate) fn put(stream: &StreamKey, key: Key, state: Versioned) -> Self {
        Self::Put {
            stream: stream.clone(),
            key,
            state,
            through: 0,
        }
    }
}

impl ringpost_replication::Operation for Operation {
    type Topic = StreamKey;

    fn size(&self) -> usize {
        const FIXED: usize = 48;
        let content = match self {
            Self::Append {
                stream,
                message,
                reactions,
                ..
            } => stream.as_str().len() + message.size() + reactions.size(),
            Self::Change { stream, change, .. } => stream.as_str().len() + change.size(),
            Self::Load { stream, record } => {
                stream.as_str().len() + record.message.size() + record.reactions.size()
            }
            Self::Reported(reported) => {
                reported.operation.size().max(reported.event.size())
                    + reported.for_archive.as_deref().map_or(0, FeedEvent::size)
            }
            Self::Sync { stubs, .. } => size_of_val(stubs.as_slice()),
            Self::Activate(activation) => activation.size(),
            Self::Evict { stream, offsets }
            | Self::Archived {
                stream, offsets, ..
            }
            | Self::Settle {
                stream, offsets, ..
            } => stream.as_str().len() + size_of_val(offsets.as_slice()),
            Self::Put {
                stream, key, state, ..
            } => size_of_row(stream, key, &state.value),
            Self::MarkRead { stream, members } => members
                .iter()
                .map(|(user, state)| size_of_row(stream, &Key::Member(user.clone()), &state.value))
                .sum(),
            Self::Recount { stream, recount } => stream.as_str().len() + recount.size(),
            _ => 0,
        };
        FIXED + content
    }

    fn topic(&self) -> Option<&StreamKey> {
        self.stream()
    }

    fn offset_after(&self, before: Offset) -> Offset {
        match self {
            Self::SkipTo(offset) => (before + 1).max(*offset),
            _ => before + 1,
        }
    }

    fn expires_epochs(&self) -> Option<Offset> {
        match self {
            Self::ExpireEpochs(through) => Some(*through),
            _ => None,
        }
    }

    /// A removal deletes its messages from the stream immediately, but a failover can undo it until
    /// it commits. A reader that started in the meantime would have skipped those messages.
    fn blocks_reads(&self) -> bool {
        matches!(
            self.plain(),
            Self::Put {
                key: Key::Messages | Key::MessagesFrom(_),
                ..
            }
        )
    }

    fn may_erase(&self) -> bool {
        match self.plain() {
            // These rows change often, and overwrite nothing that must be erased from disk.
            Self::Put { state, .. } => !matches!(
                state.value,
                Value::Member(_) | Value::Tally(_) | Value::Indexed(_)
            ),
            Self::Drop { .. }
            | Self::Compact { .. }
            | Self::Evict { .. }
            | Self::Settle { .. }
            | Self::Archived { .. }
            | Self::Sync { .. }
            | Self::Passivate { .. }
            | Self::Unindex { .. }
            | Self::ExpireRoomTombstones(_)
            | Self::ExpireTombstones(_) => true,
            Self::Append { .. }
            | Self::Change { .. }
            | Self::Load { .. }
            | Self::Read { .. }
            | Self::MarkRead { .. }
            | Self::Recount { .. }
            | Self::RememberId(..)
            | Self::ExpireIds(_)
            | Self::ExpireLowWatermarks(_)
            | Self::ExpireEpochs(_)
            | Self::Age { .. }
            | Self::Reported(_)
            | Self::Notified(_)
            | Self::Unsync
            | Self::Activate(_)
            | Self::SkipTo(_)
            | Self::Barrier => false,
        }
    }

    fn erases_from(&self, offset: Offset) -> bool {
        match self.plain() {
            Self::Change { change, after, .. } => change.deletes() && *after >= offset,
            Self::Put { key, state, .. } => {
                matches!(key, Key::Messages | Key::MessagesFrom(_) | Key::Table(_))
                    && state.value.is_tombstone()
            }
            _ => false,
        }
    }
}
