//! Checks every room list against the model: which rooms it contains, their order, and each room's
//! unread counts, data and last message.

use serde_json::Value;

use super::model::Counts;
use super::span::LastLoss;
use super::text::Text;
use super::values::{prefs_fields, room_fields};
use super::viewer::message_number;
use crate::exemptions::Exemption;
use crate::ledger::{Target, number_in};
use crate::observer::text_of;
use crate::world::World;

/// Returns a room's entry in a room list.
pub fn entry_for(list: &Value, room: usize) -> Option<&Value> {
    let mut entries = list["rooms"].as_array()?.iter();
    entries.find(|entry| number_in(text_of(&entry["room"]), "r") == Some(room))
}

/// Maximum body size of the `last` preview.
const PREVIEW_BYTES: usize = 512;

impl World {
    /// Checks the reply to a `rooms` request sent at `requested_at`.
    pub fn observe_room_list(&mut self, id: usize, requested_at: u64, list: &Value) {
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
            return self.fail_connection(id, "a room list with a wrong total or order", list);
        }
        let unavailable = list["unavailable"].as_array().into_iter().flatten();
        let mut unavailable: Vec<usize> = unavailable
            .filter_map(|name| number_in(text_of(name), "r"))
            .collect();
        let is_partial = list["partial"] == true;
        if is_partial && !self.scenario.has_feed {
            return self.fail_connection(id, "a partial list without an archive", list);
        } else if is_partial {
            let rooms = 0..self.chat.rooms.len();
            unavailable.extend(rooms.filter(|room| entry_for(list, *room).is_none()));
        }
        for room in (0..self.chat.rooms.len()).filter(|room| !unavailable.contains(room)) {
            let entry = entry_for(list, room);
            let loss = self.last_loss(Target::Room(room));
            if entry.is_some() {
                self.view(client, room);
            }
            if let Err(violation) = self.check_entry(id, room, loss, requested_at, entry) {
                self.dump_room(room, self.clients[client].user);
                return self.fail_connection(
                    id,
                    &format!("r{room}: {violation}"),
                    entry.unwrap_or(list),
                );
            }
        }
        if unavailable.is_empty() && !is_partial {
            self.chat.devices[client].list = Some((list.clone(), requested_at));
        }
    }

    fn check_entry(
        &mut self,
        id: usize,
        room: usize,
        loss: LastLoss,
        requested_at: u64,
        entry: Option<&Value>,
    ) -> Result<(), String> {
        let user = self.clients[self.connections[id].client].user;
        let membership = self.chat.rooms[room].membership(user, requested_at, self.now, loss);
        let Some(entry) = entry else {
            let index = self.last_loss(Target::User(user));
            let is_valid = !membership.is_member
                || self.exempt(Exemption::StateLost, membership.may_be_lost_in(index));
            if !is_valid {
                return Err("the room is missing from a member's list".to_owned());
            }
            return Ok(());
        };
        if !membership.may_be_member {
            return Err("the user is not a member".to_owned());
        }
        if let Some(last) = entry.get("last") {
            if last["body"].to_string().len() > PREVIEW_BYTES {
                return Err("the last message is too long for a preview".to_owned());
            } else if last["truncated"] == true {
                self.check_truncated(room, loss, requested_at, last)?;
            } else {
                self.check_text(id, room, requested_at, last);
            }
        }
        self.check_last(room, loss, user, requested_at, entry.get("last"))?;
        self.check_fields(room, requested_at, &room_fields(&entry["data"]))?;
        self.check_fields(room, requested_at, &prefs_fields(user, &entry["prefs"]))?;
        self.check_counts(room, loss, user, requested_at, entry)
    }

    /// Checks a preview whose text was truncated.
    fn check_truncated(
        &mut self,
        room: usize,
        loss: LastLoss,
        requested_at: u64,
        last: &Value,
    ) -> Result<(), String> {
        let number = message_number(text_of(&last["id"]));
        let text = Text::from_json(last);
        let checked =
            self.chat.rooms[room].messages[number].check_preview(&text, requested_at, loss);
        checked.map_err(|violation| format!("invalid preview: {violation:?}"))?;
        self.check_reactions(room, number, requested_at, &text)
    }

    /// Checks that `last` is visible to the user, and that no later visible message exists.
    fn check_last(
        &self,
        room: usize,
        loss: LastLoss,
        user: usize,
        requested_at: u64,
        last: Option<&Value>,
    ) -> Result<(), String> {
        let room = &self.chat.rooms[room];
        let last = last.map(|last| &room.messages[message_number(text_of(&last["id"]))]);
        if last
            .is_some_and(|last| room.is_hidden(user, last) && !loss.is_since(last.sent.started_at))
        {
            return Err("the last message is hidden".to_owned());
        }
        if last.is_some_and(|last| last.is_silent) {
            return Err("the last message is silent".to_owned());
        }
        let ended_at = last.map_or(0, |last| last.sent.ended_at);
        let later = room.messages.iter().position(|message| {
            message.sent.started_at > ended_at
                && !message.is_silent
                && room.keeps(message, requested_at, loss)
                && !room.may_be_hidden(user, message)
        });
        later.map_or(Ok(()), |later| {
            Err(format!("message {later} is newer than the last message"))
        })
    }

    fn check_counts(
        &mut self,
        room: usize,
        loss: LastLoss,
        user: usize,
        requested_at: u64,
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
            unread: allowed_unread,
            mentions: allowed_mentions,
        } = room.unread(user, requested_at, self.now, loss);
        self.chat.checks.counts += 1;
        if allowed_unread.start() == allowed_unread.end() {
            self.chat.checks.exact_counts += 1;
        }
        if mentions > 0 && allowed_mentions.start() == allowed_mentions.end() {
            self.chat.checks.exact_mentions += 1;
        }
        let membership = room.membership(user, requested_at, self.now, loss);
        let read_before = membership.counts_from(loss);
        // After a loss, a message may be stored twice.
        let most = 2 * room.messages.len();
        let is_lost = loss.is_since(read_before);
        let is_valid = allowed_unread.contains(&unread)
            || (*allowed_unread.end()..=most).contains(&unread)
                && self.exempt(Exemption::StateLost, is_lost);
        if !is_valid {
            return Err(format!("unread must be in {allowed_unread:?}"));
        }
        let is_valid = allowed_mentions.contains(&mentions)
            || mentions > *allowed_mentions.end() && self.exempt(Exemption::StateLost, is_lost);
        if !is_valid || mentions > unread {
            return Err(format!(
                "mentions must be in {allowed_mentions:?}, and at most unread"
            ));
        }
        Ok(())
    }
}
