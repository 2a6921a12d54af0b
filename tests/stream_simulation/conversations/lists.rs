//! Checks each list of a user's rooms: which rooms it has, their order, their counts and their last messages.

use ringpost::store::PartitionLog;
use serde_json::Value;

use super::fact::Damage;
use super::number_in;
use super::viewer::message_number;
use crate::excuses::Excuse;
use crate::ledger::Target;
use crate::server::owned;
use crate::world::World;

/// Returns the entry of a list for a room.
pub fn entry_for(list: &Value, room: usize) -> Option<&Value> {
    let mut entries = list["rooms"].as_array()?.iter();
    entries.find(|it| number_in(&it["room"], "r") == Some(room))
}

impl World {
    /// Handles the reply to a `rooms` that was sent at `asked`.
    pub(super) fn listed(&mut self, id: usize, asked: u64, list: &Value) {
        let client = self.connections[id].client;
        let Some(entries) = list["rooms"].as_array() else {
            return;
        };
        let sum: u64 = entries.iter().filter_map(|it| it["unread"].as_u64()).sum();
        let times = entries.iter().rev().map(|it| it["last"]["ts"].as_u64());
        if list["unread"] != sum || !times.is_sorted() {
            return self.wrong(id, "a list with a wrong sum or order", list);
        }
        let unavailable = list["unavailable"].as_array().into_iter().flatten();
        let unavailable: Vec<usize> = unavailable.filter_map(|it| number_in(it, "r")).collect();
        for room in (0..self.chat.rooms.len()).filter(|it| !unavailable.contains(it)) {
            let (entry, damage) = (entry_for(list, room), self.damage(Target::Room(room)));
            if entry.is_some() {
                self.view(client, room);
            }
            if let Err(wrong) = self.check_entry(id, (room, damage), asked, entry)
                && !self.excuse(Excuse::AnswerOfOneSide, damage.is_split_since(asked))
            {
                self.show_room(room, self.clients[client].user);
                return self.wrong(id, &format!("r{room}: {wrong}"), entry.unwrap_or(list));
            }
        }
        if unavailable.is_empty() {
            self.chat.devices[client].list = Some((list.clone(), asked));
        }
        self.catch_up(client);
    }

    fn check_entry(
        &mut self,
        id: usize,
        (room, damage): (usize, Damage),
        asked: u64,
        entry: Option<&Value>,
    ) -> Result<(), String> {
        let user = self.clients[self.connections[id].client].user;
        let standing = self.chat.rooms[room].standing(user, (asked, self.now), damage);
        let Some(entry) = entry else {
            let index = self.damage(Target::User(user));
            let is_right = !standing.is_member
                || self.excuse(Excuse::AnswerOfOneSide, index.is_split_since(asked))
                || self.excuse(Excuse::IndexLost, standing.may_be_lost_in(index));
            return is_right
                .then_some(())
                .ok_or_else(|| "a member lacks the room".to_owned());
        };
        if !standing.may_be_member {
            return Err("the user is no member".to_owned());
        }
        if let Some(last) = entry.get("last") {
            self.check_text(id, room, asked, last);
        }
        self.check_last((room, damage), user, asked, entry.get("last"))?;
        let unread = entry["unread"].as_u64().and_then(|it| it.try_into().ok());
        self.check_unread((room, damage), user, asked, unread.ok_or("no count")?)
    }

    /// Checks that the user may see no message that was sent after the last one.
    fn check_last(
        &self,
        (room, damage): (usize, Damage),
        user: usize,
        asked: u64,
        last: Option<&Value>,
    ) -> Result<(), String> {
        let room = &self.chat.rooms[room];
        let last = last.map(|it| &room.messages[message_number(it)]);
        if last.is_some_and(|it| room.is_hidden(user, it) && !damage.is_lost_since(it.sent.began)) {
            return Err("the last message is hidden".to_owned());
        }
        // A merge appends older messages.
        let ended = last.map_or(0, |it| it.sent.ended);
        let later = room.messages.iter().position(|it| {
            it.sent.began > ended
                && !damage.is_split_since(it.sent.began)
                && room.keeps(it, asked, damage)
                && !room.may_be_hidden(user, it)
        });
        later.map_or(Ok(()), |it| {
            Err(format!("message {it} is later than the last one"))
        })
    }

    /// Returns whether an owner has counted messages that it does not store.
    fn has_counted_unstored(&self, room: usize) -> bool {
        let key = &self.chat.rooms[room].key;
        let has_trail =
            |copy: &PartitionLog| copy.tally(key).is_some_and(|it| !it.trail.is_empty());
        let mut processes = self.machines.iter().filter_map(|it| it.process.as_ref());
        processes.any(|it| owned(&it.router, key, has_trail) == Some(true))
    }

    fn check_unread(
        &mut self,
        (room, damage): (usize, Damage),
        user: usize,
        asked: u64,
        unread: usize,
    ) -> Result<(), String> {
        let has_unstored = self.has_counted_unstored(room);
        let room = &self.chat.rooms[room];
        let allowed = room.unread(user, asked, damage);
        if !damage.is_split_since(asked) {
            self.chat.checks.counts += 1;
            self.chat.checks.exact_counts += u64::from(allowed.start() == allowed.end());
        }
        let standing = room.standing(user, (asked, self.now), damage);
        let read_before = room.read_before(user, standing, asked, damage);
        let is_estimate = has_unstored && damage.is_split_since(read_before);
        let is_right = allowed.contains(&unread)
            // No message is counted more often than each machine can have had it.
            || (*allowed.end()..=room.messages.len() * self.machines.len()).contains(&unread)
                && (self.excuse(Excuse::CountEstimated, is_estimate)
                    || self.excuse(Excuse::CountLost, damage.is_lost_since(read_before)));
        is_right
            .then_some(())
            .ok_or_else(|| format!("unread must be in {allowed:?}"))
    }
}
