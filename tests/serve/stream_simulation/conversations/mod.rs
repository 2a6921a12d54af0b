//! The conversations workload. Backends add and remove members while clients send, change and read
//! messages, and everything that a client observes is compared with a model of those requests.
//!
//! The model knows only when each request started and ended, not when it took effect. It therefore
//! yields a range of allowed results, which narrows to one whenever no request is in flight.
//!
//! - `span` records a request's timing and outcome, and how a loss affects it.
//! - `model`, `text` and `fields` model one conversation: its members and unread counts, the
//!   possible contents of each message, and its reactions, data and preferences.
//! - `backend`, `writer`, `patcher` and `viewer` are the actors: backends, and apps that write,
//!   react and read. `lulls` pauses them, so that rooms are passivated.
//! - `lists`, `values`, `final_checks` and `archived` check room lists, field values, and the final
//!   state of the owners and the database.
//!
//! Not covered: the read-only permission `r`, a Rust client `join` that relies on membership, clock
//! skew, the 60 s timeout of open messages, data size limits, reactions from more than 20 users,
//! erasing a user who has sent messages, and the messages that a passivation drops from memory.

mod archived;
mod backend;
mod fields;
mod final_checks;
mod lists;
mod lulls;
mod model;
mod patcher;
mod span;
mod text;
mod values;
mod viewer;
mod writer;

use std::collections::BTreeMap;

use rand::RngExt as _;
use ringpost::client::machine::RequestKind;
use ringpost::client::{Position, SendError};
use ringpost_engine::router::Router;
use serde_json::{Value, json};

use self::backend::Call;
use self::model::Conversation;
use self::patcher::DataCall;
use self::span::LastLoss;
pub use self::span::Span;
pub use self::text::{PADDING, Text, joined_parts};
pub use self::values::LiveData;
pub use self::viewer::{Entry, LiveRoom};
use self::viewer::{Following, View};
use self::writer::Write;
use super::client;
use super::ledger::Target;
use super::world::{Event, Pid, World};

/// The model of all conversations, and the state of the actors.
#[derive(Default)]
pub struct Chat {
    rooms: Vec<Conversation>,
    calls: Vec<Call>,
    data_call: Option<DataCall>,
    /// Indexed by client.
    devices: Vec<Device>,
    /// When the latest lull ends.
    lull_until: u64,
    pub checks: Checks,
}

impl Chat {
    /// Returns whether a backend has started to erase this stream.
    pub fn has_erasure(&self, stream: Target) -> bool {
        let key = stream.key();
        self.rooms
            .iter()
            .any(|room| room.key == key && !room.erasures.is_empty())
    }

    /// Returns the room, ID and send time of every accepted message.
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
                        message.sent.started_at,
                    )
                })
            })
    }

    /// Returns the number of messages sent and the number accepted.
    pub fn messages(&self) -> (usize, usize) {
        let all = self.rooms.iter().flat_map(|room| &room.messages);
        (
            all.clone().count(),
            all.filter(|message| message.sent.is_confirmed).count(),
        )
    }
}

/// How often each kind of check ran. The totals are printed and asserted, so that a check cannot
/// silently become vacuous.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Checks {
    /// Unread counts.
    pub counts: u64,
    /// Unread counts for which the model allowed only one value.
    pub exact_counts: u64,
    pub texts: u64,
    /// Nonzero mention counts for which the model allowed only one value.
    pub exact_mentions: u64,
    /// Reactions that the model required to be present.
    pub exact_reactions: u64,
    /// Data and preference fields for which the model allowed only one, non-initial value.
    pub exact_data: u64,
    /// Counts in `reacted` events.
    pub reacted: u64,
    /// Field changes that a device had to be notified of.
    pub notified: u64,
    /// Accepted messages found at a feed consumer.
    pub events: u64,
    /// Messages in the database that were compared with the model.
    pub archived: u64,
    pub passivations: u64,
    pub activations: u64,
    /// Failovers of the database that lost its latest transactions.
    pub rollbacks: u64,
    pub accepted_losses: u64,
}

impl Checks {
    /// Adds a node's passivations and activations, once it has stopped or the run has ended.
    pub fn count_moves(&mut self, router: &Router) {
        self.passivations += router.counters().passivations.get();
        self.activations += router.counters().activations.get();
    }

    pub fn add(&mut self, other: Self) {
        self.counts += other.counts;
        self.exact_counts += other.exact_counts;
        self.texts += other.texts;
        self.exact_mentions += other.exact_mentions;
        self.exact_reactions += other.exact_reactions;
        self.exact_data += other.exact_data;
        self.reacted += other.reacted;
        self.notified += other.notified;
        self.events += other.events;
        self.archived += other.archived;
        self.passivations += other.passivations;
        self.activations += other.activations;
        self.rollbacks += other.rollbacks;
        self.accepted_losses += other.accepted_losses;
    }
}

/// An app's conversation state.
#[derive(Default)]
struct Device {
    views: BTreeMap<usize, View>,
    /// Sends and changes that have no final outcome yet. They survive an app restart.
    writes: Vec<Write>,
    /// The latest room list in which no room was unavailable, and when it was requested.
    list: Option<(Value, u64)>,
}

/// A conversation-related request from an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChatRequest {
    Write(Write),
    /// `number` is the index into the room's patches.
    Patch {
        room: usize,
        number: usize,
    },
    /// A duplicate of a patch that was already confirmed.
    DuplicatePatch,
    Rooms,
    Members,
    History,
    /// `number` is the index into the room's reads.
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
        let may_drop = self.scenario.rooms_may_drop();
        let rooms = (0..self.scenario.conversations)
            .map(|room| Conversation::new(Target::Room(room).key(), may_drop));
        self.chat.rooms = rooms.collect();
        self.chat
            .devices
            .resize_with(self.clients.len(), Device::default);
        self.after(0, Event::Backend);
    }

    fn last_loss(&self, stream: Target) -> LastLoss {
        LastLoss(self.lost_at(stream))
    }

    /// Runs an app's next conversation actions. Apps that use a Centrifugo SDK only receive.
    pub fn act_in_conversations(&mut self, client: usize) {
        if self.clients[client].behavior.uses_centrifugo {
            return;
        }
        for write in self.chat.devices[client].writes.clone() {
            if !self.awaits(client, client::Call::Chat(ChatRequest::Write(write))) {
                self.send_write(client, write);
            }
        }
        self.send_pending_patches(client);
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
            if self.permission(client, room).may_read() && !has_joined && !is_joining {
                self.join(client, room, Some(&Position::new("0", 0)));
            }
        }
        if self.is_lull() {
            return self.act_in_lull(client);
        }
        if self.quiet || self.scenario.is_dense && self.calm {
            return;
        }
        self.write_more(client);
        self.patch_more(client);
        if self.rng.random_bool(0.1)
            && !self.awaits(client, client::Call::Chat(ChatRequest::Members))
        {
            let room = format!("r{}", self.rng.random_range(0..self.chat.rooms.len()));
            let request =
                json!({"type": "members", "id": self.clients[client].next_id(), "room": room});
            self.request(
                client,
                client::Call::Chat(ChatRequest::Members),
                RequestKind::Other,
                &request,
            );
        }
        if self.rng.random_bool(0.3) {
            let room = self.rng.random_range(0..self.chat.rooms.len());
            self.read(client, room);
        }
        if self.rng.random_bool(0.4) && !self.awaits(client, client::Call::Chat(ChatRequest::Rooms))
        {
            self.list(client);
        }
        if self.rng.random_bool(0.15)
            && !self.awaits(client, client::Call::Chat(ChatRequest::History))
        {
            self.load_history(client);
        }
    }

    fn awaits(&mut self, client: usize, call: client::Call) -> bool {
        self.rust_client(client)
            .is_some_and(|library| library.awaits(call))
    }

    /// Requests a room's history from the beginning. The observer checks the page.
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
            client::Call::Chat(ChatRequest::History),
            RequestKind::Other,
            &request,
        );
    }

    /// Requests the room list. The observer checks the reply, just as it does when the library
    /// makes this request itself.
    fn list(&mut self, client: usize) {
        let request = json!({"type": "rooms", "id": self.clients[client].next_id()});
        self.request(
            client,
            client::Call::Chat(ChatRequest::Rooms),
            RequestKind::Other,
            &request,
        );
    }

    /// Handles the outcome of an app's request.
    pub fn handle_chat_outcome(
        &mut self,
        client: usize,
        chat_request: ChatRequest,
        error: Option<&SendError>,
    ) {
        match chat_request {
            ChatRequest::Write(write) => self.handle_write_outcome(client, write, error),
            ChatRequest::Read { room, number } => {
                self.handle_read_outcome(client, room, number, error);
            }
            ChatRequest::Patch { room, number } => {
                self.handle_patch_outcome(client, room, number, error);
            }
            ChatRequest::DuplicatePatch
            | ChatRequest::Rooms
            | ChatRequest::Members
            | ChatRequest::History => {}
        }
    }

    /// Records the order in which a node has stored each room's messages. The model needs this to
    /// determine which messages a read position covers.
    pub fn record_orders(&mut self, pid: Pid) {
        let Some(process) = self.machines[pid.machine].process.as_ref() else {
            return;
        };
        for room in &mut self.chat.rooms {
            process
                .router
                .inspect_partition(self.rings.partition(&room.key), |partition| {
                    if let Some(replica) = partition.replica() {
                        room.record_order(replica, self.now);
                    }
                });
        }
    }
}
