//! Generates patches and checks their receipts. Clients react to messages and change their
//! preferences, and backends update room data.
//!
//! Both also resend patches that were confirmed long ago. The model ignores these duplicates, so
//! one that has any effect shows up as a wrong value.

use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use ringpost::client::SendError;
use ringpost::client::machine::RequestKind;
use ringpost::error::ErrorCode;
use ringpost::id::UserId;
use ringpost_engine::router::{BackendReceipt, PendingReceipt};
use ringpost_protocol::client::{Receipt, SendKind, SendRequest};
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::ChatRequest;
use super::fields::{Field, KEYS, Patch, REACTIONS};
use super::writer::letter;
use crate::client::{Call, code_of};
use crate::ledger::{Target, room_name, user_id};
use crate::scenario::MEMORY_AMPLE;
use crate::world::{Pid, World};

/// A backend's pending attempt to patch a room's data.
pub struct DataCall {
    room: usize,
    number: usize,
    via: Pid,
    receipt: oneshot::Receiver<BackendReceipt>,
}

fn patch_id(room: usize, number: usize) -> String {
    format!("{}p{number}", letter(room))
}

/// Returns the `data` object of a patch.
fn data_of(patch: &Patch) -> Value {
    let fields = patch
        .values
        .iter()
        .filter_map(|(field, value)| match field {
            Field::PrefsData { key, .. } | Field::RoomData { key } => {
                Some(((*key).to_owned(), value.clone()))
            }
            Field::Reaction { .. } | Field::Alerts { .. } => None,
        });
    fields.collect::<Map<_, _>>().into()
}

// Client actions.
impl World {
    /// Sends a client's patches that have no final outcome and are not in flight.
    pub(super) fn send_pending_patches(&mut self, client: usize) {
        for (room, number) in self.pending_patches(Some(client)) {
            let chat_request = ChatRequest::Patch { room, number };
            if !self.awaits(client, Call::Chat(chat_request)) {
                self.chat.rooms[room].patches.all[number].span.attempts += 1;
                self.send_patch(client, room, number, chat_request);
            }
        }
    }

    /// Returns the room and index of each of a sender's patches that has no final outcome. A
    /// `client` of `None` selects the backend.
    pub(super) fn pending_patches(&self, client: Option<usize>) -> Vec<(usize, usize)> {
        let mut pending = Vec::new();
        for (room, conversation) in self.chat.rooms.iter().enumerate() {
            let patches = conversation.patches.all.iter().enumerate();
            let own = patches.filter(|(_, patch)| patch.is_pending && patch.client == client);
            pending.extend(own.map(|(number, _)| (room, number)));
        }
        pending
    }

    /// Makes a client react, change its preferences, or send a duplicate of an earlier patch.
    pub(super) fn patch_more(&mut self, client: usize) {
        if self.pending_patches(Some(client)).len() >= self.clients[client].behavior.window {
            return;
        }
        let room = self.rng.random_range(0..self.chat.rooms.len());
        let user = self.clients[client].user;
        // The protocol requires retries to precede new requests. A duplicate between two new
        // requests could let the second overtake the first.
        if self.pending_patches(Some(client)).is_empty()
            && self.chat.devices[client].writes.is_empty()
            && self.rng.random_bool(0.3)
            && !self.awaits(client, Call::Chat(ChatRequest::DuplicatePatch))
            && let Some(number) = self.choose_confirmed(room, Some(client))
        {
            self.send_patch(client, room, number, ChatRequest::DuplicatePatch);
        }
        let mut patches = Vec::new();
        if self.rng.random_bool(0.4) {
            patches.extend(
                self.choose_reactions(room, user)
                    .into_iter()
                    .map(|reaction| vec![reaction]),
            );
        }
        // A change after the last fault would mask an earlier change that a device missed.
        if !self.calm && self.rng.random_bool(0.12) {
            let number = self.chat.rooms[room].patches.all.len() + patches.len();
            let mut values = self.choose_data(number, |key| Field::PrefsData { user, key });
            if self.rng.random_bool(0.6) {
                let levels = [Value::Null, "mentions".into(), "none".into()];
                values.push((
                    Field::Alerts { user },
                    levels[self.rng.random_range(0..3)].clone(),
                ));
            }
            patches.push(values);
        }
        for values in patches {
            self.chat.rooms[room]
                .patches
                .begin(Some(client), values, self.now);
        }
        self.send_pending_patches(client);
    }

    /// Picks reactions to one message. This is usually a single reaction to a recent message, so
    /// that several users react to the same one.
    fn choose_reactions(&mut self, room: usize, user: usize) -> Vec<(Field, Value)> {
        let messages = self.chat.rooms[room].messages.iter().enumerate().rev();
        let accepted = messages.filter(|(_, message)| message.sent.is_confirmed);
        let reach = if self.rng.random_bool(0.8) {
            3
        } else {
            usize::MAX
        };
        let Some((message, _)) = accepted.take(reach).choose(&mut self.rng) else {
            return Vec::new();
        };
        let field = |name| Field::Reaction {
            message,
            user,
            name,
        };
        let name = REACTIONS[self.rng.random_range(0..2)];
        let on = (field(name), Value::Bool(true));
        let off = (field(name), Value::Null);
        match self.rng.random_range(0..20) {
            0 => REACTIONS
                .map(|name| (field(name), Value::Bool(true)))
                .into(),
            1 | 2 => vec![on, off],
            3 | 4 => vec![off, on],
            5..=9 => vec![off],
            _ => vec![on],
        }
    }

    /// Picks values for one or both keys, for the patch with index `number`.
    fn choose_data(
        &mut self,
        number: usize,
        field: impl Fn(&'static str) -> Field,
    ) -> Vec<(Field, Value)> {
        let keys = [&KEYS[..1], &KEYS[1..], &KEYS[..]][self.rng.random_range(0..3)];
        let assign = |key: &&'static str| {
            (
                field(key),
                json!(self.rng.random_bool(0.8).then_some(number)),
            )
        };
        keys.iter().map(assign).collect()
    }

    fn choose_confirmed(&mut self, room: usize, client: Option<usize>) -> Option<usize> {
        let patches = self.chat.rooms[room].patches.all.iter().enumerate();
        let own = patches.filter(|(_, patch)| patch.client == client && patch.span.is_confirmed);
        own.map(|(number, _)| number).choose(&mut self.rng)
    }

    fn send_patch(&mut self, client: usize, room: usize, number: usize, chat_request: ChatRequest) {
        let patch = &self.chat.rooms[room].patches.all[number];
        let mut request =
            json!({"type": "prefs", "room": room_name(room).as_str(), "data": data_of(patch)});
        for (field, value) in &patch.values {
            match *field {
                Field::Reaction { message, name, .. } => {
                    request = json!({
                        "type": "react",
                        "to": Target::Room(room).json(),
                        "author": user_id(self.chat.rooms[room].messages[message].user).as_str(),
                        "target": format!("{}{message}", letter(room)),
                        "name": name,
                        "on": *value == true,
                    });
                }
                Field::Alerts { .. } => request["alerts"] = value.as_str().unwrap_or("all").into(),
                Field::PrefsData { .. } | Field::RoomData { .. } => {}
            }
        }
        request["id"] = patch_id(room, number).into();
        self.request(
            client,
            Call::Chat(chat_request),
            RequestKind::Change,
            &request,
        );
    }

    /// Handles the outcome of a client's patch. If the outcome may not be final, the app retries
    /// the patch at its next action.
    pub(super) fn handle_patch_outcome(
        &mut self,
        client: usize,
        room: usize,
        number: usize,
        error: Option<&SendError>,
    ) {
        let code = error.map(code_of);
        let patch = &mut self.chat.rooms[room].patches.all[number];
        if error.is_some_and(|error| !error.is_definite()) {
            patch.span.attempts += 1;
        }
        if matches!(code, Some("unknown" | "unreachable" | "not sent")) {
            return;
        }
        patch.settle(self.now, code.is_none());
        let field = patch.values[0].0;
        let started_at = patch.span.started_at;
        let is_allowed = match (field, code) {
            (_, Some("inbox_full")) => self.chat.rooms[room].may_drop,
            (Field::Reaction { message, .. }, _) => {
                self.is_reaction_outcome_allowed(client, room, message, started_at, code)
            }
            (_, None) => self.may_be_member(client, room, started_at),
            (_, Some("not_allowed")) => self.may_be_rejected(client, room, started_at),
            _ => false,
        };
        if !is_allowed {
            let patch = &self.chat.rooms[room].patches.all[number];
            let text =
                format!("the model does not allow {patch:?} in r{room} to complete with {error:?}");
            self.fail_client(client, &text);
        }
    }

    /// Returns whether the model allows this outcome for a reaction that started at `started_at`.
    fn is_reaction_outcome_allowed(
        &mut self,
        client: usize,
        number: usize,
        target: usize,
        started_at: u64,
        code: Option<&str>,
    ) -> bool {
        let room = &self.chat.rooms[number];
        let loss = self.last_loss(Target::Room(number));
        let message = &room.messages[target];
        let user = self.clients[client].user;
        let token_may_write = self.permission(client, number).may_write();
        // Under memory pressure the archive may have a gap, and miss a message or its deletion.
        let is_archived = self.scenario.has_feed && self.scenario.memory >= MEMORY_AMPLE;
        match code {
            None => {
                let is_deleted = message
                    .deletion()
                    .is_some_and(|deletion| deletion.is_in_effect(started_at, loss))
                    && (is_archived || !room.amended.contains(&target));
                !is_deleted && (token_may_write || self.may_be_member(client, number, started_at))
            }
            Some("not_allowed") => {
                !token_may_write && self.may_be_rejected(client, number, started_at)
            }
            Some("not_found") => {
                !is_archived && room.may_drop && self.low_watermark(Target::Room(number)) > 0
                    || loss.is_since(message.sent.started_at)
                    || room.may_be_erased(message)
                    || room.may_be_hidden(user, message)
                    || message.may_be_deleted()
            }
            Some("too_large") => {
                let own = room
                    .patches
                    .reactions_to(target)
                    .filter(|(by, _)| *by == user);
                own.count() == REACTIONS.len()
            }
            Some(_) => false,
        }
    }
}

// Backend actions.
impl World {
    /// Collects the receipt for the last room data patch, then retries that patch if necessary or
    /// occasionally sends another.
    pub(super) fn patch_room_data(&mut self) {
        if let Some(mut call) = self.chat.data_call.take() {
            match call.receipt.try_recv() {
                Ok(reply) => self.handle_data_receipt(call.room, call.number, &reply.receipt),
                Err(TryRecvError::Empty) if self.process(call.via).is_some() => {
                    self.chat.data_call = Some(call);
                    return;
                }
                Err(_) => {}
            }
        }
        let via = self.pids().choose(&mut self.rng).copied();
        let Some(via) = via.filter(|pid| {
            self.process(*pid)
                .is_some_and(|process| process.joined && !process.paused)
        }) else {
            return;
        };
        let room = self.rng.random_range(0..self.chat.rooms.len());
        if let Some(&(room, number)) = self.pending_patches(None).first() {
            self.send_data(via, room, number);
        } else if !self.calm && !self.is_lull() && self.rng.random_bool(0.05) {
            let values = self.choose_data(self.chat.rooms[room].patches.all.len(), |key| {
                Field::RoomData { key }
            });
            let number = self.chat.rooms[room].patches.begin(None, values, self.now);
            self.send_data(via, room, number);
        } else if !self.quiet
            && !self.is_lull()
            && self.rng.random_bool(0.01)
            && let Some(number) = self.choose_confirmed(room, None)
        {
            self.send_data(via, room, number);
        }
    }

    fn send_data(&mut self, via: Pid, room: usize, number: usize) {
        let patch = &mut self.chat.rooms[room].patches.all[number];
        patch.span.attempts += 1;
        let id = patch_id(room, number);
        let body = data_of(patch).to_string();
        self.trace
            .log(format_args!("== {via:?} receives patch {id}: {body}"));
        let send = SendRequest::patch(id.into(), &room_name(room), SendKind::RoomData, body);
        let (sender, receipt) = oneshot::channel();
        let memory = Arc::new(Semaphore::new(1)).try_acquire_owned();
        let pending =
            PendingReceipt::new(sender, memory.expect("the semaphore has a permit"), None);
        let process = self.process(via).expect("the node is running");
        process
            .router
            .send_for_backend(&UserId::backend(), &send, None, pending);
        self.chat.data_call = Some(DataCall {
            room,
            number,
            via,
            receipt,
        });
        self.touch(via);
    }

    fn handle_data_receipt(&mut self, number: usize, patch: usize, receipt: &Receipt) {
        let loss = self.last_loss(Target::Room(number));
        let room = &mut self.chat.rooms[number];
        let Patch {
            is_pending, span, ..
        } = room.patches.all[patch];
        let (is_conversation, may_be_conversation) = room.is_conversation(span.started_at, loss);
        let is_allowed = match receipt {
            _ if !is_pending => return,
            Receipt::Failed {
                code: ErrorCode::Unknown | ErrorCode::Unreachable,
                ..
            } => return,
            Receipt::Failed {
                code: ErrorCode::NotFound,
                ..
            } => !is_conversation,
            Receipt::Failed {
                code: ErrorCode::InboxFull,
                ..
            } => room.may_drop,
            Receipt::Accepted { .. } => may_be_conversation,
            Receipt::Failed { .. } | Receipt::Sent => false,
        };
        room.patches.all[patch].settle(self.now, matches!(receipt, Receipt::Accepted { .. }));
        if !is_allowed {
            let id = patch_id(number, patch);
            self.ledger.fail(format!(
                "the model does not allow {id} to complete with {receipt:?}"
            ));
        }
    }
}
