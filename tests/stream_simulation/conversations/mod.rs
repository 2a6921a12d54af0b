//! Conversations: backends change members, and clients send, change and read messages. What they are shown is compared with
//! a model of what they have done.
//!
//! The model knows only when each request began and ended. So it gives bounds, which meet whenever nothing is under way.
//!
//! Not covered: the rights `r`, a `join` that rests on a membership, clocks that differ, and the cancel after 60 s.
//!
//! | files | subject |
//! | --- | --- |
//! | `fact` | a request with its times, and what a loss means for it |
//! | `model`, `text` | one conversation: who is a member, what is unread, and which texts a message may have |
//! | `backend`, `writer`, `viewer` | those who act: backends, and the two halves of a client |
//! | `lists`, `verdict` | checks of each list of rooms, and those after the last fault |

mod backend;
mod fact;
mod lists;
mod model;
mod text;
mod verdict;
mod viewer;
mod writer;

use std::collections::BTreeMap;

use rand::RngExt as _;
use ringpost::id::StreamKey;
use ringpost::protocol::Page;
use ringpost::protocol::conversation::RoomsQuery;
use ringpost::router::{Batches, Router};
use ringpost::store::Position;
use serde_json::Value;

use self::backend::Call;
use self::fact::LastLoss;
use self::model::Conversation;
pub use self::text::PADDING;
use self::viewer::View;
use self::writer::Write;
use super::client::Say;
use super::ledger::Target;
use super::rooms::room_name;
use super::world::{Event, Pid, World};

/// The model of all conversations, and the state of those who act in them.
#[derive(Default)]
pub struct Chat {
    rooms: Vec<Conversation>,
    calls: Vec<Call>,
    /// One for each client.
    devices: Vec<Device>,
    pub checks: Checks,
}

impl Chat {
    /// Notes that a message may be changed although its room has dropped it.
    pub fn note_amendment(&mut self, room: &StreamKey, id: &str) {
        let room = self
            .rooms
            .iter_mut()
            .find(|it| it.key == *room)
            .expect("a conversation");
        room.amended.insert(id[1..].parse().expect("a number"));
    }

    /// Returns true if a backend has begun to erase this stream.
    pub fn has_erasure(&self, stream: Target) -> bool {
        let key = stream.key();
        (self.rooms.iter()).any(|room| room.key == key && !room.erasures.is_empty())
    }

    /// Returns the room, the id and the time of each accepted message.
    pub fn accepted(&self) -> impl Iterator<Item = (Target, String, u64)> {
        self.rooms.iter().enumerate().flat_map(|(room, it)| {
            let accepted = it
                .messages
                .iter()
                .enumerate()
                .filter(|it| it.1.sent.is_confirmed);
            accepted.map(move |(number, it)| {
                (
                    Target::Room(room),
                    format!("{}{number}", writer::letter(room)),
                    it.sent.began,
                )
            })
        })
    }

    /// Returns the number of messages, and of those that were accepted.
    pub fn messages(&self) -> (usize, usize) {
        let all = self.rooms.iter().flat_map(|room| &room.messages);
        (
            all.clone().count(),
            all.filter(|it| it.sent.is_confirmed).count(),
        )
    }
}

/// How often a check was made. A run prints the sums, so a check that no longer applies is seen.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Checks {
    /// Counts of unread messages.
    pub counts: u64,
    /// Those of them for which the model allows only one value.
    pub exact_counts: u64,
    pub texts: u64,
    /// Accepted messages at a consumer of the feed.
    pub events: u64,
}

impl Checks {
    pub fn add(&mut self, other: Self) {
        self.counts += other.counts;
        self.exact_counts += other.exact_counts;
        self.texts += other.texts;
        self.events += other.events;
    }
}

/// What a client knows of conversations.
#[derive(Default)]
struct Device {
    /// The client catches up by `join`, and so has a right of its own. Otherwise it uses `history`.
    joins: bool,
    views: BTreeMap<usize, View>,
    /// Sends and changes without a final outcome.
    writes: Vec<Write>,
    /// The requests on the present connection that have no reply, each with its time.
    asked: BTreeMap<String, (Ask, u64)>,
    requests: u64,
    welcomed_at: u64,
    /// The last list that had all rooms, with the time of its request.
    list: Option<(Value, u64)>,
}

/// A client's request about conversations.
#[derive(Debug, Clone, Copy)]
pub enum Ask {
    Write(Write),
    Rooms,
    History { room: usize, since: Position },
    Join { room: usize, since: Position },
    Read { room: usize, number: usize },
}

/// Returns the number in a name such as `r2` or `m17`.
fn number_in(name: &Value, prefix: &str) -> Option<usize> {
    name.as_str()?.strip_prefix(prefix)?.parse().ok()
}

impl World {
    pub fn make_conversations(&mut self) {
        if self.scenario.conversations == 0 {
            return;
        }
        let may_drop = self.scenario.rooms_forget();
        let rooms = (0..self.scenario.conversations)
            .map(|it| Conversation::new(Target::Room(it).key(), may_drop));
        self.chat.rooms = rooms.collect();
        let devices = self.clients.iter().map(|_| Device {
            joins: self.rng.random_bool(0.25),
            ..Device::default()
        });
        self.chat.devices = devices.collect();
        self.after(0, Event::Backend);
    }

    fn last_loss(&self, stream: Target) -> LastLoss {
        LastLoss(self.losses(stream).last().map(|loss| loss.decided_at))
    }

    /// Lets a client begin on a new connection.
    pub fn chat_welcomed(&mut self, client: usize) {
        let device = &mut self.chat.devices[client];
        device.asked.clear();
        device.welcomed_at = self.now;
        device.views.values_mut().for_each(View::reconnect);
        self.ask(client, Ask::Rooms);
        self.repeat_writes(client);
    }

    /// Lets a client do its next actions.
    pub fn chat_wake(&mut self, client: usize) {
        self.repeat_writes(client);
        self.catch_up(client);
        if self.quiet {
            return;
        }
        self.write_more(client);
        if self.rng.random_bool(0.3) {
            let room = self.rng.random_range(0..self.chat.rooms.len());
            self.read(client, room);
        }
        if self.rng.random_bool(0.4) {
            self.ask(client, Ask::Rooms);
        }
    }

    fn ask(&mut self, client: usize, ask: Ask) {
        let connection = self.clients[client].connection;
        let Some(id) = connection.filter(|id| self.connections[*id].welcomed) else {
            return;
        };
        if let Ask::Write(write) = ask {
            self.fact_of(write).attempts += 1;
        }
        let device = &mut self.chat.devices[client];
        device.requests += 1;
        let name = match &ask {
            Ask::Write(write) => write.id(),
            _ => format!("q{}", device.requests),
        };
        device.asked.insert(name.clone(), (ask, self.now));
        self.say(id, Say::Chat(name, ask));
    }

    /// Handles a request at the node, as its session would.
    pub fn chat_request(&mut self, id: usize, router: &Router, name: &str, ask: Ask) {
        let session = self.connections[id].session.clone();
        let Some(session) = session.filter(|it| !it.outbox().is_closing()) else {
            return;
        };
        match ask {
            Ask::Write(write) => {
                let mut batches = Batches::default();
                router.enqueue(&session, &self.request_for(write), &mut batches);
                router.flush(&session, &mut batches);
            }
            Ask::Rooms => router.rooms(&session, name, RoomsQuery::default()),
            Ask::History { room, since } => {
                let page = Page {
                    at: Some(since),
                    is_latest: false,
                    limit: if self.quiet { 1000 } else { 20 },
                    with_changes: true,
                };
                match session.member_status(&room_name(room)).grant() {
                    // The session would refuse it.
                    None => self.forget_request(id, name),
                    grant => router.history_by(&session, name, Some(room_name(room)), page, grant),
                }
            }
            Ask::Join { room, since } => {
                self.ask_to_join(id, router, name, vec![(room, Some(since))]);
            }
            Ask::Read { room, number } => {
                let at = self.chat.rooms[room].reads[number].position;
                router.mark_read(&session, name, room_name(room), Some(at));
            }
        }
    }

    fn forget_request(&mut self, id: usize, name: &str) {
        let client = self.connections[id].client;
        if self.clients[client].connection == Some(id) {
            self.chat.devices[client].asked.remove(name);
        }
    }

    /// Handles a frame that a client gets. Returns false if it is not about conversations.
    pub fn chat_hears(&mut self, id: usize, value: &Value) -> bool {
        let client = self.connections[id].client;
        let Some(device) = self.chat.devices.get_mut(client) else {
            return false;
        };
        match value["type"].as_str().unwrap_or_default() {
            "receipt" | "rooms" | "history" => {
                let name = value["id"].as_str().unwrap_or_default();
                match device.asked.remove(name) {
                    None => return false,
                    Some((Ask::Write(write), _)) => self.written(id, write, value),
                    Some((Ask::Rooms, at)) => self.listed(id, at, value),
                    Some((Ask::History { room, since }, at)) => {
                        self.paged(id, room, (since, at), value);
                    }
                    Some((Ask::Join { room, since }, _)) => self.has_joined(id, room, since, value),
                    Some((Ask::Read { room, number }, _)) => self.has_read(id, room, number, value),
                }
            }
            "message" | "changed" | "appended" => match number_in(&value["stream"], "room:r") {
                Some(room) => self.hears_live(id, room, value),
                None => return false,
            },
            "member" => self.hears_of_member(id, value),
            "error" => match number_in(&value["room"], "r") {
                Some(room) if value["code"] == "unknown" => self.hears_of_live_gap(id, room, value),
                _ => return false,
            },
            "read" | "joined" | "left" => {}
            _ => return false,
        }
        true
    }

    /// Notes the order in which a node has the messages. Only that says what a position covers.
    pub fn note_orders(&mut self, pid: Pid) {
        let Some(process) = self.machines[pid.machine].process.as_ref() else {
            return;
        };
        for room in &mut self.chat.rooms {
            process
                .router
                .look_at(self.rings.partition(&room.key), |it| {
                    if let Some(copy) = it.copy() {
                        room.note_order(copy, self.now);
                    }
                });
        }
    }
}
