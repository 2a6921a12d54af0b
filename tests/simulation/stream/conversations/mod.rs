//! Conversations: backends change members, and clients send, change and read messages. What they are shown is compared with
//! a model of what they have done.
//!
//! The model knows only when each request began and ended. So it gives bounds, which meet whenever nothing is under way.
//!
//! Not covered: the rights `r`, a `join` of the Rust client that rests on a membership, clocks that differ, the cancel after 60 s,
//! the limits of data, reactions of more than 20 users, and the erasure of a user who has sent messages.
//!
//! | files | subject |
//! | --- | --- |
//! | `fact` | a request with its times, and what a loss means for it |
//! | `model`, `text` | one conversation: who is a member, what is unread, and which texts a message may have |
//! | `fields` | which reactions, data and settings there may be |
//! | `backend`, `writer`, `patcher`, `viewer` | those who act: backends, and programs that write, react and read |
//! | `lists`, `values`, `verdict` | checks of each list of rooms, of reactions, data and settings, and those after the last fault |

mod backend;
mod fact;
mod fields;
mod lists;
mod model;
mod patcher;
mod text;
mod values;
mod verdict;
mod viewer;
mod writer;

use std::collections::BTreeMap;

use rand::RngExt as _;
use ringpost::client::machine::RequestKind;
use ringpost::client::{Position, SendError};
use ringpost::id::StreamKey;
use serde_json::{Value, json};

use self::backend::Call;
pub use self::fact::Fact;
use self::fact::LastLoss;
use self::model::Conversation;
use self::patcher::DataCall;
pub use self::text::{PADDING, Text, joined_parts};
pub use self::values::LiveData;
pub use self::viewer::{Entry, LiveRoom};
use self::viewer::{Following, View};
use self::writer::Write;
use super::client;
use super::ledger::Target;
use super::world::{Event, Pid, World};

/// The model of all conversations, and the state of those who act in them.
#[derive(Default)]
pub struct Chat {
    rooms: Vec<Conversation>,
    calls: Vec<Call>,
    data_call: Option<DataCall>,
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
            .find(|conversation| conversation.key == *room)
            .expect("a conversation");
        room.amended.insert(id[1..].parse().expect("a number"));
    }

    /// Returns true if a backend has begun to erase this stream.
    pub fn has_erasure(&self, stream: Target) -> bool {
        let key = stream.key();
        self.rooms
            .iter()
            .any(|room| room.key == key && !room.erasures.is_empty())
    }

    /// Returns the room, the id and the time of each accepted message.
    pub fn accepted(&self) -> impl Iterator<Item = (Target, String, u64)> {
        self.rooms
            .iter()
            .enumerate()
            .flat_map(|(room, conversation)| {
                let accepted = conversation
                    .messages
                    .iter()
                    .enumerate()
                    .filter(|numbered| numbered.1.sent.is_confirmed);
                accepted.map(move |(number, message)| {
                    (
                        Target::Room(room),
                        format!("{}{number}", writer::letter(room)),
                        message.sent.began,
                    )
                })
            })
    }

    /// Returns the number of messages, and of those that were accepted.
    pub fn messages(&self) -> (usize, usize) {
        let all = self.rooms.iter().flat_map(|room| &room.messages);
        (
            all.clone().count(),
            all.filter(|message| message.sent.is_confirmed).count(),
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
    /// Counts of mentions for which the model allows only one value, other than 0.
    pub exact_mentions: u64,
    /// Reactions that the model requires.
    pub exact_reactions: u64,
    /// Fields of data and settings for which the model allows only one value, other than the first.
    pub exact_data: u64,
    /// Counts in a `reacted`.
    pub reacted: u64,
    /// Fields that a device had to be told of.
    pub told: u64,
    /// Accepted messages at a consumer of the feed.
    pub events: u64,
}

impl Checks {
    pub fn add(&mut self, other: Self) {
        self.counts += other.counts;
        self.exact_counts += other.exact_counts;
        self.texts += other.texts;
        self.exact_mentions += other.exact_mentions;
        self.exact_reactions += other.exact_reactions;
        self.exact_data += other.exact_data;
        self.reacted += other.reacted;
        self.told += other.told;
        self.events += other.events;
    }
}

/// What a program knows of conversations.
#[derive(Default)]
struct Device {
    views: BTreeMap<usize, View>,
    /// Sends and changes without a final outcome. They outlast a restart of the program.
    writes: Vec<Write>,
    /// The last list that had all rooms, with the time of its request.
    list: Option<(Value, u64)>,
}

/// A program's request about conversations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    Write(Write),
    /// With its number among the patches of the room.
    Patch {
        room: usize,
        number: usize,
    },
    /// A patch that was confirmed before.
    RepeatedPatch,
    Rooms,
    Members,
    History,
    /// With its number among the reads of the room.
    Read {
        room: usize,
        number: usize,
    },
}

impl World {
    pub fn make_conversations(&mut self) {
        if self.scenario.conversations == 0 {
            return;
        }
        let may_drop = self.scenario.rooms_forget();
        let rooms = (0..self.scenario.conversations)
            .map(|room| Conversation::new(Target::Room(room).key(), may_drop));
        self.chat.rooms = rooms.collect();
        self.chat
            .devices
            .resize_with(self.clients.len(), Device::default);
        self.after(0, Event::Backend);
    }

    fn last_loss(&self, stream: Target) -> LastLoss {
        LastLoss(self.losses(stream).last().map(|loss| loss.decided_at))
    }

    /// Lets a program do its next actions. Those with a library of Centrifugo only read.
    pub fn act_in_conversations(&mut self, client: usize) {
        if self.clients[client].habits.speaks_centrifugo {
            return;
        }
        for write in self.chat.devices[client].writes.clone() {
            if !self.awaits(client, client::Call::Chat(Ask::Write(write))) {
                self.send_write(client, write);
            }
        }
        self.repeat_pending_patches(client);
        for room in 0..self.chat.rooms.len() {
            let view = self.chat.devices[client].views.get(&room);
            let has_joined = view.is_some_and(|view| view.following == Following::Joined);
            let is_joining = self.awaits(
                client,
                client::Call::Join {
                    room,
                    resumes: true,
                },
            );
            if self.right(client, room).may_read() && !has_joined && !is_joining {
                self.join(client, room, Some(&Position::new("0", 0)));
            }
        }
        if self.quiet || self.scenario.is_dense && self.calm {
            return;
        }
        self.write_more(client);
        self.patch_more(client);
        if self.rng.random_bool(0.1) && !self.awaits(client, client::Call::Chat(Ask::Members)) {
            let room = format!("r{}", self.rng.random_range(0..self.chat.rooms.len()));
            let request =
                json!({"type": "members", "id": self.clients[client].next_id(), "room": room});
            self.request(
                client,
                client::Call::Chat(Ask::Members),
                RequestKind::Other,
                &request,
            );
        }
        if self.rng.random_bool(0.3) {
            let room = self.rng.random_range(0..self.chat.rooms.len());
            self.read(client, room);
        }
        if self.rng.random_bool(0.4) && !self.awaits(client, client::Call::Chat(Ask::Rooms)) {
            self.list(client);
        }
        if self.rng.random_bool(0.15) && !self.awaits(client, client::Call::Chat(Ask::History)) {
            self.load_history(client);
        }
    }

    fn awaits(&mut self, client: usize, call: client::Call) -> bool {
        self.rust_client(client)
            .is_some_and(|library| library.awaits(call))
    }

    /// Lets a program ask for a room's history from its beginning. The observer checks the page.
    fn load_history(&mut self, client: usize) {
        let request = json!({
            "type": "history",
            "id": self.clients[client].next_id(),
            "stream": format!("room:r{}", self.rng.random_range(0..self.chat.rooms.len())),
            "since": {"epoch": "0", "offset": 0},
            "limit": 1000,
        });
        self.request(
            client,
            client::Call::Chat(Ask::History),
            RequestKind::Other,
            &request,
        );
    }

    /// Lets a program ask for its rooms. The observer checks the reply, as it does that to the library's own requests.
    fn list(&mut self, client: usize) {
        let request = json!({"type": "rooms", "id": self.clients[client].next_id()});
        self.request(
            client,
            client::Call::Chat(Ask::Rooms),
            RequestKind::Other,
            &request,
        );
    }

    /// Handles the outcome of a program's request.
    pub fn take_chat_outcome(&mut self, client: usize, ask: Ask, error: Option<&SendError>) {
        match ask {
            Ask::Write(write) => self.written(client, write, error),
            Ask::Read { room, number } => self.take_read_outcome(client, room, number, error),
            Ask::Patch { room, number } => self.take_patch_outcome(client, room, number, error),
            Ask::RepeatedPatch | Ask::Rooms | Ask::Members | Ask::History => {}
        }
    }

    /// Notes the order in which a node has the messages. Only that says what a position covers.
    pub fn note_orders(&mut self, pid: Pid) {
        let Some(process) = self.machines[pid.machine].process.as_ref() else {
            return;
        };
        for room in &mut self.chat.rooms {
            process
                .router
                .look_at(self.rings.partition(&room.key), |partition| {
                    if let Some(copy) = partition.copy() {
                        room.note_order(copy, self.now);
                    }
                });
        }
    }
}
