//! A client for Centrifugo's JSON protocol.
//!
//! The Centrifugo SDKs are not written in Rust, so this module imitates them: it tracks a position
//! for each channel, recovers from that position after a disconnect, and resubscribes when the
//! server asks it to.
//!
//! The client only reads. The SDKs do not assign IDs to their messages, so the ledger could not
//! distinguish a retry from a new message.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use ringpost_chat::{EpochId, Position};
use serde_json::{Map, Value, json};

use super::client::Library;
use super::conversations::{Entry, Text, joined_parts};
use super::ledger::{Target, number_in};
use super::observer::Delivery;
use super::rooms::{Joined, Subscription};
use super::scenario::{MS, SECOND};
use super::socket::{Received, handshake};
use super::world::{Event, World};

/// How long a client waits for the reply to `connect` before it reconnects.
const CONNECT_TIMEOUT: u64 = 8 * SECOND;
/// The delay before reconnecting.
const RECONNECT_AFTER: Range<u64> = 100 * MS..500 * MS;
/// The ID of the `connect` command, which is always the first on a connection.
const CONNECT: u64 = 1;
/// The `unsubscribe` code that asks the client to resubscribe.
const RESUBSCRIBE: u64 = 2500;

/// The SDK's state, which lasts until the app stops.
#[derive(Default)]
pub struct CentrifugoClient {
    /// Positions in the server-side subscriptions: the user's inbox and conversations.
    server_side: BTreeMap<Target, Position>,
    /// The rooms that the app has subscribed to, each with its position once that is known.
    client_side: BTreeMap<usize, Option<Position>>,
    session: Session,
}

/// Per-connection state.
#[derive(Default)]
struct Session {
    commands: u64,
    /// The room of each pending `subscribe` command, by command ID.
    subscribing: BTreeMap<u64, usize>,
    /// The room of each pending `unsubscribe` command, by command ID.
    unsubscribing: BTreeMap<u64, usize>,
    /// Server-side subscriptions that the node has ended in order to restart them at a new
    /// position.
    moving: BTreeSet<Target>,
}

fn channel_of(stream: Target) -> String {
    match stream {
        Target::User(user) => format!("#u{user}"),
        Target::Room(room) => format!("r{room}"),
    }
}

fn stream_of(channel: &str) -> Target {
    let number = |digits: &str| digits.parse().expect("a channel ends with its number");
    match channel.strip_prefix("#u") {
        Some(user) => Target::User(number(user)),
        None => Target::Room(number(&channel[1..])),
    }
}

/// Returns the start position of a subscription. The protocol omits an offset of 0.
fn start_of(subscription: &Value) -> Option<Position> {
    Some(Position {
        epoch: EpochId::parse(subscription["epoch"].as_str()?)?,
        offset: subscription["offset"].as_u64().unwrap_or(0),
    })
}

fn recovery_from(position: Position) -> Value {
    json!({"recover": true, "epoch": position.epoch.to_string(), "offset": position.offset})
}

impl World {
    fn centrifugo_client(&mut self, client: usize) -> &mut CentrifugoClient {
        match &mut self.clients[client].library {
            Some(Library::Centrifugo(library)) => library,
            Some(Library::Rust(_)) | None => {
                panic!("client {client} is not running a Centrifugo SDK")
            }
        }
    }

    /// Connects if necessary, and retries failed subscriptions.
    pub fn run_centrifugo_client(&mut self, client: usize) {
        let Some(&id) = self.clients[client].connections.first() else {
            self.centrifugo_client(client).session = Session::default();
            // The SDKs do not follow redirects, so they stay on whichever node the load balancer
            // picks.
            let machine = self
                .pids()
                .choose(&mut self.rng)
                .map_or(0, |pid| pid.machine);
            self.connect(
                client,
                machine,
                handshake("balancer", "/connection/websocket", None),
            );
            return;
        };
        if self.connections[id].observed.session.is_some() {
            self.subscribe_all(id);
        } else if self.now > self.connections[id].created_at + CONNECT_TIMEOUT {
            self.close(id);
        }
    }

    /// Subscribes to a room, either from `since` or for new messages only. The app receives the
    /// result through [`Self::handle_join_outcome`].
    pub fn subscribe(&mut self, client: usize, room: usize, since: Option<Position>) {
        self.centrifugo_client(client)
            .client_side
            .insert(room, since);
    }

    /// Unsubscribes from a room.
    pub fn unsubscribe(&mut self, client: usize, room: usize) {
        self.centrifugo_client(client).client_side.remove(&room);
        if let Some(id) = self.welcomed_connection(client) {
            let channel = channel_of(Target::Room(room));
            let command = self.command(id, "unsubscribe", json!({"channel": channel}));
            let session = &mut self.centrifugo_client(client).session;
            session
                .subscribing
                .retain(|_, pending_room| *pending_room != room);
            session.unsubscribing.insert(command, room);
            self.connections[id]
                .observed
                .rooms
                .insert(room, Subscription::Leaving);
        }
    }

    fn command(&mut self, id: usize, method: &str, request: Value) -> u64 {
        let session = &mut self.centrifugo_client(self.connections[id].client).session;
        session.commands += 1;
        let number = session.commands;
        let command = Map::from_iter([("id".into(), number.into()), (method.into(), request)]);
        self.write_texts(id, &[Value::from(command).to_string()]);
        number
    }

    fn subscribe_all(&mut self, id: usize) {
        let client = self.connections[id].client;
        for (room, since) in self.centrifugo_client(client).client_side.clone() {
            let subscribing = &self.centrifugo_client(client).session.subscribing;
            if subscribing
                .values()
                .any(|pending_room| *pending_room == room)
                || self.connections[id].observed.rooms.contains_key(&room)
            {
                continue;
            }
            let mut request = since.map_or_else(|| json!({}), recovery_from);
            request["channel"] = channel_of(Target::Room(room)).into();
            let command = self.command(id, "subscribe", request);
            self.centrifugo_client(client)
                .session
                .subscribing
                .insert(command, room);
        }
    }

    /// Handles input from a connection.
    pub fn centrifugo_client_receives(&mut self, id: usize, received: &Received) {
        match received {
            Received::Upgrade => self.send_connect(id),
            Received::Text(text) => {
                for line in text.lines() {
                    if !self.connections[id].has_ended {
                        self.handle_reply(
                            id,
                            &serde_json::from_str(line).expect("a reply is JSON"),
                        );
                    }
                }
            }
            // The SDKs reconnect only after these close codes.
            Received::Close(1012 | 1013 | 3005 | 3010)
            | Received::Rejection { status: 503, .. }
            | Received::End => {}
            other => {
                self.fail_connection(id, "an unexpected disconnect", &format!("{other:?}").into());
            }
        }
        if self.connections[id].has_ended {
            let backoff = self.rng.random_range(RECONNECT_AFTER);
            self.after(backoff, Event::Timer(self.connections[id].client));
        }
    }

    fn send_connect(&mut self, id: usize) {
        let client = self.connections[id].client;
        let positions = self.centrifugo_client(client).server_side.clone();
        let inbox = Target::User(self.clients[client].user);
        self.observe_inbox_position(id, positions.get(&inbox).copied());
        let subs: Map<_, _> = positions
            .into_iter()
            .map(|(stream, position)| (channel_of(stream), recovery_from(position)))
            .collect();
        // The node moves the JavaScript SDK to a new position with pushes, but makes the Swift SDK
        // reconnect. Exercise both paths.
        let name = if client.is_multiple_of(2) {
            "js"
        } else {
            "swift"
        };
        let connect = json!({"token": self.issue_token(client), "name": name, "subs": subs});
        self.command(id, "connect", connect);
    }

    fn handle_reply(&mut self, id: usize, reply: &Value) {
        let client = self.connections[id].client;
        let session = &mut self.centrifugo_client(client).session;
        match reply["id"].as_u64() {
            Some(CONNECT) if reply["error"].is_null() => self.connected(id, &reply["connect"]),
            // The connect failed, and the node will close the connection.
            Some(CONNECT) => {}
            Some(command) => {
                if let Some(room) = session.subscribing.remove(&command) {
                    self.subscribed(id, room, reply);
                } else if let Some(room) = session.unsubscribing.remove(&command) {
                    self.connections[id].observed.rooms.remove(&room);
                }
            }
            None if reply["push"].is_null() => {
                // This is a ping. The pong also acknowledges the inbox.
                self.record_ack(client);
                self.write_texts(id, &["{}"]);
            }
            None => self.handle_push(id, &reply["push"]),
        }
    }

    fn connected(&mut self, id: usize, result: &Value) {
        let client = self.connections[id].client;
        let inbox = Target::User(self.clients[client].user);
        let inbox_sub = &result["subs"][channel_of(inbox)];
        let recovered =
            (inbox_sub["was_recovering"] == true).then(|| inbox_sub["recovered"] == true);
        // If the inbox is unavailable, the node echoes the client's own position.
        let is_served =
            recovered.is_some() || self.connections[id].observed.resume_position.is_none();
        let start = start_of(inbox_sub).filter(|_| is_served);
        self.observe_welcome(id, &result["client"], start, recovered, result);
        if recovered == Some(false) {
            self.handle_gap(client, inbox);
        }
        // The SDKs drop server-side subscriptions that the reply does not list.
        let before = std::mem::take(&mut self.centrifugo_client(client).server_side);
        for (channel, subscription) in result["subs"].as_object().into_iter().flatten() {
            let (stream, Some(start)) = (stream_of(channel), start_of(subscription)) else {
                continue;
            };
            self.centrifugo_client(client)
                .server_side
                .insert(stream, start);
            if let Target::Room(room) = stream {
                // A user who is re-added while connecting receives a new subscription, which
                // recovers nothing.
                let is_added = subscription["was_recovering"] != true
                    && !self.is_known_member(client, room, self.connections[id].created_at);
                if let Some(&since) = before.get(&stream).filter(|_| !is_added) {
                    let recovered = subscription["recovered"] == true;
                    self.check_recovered(id, stream, since, start, recovered, subscription);
                }
                if subscription["recovered"] != true {
                    self.begin_view(client, room, true);
                }
            }
            self.handle_recovered(id, stream, subscription);
        }
        self.subscribe_all(id);
    }

    fn subscribed(&mut self, id: usize, room: usize, reply: &Value) {
        let client = self.connections[id].client;
        let result = &reply["subscribe"];
        let Some(start) = start_of(result) else {
            if reply["error"]["temporary"] != true {
                self.centrifugo_client(client).client_side.remove(&room);
                let code = if reply["error"]["code"] == 103 {
                    "not_allowed"
                } else {
                    "other"
                };
                self.handle_join_outcome(client, room, Err(code));
            }
            return;
        };
        let since = self
            .centrifugo_client(client)
            .client_side
            .insert(room, Some(start));
        let since = since.flatten();
        let recovered = since.map(|_| result["recovered"] == true);
        self.observe_join(id, room, since, start, recovered, reply);
        // Unlike the native protocol, this one replays nothing after a gap.
        let joined = Joined {
            has_position: start != Position::START,
            starts_now: recovered != Some(true),
        };
        self.handle_join_outcome(client, room, Ok(joined));
        self.handle_recovered(id, Target::Room(room), result);
    }

    fn handle_recovered(&mut self, id: usize, stream: Target, subscription: &Value) {
        for publication in subscription["publications"]
            .as_array()
            .into_iter()
            .flatten()
        {
            self.handle_publication(id, stream, publication);
        }
    }

    fn handle_push(&mut self, id: usize, push: &Value) {
        let client = self.connections[id].client;
        let Some(stream) = push["channel"].as_str().map(stream_of) else {
            if push.get("disconnect").is_some() {
                self.close(id);
            }
            return;
        };
        if let Some(publication) = push.get("pub") {
            self.handle_publication(id, stream, publication);
        } else if let Some(start) = start_of(&push["subscribe"]) {
            let library = self.centrifugo_client(client);
            library.server_side.insert(stream, start);
            if let (Target::Room(room), false) = (stream, library.session.moving.remove(&stream)) {
                let may_be_added =
                    !self.is_known_member(client, room, self.connections[id].created_at);
                self.begin_view(client, room, may_be_added);
            }
        } else if let Some(code) = push["unsubscribe"]["code"].as_u64() {
            self.unsubscribed(id, stream, code, push);
        } else {
            self.fail_connection(id, "an unexpected push", push);
        }
    }

    fn unsubscribed(&mut self, id: usize, stream: Target, code: u64, push: &Value) {
        let client = self.connections[id].client;
        let library = self.centrifugo_client(client);
        match stream {
            Target::Room(room) if library.client_side.contains_key(&room) => {
                if code != RESUBSCRIBE {
                    return self.fail_connection(
                        id,
                        "unsubscribed despite having permission",
                        push,
                    );
                }
                // Other subscribers see the user leave and rejoin.
                self.clients[client].left_at.insert(room, self.now);
                let rooms = &mut self.connections[id].observed.rooms;
                if matches!(rooms.get(&room), Some(Subscription::In { .. })) {
                    rooms.remove(&room);
                }
                self.subscribe_all(id);
            }
            _ if code == RESUBSCRIBE => {
                if library.server_side.remove(&stream).is_some() {
                    library.session.moving.insert(stream);
                }
            }
            _ => {
                library.server_side.remove(&stream);
                let since = self.connections[id].created_at;
                if !matches!(stream, Target::Room(room) if !self.is_known_member(client, room, since))
                {
                    self.fail_connection(id, "unsubscribed without having been removed", push);
                }
            }
        }
    }

    fn handle_publication(&mut self, id: usize, stream: Target, publication: &Value) {
        let client = self.connections[id].client;
        let is_leaving = matches!(stream, Target::Room(room)
            if matches!(self.connections[id].observed.rooms.get(&room), Some(Subscription::Leaving)));
        if is_leaving {
            return;
        }
        let library = self.centrifugo_client(client);
        let kept = match stream {
            Target::Room(room) if library.client_side.contains_key(&room) => {
                library.client_side.get_mut(&room).and_then(Option::as_mut)
            }
            _ => library.server_side.get_mut(&stream),
        };
        // Publications inherit the epoch of their subscription, and only stored messages carry an
        // offset.
        let position = match (kept, publication["offset"].as_u64()) {
            (Some(kept), Some(offset)) => {
                kept.offset = offset;
                Some(*kept)
            }
            (None, Some(_)) => return self.fail_connection(id, "no subscription for", publication),
            (_, None) => None,
        };
        let tag = |name: &str| publication["tags"][name].as_str().unwrap_or_default();
        let is_change = !tag("ringpost.type").is_empty();
        let delivery = Delivery {
            stream,
            position,
            id: tag(if is_change { "ringpost.target" } else { "id" }),
            is_change,
            from: publication["info"]["user"].as_str().unwrap_or_default(),
            body: &publication["data"],
        };
        self.observe_delivery(id, &delivery, publication);
        match stream {
            _ if position.is_none() => self.handle_transient(client, delivery.id),
            Target::Room(room) if self.scenario.conversations > 0 => {
                self.handle_entry(client, room, delivery.id, entry_of(publication));
            }
            _ => self.handle_message(client, delivery.id),
        }
    }
}

/// Parses a publication in a conversation.
fn entry_of(publication: &Value) -> Entry {
    let data = &publication["data"];
    let tag = |name: &str| {
        publication["tags"][format!("ringpost.{name}")]
            .as_str()
            .unwrap_or_default()
    };
    // A missing tag parses as `null`.
    let parsed = |name: &str| serde_json::from_str::<Value>(tag(name)).unwrap_or_default();
    match tag("type") {
        "appended" => Entry::Appended(
            [data, &data["parts"], &data["text"]]
                .map(joined_parts)
                .concat(),
        ),
        "reacted" => Entry::Reacted {
            name: tag("name").to_owned(),
            user: number_in(tag("from"), "u").expect("a user ID"),
            is_on: parsed("on") == true,
            count: tag("count").parse().expect("a number"),
        },
        _ => Entry::Full(Text::from_json(&json!({
            "state": tag("state"),
            "body": data,
            "silent": parsed("silent"),
            "mentions": parsed("mentions"),
            "reactions": parsed("reactions"),
        }))),
    }
}
