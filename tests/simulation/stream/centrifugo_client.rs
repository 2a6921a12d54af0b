//! A client of Centrifugo's protocol, in JSON. It does what Centrifugo's libraries do, which are not written in Rust: it keeps a
//! position for each channel, recovers from there after a break, and subscribes again when it is told to.
//!
//! It only reads. These clients give their messages no ids, so the ledger could not tell a repeat from a new message.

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

/// A client without an answer to `connect` tries again after this time.
const CONNECT_TIMEOUT: u64 = 8 * SECOND;
/// The wait before the next connection.
const RECONNECT_AFTER: Range<u64> = 100 * MS..500 * MS;
/// The id of the command `connect`.
const CONNECT: u64 = 1;
/// The code of an `unsubscribe` after which the subscription begins again.
const RESUBSCRIBE: u64 = 2500;

/// The library in one run of a program.
#[derive(Default)]
pub struct CentrifugoClient {
    /// The positions in the channels that the node subscribes the client to: its inbox and its conversations.
    server_side: BTreeMap<Target, Position>,
    /// The rooms that the program has subscribed to, with their positions once they have one.
    own: BTreeMap<usize, Option<Position>>,
    session: Session,
}

/// What ends with a connection.
#[derive(Default)]
struct Session {
    commands: u64,
    /// The rooms of the commands `subscribe` that have no reply yet.
    subscribing: BTreeMap<u64, usize>,
    /// The rooms of the commands `unsubscribe` that have no reply yet.
    unsubscribing: BTreeMap<u64, usize>,
    /// Server-side subscriptions that have ended only to begin again at another position.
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

/// Returns where a subscription begins. The protocol leaves out an offset of 0.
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
            Some(Library::Rust(_)) | None => panic!("client {client} has no such library"),
        }
    }

    /// Connects if there is no connection, and repeats the subscriptions that have failed.
    pub fn run_centrifugo_client(&mut self, client: usize) {
        let Some(&id) = self.clients[client].connections.first() else {
            self.centrifugo_client(client).session = Session::default();
            // These clients follow no redirects, so they stay at the node that a load balancer chooses.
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
        } else if self.now > self.connections[id].made_at + CONNECT_TIMEOUT {
            self.close(id);
        }
    }

    /// Subscribes to a room, from a position or from now on. [`Self::take_join_outcome`] tells the program of the first outcome.
    pub fn subscribe(&mut self, client: usize, room: usize, since: Option<Position>) {
        self.centrifugo_client(client).own.insert(room, since);
    }

    /// Ends the subscription to a room.
    pub fn unsubscribe(&mut self, client: usize, room: usize) {
        self.centrifugo_client(client).own.remove(&room);
        if let Some(id) = self.welcomed_connection(client) {
            let channel = channel_of(Target::Room(room));
            let command = self.command(id, "unsubscribe", json!({"channel": channel}));
            let session = &mut self.centrifugo_client(client).session;
            session.subscribing.retain(|_, asked| *asked != room);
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
        for (room, since) in self.centrifugo_client(client).own.clone() {
            let subscribing = &self.centrifugo_client(client).session.subscribing;
            if subscribing.values().any(|asked| *asked == room)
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

    /// Handles what has arrived on a connection.
    pub fn centrifugo_client_receives(&mut self, id: usize, received: &Received) {
        match received {
            Received::Upgrade => self.send_connect(id),
            Received::Text(text) => {
                for line in text.lines() {
                    if !self.connections[id].has_ended {
                        self.take_reply(id, &serde_json::from_str(line).expect("a reply is JSON"));
                    }
                }
            }
            // After the other codes a library gives up.
            Received::Close(1012 | 1013 | 3005 | 3010)
            | Received::Rejection { status: 503, .. }
            | Received::End => {}
            other => self.wrong(id, "an unexpected end", &format!("{other:?}").into()),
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
        let subs = positions.into_iter();
        let subs: Map<_, _> = subs
            .map(|(stream, position)| (channel_of(stream), recovery_from(position)))
            .collect();
        // The node gives the library for JavaScript a new position by pushes, and tells that for Swift to connect again.
        let name = if client.is_multiple_of(2) {
            "js"
        } else {
            "swift"
        };
        let connect = json!({"token": self.issue_token(client), "name": name, "subs": subs});
        self.command(id, "connect", connect);
    }

    fn take_reply(&mut self, id: usize, reply: &Value) {
        let client = self.connections[id].client;
        let session = &mut self.centrifugo_client(client).session;
        match reply["id"].as_u64() {
            Some(CONNECT) if reply["error"].is_null() => self.connected(id, &reply["connect"]),
            // The node closes the connection.
            Some(CONNECT) => {}
            Some(command) => {
                if let Some(room) = session.subscribing.remove(&command) {
                    self.subscribed(id, room, reply);
                } else if let Some(room) = session.unsubscribing.remove(&command) {
                    self.connections[id].observed.rooms.remove(&room);
                }
            }
            None if reply["push"].is_null() => {
                // A ping. Its answer acknowledges the inbox.
                self.note_ack(client);
                self.write_texts(id, &["{}"]);
            }
            None => self.take_push(id, &reply["push"]),
        }
    }

    fn connected(&mut self, id: usize, result: &Value) {
        let client = self.connections[id].client;
        let inbox = Target::User(self.clients[client].user);
        let of_inbox = &result["subs"][channel_of(inbox)];
        let recovered = (of_inbox["was_recovering"] == true).then(|| of_inbox["recovered"] == true);
        // An inbox that is unavailable is listed at the client's own position.
        let is_served = recovered.is_some() || self.connections[id].observed.came_with.is_none();
        let start = start_of(of_inbox).filter(|_| is_served);
        self.observe_welcome(id, &result["client"], start, recovered, result);
        if recovered == Some(false) {
            self.take_gap(client, inbox);
        }
        // A library forgets the channels that the answer lacks.
        let before = std::mem::take(&mut self.centrifugo_client(client).server_side);
        for (channel, subscription) in result["subs"].as_object().into_iter().flatten() {
            let (stream, Some(start)) = (stream_of(channel), start_of(subscription)) else {
                continue;
            };
            self.centrifugo_client(client)
                .server_side
                .insert(stream, start);
            if let Target::Room(room) = stream {
                // A user who is added again while it connects gets a new subscription, which recovers nothing.
                let is_added = subscription["was_recovering"] != true
                    && !self.is_known_member(client, room, self.connections[id].made_at);
                if let Some(&since) = before.get(&stream).filter(|_| !is_added) {
                    let recovered = subscription["recovered"] == true;
                    self.check_recovered(id, stream, (since, start), recovered, subscription);
                }
                if subscription["recovered"] != true {
                    self.begin_view(client, room, true);
                }
            }
            self.take_recovered(id, stream, subscription);
        }
        self.subscribe_all(id);
    }

    fn subscribed(&mut self, id: usize, room: usize, reply: &Value) {
        let (client, result) = (self.connections[id].client, &reply["subscribe"]);
        let Some(start) = start_of(result) else {
            if reply["error"]["temporary"] != true {
                self.centrifugo_client(client).own.remove(&room);
                let code = if reply["error"]["code"] == 103 {
                    "not_allowed"
                } else {
                    "other"
                };
                self.take_join_outcome(client, room, Err(code));
            }
            return;
        };
        let since = self.centrifugo_client(client).own.insert(room, Some(start));
        let since = since.flatten();
        let recovered = since.map(|_| result["recovered"] == true);
        self.observe_join(id, room, (since, start), recovered, reply);
        // Unlike our own protocol, this one replays nothing after a gap.
        let joined = Joined {
            has_position: start != Position::START,
            starts_now: recovered != Some(true),
        };
        self.take_join_outcome(client, room, Ok(joined));
        self.take_recovered(id, Target::Room(room), result);
    }

    fn take_recovered(&mut self, id: usize, stream: Target, subscription: &Value) {
        for publication in subscription["publications"]
            .as_array()
            .into_iter()
            .flatten()
        {
            self.take_publication(id, stream, publication);
        }
    }

    fn take_push(&mut self, id: usize, push: &Value) {
        let client = self.connections[id].client;
        let Some(stream) = push["channel"].as_str().map(stream_of) else {
            if push.get("disconnect").is_some() {
                self.close(id);
            }
            return;
        };
        if let Some(publication) = push.get("pub") {
            self.take_publication(id, stream, publication);
        } else if let Some(start) = start_of(&push["subscribe"]) {
            let library = self.centrifugo_client(client);
            library.server_side.insert(stream, start);
            if let (Target::Room(room), false) = (stream, library.session.moving.remove(&stream)) {
                let may_be_added =
                    !self.is_known_member(client, room, self.connections[id].made_at);
                self.begin_view(client, room, may_be_added);
            }
        } else if let Some(code) = push["unsubscribe"]["code"].as_u64() {
            self.unsubscribed(id, stream, code, push);
        } else {
            self.wrong(id, "an unexpected push", push);
        }
    }

    fn unsubscribed(&mut self, id: usize, stream: Target, code: u64, push: &Value) {
        let client = self.connections[id].client;
        let library = self.centrifugo_client(client);
        match stream {
            Target::Room(room) if library.own.contains_key(&room) => {
                if code != RESUBSCRIBE {
                    return self.wrong(id, "the end of a subscription that has its right", push);
                }
                // Others see the user leave and come back.
                self.clients[client].has_left.insert(room, self.now);
                let rooms = &mut self.connections[id].observed.rooms;
                if matches!(rooms.get(&room), Some(Subscription::In { .. })) {
                    rooms.remove(&room);
                }
                self.subscribe_all(id);
            }
            _ if code == RESUBSCRIBE => {
                let had_one = library.server_side.remove(&stream).is_some();
                library.session.moving.extend(had_one.then_some(stream));
            }
            _ => {
                library.server_side.remove(&stream);
                let since = self.connections[id].made_at;
                if !matches!(stream, Target::Room(room) if !self.is_known_member(client, room, since))
                {
                    self.wrong(id, "the end of a subscription without a removal", push);
                }
            }
        }
    }

    fn take_publication(&mut self, id: usize, stream: Target, publication: &Value) {
        let client = self.connections[id].client;
        let is_leaving = matches!(stream, Target::Room(room)
            if matches!(self.connections[id].observed.rooms.get(&room), Some(Subscription::Leaving)));
        if is_leaving {
            return;
        }
        let library = self.centrifugo_client(client);
        let kept = match stream {
            Target::Room(room) if library.own.contains_key(&room) => {
                library.own.get_mut(&room).and_then(Option::as_mut)
            }
            _ => library.server_side.get_mut(&stream),
        };
        // A publication has the epoch of its subscription, and only a stored one has an offset.
        let position = match (kept, publication["offset"].as_u64()) {
            (Some(kept), Some(offset)) => {
                kept.offset = offset;
                Some(*kept)
            }
            (None, Some(_)) => return self.wrong(id, "no subscription for", publication),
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
            _ if position.is_none() => self.take_transient(client, delivery.id),
            Target::Room(room) if self.scenario.conversations > 0 => {
                self.take_entry(client, room, delivery.id, entry_of(publication));
            }
            _ => self.take_message(client, delivery.id),
        }
    }
}

/// Reads a publication in a conversation.
fn entry_of(publication: &Value) -> Entry {
    let data = &publication["data"];
    let tag = |name: &str| {
        publication["tags"][format!("ringpost.{name}")]
            .as_str()
            .unwrap_or_default()
    };
    // A tag that is missing is `null`.
    let parsed = |name: &str| serde_json::from_str::<Value>(tag(name)).unwrap_or_default();
    match tag("type") {
        "appended" => Entry::Appended(
            [data, &data["parts"], &data["text"]]
                .map(joined_parts)
                .concat(),
        ),
        "reacted" => Entry::Reacted {
            name: tag("name").to_owned(),
            user: number_in(tag("from"), "u").expect("the id of a user"),
            is_on: parsed("on") == true,
            count: tag("count").parse().expect("a number"),
        },
        _ => Entry::Whole(Text::of(&json!({
            "state": tag("state"),
            "body": data,
            "silent": parsed("silent"),
            "mentions": parsed("mentions"),
            "reactions": parsed("reactions"),
        }))),
    }
}
