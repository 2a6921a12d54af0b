//! Per-session state for joined rooms, memberships and presence subscriptions.
//!
//! This state is the source of truth, and a room's shard is updated shortly after it changes. Code
//! that has waited for a shard lock must therefore read it again.
//!
//! # Terms
//!
//! - A session *listens* to a room if it has joined the room, or if its user is a member.
//! - A *lease* records why the session may be in a room or watch someone's presence (its *basis*),
//!   and when that permission is due for review. It is unrelated to a node's lease.
//! - A *conversation* subscription is one that the node creates for a member whose protocol has no
//!   concept of membership. Each membership is *offered* such a subscription only once.
//! - A *turn* is a room's place in the session's queue for catch-up pages.

use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::util::map::{Map, Set};
use ringpost_chat::features::member_check::MemberGrant;
use ringpost_chat::{Position, Resume};
use ringpost_common::error::Rejection;
use ringpost_common::id::{RoomName, StreamKey, UserId};

use crate::auth::access::{Basis, Lease, Leased};

/// Maximum number of room members whose presence a session can watch. A user counts once per room.
pub const WATCHED_MEMBERS_MAX: usize = 8192;

/// A user's membership in a room, as known to one of the user's sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MemberStatus {
    /// There is no indication that the user is a member.
    #[default]
    NoMember,
    /// The user may be a member, with unknown permissions. A query to the room's owner is pending.
    Unknown,
    /// The membership is starting or ending in a way that revokes no permission. A query to the
    /// room's owner is pending.
    Changing,
    /// The room's owner has confirmed the membership.
    Member(MemberGrant),
}

impl MemberStatus {
    /// Returns the grant if the membership is confirmed.
    pub fn grant(self) -> Option<MemberGrant> {
        match self {
            Self::Member(grant) => Some(grant),
            Self::NoMember | Self::Unknown | Self::Changing => None,
        }
    }
}

/// The subscription counts that are subject to per-session and per-user limits.
#[derive(Debug, Clone, Copy, Default)]
pub struct SubscriptionCount {
    /// Joined rooms, excluding automatic subscriptions to conversations.
    pub rooms: usize,
    /// Presence subscriptions.
    pub watched: usize,
}

/// A session's rooms, memberships and presence subscriptions.
#[derive(Debug, Default)]
pub struct Subscriptions {
    /// Rooms that the session has joined or is joining.
    rooms: Set<RoomName>,
    /// Rooms that the session listens to because its user is a member. Bounded by
    /// `member_listeners_max`. An entry changes only while the room's shard is locked.
    memberships: Map<RoomName, Membership>,
    /// Allocated on first use to save memory.
    conversations: Option<Box<Conversations>>,
    watched: Set<StreamKey>,
    /// Users whose presence is watched because they are room members, each with a non-empty list of
    /// those rooms. A subscription to such a user needs no other permission, because it falls back
    /// to [`Basis::Membership`].
    watched_members: Map<UserId, Vec<RoomName>>,
    /// The `info` claim from each room's subscription token, if any.
    infos: Map<RoomName, Arc<str>>,
    /// Leases for `rooms` and `watched`. Default leases are not stored.
    leases: Map<Leased, Lease>,
    /// See [`JoinRoom::data`](ringpost_protocol::client::JoinRoom::data).
    data: Map<RoomName, Arc<str>>,
    /// Allocated when a room first needs to catch up, to save memory.
    turns: Option<Box<RoundRobin>>,
}

/// A session's view of its user's membership in one room.
#[derive(Debug, Default)]
struct Membership {
    status: MemberStatus,
    /// The position after which the session receives messages through this membership. `None` until
    /// a membership check returns it.
    start: Option<Position>,
    /// Whether the session was already subscribed for this membership. If that subscription ends,
    /// it is not offered again.
    is_offered: bool,
}

impl Membership {
    /// Marks a confirmed membership as offered. Returns `false` if it is unconfirmed or was already
    /// offered.
    fn offer(&mut self) -> bool {
        self.status.grant().is_some() && !std::mem::replace(&mut self.is_offered, true)
    }
}

/// State for protocols in which each membership is represented by a subscription.
#[derive(Debug, Default)]
struct Conversations {
    /// Number of rooms joined with [`Basis::Conversation`].
    count: usize,
    /// Resume positions that the client supplied when it connected, at most `--max-rooms-per-user`.
    /// Each is kept until it is used, or its user turns out not to be a member of its room.
    positions: Map<RoomName, Resume>,
}

/// The order in which a session's rooms fetch their next catch-up page.
#[derive(Debug, Default)]
struct RoundRobin {
    /// Waiting rooms in FIFO order. Contains only rooms that the session listens to.
    rooms: Set<RoomName>,
    /// When the waiting replay may proceed, based on the CPU debt that it first observed.
    replay_at: Option<Duration>,
}

impl Subscriptions {
    /// Creates the state for a client that supplied resume positions for its conversations.
    pub fn with_positions(positions: Vec<(RoomName, Resume)>) -> Self {
        let conversations = (!positions.is_empty()).then(|| {
            let positions = positions.into_iter().collect();
            Box::new(Conversations {
                count: 0,
                positions,
            })
        });
        Self {
            conversations,
            ..Self::default()
        }
    }

    /// Returns `true` if there is no state worth keeping.
    pub fn is_empty(&self) -> bool {
        self.rooms.is_empty()
            && self.memberships.is_empty()
            && self.conversations.is_none()
            && self.watched.is_empty()
            && self.watched_members.is_empty()
            && self.data.is_empty()
    }

    pub fn count(&self) -> SubscriptionCount {
        SubscriptionCount {
            rooms: self.rooms.len() - self.conversation_count(),
            watched: self.watched.len(),
        }
    }

    // Joined rooms.

    pub fn contains_room(&self, room: &RoomName) -> bool {
        self.rooms.contains(room)
    }

    /// Returns the rooms that the session has joined or is joining.
    pub fn rooms(&self) -> Vec<RoomName> {
        self.rooms.iter().cloned().collect()
    }

    /// Returns every room that the session listens to, without duplicates.
    pub fn all_rooms(&self) -> Vec<RoomName> {
        let member_only = self
            .memberships
            .keys()
            .filter(|room| !self.rooms.contains(*room));
        self.rooms.iter().chain(member_only).cloned().collect()
    }

    /// Adds `rooms`. If the total would exceed `max`, adds none of them and returns `false`.
    ///
    /// Any automatic conversation subscription among them becomes a regular room. It then counts
    /// toward the limit, and the caller must assign it a lease.
    pub fn enter(&mut self, rooms: &[RoomName], max: usize) -> bool {
        let is_conversation = |leased: &Leased| {
            self.leases
                .get(leased)
                .is_some_and(|lease| lease.basis == Basis::Conversation)
        };
        let leased = rooms.iter().cloned().map(Leased::Room);
        let promoted: Set<_> = leased.filter(is_conversation).collect();
        // `self.rooms` includes conversation subscriptions, which are exempt from the limit. Raise
        // the limit by the number that stay exempt.
        let max = max.saturating_add(self.conversation_count() - promoted.len());
        // Promoted rooms are already in the set, so `extend` would not count them as new.
        let has_space = promoted.is_empty() || self.rooms.len() <= max;
        if !(has_space && extend(&mut self.rooms, rooms, max)) {
            return false;
        }
        for leased in &promoted {
            self.set_lease(leased, Lease::default());
        }
        true
    }

    /// Adds a room that the user is a member of, bypassing the limits. Returns `false` if the
    /// session is already in the room.
    pub fn enter_conversation(&mut self, room: &RoomName) -> bool {
        let is_new = self.rooms.insert(room.clone());
        if is_new {
            let lease = Lease::new(Basis::Conversation, None);
            self.set_lease(&Leased::Room(room.clone()), lease);
        }
        is_new
    }

    /// Removes a room. Returns whether the session was in it.
    pub fn leave(&mut self, room: &RoomName) -> bool {
        self.remove(&Leased::Room(room.clone()))
    }

    /// Returns the `info` claim from the room's subscription token, as JSON.
    pub fn room_info(&self, room: &RoomName) -> Option<Arc<str>> {
        self.infos.get(room).cloned()
    }

    /// Sets [`Self::room_info`]. Ignored unless the session is in the room.
    pub fn set_room_info(&mut self, room: &RoomName, info: Option<Arc<str>>) {
        match info.filter(|_| self.rooms.contains(room)) {
            Some(info) => _ = self.infos.insert(room.clone(), info),
            None => _ = self.infos.swap_remove(room),
        }
    }

    /// Returns the data that the client attached to its `join` request.
    pub fn room_data(&self, room: &RoomName) -> Option<Arc<str>> {
        self.data.get(room).cloned()
    }

    /// Sets or clears [`Self::room_data`]. Leaving the room also clears it.
    pub fn set_room_data(&mut self, room: &RoomName, data: Option<Arc<str>>) {
        match data {
            Some(data) => _ = self.data.insert(room.clone(), data),
            None => _ = self.data.swap_remove(room),
        }
    }

    // Memberships.

    pub fn member_status(&self, room: &RoomName) -> MemberStatus {
        self.memberships
            .get(room)
            .map_or(MemberStatus::NoMember, |membership| membership.status)
    }

    pub(crate) fn member_start(&self, room: &RoomName) -> Option<Position> {
        self.memberships.get(room)?.start
    }

    pub fn has_joined_as_member(&self, room: &RoomName) -> bool {
        let lease = self.leases.get(&Leased::Room(room.clone()));
        lease.is_some_and(|lease| matches!(lease.basis, Basis::Membership | Basis::Conversation))
    }

    /// Returns the rooms that the session listens to because its user is a member.
    pub fn member_rooms(&self) -> Vec<RoomName> {
        self.memberships.keys().cloned().collect()
    }

    /// Returns the number of [`Self::member_rooms`].
    pub fn member_room_count(&self) -> usize {
        self.memberships.len()
    }

    /// Adds a room to [`Self::member_rooms`] if it is not already present.
    pub(crate) fn add_membership(&mut self, room: &RoomName) {
        self.memberships.entry(room.clone()).or_default();
    }

    /// Updates the status of one of the [`Self::member_rooms`]. If `start` is `None`, the previous
    /// start position is kept.
    pub(crate) fn set_member_status(
        &mut self,
        room: &RoomName,
        status: MemberStatus,
        start: Option<Position>,
    ) {
        if let Some(membership) = self.memberships.get_mut(room) {
            membership.status = status;
            membership.start = start.or(membership.start);
        }
    }

    /// Removes a room from [`Self::member_rooms`].
    pub(crate) fn remove_membership(&mut self, room: &RoomName) {
        if !self.rooms.contains(room) {
            self.cancel_turn(room);
        }
        self.memberships.swap_remove(room);
    }

    /// Marks all confirmed memberships as offered, and returns those that were not offered before.
    pub fn offer_memberships(&mut self) -> Vec<RoomName> {
        self.memberships
            .iter_mut()
            .filter_map(|(room, membership)| membership.offer().then(|| room.clone()))
            .collect()
    }

    /// Like [`Self::offer_memberships`], but for a single room.
    pub fn offer_membership(&mut self, room: &RoomName) -> bool {
        self.memberships
            .get_mut(room)
            .is_some_and(Membership::offer)
    }

    /// Records that a membership has ended, so that a later one in the same room is offered again.
    pub fn withdraw_offer(&mut self, room: &RoomName) {
        if let Some(membership) = self.memberships.get_mut(room) {
            membership.is_offered = false;
        }
    }

    /// Removes and returns the resume position that the client supplied for `room`.
    pub fn take_position(&mut self, room: &RoomName) -> Option<Resume> {
        let positions = &mut self.conversations.as_mut()?.positions;
        let position = positions.swap_remove(room);
        if positions.is_empty() {
            positions.shrink_to_fit();
        }
        position
    }

    /// Discards the client's resume positions for rooms that its user is not a member of.
    pub fn drop_unused_positions(&mut self) {
        if let Some(conversations) = &mut self.conversations {
            conversations
                .positions
                .retain(|room, _| self.memberships.contains_key(room));
            conversations.positions.shrink_to_fit();
        }
    }

    fn conversation_count(&self) -> usize {
        self.conversations
            .as_ref()
            .map_or(0, |conversations| conversations.count)
    }

    // Presence.

    pub fn is_watching(&self, key: &StreamKey) -> bool {
        self.watched.contains(key)
    }

    /// Returns the users and rooms whose presence the session subscribes to.
    pub fn watched(&self) -> Vec<StreamKey> {
        self.watched.iter().cloned().collect()
    }

    /// Adds presence subscriptions. If the total would exceed `max`, adds none of them and returns
    /// `false`.
    pub fn watch(&mut self, keys: &[StreamKey], max: usize) -> bool {
        extend(&mut self.watched, keys, max)
    }

    /// Removes a presence subscription. Returns whether it existed.
    pub fn unwatch(&mut self, key: &StreamKey) -> bool {
        self.remove(&Leased::Presence(key.clone()))
    }

    /// Replaces the set of watched members for `room`. If that would exceed
    /// [`WATCHED_MEMBERS_MAX`], leaves the set empty and returns `false`. The caller must update
    /// the presence subscriptions themselves.
    pub fn set_watched_members(&mut self, room: &RoomName, users: &[UserId]) -> bool {
        self.watched_members.retain(|_, rooms| {
            rooms.retain(|other| other != room);
            !rooms.is_empty()
        });
        let others: usize = self.watched_members.values().map(Vec::len).sum();
        if others + users.len() > WATCHED_MEMBERS_MAX {
            return false;
        }
        for user in users {
            self.watched_members
                .entry(user.clone())
                .or_default()
                .push(room.clone());
        }
        true
    }

    /// Returns the users who are watched as members of `room`.
    pub fn watched_members(&self, room: &RoomName) -> Vec<UserId> {
        let all = self.watched_members.iter();
        let own = all.filter(|(_, rooms)| rooms.contains(room));
        own.map(|(user, _)| user.clone()).collect()
    }

    /// Stops watching `user` as a member of each room that matches `should_remove`. Returns whether
    /// any room matched.
    pub fn unwatch_member(
        &mut self,
        user: &UserId,
        mut should_remove: impl FnMut(&RoomName) -> bool,
    ) -> bool {
        let Some(rooms) = self.watched_members.get_mut(user) else {
            return false;
        };
        let before = rooms.len();
        rooms.retain(|room| !should_remove(room));
        let remaining = rooms.len();
        if remaining == 0 {
            self.watched_members.swap_remove(user);
        }
        remaining < before
    }

    /// Returns whether `key` refers to a user who is watched as a member of any room.
    pub fn is_watched_member(&self, key: &StreamKey) -> bool {
        matches!(key, StreamKey::Inbox(user) if self.watched_members.contains_key(user))
    }

    /// Returns the users who were watched only as room members, and have no such room left. The
    /// caller must end their subscriptions.
    pub fn former_members(&self) -> Vec<StreamKey> {
        let former = |(leased, lease): (&Leased, &Lease)| match leased {
            Leased::Presence(key @ StreamKey::Inbox(_)) if lease.basis == Basis::Membership => {
                (!self.is_watched_member(key)).then(|| key.clone())
            }
            _ => None,
        };
        self.leases.iter().filter_map(former).collect()
    }

    // Leases.

    /// Returns all joined rooms and presence subscriptions.
    pub fn leased(&self) -> Vec<Leased> {
        let watched = self.watched.iter().cloned().map(Leased::Presence);
        let joined = self.rooms.iter().cloned().map(Leased::Room);
        joined.chain(watched).collect()
    }

    /// Returns the leases that are due at `now`, and the time at which the next one becomes due.
    pub fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        let times = self
            .leases
            .iter()
            .filter_map(|(leased, lease)| Some((leased, lease.due_at()?)));
        let due = times.clone().filter(|(_, at)| *at <= now);
        let next = times.map(|(_, at)| at).filter(|at| *at > now).min();
        (due.map(|(leased, _)| leased.clone()).collect(), next)
    }

    /// Replaces a lease with the result of `change`, which receives the current lease and the
    /// user's membership status in the room.
    ///
    /// If `change` returns a rejection, the room or presence subscription is removed. The exception
    /// is a user who is watched as a room member, whose lease falls back to [`Basis::Membership`].
    /// Returns the final result, or `None` if there is no such room or subscription.
    pub fn update_lease(
        &mut self,
        leased: &Leased,
        change: impl FnOnce(Lease, MemberStatus) -> Result<Lease, Rejection>,
    ) -> Option<Result<Lease, Rejection>> {
        let status = match leased {
            Leased::Room(room) => self.contains_room(room).then(|| self.member_status(room)),
            Leased::Presence(key) => self.is_watching(key).then_some(MemberStatus::NoMember),
        }?;
        let lease = self.leases.get(leased).copied().unwrap_or_default();
        let changed = change(lease, status).or_else(|rejection| match leased {
            Leased::Presence(key) if self.is_watched_member(key) => {
                Ok(Lease::new(Basis::Membership, None))
            }
            _ => Err(rejection),
        });
        match changed {
            Ok(lease) => self.set_lease(leased, lease),
            Err(_) => _ = self.remove(leased),
        }
        Some(changed)
    }

    /// Replaces a lease and updates the conversation count.
    fn set_lease(&mut self, leased: &Leased, lease: Lease) {
        let before = if lease == Lease::default() {
            self.leases.swap_remove(leased)
        } else {
            self.leases.insert(leased.clone(), lease)
        };
        let was_conversation = before.is_some_and(|before| before.basis == Basis::Conversation);
        match (was_conversation, lease.basis == Basis::Conversation) {
            (false, true) => self.conversations.get_or_insert_default().count += 1,
            (true, false) => self.conversations.get_or_insert_default().count -= 1,
            _ => {}
        }
    }

    /// Removes a room or presence subscription and its lease. Returns whether it existed.
    fn remove(&mut self, leased: &Leased) -> bool {
        self.set_lease(leased, Lease::default());
        match leased {
            Leased::Room(room) => {
                if !self.memberships.contains_key(room) {
                    self.cancel_turn(room);
                }
                self.data.swap_remove(room);
                self.infos.swap_remove(room);
                self.rooms.swap_remove(room)
            }
            Leased::Presence(key) => self.watched.swap_remove(key),
        }
    }

    // Catch-up order.

    /// Queues `room` for its next page, unless it is already queued. Returns whether it is at the
    /// front of the queue.
    pub fn queue_for_turn(&mut self, room: &RoomName) -> bool {
        let is_listening = self.rooms.contains(room) || self.memberships.contains_key(room);
        if !is_listening {
            return false;
        }
        let turns = self.turns.get_or_insert_default();
        let (index, _) = turns.rooms.insert_full(room.clone());
        index == 0
    }

    /// Returns the room at the front of the catch-up queue.
    pub fn next_turn(&self) -> Option<RoomName> {
        self.turns.as_ref()?.rooms.first().cloned()
    }

    /// Removes `room` from the catch-up queue.
    pub(crate) fn cancel_turn(&mut self, room: &RoomName) {
        if let Some(turns) = &mut self.turns {
            turns.rooms.shift_remove(room);
        }
    }

    /// Returns whether a replay may proceed.
    ///
    /// A replay waits only for the CPU `debt` that it first observed, so the user's other sessions
    /// cannot starve it by running up more.
    pub(crate) fn may_replay(&mut self, debt: Duration, now: Duration) -> bool {
        let replay_at = &mut self.turns.get_or_insert_default().replay_at;
        let is_ready = debt.is_zero() || *replay_at.get_or_insert(now + debt) <= now;
        if is_ready {
            *replay_at = None;
        }
        is_ready
    }
}

/// Adds `values` to `set`. If the set would exceed `max`, adds none of them and returns `false`.
fn extend<T: Hash + Eq + Clone>(set: &mut Set<T>, values: &[T], max: usize) -> bool {
    let new = values.iter().filter(|value| !set.contains(*value));
    let fits = new.count() <= max.saturating_sub(set.len());
    if fits {
        set.extend(values.iter().cloned());
    }
    fits
}
