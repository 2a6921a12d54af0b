//! Rows: versioned key-value data that a stream stores alongside its messages.
//!
//! Rows outlive the stream's messages, count as pinned memory, and are replicated and persisted
//! like any other data. Each has a [`Version`], so a late or duplicate write cannot overwrite a
//! newer one.
//!
//! Removing a row or a set of messages leaves a *tombstone*, which is itself a row. A lagging
//! replica receives only the rows that changed, so a tombstone is the only way for it to discover a
//! removal. Tombstones are therefore kept for up to `--max-absence`, and a replica that missed one
//! that has since expired is reset. Those [about a room](Key::is_about_room) expire much earlier
//! while no node is absent, and a deleted message's tombstone expires with the delete's ID.
//!
//! A removal succeeds once its tombstone is committed and on disk on `--min-replicas` nodes. If it
//! has an `Idempotency-Key`, its ID is stored after its tombstones, so that any later owner
//! recognizes a retry.
//!
//! To keep a removal or a membership change from being applied late, the calling node reads the
//! owner's wall clock and sets a deadline on that clock, at most 2 s ahead. The owner rejects the
//! request after the deadline, and the caller does not retry before it.

use std::sync::Arc;

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::invalid;
use ringpost_replication::Offset;
use serde::{Deserialize, Deserializer, Serialize};
use smol_str::SmolStr;

use crate::model::limits::{KEYED_BYTES, MEMBER_BYTES, name_heap_bytes};
use crate::model::member::{Membership, MembershipRecord};
use crate::model::message::{Message, is_message_id};
use crate::model::tally::Tally;
use crate::model::version::Version;

/// Identifies a row within its stream.
///
/// Rows are sorted in variant order, which range scans rely on. `Message` must remain last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Key {
    /// A tombstone that removes the stream's messages up to its version.
    Messages,
    /// A tombstone that removes one sender's messages in the stream, up to its version.
    MessagesFrom(UserId),
    /// A tombstone in a user's inbox that removes what the user has sent to any stream. See
    /// [`SenderTombstones`](crate::SenderTombstones).
    Sent,
    /// The progress of restoring the backup with this ID. Unlike a table, it survives the erasure
    /// of its stream.
    Restore(u64),
    /// A room's [`Tally`]. It sorts before the members, so that a backfill delivers it before their
    /// counts.
    Tally,
    /// A row of a [`Table`](crate::Table).
    Table(TableKey),
    /// A tombstone that removes a room's memberships up to its version.
    Members,
    /// A user's membership in a room.
    Member(UserId),
    /// A tombstone in an inbox that removes the user's room index entries up to its version.
    Rooms,
    /// An entry in a user's room index, which is stored in the inbox.
    Room(RoomName),
    /// A tombstone that marks this message as deleted, if it was accepted at or before the
    /// tombstone's version. It hides the text in pending events and in archive reads that are in
    /// flight. A later tombstone that removes the message supersedes it.
    Message(MessageName),
}

/// Identifies a row of a [`Table`](crate::Table) within its stream. It holds the table's name and
/// the row's name, separated by a line feed, so that the rows of a table sort together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TableKey(SmolStr);

impl From<TableKey> for String {
    fn from(key: TableKey) -> Self {
        key.0.into()
    }
}

impl TryFrom<String> for TableKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let key = Self(text.into());
        let is_valid =
            (1..=64).contains(&key.table().len()) && key.name().len() <= Self::NAME_BYTES_MAX;
        is_valid.then_some(key).ok_or("invalid table key")
    }
}

impl TableKey {
    /// Maximum length of a row's name, in bytes.
    pub const NAME_BYTES_MAX: usize = 1024;

    /// Creates a key. `table` must not contain a line feed.
    pub fn new(table: &str, name: &str) -> Self {
        Self(smol_str::format_smolstr!("{table}\n{name}"))
    }

    /// Returns a key that sorts just before the rows of a table.
    pub(crate) fn before(table: &str) -> Self {
        Self(table.into())
    }

    pub fn table(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().0
    }

    pub fn name(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().1
    }
}

/// Identifies a message within its stream. It holds the sender and the message ID, separated by a
/// line feed, which a user ID cannot contain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct MessageName(Arc<str>);

impl MessageName {
    /// Creates a name. `sender` must be a valid user ID.
    pub fn new(sender: &str, id: &str) -> Self {
        Self(format!("{sender}\n{id}").into())
    }

    /// Like [`Self::new`], for untrusted input. Returns `None` if either part is invalid.
    pub fn checked(sender: &str, id: &str) -> Option<Self> {
        (UserId::check(sender).is_ok() && is_message_id(id)).then(|| Self::new(sender, id))
    }

    pub fn matches(&self, message: &Message) -> bool {
        (message.id(), message.from()) == (self.id(), self.sender())
    }

    pub fn sender(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().0
    }

    /// Returns the message ID that the sender chose.
    pub fn id(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().1
    }
}

impl<'de> Deserialize<'de> for MessageName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .split_once('\n')
            .and_then(|(sender, id)| Self::checked(sender, id))
            .ok_or_else(|| invalid("message name"))
    }
}

impl Key {
    /// Returns whether a tombstone with this key applies to a message in the same stream.
    pub fn applies_to(&self, message: &Message) -> bool {
        self.applies_to_sender(message.from())
    }

    /// Like [`Self::applies_to`], but for any message from the sender `name`.
    pub(crate) fn applies_to_sender(&self, name: &str) -> bool {
        match self {
            Self::Messages => true,
            Self::MessagesFrom(sender) => name == sender.as_str(),
            _ => false,
        }
    }

    /// Returns whether this key's tombstone in `stream` records a removal from one room, other than
    /// the delete of a single message.
    pub(crate) fn is_about_room(&self, stream: &StreamKey) -> bool {
        match self {
            Self::Room(_) => true,
            Self::Message(_) | Self::Restore(_) => false,
            _ => stream.is_room(),
        }
    }

    /// Returns whether this is a membership or a room index entry. These can be very numerous, so
    /// they have their own size estimate.
    pub(crate) fn is_named(&self) -> bool {
        matches!(self, Self::Member(_) | Self::Room(_))
    }

    fn name(&self) -> &str {
        match self {
            Self::Messages
            | Self::Sent
            | Self::Restore(_)
            | Self::Tally
            | Self::Members
            | Self::Rooms => "",
            Self::Room(room) => room.as_str(),
            Self::MessagesFrom(user) | Self::Member(user) => user.as_str(),
            Self::Table(key) => key.name(),
            Self::Message(MessageName(name)) => name,
        }
    }
}

/// The content of a row. If versions are equal, the greater value wins, so the variant order
/// matters: a tombstone wins a tie.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// The value of [`Key::Tally`].
    Tally(Arc<Tally>),
    /// The value of [`Key::Table`] or [`Key::Restore`], encoded as a [`Payload`](ringpost_common::rpc::Payload).
    Encoded(Arc<[u8]>),
    /// A value of [`Key::Member`].
    Member(MembershipRecord),
    /// A value of [`Key::Member`] for a removal that the user's room index has yet to confirm. It
    /// becomes a tombstone once the index does.
    Leaving,
    /// The value of [`Key::Room`]. It holds an offset in the room's partition at which the room
    /// was active, or 0 without an archive. Only a later passivation may delete the entry.
    Indexed(Offset),
    /// A tombstone. A value with a higher version replaces it.
    Removed,
}

impl Value {
    pub fn is_tombstone(&self) -> bool {
        matches!(self, Self::Removed)
    }

    /// Returns the heap memory usage, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Tally(tally) => tally.size(),
            Self::Encoded(bytes) => bytes.len(),
            Self::Member(record) => record.details.size(),
            Self::Leaving | Self::Indexed(_) | Self::Removed => 0,
        }
    }
}

/// A value with the version of its last change. Newer states compare greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Versioned {
    pub version: Version,
    pub value: Value,
}

impl Versioned {
    pub fn removed(version: Version) -> Self {
        let value = Value::Removed;
        Self { version, value }
    }

    pub fn member(record: MembershipRecord, version: Version) -> Self {
        let value = Value::Member(record);
        Self { version, value }
    }

    /// Returns the pending removal of a member.
    pub fn leaving(version: Version) -> Self {
        let value = Value::Leaving;
        Self { version, value }
    }
}

/// A row, together with its stream and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    pub stream: StreamKey,
    pub key: Key,
    pub state: Versioned,
    /// The offset of the last operation that changed the row.
    pub offset: Offset,
}

impl Row {
    /// Returns the memory that the budget charges for the row, in bytes.
    pub fn size(&self) -> usize {
        size_of_row(&self.stream, &self.key, &self.state.value)
    }
}

/// See [`Row::size`].
pub fn size_of_row(stream: &StreamKey, key: &Key, value: &Value) -> usize {
    let data = value.size();
    if key.is_named() {
        return size_of_member(key.name()) + data;
    }
    KEYED_BYTES + stream.as_str().len() + key.name().len() + data
}

/// Returns the size in bytes of a membership or room index entry, given its user ID or room name.
pub fn size_of_member(name: &str) -> usize {
    MEMBER_BYTES + name_heap_bytes(name)
}

/// Returns the membership in a [`Key::Member`] row, unless the room was erased at or after the
/// row's version.
pub fn membership(state: Option<&Versioned>, erased: Option<Version>) -> Option<Membership> {
    record(state, erased).map(|(record, version)| record.shown(version))
}

/// Like [`membership`], but returns the stored record and its version.
pub fn record(
    state: Option<&Versioned>,
    erased: Option<Version>,
) -> Option<(&MembershipRecord, Version)> {
    let state = state.filter(|state| Some(state.version) > erased)?;
    match &state.value {
        Value::Member(record) => Some((record, state.version)),
        _ => None,
    }
}
