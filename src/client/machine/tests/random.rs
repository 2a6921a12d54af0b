//! Runs the client's state machine against a server with random behaviour, reproducible from a seed.
//!
//! After any failure: the program gets each stored message of its inbox and of its room once and in order; each request
//! has one outcome; requests with qos 1 reach the server in order, those with qos 0 at most once; only messages that
//! the program has taken are acknowledged; and no request with a definite failure was accepted on any connection.
//! In a conversation the program gets each message and change in order, and ends with the right texts.

use std::collections::{BTreeMap, HashMap, HashSet};

use rand::RngExt as _;
use serde_json::{Value, json};

use super::random_conversation::{Conversation, Listener, ROOM as CHAT};
use super::*;

/// Number of seeds.
const RUNS: u64 = 400;
/// Number of events for each seed.
const STEPS: u32 = 550;

/// How the client gets the conversation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setting {
    /// It catches up, as by default. The program joins and leaves at random.
    Member,
    /// It tries to catch up, but a rule refuses the history.
    NoHistory,
    /// It does not catch up, and so knows of no membership. The program joins at its start.
    Joined,
}

/// A text from the client that the server has not read.
struct Unread {
    text: String,
    /// The top of the conversation when it was written.
    top: u64,
}

/// The server's state of a connection.
#[derive(Default)]
struct Peer {
    welcomed: bool,
    /// The last offset sent on the connection.
    cursor: u64,
    /// The last offset sent from the room, after a join.
    in_room: Option<u64>,
    in_chat: Listener,
    unread: VecDeque<Unread>,
}

struct World {
    script: Script,
    random: StdRng,
    setting: Setting,
    chat: Conversation,
    peers: BTreeMap<ConnectionId, Peer>,
    /// Messages in the inbox; their ids are their offsets.
    stored: u64,
    /// Offsets that the program has taken.
    given: Vec<u64>,
    /// Messages in the room; their ids are their offsets.
    said: u64,
    /// Offsets of the room that the program has taken.
    heard: Vec<u64>,
    /// Requests by number: the id, and whether it is repeatable.
    requests: HashMap<u64, (u32, bool)>,
    made: u32,
    settled: HashSet<u64>,
    /// Ids of requests in the order in which the server first read them.
    first_read: Vec<u32>,
    read_once: HashSet<u32>,
    /// Ids of requests that the server has accepted, with or without a receipt.
    taken: HashSet<u32>,
    /// Ids of requests that the server has refused at least once.
    rejected: HashSet<u32>,
    /// Ids of requests that failed definitely.
    definite: HashSet<u32>,
}

impl World {
    fn new(seed: u64) -> Self {
        let setting = match seed % 4 {
            0 => Setting::Joined,
            1 => Setting::NoHistory,
            _ => Setting::Member,
        };
        let script = Script::of(&["a:1", "b:2"], |options| {
            options.catch_up = setting != Setting::Joined;
            options.keep_trying = true;
            options.events_ahead = 5;
        });
        let mut world = Self {
            script,
            random: StdRng::seed_from_u64(seed),
            setting,
            chat: Conversation::default(),
            peers: BTreeMap::new(),
            stored: 0,
            given: Vec::new(),
            said: 0,
            heard: Vec::new(),
            requests: HashMap::new(),
            made: 0,
            settled: HashSet::new(),
            first_read: Vec::new(),
            read_once: HashSet::new(),
            taken: HashSet::new(),
            rejected: HashSet::new(),
            definite: HashSet::new(),
        };
        let number = world.script.join("join", "r", Some(0));
        world.requests.insert(number, (0, true));
        if setting == Setting::Joined {
            world.begin_joined();
        }
        world.look();
        world
    }

    /// Joins the conversation before it has messages. Those before the receipt of a first join would come twice.
    fn begin_joined(&mut self) {
        let number = self.script.join("chat", CHAT, Some(0));
        self.requests.insert(number, (0, true));
        self.settle();
    }

    /// Processes the machine's outputs.
    fn look(&mut self) {
        for output in self.script.outputs() {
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
                        assert!(self.given.last().is_some_and(|given| acked <= *given));
                    }
                    // Texts on a connection that has just broken are lost.
                    if let Some(peer) = self.peers.get_mut(&connection) {
                        assert!(peer.welcomed, "{text} before the welcome");
                        let top = self.chat.top();
                        peer.unread.push_back(Unread { text, top });
                    }
                }
                Output::Settle(number, outcome) => {
                    assert!(self.settled.insert(number), "{number} settled twice");
                    let (id, repeatable) = self.requests[&number];
                    let excused = !repeatable || self.rejected.contains(&id);
                    assert!(outcome.is_ok() || excused, "{id}: {outcome:?}");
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

    fn any(&mut self, welcomed: bool) -> Option<ConnectionId> {
        let peers = self.peers.iter();
        let fitting: Vec<_> = peers
            .filter(|(_, peer)| peer.welcomed == welcomed)
            .collect();
        let index = self.random.random_range(0..fitting.len().max(1));
        fitting.get(index).map(|(connection, _)| **connection)
    }

    fn step(&mut self) {
        match self.random.random_range(0..140) {
            0..12 => self.stored += 1,
            12..20 => self.said += 1,
            20..33 => self.deliver(),
            33..40 => self.deliver_in_room(),
            40..55 | 123..131 => self.take(),
            55..65 => self.ask(),
            65..78 | 115..123 => self.read(),
            78..84 => self.answer_attempt(),
            84..88 => self.move_session(),
            88..91 => self.end(),
            91..101 => self.chat.write(&mut self.random),
            101..113 => self.deliver_in_any_chat(),
            113..115 => self.join_or_leave(),
            _ => {
                let time = self.random.random_range(0..2000);
                self.script.pass(Duration::from_millis(time));
            }
        }
        self.look();
    }

    fn deliver(&mut self) {
        if let Some(connection) = self.any(true)
            && self.script.machine.has_room_for_events()
            && let Some(peer) = self.peers.get_mut(&connection)
            && peer.cursor < self.stored
        {
            peer.cursor += 1;
            let offset = peer.cursor;
            let id = offset.to_string();
            self.script.input(connection, Input::Heard);
            self.script.message(connection, &id, Some(offset));
        }
    }

    fn deliver_in_room(&mut self) {
        if let Some(connection) = self.any(true)
            && self.script.machine.has_room_for_events()
            && let Some(peer) = self.peers.get_mut(&connection)
            && let Some(cursor) = &mut peer.in_room
            && *cursor < self.said
        {
            *cursor += 1;
            let offset = *cursor;
            self.script.input(connection, Input::Heard);
            let id = offset.to_string();
            self.script.in_room(connection, "r", &id, Some(offset));
        }
    }

    fn take(&mut self) {
        let is_of_chat = |event: &Event| {
            event
                .stream_and_position()
                .is_some_and(|found| room_of(found.0) == Some(CHAT))
        };
        match self.script.event() {
            Some(event) if is_of_chat(&event) => self.chat.apply(event),
            Some(Event::Message(message)) => {
                let id = message.id.parse().unwrap();
                match message.room() {
                    Some(_) => self.heard.push(id),
                    None => self.given.push(id),
                }
            }
            Some(Event::RoomGap { room }) => {
                let is_excused = room == CHAT && self.setting == Setting::NoHistory;
                assert!(is_excused, "unexpected gap in {room}");
                self.chat.gaps += 1;
            }
            Some(Event::Error { message, .. }) => panic!("{message}"),
            _ => {}
        }
    }

    /// Sends a session its next entry of the conversation. Returns whether there was one.
    fn deliver_in_chat(&mut self, connection: ConnectionId) -> bool {
        let peer = self.peers.get_mut(&connection).unwrap();
        let Some(entry) = self.chat.next(&mut peer.in_chat) else {
            return false;
        };
        let current = self.script.machine.current.as_ref();
        if entry["type"] == "message" && current.is_some_and(|current| current.id == connection) {
            self.chat.received.insert(entry["offset"].as_u64().unwrap());
        }
        self.script.text(connection, &entry.to_string());
        true
    }

    fn deliver_in_any_chat(&mut self) {
        if let Some(connection) = self
            .any(true)
            .filter(|_| self.script.machine.has_room_for_events())
        {
            self.deliver_in_chat(connection);
        }
    }

    /// Lets the program join or leave the conversation, which must change nothing in its events.
    fn join_or_leave(&mut self) {
        if self.setting != Setting::Member || !self.script.machine.catch_up.is_member(CHAT) {
            return;
        }
        let id = format!("j{}", self.script.asked);
        let number = if self.random.random_bool(0.5) {
            self.script.join(&id, CHAT, None)
        } else {
            self.script.leave(&id, CHAT)
        };
        self.requests.insert(number, (0, true));
    }

    /// Lets a session into a room, and returns the outcome.
    fn let_in(&mut self, connection: ConnectionId, join: &Value) -> Value {
        let peer = self.peers.get_mut(&connection).unwrap();
        let since = join["since"]["offset"].as_u64();
        let offset = if join["room"] == CHAT {
            peer.in_chat.join(since, self.chat.top())
        } else {
            *peer.in_room.insert(since.unwrap())
        };
        json!({"room": join["room"], "epoch": "e", "offset": offset, "recovered": since.map(|_| true)})
    }

    /// Answers a join. One for a list of rooms may have temporary refusals.
    fn answer_join(&mut self, connection: ConnectionId, join: &Value) -> Value {
        let mut receipt = if let Some(rooms) = join["rooms"].as_array() {
            let outcome = |room: &Value| {
                if self.random.random_bool(0.7) {
                    return self.let_in(connection, room);
                }
                json!({"room": room["room"], "error": {"code": "unreachable", "message": "x", "retry": true}})
            };
            json!({"rooms": rooms.iter().map(outcome).collect::<Vec<_>>()})
        } else {
            self.let_in(connection, join)
        };
        receipt["type"] = "receipt".into();
        receipt["id"] = join["id"].clone();
        receipt["status"] = "joined".into();
        receipt
    }

    /// Answers a request that is no message. A reply may overtake live entries, and they may overtake it.
    fn answer(&mut self, connection: ConnectionId, Unread { text, top }: Unread) {
        let request: Value = text.parse().unwrap();
        let Some(id) = request["id"].as_str() else {
            return;
        };
        let top = self.random.random_range(top..=self.chat.top());
        let reply = match request["type"].as_str().unwrap() {
            "join" => self.answer_join(connection, &request),
            "leave" => {
                self.peers.get_mut(&connection).unwrap().in_chat.leave();
                json!({"type": "receipt", "id": id, "status": "left"})
            }
            "rooms" | "history" if self.random.random_bool(0.1) => {
                return self.script.rejected(connection, id, true);
            }
            "rooms" => {
                // A client that has had no list on its first connection can only begin at the read position.
                let current = self.script.machine.current.as_ref();
                let is_first = self.script.machine.stats.reconnects == 0;
                self.chat.reads_elsewhere |=
                    is_first && current.is_some_and(|current| current.id == connection);
                self.chat.list(id, top, &self.peers[&connection].in_chat)
            }
            "history" if self.setting == Setting::NoHistory => {
                return self.script.rejected(connection, id, false);
            }
            "history" => {
                let since = request["since"]["offset"].as_u64().unwrap();
                self.chat
                    .page(id, since, top, self.random.random_range(1..8))
            }
            other => panic!("{other}"),
        };
        self.script.text(connection, &reply.to_string());
    }

    fn ask(&mut self) {
        self.made += 1;
        let repeatable = self.random.random_bool(0.5);
        let number = self.script.request(&self.made.to_string(), repeatable);
        self.requests.insert(number, (self.made, repeatable));
    }

    fn read(&mut self) {
        let Some(connection) = self
            .any(true)
            .filter(|_| self.script.machine.has_room_for_events())
        else {
            return;
        };
        let peer = self.peers.get_mut(&connection).unwrap();
        let Some(unread) = peer.unread.pop_front() else {
            return;
        };
        self.script.input(connection, Input::Heard);
        let Ok(id) = unread.text.parse::<u32>() else {
            return self.answer(connection, unread);
        };
        let first = self.read_once.insert(id);
        let mut made = self.requests.values();
        let repeatable = made.any(|(made, repeatable)| *made == id && *repeatable);
        assert!(first || repeatable, "a qos 0 message came twice");
        if first && repeatable {
            self.first_read.push(id);
        }
        if self.random.random_bool(0.1) {
            self.rejected.insert(id);
            self.script
                .failed(connection, &id.to_string(), "unreachable");
            return;
        }
        self.taken.insert(id);
        // The receipt may be lost with its connection.
        if self.random.random_bool(0.1) {
            self.peers.remove(&connection);
            self.script.broken(connection);
        } else {
            self.script.sent(connection, &id.to_string());
        }
    }

    fn answer_attempt(&mut self) {
        let Some(connection) = self.any(false) else {
            return;
        };
        match self.random.random_range(0..10) {
            0..6 => self.welcome(connection),
            6..8 => {
                self.peers.remove(&connection);
                let url = "//c:3/ws?user=alice&hop=1";
                self.script.redirected(connection, url);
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
        if let Some(connection) = self.any(true) {
            let after_ms = self.random.random_range(0..1000);
            let text = format!(
                r#"{{"type":"redirect","url":"ws://c:3/ws","reason":"moved","after_ms":{after_ms}}}"#
            );
            self.script.text(connection, &text);
        }
    }

    fn end(&mut self) {
        let welcomed = self.random.random_bool(0.7);
        if let Some(connection) = self.any(welcomed) {
            self.peers.remove(&connection);
            if self.random.random_bool(0.5) {
                self.script.broken(connection);
            } else {
                self.script.closed(connection, 4307);
            }
        }
    }

    /// Ends all failures. Everything has to arrive.
    fn settle(&mut self) {
        for _ in 0..20_000 {
            if self.settled.len() == self.requests.len()
                && self.given.len() as u64 == self.stored
                && self.heard.len() as u64 == self.said
                && self.chat.is_complete()
            {
                return;
            }
            match self.random.random_range(0..9) {
                0..2 => self.deliver(),
                2 => self.deliver_in_room(),
                3..5 => self.take(),
                5 => self.read(),
                6 => {
                    if let Some(connection) = self.any(false) {
                        self.welcome(connection);
                    }
                }
                7 => self.deliver_in_any_chat(),
                _ => self.script.pass(Duration::from_millis(100)),
            }
            self.look();
        }
        panic!(
            "{} of {} requests settled, {} of {} inbox messages taken, {} of {} room messages taken, {:?}",
            self.settled.len(),
            self.requests.len(),
            self.given.len(),
            self.stored,
            self.heard.len(),
            self.said,
            self.chat
        );
    }
}

#[test]
fn random_faults_cause_no_loss_repeats_or_disorder() {
    let mut definite = 0;
    for seed in 0..RUNS {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
        world.settle();
        assert!(world.given.iter().copied().eq(1..=world.stored));
        assert!(world.heard.iter().copied().eq(1..=world.said));
        assert!(world.first_read.is_sorted(), "{:?}", world.first_read);
        let wrong: Vec<_> = world.definite.intersection(&world.taken).collect();
        assert!(wrong.is_empty(), "accepted despite an error: {wrong:?}");
        definite += world.definite.len();
    }
    assert!(definite > 0, "no request failed definitely");
}
