//! Rooms without members: apps joining and leaving them, and the checks on subscriptions and
//! presence.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;
use ringpost::client::{self, machine::Machine};
use ringpost::id::{NodeId, RoomName, UserId};
use ringpost_chat::Position;
use serde_json::Value;

use super::client::{Call, Client};
use super::exemptions::Exemption;
use super::gossip::node_id;
use super::ledger::{Target, number_in, room_name, user_id};
use super::observer::{position_of, text_of};
use super::scenario::SECOND;
use super::world::World;

/// Once a client has been in a room this long on one connection, it must not be reported as having
/// left.
const PRESENCE_SETTLE_TIME: u64 = 8 * SECOND;

/// A room's new owner may not know about all of a user's devices yet. For this long after one
/// device leaves, the owner may report that the user has left.
const LEAVE_GRACE: u64 = 4 * SECOND;

/// A room that an app wants to be in.
#[derive(Debug)]
pub struct WantedRoom {
    stage: Stage,
    /// Ledger index of the first message that the app must receive.
    pub from: usize,
}

#[derive(Debug)]
enum Stage {
    /// The app still has to join, either from this position or for new messages only.
    Out(Option<client::Position>),
    Joining(Option<client::Position>),
    /// The library keeps the app subscribed. It has no position if the room was unavailable when it
    /// joined.
    In {
        has_position: bool,
    },
}

impl WantedRoom {
    /// Prepares to rejoin the room when the app restarts.
    pub fn stop_app(&mut self, machine: Option<&Machine>, room: usize, keeps_position: bool) {
        let position = match &mut self.stage {
            Stage::Out(since) | Stage::Joining(since) => since.take(),
            Stage::In { .. } => {
                machine.and_then(|machine| machine.room_position(&format!("r{room}")).cloned())
            }
        };
        self.stage = Stage::Out(position.filter(|_| keeps_position));
    }
}

/// The result of a successful join, as the app sees it.
#[derive(Debug, Clone, Copy)]
pub struct Joined {
    pub has_position: bool,
    /// Whether only new messages will be delivered.
    pub starts_now: bool,
}

/// A session's subscription to a room, as derived from the traffic on its connection.
#[derive(Debug)]
pub enum Subscription {
    In {
        since: u64,
        /// The position of the last message, or the start position. `None` after a gap.
        last: Option<Position>,
    },
    /// The client has asked to leave. Messages may still arrive until the receipt does.
    Leaving,
}

fn room_of(value: &Value) -> Option<usize> {
    number_in(text_of(&value["room"]), "r")
}

// App actions, and handling of what the library delivers.
impl World {
    /// Makes an app randomly join and leave rooms.
    pub fn visit_rooms(&mut self, client: usize) {
        if !self.quiet && self.scenario.rooms > 0 {
            let room = self.rng.random_range(0..self.scenario.rooms);
            let app = &mut self.clients[client];
            match app.rooms.get(&room).map(|wanted| &wanted.stage) {
                None if self.rng.random_bool(0.15) => {
                    let is_new = !app.left_at.contains_key(&room);
                    let wants_all =
                        is_new && app.behavior.resumes_rooms && self.rng.random_bool(0.4);
                    let wanted = WantedRoom {
                        stage: Stage::Out(wants_all.then(|| client::Position::new("0", 0))),
                        from: if wants_all { 0 } else { usize::MAX },
                    };
                    app.rooms.insert(room, wanted);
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
        if self.clients[client].behavior.uses_centrifugo {
            // Centrifugo apps do not save positions, so `since` can only be the beginning.
            return self.subscribe(client, room, since.map(|_| Position::START));
        }
        let id = self.clients[client].next_id();
        let name = room_name(room);
        let resumes = since.is_some();
        self.call(client, Call::Join { room, resumes }, |machine, caller| {
            machine.join(&id, name.as_str(), since, caller)
        });
    }

    fn leave(&mut self, client: usize, room: usize) {
        let app = &mut self.clients[client];
        app.rooms.remove(&room);
        app.left_at.insert(room, self.now);
        if app.behavior.uses_centrifugo {
            return self.unsubscribe(client, room);
        }
        let id = app.next_id();
        let name = room_name(room);
        self.call(client, Call::Leave, |machine, caller| {
            machine.leave(&id, name.as_str(), caller)
        });
    }

    /// Handles the outcome of a join, which is either its starting point or an error code.
    pub fn handle_join_outcome(
        &mut self,
        client: usize,
        room: usize,
        outcome: Result<Joined, &str>,
    ) {
        let is_valid = match (outcome, self.permission(client, room).may_read()) {
            (Ok(_), may_read) => may_read,
            (Err("not_allowed"), may_read) => !may_read,
            (Err(code), _) => matches!(code, "unreachable" | "unknown" | "not sent"),
        };
        if !is_valid {
            return self.fail_client(
                client,
                &format!("joining r{room} completed with {outcome:?}"),
            );
        }
        if self.scenario.conversations > 0 {
            return self.record_join(client, room, outcome.is_ok());
        }
        let app = &mut self.clients[client];
        let Some(wanted) = app.rooms.get_mut(&room) else {
            return;
        };
        match (outcome, &mut wanted.stage) {
            (Ok(joined), stage) => {
                let has_position = joined.has_position;
                *stage = Stage::In { has_position };
                if joined.starts_now {
                    // The session starts at its node's position, which may precede messages that
                    // the client already received from another node.
                    wanted.from = self.ledger.messages.len();
                    app.reset_at.insert(Target::Room(room), self.now);
                    app.last_received
                        .retain(|(_, to), _| *to != Target::Room(room));
                }
            }
            (Err("not_allowed"), _) => _ = app.rooms.remove(&room),
            (Err(_), Stage::Joining(since)) => wanted.stage = Stage::Out(since.take()),
            (Err(_), _) => {}
        }
    }

    /// Checks that the app is in the room from which it received a stored message.
    pub fn handle_room_message(&mut self, client: usize, room: usize, id: &str) {
        match self.clients[client]
            .rooms
            .get_mut(&room)
            .map(|wanted| &mut wanted.stage)
        {
            Some(Stage::In { has_position }) => *has_position = true,
            _ => self.fail_client(
                client,
                &format!("received {id} from r{room} without being in it"),
            ),
        }
    }

    /// Handles the library's notification that messages may be missing from a room.
    pub fn handle_room_gap(&mut self, client: usize, room: usize) {
        let stream = Target::Room(room);
        let stage = self.clients[client]
            .rooms
            .get(&room)
            .map(|wanted| &wanted.stage);
        let joined_unavailable = matches!(
            stage,
            Some(Stage::In {
                has_position: false
            })
        );
        if !joined_unavailable && !self.may_have_gap(stream, Position::START) {
            return self.fail_client(client, &format!("unjustified gap in r{room}"));
        }
        let has_dropped = self.may_drop_history(stream) && self.low_watermark(stream) > 0;
        let app = &mut self.clients[client];
        if let Some(wanted) = app
            .rooms
            .get_mut(&room)
            .filter(|_| joined_unavailable || has_dropped)
        {
            wanted.from = wanted.from.max(self.ledger.messages.len());
        }
        // All stored messages are replayed, including some older than those the app already has.
        app.last_received.retain(|(_, to), _| *to != stream);
    }
}

// Checks on what nodes send.
impl World {
    /// Checks the receipt for a `join` of one room or of a list of rooms.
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
        for (requested, outcome) in outcomes {
            if requested["was_left"] == true {
                continue;
            }
            if let (Some(room), Some(start)) = (room_of(requested), position_of(outcome)) {
                let since = position_of(&requested["since"]);
                let recovered = outcome["recovered"].as_bool();
                self.observe_join(id, room, since, start, recovered, outcome);
            } else if outcome["error"].is_null() {
                self.fail_connection(id, "neither a position nor an error for a room", receipt);
            }
        }
    }

    /// Checks a session's start position in a room that it joined from `since`.
    pub fn observe_join(
        &mut self,
        id: usize,
        room: usize,
        since: Option<Position>,
        start: Position,
        recovered: Option<bool>,
        value: &Value,
    ) {
        match (since, recovered) {
            (Some(since), Some(recovered)) => {
                self.check_recovered(id, Target::Room(room), since, start, recovered, value);
            }
            (None, None) => {}
            _ => return self.fail_connection(id, "an invalid join receipt", value),
        }
        let observed = &mut self.connections[id].observed;
        // An unavailable room has no known position.
        let has_start = since.is_some() || start != Position::START;
        if !has_start {
            observed.joined_while_unavailable.insert(room);
        }
        let last = (has_start && recovered != Some(false)).then_some(start);
        // The client may have sent a `leave` after the `join`.
        if !matches!(observed.rooms.get(&room), Some(Subscription::Leaving)) {
            let since = self.now;
            observed
                .rooms
                .insert(room, Subscription::In { since, last });
        }
    }

    /// Records a `leave` request. Its receipt can overtake the receipt for an earlier multi-room
    /// `join`, whose entry for this room must then be ignored.
    pub fn observe_leave(&mut self, id: usize, request: &Value) {
        for earlier in self.connections[id].observed.pending_requests.values_mut() {
            let rooms = earlier.json.get_mut("rooms").and_then(Value::as_array_mut);
            for requested in rooms.into_iter().flatten() {
                if requested["room"] == request["room"] {
                    requested["was_left"] = true.into();
                }
            }
        }
        let rooms = &mut self.connections[id].observed.rooms;
        rooms.extend(room_of(request).map(|room| (room, Subscription::Leaving)));
    }

    /// Checks the receipt for a `leave`.
    pub fn observe_left(&mut self, id: usize, request: &Value, receipt: &Value) {
        match room_of(request).filter(|_| receipt["status"] == "left") {
            Some(room) => _ = self.connections[id].observed.rooms.remove(&room),
            None => self.fail_connection(id, "an invalid leave receipt", receipt),
        }
    }

    /// Checks an `error` event that reports a gap in a room.
    pub fn observe_gap(&mut self, id: usize, room: usize, error: &Value) {
        let observed = &mut self.connections[id].observed;
        observed
            .conversations
            .entry(room)
            .or_default()
            .record_gap(self.now);
        if let Some(Subscription::In { last, .. }) = observed.rooms.get_mut(&room) {
            *last = None;
        }
        let joined_unavailable = observed.joined_while_unavailable.remove(&room);
        // The gap follows the node's position, which may be older than the client's.
        if !self.exempt(Exemption::JoinedWhileUnavailable, joined_unavailable)
            && !self.may_have_gap(Target::Room(room), Position::START)
        {
            self.fail_connection(id, "an unjustified gap in a room", error);
        }
    }

    /// Checks that a session is subscribed to a message's room, and that a stored message follows
    /// the previous one.
    pub fn observe_in_room(&mut self, id: usize, room: usize, at: Option<Position>, value: &Value) {
        match self.connections[id].observed.rooms.get_mut(&room) {
            Some(Subscription::In { last, .. }) => {
                if let Some(at) = at
                    && let Some(last) = last.replace(at)
                {
                    self.check_step(id, Target::Room(room), last, at, value);
                }
            }
            Some(Subscription::Leaving) => {}
            None => self.fail_connection(id, "a message from a room that was not joined", value),
        }
    }

    /// Checks a `joined` or `left` presence event.
    pub fn observe_presence(&mut self, id: usize, has_joined: bool, value: &Value) {
        let (Some(room), Some(user)) = (room_of(value), number_in(text_of(&value["user"]), "u"))
        else {
            return self.fail_connection(id, "an invalid presence event", value);
        };
        // Members also receive presence events for subscribers, which the conversation model does
        // not track.
        if self.scenario.conversations > 0 {
            return;
        }
        let connection = &self.connections[id];
        if user == self.clients[connection.client].user
            || !connection.observed.rooms.contains_key(&room)
        {
            return self.fail_connection(id, "an unexpected presence event", value);
        }
        let devices = || self.clients.iter().filter(|client| client.user == user);
        let leaves = |client: &Client| {
            client
                .left_at
                .get(&room)
                .is_some_and(|at| at + LEAVE_GRACE > self.now)
        };
        if has_joined || devices().any(leaves) {
            return;
        }
        // Ignore Centrifugo clients, which a node unsubscribes when it moves them to a new
        // position.
        let staying = devices().filter(|client| !client.behavior.uses_centrifugo);
        let connections = staying.flat_map(|client| &client.connections);
        let nodes: Vec<_> = connections
            .map(|id| &self.connections[*id])
            .filter(|connection| {
                matches!(connection.observed.rooms.get(&room),
                    Some(Subscription::In { since, .. }) if since + PRESENCE_SETTLE_TIME < self.now)
            })
            .map(|connection| connection.pid)
            .collect();
        if nodes.is_empty() {
            return;
        }
        self.record_cut_off_nodes();
        let since = self.now.saturating_sub(PRESENCE_SETTLE_TIME);
        let was_cut_off = nodes.iter().all(|pid| self.was_cut_off(*pid, since))
            || self.was_cut_off(self.connections[id].pid, since);
        if !self.exempt(Exemption::LeftWhileCutOff, was_cut_off) {
            self.fail_connection(id, "a present user reported as gone", value);
        }
    }

    /// Compares the actual subscribers of every room with each node's records, and describes the
    /// first difference.
    pub fn presence_mismatch(&self) -> Option<String> {
        let mut present: BTreeMap<RoomName, BTreeMap<UserId, BTreeSet<NodeId>>> = BTreeMap::new();
        let mut clients: BTreeMap<RoomName, Vec<_>> = BTreeMap::new();
        let mut view = None;
        for pid in self.pids() {
            let process = self.process(pid)?;
            view.get_or_insert_with(|| process.router.topology().view.clone());
            let reports = process.router.stats().room_reports();
            let mut members: BTreeMap<RoomName, BTreeSet<String>> = BTreeMap::new();
            for id in &process.connections {
                let connection = &self.connections[*id];
                let client = &self.clients[connection.client];
                let observed = &connection.observed;
                if !observed.rooms.keys().eq(client.rooms.keys()) {
                    return Some(format!(
                        "connection {id} is in {:?}, and not in {:?}",
                        observed.rooms, client.rooms
                    ));
                }
                for room in observed.rooms.keys() {
                    let name = room_name(*room);
                    let session = observed.session.clone()?;
                    members
                        .entry(name.clone())
                        .or_default()
                        .insert(session.clone());
                    let sessions = clients.entry(name.clone()).or_default();
                    sessions.push((user_id(client.user), session));
                    let users = present.entry(name).or_default();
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
                let mut replica_nodes = view.preference(room.as_str()).take(self.scenario.replicas);
                let is_replica = replica_nodes.any(|member| member.id == node_id(pid.machine));
                let report = reports.remove(&room).unwrap_or_default();
                let known: BTreeMap<_, BTreeSet<_>> = report
                    .roster
                    .into_iter()
                    .map(|(user, nodes)| (user, nodes.into_iter().collect()))
                    .collect();
                let present = present.get(&room).cloned().unwrap_or_default();
                let wanted = if is_replica { present } else { BTreeMap::new() };
                if known != wanted {
                    return Some(format!(
                        "{pid:?} (is a replica: {is_replica}) has {known:?} in {room} instead of {wanted:?}"
                    ));
                }
                let counts = (report.clients.clients, report.clients.users);
                let mut known: Vec<_> = report
                    .clients
                    .entries
                    .into_iter()
                    .map(|entry| (entry.user, entry.session.to_string()))
                    .collect();
                let sessions = clients.get(&room).filter(|_| is_replica);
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
