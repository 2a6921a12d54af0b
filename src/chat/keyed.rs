//! Keyed entries: versioned key-value data that a stream stores alongside its messages.
//!
//! Keyed entries outlive the stream's messages, count as pinned memory, and are replicated and
//! persisted like any other data. Each has a [`Version`], so a late or duplicate write cannot
//! overwrite a newer one.
//!
//! Removing an entry or a set of messages leaves a *tombstone*, which is itself a keyed entry. A
//! lagging replica receives only the entries that changed, so a tombstone is the only way for it to
//! discover a removal. Tombstones are therefore kept for `--max-absence`, and a replica that missed
//! one that has since expired is reset. The exception is a deleted message's tombstone, which
//! expires with the delete's ID.
//!
//! A removal succeeds once its tombstone is committed and on disk on `--min-copies` nodes. If it
//! has an `Idempotency-Key`, its ID is stored after its tombstones, so that any later owner
//! recognizes a retry.
//!
//! To keep a removal or a membership change from being applied late, the calling node reads the
//! owner's wall clock and sets a deadline on that clock, at most 2 s ahead. The owner rejects the
//! request after the deadline, and the caller does not retry before it.

use std::sync::Arc;

use ringpost_base::id::{RoomName, StreamKey, UserId};

use super::data::Data;
use super::history::Offset;
use super::limits::{KEYED_BYTES, MEMBER_BYTES, name_heap_bytes};
use super::member::MembershipRecord;
use super::message::Message;
use super::tally::Tally;
use super::version::Version;

/// Names an entry within its stream.
///
/// Entries are sorted in the order of these variants, and searches for a range rely on it:
/// `Message` has to stay the last one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// As a tombstone, it removes the messages of the stream up to its version.
    Messages,
    /// As a tombstone, it removes the messages of one sender in the stream up to its version.
    MessagesFrom(UserId),
    /// In a user's inbox. As a tombstone, it removes what that user has sent to any stream; see
    /// [`super::SenderTombstones`].
    Sent,
    /// An entry that the store does not interpret.
    Named(Arc<str>),
    /// In a room: its [`Tally`]. It precedes the members, so a replica that is being filled has it
    /// before their counts.
    Tally,
    /// In a room: its data.
    Data,
    /// In a room. As a tombstone, it removes the memberships up to its version.
    Members,
    /// In a room: a user's membership.
    Member(UserId),
    /// In an inbox. As a tombstone, it removes the entries of the user's index up to its version.
    Rooms,
    /// In an inbox: an entry of the user's index.
    Room(RoomName),
    /// A tombstone that says that this message is deleted, if it was accepted up to the tombstone's
    /// version. It hides the text in waiting events, and in rows of the archive that are being
    /// read. A later tombstone that removes the message replaces it.
    Message(MessageName),
}

/// Names a message within its stream: its sender and its ID, with a line break between them, which
/// no user ID has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageName(Arc<str>);

impl MessageName {
    /// Names the message that a user has sent with this ID. `sender` must be a valid user ID.
    pub fn new(sender: &str, id: &str) -> Self {
        Self(format!("{sender}\n{id}").into())
    }

    /// Returns true if this is the name of that message.
    pub fn matches(&self, message: &Message) -> bool {
        (message.id(), message.from()) == (self.id(), self.sender())
    }

    /// Returns the sender's user ID.
    pub fn sender(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().0
    }

    /// Returns the sender's ID for the message.
    pub fn id(&self) -> &str {
        self.0.split_once('\n').unwrap_or_default().1
    }
}

impl Key {
    /// Returns true if a tombstone with this key is about a message of its own stream.
    pub fn applies_to(&self, message: &Message) -> bool {
        self.applies_to_sender(message.from())
    }

    /// Returns true if a tombstone with this key is about the messages of this sender in its own
    /// stream.
    pub(super) fn applies_to_sender(&self, name: &str) -> bool {
        match self {
            Self::Messages => true,
            Self::MessagesFrom(sender) => name == sender.as_str(),
            _ => false,
        }
    }

    /// Returns true for a membership and for an entry of a user's index. There can be very many of
    /// these, so their memory is counted differently.
    pub(super) fn is_named(&self) -> bool {
        matches!(self, Self::Member(_) | Self::Room(_))
    }

    fn name(&self) -> &str {
        match self {
            Self::Messages
            | Self::Sent
            | Self::Tally
            | Self::Data
            | Self::Members
            | Self::Rooms => "",
            Self::Room(room) => room.as_str(),
            Self::MessagesFrom(user) | Self::Member(user) => user.as_str(),
            Self::Named(name) | Self::Message(MessageName(name)) => name,
        }
    }
}

/// The content of an entry. Of two values with the same version the greater one wins, so the order
/// of the kinds matters: a tombstone wins a tie.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// The value of [`Key::Named`].
    Number(u64),
    /// The value of [`Key::Tally`].
    Tally(Arc<Tally>),
    /// The value of [`Key::Data`].
    Data(Data),
    /// A value of [`Key::Member`].
    Member(MembershipRecord),
    /// A value of [`Key::Member`]: a removal that the user's index is not known to have. It becomes
    /// a tombstone afterwards.
    Leaving,
    /// The value of [`Key::Room`].
    Indexed,
    /// A tombstone. A value with a higher version replaces it.
    Removed,
}

impl Value {
    /// Returns true for a tombstone.
    pub fn is_tombstone(&self) -> bool {
        matches!(self, Self::Removed)
    }
}

/// A value with the version of its last change. The greater of two states is the later one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Versioned {
    pub version: Version,
    pub value: Value,
}

impl Versioned {
    /// Returns a tombstone with this version.
    pub fn removed(version: Version) -> Self {
        let value = Value::Removed;
        Self { version, value }
    }

    /// Returns the pending removal of a member.
    pub fn leaving(version: Version) -> Self {
        let value = Value::Leaving;
        Self { version, value }
    }
}

/// An entry with its stream and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyedEntry {
    pub stream: StreamKey,
    pub key: Key,
    pub state: Versioned,
    /// The operation that changed it last.
    pub offset: Offset,
}

impl KeyedEntry {
    /// Returns the memory that the entry takes, in bytes, as the budget counts it.
    pub fn size(&self) -> usize {
        size_of_entry(&self.stream, &self.key, &self.state.value)
    }
}

/// See [`KeyedEntry::size`].
pub fn size_of_entry(stream: &StreamKey, key: &Key, value: &Value) -> usize {
    let data = match value {
        Value::Tally(tally) => tally.size(),
        Value::Data(data) => data.size(),
        Value::Member(record) => record.details.size(),
        _ => 0,
    };
    if key.is_named() {
        return size_of_member(key.name()) + data;
    }
    KEYED_BYTES + stream.as_str().len() + key.name().len() + data
}

/// Returns the memory of a membership of the user with this name, or of an index entry for the room
/// with it, in bytes.
pub fn size_of_member(name: &str) -> usize {
    MEMBER_BYTES + name_heap_bytes(name)
}

/// How far a replica has expired its tombstones and IDs. A replica that catches up by chunks has
/// missed the operations that expire them, and learns their effect from this.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryState {
    /// The replica has no tombstone that was set up to this offset.
    pub through: Offset,
    /// The offset of the last tombstone that expired, or 0. A replica that is complete up to here
    /// has applied all expired tombstones.
    pub offset: Offset,
    /// The replica has no ID and no tombstone of a deleted message from up to this offset.
    pub ids: Offset,
}
