//! The last requests of a run, and the checks of what the owners and the clients have in the end.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use ringpost_chat::{Key, PartitionLog};

use super::lists::entry_for;
use super::model::Change;
use super::text::{Message, Text};
use super::viewer::View;
use crate::excuses::Excuse;
use crate::ledger::Target;
use crate::ledger::user_id;
use crate::run::CALM;
use crate::world::World;

/// What the owner of a room has.
struct Stored {
    texts: BTreeMap<usize, Text>,
    members: BTreeSet<usize>,
}

impl World {
    /// Returns the clients that make requests: those with the Rust client, in a scenario with conversations.
    pub(super) fn writers(&self) -> Vec<usize> {
        let clients = 0..self.chat.devices.len();
        clients
            .filter(|client| !self.clients[*client].habits.speaks_centrifugo)
            .collect()
    }

    /// Lets all clients ask for their rooms.
    pub fn list_all(&mut self) {
        for client in self.writers() {
            self.list(client);
            self.run_rust_client(client);
        }
    }

    /// Lets half of the clients read their rooms, and the first one send to each.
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

    /// Compares the owners with the model, and the clients with the owners.
    pub fn check_conversations(&mut self, listed_since: u64) {
        for room in 0..self.chat.rooms.len() {
            let checked = self.stored(room).and_then(|stored| {
                self.check_stored(room, &stored)?;
                self.check_final_data(room)?;
                (0..self.clients.len()).try_for_each(|client| {
                    let mut checked = self.check_texts(client, room, &stored);
                    if !self.clients[client].habits.speaks_centrifugo {
                        checked = self
                            .check_list(client, room, &stored, listed_since)
                            .and(checked);
                    }
                    checked.map_err(|wrong| {
                        self.show_room(room, self.clients[client].user);
                        format!("client {client} (u{}) {wrong}", self.clients[client].user)
                    })
                })
            });
            if let Err(wrong) = checked {
                return self.ledger.fail(format!("r{room}: {wrong}"));
            }
        }
    }

    /// Prints what the model and the owners have of a room and one user, if the run is shown.
    pub(super) fn show_room(&self, room: usize, user: usize) {
        let room = &self.chat.rooms[room];
        let say = |text: &dyn Debug| self.trace.say(format_args!("u{user}: {text:?}"));
        room.calls
            .get(&user)
            .into_iter()
            .flatten()
            .for_each(|call| say(call));
        room.reads
            .iter()
            .filter(|read| read.user == user)
            .for_each(|read| say(read));
        room.messages
            .iter()
            .enumerate()
            .for_each(|(number, message)| {
                say(&(number, message.user, message.sent, message.deletion()));
            });
        self.served(&room.key, |_, copy, _| {
            let member = copy.keyed(&room.key, &Key::Member(user_id(user)));
            say(&(copy.tally(&room.key), member));
            for entry in copy.messages(&room.key) {
                say(&(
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
        let read = |copy: &PartitionLog| {
            let mut texts = BTreeMap::new();
            for entry in copy.messages(&key) {
                let message = entry.as_of(u64::MAX);
                let text = Text::of_stored(&message, &entry.reactions_as_of(u64::MAX));
                let number = message.id()[1..].parse().expect("a number");
                if texts.insert(number, text).is_some() {
                    return Err(format!("message {number} is stored twice"));
                }
            }
            let users = 0..self.scenario.users;
            let members = users.filter(|user| copy.member(&key, &user_id(*user)).is_some());
            Ok(Stored {
                texts,
                members: members.collect(),
            })
        };
        let stored = self.served(&key, |_, copy, _| read(copy));
        stored.unwrap_or_else(|| Err("no owner".to_owned()))
    }

    fn check_stored(&mut self, number: usize, stored: &Stored) -> Result<(), String> {
        let (now, loss) = (self.now, self.last_loss(Target::Room(number)));
        for (message, text) in &stored.texts {
            if let Err(wrong) = self.check_message(number, *message, now, text) {
                let known = &self.chat.rooms[number].messages[*message];
                return Err(format!("message {message} is {text:?}: {wrong}: {known:?}"));
            }
        }
        let room = &self.chat.rooms[number];
        for user in 0..self.scenario.users {
            let standing = room.standing(user, (now, now), loss);
            let is_member = stored.members.contains(&user);
            if is_member && !standing.may_be_member || !is_member && standing.is_member {
                return Err(format!(
                    "u{user} is a member: {is_member}, after {:?}",
                    room.calls.get(&user)
                ));
            }
        }
        let has_dropped = room.may_drop && self.low_watermark(Target::Room(number)) > 0;
        // A room drops its oldest messages. An answer is as old as its end, so it may outlast later ones.
        let stays = stored.texts.keys().map(|number| &room.messages[*number]);
        let first = stays
            .filter_map(|message| message.complete_by(now, loss))
            .min()
            .unwrap_or(u64::MAX);
        let lacking = room.messages.iter().enumerate().find(|(number, message)| {
            let may_be_dropped = has_dropped && message.sent.began <= first;
            room.keeps(message, now, loss) && !may_be_dropped && !stored.texts.contains_key(number)
        });
        lacking.map_or(Ok(()), |message| {
            Err(format!("this message is not stored: {message:?}"))
        })
    }

    /// Checks the last list of a client.
    fn check_list(
        &mut self,
        client: usize,
        number: usize,
        stored: &Stored,
        listed_since: u64,
    ) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(number));
        let (user, device) = (self.clients[client].user, &self.chat.devices[client]);
        let list = device.list.as_ref().filter(|list| list.1 >= listed_since);
        let (list, _) = list.ok_or("has got no list")?;
        if !device.writes.is_empty() {
            return Err(format!("still waits for {:?}", device.writes));
        }
        if let [(room, patch), ..] = self.pending_patches(Some(client))[..] {
            return Err(format!("still waits for patch {patch} of r{room}"));
        }
        let is_member = stored.members.contains(&user);
        if entry_for(list, number).is_some() != is_member {
            let list = list.to_string();
            // The owner of the room repairs a lost index at once only if it gets the notice of the loss, and else within a day.
            let (index, now) = (self.last_loss(Target::User(user)), self.now);
            let standing = self.chat.rooms[number].standing(user, (now, now), loss);
            let owner = self.served(&Target::Room(number).key(), |owner, _, _| owner.pid);
            let is_unheard = standing.may_be_lost_in(index)
                && owner
                    .zip(index.0)
                    .is_some_and(|(owner, at)| self.was_apart(owner, at));
            // The room may have lost a removal that the index has.
            let calls = self.chat.rooms[number]
                .calls
                .get(&user)
                .into_iter()
                .flatten();
            let mut removals = calls.filter(|call| call.0 == Change::Remove);
            let is_undone = removals.any(|call| loss.is_since(call.1.began));
            if self.excuse(Excuse::StateLost, is_member && (is_undone || is_unheard)) {
                return Ok(());
            }
            return Err(format!("is a member: {is_member}, and has the list {list}"));
        }
        Ok(())
    }

    /// Checks that a program has the texts that its library owes it. A member also has the last message of the run.
    fn check_texts(&mut self, client: usize, number: usize, stored: &Stored) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(number));
        let (room, nothing) = (&self.chat.rooms[number], View::default());
        let view = self.chat.devices[client]
            .views
            .get(&number)
            .unwrap_or(&nothing);
        let is_reader = self.is_known_member(client, number, self.now);
        let is_owed = |message: &Message| {
            self.is_owed(client, number, message)
                || is_reader && message.sent.began >= view.begun_at.max(self.scenario.end + CALM)
        };
        let mut excuses = Vec::new();
        for (number, message) in room.messages.iter().enumerate() {
            let (has, text) = (view.texts.get(&number), stored.texts.get(&number));
            let is_right = match text {
                Some(_) => has == text && !view.miscounted.contains(&number),
                None => has.is_some() || !room.keeps(message, self.now, loss),
            };
            if is_right || !is_owed(message) {
                continue;
            }
            let was_told = view.gap_at >= Some(message.sent.began);
            if was_told && text.is_none() {
                excuses.push(Excuse::MissedDropped);
            } else if was_told && loss.is_since(message.sent.began) {
                excuses.push(Excuse::MissedLost);
            } else {
                return Err(format!(
                    "has {has:?} for {text:?} as message {number}: {message:?}"
                ));
            }
        }
        for excuse in excuses {
            self.excuse(excuse, true);
        }
        Ok(())
    }
}
