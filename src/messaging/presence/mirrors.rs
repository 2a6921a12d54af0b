//! The users of each room as this node's sessions know them.
//!
//! Joins and leaves are sent at most once, so a broken link or a change of owner loses some. The
//! node then compares its *mirror* with the owner's roster, and announces the difference.

use std::time::Duration;

use ringpost_base::config::RoomConfig;
use ringpost_base::id::{RoomName, UserId};
use ringpost_base::util::map::Map;
use ringpost_protocol::client::room::RosterPage;

use super::roster::LEAVE_AFTER;

/// Delay after a failed request for a roster.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Spreads the requests after a failover: 64 shards send about 10,000 a second.
const REQUESTS_PER_TICK: usize = 8;

/// The mirrors of one shard's rooms.
#[derive(Debug, Default)]
pub struct Mirrors {
    /// Sorted. `None` before the first roster, and for a room that is too large for announcements.
    users: Map<RoomName, Option<Vec<UserId>>>,
    /// When to request each room's roster.
    due: Map<RoomName, Duration>,
    /// For each request in flight, the changes announced since. Responses and announcements travel
    /// separately, so the roster may be older than these. The request timeout bounds them.
    in_flight: Map<RoomName, Vec<(UserId, bool)>>,
}

impl Mirrors {
    /// Starts to mirror a room, unless it has a mirror.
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

    /// Schedules a comparison. It is delayed, because a new owner may not know the users who are
    /// reconnecting.
    pub fn doubt(&mut self, now: Duration, room: &RoomName) {
        match self.users.get(room) {
            Some(Some(_)) => _ = self.due.insert(room.clone(), now + LEAVE_AFTER),
            Some(None) => _ = self.due.insert(room.clone(), now),
            None => {}
        }
    }

    /// Records an announced join or leave.
    pub fn note(&mut self, room: &RoomName, user: &UserId, joined: bool) {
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

    /// Takes the rooms whose roster has to be requested now. Each needs a [`Self::reconcile`].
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

    /// Returns true if no request is scheduled.
    pub fn is_idle(&self) -> bool {
        self.due.is_empty()
    }

    /// Handles the owner's roster, or `None` after a failure. Returns the joins (`true`) and leaves
    /// that this node has missed.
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
        if roster.more {
            return Vec::new();
        }
        let users = mirror.insert(roster.users.clone());
        for (user, joined) in &newer {
            apply(users, user, *joined);
        }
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
    fn a_roster_does_not_undo_announcements_that_overtook_it() {
        let (mut mirrors, room) = (Mirrors::default(), RoomName::new("lobby").unwrap());
        let [alice, bob] = ["alice", "bob"].map(|name| UserId::new(name).unwrap());
        let roster = RosterPage {
            count: 1,
            users: vec![alice.clone()],
            more: false,
        };
        mirrors.open(&room);
        assert_eq!(mirrors.take_due(Duration::ZERO).len(), 1);
        assert_eq!(mirrors.reconcile(Duration::ZERO, &room, Some(&roster)), []);

        mirrors.doubt(Duration::ZERO, &room);
        assert_eq!(mirrors.take_due(LEAVE_AFTER).len(), 1);
        mirrors.note(&room, &alice, false);
        mirrors.note(&room, &bob, true);
        assert_eq!(mirrors.reconcile(LEAVE_AFTER, &room, Some(&roster)), []);
    }
}
