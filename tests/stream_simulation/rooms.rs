//! How clients use rooms: they join, resume from their position or start anew, send, and leave.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;
use ringpost::id::{NodeId, RoomName, SessionId, UserId};
use ringpost::protocol::{Join, JoinRoom};
use ringpost::router::Router;
use ringpost::store::{Position, Resume};
use serde_json::Value;

use super::client::{Client, Say, Wanted};
use super::excuses::Excuse;
use super::gossip::node_id;
use super::ledger::Target;
use super::reader::position_of;
use super::scenario::SECOND;
use super::server::user_id;
use super::world::World;

/// After this time in a room on one connection, a client must not be reported as gone.
const SURELY_THERE: u64 = 8 * SECOND;

/// A new owner of a room may not know all devices of a user. For this time after one device has left, the owner may
/// report the user as gone.
const HASTY: u64 = 4 * SECOND;

/// A room in which a client wants to be.
#[derive(Debug)]
pub struct Membership {
    /// Position from which the client resumes, or `None` for new messages only.
    pub position: Option<Position>,
    /// Number of the first message that the client has to get.
    pub from: usize,
}

/// State of a connection in a room.
#[derive(Debug)]
pub enum Place {
    /// The client has sent a `join`. No message may come before the receipt.
    Asked,
    In {
        since: u64,
        /// Position of the last message here, or the start position. `None` after a gap.
        last: Option<Position>,
    },
    Leaving,
}

pub fn room_name(room: usize) -> RoomName {
    RoomName::new(&format!("r{room}")).expect("a valid name")
}

fn room_of(value: &Value) -> Option<usize> {
    value["room"].as_str()?.strip_prefix('r')?.parse().ok()
}

impl World {
    /// Lets a client join and leave rooms, and send to them.
    pub fn visit_rooms(&mut self, client: usize, id: usize) {
        let rooms = self.scenario.rooms;
        if rooms == 0 {
            return;
        }
        if !self.quiet {
            let room = self.rng.random_range(0..rooms);
            let wanted = self.clients[client].rooms.contains_key(&room);
            let is_in = matches!(
                self.connections[id].places.get(&room),
                Some(Place::In { .. })
            );
            if !wanted && self.rng.random_bool(0.15) {
                let new = !self.clients[client].has_left.contains_key(&room);
                let all = new && self.clients[client].catches_up && self.rng.random_bool(0.4);
                let membership = Membership {
                    position: all.then_some(Position::START),
                    from: if all { 0 } else { usize::MAX },
                };
                self.clients[client].rooms.insert(room, membership);
            } else if is_in && self.rng.random_bool(0.03) {
                self.leave_room(client, id, room);
            }
            let max = self.clients[client].window;
            if self.clients[client].pending.len() < max && self.rng.random_bool(0.2) {
                self.send_new(client, id, Target::Room(room));
            }
        }
        self.join_again(client, id);
    }

    /// Joins the rooms in which the client wants to be and its connection is not.
    pub fn join_again(&mut self, client: usize, id: usize) {
        let places = &self.connections[id].places;
        let wanted = self.clients[client].rooms.iter();
        let mut missing: Vec<_> = wanted
            .filter(|(room, _)| !places.contains_key(room))
            .map(|(room, membership)| (*room, membership.position))
            .collect();
        if !self.clients[client].catches_up {
            for (_, since) in &mut missing {
                *since = None;
            }
        }
        if missing.is_empty() {
            return;
        }
        if self.rng.random_bool(0.5) {
            self.join(id, missing);
        } else {
            for room in missing {
                self.join(id, vec![room]);
            }
        }
    }

    fn join(&mut self, id: usize, rooms: Vec<Wanted>) {
        let connection = &mut self.connections[id];
        connection.requests += 1;
        let name = format!("join{}", connection.requests);
        for (room, _) in &rooms {
            connection.places.insert(*room, Place::Asked);
        }
        connection.joins.insert(name.clone(), rooms.clone());
        self.say(id, Say::Join(name, rooms));
    }

    fn leave_room(&mut self, client: usize, id: usize, room: usize) {
        self.clients[client].rooms.remove(&room);
        self.clients[client].has_left.insert(room, self.now);
        let connection = &mut self.connections[id];
        connection.requests += 1;
        let name = format!("leave{}", connection.requests);
        connection.places.insert(room, Place::Leaving);
        connection.leaves.insert(name.clone(), room);
        self.say(id, Say::Leave(name, room));
    }

    /// Handles a `join` at the node.
    pub fn ask_to_join(&mut self, id: usize, router: &Router, name: &str, rooms: Vec<Wanted>) {
        let Some(session) = self.connections[id].session.clone() else {
            return;
        };
        if session.outbox().is_closing() {
            return;
        }
        let single = rooms.len() == 1;
        let rooms = (rooms.into_iter())
            .map(|(room, since)| JoinRoom::new(room_name(room), since.map(Resume::After)));
        let join = Join {
            id: Cow::Borrowed(name),
            rooms: rooms.collect(),
            single,
            expires_at: None,
            token_data: None,
        };
        if let Some(mut joining) = router.begin_join(&session, join) {
            while router.join_next(&mut joining) {}
        }
    }

    /// Handles the receipt of a `join` or `leave`. Returns `false` if the receipt is for another request.
    pub fn room_receipt(&mut self, id: usize, name: &str, value: &Value) -> bool {
        if let Some(room) = self.connections[id].leaves.remove(name) {
            if value["status"] != "left" {
                self.wrong(id, "an invalid receipt of a leave", value);
            }
            self.connections[id].places.remove(&room);
            return true;
        }
        let Some(rooms) = self.connections[id].joins.remove(name) else {
            return false;
        };
        if let [(room, since)] = &rooms[..] {
            self.joined(id, *room, *since, value);
        } else {
            for (index, (room, since)) in rooms.iter().enumerate() {
                self.joined(id, *room, *since, &value["rooms"][index]);
            }
        }
        true
    }

    fn joined(&mut self, id: usize, room: usize, since: Option<Position>, value: &Value) {
        let client = self.connections[id].client;
        if let Some(code) = value["error"]["code"].as_str() {
            if !matches!(code, "unreachable" | "unknown") {
                self.wrong(id, "a failed join", value);
            }
            // The client tries again.
            self.connections[id].places.remove(&room);
            return;
        }
        let recovered = value["recovered"].as_bool();
        let (Some(position), true) = (position_of(value), recovered.is_some() == since.is_some())
        else {
            return self.wrong(id, "an invalid receipt of a join", value);
        };
        // Nobody knows the position of a room that waits.
        let has_start = since.is_some() || position != Position::START;
        if !has_start {
            self.connections[id].joined_while_waiting.insert(room);
        }
        let place = Place::In {
            since: self.now,
            last: has_start.then_some(position),
        };
        self.connections[id].places.insert(room, place);
        let next = self.ledger.messages.len();
        if let Some(since) = since {
            self.check_recovered(id, Target::Room(room), (since, position), value);
        }
        if recovered == Some(false) {
            self.misses(id, room);
        }
        if since.is_none() {
            // The client starts where its node is, which may be before messages that the client got from another node.
            let client = &mut self.clients[client];
            client.began_anew.insert(Target::Room(room), self.now);
            client
                .last_of
                .retain(|(_, to), _| *to != Target::Room(room));
        }
        if let Some(membership) = self.clients[client].rooms.get_mut(&room) {
            membership.position = Some(position);
            if since.is_none() {
                membership.from = next;
            }
        }
    }

    /// Handles the news that a client may miss messages of a room.
    fn misses(&mut self, id: usize, room: usize) {
        let client = self.connections[id].client;
        (self.clients[client].began_anew).insert(Target::Room(room), self.now);
        if self.may_forget(Target::Room(room)) && self.floor(Target::Room(room)) > 0 {
            let next = self.ledger.messages.len();
            if let Some(membership) = self.clients[client].rooms.get_mut(&room) {
                membership.from = membership.from.max(next);
            }
        }
        // All stored messages follow, including those that the client already has.
        let last_of = &mut self.clients[client].last_of;
        last_of.retain(|(_, to), _| *to != Target::Room(room));
        if let Some(Place::In { last, .. }) = self.connections[id].places.get_mut(&room) {
            *last = None;
        }
    }

    /// Handles an `error`. The server uses it to tell members of a room that messages are missing.
    pub fn miss_in_room(&mut self, id: usize, value: &Value) {
        let Some(room) = room_of(value).filter(|_| value["code"] == "unknown") else {
            return self.wrong(id, "an unexpected error", value);
        };
        // The gap is behind the position of the node, which may be older than that of the client.
        let began_late = self.connections[id].joined_while_waiting.remove(&room);
        if self.excuse(Excuse::JoinedWhileWaiting, began_late) {
            let (client, next) = (self.connections[id].client, self.ledger.messages.len());
            if let Some(membership) = self.clients[client].rooms.get_mut(&room) {
                membership.from = membership.from.max(next);
            }
        } else if !self.may_have_gap(Target::Room(room), Position::START) {
            self.wrong(id, "needless news of a gap in a room", value);
        }
        self.misses(id, room);
    }

    /// Handles a message of a room.
    pub fn receive_in_room(
        &mut self,
        id: usize,
        (room, number): (usize, usize),
        position: Position,
        value: &Value,
    ) {
        let client = self.connections[id].client;
        if value["stream"].as_str() != Some(&format!("room:r{room}")) {
            return self.wrong(id, "a message of another room", value);
        }
        match self.connections[id].places.get_mut(&room) {
            Some(Place::In { last, .. }) => {
                if let Some(last) = last.replace(position) {
                    self.check_step(id, Target::Room(room), (last, position), value);
                }
            }
            Some(Place::Leaving) => {}
            Some(Place::Asked) | None => {
                return self.wrong(id, "a message of a room without a join", value);
            }
        }
        let message = &self.ledger.messages[number];
        let own = self.connections[id].waiting.contains_key(&message.id);
        if !message.echo && own && message.attempts == 1 {
            return self.wrong(id, "an unwanted echo", value);
        }
        if let Some(membership) = self.clients[client].rooms.get_mut(&room) {
            membership.position = Some(position);
        }
    }

    /// Handles the news that a user has joined or left a room.
    pub fn hear_who_is_there(&mut self, id: usize, joined: bool, value: &Value) {
        let me = self.clients[self.connections[id].client].user;
        let user: Option<usize> = value["user"]
            .as_str()
            .and_then(|u| u.strip_prefix('u')?.parse().ok());
        let (Some(room), Some(user)) = (room_of(value), user) else {
            return self.wrong(id, "invalid news of a room", value);
        };
        if user == me || !self.connections[id].places.contains_key(&room) {
            return self.wrong(id, "unwanted news of a room", value);
        }
        let there = |client: &Client| {
            let connection = client.connection.filter(|_| client.user == user);
            let place = connection.and_then(|id| self.connections[id].places.get(&room));
            matches!(place, Some(Place::In { since, .. }) if since + SURELY_THERE < self.now)
        };
        let leaves = |client: &Client| {
            let left = client.has_left.get(&room).filter(|_| client.user == user);
            left.is_some_and(|at| at + HASTY > self.now)
        };
        if joined || self.clients.iter().any(leaves) {
            return;
        }
        let since = self.now.saturating_sub(SURELY_THERE);
        let present = self.clients.iter().filter(|client| there(client));
        let nodes: Vec<_> = present
            .filter_map(|it| Some(self.connections[it.connection?].pid))
            .collect();
        if nodes.is_empty() {
            return;
        }
        self.note_who_is_apart();
        let was_apart = nodes.iter().all(|pid| self.was_apart(*pid, since))
            || self.was_apart(self.connections[id].pid, since);
        if !self.excuse(Excuse::GoneWhileApart, was_apart) {
            self.wrong(id, "a present user reported as gone", value);
        }
    }

    /// Compares the members of all rooms with the records of all nodes. Describes the first difference.
    pub fn wrong_rooms(&self) -> Option<String> {
        let mut there: BTreeMap<RoomName, BTreeMap<UserId, BTreeSet<NodeId>>> = BTreeMap::new();
        let mut clients: BTreeMap<RoomName, Vec<_>> = BTreeMap::new();
        let mut view = None;
        for pid in self.pids() {
            let process = self.process(pid)?;
            view.get_or_insert_with(|| process.router.topology().view.clone());
            let reports = process.router.room_reports();
            let mut members: BTreeMap<RoomName, BTreeSet<SessionId>> = BTreeMap::new();
            for id in &process.connections {
                let connection = &self.connections[*id];
                let client = &self.clients[connection.client];
                if connection.places.len() != client.rooms.len() {
                    return Some(format!(
                        "client {} is not in the rooms it wants",
                        connection.client
                    ));
                }
                for (room, place) in &connection.places {
                    if !matches!(place, Place::In { .. }) {
                        return Some(format!("connection {id} is still {place:?} in r{room}"));
                    }
                    let name = room_name(*room);
                    let session = connection.session.as_ref()?.id();
                    members.entry(name.clone()).or_default().insert(session);
                    let sessions = clients.entry(name.clone()).or_default();
                    sessions.push((user_id(client.user), session));
                    let users = there.entry(name).or_default();
                    let nodes = users.entry(user_id(client.user)).or_default();
                    nodes.insert(node_id(pid.machine));
                }
            }
            for (room, report) in &reports {
                let known: BTreeSet<_> = report.members.iter().copied().collect();
                let members = members.remove(room).unwrap_or_default();
                if known != members || report.restless {
                    return Some(format!(
                        "{pid:?} has {members:?} in {room}, but reports {report:?}"
                    ));
                }
            }
            if !members.is_empty() {
                return Some(format!("{pid:?} does not know {members:?}"));
            }
        }
        let view = view?;
        for pid in self.pids() {
            let mut reports = self.process(pid)?.router.room_reports();
            for room in (0..self.scenario.rooms).map(room_name) {
                let mut holders = view.preference(room.as_str()).take(self.scenario.replicas);
                let holds = holders.any(|member| member.id == node_id(pid.machine));
                let report = reports.remove(&room).unwrap_or_default();
                let known = report.roster.into_iter();
                let known: BTreeMap<_, BTreeSet<_>> = known
                    .map(|(user, nodes)| (user, nodes.into_iter().collect()))
                    .collect();
                let there = there.get(&room).cloned().unwrap_or_default();
                let wanted = if holds { there } else { BTreeMap::new() };
                if known != wanted {
                    return Some(format!(
                        "{pid:?} (holds it: {holds}) has {known:?} in {room} instead of {wanted:?}"
                    ));
                }
                let counts = (report.clients.clients, report.clients.users);
                let known = report.clients.entries.into_iter();
                let mut known: Vec<_> = known.map(|it| (it.user, it.session)).collect();
                let sessions = clients.get(&room).filter(|_| holds);
                let mut sessions = sessions.cloned().unwrap_or_default();
                known.sort();
                sessions.sort();
                if known != sessions || counts != (sessions.len() as u64, wanted.len() as u64) {
                    return Some(format!(
                        "{pid:?} has the clients {known:?} ({counts:?}) in {room} instead of {sessions:?}"
                    ));
                }
            }
        }
        None
    }
}
