//! The last conversation requests of a run, and the checks on the final state of owners and
//! clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use ringpost_chat::{Key, Replica};

use super::lists::entry_for;
use super::model::Change;
use super::text::{Message, Text};
use super::viewer::View;
use crate::exemptions::Exemption;
use crate::ledger::{Target, user_id};
use crate::run::CALM;
use crate::world::World;

/// A room's contents on its owner or, while it is passive, in the archive.
struct Stored {
    texts: BTreeMap<usize, Text>,
    members: BTreeSet<usize>,
}

impl World {
    /// Returns the clients that make conversation requests, which are those using the Rust client.
    /// Empty if the scenario has no conversations.
    pub(super) fn writers(&self) -> Vec<usize> {
        let clients = 0..self.chat.devices.len();
        clients
            .filter(|client| !self.clients[*client].behavior.uses_centrifugo)
            .collect()
    }

    /// Makes every writer request its room list.
    pub fn list_all(&mut self) {
        for client in self.writers() {
            self.list(client);
            self.run_rust_client(client);
        }
    }

    /// Makes every other writer mark its rooms as read, and the first one send to each room.
    pub fn read_and_send(&mut self) {
        for client in self.writers().into_iter().step_by(2) {
            for room in 0..self.chat.rooms.len() {
                self.read(client, room);
                if client == 0 {
                    self.send_message(client, room);
                    self.send_transient(client, Target::Room(room));
                }
            }
            self.run_rust_client(client);
        }
    }

    /// Compares each owner with the model, and each client with the owners.
    pub fn check_conversations(&mut self, listed_since: u64) {
        for room in 0..self.chat.rooms.len() {
            let checked = self.stored(room).and_then(|stored| {
                self.check_stored(room, &stored)?;
                self.check_final_data(room)?;
                (0..self.clients.len()).try_for_each(|client| {
                    let mut checked = self.check_texts(client, room, &stored);
                    if !self.clients[client].behavior.uses_centrifugo {
                        checked = self
                            .check_list(client, room, &stored, listed_since)
                            .and(checked);
                    }
                    checked.map_err(|violation| {
                        self.dump_room(room, self.clients[client].user);
                        format!(
                            "client {client} (u{}) {violation}",
                            self.clients[client].user
                        )
                    })
                })
            });
            if let Err(violation) = checked {
                return self.ledger.fail(format!("r{room}: {violation}"));
            }
        }
    }

    /// In verbose mode, prints the model's and the owner's state for one room and user.
    pub(super) fn dump_room(&self, room: usize, user: usize) {
        let room = &self.chat.rooms[room];
        let log = |text: &dyn Debug| self.trace.log(format_args!("u{user}: {text:?}"));
        room.calls
            .get(&user)
            .into_iter()
            .flatten()
            .for_each(|call| log(call));
        room.reads
            .iter()
            .filter(|read| read.user == user)
            .for_each(|read| log(read));
        room.messages
            .iter()
            .enumerate()
            .for_each(|(number, message)| {
                log(&(number, message.user, message.sent, message.deletion()));
            });
        self.inspect_stream(&room.key, |replica| {
            let member = replica.rows().get(&room.key, &Key::Member(user_id(user)));
            log(&(replica.rows().tally(&room.key), member));
            for entry in replica.streams().messages(&room.key) {
                log(&(
                    entry.message.id(),
                    entry.number,
                    entry.offset,
                    entry.version,
                ));
            }
        });
    }

    fn stored(&self, room: usize) -> Result<Stored, String> {
        let key = Target::Room(room).key();
        let read = |replica: &Replica| {
            let mut texts = BTreeMap::new();
            for entry in replica.streams().messages(&key) {
                let message = entry.as_of(u64::MAX);
                let text = Text::from_stored(&message, &entry.reactions_as_of(u64::MAX));
                let number = message.id()[1..].parse().expect("a number");
                if texts.insert(number, text).is_some() {
                    return Err(format!("message {number} is stored twice"));
                }
            }
            let users = 0..self.scenario.users;
            let members =
                users.filter(|user| replica.rows().member(&key, &user_id(*user)).is_some());
            Ok(Stored {
                texts,
                members: members.collect(),
            })
        };
        let stored = self.inspect_stream(&key, read);
        stored.unwrap_or_else(|| Err("no owner".to_owned()))
    }

    fn check_stored(&mut self, number: usize, stored: &Stored) -> Result<(), String> {
        let now = self.now;
        let loss = self.last_loss(Target::Room(number));
        for (message, text) in &stored.texts {
            if let Err(violation) = self.check_message(number, *message, now, text) {
                let known = &self.chat.rooms[number].messages[*message];
                return Err(format!(
                    "message {message} is {text:?}: {violation}: {known:?}"
                ));
            }
        }
        self.check_members(number, &stored.members)?;
        let room = &self.chat.rooms[number];
        let has_dropped = room.may_drop && self.low_watermark(Target::Room(number)) > 0;
        // A room drops its oldest messages first. An open message's age counts from when it was
        // closed, so it can outlast messages that were sent after it.
        let kept = stored.texts.keys().map(|number| &room.messages[*number]);
        let first = kept
            .filter_map(|message| message.complete_by(now, loss))
            .min()
            .unwrap_or(u64::MAX);
        let missing = room.messages.iter().enumerate().find(|(number, message)| {
            let may_be_dropped = has_dropped && message.sent.started_at <= first;
            room.keeps(message, now, loss) && !may_be_dropped && !stored.texts.contains_key(number)
        });
        missing.map_or(Ok(()), |message| {
            Err(format!("this message is not stored: {message:?}"))
        })
    }

    /// Checks a room's current members against the backends' calls.
    pub(super) fn check_members(
        &self,
        room: usize,
        members: &BTreeSet<usize>,
    ) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(room));
        let room = &self.chat.rooms[room];
        for user in 0..self.scenario.users {
            let membership = room.membership(user, self.now, self.now, loss);
            let is_member = members.contains(&user);
            if is_member && !membership.may_be_member || !is_member && membership.is_member {
                return Err(format!(
                    "u{user} is a member: {is_member}, after {:?}",
                    room.calls.get(&user)
                ));
            }
        }
        Ok(())
    }

    /// Checks a client's last room list, and that it has no pending writes.
    fn check_list(
        &mut self,
        client: usize,
        number: usize,
        stored: &Stored,
        listed_since: u64,
    ) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(number));
        let user = self.clients[client].user;
        let device = &self.chat.devices[client];
        let list = device.list.as_ref().filter(|list| list.1 >= listed_since);
        let (list, _) = list.ok_or("received no room list")?;
        if !device.writes.is_empty() {
            return Err(format!("is still waiting for {:?}", device.writes));
        }
        if let [(room, patch), ..] = self.pending_patches(Some(client))[..] {
            return Err(format!("is still waiting for patch {patch} of r{room}"));
        }
        let is_member = stored.members.contains(&user);
        if entry_for(list, number).is_some() != is_member {
            let list = list.to_string();
            // The room's owner repairs a lost index immediately only if it is notified of the loss.
            // Otherwise the repair can take up to a day.
            let index = self.last_loss(Target::User(user));
            let now = self.now;
            let membership = self.chat.rooms[number].membership(user, now, now, loss);
            let owner = self.served(&Target::Room(number).key(), |owner, _, _| owner.pid);
            let missed_notice = membership.may_be_lost_in(index)
                && owner
                    .zip(index.0)
                    .is_some_and(|(owner, at)| self.was_cut_off(owner, at));
            // The room may have lost a removal that the index still reflects.
            let calls = self.chat.rooms[number]
                .calls
                .get(&user)
                .into_iter()
                .flatten();
            let mut removals = calls.filter(|call| call.0 == Change::Remove);
            let is_undone = removals.any(|call| loss.is_since(call.1.started_at));
            if self.exempt(
                Exemption::StateLost,
                is_member && (is_undone || missed_notice),
            ) {
                return Ok(());
            }
            return Err(format!("is a member: {is_member}, and has the list {list}"));
        }
        Ok(())
    }

    /// Checks that an app has every text that its library had to deliver. Members must also have
    /// the final message of the run.
    fn check_texts(&mut self, client: usize, number: usize, stored: &Stored) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(number));
        let room = &self.chat.rooms[number];
        let empty = View::default();
        let view = self.chat.devices[client]
            .views
            .get(&number)
            .unwrap_or(&empty);
        let is_reader = self.is_known_member(client, number, self.now);
        let is_owed = |message: &Message| {
            self.is_owed(client, number, message)
                || is_reader
                    && message.sent.started_at >= view.reset_at.max(self.scenario.end + CALM)
        };
        let mut exemptions = Vec::new();
        for (number, message) in room.messages.iter().enumerate() {
            let actual = view.texts.get(&number);
            let text = stored.texts.get(&number);
            let is_valid = match text {
                Some(_) => actual == text && !view.miscounted.contains(&number),
                None => actual.is_some() || !room.keeps(message, self.now, loss),
            };
            if is_valid || !is_owed(message) {
                continue;
            }
            let saw_gap = view.gap_at >= Some(message.sent.started_at);
            if saw_gap && text.is_none() {
                exemptions.push(Exemption::MissedDropped);
            } else if saw_gap && loss.is_since(message.sent.started_at) {
                exemptions.push(Exemption::MissedLost);
            } else {
                return Err(format!(
                    "has {actual:?} instead of {text:?} as message {number}: {message:?}"
                ));
            }
        }
        for exemption in exemptions {
            self.exempt(exemption, true);
        }
        Ok(())
    }
}
