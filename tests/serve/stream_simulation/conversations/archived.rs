//! Compares the database with the model at the end of a run, whether or not the rooms are passive.

use std::collections::BTreeSet;

use super::text::Text;
use super::viewer::message_number;
use crate::ledger::{Target, room_name, user_id};
use crate::world::World;

impl World {
    /// Checks that the database has a room's current members and all of its messages, including
    /// those that have left memory, and no text that has been erased or replaced.
    pub fn check_archived_room(&mut self, room: usize) -> Result<(), String> {
        self.check_archived_members(room)
            .and_then(|()| self.check_archived_messages(room))
            .map_err(|violation| format!("r{room}: {violation}"))
    }

    fn check_archived_members(&self, room: usize) -> Result<(), String> {
        let key = Target::Room(room).key();
        let loaded = self.served(&key, |_, owner, _| self.load_room(&room_name(room), owner));
        let loaded = loaded.ok_or("no owner")?;
        let users = 0..self.scenario.users;
        let members = users.filter(|user| loaded.rows().member(&key, &user_id(*user)).is_some());
        self.check_members(room, &members.collect())
    }

    fn check_archived_messages(&mut self, room: usize) -> Result<(), String> {
        let stream = Target::Room(room);
        let loss = self.last_loss(stream);
        let mut archived = BTreeSet::new();
        for record in self.archived_messages(stream) {
            let number = message_number(record.message.id());
            if !archived.insert(number) {
                return Err(format!("message {number} is stored twice"));
            }
            let text = Text::from_stored(&record.message, &record.reactions);
            let conversation = &self.chat.rooms[room];
            let message = &conversation.messages[number];
            // The archive receives appends only once their message has ended or been dropped.
            let is_unfinished = text.state == "open" && !message.has_ended(self.now, loss)
                || text.state == "cancelled" && message.is_evicted;
            if is_unfinished && !conversation.is_erased(message, self.now, loss) {
                continue;
            }
            self.chat.checks.archived += 1;
            if let Err(violation) = self.check_message(room, number, self.now, &text) {
                let known = &self.chat.rooms[room].messages[number];
                return Err(format!(
                    "message {number} is {text:?}: {violation}: {known:?}"
                ));
            }
        }

        for number in 0..self.chat.rooms[room].messages.len() {
            let conversation = &self.chat.rooms[room];
            if !archived.contains(&number)
                && conversation.keeps(&conversation.messages[number], self.now, loss)
            {
                return Err(format!("message {number} is missing"));
            }
        }
        Ok(())
    }
}
