//! Tells a session's node whether the session's user is a member of a room.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_replication::Position;
use serde::{Deserialize, Serialize};

use crate::features::conversation::Conversation;
use crate::features::room_data;
use crate::model::{Data, Membership, Permissions, Prefs, Version};
use crate::transaction::command::Command;
use crate::transaction::{Mode, Transaction};

/// The parts of a membership that a session needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberGrant {
    pub permissions: Permissions,
    /// The version at which the membership began. A later one is another membership.
    pub since: Version,
    /// The member may not see the messages before `since`.
    pub hides_history: bool,
}

impl MemberGrant {
    /// Returns the version before which messages are hidden.
    pub fn hidden_before(&self) -> Version {
        if self.hides_history {
            self.since
        } else {
            Version::default()
        }
    }
}

impl From<Membership> for MemberGrant {
    fn from(membership: Membership) -> Self {
        Self {
            permissions: membership.permissions,
            since: membership.since,
            hides_history: membership.hides_history,
        }
    }
}

/// Asks a room's owner whether a user is a member, and where the user's session should start
/// reading.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckMember {
    pub room: RoomName,
    pub user: UserId,
    /// The session does not want messages up to this version.
    pub not_before: Version,
    /// Whether the user appears not to be a member. If so, and the room is passive, the reply is
    /// [`Outcome::NoMember`].
    pub is_stranger: bool,
    /// The users whose presence the session watches as members of the room.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub watched: Vec<UserId>,
}

impl Rpc for CheckMember {
    const NAME: &'static str = "check_member";
    type Reply = MemberCheck;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for CheckMember {
    const MODE: Mode = Mode::Query;

    fn member(self) -> Option<UserId> {
        self.is_stranger.then_some(self.user)
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<MemberCheck, Outcome> {
        let room = Conversation::new(tx.view(), &self.room);
        let mut reply = check(&room, &self.user, self.not_before);
        if let MemberCheck::Member { changed, .. } = &mut reply {
            changed.removed = self.watched;
            changed.removed.retain(|user| room.record(user).is_none());
        }
        Ok(reply)
    }
}

/// Computes the reply to a [`CheckMember`] that watches nobody.
pub fn check(room: &Conversation<'_>, user: &UserId, not_before: Version) -> MemberCheck {
    let Some((member, version)) = room.record(user) else {
        return if room.is_removed(user) {
            MemberCheck::Removed
        } else {
            MemberCheck::Unknown
        };
    };
    let from = member.since.max(not_before);
    let details = &member.details;
    MemberCheck::Member {
        grant: member.shown(version).into(),
        start: room.start_after(from),
        has_gap: room.may_have_dropped_after(from),
        now: room.view.position(room.view.committed),
        changed: ChangedData {
            room: room_data::changed_after(room, from),
            prefs: (details.prefs_version > from).then(|| details.prefs.clone()),
            removed: Vec::new(),
        },
    }
}

/// A user's membership, according to the room's owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberCheck {
    /// The owner has no row for the user, but may have lost it.
    Unknown,
    /// The user is not a member, and may never have been one.
    Removed,
    Member {
        grant: MemberGrant,
        /// The position before the first message whose version is after the membership's start and
        /// after the asked one.
        start: Position,
        /// The room may have dropped messages that were meant for the session, before this check.
        has_gap: bool,
        /// The position at which the check was made.
        now: Position,
        changed: ChangedData,
    },
}

/// The data that has changed since a session began. The session may have missed the events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedData {
    pub room: Option<Data>,
    pub prefs: Option<Prefs>,
    /// Those of [`CheckMember::watched`] who are no longer members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<UserId>,
}
