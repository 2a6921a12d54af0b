//! Checks each list of a user's rooms: which rooms it has, their order, their counts, their data and their last messages.

use serde_json::Value;

use super::fact::LastLoss;
use super::model::Counts;
use super::text::Text;
use super::values::{prefs_fields, room_fields};
use super::viewer::message_number;
use crate::excuses::Excuse;
use crate::ledger::{Target, number_in};
use crate::observer::text_of;
use crate::world::World;

/// Returns the entry of a list for a room.
pub fn entry_for(list: &Value, room: usize) -> Option<&Value> {
    let mut entries = list["rooms"].as_array()?.iter();
    entries.find(|entry| number_in(text_of(&entry["room"]), "r") == Some(room))
}

/// Maximum size of the body of `last`.
const PREVIEW_BYTES: usize = 512;

impl World {
    /// Handles the reply to a `rooms` that was sent at `asked`.
    pub fn listed(&mut self, id: usize, asked: u64, list: &Value) {
        let client = self.connections[id].client;
        let Some(entries) = list["rooms"].as_array() else {
            return;
        };
        let sum: u64 = entries
            .iter()
            .filter_map(|entry| match text_of(&entry["prefs"]["alerts"]) {
                "all" => entry["unread"].as_u64(),
                "mentions" => entry["mentions"].as_u64(),
                _ => None,
            })
            .sum();
        let times = entries
            .iter()
            .rev()
            .map(|entry| entry["last"]["ts"].as_u64().or(entry["added_ts"].as_u64()));
        if list["unread"] != sum || !times.is_sorted() {
            return self.wrong(id, "a list with a wrong sum or order", list);
        }
        let unavailable = list["unavailable"].as_array().into_iter().flatten();
        let unavailable: Vec<usize> = unavailable
            .filter_map(|name| number_in(text_of(name), "r"))
            .collect();
        for room in (0..self.chat.rooms.len()).filter(|room| !unavailable.contains(room)) {
            let (entry, loss) = (entry_for(list, room), self.last_loss(Target::Room(room)));
            if entry.is_some() {
                self.view(client, room);
            }
            if let Err(wrong) = self.check_entry(id, (room, loss), asked, entry) {
                self.show_room(room, self.clients[client].user);
                return self.wrong(id, &format!("r{room}: {wrong}"), entry.unwrap_or(list));
            }
        }
        if unavailable.is_empty() {
            self.chat.devices[client].list = Some((list.clone(), asked));
        }
    }

    fn check_entry(
        &mut self,
        id: usize,
        (room, loss): (usize, LastLoss),
        asked: u64,
        entry: Option<&Value>,
    ) -> Result<(), String> {
        let user = self.clients[self.connections[id].client].user;
        let standing = self.chat.rooms[room].standing(user, (asked, self.now), loss);
        let Some(entry) = entry else {
            let index = self.last_loss(Target::User(user));
            let is_right = !standing.is_member
                || self.excuse(Excuse::StateLost, standing.may_be_lost_in(index));
            return is_right
                .then_some(())
                .ok_or_else(|| "a member lacks the room".to_owned());
        };
        if !standing.may_be_member {
            return Err("the user is no member".to_owned());
        }
        if let Some(last) = entry.get("last") {
            if last["body"].to_string().len() > PREVIEW_BYTES {
                return Err("the last message is too long for a preview".to_owned());
            } else if last["truncated"] == true {
                self.check_truncated((room, loss), asked, last)?;
            } else {
                self.check_text(id, room, asked, last);
            }
        }
        self.check_last((room, loss), user, asked, entry.get("last"))?;
        self.check_fields(room, asked, &room_fields(&entry["data"]))?;
        self.check_fields(room, asked, &prefs_fields(user, &entry["prefs"]))?;
        self.check_counts((room, loss), user, asked, entry)
    }

    /// Checks a preview that lacks the end of its text.
    fn check_truncated(
        &mut self,
        (room, loss): (usize, LastLoss),
        asked: u64,
        last: &Value,
    ) -> Result<(), String> {
        let (number, text) = (message_number(text_of(&last["id"])), Text::of(last));
        let checked = self.chat.rooms[room].messages[number].check_preview(&text, asked, loss);
        checked.map_err(|wrong| format!("a wrong preview: {wrong:?}"))?;
        self.check_reactions(room, number, asked, &text)
    }

    /// Checks that the user may see no message that was sent after the last one.
    fn check_last(
        &self,
        (room, loss): (usize, LastLoss),
        user: usize,
        asked: u64,
        last: Option<&Value>,
    ) -> Result<(), String> {
        let room = &self.chat.rooms[room];
        let last = last.map(|last| &room.messages[message_number(text_of(&last["id"]))]);
        if last.is_some_and(|last| room.is_hidden(user, last) && !loss.is_since(last.sent.began)) {
            return Err("the last message is hidden".to_owned());
        }
        if last.is_some_and(|last| last.is_silent) {
            return Err("the last message is silent".to_owned());
        }
        let ended = last.map_or(0, |last| last.sent.ended);
        let later = room.messages.iter().position(|message| {
            message.sent.began > ended
                && !message.is_silent
                && room.keeps(message, asked, loss)
                && !room.may_be_hidden(user, message)
        });
        later.map_or(Ok(()), |later| {
            Err(format!("message {later} is later than the last one"))
        })
    }

    fn check_counts(
        &mut self,
        (room, loss): (usize, LastLoss),
        user: usize,
        asked: u64,
        entry: &Value,
    ) -> Result<(), String> {
        let count = |name| {
            entry[name]
                .as_u64()
                .and_then(|count| usize::try_from(count).ok())
        };
        let (unread, mentions) = count("unread").zip(count("mentions")).ok_or("no count")?;
        let room = &self.chat.rooms[room];
        let Counts {
            unread: allowed,
            mentions: mentioning,
        } = room.unread(user, (asked, self.now), loss);
        self.chat.checks.exact_mentions +=
            u64::from(mentions > 0 && mentioning.start() == mentioning.end());
        self.chat.checks.counts += 1;
        self.chat.checks.exact_counts += u64::from(allowed.start() == allowed.end());
        let standing = room.standing(user, (asked, self.now), loss);
        let read_before = standing.counts_from(loss);
        // After a loss, a message may be stored a second time.
        let (most, is_lost) = (2 * room.messages.len(), loss.is_since(read_before));
        let is_right = allowed.contains(&unread)
            || (*allowed.end()..=most).contains(&unread) && self.excuse(Excuse::StateLost, is_lost);
        if !is_right {
            return Err(format!("unread must be in {allowed:?}"));
        }
        let is_right = mentioning.contains(&mentions)
            || mentions > *mentioning.end() && self.excuse(Excuse::StateLost, is_lost);
        (is_right && mentions <= unread)
            .then_some(())
            .ok_or_else(|| format!("mentions must be in {mentioning:?}, and at most unread"))
    }
}
