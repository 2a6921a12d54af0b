//! Membership information that the owners of users and rooms send to the nodes hosting their
//! members' sessions.

use ringpost_chat::{MemberChange, Permissions, Version};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use serde::{Deserialize, Serialize};

/// The part of a delivery that applies only to rooms with members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MemberDelta {
    /// The membership changes between the delivery's two positions, in order.
    pub changes: Vec<MemberChange>,
    /// Whether the room is small enough that all its listeners are notified of the changes.
    pub is_for_all: bool,
    /// For each message in the delivery, the version that determines who can see it.
    pub versions: Vec<Version>,
}

impl MemberDelta {
    /// Returns the approximate size in a queue or batch, in bytes.
    pub fn size(&self) -> usize {
        let changes = self.changes.iter().map(MemberChange::size);
        changes.sum::<usize>() + size_of_val(&self.versions[..])
    }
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
    /// Set if the membership is unchanged, and the room has just been activated. Everything that
    /// happens in the room from then on has a higher version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activated: Option<Version>,
}

impl Rpc for Announcement {
    const NAME: &'static str = "announce";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}
