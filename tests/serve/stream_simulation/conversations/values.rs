//! Checks the reactions, data and preferences that nodes return, store and push against the model
//! in `fields`.

use std::collections::BTreeMap;

use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::table;
use ringpost_chat::{Key, Replica, UnreadCount, Value as Stored};
use serde_json::{Value, json};

use super::fields::{Assignment, Field, KEYS, Patch, REACTIONS, possible};
use super::span::Span;
use super::text::Text;
use crate::exemptions::Exemption;
use crate::ledger::{Target, number_in, user_id};
use crate::observer::text_of;
use crate::world::World;

/// The observed values of some fields.
type FieldValues = BTreeMap<Field, Value>;

/// The data and preferences of a room, as reported by the events on one connection.
#[derive(Debug, Default)]
pub struct LiveData {
    /// When the last `member` event about the user arrived. An app reloads its room list at that
    /// point.
    listed_at: u64,
    values: FieldValues,
}

/// Extracts the fields from a room's data.
pub fn room_fields(data: &Value) -> FieldValues {
    KEYS.map(|key| (Field::RoomData { key }, data[key].clone()))
        .into()
}

/// Extracts the fields from a user's preferences.
pub fn prefs_fields(user: usize, prefs: &Value) -> FieldValues {
    let data = KEYS.map(|key| (Field::PrefsData { user, key }, prefs["data"][key].clone()));
    let alerts = Some(&prefs["alerts"]).filter(|alerts| *alerts != "all");
    data.into_iter()
        .chain([(Field::Alerts { user }, json!(alerts))])
        .collect()
}

fn parsed(data: &str) -> Value {
    serde_json::from_str(data).expect("data is JSON")
}

impl World {
    /// Returns the values of a field that a read issued at `requested_at` may observe.
    fn possible_values(&self, number: usize, field: Field, requested_at: u64) -> Vec<Value> {
        let room = &self.chat.rooms[number];
        let resets = match field {
            Field::Reaction { user, .. } => self.erasures_of_sent(user),
            Field::Alerts { user } | Field::PrefsData { user, .. } => room.removals(user),
            Field::RoomData { .. } => room.erasures.clone(),
        };
        let mut all = room.patches.assignments(field);
        all.extend(
            resets
                .into_iter()
                .map(|span| Assignment::new(Value::Null, span)),
        );
        possible(
            Value::Null,
            &all,
            requested_at,
            self.last_loss(Target::Room(number)),
        )
    }

    /// Returns whether `value` can be explained by a patch whose rejection never reached the
    /// client, and which was then retried on another connection after a later patch.
    fn is_late_retry(
        &mut self,
        number: usize,
        field: Field,
        value: &Value,
        requested_at: u64,
    ) -> bool {
        let room = &self.chat.rooms[number];
        let loss = self.last_loss(Target::Room(number));
        let all = room.patches.assignments(field);
        let was_reordered = |patch: &Assignment<Value>| {
            let (
                Some(client),
                Span {
                    started_at,
                    ended_at,
                    ..
                },
            ) = (patch.client, patch.span)
            else {
                return false;
            };
            let mut own = self.connections.iter().filter(|own| own.client == client);
            let is_overtaken = |later: &Assignment<Value>| {
                later.client == patch.client
                    && (started_at..ended_at).contains(&later.span.started_at)
                    && later.value != *value
            };
            // A token with write permission can react without a membership, so that patch would not
            // have been rejected.
            let needs_membership = !matches!(field, Field::Reaction { .. })
                || !self.permission(client, number).may_write();
            patch.value == *value
                && needs_membership
                && all.iter().any(is_overtaken)
                && all.iter().all(|later| {
                    !later.span.is_confirmed
                        || later.span.ended_at > requested_at
                        || later.span.started_at <= ended_at
                })
                && own.any(|own| (started_at..ended_at).contains(&own.created_at))
                && !room
                    .membership(self.clients[client].user, started_at, ended_at, loss)
                    .is_member
        };
        let is_late = all.iter().any(was_reordered);
        self.exempt(Exemption::RejectionNotReceived, is_late)
    }

    /// Checks the fields returned by a read issued at `requested_at`.
    pub(super) fn check_fields(
        &mut self,
        room: usize,
        requested_at: u64,
        shown: &FieldValues,
    ) -> Result<(), String> {
        for (field, value) in shown {
            let allowed = self.possible_values(room, *field, requested_at);
            if !allowed.contains(value) && !self.is_late_retry(room, *field, value, requested_at) {
                let patches = self.chat.rooms[room].patches.assignments(*field);
                return Err(format!(
                    "{field:?} is {value}, but must be in {allowed:?} at {requested_at}, after {patches:?}"
                ));
            }
            if !value.is_null() && allowed.iter().all(|other| other == value) {
                match field {
                    Field::Reaction { .. } => self.chat.checks.exact_reactions += 1,
                    _ => self.chat.checks.exact_data += 1,
                }
            }
        }
        Ok(())
    }

    /// Checks a message's reactions, as returned by a read issued at `requested_at`.
    pub(super) fn check_reactions(
        &mut self,
        room: usize,
        message: usize,
        requested_at: u64,
        text: &Text,
    ) -> Result<(), String> {
        if text.state == "deleted" {
            if !text.reactions.is_empty() {
                return Err("a deleted message has reactions".to_owned());
            }
            return Ok(());
        }
        let field = |user, name| Field::Reaction {
            message,
            user,
            name,
        };
        let known = self.chat.rooms[room].patches.reactions_to(message);
        let mut shown: FieldValues = known
            .map(|(user, name)| (field(user, name), Value::Null))
            .collect();
        for (name, user) in &text.reactions {
            let name = REACTIONS
                .into_iter()
                .find(|known| known == name)
                .ok_or("an unknown name")?;
            shown.insert(field(*user, name), true.into());
            if text.reactions.iter().filter(|(_, by)| by == user).count() == REACTIONS.len() {
                return Err(format!("u{user} has too many reactions"));
            }
        }
        self.check_fields(room, requested_at, &shown)
    }

    fn check_member_data(
        &mut self,
        room: usize,
        user: usize,
        requested_at: u64,
        data: &Value,
    ) -> Result<(), String> {
        let loss = self.last_loss(Target::Room(room));
        let room = &self.chat.rooms[room];
        let allowed = room.member_data(user, requested_at, loss);
        if allowed.len() == 1 && allowed[0] != json!({}) {
            self.chat.checks.exact_data += 1;
        }
        if !allowed.contains(data) {
            return Err(format!(
                "the data of u{user} is {data}, but must be in {allowed:?}"
            ));
        }
        Ok(())
    }

    /// Checks the reply to a `members` request sent at `requested_at`.
    pub fn observe_members(&mut self, id: usize, room: usize, requested_at: u64, reply: &Value) {
        for member in reply["members"].as_array().into_iter().flatten() {
            let user = number_in(text_of(&member["user"]), "u").expect("a user");
            if let Err(violation) =
                self.check_member_data(room, user, requested_at, &member["data"])
            {
                return self.fail_connection(id, &violation, reply);
            } else if member.get("prefs").is_some() {
                return self.fail_connection(
                    id,
                    "a member's preferences leaked to other users",
                    reply,
                );
            }
        }
    }

    /// Checks a `room` or `prefs` event, or records a `member` event.
    pub fn observe_data_event(&mut self, id: usize, event: &Value) {
        let client = self.connections[id].client;
        let room = number_in(text_of(&event["room"]), "r").expect("a room");
        let user = self.clients[client].user;
        let live = self.connections[id].observed.data.entry(room).or_default();
        let shown = match text_of(&event["type"]) {
            "room" => room_fields(&event["data"]),
            "prefs" => prefs_fields(user, event),
            _ if event["user"] == user_id(user).as_str() => return live.listed_at = self.now,
            _ => return,
        };
        live.values.extend(shown.clone());
        // Events can be delayed, so allow any value that the field has ever had.
        if let Err(violation) = self.check_fields(room, 0, &shown) {
            self.fail_connection(id, &violation, event);
        } else if !self.may_be_member(client, room, 0) {
            self.fail_connection(id, "data sent to a user who was never a member", event);
        }
    }

    /// Checks that a user's alert preferences allow the message to cause an `unread` event created
    /// at `created_at`.
    pub fn check_alerted(
        &mut self,
        room: usize,
        unread: &UnreadCount,
        created_at: u64,
        text: &Text,
    ) -> Result<(), String> {
        let user = number_in(unread.user.as_str(), "u").expect("a user");
        let levels = self.possible_values(room, Field::Alerts { user }, created_at);
        // Deleting a message strips the mentions from an event that is still queued.
        let may_mention = text.mentions.contains(&user) || text.state == "deleted";
        let allows = |level: &Value| level.is_null() || level == "mentions" && may_mention;
        if text.is_silent || !levels.iter().any(allows) {
            return Err(format!("u{user} has the alert levels {levels:?}"));
        }
        Ok(())
    }

    /// Compares the final data and preferences on a room's owner with the model, and with the
    /// events that each device received.
    pub(super) fn check_final_data(&mut self, room: usize) -> Result<(), String> {
        let key = Target::Room(room).key();
        let read = |replica: &Replica| {
            let mut fields = room_fields(&Value::Null);
            let mut members = BTreeMap::new();
            for (name, state, _) in replica.rows().of(&key, None) {
                match (name, &state.value) {
                    (Key::Table(_), value) if *name == table::key_of::<RoomData>(&()) => {
                        let Some(data) = table::decode::<RoomData>(value) else {
                            continue;
                        };
                        fields.extend(room_fields(&parsed(data.as_str())));
                    }
                    (Key::Member(id), Stored::Member(member))
                        if replica.rows().member(&key, id).is_some() =>
                    {
                        let user = number_in(id.as_str(), "u").expect("a user");
                        let prefs = &member.details.prefs;
                        let prefs =
                            json!({"alerts": prefs.alerts, "data": parsed(prefs.data.as_str())});
                        fields.extend(prefs_fields(user, &prefs));
                        members.insert(user, parsed(member.details.data.as_str()));
                    }
                    _ => {}
                }
            }
            (fields, members)
        };
        let (fields, members) = self.inspect_stream(&key, read).ok_or("no owner")?;
        self.check_fields(room, self.now, &fields)?;
        for (user, data) in members {
            self.check_member_data(room, user, self.now, &data)?;
        }
        for client in self.writers() {
            self.check_notified(client, room, &fields)
                .map_err(|violation| format!("client {client} {violation}"))?;
        }
        Ok(())
    }

    /// Checks that a device received the final value of every field that changed while it was
    /// connected as a member.
    fn check_notified(
        &mut self,
        client: usize,
        number: usize,
        stored: &FieldValues,
    ) -> Result<(), String> {
        let Some(id) = self.welcomed_connection(client) else {
            return Ok(());
        };
        let observed = &self.connections[id].observed;
        let empty = LiveData::default();
        let live = observed.data.get(&number).unwrap_or(&empty);
        let since = observed.welcomed_at.max(live.listed_at);
        let user = self.clients[client].user;
        let room = &self.chat.rooms[number];
        let loss = self.last_loss(Target::Room(number));
        for (field, value) in stored {
            let is_own = match *field {
                Field::PrefsData { user: of, .. } | Field::Alerts { user: of } => of == user,
                Field::RoomData { .. } | Field::Reaction { .. } => true,
            };
            // Only a number is guaranteed to differ from the previous value and so cause an event.
            let is_owed = |patch: &&Patch| {
                patch.span.started_at > since
                    && patch.span.is_in_effect(self.now, loss)
                    && patch.values.iter().any(|(changed, value)| {
                        value.is_number()
                            && match *changed {
                                Field::PrefsData { user: of, .. } => {
                                    of == user && !matches!(field, Field::RoomData { .. })
                                }
                                _ => matches!(field, Field::RoomData { .. }),
                            }
                    })
                    && self.is_known_member(client, number, patch.span.started_at)
            };
            let Some(patch) = room.patches.all.iter().find(is_owed).filter(|_| is_own) else {
                continue;
            };
            self.chat.checks.notified += 1;
            if live.values.get(field) != Some(value) {
                return Err(format!(
                    "has {live:?} on connection {id}, but {field:?} is {value} after {patch:?}"
                ));
            }
        }
        Ok(())
    }
}
