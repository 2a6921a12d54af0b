//! Checks what a node says on each connection, before the client's library sees it. A library drops repeats and fetches what is
//! missing, so it would hide many faults of the node.
//!
//! The observer reads Ringpost's own protocol by itself. The client of Centrifugo's protocol calls the same checks.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::config::MinCopies;
use ringpost_chat::{EpochId, Position};
use serde_json::Value;

use super::conversations::{LiveData, LiveRoom};
use super::excuses::Excuse;
use super::ledger::{Sent, Target, number_in};
use super::rooms::Subscription;
use super::socket::Received;
use super::world::World;

/// What has been said on one connection.
#[derive(Default)]
pub struct Observed {
    /// The id of the session, once the client has had its `welcome`.
    pub session: Option<String>,
    pub welcomed_at: u64,
    /// The position in the inbox that the client has named.
    pub came_with: Option<Position>,
    /// How far an owner had committed the acks of the inbox before.
    acked: Option<Position>,
    /// The next message of the inbox must be after this position.
    last: Option<Position>,
    /// The requests without a reply, by their ids.
    pub unanswered: BTreeMap<String, Request>,
    /// The rooms that the session has joined.
    pub rooms: BTreeMap<usize, Subscription>,
    /// Those of them that were unavailable at the join, until the client hears of the gap.
    pub joined_while_waiting: BTreeSet<usize>,
    pub conversations: BTreeMap<usize, LiveRoom>,
    pub data: BTreeMap<usize, LiveData>,
    /// The transient messages that have come.
    pub transients: BTreeSet<usize>,
}

/// A request as the client has written it, without its body.
#[derive(Clone)]
pub struct Request {
    pub json: Value,
    pub written_at: u64,
    /// How many replies it is owed: one for each time that it was written.
    replies: u32,
}

/// A message or a change that a node delivers, in any protocol.
pub struct Delivery<'a> {
    pub stream: Target,
    /// `None` for a transient message.
    pub position: Option<Position>,
    /// The id of the message, also if this is a change of it.
    pub id: &'a str,
    pub is_change: bool,
    pub from: &'a str,
    pub body: &'a Value,
}

pub fn position_of(value: &Value) -> Option<Position> {
    Some(Position {
        epoch: EpochId::parse(value["epoch"].as_str()?)?,
        offset: value["offset"].as_u64()?,
    })
}

/// Returns the text of a field, which is empty if there is none.
pub fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl World {
    pub fn wrong(&mut self, id: usize, what: &str, value: &Value) {
        let client = self.connections[id].client;
        let value = value.to_string().replace("____", "");
        self.ledger
            .fail(format!("client {client}, connection {id}: {what}: {value}"));
    }

    /// Notes the position in the URL of a new connection.
    pub fn observe_handshake(&mut self, id: usize, path: &str) {
        let parameter = |name| {
            path.split(['?', '&'])
                .find_map(|pair| pair.strip_prefix(name))
        };
        let epoch = parameter("epoch=").and_then(EpochId::parse);
        let offset = parameter("offset=").and_then(|offset| offset.parse().ok());
        let position = epoch.zip(offset);
        self.observe_inbox_position(
            id,
            position.map(|(epoch, offset)| Position { epoch, offset }),
        );
    }

    /// Notes where a new session wants its inbox to begin, and where the acks of its user are.
    pub fn observe_inbox_position(&mut self, id: usize, position: Option<Position>) {
        let inbox = Target::User(self.clients[self.connections[id].client].user).key();
        let acked = self.served(&inbox, |_, copy, committed| {
            let stream = copy.stream(&inbox).filter(|_| committed == copy.end())?;
            Some(copy.history().position(stream.read))
        });
        let observed = &mut self.connections[id].observed;
        (observed.came_with, observed.acked) = (position, acked.flatten());
    }

    /// Notes a request that a client writes.
    pub fn observe_request(&mut self, id: usize, text: &[u8]) {
        let mut json: Value = serde_json::from_slice(text).expect("a request is JSON");
        json["body"] = Value::Null;
        match text_of(&json["type"]) {
            "ack" => return self.note_ack(self.connections[id].client),
            "ping" => return,
            "leave" => self.observe_leave(id, &json),
            _ => {}
        }
        let name = text_of(&json["id"]).to_owned();
        if let Some(number) = self.ledger.find(&name) {
            self.ledger.messages[number].writes += 1;
        }
        let written_at = self.now;
        let unanswered = &mut self.connections[id].observed.unanswered;
        let request = Request {
            json,
            written_at,
            replies: 0,
        };
        unanswered.entry(name).or_insert(request).replies += 1;
    }

    /// Checks what has arrived on a connection of Ringpost's own protocol.
    pub fn observe_received(&mut self, id: usize, received: &Received) {
        let expires = self.clients[self.connections[id].client]
            .habits
            .token_seconds
            .is_some();
        match received {
            Received::Text(text) => {
                self.observe_text(id, &serde_json::from_str(text).expect("a node sends JSON"));
            }
            // A ticket gets 401 from any process but the one that it was made for, and after some seconds.
            Received::Upgrade
            | Received::Redirect(_)
            | Received::Ping
            | Received::End
            | Received::Close(1012 | 1013 | 4307)
            | Received::Rejection {
                status: 401 | 503, ..
            } => {}
            Received::Close(4501) if expires => {}
            other => self.wrong(id, "an unexpected end", &format!("{other:?}").into()),
        }
    }

    fn observe_text(&mut self, id: usize, value: &Value) {
        let kind = text_of(&value["type"]);
        let is_welcomed = self.connections[id].observed.session.is_some();
        if is_welcomed == (kind == "welcome") && kind != "error" {
            return self.wrong(id, "a second welcome, or no welcome", value);
        }
        match kind {
            "welcome" => {
                let recovered = value["recovered"].as_bool();
                self.observe_welcome(id, &value["session"], position_of(value), recovered, value);
            }
            "message" | "changed" | "appended" | "reacted" => {
                let delivery = self.delivery_of(id, value);
                self.observe_delivery(id, &delivery, value);
            }
            "receipt" | "rooms" | "members" | "history" => self.observe_reply(id, value),
            "joined" | "left" => self.observe_presence(id, kind == "joined", value),
            "error" => self.observe_error(id, value),
            "room" | "prefs" | "member" => self.observe_data_event(id, value),
            "delivered" | "read" | "redirect" | "token_expiring" | "pong" => {}
            _ => self.wrong(id, "an unknown type", value),
        }
    }

    /// Reads a `message`, a `changed`, an `appended` or a `reacted`.
    pub fn delivery_of<'a>(&self, id: usize, entry: &'a Value) -> Delivery<'a> {
        let inbox = Target::User(self.clients[self.connections[id].client].user);
        let message = entry.get("message").unwrap_or(entry);
        Delivery {
            stream: number_in(text_of(&entry["stream"]), "room:r").map_or(inbox, Target::Room),
            position: position_of(entry),
            id: text_of(entry.get("target").unwrap_or(&message["id"])),
            is_change: entry["type"] != "message",
            from: text_of(&message["from"]),
            body: &message["body"],
        }
    }

    /// Checks where a session begins in its inbox. `start` is `None` while the inbox is unavailable.
    pub fn observe_welcome(
        &mut self,
        id: usize,
        session: &Value,
        start: Option<Position>,
        recovered: Option<bool>,
        value: &Value,
    ) {
        let client = self.connections[id].client;
        let inbox = Target::User(self.clients[client].user);
        let observed = &mut self.connections[id].observed;
        (observed.session, observed.welcomed_at) = (Some(text_of(session).to_owned()), self.now);
        let came_with = observed.came_with;
        observed.last = start.or(came_with);
        match (came_with, start, recovered) {
            (_, None, None) if !self.quiet => {}
            (Some(since), Some(start), Some(recovered)) => {
                self.check_recovered(id, inbox, (since, start), recovered, value);
            }
            (None, Some(start), None) => self.check_acked(id, start, value),
            _ => self.wrong(id, "an invalid welcome", value),
        }
        if came_with.is_none() {
            self.begin_fresh(client);
        }
    }

    /// Checks that a session without a position starts behind the acks that were committed. An owner of an earlier epoch cannot
    /// know them.
    fn check_acked(&mut self, id: usize, start: Position, value: &Value) {
        let inbox = Target::User(self.clients[self.connections[id].client].user);
        if let Some(acked) = self.connections[id].observed.acked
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

    /// Checks a message or a change.
    pub fn observe_delivery(&mut self, id: usize, delivery: &Delivery<'_>, value: &Value) {
        match (delivery.position, delivery.stream) {
            (None, _) => self.observe_transient(id, delivery, value),
            (Some(_), Target::Room(room)) if self.scenario.conversations > 0 => {
                self.observe_live_entry(id, room, delivery, value);
            }
            (Some(position), _) => self.observe_stored(id, delivery, position, value),
        }
    }

    fn observe_stored(&mut self, id: usize, delivery: &Delivery<'_>, at: Position, value: &Value) {
        let (client, pid) = (self.connections[id].client, self.connections[id].pid);
        let Some(number) = self.ledger.find(delivery.id) else {
            return self.wrong(id, "a message that no client has sent", value);
        };
        let message = &mut self.ledger.messages[number];
        message.was_delivered = true;
        let Sent { to, made_at, .. } = *message;
        let is_own = self.connections[id]
            .observed
            .unanswered
            .contains_key(delivery.id);
        if to != delivery.stream
            || number_in(delivery.from, "u") != Some(message.from)
            || delivery.body["n"] != number
        {
            return self.wrong(id, "a message with a wrong stream, sender or body", value);
        } else if message.is_rejected() {
            return self.wrong(id, "a message that was refused", value);
        } else if !message.echo && is_own && message.writes == 1 {
            return self.wrong(id, "an unwanted echo", value);
        } else if !self.has_token_for(client, pid, made_at) {
            return self.wrong(id, "a message after the end of the token", value);
        }
        self.check_place(id, (to, at), (number, made_at), value);
        match to {
            Target::Room(room) => self.observe_in_room(id, room, Some(at), value),
            Target::User(_) => match self.connections[id].observed.last.replace(at) {
                Some(last) => self.check_step(id, to, (last, at), value),
                // The session has waited for its inbox since its `welcome`.
                None => self.begin_fresh(client),
            },
        }
    }

    fn observe_reply(&mut self, id: usize, reply: &Value) {
        let unanswered = &mut self.connections[id].observed.unanswered;
        let name = text_of(&reply["id"]);
        let Some(mut request) = unanswered.remove(name) else {
            return self.wrong(id, "a reply to no request", reply);
        };
        request.replies -= 1;
        if request.replies > 0 {
            unanswered.insert(name.to_owned(), request.clone());
        }
        match text_of(&request.json["type"]) {
            "send" => self.observe_receipt(id, reply),
            "join" => self.observe_joins(id, &request.json, reply),
            "leave" => self.observe_left(id, &request.json, reply),
            "rooms" if self.scenario.conversations > 0 => {
                self.listed(id, request.written_at, reply);
            }
            "members" => {
                let room = number_in(text_of(&request.json["room"]), "r").expect("a room");
                self.observe_members(id, room, request.written_at, reply);
            }
            "history" => self.observe_page(id, &request, reply),
            // The program checks the outcomes of the others.
            _ => {}
        }
    }

    fn observe_receipt(&mut self, id: usize, receipt: &Value) {
        let number = self.ledger.find(text_of(&receipt["id"]));
        let Some(number) = number.filter(|_| receipt["status"] == "accepted") else {
            return;
        };
        let copies = receipt["copies"].as_u64().unwrap_or_default();
        self.ledger
            .is_accepted(number, copies, self.scenario.replicas);
        if copies == 1 && self.scenario.min_copies == MinCopies::Auto {
            let is_small = self.agreement.small_until > self.ledger.messages[number].made_at;
            if !self.excuse(Excuse::AloneInSmallCluster, is_small) {
                self.wrong(id, "too few copies", receipt);
            }
        }
    }

    fn observe_error(&mut self, id: usize, error: &Value) {
        let expires = self.clients[self.connections[id].client]
            .habits
            .token_seconds
            .is_some();
        match (
            number_in(text_of(&error["room"]), "r"),
            text_of(&error["code"]),
        ) {
            (Some(room), "unknown") => self.observe_gap(id, room, error),
            // The node has missed events about members.
            (None, "unknown") if self.scenario.conversations > 0 => {}
            // These are the reasons for a Close frame.
            (None, "unreachable") => {}
            (None, "not_allowed") if expires => {}
            _ => self.wrong(id, "an unexpected error", error),
        }
    }
}
