//! Rooms without members: how programs join and leave them, and the checks of their subscriptions and their presence.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;
use ringpost::client::{self, machine::Machine};
use ringpost::id::{NodeId, RoomName, UserId};
use ringpost_chat::Position;
use serde_json::Value;

use super::client::{Call, Client};
use super::excuses::Excuse;
use super::gossip::node_id;
use super::ledger::{Target, number_in, room_name, user_id};
use super::observer::{position_of, text_of};
use super::scenario::SECOND;
use super::world::World;

/// After this time in a room on one connection, a client must not be reported as gone.
const SURELY_THERE: u64 = 8 * SECOND;

/// A new owner of a room may not know all devices of a user. For this time after one device has left, the owner may
/// report the user as gone.
const HASTY: u64 = 4 * SECOND;

/// A room in which a program wants to be.
#[derive(Debug)]
pub struct WantedRoom {
    stage: Stage,
    /// Number of the first message that the program has to get.
    pub from: usize,
}

#[derive(Debug)]
enum Stage {
    /// The program has to join, from this position or for new messages only.
    Out(Option<client::Position>),
    Joining(Option<client::Position>),
    /// The library keeps the program in the room. It has no position there if the room was unavailable at the join.
    In {
        has_position: bool,
    },
}

impl WantedRoom {
    /// Prepares the join after the next start of the program.
    pub fn end_program(&mut self, machine: Option<&Machine>, room: usize, keeps_position: bool) {
        let position = match &mut self.stage {
            Stage::Out(since) | Stage::Joining(since) => since.take(),
            Stage::In { .. } => {
                machine.and_then(|machine| machine.room_position(&format!("r{room}")).cloned())
            }
        };
        self.stage = Stage::Out(position.filter(|_| keeps_position));
    }
}

/// The outcome of a join, as the program sees it.
#[derive(Debug, Clone, Copy)]
pub struct Joined {
    pub has_position: bool,
    /// Only new messages follow.
    pub starts_now: bool,
}

/// A session in a room, as the replies on its connection show it.
#[derive(Debug)]
pub enum Subscription {
    In {
        since: u64,
        /// Position of the last message here, or the start position. `None` after a gap.
        last: Option<Position>,
    },
    /// The client has asked to leave, and messages may come until the receipt.
    Leaving,
}

fn room_of(value: &Value) -> Option<usize> {
    number_in(text_of(&value["room"]), "r")
}

// What programs do and get.
impl World {
    /// Lets a program join and leave rooms.
    pub fn visit_rooms(&mut self, client: usize) {
        if !self.quiet && self.scenario.rooms > 0 {
            let room = self.rng.random_range(0..self.scenario.rooms);
            let program = &mut self.clients[client];
            match program.rooms.get(&room).map(|wanted| &wanted.stage) {
                None if self.rng.random_bool(0.15) => {
                    let is_new = !program.has_left.contains_key(&room);
                    let wants_all =
                        is_new && program.habits.catches_up && self.rng.random_bool(0.4);
                    let wanted = WantedRoom {
                        stage: Stage::Out(wants_all.then(|| client::Position::new("0", 0))),
                        from: if wants_all { 0 } else { usize::MAX },
                    };
                    program.rooms.insert(room, wanted);
                }
                Some(Stage::In { .. }) if self.rng.random_bool(0.03) => self.leave(client, room),
                _ => {}
            }
        }
        let mut joins = Vec::new();
        for (room, wanted) in &mut self.clients[client].rooms {
            if let Stage::Out(since) = &wanted.stage {
                joins.push((*room, since.clone()));
                wanted.stage = Stage::Joining(since.clone());
            }
        }
        for (room, since) in joins {
            self.join(client, room, since.as_ref());
        }
    }

    /// Asks the library to join a room.
    pub fn join(&mut self, client: usize, room: usize, since: Option<&client::Position>) {
        if self.clients[client].habits.speaks_centrifugo {
            // These programs keep no other position.
            return self.subscribe(client, room, since.map(|_| Position::START));
        }
        let (id, name) = (self.clients[client].next_id(), room_name(room));
        let resumes = since.is_some();
        self.call(client, Call::Join { room, resumes }, |machine, caller| {
            machine.join(&id, name.as_str(), since, caller)
        });
    }

    fn leave(&mut self, client: usize, room: usize) {
        let program = &mut self.clients[client];
        program.rooms.remove(&room);
        program.has_left.insert(room, self.now);
        if program.habits.speaks_centrifugo {
            return self.unsubscribe(client, room);
        }
        let (id, name) = (program.next_id(), room_name(room));
        self.call(client, Call::Leave, |machine, caller| {
            machine.leave(&id, name.as_str(), caller)
        });
    }

    /// Handles the outcome of a join: where it begins, or the code of its error.
    pub fn take_join_outcome(&mut self, client: usize, room: usize, outcome: Result<Joined, &str>) {
        let is_right = match (outcome, self.right(client, room).may_read()) {
            (Ok(_), may_read) => may_read,
            (Err("not_allowed"), may_read) => !may_read,
            (Err(code), _) => matches!(code, "unreachable" | "unknown" | "not sent"),
        };
        if !is_right {
            return self.wrong_at(
                client,
                &format!("the join of r{room} ends with {outcome:?}"),
            );
        }
        if self.scenario.conversations > 0 {
            return self.note_join(client, room, outcome.is_ok());
        }
        let program = &mut self.clients[client];
        let Some(wanted) = program.rooms.get_mut(&room) else {
            return;
        };
        match (outcome, &mut wanted.stage) {
            (Ok(joined), stage) => {
                let has_position = joined.has_position;
                *stage = Stage::In { has_position };
                if joined.starts_now {
                    // The session starts where its node is, which may be before messages that the client got from another node.
                    wanted.from = self.ledger.messages.len();
                    program.began_anew.insert(Target::Room(room), self.now);
                    program
                        .last_of
                        .retain(|(_, to), _| *to != Target::Room(room));
                }
            }
            (Err("not_allowed"), _) => _ = program.rooms.remove(&room),
            (Err(_), Stage::Joining(since)) => wanted.stage = Stage::Out(since.take()),
            (Err(_), _) => {}
        }
    }

    /// Checks that the program is in the room of a stored message.
    pub fn take_room_message(&mut self, client: usize, room: usize, id: &str) {
        match self.clients[client]
            .rooms
            .get_mut(&room)
            .map(|wanted| &mut wanted.stage)
        {
            Some(Stage::In { has_position }) => *has_position = true,
            _ => self.wrong_at(client, &format!("gets {id} of r{room}, which it is not in")),
        }
    }

    /// Handles the library's news that messages of a room may be missing.
    pub fn take_room_gap(&mut self, client: usize, room: usize) {
        let stream = Target::Room(room);
        let stage = self.clients[client]
            .rooms
            .get(&room)
            .map(|wanted| &wanted.stage);
        let began_late = matches!(
            stage,
            Some(Stage::In {
                has_position: false
            })
        );
        if !began_late && !self.may_have_gap(stream, Position::START) {
            return self.wrong_at(client, &format!("needless news of a gap in r{room}"));
        }
        let has_dropped = self.may_forget(stream) && self.low_watermark(stream) > 0;
        let program = &mut self.clients[client];
        if let Some(wanted) = program
            .rooms
            .get_mut(&room)
            .filter(|_| began_late || has_dropped)
        {
            wanted.from = wanted.from.max(self.ledger.messages.len());
        }
        // All stored messages follow, including some from before those that the program has.
        program.last_of.retain(|(_, to), _| *to != stream);
    }
}

// What nodes say.
impl World {
    /// Checks the receipt of a `join`, which has one room or a list.
    pub fn observe_joins(&mut self, id: usize, request: &Value, receipt: &Value) {
        if !receipt["error"].is_null() {
            return;
        }
        let outcomes: Vec<_> = match request["rooms"].as_array() {
            Some(rooms) => rooms
                .iter()
                .zip(0..)
                .map(|(room, index)| (room, &receipt["rooms"][index]))
                .collect(),
            None => vec![(request, receipt)],
        };
        for (asked, outcome) in outcomes {
            if asked["was_left"] == true {
                continue;
            }
            if let (Some(room), Some(start)) = (room_of(asked), position_of(outcome)) {
                let (since, recovered) =
                    (position_of(&asked["since"]), outcome["recovered"].as_bool());
                self.observe_join(id, room, (since, start), recovered, outcome);
            } else if outcome["error"].is_null() {
                self.wrong(id, "neither a position nor an error for a room", receipt);
            }
        }
    }

    /// Checks where a session begins in a room that it has joined after `since`.
    pub fn observe_join(
        &mut self,
        id: usize,
        room: usize,
        (since, start): (Option<Position>, Position),
        recovered: Option<bool>,
        value: &Value,
    ) {
        match (since, recovered) {
            (Some(since), Some(recovered)) => {
                self.check_recovered(id, Target::Room(room), (since, start), recovered, value);
            }
            (None, None) => {}
            _ => return self.wrong(id, "an invalid receipt of a join", value),
        }
        let observed = &mut self.connections[id].observed;
        // Nobody knows the position of a room that is unavailable.
        let has_start = since.is_some() || start != Position::START;
        if !has_start {
            observed.joined_while_waiting.insert(room);
        }
        let last = (has_start && recovered != Some(false)).then_some(start);
        // A `leave` may have followed the `join`.
        if !matches!(observed.rooms.get(&room), Some(Subscription::Leaving)) {
            let since = self.now;
            observed
                .rooms
                .insert(room, Subscription::In { since, last });
        }
    }

    /// Notes a request `leave`. Its receipt may overtake that of an earlier list of rooms, which then says nothing about this one.
    pub fn observe_leave(&mut self, id: usize, request: &Value) {
        for earlier in self.connections[id].observed.unanswered.values_mut() {
            let rooms = earlier.json.get_mut("rooms").and_then(Value::as_array_mut);
            for asked in rooms.into_iter().flatten() {
                if asked["room"] == request["room"] {
                    asked["was_left"] = true.into();
                }
            }
        }
        let rooms = &mut self.connections[id].observed.rooms;
        rooms.extend(room_of(request).map(|room| (room, Subscription::Leaving)));
    }

    /// Checks the receipt of a `leave`.
    pub fn observe_left(&mut self, id: usize, request: &Value, receipt: &Value) {
        match room_of(request).filter(|_| receipt["status"] == "left") {
            Some(room) => _ = self.connections[id].observed.rooms.remove(&room),
            None => self.wrong(id, "an invalid receipt of a leave", receipt),
        }
    }

    /// Checks an `error` that says that messages of a room may be missing.
    pub fn observe_gap(&mut self, id: usize, room: usize, error: &Value) {
        let observed = &mut self.connections[id].observed;
        observed
            .conversations
            .entry(room)
            .or_default()
            .note_gap(self.now);
        if let Some(Subscription::In { last, .. }) = observed.rooms.get_mut(&room) {
            *last = None;
        }
        let began_late = observed.joined_while_waiting.remove(&room);
        // The gap is behind the position of the node, which may be older than that of the client.
        if !self.excuse(Excuse::JoinedWhileWaiting, began_late)
            && !self.may_have_gap(Target::Room(room), Position::START)
        {
            self.wrong(id, "needless news of a gap in a room", error);
        }
    }

    /// Checks that a session is in the room of a message, and that a stored one follows the last.
    pub fn observe_in_room(&mut self, id: usize, room: usize, at: Option<Position>, value: &Value) {
        match self.connections[id].observed.rooms.get_mut(&room) {
            Some(Subscription::In { last, .. }) => {
                if let Some(at) = at
                    && let Some(last) = last.replace(at)
                {
                    self.check_step(id, Target::Room(room), (last, at), value);
                }
            }
            Some(Subscription::Leaving) => {}
            None => self.wrong(id, "a message of a room without a join", value),
        }
    }

    /// Checks the news that a user has joined or left a room.
    pub fn observe_presence(&mut self, id: usize, has_joined: bool, value: &Value) {
        let (Some(room), Some(user)) = (room_of(value), number_in(text_of(&value["user"]), "u"))
        else {
            return self.wrong(id, "invalid news of a room", value);
        };
        // Members hear of subscribers, too, and the model of conversations does not know who has subscribed.
        if self.scenario.conversations > 0 {
            return;
        }
        let connection = &self.connections[id];
        if user == self.clients[connection.client].user
            || !connection.observed.rooms.contains_key(&room)
        {
            return self.wrong(id, "unwanted news of a room", value);
        }
        let devices = || self.clients.iter().filter(|client| client.user == user);
        let leaves = |client: &Client| {
            client
                .has_left
                .get(&room)
                .is_some_and(|at| at + HASTY > self.now)
        };
        if has_joined || devices().any(leaves) {
            return;
        }
        // The node takes Centrifugo's clients out of a room when it gives them a new position.
        let staying = devices().filter(|client| !client.habits.speaks_centrifugo);
        let connections = staying.flat_map(|client| &client.connections);
        let nodes: Vec<_> = connections
            .map(|id| &self.connections[*id])
            .filter(|connection| {
                matches!(connection.observed.rooms.get(&room),
                    Some(Subscription::In { since, .. }) if since + SURELY_THERE < self.now)
            })
            .map(|connection| connection.pid)
            .collect();
        if nodes.is_empty() {
            return;
        }
        self.note_who_is_apart();
        let since = self.now.saturating_sub(SURELY_THERE);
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
            let reports = process.router.stats().room_reports();
            let mut members: BTreeMap<RoomName, BTreeSet<String>> = BTreeMap::new();
            for id in &process.connections {
                let connection = &self.connections[*id];
                let (client, observed) = (&self.clients[connection.client], &connection.observed);
                if !observed.rooms.keys().eq(client.rooms.keys()) {
                    return Some(format!(
                        "connection {id} is in {:?}, and not in {:?}",
                        observed.rooms, client.rooms
                    ));
                }
                for room in observed.rooms.keys() {
                    let (name, session) = (room_name(*room), observed.session.clone()?);
                    members
                        .entry(name.clone())
                        .or_default()
                        .insert(session.clone());
                    let sessions = clients.entry(name.clone()).or_default();
                    sessions.push((user_id(client.user), session));
                    let users = there.entry(name).or_default();
                    let nodes = users.entry(user_id(client.user)).or_default();
                    nodes.insert(node_id(pid.machine));
                }
            }
            for (room, report) in &reports {
                let known: BTreeSet<_> = report.members.iter().map(ToString::to_string).collect();
                let members = members.remove(room).unwrap_or_default();
                if known != members || report.is_unsettled {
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
            let mut reports = self.process(pid)?.router.stats().room_reports();
            for room in (0..self.scenario.rooms).map(room_name) {
                let mut incarnations = view.preference(room.as_str()).take(self.scenario.replicas);
                let holds = incarnations.any(|member| member.id == node_id(pid.machine));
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
                let mut known: Vec<_> = known
                    .map(|entry| (entry.user, entry.session.to_string()))
                    .collect();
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
