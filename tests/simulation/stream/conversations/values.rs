//! Checks the reactions, data and settings that nodes show, store and report, against the model of `fields`.

use std::collections::BTreeMap;

use ringpost_chat::{Consumer, Key, PartitionLog, UnreadCount, Value as Stored};
use serde_json::{Value, json};

use super::fact::Fact;
use super::fields::{Assignment, Field, KEYS, Patch, REACTIONS, possible};
use super::text::Text;
use crate::excuses::Excuse;
use crate::ledger::{Target, number_in, user_id};
use crate::observer::text_of;
use crate::scenario::MEMORY_AMPLE;
use crate::world::World;

/// Fields with the values that somebody is shown.
type Shown = BTreeMap<Field, Value>;

/// What the events of one connection have said about the data and the settings of a room.
#[derive(Debug, Default)]
pub struct LiveData {
    /// When the user's own `member` last came. A program asks for its list then.
    listed_at: u64,
    values: Shown,
}

/// Returns the fields in the data of a room.
pub fn room_fields(data: &Value) -> Shown {
    KEYS.map(|key| (Field::RoomData { key }, data[key].clone()))
        .into()
}

/// Returns the fields in the settings of a user.
pub fn prefs_fields(user: usize, prefs: &Value) -> Shown {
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
    /// Returns the values that a field may have for somebody who has asked at `asked`.
    fn possible_values(&self, number: usize, field: Field, asked: u64) -> Vec<Value> {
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
                .map(|fact| Assignment::new(Value::Null, fact)),
        );
        possible(
            Value::Null,
            &all,
            asked,
            self.last_loss(Target::Room(number)),
        )
    }

    /// Returns whether a patch with this value may have been refused unheard, and was repeated on another connection.
    fn is_late_repeat(&mut self, number: usize, field: Field, value: &Value, asked: u64) -> bool {
        let (room, loss) = (
            &self.chat.rooms[number],
            self.last_loss(Target::Room(number)),
        );
        let all = room.patches.assignments(field);
        let has_lost_its_place = |patch: &Assignment<Value>| {
            let (Some(client), Fact { began, ended, .. }) = (patch.client, patch.fact) else {
                return false;
            };
            let mut own = self.connections.iter().filter(|own| own.client == client);
            let is_overtaken = |later: &Assignment<Value>| {
                later.client == patch.client
                    && (began..ended).contains(&later.fact.began)
                    && later.value != *value
            };
            // A token that may write needs no membership for a reaction, so nothing refuses that.
            let needs_membership =
                !matches!(field, Field::Reaction { .. }) || !self.right(client, number).may_write();
            patch.value == *value
                && needs_membership
                && all.iter().any(is_overtaken)
                && all.iter().all(|later| {
                    !later.fact.is_confirmed
                        || later.fact.ended > asked
                        || later.fact.began <= ended
                })
                && own.any(|own| (began..ended).contains(&own.made_at))
                && !room
                    .standing(self.clients[client].user, (began, ended), loss)
                    .is_member
        };
        let is_late = all.iter().any(has_lost_its_place);
        self.excuse(Excuse::RejectionUnheard, is_late)
    }

    /// Checks fields for somebody who has asked at `asked`.
    pub(super) fn check_fields(
        &mut self,
        room: usize,
        asked: u64,
        shown: &Shown,
    ) -> Result<(), String> {
        for (field, value) in shown {
            let allowed = self.possible_values(room, *field, asked);
            if !allowed.contains(value) && !self.is_late_repeat(room, *field, value, asked) {
                let patches = self.chat.rooms[room].patches.assignments(*field);
                return Err(format!(
                    "{field:?} is {value}, but must be in {allowed:?} at {asked}, after {patches:?}"
                ));
            }
            let is_exact = !value.is_null() && allowed.iter().all(|other| other == value);
            let checks = &mut self.chat.checks;
            *match field {
                Field::Reaction { .. } => &mut checks.exact_reactions,
                _ => &mut checks.exact_data,
            } += u64::from(is_exact);
        }
        Ok(())
    }

    /// Checks the reactions of a message for somebody who has asked at `asked`.
    pub(super) fn check_reactions(
        &mut self,
        room: usize,
        message: usize,
        asked: u64,
        text: &Text,
    ) -> Result<(), String> {
        if text.state == "deleted" {
            let has_none = text.reactions.is_empty();
            return has_none
                .then_some(())
                .ok_or_else(|| "a deleted message has reactions".to_owned());
        }
        let field = |user, name| Field::Reaction {
            message,
            user,
            name,
        };
        let known = self.chat.rooms[room].patches.reactions_to(message);
        let mut shown: Shown = known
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
        let checked = self.check_fields(room, asked, &shown);
        checked.or_else(|wrong| {
            self.is_amended_in_gap(room, message)
                .then_some(())
                .ok_or(wrong)
        })
    }

    /// Returns whether a message was read from the archive, which has a gap since the message was sent.
    pub(super) fn is_amended_in_gap(&mut self, room: usize, message: usize) -> bool {
        let began = self.chat.rooms[room].messages[message].sent.began;
        self.scenario.memory < MEMORY_AMPLE
            && self.chat.rooms[room].amended.contains(&message)
            && self.is_in_gap(Consumer::Archive as usize, Target::Room(room), began)
    }

    fn check_member_data(
        &mut self,
        room: usize,
        user: usize,
        asked: u64,
        data: &Value,
    ) -> Result<(), String> {
        let (loss, room) = (self.last_loss(Target::Room(room)), &self.chat.rooms[room]);
        let allowed = room.member_data(user, asked, loss);
        self.chat.checks.exact_data += u64::from(allowed.len() == 1 && allowed[0] != json!({}));
        let is_right = allowed.contains(data);
        is_right
            .then_some(())
            .ok_or_else(|| format!("the data of u{user} is {data}, but must be in {allowed:?}"))
    }

    /// Checks the reply to a `members` that was sent at `asked`.
    pub fn observe_members(&mut self, id: usize, room: usize, asked: u64, reply: &Value) {
        for member in reply["members"].as_array().into_iter().flatten() {
            let user = number_in(text_of(&member["user"]), "u").expect("a user");
            if let Err(wrong) = self.check_member_data(room, user, asked, &member["data"]) {
                return self.wrong(id, &wrong, reply);
            } else if member.get("prefs").is_some() {
                return self.wrong(id, "the settings of a member are shown to others", reply);
            }
        }
    }

    /// Checks a `room` or a `prefs`, or notes a `member`.
    pub fn observe_data_event(&mut self, id: usize, event: &Value) {
        let client = self.connections[id].client;
        let (room, user) = (
            number_in(text_of(&event["room"]), "r").expect("a room"),
            self.clients[client].user,
        );
        let live = self.connections[id].observed.data.entry(room).or_default();
        let shown = match text_of(&event["type"]) {
            "room" => room_fields(&event["data"]),
            "prefs" => prefs_fields(user, event),
            _ if event["user"] == user_id(user).as_str() => return live.listed_at = self.now,
            _ => return,
        };
        live.values.extend(shown.clone());
        // An event may be late, so it can have any value that the field has had.
        if let Err(wrong) = self.check_fields(room, 0, &shown) {
            self.wrong(id, &wrong, event);
        } else if !self.may_be_member(client, room, 0) {
            self.wrong(id, "data for somebody who was never a member", event);
        }
    }

    /// Checks that the settings of a user may have let a message cause an `unread` that was made at `made_at`.
    pub fn check_alerted(
        &mut self,
        room: usize,
        unread: &UnreadCount,
        made_at: u64,
        text: &Text,
    ) -> Result<(), String> {
        let user = number_in(unread.user.as_str(), "u").expect("a user");
        let levels = self.possible_values(room, Field::Alerts { user }, made_at);
        // A delete takes the mentions out of an event that still waits.
        let may_mention = text.mentions.contains(&user) || text.state == "deleted";
        let allows = |level: &Value| level.is_null() || level == "mentions" && may_mention;
        let is_right = !text.is_silent && levels.iter().any(allows);
        is_right
            .then_some(())
            .ok_or_else(|| format!("u{user} has the alerts {levels:?}"))
    }

    /// Compares the data and the settings that the owner of a room has in the end with the model, and with what the devices
    /// were told.
    pub(super) fn check_final_data(&mut self, room: usize) -> Result<(), String> {
        let key = Target::Room(room).key();
        let read = |copy: &PartitionLog| {
            let (mut fields, mut members) = (room_fields(&Value::Null), BTreeMap::new());
            for (name, state, _) in copy.keyed_of(&key, None) {
                match (name, &state.value) {
                    (Key::Data, Stored::Data(data)) => {
                        fields.extend(room_fields(&parsed(data.as_str())));
                    }
                    (Key::Member(id), Stored::Member(member))
                        if copy.member(&key, id).is_some() =>
                    {
                        let (user, prefs) = (
                            number_in(id.as_str(), "u").expect("a user"),
                            &member.details.prefs,
                        );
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
        let (fields, members) = self
            .served(&key, |_, copy, _| read(copy))
            .ok_or("no owner")?;
        self.check_fields(room, self.now, &fields)?;
        for (user, data) in members {
            self.check_member_data(room, user, self.now, &data)?;
        }
        for client in self.writers() {
            let told = self.check_told(client, room, &fields);
            told.map_err(|wrong| format!("client {client} {wrong}"))?;
        }
        Ok(())
    }

    /// Checks that a device has got the last value of each field that was changed while it was connected as a member.
    fn check_told(&mut self, client: usize, number: usize, stored: &Shown) -> Result<(), String> {
        let Some(id) = self.welcomed_connection(client) else {
            return Ok(());
        };
        let (observed, nothing) = (&self.connections[id].observed, LiveData::default());
        let live = observed.data.get(&number).unwrap_or(&nothing);
        let (since, user) = (
            observed.welcomed_at.max(live.listed_at),
            self.clients[client].user,
        );
        let (room, loss) = (
            &self.chat.rooms[number],
            self.last_loss(Target::Room(number)),
        );
        for (field, value) in stored {
            let is_own = match *field {
                Field::PrefsData { user: of, .. } | Field::Alerts { user: of } => of == user,
                Field::RoomData { .. } | Field::Reaction { .. } => true,
            };
            // Only a number is certainly another value than the one before, and so causes an event.
            let is_owed = |patch: &&Patch| {
                patch.fact.began > since
                    && patch.fact.holds(self.now, loss)
                    && patch.values.iter().any(|(changed, value)| {
                        value.is_number()
                            && match *changed {
                                Field::PrefsData { user: of, .. } => {
                                    of == user && !matches!(field, Field::RoomData { .. })
                                }
                                _ => matches!(field, Field::RoomData { .. }),
                            }
                    })
                    && self.is_known_member(client, number, patch.fact.began)
            };
            let Some(patch) = room.patches.all.iter().find(is_owed).filter(|_| is_own) else {
                continue;
            };
            self.chat.checks.told += 1;
            if live.values.get(field) != Some(value) {
                return Err(format!(
                    "has {live:?} on connection {id}, but {field:?} is {value} after {patch:?}"
                ));
            }
        }
        Ok(())
    }
}
