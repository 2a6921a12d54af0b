//! How clients send, change and read messages, and the checks of their receipts.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost::protocol::{Qos, Recipient, RequestId, SendKind, SendMeta, SendRequest};
use ringpost::store::SendCondition;
use serde_json::Value;

use super::Ask;
use super::fact::{Fact, LastLoss};
use super::model::Read;
use super::text::{Message, PADDING, Revision, Text};
use crate::excuses::Excuse;
use crate::ledger::Target;
use crate::run::CALM;
use crate::scenario::MEMORY_AMPLE;
use crate::server::user_id;
use crate::world::World;

/// A request that is stored.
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
    /// Returns the id of the request. That of a message is a letter and the number of the message.
    pub fn id(self) -> String {
        let Self { room, message, .. } = self;
        match self.part {
            // The ids of a connection must differ between rooms.
            Part::Send => format!("{}{message}", letter(room)),
            Part::Revision(number) => format!("{}{message}.{number}", letter(room)),
            Part::Cancel => format!("{}{message}.c", letter(room)),
        }
    }
}

pub fn letter(room: usize) -> char {
    ('a'..'q').nth(room).expect("few rooms")
}

impl World {
    /// Lets a client send a message, change one of its own, or cancel one.
    pub(super) fn write_more(&mut self, client: usize) {
        if self.chat.devices[client].writes.len() >= self.clients[client].window {
            return;
        }
        let room = self.rng.random_range(0..self.chat.rooms.len());
        let is_in = self.chat.devices[client].views.contains_key(&room);
        if self.rng.random_bool(if is_in { 0.3 } else { 0.1 }) {
            let needs_membership = self.rng.random_bool(0.7);
            self.send_message(client, room, needs_membership);
        }
        let messages = self.chat.rooms[room].messages.iter().enumerate();
        let own = messages
            .clone()
            .filter(|(_, it)| it.client == client && it.is_at_rest());
        let own: Vec<(usize, bool)> = own.map(|(number, it)| (number, it.grows())).collect();
        let mut open =
            messages.filter(|(_, it)| it.is_open && it.sent.is_confirmed && it.cancel.is_none());
        let open = open.next_back().map(|(number, _)| number);
        for (message, _) in own.iter().filter(|it| it.1) {
            let is_done = self.rng.random_bool(0.2);
            let revision = if is_done {
                Revision::Finish
            } else {
                Revision::Append
            };
            self.revise(client, room, *message, revision);
        }
        if let Some(&(message, _)) = own.choose(&mut self.rng)
            && self.chat.rooms[room].messages[message].is_at_rest()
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
            self.chat.rooms[room].messages[message].cancel = Some(Fact::begin(self.now));
            self.begin_write(client, room, message, Part::Cancel);
        }
    }

    fn first_body(&self, message: usize) -> String {
        let is_large = (message + 1).is_multiple_of(self.scenario.large_one_in);
        let padding =
            String::from(PADDING).repeat(usize::from(is_large) * self.scenario.large_bytes);
        format!("m{message}{padding}")
    }

    pub(super) fn send_message(&mut self, client: usize, room: usize, needs_membership: bool) {
        let message = self.chat.rooms[room].messages.len();
        let first_word = Text::new("", &self.first_body(message)).body;
        self.chat.rooms[room].messages.push(Message {
            first_word,
            client,
            user: self.clients[client].user,
            is_open: self.rng.random_bool(0.3),
            needs_membership,
            sent: Fact::begin(self.now),
            revisions: Vec::new(),
            cancel: None,
        });
        self.begin_write(client, room, message, Part::Send);
    }

    fn revise(&mut self, client: usize, room: usize, message: usize, revision: Revision) {
        let revisions = &mut self.chat.rooms[room].messages[message].revisions;
        revisions.push((revision, Fact::begin(self.now)));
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
        self.ask(client, Ask::Write(write));
    }

    /// Sends the writes again whose outcome is not known.
    pub(super) fn repeat_writes(&mut self, client: usize) {
        for write in self.chat.devices[client].writes.clone() {
            if !self.chat.devices[client].asked.contains_key(&write.id()) {
                self.ask(client, Ask::Write(write));
            }
        }
    }

    pub(super) fn request_for(&self, write: Write) -> SendRequest<'static> {
        let message = &self.chat.rooms[write.room].messages[write.message];
        let target = RequestId::new(
            Write {
                part: Part::Send,
                ..write
            }
            .id(),
        );
        let mut meta = SendMeta::default();
        let (kind, body) = match write.part {
            Part::Send => {
                if message.needs_membership {
                    meta.condition = SendCondition::Writer;
                }
                let kind = if message.is_open {
                    SendKind::Open
                } else {
                    SendKind::Message
                };
                (kind, Some(self.first_body(write.message)))
            }
            Part::Revision(number) => match message.revisions[number].0 {
                revision @ (Revision::Append | Revision::Finish) => {
                    let done = revision == Revision::Finish;
                    (
                        SendKind::Append { target, done },
                        Some(format!(" {number}")),
                    )
                }
                Revision::Edit => (SendKind::Edit { target }, Some(format!("e{number}"))),
                Revision::Delete => (SendKind::Delete { target }, None),
            },
            Part::Cancel => {
                let author = Some(user_id(message.user));
                (SendKind::Cancel { target, author }, None)
            }
        };
        SendRequest {
            id: write.id().into(),
            to: Recipient::Stream(Target::Room(write.room).key()),
            body: Value::from(body).to_string().into(),
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            meta: SendMeta { kind, ..meta },
        }
    }

    pub(super) fn fact_of(&mut self, write: Write) -> &mut Fact {
        let message = &mut self.chat.rooms[write.room].messages[write.message];
        match write.part {
            Part::Send => &mut message.sent,
            Part::Revision(number) => &mut message.revisions[number].1,
            Part::Cancel => message.cancel.as_mut().expect("the cancel has begun"),
        }
    }

    /// Handles the receipt of a write.
    pub(super) fn written(&mut self, id: usize, write: Write, value: &Value) {
        let code = value["error"]["code"].as_str();
        if matches!(code, Some("unknown" | "unreachable")) {
            return;
        }
        let loss = self.last_loss(Target::Room(write.room));
        let client = self.connections[id].client;
        self.chat.devices[client].writes.retain(|it| *it != write);
        let now = self.now;
        let fact = self.fact_of(write);
        if code.is_none() {
            fact.end(now, true);
        }
        // After a refusal, an earlier attempt may still be on its way.
        fact.is_refused = code.is_some() && fact.attempts == 1;
        let began = fact.began;
        if !self.is_due(write, began, code, loss) {
            self.wrong(id, "an outcome that the model does not allow", value);
        }
    }

    /// Returns whether a write that began at some time may have this outcome.
    fn is_due(&self, write: Write, began: u64, code: Option<&str>, loss: LastLoss) -> bool {
        let room = &self.chat.rooms[write.room];
        let message = &room.messages[write.message];
        let standing = room.standing(message.user, (began, self.now), loss);
        let is_lost = loss.is_since(message.sent.began);
        let is_cancel = write.part == Part::Cancel;
        match (write.part, code) {
            (Part::Send, None) => !message.needs_membership || !standing.is_removed,
            (Part::Send, Some("not_allowed")) => {
                let is_stored = self.has_place(Target::Room(write.room), write.message);
                message.needs_membership
                    && !standing.is_member
                    && (!is_stored || message.sent.attempts > 1)
            }
            (_, None) => true,
            (_, Some("inbox_full")) => room.may_drop,
            (Part::Revision(_) | Part::Cancel, Some("not_found")) => {
                // An edit or a delete also finds a dropped message, unless the archive has a gap.
                let is_archived = self.scenario.has_feed
                    && self.scenario.memory >= MEMORY_AMPLE
                    && matches!(write.part, Part::Revision(it) if matches!(message.revisions[it].0, Revision::Edit | Revision::Delete));
                !is_archived && room.may_drop && self.floor(Target::Room(write.room)) > 0
                    || is_lost
                    || room.may_be_erased(message)
                    || is_cancel && message.may_be_deleted()
            }
            (Part::Revision(_) | Part::Cancel, Some("closed")) => {
                if is_cancel {
                    !message.grows() || message.is_idle(self.now)
                } else {
                    message.may_be_cancelled(self.now)
                }
            }
            _ => false,
        }
    }

    /// Lets a client say that it has read all that it has of a room.
    pub(super) fn read(&mut self, client: usize, room: usize) {
        let Some(view) = self.chat.devices[client].views.get(&room) else {
            return;
        };
        let reads = &mut self.chat.rooms[room].reads;
        reads.push(Read {
            user: self.clients[client].user,
            position: view.at,
            fact: Fact::begin(self.now),
        });
        let number = reads.len() - 1;
        self.ask(client, Ask::Read { room, number });
    }

    pub(super) fn has_read(&mut self, id: usize, room: usize, number: usize, value: &Value) {
        let Read {
            user,
            position,
            fact,
        } = self.chat.rooms[room].reads[number];
        let stream = Target::Room(room);
        let is_due = match value["error"]["code"].as_str() {
            None => return self.chat.rooms[room].reads[number].fact.end(self.now, true),
            Some("not_allowed") => {
                let time = (fact.began, self.now);
                !self.chat.rooms[room]
                    .standing(user, time, self.last_loss(stream))
                    .is_member
            }
            // The owner does not know the position.
            Some("bad_request") => {
                let is_lost = self.losses_until(stream, position.epoch) < self.losses(stream).len();
                self.excuse(Excuse::GapAfterLoss, is_lost)
            }
            Some(_) => fact.began < self.scenario.end + CALM,
        };
        if !is_due {
            self.wrong(id, "a refused read", value);
        }
    }
}
