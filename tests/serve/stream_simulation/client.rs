//! The apps on users' devices: the requests they make through their client library, and the checks
//! on what the library delivers to them.
//!
//! Each app uses either the Rust client or a Centrifugo SDK. From time to time it loses its network
//! connection or restarts, with or without its saved positions.

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt as _;
use rand::rngs::StdRng;
use ringpost::client::machine::{RequestKind, RequestResult};
use ringpost::client::{self, Error, Event, SendError};
use ringpost_net::runtime::clock::Clock as _;
use serde_json::{Value, json};

use super::centrifugo_client::CentrifugoClient;
use super::conversations::{ChatRequest, PADDING};
use super::exemptions::Exemption;
use super::ledger::{Sent, Target, number_in};
use super::overload;
use super::permissions::Permission;
use super::rooms::{Joined, WantedRoom};
use super::rust_client::RustClient;
use super::scenario::{MS, SECOND};
use super::socket::Received;
use super::world::{self, World};

/// The time that a client connecting without a position needs to receive all waiting messages. It
/// may miss messages that another device acks during this window.
const CAUGHT_UP: u64 = 10 * SECOND;

/// An app's randomly chosen behavior.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Behavior {
    pub uses_centrifugo: bool,
    /// Keeps its inbox position across restarts.
    pub resumes: bool,
    /// Keeps its room positions across restarts.
    pub resumes_rooms: bool,
    /// Acknowledges its inbox periodically.
    pub acks: bool,
    /// Has the library acknowledge every message automatically.
    pub auto_ack: bool,
    pub follows_redirects: bool,
    /// The lifetime of its tokens, or `None` if they never expire.
    pub token_seconds: Option<u64>,
    /// Maximum number of sends in flight.
    pub window: usize,
    /// Time between socket reads. Nonzero for slow clients.
    pub read_interval: u64,
    /// Typical time between actions.
    pub action_interval: u64,
}

impl Behavior {
    fn random(rng: &mut StdRng) -> Self {
        let is_slow = rng.random_bool(0.1);
        Self {
            uses_centrifugo: rng.random_bool(0.25),
            resumes: rng.random_bool(0.6),
            resumes_rooms: rng.random_bool(0.7),
            acks: rng.random_bool(0.6),
            auto_ack: rng.random_bool(0.2),
            follows_redirects: rng.random_bool(0.6),
            token_seconds: rng.random_bool(0.15).then(|| rng.random_range(4..=9)),
            window: rng.random_range(1..=8),
            read_interval: if is_slow {
                rng.random_range(50 * MS..600 * MS)
            } else {
                0
            },
            action_interval: rng.random_range(200 * MS..2 * SECOND),
        }
    }
}

/// The client library that an app uses.
pub enum Library {
    Rust(Box<RustClient>),
    Centrifugo(CentrifugoClient),
}

/// A request from an app to the Rust client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Holds the message's index in the ledger.
    Send(usize),
    SendTransient(usize),
    Join {
        room: usize,
        resumes: bool,
    },
    Leave,
    RenewToken,
    Chat(ChatRequest),
}

/// One of a user's devices.
pub struct Client {
    pub user: usize,
    pub behavior: Behavior,
    /// The permission that its tokens grant in each room.
    pub permissions: Vec<Permission>,
    /// When its most recent token expires.
    pub token_expires_at: u64,
    /// `None` while the app is not running.
    pub library: Option<Library>,
    /// Its open connections, oldest first.
    pub connections: Vec<usize>,
    /// The client cannot reach any node until this time.
    pub offline_until: u64,
    /// Counter for request IDs.
    requests: u64,
    /// The inbox position to resume from after a restart.
    resume: Option<client::Position>,
    /// Ledger indexes of the inbox messages received since the last ack.
    pub unacked: Vec<usize>,
    /// The latest message received from each sending client on each stream.
    pub last_received: BTreeMap<(usize, Target), usize>,
    /// The rooms that the app wants to be in.
    pub rooms: BTreeMap<usize, WantedRoom>,
    /// When the client last left each room.
    pub left_at: BTreeMap<usize, u64>,
    /// Sent messages that have no outcome yet, in order.
    pub pending: VecDeque<usize>,
    /// When the client last lost continuity in each stream, either because it was notified of a gap
    /// or because it connected without a position.
    pub reset_at: BTreeMap<Target, u64>,
    /// The length of the ledger when the client was last notified of a gap in its inbox.
    gap_before: usize,
    /// The time of the last connection without a position, and the length of the ledger at that
    /// time. The client may miss earlier messages if another of the user's devices acked them.
    fresh: (u64, usize),
}

impl Client {
    /// Returns whether the client is allowed to miss this inbox message because another device
    /// acked it.
    pub fn may_miss(&self, number: usize, message: &Sent) -> bool {
        let (at, before) = self.fresh;
        let acked = message.acked_at.is_some_and(|acked| acked < at + CAUGHT_UP);
        number < self.gap_before && message.acked_at.is_some() || number < before && acked
    }

    /// Returns a request ID that is unique for this client.
    pub fn next_id(&mut self) -> String {
        self.requests += 1;
        format!("q{}", self.requests)
    }
}

/// Returns the error code of a failed request: the node's code, `unknown` if the library could not
/// determine the outcome, or `not sent`.
pub fn code_of(error: &SendError) -> &str {
    match error {
        SendError::Failed(failure) => &failure.code,
        SendError::Unknown(_) => "unknown",
        _ => "not sent",
    }
}

// App actions.
impl World {
    pub fn make_clients(&mut self) {
        for user in 0..self.scenario.users {
            for _ in 0..[1, 1, 2, 3][self.rng.random_range(0..4)] {
                let mut behavior = Behavior::random(&mut self.rng);
                if self.scenario.is_dense {
                    behavior.action_interval /= 4;
                }
                // The first client sends the final message to every room, so it must be able to
                // write.
                let is_first = self.clients.is_empty();
                behavior.uses_centrifugo &= !is_first;
                let permissions = self.random_permissions(behavior, is_first);
                self.clients.push(Client {
                    user,
                    behavior,
                    permissions,
                    token_expires_at: 0,
                    library: None,
                    connections: Vec::new(),
                    offline_until: 0,
                    requests: 0,
                    resume: None,
                    unacked: Vec::new(),
                    last_received: BTreeMap::new(),
                    rooms: BTreeMap::new(),
                    left_at: BTreeMap::new(),
                    pending: VecDeque::new(),
                    reset_at: BTreeMap::new(),
                    gap_before: 0,
                    fresh: (0, 0),
                });
                // Wait until the initial nodes have started.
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

    fn random_permissions(&mut self, behavior: Behavior, must_write: bool) -> Vec<Permission> {
        use Permission::{None, Read, ReadWrite, Write};
        let choices: &[Permission] =
            match (self.scenario.conversations > 0, behavior.uses_centrifugo) {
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

    /// Runs an app's next action and schedules the one after it.
    pub fn wake(&mut self, client: usize) {
        let floods = self.floods(client);
        let action_interval = if floods {
            overload::BURST_INTERVAL
        } else {
            self.clients[client].behavior.action_interval
        };
        let next = self
            .rng
            .random_range(action_interval / 4..action_interval * 2);
        self.after(next, world::Event::Wake(client));
        if self.clients[client].library.is_none() {
            self.start_app(client);
        } else if floods {
            self.send_burst(client);
        } else if !self.calm && self.rng.random_bool(0.025) {
            self.lose_network(client);
        } else {
            self.act(client);
        }
        self.run_library(client);
    }

    /// Lets a client's library do any pending work.
    pub fn run_library(&mut self, client: usize) {
        match self.clients[client].library {
            Some(Library::Rust(_)) => self.run_rust_client(client),
            Some(Library::Centrifugo(_)) => self.run_centrifugo_client(client),
            None => {}
        }
    }

    /// Passes input from a connection to the client's library.
    pub fn library_receives(&mut self, id: usize, received: Received) {
        match self.clients[self.connections[id].client].library {
            Some(Library::Rust(_)) => self.rust_client_receives(id, received),
            Some(Library::Centrifugo(_)) => self.centrifugo_client_receives(id, &received),
            None => {}
        }
    }

    /// Returns the client's newest connection that has received a `welcome`.
    pub fn welcomed_connection(&self, client: usize) -> Option<usize> {
        let mut newest_first = self.clients[client].connections.iter().rev().copied();
        newest_first.find(|id| self.connections[*id].observed.session.is_some())
    }

    fn start_app(&mut self, client: usize) {
        self.trace.log(format_args!("client {client} starts"));
        let library = if self.clients[client].behavior.uses_centrifugo {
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

    /// Kills an app without notifying its node. The app restarts at its next action.
    fn stop_app(&mut self, client: usize) {
        self.trace.log(format_args!("client {client} stops"));
        let Some(library) = self.clients[client].library.take() else {
            return;
        };
        let machine = match &library {
            Library::Rust(library) => Some(&library.machine),
            Library::Centrifugo(_) => None,
        };
        let app = &mut self.clients[client];
        let position = machine.and_then(|machine| machine.position().cloned());
        app.resume = position.filter(|_| app.behavior.resumes);
        for (room, wanted) in &mut app.rooms {
            wanted.stop_app(machine, *room, app.behavior.resumes_rooms);
        }
        self.transients.forget_received(client);
        self.end_views(client);
        for id in self.clients[client].connections.clone() {
            self.break_connection(id);
        }
    }

    /// Breaks a client's connections and keeps it offline for a while. Sometimes kills the app as
    /// well.
    fn lose_network(&mut self, client: usize) {
        let longest = if self.rng.random_bool(0.15) {
            9 * SECOND
        } else {
            700 * MS
        };
        self.clients[client].offline_until = self.now + self.rng.random_range(0..longest);
        if self.rng.random_bool(0.3) {
            return self.stop_app(client);
        }
        for id in self.clients[client].connections.clone() {
            if !self.connections[id].has_ended {
                self.break_connection(id);
                self.library_receives(id, Received::End);
            }
        }
    }

    fn act(&mut self, client: usize) {
        let behavior = self.clients[client].behavior;
        let now = self.clock.now();
        if self.scenario.conversations > 0 {
            self.act_in_conversations(client);
        } else {
            self.visit_rooms(client);
        }
        if self.quiet || behavior.uses_centrifugo || self.is_lull() {
            return;
        }
        // Dense runs stay short by leaving transient messages to the other workloads.
        if !self.scenario.is_dense && self.rng.random_bool(0.25) {
            let to = self.random_recipient();
            self.send_transient(client, to);
        }
        if self.scenario.conversations == 0 {
            for _ in 0..self.rng.random_range(0..=3) {
                if self.clients[client].pending.len() < behavior.window {
                    let to = self.random_recipient();
                    self.send_new(client, to);
                }
            }
            if self.rng.random_bool(0.2) {
                self.run_rust_client(client);
                self.send_early_duplicate(client);
            }
        }
        if behavior.acks
            && self.rng.random_bool(0.3)
            && let Some(library) = self.rust_client(client)
            && let Some(position) = library.machine.position().cloned()
        {
            library.machine.ack(now, position);
        }
    }

    fn random_recipient(&mut self) -> Target {
        let scenario = &self.scenario;
        let users = scenario.users;
        let rooms = scenario.rooms.max(scenario.conversations);
        let to_room = if scenario.conversations > 0 {
            0.7
        } else {
            0.15
        };
        if rooms > 0 && self.rng.random_bool(to_room) {
            return Target::Room(self.rng.random_range(0..rooms));
        }
        // Taking the minimum of two draws skews traffic toward the low-numbered users.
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
        let number = self.ledger.create(client, from, to, notify, self.now);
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

    /// Resends the last message while its receipt is still outstanding. The Rust client never does
    /// this, but the protocol allows it.
    fn send_early_duplicate(&mut self, client: usize) {
        let last = self.clients[client].pending.back().copied();
        let Some((id, number)) = self.welcomed_connection(client).zip(last) else {
            return;
        };
        let pending_requests = &self.connections[id].observed.pending_requests;
        if pending_requests.contains_key(&self.ledger.messages[number].id) {
            let text = self.next_attempt(number).to_string();
            self.observe_request(id, text.as_bytes());
            self.write_texts(id, &[text]);
        }
    }

    /// Counts another attempt to send a message, and returns the request.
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
        let id = self.clients[client].next_id();
        let token = self.issue_token(client);
        let request = json!({"type": "auth", "id": id, "token": token});
        // A new connection is opened with a newer token, so this request must not be retried there.
        self.request(client, Call::RenewToken, RequestKind::AtMostOnce, &request);
    }
}

// Handling of what the library delivers to an app.
impl World {
    pub fn fail_client(&mut self, client: usize, what: &str) {
        self.ledger.fail(format!("app on client {client}: {what}"));
    }

    /// Handles the outcome of a request made through the Rust client.
    pub fn handle_outcome(&mut self, client: usize, call: Call, outcome: RequestResult) {
        let error = outcome.as_ref().err();
        match (call, error.map(code_of)) {
            (Call::Send(number), _) => self.handle_send_outcome(client, number, error),
            (Call::SendTransient(number), _) => self.handle_transient_outcome(number, error),
            (Call::Chat(chat_request), _) => self.handle_chat_outcome(client, chat_request, error),
            (Call::Join { room, .. }, Some(code)) => {
                self.handle_join_outcome(client, room, Err(code));
            }
            (Call::Join { room, resumes }, None) => {
                let reply = outcome.ok().and_then(|reply| reply.joined);
                let reply = reply.expect("a join receipt has a position");
                let joined = Joined {
                    has_position: reply.start_position().is_some(),
                    starts_now: !resumes,
                };
                self.handle_join_outcome(client, room, Ok(joined));
                if reply.recovered == Some(false) {
                    self.handle_gap(client, Target::Room(room));
                }
            }
            // The new token can expire in transit if the node is paused.
            (Call::Leave | Call::RenewToken, None | Some("unknown" | "not sent"))
            | (Call::RenewToken, Some("not_allowed")) => {}
            (Call::Leave | Call::RenewToken, Some(code)) => {
                self.fail_client(client, &format!("{call:?} failed with {code}"));
            }
        }
    }

    fn handle_send_outcome(&mut self, client: usize, number: usize, error: Option<&SendError>) {
        let Sent { to, .. } = self.ledger.messages[number];
        let code = error.map(code_of);
        if error.is_some_and(SendError::is_definite) {
            self.ledger
                .record_rejection(number, code.unwrap_or_default());
        }
        match (code, self.may_send(client, to)) {
            // The app has stopped, and will resend the message when it restarts.
            (Some("unknown" | "not sent"), _) if self.has_library_ended(client) => return,
            (Some("unknown"), _) => return self.send(client, number),
            (None | Some("inbox_full"), true)
            | (Some("not_allowed"), false)
            | (Some("unreachable" | "rate_limited"), _) => {}
            (_, may_send) => {
                let id = &self.ledger.messages[number].id;
                let text = format!("{id} completed with {error:?} (has permission: {may_send})");
                self.fail_client(client, &text);
            }
        }
        self.clients[client].pending.retain(|sent| *sent != number);
    }

    /// Returns whether the Rust client has shut down and no longer accepts requests.
    pub fn has_library_ended(&mut self, client: usize) -> bool {
        self.rust_client(client)
            .is_none_or(|library| library.machine.end.is_some())
    }

    /// Handles an event from the Rust client.
    pub fn handle_client_event(&mut self, client: usize, event: Event) {
        let room_in = |name: &str| number_in(name, "r").expect("a room name");
        let inbox = Target::User(self.clients[client].user);
        match event {
            Event::Message(message) if message.position.is_none() => {
                self.handle_transient(client, &message.id);
            }
            Event::Message(message) if self.scenario.conversations == 0 => {
                self.handle_message(client, &message.id);
            }
            Event::Message(_)
            | Event::Changed(_)
            | Event::Appended(_)
            | Event::Reacted(_)
            | Event::Member { .. } => {
                self.handle_conversation_event(client, &event);
            }
            Event::Connected {
                recovered: Some(false),
                ..
            } => self.handle_gap(client, inbox),
            Event::RoomGap { room } => self.handle_gap(client, Target::Room(room_in(&room))),
            Event::Delivered { id, user } => self.ledger.record_delivery_notice(&id, &user),
            Event::Other(text) if text.contains("token_expiring") => {
                if self.rng.random_bool(0.7) && !self.has_library_ended(client) {
                    self.renew_token(client);
                }
            }
            // The token expired, and the Rust client cannot obtain a new one on its own.
            Event::Ended(
                Error::Closed { code: 4501, .. } | Error::Rejected { status: 401, .. },
            ) if self.clients[client].behavior.token_seconds.is_some() => {
                self.stop_app(client);
            }
            Event::NotRejoined { failure, .. } if failure.retry => {}
            // The observer has already checked the parts of these events that come from the node.
            Event::Connected { .. }
            | Event::Redirected { .. }
            | Event::Disconnected { .. }
            | Event::Error { .. }
            | Event::Joined { .. }
            | Event::Left { .. }
            | Event::RoomData { .. }
            | Event::Prefs { .. }
            | Event::Read { .. } => {}
            other => self.fail_client(client, &format!("unexpected event {other:?}")),
        }
    }

    /// Records that a client started without a position, and so will not receive messages that the
    /// user's other devices have acked.
    pub fn begin_fresh(&mut self, client: usize) {
        let client = &mut self.clients[client];
        client.fresh = (self.now, self.ledger.messages.len());
        client.reset_at.insert(Target::User(client.user), self.now);
    }

    /// Handles a notification that messages may be missing from a stream.
    pub fn handle_gap(&mut self, client: usize, stream: Target) {
        self.clients[client].reset_at.insert(stream, self.now);
        match stream {
            Target::User(_) => self.clients[client].gap_before = self.ledger.messages.len(),
            Target::Room(room) if self.scenario.conversations > 0 => self.record_gap(client, room),
            Target::Room(room) => self.handle_room_gap(client, room),
        }
    }

    /// Records that a client acknowledged everything it has received from its inbox.
    pub fn record_ack(&mut self, client: usize) {
        for number in self.clients[client].unacked.drain(..) {
            self.ledger.messages[number]
                .acked_at
                .get_or_insert(self.now);
        }
    }

    /// Handles a stored message, which must arrive exactly once and in the order it was sent.
    pub fn handle_message(&mut self, client: usize, id: &str) {
        let Some(number) = self.ledger.find(id) else {
            return self.fail_client(client, &format!("received {id}, which no client sent"));
        };
        let Sent { to, created_at, .. } = self.ledger.messages[number];
        match to {
            Target::User(_) => self.clients[client].unacked.push(number),
            Target::Room(room) => self.handle_room_message(client, room, id),
        }
        let received = &mut self.ledger.messages[number].received;
        let Some(before) = received.insert(client, self.now) else {
            return self.check_order(client, number);
        };
        let was_reset = self.clients[client].reset_at.get(&to) >= Some(&before);
        if !self.exempt(Exemption::DuplicateAfterGap, was_reset)
            && !self.exempt_if_lost(Exemption::StoredAgainAfterLoss, to, created_at)
        {
            self.fail_client(client, &format!("received {id} twice"));
        }
    }

    /// Checks that messages from one client to one stream arrive in order.
    fn check_order(&mut self, client: usize, number: usize) {
        let Sent {
            client: sender,
            to,
            created_at,
            ..
        } = self.ledger.messages[number];
        let last = self.clients[client]
            .last_received
            .entry((sender, to))
            .or_insert(number);
        *last = number.max(*last);
        let last = *last;
        if last == number {
            return;
        }
        // A slow sender's failure receipt may still be waiting in its socket.
        if !self.ledger.messages[number].has_failed && !self.is_lost_since(to, created_at) {
            self.read_pending_output(sender);
        }
        let has_failed = self.ledger.messages[number].has_failed;
        if !self.exempt(Exemption::OrderAfterFailure, has_failed)
            && !self.exempt_if_lost(Exemption::StoredAgainAfterLoss, to, created_at)
        {
            let [id, later] = [number, last].map(|number| &self.ledger.messages[number].id);
            self.fail_client(client, &format!("received {id} after {later}"));
        }
    }
}
