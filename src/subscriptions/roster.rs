//! The members of each room in the whole cluster, as nodes report them to the holders of the room.
//!
//! A user joins when the first node reports the user. A user leaves when no node reports the user any more: at once
//! if the user asked to leave, otherwise only after [`LEAVE_AFTER`], since most clients reconnect. The owner
//! announces both. The other holders only keep the roster, so that the next owner has it. A node that is no longer a
//! holder gets empty reports from all nodes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use crate::id::{NodeId, RoomName, UserId};
use crate::link::Standing;
use crate::protocol::room::RosterPage;
use crate::util::map::{Map, Set};

/// A user who comes back within this time has not left. A guess: a reconnect with a redirect and some back-off.
pub const LEAVE_AFTER: Duration = Duration::from_secs(5);

/// The users in the rooms of which this node is a holder, for one shard.
#[derive(Debug, Default)]
pub struct Rosters {
    by_room: Map<RoomName, Roster>,
    /// Users who may have left, and when they count as gone.
    leaving: VecDeque<(Duration, RoomName, UserId)>,
    /// Rooms whose count may have changed since the last tick, also without a [`Change`].
    pub recounted: Set<RoomName>,
}

#[derive(Debug, Default)]
struct Roster {
    users: BTreeMap<UserId, Seat>,
    /// Number of users on at least one node.
    present: usize,
}

#[derive(Debug, Default)]
struct Seat {
    /// The nodes with sessions of the user. Empty if the user may have left.
    nodes: Vec<NodeId>,
    /// When the user counts as gone, if `nodes` is empty.
    gone_at: Duration,
}

/// A user who has joined or left a room, seen over all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub room: RoomName,
    pub user: UserId,
    pub joined: bool,
}

impl Rosters {
    /// Applies a node's report about its users in a room; a `whole` one names them all. Returns who joined and left.
    pub fn update(
        &mut self,
        now: Duration,
        room: &RoomName,
        node: &NodeId,
        (whole, users): (bool, &[(UserId, Standing)]),
    ) -> Vec<Change> {
        self.recounted.insert(room.clone());
        if whole && let Some(roster) = self.by_room.get(room) {
            let told: Set<&UserId> = users.iter().map(|(user, _)| user).collect();
            let is_missing =
                |(user, seat): &(&UserId, &Seat)| seat.nodes.contains(node) && !told.contains(user);
            let missing = roster.users.iter().filter(is_missing);
            let missing: Vec<_> = missing.map(|(user, _)| user.clone()).collect();
            for user in missing {
                self.remove(now, room, node, &user);
            }
        }
        let mut changes = Vec::new();
        for (user, standing) in users {
            let joined = matches!(standing, Standing::Came | Standing::There);
            let is_change = if joined {
                self.add(room, node, user) && *standing == Standing::Came
            } else {
                self.remove(now, room, node, user);
                *standing == Standing::Left && self.forget_if_gone(room, user)
            };
            if is_change {
                let (room, user) = (room.clone(), user.clone());
                changes.push(Change { room, user, joined });
            }
        }
        changes
    }

    /// Removes a user who is on no node. Returns whether there was one.
    fn forget_if_gone(&mut self, room: &RoomName, user: &UserId) -> bool {
        if let Some(roster) = self.by_room.get_mut(room)
            && (roster.users.get(user)).is_some_and(|seat| seat.nodes.is_empty())
        {
            roster.users.remove(user);
            if roster.users.is_empty() {
                self.by_room.swap_remove(room);
            }
            return true;
        }
        false
    }

    fn add(&mut self, room: &RoomName, node: &NodeId, user: &UserId) -> bool {
        let roster = self.by_room.entry(room.clone()).or_default();
        let new = !roster.users.contains_key(user);
        let seat = roster.users.entry(user.clone()).or_default();
        roster.present += usize::from(seat.nodes.is_empty());
        if !seat.nodes.contains(node) {
            seat.nodes.push(node.clone());
        }
        new
    }

    fn remove(&mut self, now: Duration, room: &RoomName, node: &NodeId, user: &UserId) {
        if let Some(roster) = self.by_room.get_mut(room)
            && let Some(seat) = roster.users.get_mut(user)
            && let Some(index) = seat.nodes.iter().position(|known| known == node)
        {
            seat.nodes.remove(index);
            if seat.nodes.is_empty() {
                roster.present -= 1;
                seat.gone_at = now + LEAVE_AFTER;
                (self.leaving).push_back((seat.gone_at, room.clone(), user.clone()));
            }
        }
    }

    /// Removes the users of all nodes for which `keep` is false.
    pub fn retain_nodes(&mut self, now: Duration, keep: impl Fn(&NodeId) -> bool) {
        let mut gone = Vec::new();
        for (room, roster) in &self.by_room {
            for (user, seat) in &roster.users {
                let nodes = seat.nodes.iter().filter(|node| !keep(node));
                gone.extend(nodes.map(|node| (room.clone(), node.clone(), user.clone())));
            }
        }
        for (room, node, user) in gone {
            self.remove(now, &room, &node, &user);
            self.recounted.insert(room);
        }
    }

    /// Returns the users who have left because they did not come back in time.
    pub fn expire(&mut self, now: Duration) -> Vec<Change> {
        let mut left = Vec::new();
        while self.leaving.front().is_some_and(|(at, ..)| *at <= now)
            && let Some((at, room, user)) = self.leaving.pop_front()
        {
            let seat = self.by_room.get(&room).and_then(|r| r.users.get(&user));
            if seat.is_some_and(|seat| seat.gone_at == at) && self.forget_if_gone(&room, &user) {
                let joined = false;
                left.push(Change { room, user, joined });
            }
        }
        left
    }

    /// Returns up to `max` users of a room whose ids sort behind `after`.
    pub fn page(&self, room: &RoomName, after: Option<&UserId>, max: usize) -> RosterPage {
        let Some(roster) = self.by_room.get(room) else {
            return RosterPage::default();
        };
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let users = roster.users.range::<UserId, _>((from, Bound::Unbounded));
        let mut present = users.filter(|(_, seat)| !seat.nodes.is_empty());
        let page = present.by_ref().take(max);
        RosterPage {
            count: roster.present as u64,
            users: page.map(|(user, _)| user.clone()).collect(),
            more: present.next().is_some(),
        }
    }

    /// Returns the number of users in a room, without those that may have left.
    pub fn count(&self, room: &RoomName) -> u64 {
        self.by_room.get(room).map_or(0, |it| it.present as u64)
    }

    /// All rooms with their users and the nodes of each user. A user without a node may have left.
    pub fn all(&self) -> impl Iterator<Item = (&RoomName, Vec<(UserId, Vec<NodeId>)>)> {
        self.by_room.iter().map(|(room, roster)| {
            let users = roster.users.iter();
            let users = users.map(|(user, seat)| (user.clone(), seat.nodes.clone()));
            (room, users.collect())
        })
    }
}

#[cfg(test)]
mod tests;
