//! Handles denials that a membership would overturn.
//!
//! A session learns of memberships asynchronously, and not at all during a network partition.
//! Clients do not retry after `not_allowed`, so the room's owner and its replicas must confirm such
//! a rejection first.
//!
//! Nor does a session know its user's passive rooms. With an archive, it therefore starts by
//! activating the room, which tells it of any membership, and then checks the action again.

use std::collections::VecDeque;
use std::time::Duration;

use ringpost_base::util::map::secret_hash;
use ringpost_chat::features::member_check::{CheckMember, MemberCheck};
use ringpost_chat::{Permissions, Version};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, UserId};
use tokio::time::{sleep, timeout};

use crate::router::{Router, TICK};

/// Maximum time to wait for a room's owner. The session's later requests are blocked meanwhile.
pub(super) const OWNER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to wait for rooms to be activated, during which later requests are blocked too.
pub(super) const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of rooms that [`ActivatedRooms`] remembers.
const ACTIVATED_MAX: usize = 256;

/// The rooms that a session has recently activated. It would have been told of a membership there
/// by now, so it need not ask their owners again before each authorization callback.
#[derive(Debug, Default)]
pub(super) struct ActivatedRooms(VecDeque<u64>);

impl ActivatedRooms {
    /// Records a room, forgetting the oldest one if necessary. Returns whether it is new.
    pub fn insert(&mut self, room: &RoomName) -> bool {
        let hash = secret_hash(room);
        if self.0.contains(&hash) {
            return false;
        }
        if self.0.len() >= ACTIVATED_MAX {
            self.0.pop_front();
        }
        self.0.push_back(hash);
        true
    }
}

/// The membership that a session assumed when it checked an action.
#[derive(Debug)]
pub(super) struct AssumedMembership {
    pub room: RoomName,
    /// `None` if the user did not appear to be a member.
    pub permissions: Option<Permissions>,
}

impl AssumedMembership {
    /// Returns whether the room's owner agrees within [`OWNER_TIMEOUT`].
    pub async fn is_confirmed(&self, router: &Router, user: &UserId) -> bool {
        // Compare the owner's response with our assumption. No response counts as disagreement.
        match timeout(OWNER_TIMEOUT, self.query_owner(router, user)).await {
            Ok(Some(MemberCheck::Member { grant, .. })) => {
                self.permissions == Some(grant.permissions)
            }
            Ok(Some(MemberCheck::Removed)) => self.permissions.is_none(),
            Ok(Some(MemberCheck::Unknown)) => true,
            Ok(None) | Err(_) => false,
        }
    }

    /// Retries while the room changes owners. Returns `None` if the room is unavailable.
    async fn query_owner(&self, router: &Router, user: &UserId) -> Option<MemberCheck> {
        let deadline = router.now() + OWNER_TIMEOUT;
        loop {
            let owner = router.topology().owner(self.room.as_str());
            let request = CheckMember {
                room: self.room.clone(),
                user: user.clone(),
                not_before: Version::default(),
                is_stranger: self.permissions.is_none(),
                watched: Vec::new(),
            };
            match router.call(&owner, request, deadline).await {
                Err(Outcome::Busy | Outcome::NotOwner) => sleep(TICK).await,
                Err(Outcome::NoMember) => return Some(MemberCheck::Unknown),
                result => return result.ok(),
            }
        }
    }
}
