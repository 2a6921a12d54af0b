//! How clients handle the frames that they get, and checks of these frames.

use bytes::Bytes;
use rand::RngExt as _;
use ringpost::config::MinCopies;
use serde_json::Value;

use super::conversations::PADDING;
use super::excuses::{Excuse, Harm};
use super::ledger::Target;
use super::world::World;

impl World {
    /// Handles frames that have reached a client.
    pub fn heard(&mut self, id: usize) {
        let Some((since, frames)) = self.connections[id].hears.pop_front() else {
            return;
        };
        self.connections[id].since = since;
        if self.connections[id].left {
            return;
        }
        for frame in frames {
            match parse(&frame) {
                None => {
                    self.trace.say(format_args!("connection {id} is closed"));
                    self.dropped(id);
                    return;
                }
                Some(value) => {
                    if value["type"] != "redirect" {
                        // Redirects are left out, because they contain a random time.
                        self.trace.bytes(&frame);
                    }
                    self.hear_one(id, &value);
                }
            }
            if self.connections[id].left {
                return;
            }
        }
    }

    fn hear_one(&mut self, id: usize, value: &Value) {
        let client = self.connections[id].client;
        let kind = value["type"].as_str().unwrap_or_default();
        if self.trace.is_shown() {
            let mut text = value.to_string();
            text.retain(|it| it != PADDING);
            text.truncate(1000);
            self.trace.say(format_args!("client {client} hears {text}"));
        }
        let welcomed = self.connections[id].welcomed;
        if welcomed == (kind == "welcome") && kind != "error" {
            self.wrong(id, "a second welcome, or no welcome", value);
        }
        if self.chat_hears(id, value) {
            return;
        }
        match kind {
            "welcome" => self.welcome(id, value),
            "message" => self.receive(id, value),
            "receipt" => self.receipt(id, value),
            "delivered" => {
                let text = |name: &str| value[name].as_str().unwrap_or_default().to_owned();
                self.ledger.is_delivered(&text("id"), &text("user"));
            }
            "joined" | "left" => self.hear_who_is_there(id, kind == "joined", value),
            "error" => self.miss_in_room(id, value),
            "redirect" => {
                if self.rng.random_bool(0.8) {
                    self.cut(client);
                }
            }
            _ => self.wrong(id, "an unknown type", value),
        }
    }

    pub fn wrong(&mut self, id: usize, what: &str, value: &Value) {
        let client = self.connections[id].client;
        let text = format!("client {client}, connection {id}: {what}: {value}");
        self.ledger.fail(text);
    }

    fn welcome(&mut self, id: usize, value: &Value) {
        let client = self.connections[id].client;
        self.connections[id].welcomed = true;
        let position = position_of(value);
        let recovered = value["recovered"].as_bool();
        let came_with = self.connections[id].came_with.clone();
        if position.is_none() || recovered.is_some() != came_with.is_some() {
            self.wrong(id, "an invalid welcome", value);
        }
        let inbox = Target::User(self.clients[client].user);
        if recovered == Some(false) {
            if !self.may_have_gap(inbox, self.clients[client].position_at) {
                self.wrong(id, "a needless recovered:false", value);
            }
            self.clients[client].gap_before = self.ledger.messages.len();
        }
        if recovered != Some(true) {
            self.clients[client].began_anew.insert(inbox, self.now);
        }
        self.clients[client].position_at = self.connections[id].made_at;
        if came_with.is_none() {
            // A client without a position does not get messages that other clients of its user have acked.
            self.clients[client].fresh = (self.now, self.ledger.messages.len());
        }
        self.connections[id].last.clone_from(&position);
        self.clients[client].position = position;
        if self.scenario.conversations > 0 {
            self.chat_welcomed(client);
        }
        let rooms_first = self.rng.random_bool(0.5);
        if rooms_first {
            self.join_again(client, id);
        }
        for number in self.clients[client].pending.clone() {
            self.send_again(id, number);
        }
    }

    fn receive(&mut self, id: usize, value: &Value) {
        let client = self.connections[id].client;
        let name = value["id"].as_str().unwrap_or_default();
        let body = value["body"]["n"].as_u64().unwrap_or(u64::MAX);
        let body = usize::try_from(body).unwrap_or(usize::MAX);
        let from = value["from"].as_str().unwrap_or_default();
        let Some(number) = self.ledger.find(name) else {
            return self.wrong(id, "a message that no client has sent", value);
        };
        let user = self.clients[client].user;
        if from != format!("u{}", self.ledger.messages[number].from) {
            return self.wrong(id, "a message with a wrong sender", value);
        }
        let Some((epoch, offset)) = position_of(value) else {
            return self.wrong(id, "a message without a position", value);
        };
        if let Target::Room(room) = self.ledger.messages[number].to {
            return self.receive_in_room(id, (room, number), (epoch, offset), value);
        }
        let before = (self.ledger).is_received(number, client, user, body, self.now);
        // A repeat may come from before the session's position. `check_repeat` decides whether it may come at all.
        if let Some((last_epoch, last)) = &self.connections[id].last
            && *last_epoch == epoch
            && *last >= offset
            && (before.is_none() || !self.is_of_division(number))
        {
            return self.wrong(id, "an offset that does not grow", value);
        }
        self.clients[client].seen.insert(number);
        match before {
            None => self.check_order(id, number, value),
            Some(before) => self.check_repeat(id, number, before, value),
        }
        self.clients[client].position_at = self.connections[id].since;
        self.check_acked(id, number, value);
        self.connections[id].last = Some((epoch.clone(), offset));
        self.clients[client].position = Some((epoch, offset));
    }

    /// Returns whether the partition of a message has been divided since the message was first sent.
    fn is_of_division(&mut self, number: usize) -> bool {
        let message = &self.ledger.messages[number];
        self.is_harmed(message.to, Harm::Divided, message.made_at)
    }

    /// Checks that there is a reason why a client gets a message that it last got at the time `before`.
    pub fn check_repeat(&mut self, id: usize, number: usize, before: u64, value: &Value) {
        let client = &self.clients[self.connections[id].client];
        let began_anew = client.began_anew.get(&self.ledger.messages[number].to) >= Some(&before);
        if self.excuse(Excuse::RepeatAfterGap, began_anew) {
            return;
        }
        let is_divided = self.is_of_division(number);
        if !self.excuse(Excuse::RepeatAfterDivision, is_divided) {
            self.wrong(id, "a repeat", value);
        }
    }

    /// Checks that a session without a position gets no message that was acked before.
    fn check_acked(&mut self, id: usize, number: usize, value: &Value) {
        let (connection, message) = (&self.connections[id], &self.ledger.messages[number]);
        let (to, taken) = (message.to, message.ack_taken);
        let Some((_, at)) = taken.filter(|(_, at)| *at < connection.made_at) else {
            return;
        };
        if connection.came_with.is_none() {
            let is_harmed =
                self.is_harmed(to, Harm::Divided, at) || self.is_harmed(to, Harm::Lost, at);
            if !self.excuse(Excuse::AckReturns, is_harmed) {
                self.wrong(id, "acked before the client connected", value);
            }
        }
    }

    /// Returns whether a message may arrive after a later one of its sender.
    fn may_be_overtaken(&mut self, number: usize) -> bool {
        let message = &self.ledger.messages[number];
        let (to, made_at, alone) = (message.to, message.made_at, message.alone);
        let is_unknown = message.unordered;
        let may_refuse = self.may_forget(to) || self.harms.lone_at >= Some(made_at);
        let is_refused = may_refuse && message.attempts > 1;
        // Without a split, an owner that others take for dead can only accept messages alone.
        let has_two_sides =
            self.scenario.splits || alone || self.is_harmed(to, Harm::Torn, made_at);
        let is_divided = has_two_sides && self.is_of_division(number);
        self.excuse(Excuse::OrderAfterUnknown, is_unknown)
            || self.excuse(Excuse::OrderAfterDivision, is_divided)
            || self.excuse(Excuse::OrderAfterRefusal, is_refused)
    }

    /// Checks that the messages of one client to one user or room arrive in order.
    pub fn check_order(&mut self, id: usize, number: usize, value: &Value) {
        let client = self.connections[id].client;
        let sender = self.ledger.messages[number].client;
        let pair = (sender, self.ledger.messages[number].to);
        let last = self.clients[client].last_of.get(&pair).copied();
        if let Some(last) = last
            && last > number
            && !self.may_be_overtaken(number)
        {
            let before = self.ledger.messages[last].id.clone();
            return self.wrong(id, &format!("arrived after {before}"), value);
        }
        let last = last.map_or(number, |last| last.max(number));
        self.clients[client].last_of.insert(pair, last);
    }

    fn receipt(&mut self, id: usize, value: &Value) {
        let client = self.connections[id].client;
        let name = value["id"].as_str().unwrap_or_default().to_owned();
        if self.room_receipt(id, &name, value) {
            return;
        }
        let Some(number) = self.ledger.find(&name) else {
            return self.wrong(id, "a receipt for an unknown message", value);
        };
        match self.connections[id].waiting.get_mut(&name) {
            Some(count) if *count > 0 => *count -= 1,
            _ => return self.wrong(id, "one receipt too many", value),
        }
        if self.ledger.messages[number].client != client {
            return self.wrong(id, "a receipt of another client", value);
        }
        let code = value["error"]["code"].as_str().unwrap_or_default();
        match value["status"].as_str() {
            Some("accepted") => {
                let copies = value["copies"].as_u64().unwrap_or_default();
                self.ledger
                    .is_accepted(number, copies, self.scenario.replicas);
                self.clients[client].pending.retain(|sent| *sent != number);
                if copies == 1 && self.scenario.min_copies == MinCopies::Auto {
                    self.look_for_harm();
                    let is_small =
                        self.harms.small_at >= Some(self.ledger.messages[number].made_at);
                    if !self.excuse(Excuse::AloneInSmallCluster, is_small) {
                        self.wrong(id, "too few copies", value);
                    }
                }
            }
            Some("failed") => self.failed(id, number, code),
            _ => self.wrong(id, "an invalid receipt", value),
        }
    }

    fn failed(&mut self, id: usize, number: usize, code: &str) {
        let client = self.connections[id].client;
        let name = self.ledger.messages[number].id.clone();
        let last = self.connections[id].waiting.get(&name) == Some(&0);
        if self.ledger.messages[number].accepted {
            return;
        }
        match code {
            "inbox_full" | "unreachable" => {
                self.ledger.is_refused(number, code);
                if last {
                    self.clients[client].pending.retain(|sent| *sent != number);
                }
            }
            "unknown" if last => {
                self.ledger.messages[number].unordered = true;
                self.send_again(id, number);
            }
            "unknown" => {}
            _ => self.ledger.fail(format!("{name} failed: {code}")),
        }
    }
}

pub fn position_of(value: &Value) -> Option<(String, u64)> {
    let epoch = value["epoch"].as_str()?.to_owned();
    Some((epoch, value["offset"].as_u64()?))
}

/// Parses a server's text frame. Returns `None` for a Close frame.
fn parse(frame: &Bytes) -> Option<Value> {
    const TEXT: u8 = 0x81;
    if frame[0] != TEXT {
        return None;
    }
    let header = match frame[1] {
        126 => 4,
        127 => 10,
        _ => 2,
    };
    Some(serde_json::from_slice(&frame[header..]).expect("the server sends JSON"))
}
