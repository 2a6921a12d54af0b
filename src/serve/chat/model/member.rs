//! Membership types, both as stored and as shown to clients.

use std::sync::Arc;

use ringpost_common::id::{RoomName, UserId};
use ringpost_replication::Offset;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::data::{Data, Prefs};
use crate::model::limits::DETAILS_BYTES;
use crate::model::number_set::NumberSet;
use crate::model::tally::Number;
use crate::model::tally::{Count, Sender};
use crate::model::version::Version;

/// A member's permissions: `rw` to read and send, or `r` for read-only access.
// The declaration order is the order in the OpenAPI schema. The discriminants define `Ord`.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    ToSchema,
)]
#[schema(as = Permissions)]
pub enum Permissions {
    /// Can send, in addition to everything that [`Self::Read`] allows.
    #[default]
    #[serde(rename = "rw")]
    ReadWrite = 1,
    /// Can receive messages, history and presence.
    #[serde(rename = "r")]
    Read = 0,
}

/// The membership condition under which a client may send a message. The room's owner checks it,
/// because the client's node may have stale membership data. `Always` is the least, and `Writer`
/// the greatest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SendCondition {
    /// The permission does not depend on membership.
    #[default]
    Always,
    /// The sender must not be a member with [`Permissions::Read`].
    NotReader,
    /// Like [`Self::NotReader`], from a session that knows of no membership. The room may be
    /// passive, but is more likely a plain room, so the owner needs no confirmation to check this.
    NotKnownReader,
    /// The sender must be a member with [`Permissions::ReadWrite`]. The owner rejects only senders
    /// that it knows do not qualify, so passing the check does not prove membership.
    Writer,
}

/// A user's membership in a room, as reported by the room's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Membership {
    /// The version of the last backend request that added or changed the membership.
    pub version: Version,
    pub permissions: Permissions,
    /// The version at which the user became a member.
    pub since: Version,
    /// Whether messages with a version below `since` are hidden from the member.
    pub hides_history: bool,
    /// The member has marked everything up to this offset as read. Its unread messages may start
    /// later: see [`MembershipRecord::is_reader`].
    pub read: Offset,
}

impl Membership {
    /// Returns the lowest message version that is visible to the member.
    pub fn visible_from(&self) -> Version {
        if self.hides_history {
            self.since
        } else {
            Version::default()
        }
    }
}

/// The stored form of a membership. See [`Membership`] for the fields that they share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "they are independent, and fit in the padding"
)]
pub struct MembershipRecord {
    pub permissions: Permissions,
    pub hides_history: bool,
    pub since: Version,
    /// Messages up to this offset do not count as unread.
    pub read: Offset,
    /// Whether the member has really read that far. If it has skipped messages, such as those from
    /// before the membership, other members see [`MemberDetails::marked`] instead.
    pub is_reader: bool,
    /// Messages up to this sequence number have been read, or predate `since`.
    pub count: Number,
    /// Whether the member has read or sent anything. If not, `count` only marks where the
    /// membership started.
    pub has_read: bool,
    /// Whether the user's room index has yet to confirm this version.
    pub is_pending: bool,
    /// The offset of the member's last `unread` event, or 0.
    pub notice: Offset,
    pub details: Details,
}

impl MembershipRecord {
    /// See [`Membership::visible_from`].
    pub fn visible_from(&self) -> Version {
        self.shown(Version::default()).visible_from()
    }

    /// Returns the offset up to which the member has marked messages as read.
    pub(crate) fn marked_through(&self) -> Offset {
        if self.is_reader {
            self.read
        } else {
            self.details.marked
        }
    }

    /// Returns the record of a member that has marked messages as read only up to `through`.
    pub(crate) fn with_marked(self, through: Offset) -> Self {
        let marked = (through < self.read).then_some(through);
        self.with_reader(marked.is_none(), marked.unwrap_or(0))
    }

    /// Sets [`Self::is_reader`] and [`MemberDetails::marked`].
    pub(crate) fn with_reader(mut self, is_reader: bool, marked: Offset) -> Self {
        if marked != self.details.marked {
            self.details = self.details.with(|details| details.marked = marked);
        }
        Self { is_reader, ..self }
    }

    /// Applies the effect of the member's own message at offset `at`.
    pub(crate) fn count_own(&mut self, at: Offset, count: Count) {
        match count.sender {
            Sender::Unchanged => {}
            Sender::CaughtUp => {
                (self.read, self.count, self.has_read) = (at, count.number, true);
                self.details = self.details.between(count.number, Number::MAX);
            }
            Sender::Behind => {
                self.details = self
                    .details
                    .with(|details| details.own.insert(count.number));
            }
        }
    }

    /// Returns whether the member has read or sent the message with this number.
    pub(crate) fn has_seen(&self, number: Number) -> bool {
        number <= self.count || self.details.own.contains(number)
    }

    /// Returns the highest sequence number that the record refers to.
    pub(crate) fn last_known(&self) -> Number {
        let sets = [&self.details.own, &self.details.mentioned];
        let runs = sets.into_iter().filter_map(|set| set.runs().last());
        runs.fold(self.count, |last, run| last.max(run.last))
    }

    /// Returns the parts of the record that are visible outside this crate.
    pub(crate) fn shown(&self, version: Version) -> Membership {
        Membership {
            version,
            permissions: self.permissions,
            since: self.since,
            hides_history: self.hides_history,
            read: self.marked_through(),
        }
    }
}

/// The membership fields that usually have their default values.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberDetails {
    /// The messages after [`MembershipRecord::count`] that never count as unread: the member's own,
    /// and those that were read before the count was rewound.
    pub own: NumberSet,
    /// The dropped messages after [`MembershipRecord::count`] that mention the member.
    pub mentioned: NumberSet,
    /// Data that a backend sets, and that all members can see.
    pub data: Data,
    pub prefs: Prefs,
    /// The version of the last change to `prefs`, or 0.
    pub prefs_version: Version,
    /// The offset up to which the member has marked messages as read, or 0 if it
    /// [is a reader](MembershipRecord::is_reader).
    pub marked: Offset,
}

/// Shared, immutable [`MemberDetails`]. The default value does not allocate.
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
    /// Returns a copy with `change` applied.
    #[must_use]
    pub(crate) fn with(&self, change: impl FnOnce(&mut MemberDetails)) -> Self {
        let mut details = MemberDetails::clone(self);
        change(&mut details);
        details.into()
    }

    /// Returns a copy that keeps only the sequence numbers after `count` and through `last`.
    #[must_use]
    pub(crate) fn between(&self, count: Number, last: Number) -> Self {
        if self.own.runs().is_empty() && self.mentioned.runs().is_empty() {
            return self.clone();
        }
        self.with(|details| {
            details.own = details.own.between(count, last);
            details.mentioned = details.mentioned.between(count, last);
        })
    }

    /// Returns the heap memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.0.as_deref().map_or(0, |details| {
            let numbers = details.own.size() + details.mentioned.size();
            DETAILS_BYTES + numbers + details.data.size() + details.prefs.data.size()
        })
    }
}

/// The attributes with which a backend adds a member. `None` keeps an existing member's value. New
/// members default to `rw`, full history and no data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub permissions: Option<Permissions>,
    pub hides_history: Option<bool>,
    pub data: Option<Data>,
}

/// A membership change to be written to the user's room index.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct IndexChange {
    pub room: RoomName,
    pub user: UserId,
    /// The version of the membership, or of its removal.
    pub version: Version,
    pub is_member: bool,
}
