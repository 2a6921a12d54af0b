//! Generates the requests with which clients send, change and read messages, and checks their
//! receipts.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::client::machine::{OpenMessage, RequestKind};
use ringpost::client::{Recipient, SendError};
use ringpost_chat::Position;
use serde_json::{Value, json};

use super::ChatRequest;
use super::model::Read;
use super::span::{LastLoss, Span};
use super::text::{Message, PADDING, Revision, Text};
use crate::client::{Call, code_of};
use crate::exemptions::Exemption;
use crate::ledger::{Target, room_name, user_id};
use crate::run::CALM;
use crate::scenario::MEMORY_AMPLE;
use crate::world::World;

/// Maximum number of messages in a room that may be passivated. Even with large bodies, they all
/// fit into the window that a passivation keeps.
const PASSIVE_MESSAGES_MAX: usize = 180;

/// A request that stores a message or changes one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Write {
    room: usize,
    message: usize,
    part: Part,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Send,
    Revision(usize),
    Cancel,
}

impl Write {
    /// Returns the request ID. A message's ID is its room's letter followed by its index.
    pub fn id(self) -> String {
        let Self { room, message, .. } = self;
        match self.part {
            // IDs must be unique on a connection, so they include the room.
            Part::Send => format!("{}{message}", letter(room)),
            Part::Revision(number) => format!("{}{message}.{number}", letter(room)),
            Part::Cancel => format!("{}{message}.c", letter(room)),
        }
    }
}

pub fn letter(room: usize) -> char {
    ('a'..'q').nth(room).expect("few rooms")
}

fn user_ids(users: &BTreeSet<usize>) -> Value {
    users
        .iter()
        .map(|user| user_id(*user).as_str().to_owned())
        .collect()
}

/// Returns an append request that adds the word for revision `number`. For a list of parts, it
/// cycles through all three forms of the request.
fn append(message: &Message, number: usize) -> Value {
    let word = format!(" {number}");
    match (message.has_parts, number % 3) {
        (true, 0) => {
            json!({"type": "append", "parts": [{"head": " "}, {"text": ""}], "text": number.to_string()})
        }
        (true, 2) => json!({"type": "append", "parts": [{"head": word, "text": ""}]}),
        _ => json!({"type": "append", "text": word}),
    }
}

impl World {
    /// Makes a client send a message, revise its own messages, or cancel an open message.
    pub(super) fn write_more(&mut self, client: usize) {
        if self.chat.devices[client].writes.len() >= self.clients[client].behavior.window {
            return;
        }
        let room = self.rng.random_range(0..self.chat.rooms.len());
        let is_in = self.chat.devices[client].views.contains_key(&room);
        let sends = self.scenario.erasable_user() != Some(self.clients[client].user)
            && (self.scenario.passivate_after.is_none()
                || self.chat.rooms[room].messages.len() < PASSIVE_MESSAGES_MAX);
        if sends && self.rng.random_bool(if is_in { 0.3 } else { 0.1 }) {
            self.send_message(client, room);
        }
        let messages = self.chat.rooms[room].messages.iter().enumerate();
        let own = messages
            .clone()
            .filter(|(_, message)| message.client == client && message.is_idle());
        let own: Vec<(usize, bool)> = own
            .map(|(number, message)| (number, message.is_growing()))
            .collect();
        let mut open = messages.filter(|(_, message)| {
            message.is_open && message.sent.is_confirmed && message.cancel.is_none()
        });
        let open = open.next_back().map(|(number, _)| number);
        for (message, _) in own.iter().filter(|candidate| candidate.1) {
            let is_done = self.rng.random_bool(0.2);
            let revision = if is_done {
                Revision::Finish
            } else {
                Revision::Append
            };
            self.revise(client, room, *message, revision);
        }
        if let Some(&(message, _)) = own.choose(&mut self.rng)
            && self.chat.rooms[room].messages[message].is_idle()
            && self.rng.random_bool(0.2)
        {
            let is_edit = self.rng.random_bool(0.6);
            let revision = if is_edit {
                Revision::Edit
            } else {
                Revision::Delete
            };
            self.revise(client, room, message, revision);
        }
        if let Some(message) = open.filter(|_| self.rng.random_bool(0.02)) {
            self.chat.rooms[room].messages[message].cancel = Some(Span::begin(self.now));
            self.begin_write(client, room, message, Part::Cancel);
        }
    }

    /// Makes a client finish its open messages. The first client, which may write to every room,
    /// also cancels those of others.
    pub(super) fn close_open_messages(&mut self, client: usize, room: usize) {
        for number in 0..self.chat.rooms[room].messages.len() {
            let message = &mut self.chat.rooms[room].messages[number];
            if message.client == client && message.is_idle() && message.is_growing() {
                self.revise(client, room, number, Revision::Finish);
            } else if client == 0
                && message.sent.is_confirmed
                && message.cancel.is_none()
                && !message.has_ended(self.now, LastLoss(None))
            {
                message.cancel = Some(Span::begin(self.now));
                self.begin_write(client, room, number, Part::Cancel);
            }
        }
    }

    fn first_body(&self, message: usize) -> String {
        let is_large = (message + 1).is_multiple_of(self.scenario.large_one_in);
        let padding_bytes = if is_large {
            self.scenario.large_bytes
        } else {
            0
        };
        let padding = String::from(PADDING).repeat(padding_bytes);
        format!("m{message}{padding}")
    }

    pub(super) fn send_message(&mut self, client: usize, room: usize) {
        let message = self.chat.rooms[room].messages.len();
        let first_word = Text::new("", &self.first_body(message)).body;
        // An open message keeps its room active.
        let open_chance = self.scenario.passivate_after.map_or(0.3, |_| 0.1);
        let is_open = self.rng.random_bool(open_chance);
        let mentions = self.choose_mentions();
        self.chat.rooms[room].messages.push(Message {
            first_word,
            client,
            user: self.clients[client].user,
            is_open,
            is_evicted: false,
            has_parts: is_open && self.rng.random(),
            is_silent: self.rng.random_bool(0.12),
            mentions: mentions.unwrap_or_default(),
            edited_mentions: BTreeMap::new(),
            sent: Span::begin(self.now),
            revisions: Vec::new(),
            cancel: None,
        });
        self.begin_write(client, room, message, Part::Send);
    }

    fn choose_mentions(&mut self) -> Option<BTreeSet<usize>> {
        let has_some = self.rng.random_bool(0.5);
        let users = (0..self.scenario.users).filter(|_| self.rng.random_bool(0.4));
        has_some.then(|| users.collect())
    }

    fn revise(&mut self, client: usize, room: usize, message: usize, revision: Revision) {
        let mentions = self
            .choose_mentions()
            .filter(|_| revision == Revision::Edit);
        let Message {
            revisions,
            edited_mentions,
            ..
        } = &mut self.chat.rooms[room].messages[message];
        edited_mentions.extend(mentions.map(|users| (revisions.len(), users)));
        revisions.push((revision, Span::begin(self.now)));
        let part = Part::Revision(revisions.len() - 1);
        self.begin_write(client, room, message, part);
    }

    fn begin_write(&mut self, client: usize, room: usize, message: usize, part: Part) {
        let write = Write {
            room,
            message,
            part,
        };
        self.chat.devices[client].writes.push(write);
        self.send_write(client, write);
    }

    /// Passes a write to the library, as either a first attempt or a retry.
    pub(super) fn send_write(&mut self, client: usize, write: Write) {
        self.fact_of(write).attempts += 1;
        let message = &self.chat.rooms[write.room].messages[write.message];
        let part = Part::Send;
        let target = Write { part, ..write }.id();
        let mut kind = match write.part {
            Part::Send => RequestKind::AtLeastOnce,
            Part::Revision(_) | Part::Cancel => RequestKind::Change,
        };
        let mut request = match write.part {
            Part::Send => {
                let text = self.first_body(write.message);
                json!({
                    "type": "send",
                    "body": if message.has_parts { json!([{"text": text}]) } else { text.into() },
                    "open": message.is_open,
                    "silent": message.is_silent,
                    "mentions": user_ids(&message.mentions),
                })
            }
            Part::Revision(number) => match message.revisions[number].0 {
                revision @ (Revision::Append | Revision::Finish) => {
                    let to = Recipient::room(room_name(write.room).as_str());
                    kind = RequestKind::Append {
                        target: Box::new(OpenMessage {
                            to,
                            id: target.clone(),
                        }),
                        is_last: false,
                    };
                    let mut request = append(message, number);
                    request["target"] = target.into();
                    request["done"] = (revision == Revision::Finish).into();
                    request
                }
                Revision::Edit => {
                    let mut request =
                        json!({"type": "edit", "target": target, "body": format!("e{number}")});
                    if let Some(users) = message.edited_mentions.get(&number) {
                        request["mentions"] = user_ids(users);
                    }
                    request
                }
                Revision::Delete => json!({"type": "delete", "target": target}),
            },
            Part::Cancel => {
                json!({"type": "cancel", "target": target, "author": user_id(message.user).as_str()})
            }
        };
        request["id"] = write.id().into();
        request["to"] = Target::Room(write.room).json();
        self.request(
            client,
            Call::Chat(ChatRequest::Write(write)),
            kind,
            &request,
        );
    }

    pub(super) fn fact_of(&mut self, write: Write) -> &mut Span {
        let message = &mut self.chat.rooms[write.room].messages[write.message];
        match write.part {
            Part::Send => &mut message.sent,
            Part::Revision(number) => &mut message.revisions[number].1,
            Part::Cancel => message.cancel.as_mut().expect("the cancel was recorded"),
        }
    }

    /// Handles the outcome of a write. If the outcome may not be final, the app retries the write
    /// at its next action.
    pub(super) fn handle_write_outcome(
        &mut self,
        client: usize,
        write: Write,
        error: Option<&SendError>,
    ) {
        let code = error.map(code_of);
        let now = self.now;
        let span = self.fact_of(write);
        if error.is_some_and(|error| !error.is_definite()) {
            // The library either retried on its own or does not know what happened to this attempt.
            span.attempts += 1;
        }
        if matches!(code, Some("unknown" | "unreachable" | "not sent")) {
            return;
        }
        if code.is_none() {
            span.end(now, true);
        }
        // A rejection is conclusive only if no earlier attempt can still be in flight.
        span.is_rejected = code.is_some() && span.attempts == 1;
        let started_at = span.started_at;
        let loss = self.last_loss(Target::Room(write.room));
        self.chat.devices[client]
            .writes
            .retain(|other| *other != write);
        if !self.is_allowed(client, write, started_at, code, loss) {
            let text = format!(
                "the model does not allow {} to complete with {error:?}",
                write.id()
            );
            self.fail_client(client, &text);
        }
    }

    /// Returns whether a client's user has been a member continuously since `since`, and its
    /// sessions can know it. Sessions find their rooms in the user's index, which a loss may have
    /// erased.
    pub fn is_known_member(&self, client: usize, room: usize, since: u64) -> bool {
        let user = self.clients[client].user;
        let loss = self.last_loss(Target::Room(room));
        let membership = self.chat.rooms[room].membership(user, since, self.now, loss);
        membership.is_member && !membership.may_be_lost_in(self.last_loss(Target::User(user)))
    }

    /// Returns whether a request that started at `started_at` may be rejected because the user is
    /// not a member.
    pub fn may_be_rejected(&self, client: usize, room: usize, started_at: u64) -> bool {
        !self.is_known_member(client, room, started_at)
    }

    /// Returns whether a client's user may have been a member at any time since `since`.
    pub fn may_be_member(&self, client: usize, room: usize, since: u64) -> bool {
        let user = self.clients[client].user;
        let loss = self.last_loss(Target::Room(room));
        self.chat.rooms[room]
            .membership(user, since, self.now, loss)
            .may_be_member
    }

    /// Returns whether the model allows this outcome for a write that started at `started_at`.
    fn is_allowed(
        &mut self,
        client: usize,
        write: Write,
        started_at: u64,
        code: Option<&str>,
        loss: LastLoss,
    ) -> bool {
        let room = &self.chat.rooms[write.room];
        let message = &room.messages[write.message];
        let token_may_write = self.permission(client, write.room).may_write();
        let is_lost = loss.is_since(message.sent.started_at);
        let is_cancel = write.part == Part::Cancel;
        let user = self.clients[client].user;
        match (write.part, code) {
            (_, None) => token_may_write || self.may_be_member(client, write.room, started_at),
            (part, Some("not_allowed")) => {
                let is_stored = part == Part::Send
                    && message.sent.is_rejected
                    && self.has_offset(Target::Room(write.room), write.message);
                !token_may_write
                    && !is_stored
                    && self.may_be_rejected(client, write.room, started_at)
            }
            (_, Some("inbox_full")) => room.may_drop,
            (Part::Revision(_) | Part::Cancel, Some("not_found")) => {
                // Edits and deletes also find dropped messages, unless the archive has a gap.
                let is_archived = self.scenario.has_feed
                    && self.scenario.memory >= MEMORY_AMPLE
                    && matches!(write.part, Part::Revision(index)
                        if matches!(message.revisions[index].0, Revision::Edit | Revision::Delete));
                !is_archived && room.may_drop && self.low_watermark(Target::Room(write.room)) > 0
                    || is_lost
                    || room.may_be_erased(message)
                    || is_cancel && message.may_be_deleted()
                    || is_cancel && message.user != user && room.may_be_hidden(user, message)
            }
            (Part::Revision(_) | Part::Cancel, Some("closed")) => {
                if is_cancel {
                    !message.is_growing() || message.may_time_out(self.now, loss)
                } else {
                    message.may_be_cancelled(self.now, loss)
                }
            }
            _ => false,
        }
    }

    /// Marks everything that an app has received in a room as read.
    pub(super) fn read(&mut self, client: usize, room: usize) {
        let Some(view) = self.chat.devices[client].views.get(&room) else {
            return;
        };
        let position = view.last.unwrap_or(Position::START);
        let reads = &mut self.chat.rooms[room].reads;
        reads.push(Read {
            user: self.clients[client].user,
            position,
            span: Span::begin(self.now),
        });
        let number = reads.len() - 1;
        let request = json!({
            "type": "read",
            "id": self.clients[client].next_id(),
            "room": room_name(room).as_str(),
            "epoch": position.epoch.to_string(),
            "offset": position.offset,
        });
        self.request(
            client,
            Call::Chat(ChatRequest::Read { room, number }),
            RequestKind::Other,
            &request,
        );
    }

    pub(super) fn handle_read_outcome(
        &mut self,
        client: usize,
        room: usize,
        number: usize,
        error: Option<&SendError>,
    ) {
        let Read {
            user,
            position,
            span,
        } = self.chat.rooms[room].reads[number];
        let stream = Target::Room(room);
        let is_allowed = match error.map(code_of) {
            None => return self.chat.rooms[room].reads[number].span.end(self.now, true),
            Some("not_allowed") => {
                !self.chat.rooms[room]
                    .membership(user, span.started_at, self.now, self.last_loss(stream))
                    .is_member
            }
            // The owner does not recognize the position.
            Some("bad_request") => {
                let is_lost = self.losses_until(stream, position.epoch) < self.losses(stream).len();
                self.exempt(Exemption::GapAfterLoss, is_lost)
            }
            Some(_) => span.started_at < self.scenario.end + CALM,
        };
        if !is_allowed {
            self.fail_client(client, &format!("a read of r{room} failed with {error:?}"));
        }
    }
}
