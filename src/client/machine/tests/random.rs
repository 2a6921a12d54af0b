//! Runs the client's state machine against a randomized, seeded model of a server.
//!
//! The model, `World`, plays both the server and the application. It holds an inbox, a room, a
//! conversation (see [`super::random_conversation`]) and the server's side of each connection, and
//! records what the server has accepted and what the application has consumed.
//!
//! Each step performs one random action:
//!
//! - The server stores or delivers a message, reads a request, or responds to a connection attempt.
//! - The application sends a request, consumes an event, or joins or leaves the conversation.
//! - A fault occurs: a request is rejected, the session is redirected, or a connection drops.
//! - The clock advances.
//!
//! After the last step, the run continues until every request has completed and every message has
//! been consumed. Regardless of the injected faults, these invariants must hold:
//!
//! - The application receives each stored inbox and room message once and in order.
//! - Every request completes exactly once.
//! - Stored messages reach the server in order, and transient messages at most once.
//! - Only consumed messages are acknowledged.
//! - A request that failed definitely was never accepted on any connection.
//! - In a conversation, messages and changes arrive in order and produce the correct final texts.

use std::collections::{BTreeMap, HashMap, HashSet};

use rand::RngExt as _;
use serde_json::{Value, json};

use super::random_conversation::{Conversation, Listener, ROOM as CHAT};
use super::*;

/// The number of seeds to run.
const RUNS: u64 = 400;
/// The number of random steps per seed.
const STEPS: u32 = 550;

/// How the client receives the conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Catch-up is enabled, and the application joins and leaves at random.
    Member,
    /// Catch-up is enabled, but an access rule denies history requests.
    NoHistory,
    /// Catch-up is disabled, so the client is unaware of the membership. The application joins at
    /// startup.
    Joined,
}

/// A client message that the server has not read yet.
struct Unread {
    text: String,
    /// The conversation's last offset at the time the message was sent.
    top: u64,
}

/// The server-side state of a connection.
#[derive(Default)]
struct Peer {
    welcomed: bool,
    /// The last inbox offset sent on this connection.
    cursor: u64,
    /// The last room offset sent, or `None` before the join.
    in_room: Option<u64>,
    in_chat: Listener,
    unread: VecDeque<Unread>,
}

struct World {
    script: Script,
    random: StdRng,
    mode: Mode,
    chat: Conversation,
    peers: BTreeMap<ConnectionId, Peer>,
    /// The number of messages in the inbox. Each message's ID is its offset.
    inbox_len: u64,
    /// The inbox offsets that the application has consumed.
    inbox_consumed: Vec<u64>,
    /// The number of messages in the room. Each message's ID is its offset.
    room_len: u64,
    /// The room offsets that the application has consumed.
    room_consumed: Vec<u64>,
    /// The ID of each request and whether it is retryable, keyed by request number.
    requests: HashMap<u64, (u32, bool)>,
    last_id: u32,
    settled: HashSet<u64>,
    /// The IDs of retryable requests, in the order in which the server first read them.
    first_read: Vec<u32>,
    read_once: HashSet<u32>,
    /// The IDs of requests that the server accepted, whether or not the receipt arrived.
    accepted: HashSet<u32>,
    /// The IDs of requests that the server rejected at least once.
    rejected: HashSet<u32>,
    /// The IDs of requests that failed definitely.
    definite: HashSet<u32>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mode = match seed % 4 {
            0 => Mode::Joined,
            1 => Mode::NoHistory,
            _ => Mode::Member,
        };
        let script = Script::new(&["a:1", "b:2"], |options| {
            options.catch_up = mode != Mode::Joined;
            options.keep_trying = true;
            options.queued_events_max = 5;
        });
        let mut world = Self {
            script,
            random: StdRng::seed_from_u64(seed),
            mode,
            chat: Conversation::default(),
            peers: BTreeMap::new(),
            inbox_len: 0,
            inbox_consumed: Vec::new(),
            room_len: 0,
            room_consumed: Vec::new(),
            requests: HashMap::new(),
            last_id: 0,
            settled: HashSet::new(),
            first_read: Vec::new(),
            read_once: HashSet::new(),
            accepted: HashSet::new(),
            rejected: HashSet::new(),
            definite: HashSet::new(),
        };
        let number = world.script.join("join", "r", Some(0));
        world.requests.insert(number, (0, true));
        if mode == Mode::Joined {
            world.join_chat();
        }
        world.process_outputs();
        world
    }

    /// Joins the conversation while it is still empty. Messages that arrive before the first join
    /// is confirmed would be delivered twice.
    fn join_chat(&mut self) {
        let number = self.script.join("chat", CHAT, Some(0));
        self.requests.insert(number, (0, true));
        self.run_to_completion();
    }

    /// Applies the machine's outputs to the model and checks them.
    fn process_outputs(&mut self) {
        for output in self.script.take_outputs() {
            match output {
                Output::Connect {
                    connection, path, ..
                } => {
                    let offset = path.split("offset=").nth(1);
                    let cursor = offset.map_or(0, |offset| offset.parse().unwrap());
                    let peer = Peer {
                        cursor,
                        ..Peer::default()
                    };
                    self.peers.insert(connection, peer);
                }
                Output::Write(connection, text) => {
                    if text.contains(r#""type":"ack""#)
                        && let Some((_, offset)) = text.split_once(r#""offset":"#)
                    {
                        let acked: u64 = offset.trim_end_matches('}').parse().unwrap();
                        assert!(
                            self.inbox_consumed
                                .last()
                                .is_some_and(|inbox_consumed| acked <= *inbox_consumed)
                        );
                    }
                    // Messages sent on a connection that has just dropped are lost.
                    if let Some(peer) = self.peers.get_mut(&connection) {
                        assert!(peer.welcomed, "{text} before the welcome");
                        let top = self.chat.top();
                        peer.unread.push_back(Unread { text, top });
                    }
                }
                Output::Settle(number, outcome) => {
                    assert!(self.settled.insert(number), "{number} settled twice");
                    let (id, retryable) = self.requests[&number];
                    let may_fail = !retryable || self.rejected.contains(&id);
                    assert!(outcome.is_ok() || may_fail, "{id}: {outcome:?}");
                    if outcome.is_err_and(|error| error.is_definite()) {
                        self.definite.insert(id);
                    }
                }
                Output::Close(connection) => {
                    self.peers.remove(&connection);
                }
            }
        }
        assert_eq!(self.script.end(), None);
    }

    fn random_connection(&mut self, welcomed: bool) -> Option<ConnectionId> {
        let matching: Vec<_> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.welcomed == welcomed)
            .collect();
        let index = self.random.random_range(0..matching.len().max(1));
        matching.get(index).map(|(connection, _)| **connection)
    }

    fn step(&mut self) {
        match self.random.random_range(0..140) {
            0..12 => self.inbox_len += 1,
            12..20 => self.room_len += 1,
            20..33 => self.deliver(),
            33..40 => self.deliver_in_room(),
            40..55 | 123..131 => self.consume_event(),
            55..65 => self.send_request(),
            65..78 | 115..123 => self.read(),
            78..84 => self.respond_to_attempt(),
            84..88 => self.move_session(),
            88..91 => self.drop_connection(),
            91..101 => self.chat.write(&mut self.random),
            101..113 => self.deliver_in_any_chat(),
            113..115 => self.join_or_leave(),
            _ => {
                let time = self.random.random_range(0..2000);
                self.script.advance(Duration::from_millis(time));
            }
        }
        self.process_outputs();
    }

    fn deliver(&mut self) {
        if let Some(connection) = self.random_connection(true)
            && self.script.machine.has_event_capacity()
            && let Some(peer) = self.peers.get_mut(&connection)
            && peer.cursor < self.inbox_len
        {
            peer.cursor += 1;
            let offset = peer.cursor;
            let id = offset.to_string();
            self.script.input(connection, Input::Activity);
            self.script.receive_message(connection, &id, Some(offset));
        }
    }

    fn deliver_in_room(&mut self) {
        if let Some(connection) = self.random_connection(true)
            && self.script.machine.has_event_capacity()
            && let Some(peer) = self.peers.get_mut(&connection)
            && let Some(cursor) = &mut peer.in_room
            && *cursor < self.room_len
        {
            *cursor += 1;
            let offset = *cursor;
            self.script.input(connection, Input::Activity);
            let id = offset.to_string();
            self.script
                .receive_room_message(connection, "r", &id, Some(offset));
        }
    }

    fn consume_event(&mut self) {
        let is_chat_event = |event: &Event| {
            event
                .stream_and_position()
                .is_some_and(|found| room_name(found.0) == Some(CHAT))
        };
        match self.script.take_event() {
            Some(event) if is_chat_event(&event) => self.chat.apply(event),
            Some(Event::Message(message)) => {
                let id = message.id.parse().unwrap();
                match message.room() {
                    Some(_) => self.room_consumed.push(id),
                    None => self.inbox_consumed.push(id),
                }
            }
            Some(Event::RoomGap { room }) => {
                let is_expected = room == CHAT && self.mode == Mode::NoHistory;
                assert!(is_expected, "unexpected gap in {room}");
                self.chat.gaps += 1;
            }
            Some(Event::Error { message, .. }) => panic!("{message}"),
            _ => {}
        }
    }

    /// Sends a session its next conversation entry. Returns `false` if there is none.
    fn deliver_in_chat(&mut self, connection: ConnectionId) -> bool {
        let peer = self.peers.get_mut(&connection).unwrap();
        let Some(entry) = self.chat.next(&mut peer.in_chat) else {
            return false;
        };
        let current = self.script.machine.current.as_ref();
        if entry["type"] == "message" && current.is_some_and(|current| current.id == connection) {
            self.chat.received.insert(entry["offset"].as_u64().unwrap());
        }
        self.script.receive_text(connection, &entry.to_string());
        true
    }

    fn deliver_in_any_chat(&mut self) {
        if let Some(connection) = self
            .random_connection(true)
            .filter(|_| self.script.machine.has_event_capacity())
        {
            self.deliver_in_chat(connection);
        }
    }

    /// Randomly joins or leaves the conversation, which must not affect the events delivered.
    fn join_or_leave(&mut self) {
        if self.mode != Mode::Member || !self.script.machine.catch_up.is_member(CHAT) {
            return;
        }
        let id = format!("j{}", self.script.last_request);
        let number = if self.random.random_bool(0.5) {
            self.script.join(&id, CHAT, None)
        } else {
            self.script.leave(&id, CHAT)
        };
        self.requests.insert(number, (0, true));
    }

    /// Subscribes a session to a room, and returns the per-room result.
    fn subscribe(&mut self, connection: ConnectionId, join: &Value) -> Value {
        let peer = self.peers.get_mut(&connection).unwrap();
        let since = join["since"]["offset"].as_u64();
        let offset = if join["room"] == CHAT {
            peer.in_chat.join(since, self.chat.top())
        } else {
            *peer.in_room.insert(since.unwrap())
        };
        json!({"room": join["room"], "epoch": "e", "offset": offset, "recovered": since.map(|_| true)})
    }

    /// Builds the reply to a join. In a multi-room join, some rooms are rejected temporarily.
    fn join_reply(&mut self, connection: ConnectionId, join: &Value) -> Value {
        let mut receipt = if let Some(rooms) = join["rooms"].as_array() {
            let outcome = |room: &Value| {
                if self.random.random_bool(0.7) {
                    return self.subscribe(connection, room);
                }
                json!({"room": room["room"], "error": {"code": "unreachable", "message": "x", "retry": true}})
            };
            json!({"rooms": rooms.iter().map(outcome).collect::<Vec<_>>()})
        } else {
            self.subscribe(connection, join)
        };
        receipt["type"] = "receipt".into();
        receipt["id"] = join["id"].clone();
        receipt["status"] = "joined".into();
        receipt
    }

    /// Replies to a request other than a send. The reply and live entries can overtake each other.
    fn respond(&mut self, connection: ConnectionId, Unread { text, top }: Unread) {
        let request: Value = text.parse().unwrap();
        let Some(id) = request["id"].as_str() else {
            return;
        };
        let top = self.random.random_range(top..=self.chat.top());
        let reply = match request["type"].as_str().unwrap() {
            "join" => self.join_reply(connection, &request),
            "leave" => {
                self.peers.get_mut(&connection).unwrap().in_chat.leave();
                json!({"type": "receipt", "id": id, "status": "left"})
            }
            "rooms" | "history" if self.random.random_bool(0.1) => {
                return self.script.reject_request(connection, id, true);
            }
            "rooms" => {
                // A client that received no list on its first connection has to start from the read
                // position, so reading elsewhere is safe only once it has received one.
                let current = self.script.machine.current.as_ref();
                let is_first = self.script.machine.stats.reconnects == 0;
                self.chat.reads_elsewhere |=
                    is_first && current.is_some_and(|current| current.id == connection);
                self.chat.list(id, top, &self.peers[&connection].in_chat)
            }
            "history" if self.mode == Mode::NoHistory => {
                return self.script.reject_request(connection, id, false);
            }
            "history" => {
                let since = request["since"]["offset"].as_u64().unwrap();
                self.chat
                    .page(id, since, top, self.random.random_range(1..8))
            }
            other => panic!("{other}"),
        };
        self.script.receive_text(connection, &reply.to_string());
    }

    fn send_request(&mut self) {
        self.last_id += 1;
        let retryable = self.random.random_bool(0.5);
        let number = self
            .script
            .submit_request(&self.last_id.to_string(), retryable);
        self.requests.insert(number, (self.last_id, retryable));
    }

    fn read(&mut self) {
        let Some(connection) = self
            .random_connection(true)
            .filter(|_| self.script.machine.has_event_capacity())
        else {
            return;
        };
        let peer = self.peers.get_mut(&connection).unwrap();
        let Some(unread) = peer.unread.pop_front() else {
            return;
        };
        self.script.input(connection, Input::Activity);
        let Ok(id) = unread.text.parse::<u32>() else {
            return self.respond(connection, unread);
        };
        let first = self.read_once.insert(id);
        let retryable = self.requests.values().any(|request| *request == (id, true));
        assert!(first || retryable, "a transient message was sent twice");
        if first && retryable {
            self.first_read.push(id);
        }
        if self.random.random_bool(0.1) {
            self.rejected.insert(id);
            self.script
                .receive_failed_receipt(connection, &id.to_string(), "unreachable");
            return;
        }
        self.accepted.insert(id);
        // The receipt may be lost with its connection.
        if self.random.random_bool(0.1) {
            self.peers.remove(&connection);
            self.script.disconnect(connection);
        } else {
            self.script
                .receive_sent_receipt(connection, &id.to_string());
        }
    }

    fn respond_to_attempt(&mut self) {
        let Some(connection) = self.random_connection(false) else {
            return;
        };
        match self.random.random_range(0..10) {
            0..6 => self.welcome(connection),
            6..8 => {
                self.peers.remove(&connection);
                let url = "//c:3/ws?user=alice&hop=1";
                self.script.receive_redirect(connection, url);
            }
            _ => {
                self.peers.remove(&connection);
                self.script.input(connection, Input::Ended(connect_error()));
            }
        }
    }

    fn welcome(&mut self, connection: ConnectionId) {
        let peer = self.peers.get_mut(&connection).unwrap();
        peer.welcomed = true;
        peer.in_chat = self.chat.welcome();
        let cursor = peer.cursor;
        self.script.welcome_at(connection, "e", cursor);
    }

    fn move_session(&mut self) {
        if let Some(connection) = self.random_connection(true) {
            let after_ms = self.random.random_range(0..1000);
            let text = format!(
                r#"{{"type":"redirect","url":"ws://c:3/ws","reason":"moved","after_ms":{after_ms}}}"#
            );
            self.script.receive_text(connection, &text);
        }
    }

    fn drop_connection(&mut self) {
        let welcomed = self.random.random_bool(0.7);
        if let Some(connection) = self.random_connection(welcomed) {
            self.peers.remove(&connection);
            if self.random.random_bool(0.5) {
                self.script.disconnect(connection);
            } else {
                self.script.receive_close(connection, 4307);
            }
        }
    }

    /// Stops injecting faults, and runs until everything has been delivered.
    fn run_to_completion(&mut self) {
        for _ in 0..20_000 {
            if self.settled.len() == self.requests.len()
                && self.inbox_consumed.len() as u64 == self.inbox_len
                && self.room_consumed.len() as u64 == self.room_len
                && self.chat.is_complete()
            {
                return;
            }
            match self.random.random_range(0..9) {
                0..2 => self.deliver(),
                2 => self.deliver_in_room(),
                3..5 => self.consume_event(),
                5 => self.read(),
                6 => {
                    if let Some(connection) = self.random_connection(false) {
                        self.welcome(connection);
                    }
                }
                7 => self.deliver_in_any_chat(),
                _ => self.script.advance(Duration::from_millis(100)),
            }
            self.process_outputs();
        }
        panic!(
            "{} of {} requests settled, {} of {} inbox messages consumed, {} of {} room messages consumed, {:?}",
            self.settled.len(),
            self.requests.len(),
            self.inbox_consumed.len(),
            self.inbox_len,
            self.room_consumed.len(),
            self.room_len,
            self.chat
        );
    }
}

#[test]
fn random_faults_cause_no_loss_duplication_or_reordering() {
    let mut definite = 0;
    for seed in 0..RUNS {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
        world.run_to_completion();
        assert!(world.inbox_consumed.iter().copied().eq(1..=world.inbox_len));
        assert!(world.room_consumed.iter().copied().eq(1..=world.room_len));
        assert!(world.first_read.is_sorted(), "{:?}", world.first_read);
        let wrong: Vec<_> = world.definite.intersection(&world.accepted).collect();
        assert!(wrong.is_empty(), "accepted despite an error: {wrong:?}");
        definite += world.definite.len();
    }
    assert!(definite > 0, "no request failed definitely");
}
