//! How clients follow their conversations, and the checks of each message that they get.
//!
//! A client reads the history of a room from its position, and holds back the live entries until it has reached them. Or it
//! joins from its position. Afterwards it relies on the live entries alone.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::store::Position;
use serde_json::Value;

use super::text::{Text, WrongText};
use super::{Ask, number_in};
use crate::excuses::Excuse;
use crate::ledger::Target;
use crate::reader::position_of;
use crate::world::World;

/// What a client has of one room.
#[derive(Debug)]
pub struct View {
    /// The client has everything up to here.
    pub at: Position,
    pub stage: Stage,
    pub texts: BTreeMap<usize, Text>,
    /// The last time when the client was told that messages may be missing.
    pub gap_at: Option<u64>,
    /// The messages that have come live, on this connection and since the last gap or `join`.
    arrived: BTreeSet<usize>,
}

#[derive(Debug)]
pub enum Stage {
    /// `held` has the live entries since the last request for a page.
    Behind { held: Vec<Value> },
    /// The history has shown everything up to `top`, and no later entry has come yet.
    Live { top: Option<Position> },
}

impl Default for View {
    fn default() -> Self {
        Self {
            at: Position::START,
            stage: Stage::Behind { held: Vec::new() },
            texts: BTreeMap::new(),
            gap_at: None,
            arrived: BTreeSet::new(),
        }
    }
}

impl View {
    pub fn reconnect(&mut self) {
        self.stage = Stage::Behind { held: Vec::new() };
        self.arrived.clear();
    }

    /// Applies an entry by the three rules of docs/protocol.md.
    fn apply(&mut self, entry: &Value) {
        let number = message_number(entry);
        if entry["type"] == "appended" {
            let more = entry["text"].as_str().unwrap_or_default();
            self.texts
                .entry(number)
                .and_modify(|text| text.body += more);
        } else {
            self.texts.insert(number, Text::of(message_in(entry)));
        }
    }

    fn take_live(&mut self, entry: &Value) {
        let position = position_of(entry).expect("a stored message has a position");
        match &mut self.stage {
            Stage::Behind { held } => held.push(entry.clone()),
            Stage::Live { top: Some(top) } if top.epoch != position.epoch => {
                self.stage = Stage::Behind { held: Vec::new() };
            }
            Stage::Live { top: Some(top) } if position.offset <= top.offset => {}
            Stage::Live { top } => {
                (*top, self.at) = (None, position);
                self.apply(entry);
            }
        }
    }
}

fn message_in(entry: &Value) -> &Value {
    entry.get("message").unwrap_or(entry)
}

/// Returns the number of the message that an entry is or changes.
pub fn message_number(entry: &Value) -> usize {
    let id = entry.get("target").unwrap_or(&message_in(entry)["id"]);
    let number = id.as_str().and_then(|it| it[1..].parse().ok());
    number.expect("the id of a message ends with its number")
}

impl World {
    pub(super) fn view(&mut self, client: usize, room: usize) -> &mut View {
        self.chat.devices[client].views.entry(room).or_default()
    }

    /// Asks for what a client lacks of its rooms, unless it has asked already.
    pub(super) fn catch_up(&mut self, client: usize) {
        let device = &mut self.chat.devices[client];
        let mut asks = Vec::new();
        for (&room, view) in &mut device.views {
            let is_asking = device.asked.values().any(|(ask, _)| {
                matches!(ask, Ask::History { room: it, .. } | Ask::Join { room: it, .. } if *it == room)
            });
            if let (Stage::Behind { held }, false) = (&mut view.stage, is_asking) {
                held.clear();
                let since = view.at;
                asks.push(if device.joins {
                    Ask::Join { room, since }
                } else {
                    Ask::History { room, since }
                });
            }
        }
        for ask in asks {
            self.ask(client, ask);
        }
    }

    /// Handles a page of the history after `since` that was asked for at `asked`.
    pub(super) fn paged(
        &mut self,
        id: usize,
        room: usize,
        (since, asked): (Position, u64),
        page: &Value,
    ) {
        let client = self.connections[id].client;
        let (Some(entries), Some(top)) = (page["messages"].as_array(), position_of(&page["top"]))
        else {
            return;
        };
        // A gap that was reported meanwhile may be behind this page.
        let is_outdated = self.view(client, room).gap_at > Some(asked);
        self.check_recovered(id, Target::Room(room), (since, top), page);
        if page["recovered"] == false {
            self.hears_of_gap(client, room);
        }
        for entry in entries {
            self.check_visible(id, room, entry);
            // A message comes again at its last change, perhaps in a later page, but always as it is now.
            self.check_text(id, room, asked, message_in(entry));
            self.view(client, room).apply(entry);
        }
        let view = self.view(client, room);
        if page["more"] == true || is_outdated {
            view.at = position_of(page).expect("a page has a position");
        } else if let Stage::Behind { held } = &mut view.stage {
            let held = std::mem::take(held);
            (view.at, view.stage) = (top, Stage::Live { top: Some(top) });
            for entry in &held {
                view.take_live(entry);
            }
        }
        self.catch_up(client);
    }

    pub(super) fn has_joined(&mut self, id: usize, room: usize, since: Position, receipt: &Value) {
        let client = self.connections[id].client;
        if receipt["recovered"] == false {
            self.hears_of_gap(client, room);
        }
        if let Some(position) = position_of(receipt) {
            self.check_recovered(id, Target::Room(room), (since, position), receipt);
            let view = self.view(client, room);
            (view.at, view.stage) = (position, Stage::Live { top: None });
            view.arrived.clear();
        }
    }

    pub(super) fn hears_live(&mut self, id: usize, room: usize, entry: &Value) {
        let client = self.connections[id].client;
        let number = message_number(entry);
        self.check_visible(id, room, entry);
        let is_new_room = !self.chat.devices[client].views.contains_key(&room);
        let view = self.view(client, room);
        let was_live = matches!(view.stage, Stage::Live { .. });
        let is_repeat = entry["type"] == "message" && !view.arrived.insert(number);
        view.take_live(entry);
        if is_new_room || was_live && matches!(view.stage, Stage::Behind { .. }) {
            self.catch_up(client);
        }
        let text = self.view(client, room).texts.get(&number).cloned();
        let message = &self.chat.rooms[room].messages[number];
        // The changes of a message are hidden with it, also from a client that has got it before.
        let text = text
            .filter(|_| !self.chat.rooms[room].may_be_hidden(self.clients[client].user, message));
        let began = message.sent.began;
        if text
            .as_ref()
            .is_some_and(|it| !self.allows_text(room, number, began, it))
        {
            self.wrong(id, &format!("the wrong text {text:?} after"), entry);
        }
        if entry["type"] == "message" {
            self.check_none_skipped(id, room, began, entry);
        }
        if is_repeat && !self.excuse_loss(Excuse::StoredAgainAfterLoss, Target::Room(room), began) {
            self.wrong(id, "a repeat", entry);
        }
    }

    /// Checks that a message which was sent at `sent_at` has not overtaken one that the session of a member has to get live.
    fn check_none_skipped(&mut self, id: usize, number: usize, sent_at: u64, entry: &Value) {
        let (client, loss) = (
            self.connections[id].client,
            self.last_loss(Target::Room(number)),
        );
        let (device, room) = (&self.chat.devices[client], &self.chat.rooms[number]);
        let view = &device.views[&number];
        let since = device.welcomed_at.max(view.gap_at.unwrap_or(0));
        let skipped = room.messages.iter().enumerate().position(|(number, it)| {
            let began = it.sent.began;
            began > since && !view.arrived.contains(&number) && room.keeps(it, sent_at, loss) && {
                let standing = room.standing(self.clients[client].user, (began, self.now), loss);
                standing.is_member && standing.began_by < began
            }
        });
        // A client that joins again may have got a message before.
        if let Some(skipped) = skipped.filter(|_| !device.joins) {
            self.wrong(id, &format!("message {skipped} has not come before"), entry);
        }
    }

    pub(super) fn hears_of_member(&mut self, id: usize, event: &Value) {
        let client = self.connections[id].client;
        let is_mine = number_in(&event["user"], "u") == Some(self.clients[client].user);
        let Some(room) = number_in(&event["room"], "r").filter(|_| is_mine) else {
            return;
        };
        if event["member"] == true {
            self.view(client, room);
            self.catch_up(client);
        } else if !self.chat.devices[client].joins {
            self.view(client, room).stage = Stage::Behind { held: Vec::new() };
        }
    }

    /// Handles an `error` about a room. What is still stored of the missing messages is behind the client's position.
    pub(super) fn hears_of_live_gap(&mut self, id: usize, room: usize, error: &Value) {
        let client = self.connections[id].client;
        // The gap is behind the position of the node, which may be older than the client's last page.
        if !self.may_have_gap(Target::Room(room), Position::START) {
            self.wrong(id, "needless news of a gap in a conversation", error);
        }
        self.hears_of_gap(client, room);
        if !self.chat.devices[client].joins {
            self.view(client, room).stage = Stage::Behind { held: Vec::new() };
            self.catch_up(client);
        }
    }

    fn hears_of_gap(&mut self, client: usize, room: usize) {
        let now = self.now;
        let view = self.view(client, room);
        view.gap_at = Some(now);
        view.arrived.clear();
    }

    /// Checks that a message has its place, that a member gets no hidden one, and that nobody gets one without a membership.
    fn check_visible(&mut self, id: usize, room: usize, entry: &Value) {
        let (client, number) = (self.connections[id].client, message_number(entry));
        let began = self.chat.rooms[room].messages[number].sent.began;
        if let Some(position) = position_of(entry).filter(|_| entry["type"] == "message") {
            self.check_place(id, (Target::Room(room), position), (number, began), entry);
        }
        if self.chat.devices[client].joins {
            return;
        }
        let (user, loss) = (
            self.clients[client].user,
            self.last_loss(Target::Room(room)),
        );
        let room = &self.chat.rooms[room];
        let message = &room.messages[number];
        if room.is_hidden(user, message) && !loss.is_since(message.sent.began) {
            return self.wrong(id, "a hidden message", entry);
        }
        if !room.standing(user, (began, self.now), loss).may_be_member {
            self.wrong(id, "a message for somebody who is no member", entry);
        }
    }

    /// Checks a message in the reply to a request that was made at `asked`.
    pub(super) fn check_text(&mut self, id: usize, room: usize, asked: u64, message: &Value) {
        if !self.allows_text(room, message_number(message), asked, &Text::of(message)) {
            let known = &self.chat.rooms[room].messages[message_number(message)];
            let text = format!("a wrong text {:?} of {known:?}", Text::of(message));
            self.wrong(id, &text, &message["id"]);
        }
    }

    /// Returns whether a message may have this text for somebody who has asked at `asked`.
    pub(super) fn allows_text(
        &mut self,
        room: usize,
        number: usize,
        asked: u64,
        text: &Text,
    ) -> bool {
        let loss = self.last_loss(Target::Room(room));
        self.chat.checks.texts += 1;
        let message = &self.chat.rooms[room].messages[number];
        let is_erased = self.chat.rooms[room].is_erased(message, asked, loss);
        let began = message.sent.began;
        !is_erased
            && match message.check(text, (asked, self.now), loss) {
                Ok(()) => true,
                Err(WrongText::Impossible | WrongText::Stale) => false,
                Err(WrongText::Incomplete) => self.excuse(Excuse::StateLost, loss.is_since(began)),
            }
    }
}
