//! Membership information that the owners of users and rooms send to the nodes hosting their
//! members' sessions.

use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::{Data, Membership, Offset, Permissions, Position, Prefs, Version};
use ringpost_replication::{MemberChange, MemberChangeKind};

/// What a session needs to know of a membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// What the owner of a room says about a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberCheck {
    /// The owner has neither a membership nor the mark of a removal.
    Unknown,
    Removed,
    Member {
        grant: MemberGrant,
        /// The position before the first message whose version is after the membership's start and
        /// after the asked one.
        start: Position,
        /// The room may have dropped messages that were meant for the session, before this check.
        has_gap: bool,
        /// The position of the answer.
        now: Position,
        changed: ChangedData,
    },
}

/// The data that has changed since a session began. The session may have missed the events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangedData {
    pub room: Option<Data>,
    pub prefs: Option<Prefs>,
}

/// The client for which a page of a room is read. The owner leaves out what is hidden from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageReader {
    pub user: UserId,
    /// The membership that the request relies on. If the owner knows better, it answers with a
    /// [`MemberCheck`] and no page.
    pub grant: Option<MemberGrant>,
}

/// The part of a delivery that only rooms with members have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberDelta {
    /// What has happened to members between the two positions of the delivery, in order.
    pub changes: Vec<MemberEvent>,
    /// The room is so small that all its listeners hear of the changes.
    pub is_for_all: bool,
    /// For each message of the delivery the version that decides from whom it is hidden.
    pub versions: Vec<Version>,
}

impl MemberDelta {
    /// Estimates the bytes that this delta takes in a queue and in a batch.
    pub fn size(&self) -> usize {
        let changes = self.changes.iter().map(MemberEvent::size);
        changes.sum::<usize>() + size_of_val(&self.versions[..])
    }
}

/// One change of a membership, or of the data of its room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberEvent {
    /// The operation that has made the change.
    pub offset: Offset,
    /// See [`MemberChange::user`].
    pub user: UserId,
    pub kind: UpdateKind,
}

impl MemberEvent {
    /// Estimates the bytes that the change takes in a queue and in a batch.
    pub fn size(&self) -> usize {
        let data = match &self.kind {
            UpdateKind::Prefs(Prefs { data, .. }) | UpdateKind::RoomData(data) => data.size(),
            _ => 0,
        };
        size_of::<Self>() + self.user.as_str().len() + data
    }
}

impl From<MemberChange> for MemberEvent {
    fn from(MemberChange { offset, user, kind }: MemberChange) -> Self {
        let kind = match kind {
            MemberChangeKind::Added(_) => UpdateKind::Added,
            MemberChangeKind::Permissions(_) => UpdateKind::Permissions,
            MemberChangeKind::Removed(_) => UpdateKind::Removed,
            MemberChangeKind::Read(read) => UpdateKind::Read(read),
            MemberChangeKind::Data => UpdateKind::Data,
            MemberChangeKind::Prefs(prefs) => UpdateKind::Prefs(prefs),
            MemberChangeKind::RoomData(data) => UpdateKind::RoomData(data),
        };
        Self { offset, user, kind }
    }
}

/// How a membership has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpdateKind {
    Added,
    /// The member has other rights, or other messages are hidden from it.
    Permissions,
    Removed,
    /// A request has moved the read position to this offset.
    Read(Offset),
    /// The member has other data.
    Data,
    /// The member has these settings now.
    Prefs(Prefs),
    /// The room has this data now.
    RoomData(Data),
    /// No change, but a warning: the message at this offset has a change from after the member's
    /// removal.
    RemovedLater,
}

/// Tells a node with sessions of a user that the user's index has changed. The answer comes when
/// they have the change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    pub user: UserId,
    pub room: RoomName,
    /// `None` for a removal.
    pub permissions: Option<Permissions>,
    /// The version of the change in the room.
    pub version: Version,
}

/// A page of the rooms in a user's index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexPage {
    /// In the order of their names.
    pub rooms: Vec<RoomName>,
    /// Another page follows.
    pub more: bool,
}
