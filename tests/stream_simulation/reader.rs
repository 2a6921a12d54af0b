//! How clients handle the frames that they get, and checks of these frames.

use bytes::Bytes;
use rand::RngExt as _;
use ringpost::config::MinCopies;
use ringpost::store::{EpochId, Position};
use serde_json::Value;

use super::conversations::PADDING;
use super::excuses::Excuse;
use super::ledger::{Sent, Target};
use super::world::World;

impl World {
    /// Handles frames that have reached a client.
    pub fn heard(&mut self, id: usize) {
        let Some(frames) = self.connections[id].hears.pop_front() else {
            return;
        };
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
        let (inbox, came_with) = (
            Target::User(self.clients[client].user),
            self.connections[id].came_with,
        );
        if came_with.is_none() {
            self.begin_fresh(client);
        } else if value["recovered"] == false {
            self.clients[client].began_anew.insert(inbox, self.now);
            self.clients[client].gap_before = self.ledger.messages.len();
        }
        let position = position_of(value);
        match (came_with, position) {
            // A node may admit a session while its inbox is not served.
            (_, None) if !self.quiet => {}
            (Some(since), Some(start)) if value["recovered"].is_boolean() => {
                self.check_recovered(id, inbox, (since, start), value);
            }
            (None, Some(start)) if value["recovered"].is_null() => {
                self.check_acked(id, start, value);
            }
            _ => self.wrong(id, "an invalid welcome", value),
        }
        self.connections[id].last = position.or(came_with);
        self.clients[client].position = position.or(came_with);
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

    /// Notes that a client begins without a position. It does not get the messages that other clients of its user have acked.
    fn begin_fresh(&mut self, client: usize) {
        let client = &mut self.clients[client];
        client.fresh = (self.now, self.ledger.messages.len());
        (client.began_anew).insert(Target::User(client.user), self.now);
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
        let Some(position) = position_of(value) else {
            return self.wrong(id, "a message without a position", value);
        };
        let Sent { to, made_at, .. } = self.ledger.messages[number];
        self.check_place(id, (to, position), (number, made_at), value);
        if let Target::Room(room) = to {
            self.receive_in_room(id, (room, number), position, value);
        } else {
            match self.connections[id].last.replace(position) {
                Some(last) => self.check_step(id, to, (last, position), value),
                // The session has waited for its inbox since its `welcome`.
                None => self.begin_fresh(client),
            }
            self.clients[client].seen.insert(number);
            self.clients[client].position = Some(position);
        }
        match (self.ledger).is_received(number, client, user, body, self.now) {
            None => self.check_order(id, number, value),
            Some(before) => self.check_repeat(id, number, before, value),
        }
    }

    /// Checks that there is a reason why a client gets a message that it last got at the time `before`.
    fn check_repeat(&mut self, id: usize, number: usize, before: u64, value: &Value) {
        let Sent { to, made_at, .. } = self.ledger.messages[number];
        let began_anew = self.clients[self.connections[id].client]
            .began_anew
            .get(&to)
            >= Some(&before);
        if !self.excuse(Excuse::RepeatAfterGap, began_anew)
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, to, made_at)
        {
            self.wrong(id, "a repeat", value);
        }
    }

    /// Checks that a session without a position starts behind the acks that were committed. An owner of an earlier epoch cannot
    /// know them.
    fn check_acked(&mut self, id: usize, start: Position, value: &Value) {
        let client = &self.clients[self.connections[id].client];
        let inbox = Target::User(client.user);
        if let Some(acked) = client.acked
            && acked.epoch <= start.epoch
            && start.offset < acked.offset
        {
            let is_lost =
                self.losses_until(inbox, acked.epoch) < self.losses_until(inbox, start.epoch);
            if !self.excuse(Excuse::StateLost, is_lost) {
                self.wrong(id, &format!("a start before the ack of {acked:?}"), value);
            }
        }
    }

    /// Checks that the messages of one client to one user or room arrive in order.
    fn check_order(&mut self, id: usize, number: usize, value: &Value) {
        let Sent {
            client: sender,
            to,
            made_at,
            has_failed,
            ..
        } = self.ledger.messages[number];
        let last_of = &mut self.clients[self.connections[id].client].last_of;
        let last = last_of.entry((sender, to)).or_insert(number);
        *last = number.max(*last);
        let last = *last;
        if last > number
            && !self.excuse(Excuse::OrderAfterFailure, has_failed)
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, to, made_at)
        {
            let before = self.ledger.messages[last].id.clone();
            self.wrong(id, &format!("arrived after {before}"), value);
        }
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
                    let is_small =
                        self.agreement.small_until > self.ledger.messages[number].made_at;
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
        self.ledger.unknown_outcomes += usize::from(code == "unknown");
        match code {
            "inbox_full" | "unreachable" | "rate_limited" => {
                self.ledger.is_refused(number, code);
                if last {
                    self.clients[client].pending.retain(|sent| *sent != number);
                }
            }
            "unknown" if last => self.send_again(id, number),
            "unknown" => {}
            _ => self.ledger.fail(format!("{name} failed: {code}")),
        }
    }
}

pub fn position_of(value: &Value) -> Option<Position> {
    Some(Position {
        epoch: EpochId::parse(value["epoch"].as_str()?)?,
        offset: value["offset"].as_u64()?,
    })
}

/// Parses a server's text frame. Returns `None` for a Close frame.
pub fn parse(frame: &Bytes) -> Option<Value> {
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
