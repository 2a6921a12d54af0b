//! The sessions in each room in the whole cluster, as nodes report them to the holders of the room.
//!
//! A session in a room is a *client*. It joins when its node reports it, and leaves when its node reports that, or dies.
//! A *user* joins with the first client. A user leaves with the last one: at once if that asked to leave, otherwise only
//! after [`LEAVE_AFTER`], since most clients reconnect. The owner announces all of these. The other holders only keep the
//! roster, so that the next owner has it. A node that is no longer a holder gets empty reports from all nodes.
//!
//! A node with a new connection reports everything again. Until then its clients are *in doubt*: they keep no user in the
//! room, but they leave only if the report does not have them, or does not come within [`LEAVE_AFTER`].
//!
//! A node that was taken for dead may come back with its clients. An owner that has served the room without them announces
//! them again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use ringpost_base::config::RoomConfig;
use ringpost_base::id::{Generation, NodeId, RoomName, SessionId, UserId};
use ringpost_base::util::map::{Map, Set};
use ringpost_protocol::client::presence::{ClientEntry, Clients, Profile};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::link::{Extent, MemberReport, PeerId, PresenceState};

/// A user who comes back within this time has not left. A guess: a reconnect with a redirect and some back-off.
pub const LEAVE_AFTER: Duration = Duration::from_secs(5);

/// The clients in the rooms of which this node is a holder, for one shard.
#[derive(Debug, Default)]
pub struct Rosters {
    by_room: Map<RoomName, Roster>,
    /// Users who may have left or have clients in doubt, and when that is decided.
    leaving: VecDeque<(Duration, RoomName, UserId)>,
    /// Rooms whose count may have changed since the last tick, also without a [`Change`].
    pub recounted: Set<RoomName>,
}

#[derive(Debug, Default)]
struct Roster {
    /// The entries are boxed, because the tree has space for 11 even in a room with one user.
    users: BTreeMap<UserId, Box<RoomUser>>,
    /// The users with a client that is not hidden, so that a list takes no longer for those that are.
    listed: BTreeSet<UserId>,
    counts: Counts,
}

/// Sums over the users of a room.
#[derive(Debug, Default)]
struct Counts {
    /// Users with a client that is not in doubt.
    present: usize,
    /// Clients that are not hidden.
    listed_clients: usize,
    /// The number of followers on each node that has some.
    followers: Vec<(NodeId, usize)>,
}

#[derive(Debug, Default)]
struct RoomUser {
    /// Empty if the user may have left.
    clients: Vec<Client>,
    /// When the user counts as gone, unless it is present.
    gone_at: Duration,
}

#[derive(Debug)]
struct Client {
    node: NodeId,
    generation: Generation,
    session: SessionId,
    profile: Profile,
    /// Set while the client is in doubt.
    leaves_at: Option<Duration>,
    /// Its join is announced when its infos come.
    is_join_due: bool,
}

/// A user or a client that has joined or left a room, seen over all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub room: RoomName,
    pub who: Who,
    pub joined: bool,
}

/// The subject of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    User(UserId),
    Client(ClientEntry),
}

/// The outcome of [`Rosters::retain_nodes`].
#[derive(Debug, Default)]
pub struct Lost {
    /// The nodes that had clients. Some may have started again.
    pub nodes: Set<NodeId>,
    /// The leaves of those clients.
    pub changes: Vec<Change>,
}

impl Rosters {
    /// Applies a node's report about its sessions in a room. Returns who joined and left. `is_served` means that this node
    /// already answers who is in the room.
    pub fn update(
        &mut self,
        now: Duration,
        (room, is_served): (&RoomName, bool),
        peer: &PeerId,
        (extent, members): (Extent, &[MemberReport]),
    ) -> Vec<Change> {
        self.recounted.insert(room.clone());
        let (node, mut changes) = (&peer.node, Vec::new());
        let told = members
            .iter()
            .map(|member| (&member.user, member.client.session));
        let told: Set<_> = told.filter(|_| extent != Extent::Changes).collect();
        let is_missing = |user: &UserId, client: &Client| {
            client.node == *node && !told.contains(&(user, client.session))
        };
        if extent != Extent::Changes {
            for user in self.users_with(room, is_missing) {
                changes.extend(self.remove(now, room, &user, |client| is_missing(&user, client)));
            }
        }
        if extent == Extent::Released {
            // The clients are still in the room.
            changes.clear();
        }
        for member in members {
            let standing = member.client.standing;
            if matches!(standing, PresenceState::Came | PresenceState::There) {
                self.add(now, (room, is_served), peer, member, &mut changes);
                continue;
            }
            let is_same =
                |client: &Client| client.node == *node && client.session == member.client.session;
            changes.extend(self.remove(now, room, &member.user, is_same));
            if standing == PresenceState::Left {
                changes.extend(self.forget_if_gone(room, &member.user));
            }
        }
        changes
    }

    /// Adds a client, or confirms it. Until the room is served, only who has just come is a change: the others were
    /// announced by an earlier owner.
    fn add(
        &mut self,
        now: Duration,
        (room, is_served): (&RoomName, bool),
        PeerId { node, generation }: &PeerId,
        member: &MemberReport,
        changes: &mut Vec<Change>,
    ) {
        let (user, session) = (&member.user, member.client.session);
        let roster = self.by_room.entry(room.clone()).or_default();
        if !roster.users.contains_key(user) {
            roster.users.insert(user.clone(), Box::default());
            if is_served || member.standing == PresenceState::Came {
                changes.push(Change::new(room, Who::User(user.clone()), true));
            }
        }
        let report = &member.client;
        self.change_clients(now, room, user, |clients| {
            let is_same = |client: &Client| client.session == session && client.node == *node;
            let place = clients.iter().position(is_same).unwrap_or_else(|| {
                // Nearly every user has one client, and `Vec` would allocate four places.
                clients.reserve_exact(1);
                clients.push(Client {
                    node: node.clone(),
                    generation: *generation,
                    session,
                    profile: Profile::default(),
                    leaves_at: None,
                    is_join_due: is_served || report.standing == PresenceState::Came,
                });
                clients.len() - 1
            });
            let client = &mut clients[place];
            (client.generation, client.leaves_at) = (*generation, None);
            match &report.profile {
                Some(flags) if report.infos_follow => {
                    client.profile = flags.with_infos_of(&client.profile);
                }
                Some(profile) => client.profile = profile.clone(),
                None => {}
            }
            if !report.infos_follow && std::mem::take(&mut client.is_join_due) {
                changes.push(Change::new(room, Who::Client(client.entry(user)), true));
            }
        });
    }

    /// Removes some clients of a user, and returns their changes.
    fn remove(
        &mut self,
        now: Duration,
        room: &RoomName,
        user: &UserId,
        which: impl Fn(&Client) -> bool,
    ) -> Vec<Change> {
        let mut left = Vec::new();
        self.change_clients(now, room, user, |clients| {
            let removed = clients.extract_if(.., |client| which(client));
            let removed = removed.filter(|client| !client.is_join_due);
            left.extend(
                removed.map(|client| Change::new(room, Who::Client(client.entry(user)), false)),
            );
        });
        left
    }

    /// Changes the clients of a user who is in the room. It keeps the counts right, and notices when the user may have left.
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
        let (was_present, was_listed) = (entry.is_present(), entry.is_listed());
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

    /// Removes a user who has no clients, and returns that change.
    fn forget_if_gone(&mut self, room: &RoomName, user: &UserId) -> Option<Change> {
        let roster = self.by_room.get_mut(room)?;
        roster
            .users
            .get(user)
            .filter(|entry| entry.clients.is_empty())?;
        roster.users.remove(user);
        if roster.users.is_empty() {
            self.by_room.swap_remove(room);
        }
        Some(Change::new(room, Who::User(user.clone()), false))
    }

    /// Returns the users in a room who have such a client.
    fn users_with(&self, room: &RoomName, which: impl Fn(&UserId, &Client) -> bool) -> Vec<UserId> {
        let entries = self
            .by_room
            .get(room)
            .into_iter()
            .flat_map(|roster| &roster.users);
        let entries =
            entries.filter(|(user, entry)| entry.clients.iter().any(|client| which(user, client)));
        entries.map(|(user, _)| user.clone()).collect()
    }

    /// Returns the users with such a client, each with the room, and marks the rooms as recounted.
    fn users_anywhere(&mut self, which: impl Fn(&Client) -> bool) -> Vec<(RoomName, UserId)> {
        let mut found = Vec::new();
        for room in self.by_room.keys() {
            let users = self.users_with(room, |_, client| which(client));
            if !users.is_empty() {
                self.recounted.insert(room.clone());
            }
            found.extend(users.into_iter().map(|user| (room.clone(), user)));
        }
        found
    }

    /// Removes the clients of each generation of a node for which `keep` is false, because it has ended.
    pub fn retain_nodes(
        &mut self,
        now: Duration,
        keep: impl Fn(&NodeId, Generation) -> bool,
    ) -> Lost {
        let is_lost = |client: &Client| !keep(&client.node, client.generation);
        let mut lost = Lost::default();
        for (room, user) in self.users_anywhere(is_lost) {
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

    /// Puts the clients of a node in doubt, because it reports them all again.
    pub fn doubt(&mut self, now: Duration, node: &NodeId) {
        let leaves_at = now + LEAVE_AFTER;
        for (room, user) in self.users_anywhere(|client| client.node == *node) {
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

    /// Returns the clients that were not confirmed in time, and the users who did not come back in time.
    pub fn expire(&mut self, now: Duration) -> Vec<Change> {
        let mut left = Vec::new();
        while self.leaving.front().is_some_and(|(at, ..)| *at <= now)
            && let Some((at, room, user)) = self.leaving.pop_front()
        {
            let is_due = |client: &Client| client.leaves_at.is_some_and(|due| due <= at);
            left.extend(self.remove(now, &room, &user, is_due));
            let entry = self.by_room.get(&room).and_then(|r| r.users.get(&user));
            if entry.is_some_and(|entry| entry.gone_at == at) {
                left.extend(self.forget_if_gone(&room, &user));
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
        let mut present = users.filter(|(_, entry)| entry.is_present());
        let page = present.by_ref().take(max);
        RosterPage {
            count: roster.counts.present as u64,
            users: page.map(|(user, _)| user.clone()).collect(),
            more: present.next().is_some(),
        }
    }

    /// Returns the users who have joined and not left yet, including those who may reconnect. A
    /// room that is too large for announcements has `more` instead.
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

    /// Returns the numbers of a room's clients and their users, and as many clients as fit into `bytes_max` bytes.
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

    /// Returns the number of users in a room, without those that may have left.
    pub fn count(&self, room: &RoomName) -> u64 {
        self.by_room
            .get(room)
            .map_or(0, |roster| roster.counts.present as u64)
    }

    /// Returns the nodes with followers in a room, each with their number.
    pub fn followers(&self, room: &RoomName) -> &[(NodeId, usize)] {
        self.by_room
            .get(room)
            .map_or(&[], |roster| &roster.counts.followers)
    }

    /// All rooms with their users and the nodes of each user's clients. A user without a node may have left.
    pub fn all(&self) -> impl Iterator<Item = (&RoomName, Vec<(UserId, Vec<NodeId>)>)> {
        self.by_room.iter().map(|(room, roster)| {
            let nodes = |entry: &RoomUser| entry.sure().map(|client| client.node.clone()).collect();
            let users = roster.users.iter();
            let users = users.map(|(user, entry)| (user.clone(), nodes(entry)));
            (room, users.collect())
        })
    }
}

impl Counts {
    /// Adds a user to the sums, or takes it out of them, as `apply` does with each sum and the user's part of it.
    fn apply(&mut self, entry: &RoomUser, apply: impl Fn(&mut usize, usize)) {
        apply(&mut self.present, entry.is_present().into());
        apply(&mut self.listed_clients, entry.listed().count());
        for Client { node, .. } in entry.clients.iter().filter(|client| client.profile.follows) {
            let place = self.followers.iter().position(|(known, _)| known == node);
            let place = place.unwrap_or_else(|| {
                self.followers.push((node.clone(), 0));
                self.followers.len() - 1
            });
            apply(&mut self.followers[place].1, 1);
        }
        self.followers.retain(|(_, count)| *count > 0);
    }
}

impl RoomUser {
    /// Returns the clients that are not in doubt.
    fn sure(&self) -> impl Iterator<Item = &Client> {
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
        self.sure().next().is_some()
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
