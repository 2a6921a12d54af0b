//! The rooms, memberships and presence subscriptions of one session.
//!
//! They are authoritative. The shard of a room follows them a moment later, so whoever has waited for its lock reads them again.

use std::collections::VecDeque;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringpost_base::error::Rejection;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::util::map::{Map, Set, secret_hash};
use ringpost_chat::{Position, Resume};
use ringpost_protocol::link::MemberGrant;

use crate::auth::access::{Basis, Lease, Leased};

/// Recent sends with `echo` off that are remembered. A guess at the sends without a receipt.
const MUTED_MAX: usize = 1024;
/// Maximum number of members that a session watches by their rooms. A user counts once for each room.
pub const WATCHED_MEMBERS_MAX: usize = 8192;

/// Whether the user of a session is a member of a room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MemberStatus {
    /// Nothing suggests a membership.
    #[default]
    NoMember,
    /// The user may be a member with any rights. The room's owner is being asked.
    Unknown,
    /// A membership begins or ends, and takes no right away. The room's owner is being asked.
    Changing,
    /// The room's owner has confirmed this membership.
    Member(MemberGrant),
}

impl MemberStatus {
    /// Returns the membership, if it is certain.
    pub fn grant(self) -> Option<MemberGrant> {
        match self {
            Self::Member(grant) => Some(grant),
            Self::NoMember | Self::Unknown | Self::Changing => None,
        }
    }
}

/// What counts against the limits of a session and of its user.
#[derive(Debug, Clone, Copy, Default)]
pub struct SubscriptionCount {
    /// Joined rooms, without conversations.
    pub rooms: usize,
    /// Presence subscriptions.
    pub watched: usize,
}

/// The rooms, memberships, presence subscriptions and muted messages of a session.
#[derive(Debug, Default)]
pub struct Subscriptions {
    /// The rooms that the session has joined or is joining.
    rooms: Set<RoomName>,
    /// The rooms in which the session listens as that of a member. The user's index bounds their number. An entry changes only
    /// under the lock of its room's shard.
    memberships: Map<RoomName, Membership>,
    /// `None` until first used, to save memory.
    conversations: Option<Box<Conversations>>,
    watched: Set<StreamKey>,
    /// The users that the client has asked to watch as members of rooms, each with at least one such room. While a user is here,
    /// its subscription needs no other right: it falls back to [`Basis::Membership`].
    watched_members: Map<UserId, Vec<RoomName>>,
    /// What the tokens for some of `rooms` say about the session.
    infos: Map<RoomName, Arc<str>>,
    /// The leases of `rooms` and `watched`, except those that are the default.
    leases: Map<Leased, Lease>,
    /// See [`JoinRoom::data`](ringpost_protocol::client::JoinRoom::data).
    data: Map<RoomName, Arc<str>>,
    /// Hashes of the ids of recent messages that the session does not want back.
    muted: VecDeque<u64>,
    /// `None` until a room has to catch up, to save memory.
    turns: Option<Box<RoundRobin>>,
}

/// What a session knows of its user's membership in one room.
#[derive(Debug, Default)]
struct Membership {
    status: MemberStatus,
    /// The membership brings the session the messages after this position. `None` until a check has found it.
    start: Option<Position>,
    /// The session has been given its subscription for this membership. It gets no second one if that ends.
    is_offered: bool,
}

impl Membership {
    /// Returns whether the membership is certain and was not offered before. It is offered from now on.
    fn offer(&mut self) -> bool {
        self.status.grant().is_some() && !std::mem::replace(&mut self.is_offered, true)
    }
}

/// The subscriptions that a session has for its user's memberships, if its protocol needs such.
#[derive(Debug, Default)]
struct Conversations {
    /// The number of rooms that the session is in on [`Basis::Conversation`].
    count: usize,
    /// The positions that the client has come with, until they are used or the user's index lacks their rooms. There
    /// are at most `--max-rooms-per-user`.
    positions: Map<RoomName, Resume>,
}

/// The rooms of the session that wait for their next page.
#[derive(Debug, Default)]
struct RoundRobin {
    /// The next one first. Only rooms in which the session listens.
    rooms: Set<RoomName>,
    /// When the user has paid the debt that the waiting replay has found.
    replay_at: Option<Duration>,
}

impl Subscriptions {
    /// Begins with the positions in conversations that the client has come with.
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

    /// Returns true if there is nothing to remember.
    pub fn is_empty(&self) -> bool {
        self.rooms.is_empty()
            && self.memberships.is_empty()
            && self.conversations.is_none()
            && self.watched.is_empty()
            && self.watched_members.is_empty()
            && self.data.is_empty()
            && self.muted.is_empty()
    }

    pub fn count(&self) -> SubscriptionCount {
        SubscriptionCount {
            rooms: self.rooms.len() - self.conversation_count(),
            watched: self.watched.len(),
        }
    }

    // ---- joined rooms ---------------------------------------------------------------------------

    pub fn has_room(&self, room: &RoomName) -> bool {
        self.rooms.contains(room)
    }

    /// Returns the rooms that the session has joined or is joining.
    pub fn rooms(&self) -> Vec<RoomName> {
        self.rooms.iter().cloned().collect()
    }

    /// Returns the rooms that the session has joined, and those in which it listens as that of a member, each once.
    pub fn all_rooms(&self) -> Vec<RoomName> {
        let of_member = self.memberships.keys();
        let others = of_member.filter(|room| !self.rooms.contains(*room));
        self.rooms.iter().chain(others).cloned().collect()
    }

    /// Adds rooms. Adds none and returns `false` if the session would have more than `max`. A conversation among them becomes
    /// a room like any other, which counts, and gets its lease from the caller.
    pub fn enter(&mut self, rooms: &[RoomName], max: usize) -> bool {
        let is_conversation = |leased: &Leased| {
            self.leases
                .get(leased)
                .is_some_and(|lease| lease.basis == Basis::Conversation)
        };
        let leased = rooms.iter().cloned().map(Leased::Room);
        let taken_over: Set<_> = leased.filter(is_conversation).collect();
        let max = max.saturating_add(self.conversation_count() - taken_over.len());
        let has_space = taken_over.is_empty() || self.rooms.len() <= max;
        if !(has_space && extend(&mut self.rooms, rooms, max)) {
            return false;
        }
        for leased in &taken_over {
            self.set_lease(leased, Lease::default());
        }
        true
    }

    /// Adds a room of which the user is a member, whatever the limits. Returns false if the session is in it already.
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

    /// Returns what the token for a room says about the session, a JSON value.
    pub fn room_info(&self, room: &RoomName) -> Option<Arc<str>> {
        self.infos.get(room).cloned()
    }

    /// Replaces [`Self::room_info`], if the session is in the room.
    pub fn set_room_info(&mut self, room: &RoomName, info: Option<Arc<str>>) {
        match info.filter(|_| self.rooms.contains(room)) {
            Some(info) => _ = self.infos.insert(room.clone(), info),
            None => _ = self.infos.swap_remove(room),
        }
    }

    /// Returns what the client has sent along with its `join` of a room.
    pub fn room_data(&self, room: &RoomName) -> Option<Arc<str>> {
        self.data.get(room).cloned()
    }

    /// Sets or removes [`Self::room_data`]. It is removed with the room.
    pub fn set_room_data(&mut self, room: &RoomName, data: Option<Arc<str>>) {
        match data {
            Some(data) => _ = self.data.insert(room.clone(), data),
            None => _ = self.data.swap_remove(room),
        }
    }

    // ---- memberships ----------------------------------------------------------------------------

    pub fn member_status(&self, room: &RoomName) -> MemberStatus {
        let membership = self.memberships.get(room);
        membership.map_or(MemberStatus::NoMember, |membership| membership.status)
    }

    pub(crate) fn member_start(&self, room: &RoomName) -> Option<Position> {
        self.memberships.get(room)?.start
    }

    pub fn has_joined_as_member(&self, room: &RoomName) -> bool {
        let lease = self.leases.get(&Leased::Room(room.clone()));
        lease.is_some_and(|lease| matches!(lease.basis, Basis::Membership | Basis::Conversation))
    }

    /// Returns the rooms in which the session listens as that of a member.
    pub fn member_rooms(&self) -> Vec<RoomName> {
        self.memberships.keys().cloned().collect()
    }

    /// Returns the number of [`Self::member_rooms`].
    pub fn member_room_count(&self) -> usize {
        self.memberships.len()
    }

    /// Adds a room to [`Self::member_rooms`], unless it is there.
    pub(crate) fn add_membership(&mut self, room: &RoomName) {
        self.memberships.entry(room.clone()).or_default();
    }

    /// Records what is known of one of [`Self::member_rooms`]. Without a `start`, the earlier one stays.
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
            self.give_up_turn(room);
        }
        self.memberships.swap_remove(room);
    }

    /// Returns the certain memberships for which the session has not been given a subscription. It has from now on.
    pub fn offer_memberships(&mut self) -> Vec<RoomName> {
        let all = self.memberships.iter_mut();
        all.filter_map(|(room, membership)| membership.offer().then(|| room.clone()))
            .collect()
    }

    /// Like [`Self::offer_memberships`], for one room.
    pub fn offer_membership(&mut self, room: &RoomName) -> bool {
        self.memberships
            .get_mut(room)
            .is_some_and(Membership::offer)
    }

    /// Records that a membership has ended, so that the next one in this room gets a subscription again.
    pub fn withdraw_offer(&mut self, room: &RoomName) {
        if let Some(membership) = self.memberships.get_mut(room) {
            membership.is_offered = false;
        }
    }

    /// Takes the position in a room that the client has come with.
    pub fn take_position(&mut self, room: &RoomName) -> Option<Resume> {
        let positions = &mut self.conversations.as_mut()?.positions;
        let position = positions.swap_remove(room);
        if positions.is_empty() {
            positions.shrink_to_fit();
        }
        position
    }

    /// Forgets the client's positions in rooms of which its user is no member.
    pub fn forget_other_positions(&mut self) {
        if let Some(conversations) = &mut self.conversations {
            conversations
                .positions
                .retain(|room, _| self.memberships.contains_key(room));
            conversations.positions.shrink_to_fit();
        }
    }

    fn conversation_count(&self) -> usize {
        let conversations = self.conversations.as_ref();
        conversations.map_or(0, |conversations| conversations.count)
    }

    // ---- presence -------------------------------------------------------------------------------

    pub fn is_watching(&self, key: &StreamKey) -> bool {
        self.watched.contains(key)
    }

    /// Returns the users and rooms whose presence the session subscribes to.
    pub fn watched(&self) -> Vec<StreamKey> {
        self.watched.iter().cloned().collect()
    }

    /// Adds presence subscriptions. Adds none and returns `false` if the session would have more than `max`.
    pub fn watch(&mut self, keys: &[StreamKey], max: usize) -> bool {
        extend(&mut self.watched, keys, max)
    }

    /// Removes a presence subscription. Returns whether there was one.
    pub fn unwatch(&mut self, key: &StreamKey) -> bool {
        self.remove(&Leased::Presence(key.clone()))
    }

    /// Replaces the users that are watched as members of a room. Returns false, with none left, if they would be too many.
    /// The caller changes the subscriptions themselves.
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

    /// Stops watching a user as a member of the rooms for which `ends` is true. Returns whether there was such a room.
    pub fn unwatch_member(
        &mut self,
        user: &UserId,
        mut ends: impl FnMut(&RoomName) -> bool,
    ) -> bool {
        let Some(rooms) = self.watched_members.get_mut(user) else {
            return false;
        };
        let before = rooms.len();
        rooms.retain(|room| !ends(room));
        let left = rooms.len();
        if left == 0 {
            self.watched_members.swap_remove(user);
        }
        left < before
    }

    /// Returns whether the presence of this user is watched as that of a member of some room.
    pub fn is_watched_member(&self, key: &StreamKey) -> bool {
        matches!(key, StreamKey::Inbox(user) if self.watched_members.contains_key(user))
    }

    /// Returns the users that were watched only as members, and have no room left. Their subscriptions have to end.
    pub fn former_members(&self) -> Vec<StreamKey> {
        let former = |(leased, lease): (&Leased, &Lease)| match leased {
            Leased::Presence(key @ StreamKey::Inbox(_)) if lease.basis == Basis::Membership => {
                (!self.is_watched_member(key)).then(|| key.clone())
            }
            _ => None,
        };
        self.leases.iter().filter_map(former).collect()
    }

    // ---- leases ---------------------------------------------------------------------------------

    /// Returns the rooms and presence subscriptions.
    pub fn leased(&self) -> Vec<Leased> {
        let watched = self.watched.iter().cloned().map(Leased::Presence);
        let joined = self.rooms.iter().cloned().map(Leased::Room);
        joined.chain(watched).collect()
    }

    /// Returns the leases that are due, and when the first of the others is.
    pub fn leases_due(&self, now: Instant) -> (Vec<Leased>, Option<Instant>) {
        let times = self
            .leases
            .iter()
            .filter_map(|(leased, lease)| Some((leased, lease.due_at()?)));
        let due = times.clone().filter(|(_, at)| *at <= now);
        let next = times.map(|(_, at)| at).filter(|at| *at > now).min();
        (due.map(|(leased, _)| leased.clone()).collect(), next)
    }

    /// Replaces a lease by the result of `change`, or removes the room or subscription if that is a refusal. Returns the
    /// result, or `None` if the session has no such room or subscription. `change` also gets the user's status in the room
    /// whose lease this is. A refusal does not remove a user who is watched as a member.
    pub fn update_lease(
        &mut self,
        leased: &Leased,
        change: impl FnOnce(Lease, MemberStatus) -> Result<Lease, Rejection>,
    ) -> Option<Result<Lease, Rejection>> {
        let status = match leased {
            Leased::Room(room) => self.has_room(room).then(|| self.member_status(room)),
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

    /// Replaces a lease, and keeps the count of conversations.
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

    /// Removes a room or a presence subscription with its lease. Returns whether it was there.
    fn remove(&mut self, leased: &Leased) -> bool {
        self.set_lease(leased, Lease::default());
        match leased {
            Leased::Room(room) => {
                if !self.memberships.contains_key(room) {
                    self.give_up_turn(room);
                }
                self.data.swap_remove(room);
                self.infos.swap_remove(room);
                self.rooms.swap_remove(room)
            }
            Leased::Presence(key) => self.watched.swap_remove(key),
        }
    }

    // ---- the order in which rooms catch up ------------------------------------------------------

    /// Lets a room wait for its next page, behind those that wait already. Returns whether it is the first.
    pub fn queue_for_turn(&mut self, room: &RoomName) -> bool {
        let is_listening = self.rooms.contains(room) || self.memberships.contains_key(room);
        is_listening && {
            let turns = self.turns.get_or_insert_default();
            turns.rooms.insert_full(room.clone()).0 == 0
        }
    }

    /// Returns the room that has waited longest for a page.
    pub fn next_turn(&self) -> Option<RoomName> {
        self.turns.as_ref()?.rooms.first().cloned()
    }

    /// Takes a room out of the order.
    pub(crate) fn give_up_turn(&mut self, room: &RoomName) {
        if let Some(turns) = &mut self.turns {
            turns.rooms.shift_remove(room);
        }
    }

    /// Returns whether a replay may go on. It waits only for the `debt` that it has found first, so that other sessions of the
    /// user cannot hold it up for ever.
    pub(crate) fn may_replay(&mut self, debt: Duration, now: Duration) -> bool {
        let replay_at = &mut self.turns.get_or_insert_default().replay_at;
        let may = debt.is_zero() || *replay_at.get_or_insert(now + debt) <= now;
        if may {
            *replay_at = None;
        }
        may
    }

    // ---- messages without an echo ---------------------------------------------------------------

    /// Records that the session does not want to receive its own message with this id in this stream.
    pub fn mute(&mut self, stream: &StreamKey, id: &str) {
        if self.muted.len() >= MUTED_MAX {
            self.muted.pop_front();
        }
        self.muted.push_back(secret_hash(&(stream, id)));
    }

    pub fn is_muted(&self, stream: &StreamKey, id: &str) -> bool {
        !self.muted.is_empty() && self.muted.contains(&secret_hash(&(stream, id)))
    }
}

/// Adds values to a set. Adds none and returns `false` if the set would have more than `max`.
fn extend<T: Hash + Eq + Clone>(set: &mut Set<T>, values: &[T], max: usize) -> bool {
    let new = values.iter().filter(|value| !set.contains(*value));
    let may = new.count() <= max.saturating_sub(set.len());
    if may {
        set.extend(values.iter().cloned());
    }
    may
}
