//! The values that tie a partition to the archive. See `docs/internals/passivation.md`.

use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::rpc::safe_integer;
use ringpost_replication::{Millis, Offset};
use serde::{Deserialize, Serialize};

use crate::model::entry::Entry;
use crate::model::record::MessageRecord;

use crate::model::message::digest;
use crate::model::row::{Key, Row, Versioned, size_of_row};
use crate::model::version::Version;

/// Counts the archive's transactions for one partition. Both the database and the partition store
/// it, so comparing the two reveals which one has lost data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Sequence {
    /// A fencing token, incremented by each sync. It is 0 before the first one.
    #[serde(deserialize_with = "safe_integer")]
    pub generation: u64,
    /// The number of transactions in this generation.
    #[serde(deserialize_with = "safe_integer")]
    pub writes: u64,
}

/// What a partition knows about its data in the archive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SyncState {
    /// The database has reached at least this sequence, unless it was rolled back.
    pub sequence: Sequence,
    /// The offset of the last [`Operation::Sync`](crate::Operation::Sync), or 0.
    pub synced_at: Offset,
    /// The offset of the last [`Operation::Unsync`](crate::Operation::Unsync), or 0.
    pub unsynced_at: Offset,
}

impl SyncState {
    /// Returns whether every message is in the archive or on its way there.
    pub fn is_archived(self) -> bool {
        self.synced_at > self.unsynced_at
    }
}

/// The first 128 bits of the SHA-256 hash of a room's name. Users choose room names, so they must
/// not be able to forge a collision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoomHash(pub [u8; 16]);

impl RoomHash {
    pub fn of(room: &StreamKey) -> Self {
        Self(digest(room, &[]))
    }
}

/// All that a partition keeps of a passive room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stub {
    pub room: RoomHash,
    /// A reader at or after this offset has missed nothing in the room.
    pub top: Offset,
}

/// The state that the archive stores for a room that is about to be passivated. It has no message
/// text, but its checkpoint lists the reactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomImage {
    /// All of the room's rows. A member that the archive has in addition has been removed.
    pub rows: Vec<Row>,
    /// An encoded [`Checkpoint`].
    pub checkpoint: Vec<u8>,
    /// The offset of the oldest message to load on activation.
    pub window_start: Offset,
    /// One per member.
    pub list_rows: Vec<ListRow>,
}

impl RoomImage {
    /// Returns the approximate memory usage, in bytes.
    pub fn size(&self) -> usize {
        let list_row = |row: &ListRow| size_of::<ListRow>() + row.summary.len();
        self.rows.iter().map(Row::size).sum::<usize>()
            + self.checkpoint.len()
            + self.list_rows.iter().map(list_row).sum::<usize>()
    }
}

/// A passive room as it appears in one member's room list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListRow {
    pub user: UserId,
    /// The list's sort key, in ms since the Unix epoch. `recency_version` breaks ties.
    pub recency_ms: u64,
    pub recency_version: Version,
    /// The room's contribution to the member's total unread count.
    pub alerting: u64,
    /// The offset of the message to preview, or 0 if the member cannot see any.
    pub last_offset: Offset,
    /// An encoded [`Summary`](crate::features::summary::Summary), without the last message and the
    /// room's data.
    pub summary: Vec<u8>,
}

/// The parts of a room's stream that its archived messages do not reveal. See
/// [`Stream`](crate::Stream) for the fields that they share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub low_watermark: Offset,
    pub complete_after: Offset,
    pub has_dropped: bool,
    /// See [`Rows::members_changed`](crate::Rows::members_changed).
    pub members_changed: Offset,
    /// The number of members, which reveals whether the archive has all of their rows.
    pub members: u64,
    /// The messages that were in memory, sorted by offset.
    #[serde(with = "ringpost_common::rpc::compact")]
    pub messages: Vec<Outline>,
}

/// An [`Entry`] without its content. Each pair is the offset and version of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline {
    pub offset: Offset,
    pub number: u64,
    pub is_restored: bool,
    /// The last change to the text.
    pub edited: Option<(Offset, Version)>,
    pub ended: Option<(Offset, Version)>,
    pub reacted: Option<(Offset, Version)>,
    /// The name and user of each reaction. An activation tells readers about those that an erasure
    /// has since removed from the archived message.
    pub reactions: Vec<(String, UserId)>,
}

/// A room as read from the archive. It is empty if the archive has no such conversation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchivedRoom {
    /// `None` if the archive has never heard of the room.
    pub is_conversation: Option<bool>,
    /// All live rows, and the tombstones. Only the newest member tombstones are included.
    pub rows: Vec<Row>,
    /// The members whose user has been erased, each with the version of that erasure.
    pub erased_users: Vec<(UserId, Version)>,
    /// [`RoomImage::checkpoint`], or `None` if the room has changed since it was last saved.
    pub checkpoint: Option<Vec<u8>>,
    /// The messages with the highest offsets, in any order.
    pub messages: Vec<MessageRecord>,
    /// Whether a limit kept older messages out of `messages`.
    pub is_truncated: bool,
}

/// A member's read position among messages that have left memory. The tally's trail has only some
/// of those, so the number of messages before the position has been rounded down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadMark {
    pub room: StreamKey,
    pub user: UserId,
    pub through: Offset,
}

/// The content of an [`Operation::Activate`](crate::Operation::Activate).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Activation {
    pub room: StreamKey,
    pub rows: Vec<(Key, Versioned)>,
    /// Sorted by offset. Their times are in ms since the Unix epoch.
    pub entries: Vec<Entry>,
    /// The owner's wall clock, in ms since the Unix epoch.
    pub unix_ms: Millis,
    pub low_watermark: Offset,
    pub complete_after: Offset,
    pub has_dropped: bool,
    /// No membership has changed between this offset and the activation. If `None`, readers must
    /// recheck all their members.
    pub members_changed: Option<Offset>,
}

impl Activation {
    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        let row = |(key, state): &(Key, Versioned)| size_of_row(&self.room, key, &state.value);
        self.rows.iter().map(row).sum::<usize>()
            + self.entries.iter().map(Entry::size).sum::<usize>()
    }
}
