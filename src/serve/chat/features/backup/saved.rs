//! The contents of a backup, and the requests that read and restore them.

use std::ops::AddAssign;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{Offset, Position};

use crate::model::{
    Key, Message, MessageName, Number, Reactions, SortKey, Version, Versioned, size_of_row,
};

/// Target size of a part, in bytes. It bounds how long saving or restoring one locks a shard.
pub const SAVED_BYTES: usize = 128 * 1024;
/// Fixed overhead per stream or message in a part, which limits a part to 1,024 of them.
pub(super) const ITEM_BYTES: usize = 128;

/// A message in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedMessage {
    pub message: Message,
    pub version: Version,
    /// The time from which its age is measured, in ms since the Unix epoch.
    pub accepted_ms: u64,
    /// Whether the user has acknowledged it. Always false in a room.
    pub is_acked: bool,
    pub number: Number,
    pub reactions: Reactions,
}

/// The last message that a member has marked as read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Receipt {
    pub version: Version,
    pub name: MessageName,
}

impl Receipt {
    pub(super) fn of(message: &Message, version: Version) -> Self {
        let name = MessageName::new(message.from(), message.id());
        Self { version, name }
    }
}

/// A row in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedRow {
    pub key: Key,
    pub state: Versioned,
    /// Where a membership's read receipts end. If `None`, a reader's end with its count, and any
    /// other member has none.
    pub receipt: Option<Receipt>,
}

impl SavedRow {
    /// Creates a row without a receipt.
    pub fn new(key: Key, state: Versioned) -> Self {
        Self {
            key,
            state,
            receipt: None,
        }
    }
}

/// A portion of a stream in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedStream {
    pub stream: StreamKey,
    /// Oldest first. Acknowledged messages precede all others.
    pub messages: Vec<SavedMessage>,
    /// Rows, which are restored after the messages. Only a tally is restored before them.
    pub rows: Vec<SavedRow>,
    /// Whether the portion belongs only in the archive: its tombstones, and the messages of inboxes
    /// and plain rooms. Those that were also in memory appear again later.
    pub is_archived: bool,
}

impl SavedStream {
    pub fn has_tally(&self) -> bool {
        self.rows.iter().any(|entry| entry.key == Key::Tally)
    }

    /// Creates a portion that contains a single row.
    pub fn from_entry(stream: StreamKey, key: Key, state: Versioned) -> Self {
        Self {
            stream,
            messages: Vec::new(),
            rows: vec![SavedRow::new(key, state)],
            is_archived: false,
        }
    }

    /// Returns the size that counts toward [`SAVED_BYTES`], which exceeds the encoded size.
    pub fn size(&self) -> usize {
        let messages = self
            .messages
            .iter()
            .map(|saved| ITEM_BYTES + saved.message.size() + saved.reactions.size());
        let receipts = self.rows.iter().filter_map(|row| row.receipt.as_ref());
        let receipts = receipts.map(|it| it.name.sender().len() + it.name.id().len());
        let items: usize = messages.chain(receipts).sum();
        ITEM_BYTES + self.stream.as_str().len() + items + self.row_bytes()
    }

    pub(super) fn row_bytes(&self) -> usize {
        let size = |entry: &SavedRow| size_of_row(&self.stream, &entry.key, &entry.state.value);
        self.rows.iter().map(size).sum()
    }
}

/// A backup's progress within a partition. Any owner can resume from it.
///
/// Rows are saved last. If messages are removed during a backup, their tombstone therefore follows
/// them, and a restore removes them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bookmark {
    Start,
    /// After this message.
    Message(StreamKey, Position),
    /// After all messages, and after this row if there is one.
    Rows(Option<(StreamKey, Key)>),
    /// Waiting for the archive to store the events up to this offset. 0 means all committed ones.
    Backlog(Offset),
    /// In one of the archive's streams. The walk ends with that stream.
    Archived(StreamKey, Section),
}

/// What a backup includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Everything that the nodes have in memory.
    Memory,
    /// The archive's streams, and then everything in memory except for the conversations.
    All,
    /// The archive's conversations, each with its rows first, for an export.
    Conversations,
}

/// A backup's progress within an archived stream. Each variant holds the last item saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Section {
    Messages(SortKey),
    Rows(Option<Key>),
    /// The tombstones of members come last, sorted by user.
    Tombstones(Option<UserId>),
}

impl Section {
    /// Returns the start of a stream.
    pub fn first(content: Content) -> Self {
        match content {
            Content::Conversations => Self::Rows(None),
            Content::Memory | Content::All => Self::Messages(SortKey::default()),
        }
    }

    /// Returns the start of the section that follows this one.
    pub(super) fn next(&self, content: Content) -> Option<Self> {
        match (self, content) {
            (Self::Rows(_), Content::Conversations) => Some(Self::Messages(SortKey::default())),
            (Self::Messages(_), Content::Conversations) | (Self::Tombstones(_), _) => None,
            (Self::Messages(_), _) => Some(Self::Rows(None)),
            (Self::Rows(_), _) => Some(Self::Tombstones(None)),
        }
    }
}

/// A backup's progress within the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// A random ID that all parts of one backup share.
    pub backup: u64,
    pub content: Content,
    pub partition: PartitionId,
    pub place: Bookmark,
}

impl Cursor {
    /// Returns whether this is the start of a partition or of an archived stream.
    pub fn is_at_start(&self) -> bool {
        match &self.place {
            Bookmark::Archived(_, section) => *section == Section::first(self.content),
            place => *place == Bookmark::Start,
        }
    }

    /// Returns the archived stream that this is in.
    pub fn archived_stream(&self) -> Option<&StreamKey> {
        match &self.place {
            Bookmark::Archived(stream, _) => Some(stream),
            _ => None,
        }
    }
}

/// An owner's response to a [`Cursor`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    pub streams: Vec<SavedStream>,
    /// `None` at the end of the partition, or of an archived stream.
    pub next: Option<Cursor>,
    /// Whether an absent node may have more of this partition's data.
    pub may_lack: bool,
}

/// Portions of one partition's streams, to be applied in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePart {
    pub partition: PartitionId,
    pub streams: Vec<SavedStream>,
}

/// The number of messages that a restore skipped, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skipped {
    /// Older than their stream's maximum age.
    pub expired: u64,
    /// Covered by a tombstone.
    pub removed: u64,
    /// Acknowledged, but the inbox has since received an unread message. An inbox has a single read
    /// position, so an acknowledged message cannot follow an unread one.
    pub overtaken: u64,
}

impl AddAssign for Skipped {
    fn add_assign(&mut self, other: Self) {
        self.expired += other.expired;
        self.removed += other.removed;
        self.overtaken += other.overtaken;
    }
}
