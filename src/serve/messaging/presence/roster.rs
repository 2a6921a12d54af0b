//! Each room's sessions across the cluster, as reported to the room's holders.
//!
//! A session in a room is a *client*. It joins when its node reports it, and leaves when its node
//! reports the departure or dies. A *user* joins with their first client and leaves with their
//! last. An explicit leave takes effect immediately, but a disconnect only after [`LEAVE_AFTER`],
//! since most clients reconnect.
//!
//! The owner announces these changes. The other holders keep the roster only so that the next owner
//! has it. When a node stops being a holder, every node sends it an empty report.
//!
//! # Failures
//!
//! A node normally reports only changes. After a failure it sends a *full report*, which replaces
//! everything that it has reported for the room.
//!
//! After a link reconnects, the peer reports all its clients again. Until then they are *in doubt*:
//! they do not count toward their user's presence, but they leave only if the report omits them or
//! does not arrive within [`LEAVE_AFTER`].
//!
//! A node that was presumed dead may return with its clients. If the owner has served the room
//! without them, it announces them again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::map::{Map, Set};
use ringpost_common::config::RoomConfig;
use ringpost_common::id::{RoomName, SessionId, UserId};
use ringpost_protocol::client::presence::{ClientEntry, Clients, Profile};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::link::{MemberReport, PeerId, PresenceState, ReportScope};

/// Grace period in which a user can reconnect without being announced as having left. It is an
/// estimate that allows for a redirect and some backoff.
pub const LEAVE_AFTER: Duration = Duration::from_secs(5);

/// The rosters that this node holds in one shard.
#[derive(Debug, Default)]
pub struct Rosters {
    by_room: Map<RoomName, Roster>,
    /// Users who may have left or whose clients are in doubt, with the deadline for deciding.
    leaving: VecDeque<(Duration, RoomName, UserId)>,
    /// Rooms whose count may have changed since the last tick, with or without a [`Change`].
    pub recounted: Set<RoomName>,
}

#[derive(Debug, Default)]
struct Roster {
    /// Boxed because a tree node reserves space for 11 entries, even in a room with one user.
    users: BTreeMap<UserId, Box<RoomUser>>,
    /// Users with at least one visible client, so that hidden clients do not slow down listing.
    listed: BTreeSet<UserId>,
    counts: Counts,
}

/// Totals across a room's users.
#[derive(Debug, Default)]
struct Counts {
    /// Users with at least one client that is not in doubt.
    present: usize,
    /// Clients that are not hidden.
    listed_clients: usize,
    /// The number of client watchers on each node that has any.
    watchers: Vec<(NodeId, usize)>,
}

#[derive(Debug, Default)]
struct RoomUser {
    /// Empty if the user may have left.
    clients: Vec<Client>,
    /// When the user is considered to have left, unless present again by then.
    gone_at: Duration,
}

#[derive(Debug)]
struct Client {
    node: NodeId,
    generation: Generation,
    session: SessionId,
    profile: Profile,
    /// When the client leaves unless it is reported again. Set only while it is in doubt.
    leaves_at: Option<Duration>,
    /// Whether the join has yet to be announced, which happens once the client's info arrives.
    is_join_due: bool,
}

/// A user or client joining or leaving a room, cluster-wide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub room: RoomName,
    pub who: Who,
    pub joined: bool,
}

/// The user or client that a [`Change`] refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    User(UserId),
    Client(ClientEntry),
}

/// The result of [`Rosters::retain_nodes`].
#[derive(Debug, Default)]
pub struct Lost {
    /// The nodes whose clients were removed. Some may have restarted since.
    pub nodes: Set<NodeId>,
    /// A leave for each removed client.
    pub changes: Vec<Change>,
}

impl Rosters {
    /// Applies a node's report of its sessions in a room, and returns the resulting joins and
    /// leaves. `is_served` means that this node is already serving presence for the room.
    pub fn update(
        &mut self,
        now: Duration,
        room: &RoomName,
        is_served: bool,
        peer: &PeerId,
        scope: ReportScope,
        members: &[MemberReport],
    ) -> Vec<Change> {
        self.recounted.insert(room.clone());
        let node = &peer.node;
        let mut changes = Vec::new();
        // A report that is not incremental lists all of the node's clients, so remove the rest.
        if scope != ReportScope::Changes {
            let reported: Set<_> = members
                .iter()
                .map(|member| (&member.user, member.client.session))
                .collect();
            let is_missing = |user: &UserId, client: &Client| {
                client.node == *node && !reported.contains(&(user, client.session))
            };
            for user in self.users_with(room, is_missing) {
                changes.extend(self.remove(now, room, &user, |client| is_missing(&user, client)));
            }
        }
        if scope == ReportScope::Released {
            // This node is no longer a holder, but the clients are still in the room.
            changes.clear();
        }
        // Apply each entry. A user whose last client left explicitly is removed now. After a
        // disconnect, the user stays for the grace period.
        for member in members {
            let state = member.client.state;
            if matches!(state, PresenceState::Joined | PresenceState::Present) {
                self.add(now, room, is_served, peer, member, &mut changes);
                continue;
            }
            let is_same =
                |client: &Client| client.node == *node && client.session == member.client.session;
            changes.extend(self.remove(now, room, &member.user, is_same));
            if state == PresenceState::Left {
                changes.extend(self.remove_user_if_empty(room, &member.user));
            }
        }
        changes
    }

    /// Adds a client, or confirms one that is in doubt.
    ///
    /// Until this node serves the room, it is still collecting existing clients (state `Present`),
    /// which a previous owner has already announced. Only newcomers (state `Joined`) then produce a
    /// change.
    fn add(
        &mut self,
        now: Duration,
        room: &RoomName,
        is_served: bool,
        PeerId { node, generation }: &PeerId,
        member: &MemberReport,
        changes: &mut Vec<Change>,
    ) {
        let user = &member.user;
        let session = member.client.session;
        let roster = self.by_room.entry(room.clone()).or_default();
        if !roster.users.contains_key(user) {
            roster.users.insert(user.clone(), Box::default());
            if is_served || member.state == PresenceState::Joined {
                changes.push(Change::new(room, Who::User(user.clone()), true));
            }
        }
        let report = &member.client;
        self.change_clients(now, room, user, |clients| {
            let is_same = |client: &Client| client.session == session && client.node == *node;
            let index = clients.iter().position(is_same).unwrap_or_else(|| {
                // Almost every user has a single client, but `Vec` would allocate room for four.
                clients.reserve_exact(1);
                clients.push(Client {
                    node: node.clone(),
                    generation: *generation,
                    session,
                    profile: Profile::default(),
                    leaves_at: None,
                    is_join_due: is_served || report.state == PresenceState::Joined,
                });
                clients.len() - 1
            });
            let client = &mut clients[index];
            client.generation = *generation;
            client.leaves_at = None;
            // If the client's info comes in a later report (`infos_follow`), update only the flags,
            // keep any info that we have, and postpone the join.
            match &report.profile {
                Some(flags) if report.infos_follow => {
                    client.profile = flags.with_info_from(&client.profile);
                }
                Some(profile) => client.profile = profile.clone(),
                None => {}
            }
            if !report.infos_follow && std::mem::take(&mut client.is_join_due) {
                changes.push(Change::new(room, Who::Client(client.entry(user)), true));
            }
        });
    }

    /// Removes a user's clients that match `predicate`, and returns their leaves.
    fn remove(
        &mut self,
        now: Duration,
        room: &RoomName,
        user: &UserId,
        predicate: impl Fn(&Client) -> bool,
    ) -> Vec<Change> {
        let mut left = Vec::new();
        self.change_clients(now, room, user, |clients| {
            let removed = clients.extract_if(.., |client| predicate(client));
            // If we never announced a client's join, do not announce its leave either.
            let removed = removed.filter(|client| !client.is_join_due);
            left.extend(
                removed.map(|client| Change::new(room, Who::Client(client.entry(user)), false)),
            );
        });
        left
    }

    /// Applies `change` to a user's clients, if the user is in the room. Keeps the counts up to
    /// date, and starts the grace period if the user is no longer present.
    fn change_clients(
        &mut self,
        now: Duration,
        room: &RoomName,
        user: &UserId,
        change: impl FnOnce(&mut Vec<Client>),
    ) {
        let Some(Roster {
            users,
            listed,
            counts,
        }) = self.by_room.get_mut(room)
        else {
            return;
        };
        let Some(entry) = users.get_mut(user) else {
            return;
        };
        let was_present = entry.is_present();
        let was_listed = entry.is_listed();
        // Subtract the user from the totals, make the change, and add the user back.
        counts.apply(entry, |sum, part| *sum -= part);
        change(&mut entry.clients);
        counts.apply(entry, |sum, part| *sum += part);
        match (was_listed, entry.is_listed()) {
            (false, true) => _ = listed.insert(user.clone()),
            (true, false) => _ = listed.remove(user),
            _ => {}
        }
        if was_present && !entry.is_present() {
            entry.gone_at = now + LEAVE_AFTER;
            self.leaving
                .push_back((entry.gone_at, room.clone(), user.clone()));
        }
    }

    /// Removes a user who has no clients left, and returns the leave.
    fn remove_user_if_empty(&mut self, room: &RoomName, user: &UserId) -> Option<Change> {
        let roster = self.by_room.get_mut(room)?;
        if !roster.users.get(user)?.clients.is_empty() {
            return None;
        }
        roster.users.remove(user);
        if roster.users.is_empty() {
            self.by_room.swap_remove(room);
        }
        Some(Change::new(room, Who::User(user.clone()), false))
    }

    /// Returns the users in a room who have a client matching `predicate`.
    fn users_with(
        &self,
        room: &RoomName,
        predicate: impl Fn(&UserId, &Client) -> bool,
    ) -> Vec<UserId> {
        self.by_room
            .get(room)
            .into_iter()
            .flat_map(|roster| &roster.users)
            .filter(|(user, entry)| entry.clients.iter().any(|client| predicate(user, client)))
            .map(|(user, _)| user.clone())
            .collect()
    }

    /// Returns every room and user with a client matching `predicate`, and marks those rooms as
    /// recounted.
    fn users_in_all_rooms(
        &mut self,
        predicate: impl Fn(&Client) -> bool,
    ) -> Vec<(RoomName, UserId)> {
        let mut found = Vec::new();
        for room in self.by_room.keys() {
            let users = self.users_with(room, |_, client| predicate(client));
            if !users.is_empty() {
                self.recounted.insert(room.clone());
            }
            found.extend(users.into_iter().map(|user| (room.clone(), user)));
        }
        found
    }

    /// Removes the clients of node processes that have exited, which are those for which `keep`
    /// returns `false`.
    pub fn retain_nodes(
        &mut self,
        now: Duration,
        keep: impl Fn(&NodeId, Generation) -> bool,
    ) -> Lost {
        let is_lost = |client: &Client| !keep(&client.node, client.generation);
        let mut lost = Lost::default();
        for (room, user) in self.users_in_all_rooms(is_lost) {
            let clients = self.by_room[&room].users[&user].clients.iter();
            lost.nodes.extend(
                clients
                    .filter(|client| is_lost(client))
                    .map(|client| client.node.clone()),
            );
            lost.changes.extend(self.remove(now, &room, &user, is_lost));
        }
        lost
    }

    /// Puts a node's clients in doubt, because it is about to report them all again.
    pub fn mark_in_doubt(&mut self, now: Duration, node: &NodeId) {
        let leaves_at = now + LEAVE_AFTER;
        for (room, user) in self.users_in_all_rooms(|client| client.node == *node) {
            self.change_clients(now, &room, &user, |clients| {
                for client in clients.iter_mut().filter(|client| client.node == *node) {
                    client.leaves_at.get_or_insert(leaves_at);
                }
            });
            let entry = (leaves_at, room, user);
            if self.leaving.back() != Some(&entry) {
                self.leaving.push_back(entry);
            }
        }
    }

    /// Removes the clients that were not confirmed in time and the users who did not reconnect in
    /// time. Returns their leaves.
    pub fn expire(&mut self, now: Duration) -> Vec<Change> {
        let mut left = Vec::new();
        while self.leaving.front().is_some_and(|(at, ..)| *at <= now)
            && let Some((at, room, user)) = self.leaving.pop_front()
        {
            let is_due = |client: &Client| client.leaves_at.is_some_and(|due| due <= at);
            left.extend(self.remove(now, &room, &user, is_due));
            // Entries in `leaving` are never canceled. If `gone_at` differs, this entry is not the
            // user's latest grace period, so it must not remove the user.
            let entry = self.by_room.get(&room).and_then(|r| r.users.get(&user));
            if entry.is_some_and(|entry| entry.gone_at == at) {
                left.extend(self.remove_user_if_empty(&room, &user));
            }
        }
        left
    }

    /// Returns up to `max` of a room's users whose IDs sort after `after`.
    pub fn page(&self, room: &RoomName, after: Option<&UserId>, max: usize) -> RosterPage {
        let Some(roster) = self.by_room.get(room) else {
            return RosterPage::default();
        };
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let users = roster.users.range::<UserId, _>((from, Bound::Unbounded));
        let mut present = users.filter(|(_, entry)| entry.is_present());
        let page = present.by_ref().take(max);
        RosterPage {
            count: roster.counts.present as u64,
            users: page.map(|(user, _)| user.clone()).collect(),
            more: present.next().is_some(),
        }
    }

    /// Returns the users who have been announced as joined and not yet as left, including those who
    /// may still reconnect. If the room is too large for announcements, the page is empty and
    /// `more` is set.
    pub fn announced(&self, room: &RoomName) -> RosterPage {
        let Some(roster) = self.by_room.get(room) else {
            return RosterPage::default();
        };
        let more = roster.users.len() as u64 > RoomConfig::ANNOUNCED_USERS_MAX;
        RosterPage {
            count: roster.counts.present as u64,
            users: if more {
                Vec::new()
            } else {
                roster.users.keys().cloned().collect()
            },
            more,
        }
    }

    /// Returns the names of all rooms.
    pub fn rooms(&self) -> impl Iterator<Item = &RoomName> {
        self.by_room.keys()
    }

    /// Counts a room's clients and their users, and lists as many clients as fit in `bytes_max`.
    pub fn clients(&self, room: &RoomName, bytes_max: u32) -> Clients {
        let Some(Roster {
            users,
            listed,
            counts,
        }) = self.by_room.get(room)
        else {
            return Clients::default();
        };
        let entries = listed
            .iter()
            .flat_map(|user| users[user].listed().map(|client| client.entry(user)));
        let clients = counts.listed_clients as u64;
        Clients::new(clients, listed.len() as u64, entries, bytes_max)
    }

    /// Returns the number of users in a room, excluding those who may have left.
    pub fn count(&self, room: &RoomName) -> u64 {
        self.by_room
            .get(room)
            .map_or(0, |roster| roster.counts.present as u64)
    }

    /// Returns the nodes that have client watchers in a room, and how many each has.
    pub fn client_watchers(&self, room: &RoomName) -> &[(NodeId, usize)] {
        self.by_room
            .get(room)
            .map_or(&[], |roster| &roster.counts.watchers)
    }

    /// Returns each room with its users, and the nodes that each user's clients are on. A user with
    /// no nodes may have left.
    pub fn all(&self) -> impl Iterator<Item = (&RoomName, Vec<(UserId, Vec<NodeId>)>)> {
        self.by_room.iter().map(|(room, roster)| {
            let nodes = |entry: &RoomUser| {
                entry
                    .confirmed()
                    .map(|client| client.node.clone())
                    .collect()
            };
            let users = roster
                .users
                .iter()
                .map(|(user, entry)| (user.clone(), nodes(entry)));
            (room, users.collect())
        })
    }
}

impl Counts {
    /// Adds a user's contribution to the totals, or subtracts it. `apply` is called with each total
    /// and the user's share of it.
    fn apply(&mut self, entry: &RoomUser, apply: impl Fn(&mut usize, usize)) {
        if entry.is_present() {
            apply(&mut self.present, 1);
        }
        apply(&mut self.listed_clients, entry.listed().count());
        for Client { node, .. } in entry.clients.iter().filter(|client| client.profile.follows) {
            let index = self.watchers.iter().position(|(known, _)| known == node);
            let index = index.unwrap_or_else(|| {
                self.watchers.push((node.clone(), 0));
                self.watchers.len() - 1
            });
            apply(&mut self.watchers[index].1, 1);
        }
        self.watchers.retain(|(_, count)| *count > 0);
    }
}

impl RoomUser {
    /// Returns the clients that are not in doubt.
    fn confirmed(&self) -> impl Iterator<Item = &Client> {
        self.clients
            .iter()
            .filter(|client| client.leaves_at.is_none())
    }

    fn listed(&self) -> impl Iterator<Item = &Client> {
        self.clients
            .iter()
            .filter(|client| !client.profile.is_hidden)
    }

    fn is_listed(&self) -> bool {
        self.listed().next().is_some()
    }

    fn is_present(&self) -> bool {
        self.confirmed().next().is_some()
    }
}

impl Client {
    fn entry(&self, user: &UserId) -> ClientEntry {
        ClientEntry {
            user: user.clone(),
            session: self.session,
            profile: self.profile.clone(),
        }
    }
}

impl Change {
    fn new(room: &RoomName, who: Who, joined: bool) -> Self {
        let room = room.clone();
        Self { room, who, joined }
    }
}

#[cfg(test)]
mod tests;
