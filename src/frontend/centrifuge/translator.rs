//! Translates between the commands and replies of a client, and Ringpost's own protocol.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use fastwebsockets::OpCode;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::proto::{self, Command, Push, Reply, StreamPosition, SubscribeRequest, SubscribeResult};
use super::{Encoding, Invalid};
use crate::auth::login::{Principal, TokenError};
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::id::{RoomName, UserId};
use crate::protocol::{Object, PAGE_MESSAGES_MAX};
use crate::util::hidden::Hidden;
use crate::websocket::frame;

const VERSION: &str = concat!("ringpost ", env!("CARGO_PKG_VERSION"));

/// Ping early after so many inbox messages or KiB. Until the client answers, they count as unread.
const UNCONFIRMED_MAX: usize = 32;

/// The client may continue from its position. It subscribes again, or connects again.
const INSUFFICIENT_STATE: u32 = 2500;
/// The token of a subscription has expired. The client gets another one and subscribes again.
const SUBSCRIPTION_EXPIRED: u32 = 2501;
/// The server has ended a subscription for good.
const UNSUBSCRIBED: u32 = 2000;
/// The client may continue from its position after it has connected again.
const RECONNECT: u32 = 3010;
/// Messages behind the client's position are missing.
const UNRECOVERABLE_POSITION: u32 = 112;

/// Begins the name of the channel that is a user's inbox.
const INBOX: char = '#';
pub(super) const TOKEN_EXPIRED: u32 = 109;
/// Close code: the token has expired. The client gets another one and connects again.
pub(super) const CONNECTION_EXPIRED: u16 = 3005;

/// Time for clients to get another token, in seconds.
const RENEWAL_SECONDS: u32 = 10;

#[derive(Debug, Default)]
pub struct Translator {
    encoding: Encoding,
    connect: u32,
    /// Names the session for commands that come without its connection.
    pub session: String,
    /// The session has read the `connect` command. Another one is an error.
    has_read_connect: bool,
    /// The channel of the client's own user.
    inbox: String,
    /// The rooms that the client is subscribed to, and those that it is joining, by the id of the command.
    rooms: HashMap<String, Room>,
    joining: HashMap<u32, (String, Room)>,
    /// Position of the last message of the inbox.
    sent: Option<StreamPosition>,
    /// Number of pings, and of those that the client has answered.
    pings: usize,
    answered: usize,
    /// Number of a ping, and the position that its answer confirms.
    asked: Option<(usize, StreamPosition)>,
    /// Inbox messages since the last ping, each with its size in KiB.
    unconfirmed: usize,
    /// Begins the ids of published messages. A message must have an id that its sender never uses again.
    message_ids: u64,
    published: u64,
    phase: Phase,
    /// The token names rooms. They are joined before the answer to `connect`.
    has_rooms: bool,
    /// The request to join them, until the session takes it.
    pub first_join: Option<Bytes>,
    /// The answer to `connect`, and what follows it, until those rooms are joined.
    pub held: Option<Vec<Reply>>,
}

/// How far the `connect` command has come.
#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Connecting,
    Welcomed,
    /// A room of the token could not be joined. The client gets no more replies.
    Failed,
}

#[derive(Debug, Default)]
struct Room {
    epoch: String,
    /// The client wants to know who joins and leaves.
    tells_members: bool,
    /// Expiry of the subscription's token in milliseconds since the Unix epoch.
    expires_at: Option<u64>,
    /// The token names the room, so the client does not subscribe by itself.
    is_of_token: bool,
}

/// The time and the expiry of the client's token, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    pub now: u64,
    pub expires_at: Option<u64>,
}

impl Times {
    /// Returns whether a token expires, and after how many seconds the client should have another one.
    fn left(self, expires_at: Option<u64>) -> (bool, u32) {
        let seconds = expires_at.map(|at| at.saturating_sub(self.now) / 1000);
        let seconds = seconds.map(|left| u32::try_from(left).unwrap_or(u32::MAX));
        // Clients get another token when this time is over, and that takes a while. They take 0 for no expiry.
        let early = seconds.map(|left| left - (left / 2).min(RENEWAL_SECONDS));
        (early.is_some(), early.map_or(0, |left| left.max(1)))
    }
}

/// The next action for a command.
#[derive(Debug)]
pub enum Step {
    /// Handle this request of Ringpost's own protocol.
    Request(Bytes),
    /// Check the token for a room. If it is valid, handle the request, if there is one, with the right of that token.
    Granted {
        id: String,
        room: String,
        token: Hidden,
        request: Option<Bytes>,
    },
    Refuse(String, Refusal),
    /// The client has answered a ping. The request acknowledges the messages before it.
    Alive(Option<Bytes>),
    /// There is nothing to do.
    Done,
    Invalid,
}

/// A message of a node, or an object in it, with the fields of all types in `docs/protocol.md`. Those that it does not
/// have are empty. The fields of chat messages are borrowed, to save allocations.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Said<'a> {
    r#type: &'a str,
    #[serde(borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    stream: Cow<'a, str>,
    epoch: &'a str,
    offset: u64,
    recovered: Option<bool>,
    #[serde(borrow)]
    from: Cow<'a, str>,
    body: Option<&'a RawValue>,
    ts: i64,
    room: String,
    user: String,
    /// Has a `code`, a `message` and `retry`.
    error: Option<Box<Self>>,
    code: &'a str,
    message: String,
    retry: bool,
    /// The outcome of a `join` for each room of a list.
    rooms: Vec<Self>,
    online: HashMap<String, bool>,
    count: u32,
    users: Vec<String>,
    messages: Vec<Self>,
    session: &'a str,
    node: String,
    heartbeat_ms: u32,
}

impl Translator {
    /// Begins after the `connect` command with this id. The client gets the rooms in its claims `channels` and `subs`
    /// without asking for them, from the positions in `known`.
    pub fn new(
        encoding: Encoding,
        connect: u32,
        (principal, rooms_max): (&Principal, usize),
        known: &HashMap<String, SubscribeRequest>,
    ) -> Self {
        let claims = principal.claims.as_deref();
        let names = claims.into_iter().flat_map(|claims| &claims.channels);
        let names = names.filter(|name| !name.starts_with(INBOX) && RoomName::new(name).is_ok());
        let names: Vec<&str> = names.take(rooms_max).map(|name| &**name).collect();
        let entries = names.iter().map(|name| entry(name, known.get(*name)));
        let join = Object::empty().text("type", "join").text("id", "c");
        let first_join = Bytes::from(join.list("rooms", entries).end());
        Self {
            encoding,
            connect,
            has_rooms: !names.is_empty(),
            first_join: (!names.is_empty()).then_some(first_join),
            inbox: channel_of(&principal.user),
            message_ids: rand::random(),
            ..Self::default()
        }
    }

    /// Takes the next command from a message, and turns it into a request. Returns `None` at the message's end.
    pub fn next(&mut self, message: &mut Bytes) -> Option<Step> {
        Some(match self.encoding.next(message)? {
            Ok(command) => self.request(command),
            Err(Invalid { id: 0 }) => Step::Invalid,
            Err(Invalid { id }) => refuse(id, ErrorCode::BadRequest, "a field has a wrong type"),
        })
    }

    fn request(&mut self, command: Command) -> Step {
        let id = command.id;
        let presence = |letter, channel: &str| {
            let object = ask("presence", letter, id);
            request(match channel.strip_prefix(INBOX) {
                Some(user) => object.field("users", [user]),
                None => object.text("room", channel),
            })
        };
        if let Some(it) = command.subscribe {
            return self.subscribe(id, it);
        } else if let Some(it) = command.unsubscribe {
            self.rooms.remove(&it.channel);
            self.joining.retain(|_, (room, _)| *room != it.channel);
            return request(ask("leave", 'u', id).text("room", &it.channel));
        } else if let Some(it) = command.publish {
            let Ok(body) = serde_json::from_slice::<&RawValue>(&it.data) else {
                return refuse(id, ErrorCode::BadRequest, "the data must be JSON");
            };
            // Without a WebSocket, a browser may repeat a command. Then the message has the same id again. Clients number
            // only the commands to which they want a reply.
            self.published += u64::from(id == 0);
            let number = if id == 0 { self.published } else { 0 };
            let id = format!("m{id}.{:x}.{number}", self.message_ids);
            let (kind, name) = match it.channel.strip_prefix(INBOX) {
                Some(user) => ("user", user),
                None => ("room", &*it.channel),
            };
            let object = Object::empty().text("type", "send").text("id", &id);
            let object = object.object("to", |to| to.text(kind, name));
            return request(object.field("body", body));
        } else if let Some(it) = command.rpc {
            // Clients may call a method without data.
            let data = Some(&it.data[..]).filter(|data| !data.is_empty());
            let Ok(body) = serde_json::from_slice::<&RawValue>(data.unwrap_or(b"null")) else {
                return refuse(id, ErrorCode::BadRequest, "the data must be JSON");
            };
            let object = ask("call", 'f', id).text("method", &it.method);
            return request(object.field("body", body));
        } else if let Some(it) = command.presence {
            return presence('p', &it.channel);
        } else if let Some(it) = command.presence_stats {
            return presence('s', &it.channel);
        } else if let Some(it) = command.history {
            return self.history(id, &it);
        } else if command.ping.is_some() {
            return request(ask("ping", 'i', id));
        } else if let Some(it) = command.refresh {
            return request(ask("auth", 'r', id).text("token", &it.token));
        } else if let Some(it) = command.sub_refresh {
            return Step::Granted {
                id: format!("t{id}"),
                room: it.channel,
                token: Hidden::new(it.token),
                request: None,
            };
        } else if command.connect.is_some() {
            if std::mem::replace(&mut self.has_read_connect, true) {
                return refuse(id, ErrorCode::BadRequest, "the client is connected");
            }
            return Step::Done;
        } else if command.send.is_some() {
            return Step::Invalid;
        } else if id != 0 {
            let message = "this server does not support that";
            return refuse(id, ErrorCode::Unsupported, message);
        }
        self.answered = self.pings.min(self.answered + 1);
        let confirmed = self.asked.take_if(|(ping, _)| *ping <= self.answered);
        Step::Alive(confirmed.map(|(_, at)| {
            let object = Object::empty().text("type", "ack").text("stream", "inbox");
            let object = object.text("epoch", &at.epoch).field("offset", at.offset);
            Bytes::from(object.end())
        }))
    }

    fn subscribe(&mut self, id: u32, it: SubscribeRequest) -> Step {
        if it.channel.starts_with(INBOX) {
            let message = "a client is always subscribed to its own user, and to no other";
            return refuse(id, ErrorCode::NotAllowed, message);
        }
        if it.r#type != 0 {
            let message = "there are only streams of messages";
            return refuse(id, ErrorCode::Unsupported, message);
        }
        if let Err(reason) = RoomName::new(&it.channel) {
            return refuse(id, ErrorCode::BadRequest, reason.to_string());
        }
        // The reply names only the id.
        if self.joining.contains_key(&id) {
            let message = "this id has a pending subscription";
            return refuse(id, ErrorCode::BadRequest, message);
        }
        let mut joining = self.joining.values();
        if self.rooms.contains_key(&it.channel) || joining.any(|(room, _)| *room == it.channel) {
            return refuse(id, ErrorCode::BadRequest, "already subscribed");
        }
        let room = Room {
            tells_members: it.join_leave,
            ..Room::default()
        };
        self.joining.insert(id, (it.channel.clone(), room));
        // A list, because only then the receipt names the room.
        let join = ask("join", 'j', id).list("rooms", [entry(&it.channel, Some(&it))]);
        if it.token.is_empty() {
            return request(join);
        }
        Step::Granted {
            id: format!("j{id}"),
            room: it.channel,
            token: Hidden::new(it.token),
            request: Some(join.end().into()),
        }
    }

    fn history(&self, id: u32, it: &proto::HistoryRequest) -> Step {
        let stream = match it.channel.strip_prefix(INBOX) {
            Some(_) if it.channel == self.inbox => "inbox".to_owned(),
            Some(_) => {
                let message = "it is the inbox of another user";
                return refuse(id, ErrorCode::NotAllowed, message);
            }
            None => format!("room:{}", it.channel),
        };
        let limit = u32::try_from(it.limit).unwrap_or(PAGE_MESSAGES_MAX);
        let since = it.since.as_ref().map(|at| place(&at.epoch, at.offset));
        let (letter, name, at) = match since {
            // The client only wants the position of the newest message.
            _ if limit == 0 => ('h', "since", None),
            _ if it.reverse => ('b', "before", since),
            Some(_) => ('h', "since", since),
            // From the first message that is still stored.
            None => ('a', "since", Some(place("0", 0))),
        };
        let object = ask("history", letter, id).text("stream", &stream);
        let object = object.maybe(name, at);
        request(object.field("limit", limit.min(PAGE_MESSAGES_MAX)))
    }

    /// Records when the token of a subscription expires, to tell the client. The session enforces it.
    pub fn grant(&mut self, name: &str, expires_at: Option<u64>) {
        let joining = self.joining.values_mut();
        let joining = joining.filter_map(|(room, it)| (room == name).then_some(it));
        for room in joining.chain(self.rooms.get_mut(name)) {
            room.expires_at = expires_at;
        }
    }

    /// Returns whether `connect` has failed after the welcome. Then the session has to end.
    pub fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    /// Turns what the node says to a client into replies.
    pub fn replies(&mut self, frame: Bytes, times: Times, out: &mut impl Extend<Bytes>) {
        let replies = match frame::parts(&frame) {
            (Some(OpCode::Text | OpCode::Ping), _) if self.has_failed() => return,
            (Some(OpCode::Text), text) => match serde_json::from_slice(text) {
                Ok(said) => self.say(&said, times),
                Err(_) => Vec::new(),
            },
            (Some(OpCode::Ping), _) => vec![self.ping()],
            (Some(OpCode::Close), payload) => {
                let expired = CloseCode::Unauthorized.number().to_be_bytes();
                let is_expired = self.phase == Phase::Welcomed && payload.starts_with(&expired);
                let close = frame::close(Some(CONNECTION_EXPIRED), "connection expired");
                return out.extend([if is_expired { close } else { frame }]);
            }
            _ => return out.extend([frame]),
        };
        match &mut self.held {
            Some(held) => held.extend(replies),
            None => out.extend(replies.iter().map(|reply| self.encoding.frame(reply))),
        }
    }

    /// Returns a ping. With the answer the client has everything before it.
    fn ping(&mut self) -> Reply {
        self.pings += 1;
        if self.asked.is_none() {
            self.asked = self.sent.clone().map(|position| (self.pings, position));
            self.unconfirmed = 0;
        }
        Reply::default()
    }

    fn say(&mut self, said: &Said<'_>, times: Times) -> Vec<Reply> {
        let room = self.rooms.get(&said.room);
        match said.r#type {
            "welcome" => vec![self.welcome(said, times)],
            "receipt" if said.id == "c" => self.joined_first(said),
            "message" => self.message(said),
            "receipt" | "presence" | "history" | "result" | "pong" => {
                vec![self.reply(said, times)]
            }
            "joined" | "left" if room.is_some_and(|room| room.tells_members) => {
                let info = Some(info(&said.user));
                let member = Some(proto::Presence { info });
                vec![pushed(&said.room, |push| match said.r#type {
                    "joined" => push.join = member,
                    _ => push.leave = member,
                })]
            }
            "error" if !said.room.is_empty() => {
                // Messages are missing, or the backend has not confirmed the right in time.
                let is_lost = said.retry;
                if is_lost && room.is_some_and(|room| room.is_of_token) {
                    return vec![disconnected(RECONNECT, said.message.clone())];
                }
                let code = match room.and_then(|room| room.expires_at) {
                    _ if is_lost => INSUFFICIENT_STATE,
                    Some(_) => SUBSCRIPTION_EXPIRED,
                    None => UNSUBSCRIBED,
                };
                self.unsubscribe(&said.room, code, &said.message)
            }
            "error" if self.phase == Phase::Connecting => vec![error_of(self.connect, said)],
            "error" if said.code == ErrorCode::Unknown.as_str() => self.events_dropped(said),
            _ => Vec::new(),
        }
    }

    /// Makes the client subscribe again to the rooms whose joins and leaves it may have missed. The protocol has no
    /// other way to report a gap.
    fn events_dropped(&mut self, said: &Said<'_>) -> Vec<Reply> {
        let rooms = self.rooms.iter().filter(|(_, room)| room.tells_members);
        let names: Vec<_> = rooms.map(|(name, _)| name.clone()).collect();
        let end = |name: &String| self.unsubscribe(name, INSUFFICIENT_STATE, &said.message);
        names.iter().flat_map(end).collect()
    }

    /// Answers the `connect` command. If the token names rooms, the answer waits until they are joined.
    fn welcome(&mut self, said: &Said<'_>, times: Times) -> Reply {
        self.phase = Phase::Welcomed;
        self.held = self.has_rooms.then(Vec::new);
        let mut subs = HashMap::new();
        if !said.epoch.is_empty() {
            self.sent = Some(position(said));
            subs.insert(self.inbox.clone(), subscribed(said));
        }
        let (expires, ttl) = times.left(times.expires_at);
        let connect = proto::ConnectResult {
            client: said.session.to_owned(),
            version: VERSION.to_owned(),
            expires,
            ttl,
            subs,
            // The interval varies by a tenth.
            ping: (said.heartbeat_ms / 10 * 11).div_ceil(1000),
            pong: true,
            session: std::mem::take(&mut self.session),
            node: said.node.clone(),
        };
        Reply {
            id: self.connect,
            connect: Some(connect),
            ..Reply::default()
        }
    }

    /// Adds the rooms that the token names to the answer to `connect`. A room that is refused for good is left out.
    /// After a temporary error `connect` fails, because only a new connection asks for these rooms again.
    fn joined_first(&mut self, said: &Said<'_>) -> Vec<Reply> {
        let mut replies = self.held.take().unwrap_or_default();
        let outcomes = said.rooms.iter().chain([said]);
        let mut errors = outcomes.filter_map(|it| it.error.as_deref());
        if let Some(error) = errors.find(|error| error.retry) {
            self.phase = Phase::Failed;
            return vec![error_of(self.connect, error)];
        }
        let Some(connect) = replies.first_mut().and_then(|it| it.connect.as_mut()) else {
            return replies;
        };
        for joined in said.rooms.iter().filter(|joined| joined.error.is_none()) {
            let room = Room {
                epoch: joined.epoch.to_owned(),
                is_of_token: true,
                ..Room::default()
            };
            self.rooms.insert(joined.room.clone(), room);
            (connect.subs).insert(joined.room.clone(), subscribed(joined));
        }
        replies
    }

    fn message(&mut self, said: &Said<'_>) -> Vec<Reply> {
        let room = said.stream.strip_prefix("room:");
        if room.is_none() && said.stream != "inbox" {
            let data = data(said);
            let message = Some(proto::Message { data });
            return vec![pushed("", |push| push.message = message)];
        }
        let mut replies = Vec::new();
        if let Some(name) = room {
            let Some(room) = self.rooms.get_mut(name) else {
                return Vec::new();
            };
            // Positions of clients have the epoch of their subscription. So in another epoch it begins anew, from the
            // position before this message.
            if !said.epoch.is_empty() && room.epoch != said.epoch {
                if !room.is_of_token {
                    let reason = "another node owns the room";
                    return self.unsubscribe(name, INSUFFICIENT_STATE, reason);
                }
                said.epoch.clone_into(&mut room.epoch);
                replies.extend(moved(name, said));
            }
        } else if !said.epoch.is_empty() {
            if self.sent.as_ref().is_some_and(|it| it.epoch != said.epoch) {
                replies.extend(moved(&self.inbox, said));
            }
            self.sent = Some(position(said));
            self.unconfirmed += 1 + said.body.map_or(0, |body| body.get().len() / 1024);
        }
        let channel = room.unwrap_or(&self.inbox);
        replies.push(pushed(channel, |push| push.r#pub = Some(publication(said))));
        if self.unconfirmed >= UNCONFIRMED_MAX && self.asked.is_none() {
            replies.push(self.ping());
        }
        replies
    }

    fn unsubscribe(&mut self, room: &str, code: u32, reason: &str) -> Vec<Reply> {
        let left = self.rooms.remove(room).into_iter();
        left.map(|_| unsubscribed(room, code, reason)).collect()
    }

    /// Translates the reply to a request. Its id begins with a letter for the kind of command, and the command's id.
    fn reply(&mut self, said: &Said<'_>, times: Times) -> Reply {
        let kind = said.id.chars().next().unwrap_or_default();
        let id = said.id.get(1..).unwrap_or_default().split('.').next();
        let id = id.and_then(|id| id.parse().ok()).unwrap_or_default();
        let joining = (kind == 'j').then(|| self.joining.remove(&id)).flatten();
        if let Some(error) = &said.error {
            return error_of(id, error);
        }
        let mut reply = Reply {
            id,
            ..Reply::default()
        };
        let online = said.online.iter().filter(|(_, online)| **online);
        let users = said.users.iter().chain(online.map(|(user, _)| user));
        match (kind, &said.rooms[..]) {
            ('j', [joined]) => {
                if let Some(error) = &joined.error {
                    return error_of(id, error);
                }
                let mut result = subscribed(joined);
                // The client may have unsubscribed meanwhile.
                if let Some((name, mut room)) = joining.filter(|(name, _)| *name == joined.room) {
                    (result.expires, result.ttl) = times.left(room.expires_at);
                    joined.epoch.clone_into(&mut room.epoch);
                    self.rooms.insert(name, room);
                }
                reply.subscribe = Some(result);
            }
            ('u', _) => reply.unsubscribe = Some(proto::Empty {}),
            ('m', _) => reply.publish = Some(proto::Empty {}),
            ('i', _) => reply.ping = Some(proto::Empty {}),
            ('f', _) => reply.rpc = Some(proto::RpcResult { data: data(said) }),
            ('p', _) => {
                let presence = users.map(|user| (user.clone(), info(user))).collect();
                reply.presence = Some(proto::PresenceResult { presence });
            }
            ('s', _) => {
                let count = said.count.max(users.count().try_into().unwrap_or(u32::MAX));
                reply.presence_stats = Some(proto::PresenceStatsResult {
                    num_clients: count,
                    num_users: count,
                });
            }
            ('h', _) if said.recovered == Some(false) => {
                return failed(id, UNRECOVERABLE_POSITION, "unrecoverable position", false);
            }
            ('a' | 'h' | 'b', _) => {
                let mut publications: Vec<_> = said.messages.iter().map(publication).collect();
                if kind == 'b' {
                    publications.reverse();
                }
                reply.history = Some(proto::HistoryResult {
                    publications,
                    epoch: said.epoch.to_owned(),
                    offset: said.offset,
                });
            }
            ('t', _) => {
                let expires_at = said.id.split_once('.').and_then(|(_, at)| at.parse().ok());
                let (expires, ttl) = times.left(expires_at);
                reply.sub_refresh = Some(proto::SubRefreshResult { expires, ttl });
            }
            _ => {
                let (expires, ttl) = times.left(times.expires_at);
                reply.refresh = Some(proto::RefreshResult {
                    version: VERSION.to_owned(),
                    expires,
                    ttl,
                });
            }
        }
        reply
    }
}

pub(super) fn channel_of(user: &UserId) -> String {
    format!("{INBOX}{user}")
}

/// A room of a `join`, from the client's position if it has one.
fn entry(room: &str, known: Option<&SubscribeRequest>) -> Vec<u8> {
    let known = known.filter(|it| it.recover && !it.epoch.is_empty());
    let since = known.map(|it| place(&it.epoch, it.offset));
    let entry = Object::empty().text("room", room);
    entry.maybe("since", since).end()
}

fn place(epoch: &str, offset: u64) -> Value {
    serde_json::json!({"epoch": epoch, "offset": offset})
}

/// Returns a request of this type. Its id is that of the command behind a letter, which says how to translate the reply.
fn ask(kind: &str, letter: char, id: u32) -> Object {
    let object = Object::empty().text("type", kind);
    object.text("id", &format!("{letter}{id}"))
}

fn request(object: Object) -> Step {
    Step::Request(Bytes::from(object.end()))
}

fn refuse(id: u32, code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Step {
    Step::Refuse(format!("e{id}"), Refusal::new(code, message))
}

fn data(said: &Said<'_>) -> Bytes {
    let body = said.body.map_or("null", RawValue::get);
    Bytes::copy_from_slice(body.as_bytes())
}

fn position(said: &Said<'_>) -> StreamPosition {
    let (epoch, offset) = (said.epoch.to_owned(), said.offset);
    StreamPosition { epoch, offset }
}

fn publication(said: &Said<'_>) -> proto::Publication {
    proto::Publication {
        data: data(said),
        info: Some(info(&said.from)),
        offset: said.offset,
        tags: HashMap::from([("id".to_owned(), said.id.to_string())]),
        time: said.ts,
    }
}

fn info(user: &str) -> proto::ClientInfo {
    // The node tells users apart, not their clients.
    let (user, client) = (user.to_owned(), user.to_owned());
    proto::ClientInfo { user, client }
}

/// Returns a message that answers no command. `fill` adds its contents.
fn pushed(channel: &str, fill: impl FnOnce(&mut Push)) -> Reply {
    let mut push = Push {
        channel: channel.to_owned(),
        ..Push::default()
    };
    fill(&mut push);
    Reply {
        push: Some(push),
        ..Reply::default()
    }
}

/// Tells the client why its session ends.
pub fn disconnected(code: u32, reason: String) -> Reply {
    let disconnect = Some(proto::Disconnect { code, reason });
    pushed("", |push| push.disconnect = disconnect)
}

/// Ends a subscription. `code` says whether the client may begin it again.
fn unsubscribed(channel: &str, code: u32, reason: &str) -> Reply {
    let reason = reason.to_owned();
    let unsubscribe = Some(proto::Unsubscribe { code, reason });
    pushed(channel, |push| push.unsubscribe = unsubscribe)
}

/// Tells the client its position before a message in another epoch, in a channel that the server has subscribed it to.
/// The old subscription ends first, because the client for Go would keep its position.
fn moved(channel: &str, said: &Said<'_>) -> [Reply; 2] {
    let subscribe = proto::Subscribe {
        recoverable: true,
        epoch: said.epoch.to_owned(),
        offset: said.offset.saturating_sub(1),
        positioned: true,
    };
    [
        unsubscribed(channel, INSUFFICIENT_STATE, "another node owns the channel"),
        pushed(channel, |push| push.subscribe = Some(subscribe)),
    ]
}

fn subscribed(said: &Said<'_>) -> SubscribeResult {
    SubscribeResult {
        recoverable: true,
        epoch: said.epoch.to_owned(),
        recovered: said.recovered == Some(true),
        offset: said.offset,
        positioned: true,
        was_recovering: said.recovered.is_some(),
        ..SubscribeResult::default()
    }
}

/// Answers a command with an error. `temporary`: the same command may succeed later.
pub fn failed(id: u32, code: u32, message: &str, temporary: bool) -> Reply {
    let error = proto::Error {
        code,
        message: message.to_owned(),
        temporary,
    };
    Reply {
        id,
        error: Some(error),
        ..Reply::default()
    }
}

/// Answers a command with an error of the node.
fn error_of(id: u32, error: &Said<'_>) -> Reply {
    let code = match error.code {
        "not_allowed" if error.message == TokenError::Expired.to_string() => TOKEN_EXPIRED,
        "not_allowed" => 103,
        "too_large" | "inbox_full" => 106,
        "bad_request" | "id_reused" => 107,
        "unsupported" => 108,
        "rate_limited" => 111,
        _ => 100,
    };
    failed(id, code, &error.message, error.retry)
}

#[cfg(test)]
mod tests;
