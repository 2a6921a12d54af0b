//! Membership information that the owners of users and rooms send to the nodes hosting their
//! members' sessions.

use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::rpc::Rpc;
use ringpost_chat::features::room_data;
use ringpost_chat::{Data, MemberChange, MemberChangeKind, Offset, Permissions, Prefs, Version};
use serde::{Deserialize, Serialize};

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

    /// Converts a change, unless it is one that sessions are not told about.
    pub fn new(MemberChange { offset, user, kind }: MemberChange) -> Option<Self> {
        let kind = match kind {
            MemberChangeKind::Added(_) => UpdateKind::Added,
            MemberChangeKind::Permissions(_) => UpdateKind::Permissions,
            MemberChangeKind::Removed(_) => UpdateKind::Removed,
            MemberChangeKind::Read(read) => UpdateKind::Read(read),
            MemberChangeKind::Data => UpdateKind::Data,
            MemberChangeKind::Prefs(prefs) => UpdateKind::Prefs(prefs),
            MemberChangeKind::Row(key, value) => {
                UpdateKind::RoomData(room_data::in_row(&key, &value)?)
            }
        };
        Some(Self { offset, user, kind })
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

/// Notifies a node that hosts a user's sessions that the user's index has changed. The reply is
/// sent once the sessions have applied the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub user: UserId,
    pub room: RoomName,
    /// `None` for a removal.
    pub permissions: Option<Permissions>,
    /// The version of the change in the room.
    pub version: Version,
}

impl Rpc for Announcement {
    const NAME: &'static str = "announce";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}
