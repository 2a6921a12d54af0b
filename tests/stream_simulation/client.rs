//! Simulated clients. They follow "What a client must do" in `docs/protocol.md`: they resume, drop repeats, and repeat
//! all sends without a receipt, in order, before they send anything new.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use rand::RngExt as _;
use ringpost::id::StreamKey;
use ringpost::router::Session;
use ringpost::store::Position;

use super::conversations::Ask;
use super::gossip::machine_of;
use super::ledger::{Sent, Target};
use super::overload;
use super::rooms::{Membership, Place};
use super::scenario::{MS, SECOND};
use super::world::{Event, Pid, World};

/// A client without a welcome connects again after this time.
const PATIENCE: u64 = 8 * SECOND;
/// Time in which a client that connects without a position gets all waiting messages. Messages that another client acks
/// during this time may not be sent.
const CAUGHT_UP: u64 = 10 * SECOND;

/// One device of a user.
#[expect(clippy::struct_excessive_bools, reason = "the habits are independent")]
pub struct Client {
    pub user: usize,
    /// The client sends its position when it reconnects.
    pub resumes: bool,
    /// The client sometimes sends acks.
    pub acks: bool,
    /// The client allows the server to move it.
    pub moves: bool,
    /// Maximum number of sends without a receipt.
    pub window: usize,
    /// Time between two reads.
    pub reads_every: u64,
    /// Typical time between two actions.
    pub rhythm: u64,
    pub position: Option<Position>,
    /// Received inbox messages, by their numbers in the ledger.
    pub seen: BTreeSet<usize>,
    /// Last received message from each client to this user and to each room.
    pub last_of: BTreeMap<(usize, Target), usize>,
    /// The client sends its position when it joins a room again.
    pub catches_up: bool,
    /// Rooms in which the client wants to be.
    pub rooms: BTreeMap<usize, Membership>,
    /// Rooms that the client has left, with the last time.
    pub has_left: BTreeMap<usize, u64>,
    /// Messages without a receipt, in order.
    pub pending: VecDeque<usize>,
    pub connection: Option<usize>,
    /// Time when the client reconnects.
    pub back_at: u64,
    /// How far an owner had committed the acks of the inbox when this client last acted.
    pub acked: Option<Position>,
    /// The last time when the client began anew in a stream: it was told of a gap, or came without a position.
    pub began_anew: BTreeMap<Target, u64>,
    /// Number of messages when the client was last told of a gap in its inbox.
    pub gap_before: usize,
    /// Time of the last connection without a position, and the number of messages at that time. The client may miss
    /// those of them that other clients of its user have acked.
    pub fresh: (u64, usize),
    pub said_last: bool,
}

impl Client {
    /// Returns whether the client may miss this message to its user, because another device has acked it.
    pub fn may_miss(&self, number: usize, message: &Sent) -> bool {
        let (at, before) = self.fresh;
        let acked = message.acked_at.is_some_and(|acked| acked < at + CAUGHT_UP);
        number < self.gap_before && message.acked_at.is_some() || number < before && acked
    }
}

/// A room to join, and the position from which to resume.
pub type Wanted = (usize, Option<Position>);

/// A connection of a client to a node.
pub struct Connection {
    pub client: usize,
    pub pid: Pid,
    pub made_at: u64,
    /// The session at the node.
    pub session: Option<Arc<Session>>,
    says: VecDeque<Say>,
    said_at: u64,
    /// Frames on their way to the client.
    pub hears: VecDeque<Vec<Bytes>>,
    pub heard_at: u64,
    pub next_read: u64,
    /// The client has left.
    pub left: bool,
    pub welcomed: bool,
    /// Position that the client sent when it connected.
    pub came_with: Option<Position>,
    /// Position of the last message on this connection.
    pub last: Option<Position>,
    /// Number of sends without a receipt for each message id.
    pub waiting: BTreeMap<String, u32>,
    /// Number of requests about rooms.
    pub requests: u32,
    /// Rooms of each `join` without a reply, with the positions from which to resume.
    pub joins: BTreeMap<String, Vec<Wanted>>,
    pub leaves: BTreeMap<String, usize>,
    /// The rooms that it has joined while they waited, until it hears of the gap.
    pub joined_while_waiting: BTreeSet<usize>,
    pub places: BTreeMap<usize, Place>,
}

/// A message from a client to its node.
#[derive(Debug, Clone)]
pub enum Say {
    Hello,
    Send(usize),
    Ack(Position),
    Join(String, Vec<Wanted>),
    Leave(String, usize),
    Chat(String, Ask),
    Bye,
}

impl World {
    pub fn make_clients(&mut self) {
        for user in 0..self.scenario.users {
            for _ in 0..*[1, 1, 2, 3].get(self.rng.random_range(0..4)).unwrap_or(&1) {
                let rng = &mut self.rng;
                let client = Client {
                    user,
                    resumes: rng.random_bool(0.8),
                    acks: rng.random_bool(0.7),
                    moves: rng.random_bool(0.7),
                    window: rng.random_range(1..=8),
                    reads_every: if rng.random_bool(0.1) {
                        rng.random_range(50 * MS..600 * MS)
                    } else {
                        0
                    },
                    rhythm: rng.random_range(200 * MS..2 * SECOND),
                    position: None,
                    seen: BTreeSet::new(),
                    last_of: BTreeMap::new(),
                    catches_up: rng.random_bool(0.7),
                    rooms: BTreeMap::new(),
                    has_left: BTreeMap::new(),
                    pending: VecDeque::new(),
                    connection: None,
                    back_at: 0,
                    acked: None,
                    began_anew: BTreeMap::new(),
                    gap_before: 0,
                    fresh: (0, 0),
                    said_last: false,
                };
                let first = rng.random_range(0..3 * SECOND);
                self.clients.push(client);
                self.after(first, Event::Wake(self.clients.len() - 1));
            }
        }
    }

    /// Lets a client do its next action.
    pub fn wake(&mut self, client: usize) {
        let floods = self.floods(client);
        let rhythm = if floods {
            overload::RHYTHM
        } else {
            self.clients[client].rhythm
        };
        let next = self.rng.random_range(rhythm / 4..rhythm * 2);
        self.after(next, Event::Wake(client));
        let Some(id) = self.clients[client].connection else {
            if self.clients[client].back_at <= self.now {
                self.connect(client);
            }
            return;
        };
        let connection = &self.connections[id];
        if !connection.welcomed {
            if self.now > connection.made_at + PATIENCE {
                self.cut(client);
            }
            return;
        }
        if floods {
            return self.send_burst(client, id);
        }
        self.note_acks(client);
        if !self.calm && self.rng.random_bool(0.02) {
            self.cut(client);
            return;
        }
        if self.scenario.conversations > 0 {
            self.chat_wake(client);
        } else {
            self.write_something(client, id);
        }
    }

    /// Notes how far the inbox of a client is read, if the owner has committed all acks.
    fn note_acks(&mut self, client: usize) {
        let inbox = Target::User(self.clients[client].user).key();
        let acked = self.served(&inbox, |_, copy, committed| {
            let stream = copy.stream(&inbox).filter(|_| committed == copy.end())?;
            Some(copy.history().position(stream.read))
        });
        self.clients[client].acked = acked.flatten().or(self.clients[client].acked);
    }

    fn write_something(&mut self, client: usize, id: usize) {
        let max = self.clients[client].window;
        let mut burst = if self.quiet {
            0
        } else {
            self.rng.random_range(0..=3)
        };
        while burst > 0 && self.clients[client].pending.len() < max {
            burst -= 1;
            let users = self.scenario.users;
            // Some users get more messages than others.
            let to = self
                .rng
                .random_range(0..users)
                .min(self.rng.random_range(0..users));
            self.send_new(client, id, Target::User(to));
        }
        self.visit_rooms(client, id);
        if !self.quiet && self.rng.random_bool(0.4) {
            let repeat = self.clients[client].pending.back().copied();
            if let Some(number) = repeat {
                self.send_again(id, number);
            }
        }
        if !self.quiet
            && self.clients[client].acks
            && self.rng.random_bool(0.3)
            && let Some(position) = self.clients[client].position
        {
            // The ack covers all inbox messages that the client has received.
            for number in self.clients[client].seen.clone() {
                let message = &mut self.ledger.messages[number];
                if matches!(message.to, Target::User(_)) {
                    message.acked_at.get_or_insert(self.now);
                }
            }
            self.say(id, Say::Ack(position));
        }
    }

    pub fn send_new(&mut self, client: usize, id: usize, to: Target) {
        let notify = matches!(to, Target::User(_)) && self.rng.random_bool(0.2);
        let from = self.clients[client].user;
        let number = self.ledger.make(client, from, to, notify, self.now);
        if matches!(to, Target::Room(_)) {
            self.ledger.messages[number].echo = self.rng.random_bool(0.8);
        }
        self.clients[client].pending.push_back(number);
        self.send_again(id, number);
    }

    pub fn send_again(&mut self, id: usize, number: usize) {
        self.ledger.messages[number].attempts += 1;
        let name = self.ledger.messages[number].id.clone();
        *self.connections[id].waiting.entry(name).or_default() += 1;
        self.say(id, Say::Send(number));
    }

    fn connect(&mut self, client: usize) {
        let nodes = self.pids();
        if nodes.is_empty() {
            return;
        }
        let any = nodes[self.rng.random_range(0..nodes.len())];
        let owner = self.owner_by(any, &Target::User(self.clients[client].user).key());
        // After the last fault, clients connect to the owner, so that no client has to move.
        let pid = if !self.calm && self.rng.random_bool(0.5) {
            any
        } else {
            owner.unwrap_or(any)
        };
        let came_with = self.clients[client].position;
        let came_with = came_with.filter(|_| self.clients[client].resumes);
        let id = self.connections.len();
        self.connections.push(Connection {
            client,
            pid,
            made_at: self.now,
            session: None,
            says: VecDeque::new(),
            said_at: 0,
            hears: VecDeque::new(),
            heard_at: 0,
            next_read: 0,
            left: false,
            welcomed: false,
            came_with,
            last: None,
            waiting: BTreeMap::new(),
            requests: 0,
            joins: BTreeMap::new(),
            leaves: BTreeMap::new(),
            joined_while_waiting: BTreeSet::new(),
            places: BTreeMap::new(),
        });
        self.clients[client].connection = Some(id);
        self.trace.say(format_args!(
            "client {client} connects to {pid:?} as connection {id}"
        ));
        self.say(id, Say::Hello);
    }

    /// Returns the owner of a stream, as the node `pid` sees it.
    pub fn owner_by(&self, pid: Pid, stream: &StreamKey) -> Option<Pid> {
        let topology = self.process(pid)?.router.topology();
        let Some(owner) = topology.owner_elsewhere(stream.as_str()) else {
            return Some(pid);
        };
        let process = self.machines[machine_of(&owner.id)].process.as_ref();
        process.map(|process| process.pid)
    }

    /// Sends a message from a client to its node. Messages arrive in order.
    pub fn say(&mut self, id: usize, say: Say) {
        let slow = matches!(say, Say::Bye) && self.rng.random_bool(0.3);
        let longest = if slow { 3 * SECOND } else { 15 * MS };
        let at = self.now + self.rng.random_range(100..longest);
        let connection = &mut self.connections[id];
        connection.said_at = connection.said_at.max(at);
        connection.says.push_back(say);
        let after = connection.said_at - self.now;
        self.after(after, Event::Said(id));
    }

    pub fn next_said(&mut self, id: usize) -> Option<Say> {
        self.connections[id].says.pop_front()
    }

    /// Returns the next message if it is a `send` and has arrived together with the one before.
    pub fn next_send(&mut self, id: usize) -> Option<usize> {
        let says = &mut self.connections[id].says;
        match says.front() {
            Some(&Say::Send(number)) if self.rng.random_bool(0.7) => {
                says.pop_front();
                Some(number)
            }
            _ => None,
        }
    }

    /// Ends a client's connection from the client's side.
    pub fn cut(&mut self, client: usize) {
        let Some(id) = self.clients[client].connection.take() else {
            return;
        };
        self.trace
            .say(format_args!("client {client} cuts connection {id}"));
        self.connections[id].left = true;
        if self.rng.random_bool(0.5) {
            // Messages that are still on their way are lost.
            for say in &mut self.connections[id].says {
                *say = Say::Bye;
            }
        }
        self.say(id, Say::Bye);
        self.comes_back(client);
    }

    /// Handles the end of a connection, no matter which side ended it.
    pub fn dropped(&mut self, id: usize) {
        let client = self.connections[id].client;
        self.connections[id].left = true;
        if self.clients[client].connection == Some(id) {
            self.clients[client].connection = None;
            self.comes_back(client);
        }
    }

    fn comes_back(&mut self, client: usize) {
        let long = !self.calm && self.rng.random_bool(0.15);
        let longest = if long { 9 * SECOND } else { 700 * MS };
        self.clients[client].back_at = self.now + self.rng.random_range(0..longest);
    }

    /// Moves one client away from a draining node.
    pub fn send_a_client_away(&mut self, pid: Pid) {
        let here: Vec<usize> = (self.clients.iter())
            .filter_map(|client| client.connection)
            .filter(|id| self.connections[*id].pid == pid)
            .collect();
        if !here.is_empty() {
            let id = here[self.rng.random_range(0..here.len())];
            self.cut(self.connections[id].client);
        }
    }
}
