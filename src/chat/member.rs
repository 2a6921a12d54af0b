//! Membership types, both as stored and as shown to clients. The logic is in `members`.

use std::sync::Arc;

use ringpost_base::id::{RoomName, UserId};

use super::data::{Data, Prefs};
use super::history::{Offset, Position};
use super::limits::DETAILS_BYTES;
use super::message::Message;
use super::number_set::NumberSet;
use super::tally::Number;
use super::version::Version;

/// What a member may do in its room.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permissions {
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
    /// The sender is no member with [`Permissions::Read`].
    NotReader,
    /// The sender is a member with [`Permissions::ReadWrite`]. The owner rejects only a sender that
    /// it knows to be none, so this does not prove a membership.
    Writer,
}

/// A user's membership of a room, as the room's owner shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership {
    /// The version of the last call by which a backend added or changed the membership.
    pub version: Version,
    pub permissions: Permissions,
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
    pub permissions: Permissions,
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
    pub details: Details,
}

impl MembershipRecord {
    /// Returns the highest number of a message that the membership has.
    pub(super) fn last_known(&self) -> Number {
        let sets = [&self.details.own, &self.details.mentioned];
        let runs = sets.into_iter().filter_map(|set| set.runs().last());
        runs.fold(self.count, |last, run| last.max(run.last))
    }
}

/// The fields of a membership that may all have their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberDetails {
    /// The messages after its count that the member has sent. They are never unread for it.
    pub own: NumberSet,
    /// The messages after its count that mention the member, and are no longer stored.
    pub mentioned: NumberSet,
    /// What a backend says about the member, for all members.
    pub data: Data,
    pub prefs: Prefs,
    /// The version of the last change of `prefs`, or 0.
    pub prefs_version: Version,
}

/// The [`MemberDetails`] of a membership. One that has only the defaults pays for a pointer.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Details(Option<Arc<MemberDetails>>);

impl From<MemberDetails> for Details {
    fn from(details: MemberDetails) -> Self {
        Self((details != MemberDetails::default()).then(|| Arc::new(details)))
    }
}

impl std::ops::Deref for Details {
    type Target = MemberDetails;

    fn deref(&self) -> &MemberDetails {
        static DEFAULTS: std::sync::LazyLock<MemberDetails> =
            std::sync::LazyLock::new(MemberDetails::default);
        self.0.as_deref().unwrap_or(&DEFAULTS)
    }
}

impl Details {
    /// Returns the details after a change.
    #[must_use]
    pub(super) fn with(&self, change: impl FnOnce(&mut MemberDetails)) -> Self {
        let mut details = MemberDetails::clone(self);
        change(&mut details);
        details.into()
    }

    /// Returns the details with only the numbers after `count`, up to `last`.
    #[must_use]
    pub(super) fn between(&self, count: Number, last: Number) -> Self {
        if self.own.runs().is_empty() && self.mentioned.runs().is_empty() {
            return self.clone();
        }
        self.with(|details| {
            details.own = details.own.between(count, last);
            details.mentioned = details.mentioned.between(count, last);
        })
    }

    /// Returns the memory of the details, in bytes.
    pub(super) fn size(&self) -> usize {
        self.0.as_deref().map_or(0, |details| {
            let numbers = details.own.size() + details.mentioned.size();
            DETAILS_BYTES + numbers + details.data.size() + details.prefs.data.size()
        })
    }
}

/// What a backend gives a member that it adds. For a field that is `None`, an existing member keeps
/// its value, and a new one gets `rw`, all history or no data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    pub permissions: Option<Permissions>,
    pub hides_history: Option<bool>,
    pub data: Option<Data>,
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
    pub permissions: Permissions,
    /// Number of messages that the member has not read; see `counting`.
    pub unread: u64,
    /// Number of those that mention the member.
    pub mentions: u64,
    /// The data of the room.
    pub data: Data,
    pub prefs: Prefs,
    pub read: Position,
    /// The version at which the membership began.
    pub since: Version,
    /// A preview of the last message that is not silent, with its position, unless the member may
    /// see none.
    pub last: Option<(Position, Message)>,
    /// The position that `unread` is true for: that of the room's last message or change, or a
    /// later one if that is no longer stored.
    pub top: Position,
}
