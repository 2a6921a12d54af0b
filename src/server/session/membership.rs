//! Confirms rejections that a membership would overturn.
//!
//! A session learns of memberships asynchronously, and not at all during a network partition.
//! Clients do not retry after `not_allowed`, so the room's owner and its replicas must confirm such
//! a rejection first.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::features::member_check::{CheckMember, MemberCheck};
use ringpost_chat::{Permissions, Version};
use tokio::time::{sleep, timeout};

use crate::router::{Router, TICK};

/// Maximum time to wait for a room's owner. The session's later requests are blocked meanwhile.
pub(super) const OWNER_TIMEOUT: Duration = Duration::from_secs(1);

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
            };
            match router.call(&owner, request, deadline).await {
                Err(Outcome::Busy | Outcome::NotOwner) => sleep(TICK).await,
                result => return result.ok(),
            }
        }
    }
}
