//! Recovers from lost join and leave announcements.
//!
//! A room's *mirror* is its user list as last announced to this node's sessions. Joins and leaves
//! are sent at most once, so a broken link or an ownership change can lose some. The node then
//! compares the mirror with the owner's *roster* (the authoritative list), and announces the
//! difference. For example, if the mirror is `[ann, bob]` and the roster is `[bob, eve]`, sessions
//! are notified that `ann` left and `eve` joined.

use std::time::Duration;

use ringpost_base::util::map::Map;
use ringpost_common::config::RoomConfig;
use ringpost_common::id::{RoomName, UserId};
use ringpost_protocol::client::room::RosterPage;

use super::roster::LEAVE_AFTER;

/// Delay before retrying a failed roster request.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Spreads out the requests after a failover. With 64 shards, a node sends about 10,000 per second.
const REQUESTS_PER_TICK: usize = 8;

/// The mirrors of one shard's rooms.
#[derive(Debug, Default)]
pub struct Mirrors {
    /// Each room's users, sorted. `None` until the first roster arrives, and for rooms that are too
    /// large for announcements.
    users: Map<RoomName, Option<Vec<UserId>>>,
    /// When to request each room's roster.
    due: Map<RoomName, Duration>,
    /// For each request in flight, the changes announced since it was sent. Responses and
    /// announcements travel separately, so the roster may predate these changes. Bounded by the
    /// request timeout.
    in_flight: Map<RoomName, Vec<(UserId, bool)>>,
}

impl Mirrors {
    /// Starts mirroring a room, if it is not mirrored already.
    pub fn open(&mut self, room: &RoomName) {
        if !self.users.contains_key(room) {
            self.users.insert(room.clone(), None);
            self.due.insert(room.clone(), Duration::ZERO);
        }
    }

    pub fn close(&mut self, room: &RoomName) {
        self.users.swap_remove(room);
        self.due.swap_remove(room);
    }

    /// Schedules a comparison with the owner's roster. The comparison is delayed, because a new
    /// owner may not know about users who are still reconnecting.
    pub fn schedule_reconcile(&mut self, now: Duration, room: &RoomName) {
        match self.users.get(room) {
            Some(Some(_)) => _ = self.due.insert(room.clone(), now + LEAVE_AFTER),
            // There is no list to compare yet, so there is no reason to wait.
            Some(None) => _ = self.due.insert(room.clone(), now),
            None => {}
        }
    }

    /// Records an announced join or leave.
    pub fn record(&mut self, room: &RoomName, user: &UserId, joined: bool) {
        if let Some(changes) = self.in_flight.get_mut(room) {
            changes.push((user.clone(), joined));
        }
        if let Some(mirror) = self.users.get_mut(room) {
            if let Some(users) = mirror {
                apply(users, user, joined);
            }
            mirror.take_if(|users| users.len() as u64 > RoomConfig::ANNOUNCED_USERS_MAX);
        }
    }

    /// Takes the rooms whose roster should be requested now. The caller must call
    /// [`Self::reconcile`] for each.
    pub fn take_due(&mut self, now: Duration) -> Vec<RoomName> {
        let mut rooms = Vec::new();
        self.due.retain(|room, at| {
            let is_due =
                *at <= now && rooms.len() < REQUESTS_PER_TICK && !self.in_flight.contains_key(room);
            if is_due {
                self.in_flight.insert(room.clone(), Vec::new());
                rooms.push(room.clone());
            }
            !is_due
        });
        rooms
    }

    /// Returns `true` if no request is scheduled.
    pub fn is_idle(&self) -> bool {
        self.due.is_empty()
    }

    /// Replaces a mirror with the owner's roster, which is `None` if the request failed. Returns
    /// the joins (`true`) and leaves that this node missed.
    pub fn reconcile(
        &mut self,
        now: Duration,
        room: &RoomName,
        roster: Option<&RosterPage>,
    ) -> Vec<(UserId, bool)> {
        let newer = self.in_flight.swap_remove(room).unwrap_or_default();
        let Some(mirror) = self.users.get_mut(room) else {
            return Vec::new();
        };
        let Some(roster) = roster else {
            self.due.entry(room.clone()).or_insert(now + RETRY_AFTER);
            return Vec::new();
        };
        let before = mirror.take();
        // The room is too large for announcements, so leave it without a list.
        if roster.more {
            return Vec::new();
        }
        // Adopt the roster, then replay the announcements that may have overtaken it.
        let users = mirror.insert(roster.users.clone());
        for (user, joined) in &newer {
            apply(users, user, *joined);
        }
        // Any difference from the old list is a change that we missed.
        let Some(before) = before else {
            return Vec::new();
        };
        let left = before
            .iter()
            .filter(|user| users.binary_search(user).is_err());
        let joined = users
            .iter()
            .filter(|user| before.binary_search(user).is_err());
        left.map(|user| (user.clone(), false))
            .chain(joined.map(|user| (user.clone(), true)))
            .collect()
    }
}

fn apply(users: &mut Vec<UserId>, user: &UserId, joined: bool) {
    match (users.binary_search(user), joined) {
        (Err(index), true) => users.insert(index, user.clone()),
        (Ok(index), false) => _ = users.remove(index),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roster_does_not_undo_announcements_that_overtook_it() {
        let mut mirrors = Mirrors::default();
        let room = RoomName::new("lobby").unwrap();
        let [alice, bob] = ["alice", "bob"].map(|name| UserId::new(name).unwrap());
        let roster = RosterPage {
            count: 1,
            users: vec![alice.clone()],
            more: false,
        };
        mirrors.open(&room);
        assert_eq!(mirrors.take_due(Duration::ZERO).len(), 1);
        assert_eq!(mirrors.reconcile(Duration::ZERO, &room, Some(&roster)), []);

        mirrors.schedule_reconcile(Duration::ZERO, &room);
        assert_eq!(mirrors.take_due(LEAVE_AFTER).len(), 1);
        mirrors.record(&room, &alice, false);
        mirrors.record(&room, &bob, true);
        assert_eq!(mirrors.reconcile(LEAVE_AFTER, &room, Some(&roster)), []);
    }
}
