//! A membership as it is stored and shown, and the other types that describe members. `members` has
//! the logic.

use super::history::{Offset, Position};
use super::message::Message;
use super::own_messages::OwnMessages;
use super::tally::Number;
use super::version::Version;
use crate::id::{RoomName, UserId};

/// What a member may do in its room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rights {
    /// Gets the messages, the history and the presence.
    Read,
    /// Also sends.
    #[default]
    ReadWrite,
}

/// What a client's right to send a message depends on. Its node may not have heard of a change, so
/// the room's owner checks it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SendCondition {
    /// No change of a membership ends the right.
    #[default]
    Always,
    /// The sender is no member with [`Rights::Read`].
    NotReader,
    /// The sender is a member with [`Rights::ReadWrite`].
    Writer,
}

/// A user's membership of a room, as the room's owner shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership {
    /// The version of the last call by which a backend added or changed the membership.
    pub version: Version,
    pub rights: Rights,
    /// The version at which it began.
    pub since: Version,
    /// The member does not see messages with a version before `since`.
    pub hides_history: bool,
    /// The member has read everything up to this offset.
    pub read: Offset,
}

impl Membership {
    /// Returns the lowest version of the messages that the member may see.
    pub fn visible_from(&self) -> Version {
        if self.hides_history {
            self.since
        } else {
            Version::default()
        }
    }
}

/// A membership as it is stored. Fields that [`Membership`] has, too, mean the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MembershipRecord {
    pub rights: Rights,
    pub hides_history: bool,
    pub since: Version,
    pub read: Offset,
    /// The messages up to this number are read, or older than `since`.
    pub count: Number,
    /// The member has read or sent. Otherwise `count` only says where the membership began.
    pub has_read: bool,
    /// The user's index is not known to have this version.
    pub is_pending: bool,
    /// The offset of the last `unread` for the member, or 0.
    pub notice: Offset,
    pub own: OwnMessages,
}

/// The rights that a backend gives when it adds a member. For a field that is `None`, an existing
/// member keeps its value, and a new one gets `rw` or all history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Grant {
    pub rights: Option<Rights>,
    pub hides_history: Option<bool>,
}

/// The state of a membership as a user's index gets it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IndexChange {
    pub room: RoomName,
    pub user: UserId,
    /// The version of the membership, or of its removal.
    pub version: Version,
    pub is_member: bool,
}

/// What a list of conversations shows of one room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub rights: Rights,
    /// Number of messages that the member has not read; see `counting`.
    pub unread: u64,
    pub read: Position,
    /// The last message with its position, unless the member may see none.
    pub last: Option<(Position, Message)>,
    /// The position that `unread` is true for: that of the room's last message or change, or a
    /// later one if that is no longer stored.
    pub top: Position,
}
