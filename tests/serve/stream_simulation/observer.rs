//! Checks what a node sends on each connection, before the client library sees it. Libraries drop
//! duplicates and fetch missing messages, which would mask many server bugs.
//!
//! The observer parses Ringpost's native protocol itself. The Centrifugo client parses its own
//! protocol and calls the same checks.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::config::MinReplicas;
use ringpost_chat::{EpochId, Position};
use serde_json::Value;

use super::conversations::{LiveData, LiveRoom};
use super::exemptions::Exemption;
use super::ledger::{Sent, Target, number_in};
use super::rooms::Subscription;
use super::socket::Received;
use super::world::World;

/// The state of one connection, as derived from its traffic.
#[derive(Default)]
pub struct Observed {
    /// The session ID, once the client has received its `welcome`.
    pub session: Option<String>,
    pub welcomed_at: u64,
    /// The inbox position that the client asked to resume from.
    pub resume_position: Option<Position>,
    /// The user's committed ack position when the client connected.
    acked: Option<Position>,
    /// The position that the next inbox message must follow.
    last: Option<Position>,
    /// Requests awaiting a reply, by ID.
    pub pending_requests: BTreeMap<String, Request>,
    /// The rooms that the session has joined.
    pub rooms: BTreeMap<usize, Subscription>,
    /// Rooms that were unavailable when the session joined, until the client is notified of the
    /// gap.
    pub joined_while_unavailable: BTreeSet<usize>,
    pub conversations: BTreeMap<usize, LiveRoom>,
    pub data: BTreeMap<usize, LiveData>,
    /// The transient messages received so far.
    pub transients: BTreeSet<usize>,
}

/// A request as the client wrote it, minus its body.
#[derive(Clone)]
pub struct Request {
    pub json: Value,
    pub written_at: u64,
    /// Number of replies still expected: one for each time the request was written.
    replies: u32,
}

/// A message or a change delivered by a node, in either protocol.
pub struct Delivery<'a> {
    pub stream: Target,
    /// `None` for a transient message.
    pub position: Option<Position>,
    /// The message's ID or, for a change, the ID of the changed message.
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

/// Returns a JSON string's contents, or an empty string for any other value.
pub fn text_of(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl World {
    pub fn fail_connection(&mut self, id: usize, what: &str, value: &Value) {
        let client = self.connections[id].client;
        let value = value.to_string().replace("____", "");
        self.ledger
            .fail(format!("client {client}, connection {id}: {what}: {value}"));
    }

    /// Records the resume position in a new connection's URL.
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

    /// Records the inbox position that a new session requested, and the user's current ack
    /// position.
    pub fn observe_inbox_position(&mut self, id: usize, position: Option<Position>) {
        let inbox = Target::User(self.clients[self.connections[id].client].user).key();
        let acked = self.served(&inbox, |_, replica, committed| {
            let stream = replica
                .stream(&inbox)
                .filter(|_| committed == replica.end())?;
            Some(replica.history().position(stream.read))
        });
        let observed = &mut self.connections[id].observed;
        (observed.resume_position, observed.acked) = (position, acked.flatten());
    }

    /// Records a request written by a client.
    pub fn observe_request(&mut self, id: usize, text: &[u8]) {
        let mut json: Value = serde_json::from_slice(text).expect("a request is JSON");
        json["body"] = Value::Null;
        match text_of(&json["type"]) {
            "ack" => return self.record_ack(self.connections[id].client),
            "ping" => return,
            "leave" => self.observe_leave(id, &json),
            _ => {}
        }
        let name = text_of(&json["id"]).to_owned();
        if let Some(number) = self.ledger.find(&name) {
            self.ledger.messages[number].writes += 1;
        }
        let written_at = self.now;
        let pending_requests = &mut self.connections[id].observed.pending_requests;
        let request = Request {
            json,
            written_at,
            replies: 0,
        };
        pending_requests.entry(name).or_insert(request).replies += 1;
    }

    /// Checks input on a connection that uses the native protocol.
    pub fn observe_received(&mut self, id: usize, received: &Received) {
        let expires = self.clients[self.connections[id].client]
            .behavior
            .token_seconds
            .is_some();
        match received {
            Received::Text(text) => {
                self.observe_text(id, &serde_json::from_str(text).expect("a node sends JSON"));
            }
            // 401 is expected: a ticket is valid for only a few seconds, and only on the process it
            // was issued for.
            Received::Upgrade
            | Received::Redirect(_)
            | Received::Ping
            | Received::End
            | Received::Close(1012 | 1013 | 4307)
            | Received::Rejection {
                status: 401 | 503, ..
            } => {}
            Received::Close(4501) if expires => {}
            other => {
                self.fail_connection(id, "an unexpected disconnect", &format!("{other:?}").into());
            }
        }
    }

    fn observe_text(&mut self, id: usize, value: &Value) {
        let kind = text_of(&value["type"]);
        let is_welcomed = self.connections[id].observed.session.is_some();
        if is_welcomed == (kind == "welcome") && kind != "error" {
            return self.fail_connection(id, "a second welcome, or no welcome", value);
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
            _ => self.fail_connection(id, "an unknown type", value),
        }
    }

    /// Parses a `message`, `changed`, `appended` or `reacted` event.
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

    /// Checks a session's start position in its inbox. `start` is `None` if the inbox is
    /// unavailable.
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
        let resume_position = observed.resume_position;
        observed.last = start.or(resume_position);
        match (resume_position, start, recovered) {
            (_, None, None) if !self.quiet => {}
            (Some(since), Some(start), Some(recovered)) => {
                self.check_recovered(id, inbox, since, start, recovered, value);
            }
            (None, Some(start), None) => self.check_acked(id, start, value),
            _ => self.fail_connection(id, "an invalid welcome", value),
        }
        if resume_position.is_none() {
            self.begin_fresh(client);
        }
    }

    /// Checks that a session without a position starts after the committed acks. An owner from an
    /// earlier epoch is exempt, because it cannot know about them.
    fn check_acked(&mut self, id: usize, start: Position, value: &Value) {
        let inbox = Target::User(self.clients[self.connections[id].client].user);
        if let Some(acked) = self.connections[id].observed.acked
            && acked.epoch <= start.epoch
            && start.offset < acked.offset
        {
            let is_lost =
                self.losses_until(inbox, acked.epoch) < self.losses_until(inbox, start.epoch);
            if !self.exempt(Exemption::StateLost, is_lost) {
                self.fail_connection(id, &format!("a start before the ack of {acked:?}"), value);
            }
        }
    }

    /// Checks a delivered message or change.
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
        let client = self.connections[id].client;
        let pid = self.connections[id].pid;
        let Some(number) = self.ledger.find(delivery.id) else {
            return self.fail_connection(id, "a message that no client sent", value);
        };
        let message = &mut self.ledger.messages[number];
        message.was_delivered = true;
        let Sent { to, created_at, .. } = *message;
        let is_own = self.connections[id]
            .observed
            .pending_requests
            .contains_key(delivery.id);
        if to != delivery.stream
            || number_in(delivery.from, "u") != Some(message.from)
            || delivery.body["n"] != number
        {
            return self.fail_connection(
                id,
                "a message with a wrong stream, sender or body",
                value,
            );
        } else if message.is_rejected() {
            return self.fail_connection(id, "a message that was rejected", value);
        } else if !message.echo && is_own && message.writes == 1 {
            return self.fail_connection(id, "an unwanted echo", value);
        } else if !self.has_token_for(client, pid, created_at) {
            return self.fail_connection(id, "a message after the token expired", value);
        }
        self.check_offset(id, to, at, number, created_at, value);
        match to {
            Target::Room(room) => self.observe_in_room(id, room, Some(at), value),
            Target::User(_) => match self.connections[id].observed.last.replace(at) {
                Some(last) => self.check_step(id, to, last, at, value),
                // The inbox was unavailable at the `welcome`, so the session starts here.
                None => self.begin_fresh(client),
            },
        }
    }

    fn observe_reply(&mut self, id: usize, reply: &Value) {
        let pending_requests = &mut self.connections[id].observed.pending_requests;
        let name = text_of(&reply["id"]);
        let Some(mut request) = pending_requests.remove(name) else {
            return self.fail_connection(id, "an unsolicited reply", reply);
        };
        request.replies -= 1;
        if request.replies > 0 {
            pending_requests.insert(name.to_owned(), request.clone());
        }
        match text_of(&request.json["type"]) {
            "send" => self.observe_receipt(id, reply),
            "join" => self.observe_joins(id, &request.json, reply),
            "leave" => self.observe_left(id, &request.json, reply),
            "rooms" if self.scenario.conversations > 0 => {
                self.observe_room_list(id, request.written_at, reply);
            }
            "members" => {
                let room = number_in(text_of(&request.json["room"]), "r").expect("a room");
                self.observe_members(id, room, request.written_at, reply);
            }
            "history" => self.observe_page(id, &request, reply),
            // The app checks the outcomes of all other requests.
            _ => {}
        }
    }

    fn observe_receipt(&mut self, id: usize, receipt: &Value) {
        let number = self.ledger.find(text_of(&receipt["id"]));
        let Some(number) = number.filter(|_| receipt["status"] == "accepted") else {
            return;
        };
        let replicas = receipt["replicas"].as_u64().unwrap_or_default();
        self.ledger
            .record_acceptance(number, replicas, self.scenario.replicas);
        if replicas == 1 && self.scenario.min_replicas == MinReplicas::Auto {
            let is_small = self.consensus.small_until > self.ledger.messages[number].created_at;
            if !self.exempt(Exemption::SingleReplicaInSmallCluster, is_small) {
                self.fail_connection(id, "too few replicas", receipt);
            }
        }
    }

    fn observe_error(&mut self, id: usize, error: &Value) {
        let expires = self.clients[self.connections[id].client]
            .behavior
            .token_seconds
            .is_some();
        match (
            number_in(text_of(&error["room"]), "r"),
            text_of(&error["code"]),
        ) {
            (Some(room), "unknown") => self.observe_gap(id, room, error),
            // The node missed membership events.
            (None, "unknown") if self.scenario.conversations > 0 => {}
            // These errors precede a Close frame.
            (None, "unreachable") => {}
            (None, "not_allowed") if expires => {}
            _ => self.fail_connection(id, "an unexpected error", error),
        }
    }
}
