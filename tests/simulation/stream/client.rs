//! The programs on the users' devices: what they ask of their library, and the checks of what it gives them.
//!
//! A program has the Rust client, or a library of Centrifugo. It loses its network now and then, and is started again, with
//! its positions or without.

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt as _;
use rand::rngs::StdRng;
use ringpost::client::machine::{RequestKind, RequestResult};
use ringpost::client::{self, Error, Event, SendError};
use ringpost_server::runtime::clock::Clock as _;
use serde_json::{Value, json};

use super::centrifugo_client::CentrifugoClient;
use super::conversations::{Ask, PADDING};
use super::excuses::Excuse;
use super::ledger::{Sent, Target, number_in};
use super::overload;
use super::permissions::Right;
use super::rooms::{Joined, WantedRoom};
use super::rust_client::RustClient;
use super::scenario::{MS, SECOND};
use super::socket::Received;
use super::world::{self, World};

/// Time in which a client that connects without a position gets all waiting messages. Messages that another client acks
/// during this time may not be sent.
const CAUGHT_UP: u64 = 10 * SECOND;

/// How a program behaves.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the habits are independent")]
pub struct Habits {
    pub speaks_centrifugo: bool,
    /// It keeps its position in the inbox over a restart.
    pub resumes: bool,
    /// It keeps its positions in rooms over a restart.
    pub catches_up: bool,
    /// It acknowledges its inbox from time to time.
    pub acks: bool,
    /// Its library acknowledges each message.
    pub acks_at_once: bool,
    /// It follows redirects.
    pub moves: bool,
    /// How long its tokens last, if they expire.
    pub token_seconds: Option<u64>,
    /// Maximum number of sends without a receipt.
    pub window: usize,
    /// Time between two reads.
    pub reads_every: u64,
    /// Typical time between two actions.
    pub rhythm: u64,
}

impl Habits {
    fn random(rng: &mut StdRng) -> Self {
        let is_slow = rng.random_bool(0.1);
        Self {
            speaks_centrifugo: rng.random_bool(0.25),
            resumes: rng.random_bool(0.6),
            catches_up: rng.random_bool(0.7),
            acks: rng.random_bool(0.6),
            acks_at_once: rng.random_bool(0.2),
            moves: rng.random_bool(0.6),
            token_seconds: rng.random_bool(0.15).then(|| rng.random_range(4..=9)),
            window: rng.random_range(1..=8),
            reads_every: if is_slow {
                rng.random_range(50 * MS..600 * MS)
            } else {
                0
            },
            rhythm: rng.random_range(200 * MS..2 * SECOND),
        }
    }
}

/// What speaks to the nodes for a program.
pub enum Library {
    Rust(Box<RustClient>),
    Centrifugo(CentrifugoClient),
}

/// A request of a program to the Rust client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// With the message's number in the ledger.
    Send(usize),
    SendTransient(usize),
    Join {
        room: usize,
        resumes: bool,
    },
    Leave,
    RenewToken,
    Chat(Ask),
}

/// One device of a user.
pub struct Client {
    pub user: usize,
    pub habits: Habits,
    /// What its tokens allow in each room.
    pub permissions: Vec<Right>,
    /// When the last of its tokens expires.
    pub tokens_end_at: u64,
    /// `None` while the program does not run.
    pub library: Option<Library>,
    /// The connections that it has not ended, the oldest first.
    pub connections: Vec<usize>,
    /// Before this time it reaches no node.
    pub offline_until: u64,
    /// Number of requests so far, for their ids.
    requests: u64,
    /// The position in the inbox for its next start.
    resume: Option<client::Position>,
    /// The messages that it has got from its inbox since its last ack, by their numbers in the ledger.
    pub unacked: Vec<usize>,
    /// Last received message from each client to this user and to each room.
    pub last_of: BTreeMap<(usize, Target), usize>,
    /// Rooms in which the client wants to be.
    pub rooms: BTreeMap<usize, WantedRoom>,
    /// Rooms that the client has left, with the last time.
    pub has_left: BTreeMap<usize, u64>,
    /// Messages without an outcome, in order.
    pub pending: VecDeque<usize>,
    /// The last time when the client began anew in a stream: it was told of a gap, or came without a position.
    pub began_anew: BTreeMap<Target, u64>,
    /// Number of messages when the client was last told of a gap in its inbox.
    gap_before: usize,
    /// Time of the last connection without a position, and the number of messages at that time. The client may miss
    /// those of them that other clients of its user have acked.
    fresh: (u64, usize),
}

impl Client {
    /// Returns whether the client may miss this message to its user, because another device has acked it.
    pub fn may_miss(&self, number: usize, message: &Sent) -> bool {
        let (at, before) = self.fresh;
        let acked = message.acked_at.is_some_and(|acked| acked < at + CAUGHT_UP);
        number < self.gap_before && message.acked_at.is_some() || number < before && acked
    }

    /// Returns an id that no request of this client has had.
    pub fn next_id(&mut self) -> String {
        self.requests += 1;
        format!("q{}", self.requests)
    }
}

/// Returns the code of a failure, or `unknown` if the library does not know what has become of the request.
pub fn code_of(error: &SendError) -> &str {
    match error {
        SendError::Failed(failure) => &failure.code,
        SendError::Unknown(_) => "unknown",
        _ => "not sent",
    }
}

// What programs do.
impl World {
    pub fn make_clients(&mut self) {
        for user in 0..self.scenario.users {
            for _ in 0..[1, 1, 2, 3][self.rng.random_range(0..4)] {
                let mut habits = Habits::random(&mut self.rng);
                if self.scenario.is_dense {
                    habits.rhythm /= 4;
                }
                // The first client sends the last message to each room.
                let is_first = self.clients.is_empty();
                habits.speaks_centrifugo &= !is_first;
                let permissions = self.random_permissions(habits, is_first);
                self.clients.push(Client {
                    user,
                    habits,
                    permissions,
                    tokens_end_at: 0,
                    library: None,
                    connections: Vec::new(),
                    offline_until: 0,
                    requests: 0,
                    resume: None,
                    unacked: Vec::new(),
                    last_of: BTreeMap::new(),
                    rooms: BTreeMap::new(),
                    has_left: BTreeMap::new(),
                    pending: VecDeque::new(),
                    began_anew: BTreeMap::new(),
                    gap_before: 0,
                    fresh: (0, 0),
                });
                // The first nodes have started by then.
                let latest = if self.scenario.is_dense {
                    SECOND
                } else {
                    3 * SECOND
                };
                let first = self.rng.random_range(500 * MS..latest);
                self.after(first, world::Event::Wake(self.clients.len() - 1));
            }
        }
    }

    fn random_permissions(&mut self, habits: Habits, must_write: bool) -> Vec<Right> {
        use Right::{None, Read, ReadWrite, Write};
        let choices: &[Right] = match (self.scenario.conversations > 0, habits.speaks_centrifugo) {
            _ if must_write => &[ReadWrite],
            (false, _) => &[None, Read, ReadWrite, ReadWrite, ReadWrite, ReadWrite],
            (true, false) => &[None, None, None, Write, ReadWrite],
            (true, true) => &[None],
        };
        let rooms = 0..self.scenario.rooms.max(self.scenario.conversations);
        rooms
            .map(|_| choices[self.rng.random_range(0..choices.len())])
            .collect()
    }

    /// Lets a program do its next action.
    pub fn wake(&mut self, client: usize) {
        let floods = self.floods(client);
        let rhythm = if floods {
            overload::RHYTHM
        } else {
            self.clients[client].habits.rhythm
        };
        let next = self.rng.random_range(rhythm / 4..rhythm * 2);
        self.after(next, world::Event::Wake(client));
        if self.clients[client].library.is_none() {
            self.start_program(client);
        } else if floods {
            self.send_burst(client);
        } else if !self.calm && self.rng.random_bool(0.025) {
            self.lose_network(client);
        } else {
            self.act(client);
        }
        self.run_library(client);
    }

    /// Lets the library of a client do what is due.
    pub fn run_library(&mut self, client: usize) {
        match self.clients[client].library {
            Some(Library::Rust(_)) => self.run_rust_client(client),
            Some(Library::Centrifugo(_)) => self.run_centrifugo_client(client),
            None => {}
        }
    }

    /// Passes what has arrived on a connection to the client's library.
    pub fn library_receives(&mut self, id: usize, received: Received) {
        match self.clients[self.connections[id].client].library {
            Some(Library::Rust(_)) => self.rust_client_receives(id, received),
            Some(Library::Centrifugo(_)) => self.centrifugo_client_receives(id, &received),
            None => {}
        }
    }

    /// Returns the newest connection of a client that has had its `welcome`.
    pub fn welcomed_connection(&self, client: usize) -> Option<usize> {
        let mut newest_first = self.clients[client].connections.iter().rev().copied();
        newest_first.find(|id| self.connections[*id].observed.session.is_some())
    }

    fn start_program(&mut self, client: usize) {
        self.trace.say(format_args!("client {client} starts"));
        let library = if self.clients[client].habits.speaks_centrifugo {
            Library::Centrifugo(CentrifugoClient::default())
        } else {
            let resume = self.clients[client].resume.take();
            Library::Rust(Box::new(self.new_rust_client(client, resume)))
        };
        self.clients[client].library = Some(library);
        for number in self.clients[client].pending.clone() {
            self.send(client, number);
        }
    }

    /// Ends a program without any notice to its node. It starts again at its next action.
    fn end_program(&mut self, client: usize) {
        self.trace.say(format_args!("client {client} ends"));
        let Some(library) = self.clients[client].library.take() else {
            return;
        };
        let machine = match &library {
            Library::Rust(library) => Some(&library.machine),
            Library::Centrifugo(_) => None,
        };
        let program = &mut self.clients[client];
        let position = machine.and_then(|machine| machine.position().cloned());
        program.resume = position.filter(|_| program.habits.resumes);
        for (room, wanted) in &mut program.rooms {
            wanted.end_program(machine, *room, program.habits.catches_up);
        }
        self.transients.forget_received(client);
        self.end_views(client);
        for id in self.clients[client].connections.clone() {
            self.break_connection(id);
        }
    }

    /// Breaks the connections of a client, and keeps it offline for a while. Its program may end meanwhile.
    fn lose_network(&mut self, client: usize) {
        let longest = if self.rng.random_bool(0.15) {
            9 * SECOND
        } else {
            700 * MS
        };
        self.clients[client].offline_until = self.now + self.rng.random_range(0..longest);
        if self.rng.random_bool(0.3) {
            return self.end_program(client);
        }
        for id in self.clients[client].connections.clone() {
            if !self.connections[id].has_ended {
                self.break_connection(id);
                self.library_receives(id, Received::End);
            }
        }
    }

    fn act(&mut self, client: usize) {
        let (habits, now) = (self.clients[client].habits, self.clock.now());
        if self.scenario.conversations > 0 {
            self.act_in_conversations(client);
        } else {
            self.visit_rooms(client);
        }
        if self.quiet || habits.speaks_centrifugo {
            return;
        }
        // A dense run is short because it leaves these to the others.
        if !self.scenario.is_dense && self.rng.random_bool(0.25) {
            let to = self.random_recipient();
            self.send_transient(client, to);
        }
        if self.scenario.conversations == 0 {
            for _ in 0..self.rng.random_range(0..=3) {
                if self.clients[client].pending.len() < habits.window {
                    let to = self.random_recipient();
                    self.send_new(client, to);
                }
            }
            if self.rng.random_bool(0.2) {
                self.run_rust_client(client);
                self.repeat_impatiently(client);
            }
        }
        if habits.acks
            && self.rng.random_bool(0.3)
            && let Some(library) = self.rust_client(client)
            && let Some(position) = library.machine.position().cloned()
        {
            library.machine.ack(now, position);
        }
    }

    fn random_recipient(&mut self) -> Target {
        let scenario = &self.scenario;
        let (users, rooms) = (scenario.users, scenario.rooms.max(scenario.conversations));
        let to_room = if scenario.conversations > 0 {
            0.7
        } else {
            0.15
        };
        if rooms > 0 && self.rng.random_bool(to_room) {
            return Target::Room(self.rng.random_range(0..rooms));
        }
        // Some users get more messages than others.
        Target::User(
            self.rng
                .random_range(0..users)
                .min(self.rng.random_range(0..users)),
        )
    }

    /// Sends a new stored message.
    pub fn send_new(&mut self, client: usize, to: Target) {
        let notify = matches!(to, Target::User(_)) && self.rng.random_bool(0.2);
        let from = self.clients[client].user;
        let number = self.ledger.make(client, from, to, notify, self.now);
        if matches!(to, Target::Room(_)) {
            self.ledger.messages[number].echo = self.rng.random_bool(0.8);
        }
        self.clients[client].pending.push_back(number);
        self.send(client, number);
    }

    fn send(&mut self, client: usize, number: usize) {
        let request = self.next_attempt(number);
        let message = &self.ledger.messages[number];
        if let (Target::Room(room), false) = (message.to, message.echo) {
            let id = message.id.clone();
            if let Some(library) = self.rust_client(client) {
                library.machine.sent_without_echo(&format!("r{room}"), &id);
            }
        }
        self.request(
            client,
            Call::Send(number),
            RequestKind::AtLeastOnce,
            &request,
        );
    }

    /// Writes the last message again while its receipt is outstanding. Our library never does that, but the protocol allows it.
    fn repeat_impatiently(&mut self, client: usize) {
        let last = self.clients[client].pending.back().copied();
        let Some((id, number)) = self.welcomed_connection(client).zip(last) else {
            return;
        };
        let unanswered = &self.connections[id].observed.unanswered;
        if unanswered.contains_key(&self.ledger.messages[number].id) {
            let text = self.next_attempt(number).to_string();
            self.observe_request(id, text.as_bytes());
            self.write_texts(id, &[text]);
        }
    }

    /// Counts an attempt to send a message, and returns its request.
    fn next_attempt(&mut self, number: usize) -> Value {
        let is_large = number.is_multiple_of(self.scenario.large_one_in);
        let padding = if is_large {
            self.scenario.large_bytes
        } else {
            number % 40
        };
        let message = &mut self.ledger.messages[number];
        message.attempts += 1;
        json!({
            "type": "send",
            "id": message.id,
            "to": message.to.json(),
            "body": {"n": number, "pad": String::from(PADDING).repeat(padding)},
            "notify": message.notify,
            "echo": message.echo,
        })
    }

    fn renew_token(&mut self, client: usize) {
        let (id, token) = (self.clients[client].next_id(), self.issue_token(client));
        let request = json!({"type": "auth", "id": id, "token": token});
        // A new connection has a newer token, so this one is not repeated there.
        self.request(client, Call::RenewToken, RequestKind::AtMostOnce, &request);
    }
}

// What programs get.
impl World {
    pub fn wrong_at(&mut self, client: usize, what: &str) {
        self.ledger
            .fail(format!("the program of client {client}: {what}"));
    }

    /// Handles the outcome of a request to the Rust client.
    pub fn take_outcome(&mut self, client: usize, call: Call, outcome: RequestResult) {
        let error = outcome.as_ref().err();
        match (call, error.map(code_of)) {
            (Call::Send(number), _) => self.take_send_outcome(client, number, error),
            (Call::SendTransient(number), _) => self.take_transient_outcome(number, error),
            (Call::Chat(ask), _) => self.take_chat_outcome(client, ask, error),
            (Call::Join { room, .. }, Some(code)) => {
                self.take_join_outcome(client, room, Err(code));
            }
            (Call::Join { room, resumes }, None) => {
                let reply = outcome.ok().and_then(|reply| reply.joined);
                let reply = reply.expect("the receipt of a join has a position");
                let joined = Joined {
                    has_position: reply.beginning().is_some(),
                    starts_now: !resumes,
                };
                self.take_join_outcome(client, room, Ok(joined));
                if reply.recovered == Some(false) {
                    self.take_gap(client, Target::Room(room));
                }
            }
            // The token may expire on its way to a node that stands still.
            (Call::Leave | Call::RenewToken, None | Some("unknown" | "not sent"))
            | (Call::RenewToken, Some("not_allowed")) => {}
            (Call::Leave | Call::RenewToken, Some(code)) => {
                self.wrong_at(client, &format!("{call:?} fails with {code}"));
            }
        }
    }

    fn take_send_outcome(&mut self, client: usize, number: usize, error: Option<&SendError>) {
        let Sent { to, .. } = self.ledger.messages[number];
        let code = error.map(code_of);
        if error.is_some_and(SendError::is_definite) {
            self.ledger.is_rejected(number, code.unwrap_or_default());
        }
        match (code, self.may_send(client, to)) {
            // The program has ended, and its next start sends the message again.
            (Some("unknown" | "not sent"), _) if self.has_library_ended(client) => return,
            (Some("unknown"), _) => return self.send(client, number),
            (None | Some("inbox_full"), true)
            | (Some("not_allowed"), false)
            | (Some("unreachable" | "rate_limited"), _) => {}
            (_, may_send) => {
                let id = &self.ledger.messages[number].id;
                let text = format!("{id} ends with {error:?}, and has the right: {may_send}");
                self.wrong_at(client, &text);
            }
        }
        self.clients[client].pending.retain(|sent| *sent != number);
    }

    /// Returns whether the Rust client has given up, and takes no more requests.
    pub fn has_library_ended(&mut self, client: usize) -> bool {
        self.rust_client(client)
            .is_none_or(|library| library.machine.end.is_some())
    }

    /// Handles an event of the Rust client.
    pub fn take_event(&mut self, client: usize, event: Event) {
        let room_in = |name: &str| number_in(name, "r").expect("the name of a room");
        let inbox = Target::User(self.clients[client].user);
        match event {
            Event::Message(message) if message.position.is_none() => {
                self.take_transient(client, &message.id);
            }
            Event::Message(message) if self.scenario.conversations == 0 => {
                self.take_message(client, &message.id);
            }
            Event::Message(_)
            | Event::Changed(_)
            | Event::Appended(_)
            | Event::Reacted(_)
            | Event::Member { .. } => {
                self.take_conversation_event(client, &event);
            }
            Event::Connected {
                recovered: Some(false),
                ..
            } => self.take_gap(client, inbox),
            Event::RoomGap { room } => self.take_gap(client, Target::Room(room_in(&room))),
            Event::Delivered { id, user } => self.ledger.is_delivered(&id, &user),
            Event::Other(text) if text.contains("token_expiring") => {
                if self.rng.random_bool(0.7) && !self.has_library_ended(client) {
                    self.renew_token(client);
                }
            }
            // The token has expired, and the Rust client cannot get another one by itself.
            Event::Ended(
                Error::Closed { code: 4501, .. } | Error::Rejected { status: 401, .. },
            ) if self.clients[client].habits.token_seconds.is_some() => {
                self.end_program(client);
            }
            Event::NotRejoined { failure, .. } if failure.retry => {}
            // The observer has checked what of these comes from the node.
            Event::Connected { .. }
            | Event::Redirected { .. }
            | Event::Disconnected { .. }
            | Event::Error { .. }
            | Event::Joined { .. }
            | Event::Left { .. }
            | Event::RoomData { .. }
            | Event::Prefs { .. }
            | Event::Read { .. } => {}
            other => self.wrong_at(client, &format!("the unexpected event {other:?}")),
        }
    }

    /// Notes that a client begins without a position. It does not get the messages that other clients of its user have acked.
    pub fn begin_fresh(&mut self, client: usize) {
        let client = &mut self.clients[client];
        client.fresh = (self.now, self.ledger.messages.len());
        client
            .began_anew
            .insert(Target::User(client.user), self.now);
    }

    /// Handles the news that messages of a stream may be missing.
    pub fn take_gap(&mut self, client: usize, stream: Target) {
        self.clients[client].began_anew.insert(stream, self.now);
        match stream {
            Target::User(_) => self.clients[client].gap_before = self.ledger.messages.len(),
            Target::Room(room) if self.scenario.conversations > 0 => self.note_gap(client, room),
            Target::Room(room) => self.take_room_gap(client, room),
        }
    }

    /// Notes that a client acknowledges all that it has got from its inbox.
    pub fn note_ack(&mut self, client: usize) {
        for number in self.clients[client].unacked.drain(..) {
            self.ledger.messages[number]
                .acked_at
                .get_or_insert(self.now);
        }
    }

    /// Handles a stored message. It must come once, and in the order of its sender.
    pub fn take_message(&mut self, client: usize, id: &str) {
        let Some(number) = self.ledger.find(id) else {
            return self.wrong_at(client, &format!("gets {id}, which no client has sent"));
        };
        let Sent { to, made_at, .. } = self.ledger.messages[number];
        match to {
            Target::User(_) => self.clients[client].unacked.push(number),
            Target::Room(room) => self.take_room_message(client, room, id),
        }
        let received = &mut self.ledger.messages[number].received;
        let Some(before) = received.insert(client, self.now) else {
            return self.check_order(client, number);
        };
        let began_anew = self.clients[client].began_anew.get(&to) >= Some(&before);
        if !self.excuse(Excuse::RepeatAfterGap, began_anew)
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, to, made_at)
        {
            self.wrong_at(client, &format!("gets {id} again"));
        }
    }

    /// Checks that the messages of one client to one user or room arrive in order.
    fn check_order(&mut self, client: usize, number: usize) {
        let Sent {
            client: sender,
            to,
            made_at,
            has_failed,
            ..
        } = self.ledger.messages[number];
        let last = self.clients[client]
            .last_of
            .entry((sender, to))
            .or_insert(number);
        *last = number.max(*last);
        let last = *last;
        if last > number
            && !self.excuse(Excuse::OrderAfterFailure, has_failed)
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, to, made_at)
        {
            let [id, later] = [number, last].map(|number| &self.ledger.messages[number].id);
            self.wrong_at(client, &format!("gets {id} after {later}"));
        }
    }
}
