//! How clients handle the frames that they get, and checks of these frames.

use bytes::Bytes;
use rand::RngExt as _;
use serde_json::Value;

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
            text.truncate(200);
            self.trace.say(format_args!("client {client} hears {text}"));
        }
        let welcomed = self.connections[id].welcomed;
        if welcomed == (kind == "welcome") && kind != "error" {
            self.wrong(id, "a second welcome, or no welcome", value);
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
        if recovered == Some(false) {
            // After a split, the other side may not know the position. Then no message is lost: the merge brings all of
            // them back.
            let excused = !self.scenario.careful || self.scenario.inbox_max < 1000;
            if excused {
                self.clients[client].excused = self.ledger.messages.len();
            } else if !self.scenario.may_fork() {
                self.wrong(id, "accepted messages are lost", value);
            }
        }
        if came_with.is_none() {
            // A client without a position does not get messages that other clients of its user have acked.
            self.clients[client].fresh = (self.now, self.ledger.messages.len());
        }
        self.connections[id].last.clone_from(&position);
        self.clients[client].position = position;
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
        let news = self.ledger.is_received(number, client, user, body);
        // After a split, a session may get repeats from before its position.
        if let Some((last_epoch, last)) = &self.connections[id].last
            && *last_epoch == epoch
            && *last >= offset
            && (news || !self.scenario.may_fork())
        {
            return self.wrong(id, "an offset that does not grow", value);
        }
        self.clients[client].seen.insert(number);
        if news {
            self.check_order(id, number, value);
        } else if self.scenario.careful && !self.scenario.may_fork() && self.clients[client].resumes
        {
            self.wrong(id, "a repeat", value);
        }
        self.check_acked(id, number, value);
        self.connections[id].last = Some((epoch.clone(), offset));
        self.clients[client].position = Some((epoch, offset));
    }

    /// Checks that a session without a position gets no message that was acked before.
    fn check_acked(&mut self, id: usize, number: usize, value: &Value) {
        let connection = &self.connections[id];
        let taken = self.ledger.messages[number].ack_taken;
        if connection.came_with.is_none()
            && taken.is_some_and(|(_, at)| at < connection.made_at)
            && self.scenario.careful
            && !self.scenario.may_fork()
        {
            self.wrong(id, "acked before the client connected", value);
        }
    }

    /// Checks that the messages of one client to one user or room arrive in order.
    pub fn check_order(&mut self, id: usize, number: usize, value: &Value) {
        let client = self.connections[id].client;
        let sender = self.ledger.messages[number].client;
        let pair = (sender, self.ledger.messages[number].to);
        let last = self.clients[client].last_of.get(&pair).copied();
        let message = &self.ledger.messages[number];
        // A full inbox may refuse a message and accept the next one. If the sender misses the refusal, it repeats the
        // first message after the second one.
        let full = self.scenario.may_fill() || self.scenario.rooms_forget();
        let refused_unheard = full && message.attempts > 1;
        // An owner that others take for dead accepts messages alone, like one side of a split.
        let of_other_side = self.scenario.slander && message.alone;
        if let Some(last) = last
            && last > number
            && !self.scenario.splits
            && !self.ledger.torn
            && !message.unordered
            && !refused_unheard
            && !of_other_side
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
