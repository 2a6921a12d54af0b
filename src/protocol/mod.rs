//! The client protocol, in JSON: the requests of clients and how they are parsed, then the replies and how they are encoded,
//! and at the end how JSON is written and parsed, here and elsewhere. docs/protocol.md describes the fields.
//!
//! *Invariant:* a body is never decoded and encoded again. It goes from [`Request`] to [`Reply`] as the sender wrote it.

pub mod api;
pub(crate) mod body;
pub mod query;
pub mod redirect;
pub mod room;

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::io::Write as _;

use bytes::Bytes;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

pub use self::body::BODY_DEPTH_MAX;
use self::body::within_limits;
use self::room::{PAGE_BYTES, RosterPage, Start};
use crate::error::{self, ErrorCode};
use crate::id::{NodeId, RoomName, SessionId, Shown, StreamKey, UserId};
use crate::store::{self, OFFSET_END, Position, Resume, StreamHistory, is_epoch};
use crate::util::hidden::Hidden;
use crate::websocket::frame;

/// Maximum length of a request id, in bytes of UTF-8. The minimum is 1.
pub const REQUEST_ID_BYTES_MAX: usize = 64;

/// Maximum number of messages in a page.
pub const PAGE_MESSAGES_MAX: u32 = 1000;

/// Initial capacity for most replies, in bytes.
const REPLY_BYTES: usize = 128;
/// Maximum size of a message without its ids and body, in bytes.
const MESSAGE_BYTES: usize = 192;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipient {
    Stream(StreamKey),
    /// Every session of the cluster; never with [`Qos::AtLeastOnce`].
    Everyone,
}

impl Recipient {
    /// The stream of the recipient; `None` for everyone.
    pub fn key(&self) -> Option<&StreamKey> {
        match self {
            Self::Stream(key) => Some(key),
            Self::Everyone => None,
        }
    }
}

impl From<&UserId> for Recipient {
    fn from(user: &UserId) -> Self {
        Self::Stream(StreamKey::from(user))
    }
}

impl From<&RoomName> for Recipient {
    fn from(room: &RoomName) -> Self {
        Self::Stream(StreamKey::Room(room.clone()))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Qos {
    /// `"qos":0`: only the present sessions get the message.
    AtMostOnce,
    /// `"qos":1`: the message is kept until the recipient has it, and repeats of the sender are recognised.
    AtLeastOnce,
}

impl Qos {
    pub fn default_for(to: &Recipient) -> Self {
        match to {
            Recipient::Stream(_) => Self::AtLeastOnce,
            Recipient::Everyone => Self::AtMostOnce,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendRequest<'a> {
    /// The sender's id for the message, 1 to 64 bytes. Empty if the sender wants no receipt, only with [`Qos::AtMostOnce`].
    pub id: Cow<'a, str>,
    pub to: Recipient,
    /// A JSON value, byte for byte as it was sent, at most [`BODY_DEPTH_MAX`] deep.
    pub body: &'a str,
    pub qos: Qos,
    /// Tell the sender when the recipient, a user, acknowledges the message; never with [`Qos::AtMostOnce`].
    pub notify: bool,
    /// Deliver the message to the sender, too, if the sender is in the room.
    pub echo: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRoom {
    pub room: RoomName,
    /// Replay everything after this position; `None` replays nothing.
    pub since: Option<Resume>,
    /// Why the client may not join the room. The access check sets it.
    pub refused: Option<error::Refusal>,
}

impl JoinRoom {
    pub fn new(room: RoomName, since: Option<Resume>) -> Self {
        Self {
            room,
            since,
            refused: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join<'a> {
    pub id: Cow<'a, str>,
    /// Distinct rooms, at least one and at most [`RequestLimits::rooms_max`].
    pub rooms: Vec<JoinRoom>,
    /// The request has `room` instead of `rooms`, which changes the form of the answer.
    pub single: bool,
}

/// Selects a page of the stored messages of an inbox or a room. It also ends after about 64 KB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page {
    /// The position that the page follows or precedes. `None` if there is none, or no node of this cluster gave it out.
    pub at: Option<Position>,
    /// The page has the last messages before the position, not the first ones after it.
    pub is_latest: bool,
    /// Maximum number of messages, at most [`PAGE_MESSAGES_MAX`].
    pub limit: u32,
}

impl Default for Page {
    fn default() -> Self {
        Self {
            at: None,
            is_latest: true,
            limit: 50,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call<'a> {
    pub id: Cow<'a, str>,
    /// The method's name, at most 64 bytes. May be empty.
    pub method: Cow<'a, str>,
    /// The argument: a JSON value, at most [`BODY_DEPTH_MAX`] deep.
    pub body: &'a str,
}

/// A valid request. docs/protocol.md describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request<'a> {
    Send(SendRequest<'a>),
    Join(Join<'a>),
    Leave {
        id: Cow<'a, str>,
        room: RoomName,
    },
    /// Acknowledges the inbox up to a position. Has no answer.
    Ack {
        /// `None` if no node of this cluster gave out the epoch. Then nothing is acknowledged.
        position: Option<Position>,
    },
    Presence {
        id: Cow<'a, str>,
        /// At most [`RequestLimits::presence_users_max`], in the order of the answer.
        users: Vec<UserId>,
        subscribe: Option<bool>,
    },
    RoomPresence {
        id: Cow<'a, str>,
        room: RoomName,
        /// The last user of the page before.
        after: Option<UserId>,
        /// Starts or ends the subscription to changes; `None` leaves it as it is.
        subscribe: Option<bool>,
    },
    History {
        id: Cow<'a, str>,
        /// `None` for the inbox of the session's user.
        room: Option<RoomName>,
        page: Page,
    },
    Call(Call<'a>),
    Auth {
        id: Cow<'a, str>,
        token: Hidden,
    },
    /// Asks for a pong with the same id.
    Ping {
        id: Option<Cow<'a, str>>,
    },
}

impl Request<'_> {
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Send(SendRequest { id, .. })
            | Self::Join(Join { id, .. })
            | Self::Leave { id, .. }
            | Self::Presence { id, .. }
            | Self::RoomPresence { id, .. }
            | Self::History { id, .. }
            | Self::Call(Call { id, .. })
            | Self::Auth { id, .. } => Some(id),
            Self::Ping { id } => id.as_deref(),
            Self::Ack { .. } => None,
        }
    }

    /// Returns whether the message rate does not count the request.
    pub fn is_free(&self) -> bool {
        matches!(self, Self::Ack { .. } | Self::Ping { .. })
    }
}

/// Why a message is not a valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub id: Option<String>,
    pub code: ErrorCode,
    pub message: String,
    /// The text is not even JSON with a `type`. The client may speak another protocol.
    pub is_malformed: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    pub presence_users_max: usize,
    pub rooms_max: usize,
}

/// Parses a text message of a client. Unknown fields are ignored.
pub fn parse<'a>(text: &'a str, limits: &RequestLimits) -> Result<Request<'a>, Refusal> {
    let fields = fields_of(text)?;
    let kind = (fields.get("type")).map_err(|fault| refuse(&fields, fault))?;
    let kind = kind.and_then(text_of);
    let kind = kind.ok_or_else(|| not_the_protocol("`type` is missing or no string"))?;
    request(&kind, &fields, limits).map_err(|fault| refuse(&fields, fault))
}

/// The fields of a backend's message. `echo` concerns the sending session, and a backend has none.
const BACKEND_FIELDS: [&str; 8] = ["from", "to", "id", "body", "qos", "notify", "echo", "type"];

/// A parsed message of a backend.
pub(crate) struct BackendMessage<'a> {
    /// The JSON list in `"to":{"users":[…]}`, also if the message is invalid.
    pub users: Option<&'a str>,
    /// The sender and the message. With `users`, the recipient is a placeholder that the caller must replace.
    pub message: Result<(UserId, SendRequest<'a>), Refusal>,
}

/// Parses a message of a backend: a `send` that needs no `type`, with the sender in `from`. Unknown fields are refused.
pub(crate) fn parse_of_backend(text: &str) -> BackendMessage<'_> {
    let mut users = None;
    let message = fields_of(text).and_then(|fields| {
        let to = fields.required("to").ok();
        let to = to.and_then(|to| Fields::of(to).ok()).unwrap_or_default();
        users = to.required("users").ok().filter(|it| it.starts_with('['));
        let read = || {
            id(&fields)?;
            fields.allow_only(&BACKEND_FIELDS)?;
            to.allow_only(&["user", "users", "room"])?;
            if fields.get("type")?.is_some() && fields.string("type")? != "send" {
                return Err(bad("`type` must be \"send\", or absent"));
            }
            let from = user(&fields.string("from")?)?;
            let send = match (to.get("users")?, users) {
                (None, _) => send(&fields)?,
                (_, Some(_)) if to.0.len() == 1 => send_to(&fields, Recipient::from(&from))?,
                _ => return Err(bad("`users` must be a list, and the only field of `to`")),
            };
            Ok((from, send))
        };
        read().map_err(|fault| refuse(&fields, fault))
    });
    BackendMessage { users, message }
}

pub fn not_the_protocol(message: &str) -> Refusal {
    Refusal {
        id: None,
        code: ErrorCode::BadRequest,
        message: message.to_owned(),
        is_malformed: true,
    }
}

fn fields_of(text: &str) -> Result<Fields<'_>, Refusal> {
    Fields::of(text).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => not_the_protocol("the message is not a JSON object"),
        _ => not_the_protocol("the message is not JSON"),
    })
}

fn refuse(fields: &Fields<'_>, (code, message): Fault) -> Refusal {
    Refusal {
        id: id(fields).ok().map(Cow::into_owned),
        code,
        message,
        is_malformed: false,
    }
}

fn request<'a>(
    kind: &str,
    fields: &Fields<'a>,
    limits: &RequestLimits,
) -> Result<Request<'a>, Fault> {
    Ok(match kind {
        "send" => Request::Send(send(fields)?),
        "join" => Request::Join(join(fields, limits.rooms_max)?),
        "leave" => Request::Leave {
            id: id(fields)?,
            room: room(&fields.string("room")?)?,
        },
        "presence" => presence(fields, limits.presence_users_max)?,
        "ping" => Request::Ping {
            id: (fields.get("id")?).map(|_| id(fields)).transpose()?,
        },
        "ack" => ack(fields)?,
        "history" => history(fields)?,
        "call" => call(fields)?,
        "auth" => Request::Auth {
            id: id(fields)?,
            token: Hidden::new(fields.string("token")?),
        },
        _ => {
            let kinds = "send, ack, join, leave, presence, history, call, auth or ping";
            return Err(bad(format!("unknown `type`: it must be {kinds}")));
        }
    })
}

/// Returns whether a text can be the id of a request, which is also that of a message.
pub fn is_request_id(id: &str) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
}

/// The id of the request, if it can name an answer.
fn id<'a>(fields: &Fields<'a>) -> Result<Cow<'a, str>, Fault> {
    let rule = || format!("`id` must be a string of 1 to {REQUEST_ID_BYTES_MAX} bytes");
    let id = fields.string("id").ok().filter(|id| is_request_id(id));
    id.ok_or_else(|| bad(rule()))
}

fn user(name: &str) -> Result<UserId, Fault> {
    UserId::new(name).map_err(|why| bad(format!("not a user id: {why}")))
}

fn room(name: &str) -> Result<RoomName, Fault> {
    RoomName::new(name).map_err(|why| bad(format!("not a room: {why}")))
}

fn send<'a>(fields: &Fields<'a>) -> Result<SendRequest<'a>, Fault> {
    send_to(fields, recipient(fields.required("to")?)?)
}

/// Reads all fields of a `send` except `to`.
fn send_to<'a>(fields: &Fields<'a>, to: Recipient) -> Result<SendRequest<'a>, Fault> {
    let body = within_limits(fields.required("body")?).map_err(bad)?;
    let qos = match fields.get("qos")? {
        None => Qos::default_for(&to),
        Some("0") => Qos::AtMostOnce,
        Some("1") => Qos::AtLeastOnce,
        Some(_) => return Err(bad("`qos` must be 0 or 1")),
    };
    let notify = fields.flag("notify")?.unwrap_or(false);
    let echo = fields.flag("echo")?.unwrap_or(true);
    check_promise(&to, qos, notify).map_err(bad)?;
    let id = match (qos, fields.get("id")?) {
        (Qos::AtMostOnce, None) => Cow::Borrowed(""),
        _ => id(fields)?,
    };
    Ok(SendRequest {
        id,
        to,
        body,
        qos,
        notify,
        echo,
    })
}

fn call<'a>(fields: &Fields<'a>) -> Result<Request<'a>, Fault> {
    let method = fields.string("method")?;
    if method.len() > 64 {
        return Err(bad("`method` must have at most 64 bytes"));
    }
    Ok(Request::Call(Call {
        id: id(fields)?,
        method,
        body: within_limits(fields.get("body")?.unwrap_or("null")).map_err(bad)?,
    }))
}

fn recipient(raw: &str) -> Result<Recipient, Fault> {
    let wrong = || bad("`to` must be {\"user\":…}, {\"room\":…} or \"everyone\"");
    if raw == "\"everyone\"" {
        return Ok(Recipient::Everyone);
    }
    let to = Fields::of(raw).map_err(|_| wrong())?;
    match (to.get("user")?, to.get("room")?) {
        (Some(_), None) => user(&to.string("user")?).map(StreamKey::Inbox),
        (None, Some(_)) => room(&to.string("room")?).map(StreamKey::Room),
        _ => Err(wrong()),
    }
    .map(Recipient::Stream)
}

pub(crate) fn check_promise(to: &Recipient, qos: Qos, notify: bool) -> Result<(), &'static str> {
    let user = matches!(to, Recipient::Stream(StreamKey::Inbox(_)));
    match (to, qos) {
        (Recipient::Everyone, Qos::AtLeastOnce) => Err("a message to everyone needs qos 0"),
        (_, Qos::AtMostOnce) if notify => Err("`notify` needs qos 1"),
        _ if notify && !user => Err("`notify` needs a user as the recipient"),
        _ => Ok(()),
    }
}

fn join<'a>(fields: &Fields<'a>, rooms_max: usize) -> Result<Join<'a>, Fault> {
    let id = id(fields)?;
    let list = fields.get("rooms")?;
    let single = list.is_none();
    let Some(list) = list else {
        let rooms = vec![room_to_join(fields)?];
        return Ok(Join { id, rooms, single });
    };
    if fields.get("room")?.or(fields.get("since")?).is_some() {
        let reason = "`rooms` excludes `room` and `since`: each entry has its own `since`";
        return Err(bad(reason));
    }
    let list = serde_json::from_str::<Vec<&RawValue>>(list);
    let list = list.map_err(|_| bad("`rooms` must be a list"))?;
    if list.len() > rooms_max {
        return Err(too_many("rooms", rooms_max));
    }
    let wrong = |_| bad("each of `rooms` must be {\"room\":…}, optionally with `since`");
    let join = |raw: &RawValue| room_to_join(&Fields::of(raw.get()).map_err(wrong)?);
    let rooms = list.into_iter().map(join).collect::<Result<Vec<_>, _>>()?;
    let names: HashSet<_> = rooms.iter().map(|join| &join.room).collect();
    if rooms.is_empty() || names.len() < rooms.len() {
        let reason = "`rooms` must name at least one room, and each only once";
        return Err(bad(reason));
    }
    Ok(Join { id, rooms, single })
}

fn room_to_join(fields: &Fields<'_>) -> Result<JoinRoom, Fault> {
    let wrong = |_| bad("`since` must be {\"epoch\":…,\"offset\":…}");
    let since = |raw| position(&Fields::of(raw).map_err(wrong)?);
    let since = fields.get("since")?.map(since).transpose()?;
    Ok(JoinRoom::new(room(&fields.string("room")?)?, since))
}

fn too_many(what: &str, most: usize) -> Fault {
    let message = format!("at most {most} {what} in one request");
    (ErrorCode::TooLarge, message)
}

fn ack<'a>(fields: &Fields<'_>) -> Result<Request<'a>, Fault> {
    if fields.get("stream")?.and_then(text_of).as_deref() != Some("inbox") {
        let rule = "`stream` must be \"inbox\": messages of rooms need no ack";
        return Err(bad(rule));
    }
    let position = position(fields)?.position();
    Ok(Request::Ack { position })
}

fn history<'a>(fields: &Fields<'a>) -> Result<Request<'a>, Fault> {
    let stream = fields.string("stream")?;
    let room = match stream.strip_prefix("room:") {
        Some(name) => Some(room(name)?),
        None if stream == "inbox" => None,
        None => return Err(bad("`stream` must be \"inbox\" or \"room:NAME\"")),
    };
    let (before, since) = (fields.get("before")?, fields.get("since")?);
    if before.and(since).is_some() {
        return Err(bad("`before` excludes `since`"));
    }
    let wrong = |_| bad("a position must be {\"epoch\":…,\"offset\":…}");
    let at = before.or(since);
    let at = at.map(|raw| position(&Fields::of(raw).map_err(wrong)?));
    let mut page = Page {
        at: at.transpose()?.and_then(Resume::position),
        is_latest: since.is_none(),
        ..Page::default()
    };
    if let Some(limit) = fields.get("limit")? {
        let limit = limit.parse().ok().filter(|it| *it <= PAGE_MESSAGES_MAX);
        let rule = || bad(format!("`limit` must be 0 to {PAGE_MESSAGES_MAX}"));
        page.limit = limit.ok_or_else(rule)?;
    }
    let id = id(fields)?;
    Ok(Request::History { id, room, page })
}

fn position(fields: &Fields<'_>) -> Result<Resume, Fault> {
    let epoch = fields.get("epoch")?.and_then(text_of);
    let epoch = epoch.filter(|epoch| is_epoch(epoch));
    let epoch =
        epoch.ok_or_else(|| bad("`epoch` must be a string of 1 to 64 of A-Z a-z 0-9 _ -"))?;
    let offset = fields.get("offset")?.and_then(|raw| raw.parse().ok());
    let offset = offset.filter(|&offset| offset < OFFSET_END);
    let offset = offset.ok_or_else(|| bad("`offset` must be a whole number below 2^53"))?;
    Ok(Resume::given(&epoch, offset))
}

fn presence<'a>(fields: &Fields<'a>, users_max: usize) -> Result<Request<'a>, Fault> {
    let id = id(fields)?;
    let subscribe = fields.flag("subscribe")?;
    match (fields.get("users")?, fields.get("room")?) {
        (None, Some(_)) => {
            let after = fields.get("after")?;
            let after = after.map(|_| user(&fields.string("after")?));
            Ok(Request::RoomPresence {
                id,
                room: room(&fields.string("room")?)?,
                after: after.transpose()?,
                subscribe,
            })
        }
        (Some(users), None) => {
            let names = serde_json::from_str::<Vec<Text<'_>>>(users);
            let names = names.map_err(|_| bad("`users` must be a list of strings"))?;
            if names.len() > users_max {
                return Err(too_many("users", users_max));
            }
            let users = names.iter().map(|name| user(&name.0));
            Ok(Request::Presence {
                id,
                users: users.collect::<Result<_, _>>()?,
                subscribe,
            })
        }
        _ => Err(bad("either `users` or `room` is needed")),
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The position in the stream; `None` for messages that are not kept (qos 0).
    pub position: Option<Position>,
    /// The sender's id for the message, unique together with `from` and the stream.
    pub id: &'a str,
    pub from: &'a str,
    /// The recipient; `None` stands for everyone.
    pub to: Option<&'a StreamKey>,
    /// A JSON value.
    pub body: &'a str,
    /// When a node accepted the message, in milliseconds since the Unix epoch.
    pub ts: u64,
}

impl<'a> Message<'a> {
    pub fn of(key: &'a StreamKey, message: &'a store::Message, at: Option<Position>) -> Self {
        Self {
            position: at,
            id: message.id(),
            from: message.from(),
            to: Some(key),
            body: message.body(),
            ts: message.ts_ms,
        }
    }

    /// Returns a size that the frame usually does not exceed, in bytes.
    pub fn frame_bytes(&self) -> usize {
        let to = self.to.map_or("", StreamKey::as_str);
        MESSAGE_BYTES + self.id.len() + self.from.len() + 2 * to.len() + self.body.len()
    }

    /// Appends the frame for the recipient.
    pub fn append_frame(&self, frames: &mut Vec<u8>) {
        frame::append_text(frames, |json| self.append_object(json));
    }

    /// Appends the object for the recipient. [`Object`] would take twice as long.
    fn append_object(&self, json: &mut Vec<u8>) {
        let to = self.to.map_or("everyone", StreamKey::as_str);
        let (stream, before, after) = match self.to {
            Some(StreamKey::Inbox(_)) => ("inbox".into(), r#"{"user":"#, "}"),
            Some(StreamKey::Room(_)) => (Cow::from(format!("room:{to}")), r#"{"room":"#, "}"),
            None => (to.into(), "", ""),
        };
        json.extend_from_slice(br#"{"type":"message","stream":"#);
        quote(json, &stream);
        if let Some(Position { epoch, offset }) = self.position {
            let written = write!(json, r#","epoch":"{epoch}","offset":{offset}"#);
            written.expect("writing to a Vec cannot fail");
        }
        json.extend_from_slice(br#","id":"#);
        quote(json, self.id);
        json.extend_from_slice(br#","from":"#);
        quote(json, self.from);
        json.extend_from_slice(br#","to":"#);
        json.extend_from_slice(before.as_bytes());
        quote(json, to);
        json.extend_from_slice(after.as_bytes());
        json.extend_from_slice(br#","body":"#);
        json.extend_from_slice(self.body.as_bytes());
        json.extend_from_slice(br#","ts":"#);
        json.extend_from_slice(itoa::Buffer::new().format(self.ts).as_bytes());
        json.push(b'}');
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// The message went to at least one session and was not kept (qos 0).
    Sent,
    /// The owner and its replicas keep the message.
    Accepted {
        copies: u8,
        /// The message repeats one that was accepted before.
        duplicate: bool,
    },
    /// The message was refused, or its outcome is unknown.
    Failed {
        code: ErrorCode,
        message: Cow<'static, str>,
    },
}

impl From<ErrorCode> for Receipt {
    fn from(code: ErrorCode) -> Self {
        let message = code.message().into();
        Self::Failed { code, message }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Another node has become the owner of the user.
    Moved,
    Drain,
    /// The client connected to a node that does not own the user.
    NotOwner,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Messages {
    /// The messages, the oldest first.
    pub messages: Vec<StoredMessage>,
    /// The position to read on from, towards later messages.
    pub position: Position,
    /// True if no message between the requested position and the page is missing. `None` for the latest messages.
    pub recovered: Option<bool>,
    /// There are older messages; for a page after a position, later ones.
    pub more: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessage {
    pub position: Position,
    pub message: store::Message,
}

impl Page {
    /// Takes the page from the owner's answer, which may have more messages.
    pub fn of(self, history: &StreamHistory) -> Messages {
        let Position { epoch, mut offset } = history.upto;
        let all = &history.messages;
        let limit = all.len().min(self.limit as usize);
        let (messages, more) = if self.is_latest {
            (
                &all[all.len() - limit..],
                limit < all.len() || history.position.offset > 0,
            )
        } else {
            let bytes: usize = all.iter().map(|(_, message)| message.size()).sum();
            if limit < all.len() {
                offset = all[..limit]
                    .last()
                    .map_or(history.position.offset, |it| it.0);
            }
            (&all[..limit], limit < all.len() || bytes >= PAGE_BYTES)
        };
        let messages = messages.iter().cloned();
        let messages = messages.map(|(offset, message)| StoredMessage {
            position: Position { epoch, offset },
            message,
        });
        Messages {
            messages: messages.collect(),
            position: Position { epoch, offset },
            recovered: (!self.is_latest).then_some(history.recovered),
            more,
        }
    }
}

pub type Joined<'a> = (&'a RoomName, Result<Start, &'a error::Refusal>);

/// A message from a node to a client, one frame. docs/protocol.md describes the fields.
#[derive(Debug, Clone, Copy)]
pub enum Reply<'a> {
    Welcome {
        user: &'a UserId,
        session: SessionId,
        node: &'a NodeId,
        /// Where the replay of the inbox starts.
        start: Option<Start>,
        heartbeat_ms: u64,
        /// Maximum size of a message from the client, in bytes.
        max_message_bytes: usize,
    },
    Message(Message<'a>),
    Receipt {
        id: &'a str,
        receipt: &'a Receipt,
    },
    Failed {
        id: &'a str,
        code: ErrorCode,
        message: &'a str,
    },
    /// `receipt` of a `call` that has failed. After `unknown` it has `retry` false: nothing recognises a repeated call.
    CallFailed {
        id: &'a str,
        code: ErrorCode,
        message: &'a str,
    },
    /// `receipt` of a `join` that named one room.
    Joined {
        id: &'a str,
        start: Start,
    },
    /// `receipt` of a `join` that named a list.
    JoinedAll {
        id: &'a str,
        rooms: &'a [Joined<'a>],
    },
    Left {
        id: &'a str,
    },
    Member {
        room: &'a RoomName,
        user: &'a UserId,
        joined: bool,
    },
    Presence {
        id: &'a str,
        /// The users, and whether each is online. If a user is repeated, the first entry counts.
        online: &'a [(&'a UserId, bool)],
    },
    RoomPresence {
        id: &'a str,
        room: &'a RoomName,
        page: &'a RosterPage,
    },
    History {
        id: &'a str,
        key: &'a StreamKey,
        page: &'a Messages,
    },
    Result {
        id: &'a str,
        /// A JSON value.
        body: &'a str,
    },
    UserChanged {
        user: &'a UserId,
        online: bool,
    },
    RoomChanged {
        room: &'a RoomName,
        count: u64,
        /// The user who has joined (`true`) or left, if known.
        who: Option<(&'a UserId, bool)>,
    },
    Delivered {
        id: &'a str,
        user: &'a UserId,
    },
    /// `receipt` of a fresh token.
    Renewed {
        id: &'a str,
    },
    TokenExpiring {
        /// Time until the token expires, in milliseconds.
        in_ms: u64,
    },
    Redirect {
        url: &'a str,
        reason: Reason,
        /// Time to stay on this connection, in milliseconds.
        after_ms: Option<u64>,
    },
    Error {
        code: ErrorCode,
        message: &'a str,
    },
    /// `error` about a room that the session is in, or was in until now.
    RoomError {
        room: &'a RoomName,
        /// The reason. [`ErrorCode::Unknown`] means that messages may be missing.
        code: ErrorCode,
        message: &'a str,
    },
    /// `error` about a presence subscription that has ended.
    PresenceError {
        key: &'a StreamKey,
        code: ErrorCode,
        message: &'a str,
    },
    Pong {
        id: Option<&'a str>,
    },
}

impl<'a> From<&'a Refusal> for Reply<'a> {
    fn from(refusal: &'a Refusal) -> Self {
        let (code, message) = (refusal.code, &*refusal.message);
        match &refusal.id {
            Some(id) => Self::Failed { id, code, message },
            None => Self::Error { code, message },
        }
    }
}

/// Returns whether a frame has a message, rather than the answer to a request or an event.
pub fn is_message(frame: &[u8]) -> bool {
    frame::parts(frame).1.starts_with(br#"{"type":"message""#)
}

impl Reply<'_> {
    pub fn frame(&self) -> Bytes {
        let object = match *self {
            Self::Welcome {
                user,
                session,
                node,
                start,
                heartbeat_ms,
                max_message_bytes,
            } => of_type("welcome")
                .text("user", user.as_str())
                .text("session", &session.to_string())
                .text("node", node.as_str())
                .start(start)
                .field("heartbeat_ms", heartbeat_ms)
                .field("max_message_bytes", max_message_bytes),
            Self::Message(ref message) => {
                let mut frame = Vec::with_capacity(message.frame_bytes());
                message.append_frame(&mut frame);
                return frame.into();
            }
            Self::Receipt { id, receipt } => receipt.object(Some(id)),
            Self::Failed { id, code, message } => failed(Some(id), code, message),
            Self::CallFailed { id, code, message } => call_failed(id, code, message),
            Self::Joined { id, start } => receipt_of(Some(id), "joined").start(Some(start)),
            Self::JoinedAll { id, rooms } => {
                receipt_of(Some(id), "joined").list("rooms", rooms.iter().map(joined))
            }
            Self::Left { id } => receipt_of(Some(id), "left"),
            Self::Member { room, user, joined } => of_type(if joined { "joined" } else { "left" })
                .text("room", room.as_str())
                .text("user", user.as_str()),
            Self::Presence { id, online } => {
                let mut users = BTreeMap::new();
                for (user, online) in online {
                    users.entry(user.as_str()).or_insert(*online);
                }
                let object = of_type("presence").text("id", id);
                object.field("online", users)
            }
            Self::RoomPresence { id, room, page } => {
                of_type("presence").text("id", id).members(room, page)
            }
            Self::History { id, key, page } => {
                of_type("history").text("id", id).messages(key, page)
            }
            Self::UserChanged { user, online } => of_type("presence_change")
                .text("user", user.as_str())
                .field("online", online),
            Self::RoomChanged { room, count, who } => {
                let names = |joined| who.filter(|it| it.1 == joined).map(|it| it.0.as_str());
                of_type("presence_change")
                    .text("room", room.as_str())
                    .field("count", count)
                    .field("joined", names(true).as_slice())
                    .field("left", names(false).as_slice())
            }
            Self::Delivered { id, user } => of_type("delivered")
                .text("id", id)
                .text("user", user.as_str()),
            Self::Renewed { id } => receipt_of(Some(id), "accepted"),
            Self::TokenExpiring { in_ms } => of_type("token_expiring").field("in_ms", in_ms),
            Self::Redirect {
                url,
                reason,
                after_ms,
            } => of_type("redirect")
                .text("url", url)
                .field("reason", reason)
                .maybe("after_ms", after_ms),
            Self::Error { code, message } => of_type("error").fault(code, message),
            Self::RoomError {
                room,
                code,
                message,
            } => of_type("error")
                .fault(code, message)
                .text("room", room.as_str()),
            Self::PresenceError { key, code, message } => presence_error(key, code, message),
            Self::Result { id, body } => of_type("result").text("id", id).raw("body", body),
            Self::Pong { id } => of_type("pong").maybe("id", id),
        };
        frame::text(&object.end())
    }
}

impl Receipt {
    /// Its JSON text. Only a backend's message without a usable id gets a receipt without an id.
    pub(crate) fn json(&self, id: Option<&str>) -> Vec<u8> {
        self.object(id).end()
    }

    fn object(&self, id: Option<&str>) -> Object {
        match self {
            Self::Sent => receipt_of(id, "sent"),
            Self::Accepted { copies, duplicate } => receipt_of(id, "accepted")
                .field("copies", copies)
                .maybe("duplicate", duplicate.then_some(true)),
            Self::Failed { code, message } => failed(id, *code, message),
        }
    }
}

/// Returns the frames of the same receipt for several messages.
pub fn receipts<'a>(ids: impl ExactSizeIterator<Item = &'a str>, receipt: &Receipt) -> Bytes {
    let unnamed = receipt.json(None);
    let (start, rest) = unnamed.split_at(r#"{"type":"receipt""#.len());
    let mut frames = Vec::with_capacity(ids.len() * REPLY_BYTES);
    for id in ids {
        frame::append_text(&mut frames, |json| {
            json.extend_from_slice(start);
            json.extend_from_slice(br#","id":"#);
            quote(json, id);
            json.extend_from_slice(rest);
        });
    }
    frames.into()
}

fn joined((room, outcome): &Joined<'_>) -> Vec<u8> {
    let object = Object::empty().text("room", room.as_str());
    let object = match outcome {
        Ok(start) => object.start(Some(*start)),
        Err(refusal) => object.object("error", |it| it.fault(refusal.code, &refusal.message)),
    };
    object.end()
}

fn of_type(kind: &str) -> Object {
    Object::empty().text("type", kind)
}

fn receipt_of(id: Option<&str>, status: &str) -> Object {
    of_type("receipt").maybe("id", id).text("status", status)
}

/// The key has a field of its own, because `room` in an `error` means a room that the session has joined.
fn presence_error(key: &StreamKey, code: ErrorCode, message: &str) -> Object {
    let error = of_type("error").fault(code, message);
    error.object("presence", |it| match key {
        StreamKey::Inbox(user) => it.text("user", user.as_str()),
        StreamKey::Room(room) => it.text("room", room.as_str()),
    })
}

fn call_failed(id: &str, code: ErrorCode, message: &str) -> Object {
    let retry = code.retry() && code != ErrorCode::Unknown;
    receipt_of(Some(id), "failed").object("error", |it| it.fault_with(code, message, retry))
}

fn failed(id: Option<&str>, code: ErrorCode, message: &str) -> Object {
    receipt_of(id, "failed").object("error", |error| error.fault(code, message))
}

impl Object {
    pub(crate) fn position(self, position: Option<Position>) -> Self {
        match position {
            None => self,
            Some(Position { epoch, offset }) => self
                .field("epoch", format_args!("{epoch}"))
                .field("offset", offset),
        }
    }

    fn start(self, start: Option<Start>) -> Self {
        self.position(start.map(|(position, _)| position))
            .maybe("recovered", start.and_then(|(_, recovered)| recovered))
    }

    pub(crate) fn members(self, room: &RoomName, page: &RosterPage) -> Self {
        let users: Vec<_> = page.users.iter().map(UserId::as_str).collect();
        self.text("room", room.as_str())
            .field("count", page.count)
            .field("users", &users)
            .maybe("next", users.last().filter(|_| page.more))
    }

    pub(crate) fn messages(self, key: &StreamKey, page: &Messages) -> Self {
        let each = page.messages.iter().map(|stored| {
            let mut json = Vec::new();
            Message::of(key, &stored.message, Some(stored.position)).append_object(&mut json);
            json
        });
        self.start(Some((page.position, page.recovered)))
            .list("messages", each)
            .field("more", page.more)
    }

    pub(crate) fn fault(self, code: ErrorCode, message: &str) -> Self {
        self.fault_with(code, message, code.retry())
    }

    fn fault_with(self, code: ErrorCode, message: &str, retry: bool) -> Self {
        self.text("code", code.as_str())
            .text("message", message)
            .field("retry", retry)
    }
}

// ---- writing of JSON ----------------------------------------------------------------------------

/// Appends a string.
fn quote(json: &mut Vec<u8>, text: &str) {
    let is_special = |byte| matches!(byte, ..0x20 | b'"' | b'\\');
    // Looks at all bytes, so that the compiler can vectorize the loop.
    if (text.bytes()).fold(false, |any, byte| any | is_special(byte)) {
        return serde_json::to_writer(json, text).expect("writing to a Vec cannot fail");
    }
    json.push(b'"');
    json.extend_from_slice(text.as_bytes());
    json.push(b'"');
}

/// The text of an incomplete JSON object, which is written field by field, without a tree.
pub(crate) struct Object {
    out: Vec<u8>,
}

impl Object {
    pub fn empty() -> Self {
        let mut out = Vec::with_capacity(REPLY_BYTES);
        out.push(b'{');
        Self { out }
    }

    /// Adds a field. Its name needs no escapes.
    pub fn field(self, name: &str, value: impl Serialize) -> Self {
        let mut object = self.name(name);
        serde_json::to_writer(&mut object.out, &value).expect("writing to a Vec cannot fail");
        object
    }

    pub fn text(self, name: &str, value: &str) -> Self {
        let mut object = self.name(name);
        quote(&mut object.out, value);
        object
    }

    /// Adds a value that is JSON already.
    pub fn raw(self, name: &str, json: &str) -> Self {
        let mut object = self.name(name);
        object.out.extend_from_slice(json.as_bytes());
        object
    }

    pub fn maybe(self, name: &str, value: Option<impl Serialize>) -> Self {
        match value {
            Some(value) => self.field(name, value),
            None => self,
        }
    }

    pub fn list(self, name: &str, values: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut object = self.name(name);
        object.out.push(b'[');
        for (index, value) in values.into_iter().enumerate() {
            if index > 0 {
                object.out.push(b',');
            }
            object.out.extend_from_slice(&value);
        }
        object.out.push(b']');
        object
    }

    pub fn object(self, name: &str, fill: impl FnOnce(Self) -> Self) -> Self {
        let mut object = self.name(name);
        object.out.push(b'{');
        let mut object = fill(object);
        object.out.push(b'}');
        object
    }

    fn name(mut self, name: &str) -> Self {
        if self.out.last() != Some(&b'{') {
            self.out.push(b',');
        }
        self.out.push(b'"');
        self.out.extend_from_slice(name.as_bytes());
        self.out.extend_from_slice(b"\":");
        self
    }

    pub fn end(mut self) -> Vec<u8> {
        self.out.push(b'}');
        self.out
    }
}

// ---- parsing of JSON ----------------------------------------------------------------------------

type Fault = (ErrorCode, String);

fn bad(message: impl Into<String>) -> Fault {
    (ErrorCode::BadRequest, message.into())
}

/// A string, borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The text of a JSON string; `None` for any other value. `raw` is valid JSON.
fn text_of(raw: &str) -> Option<Cow<'_, str>> {
    let text = raw.strip_prefix('"')?.strip_suffix('"')?;
    if !text.contains('\\') {
        return Some(Cow::Borrowed(text));
    }
    let text = serde_json::from_str::<Text<'_>>(raw).ok();
    text.map(|text| text.0)
}

/// The fields of a JSON object, in their order. `null` is a value like any other.
#[derive(Default)]
struct Fields<'a>(Vec<(Cow<'a, str>, &'a str)>);

impl<'a> Fields<'a> {
    fn of(json: &'a str) -> serde_json::Result<Self> {
        // Enough for nearly all requests.
        let mut fields = Fields(Vec::with_capacity(8));
        let mut from = serde_json::Deserializer::from_str(json);
        from.deserialize_map(&mut fields)?;
        from.end()?;
        Ok(fields)
    }

    /// The JSON of a field, which may be there only once. Inlined, because a comparison with a constant name is fast.
    #[inline]
    fn get(&self, name: &str) -> Result<Option<&'a str>, Fault> {
        let mut found = None;
        for (other, value) in &self.0 {
            if other == name && found.replace(*value).is_some() {
                return Err(bad(format!("the field `{name}` is given twice")));
            }
        }
        Ok(found)
    }

    /// Refuses the first field that is not one of `known`.
    fn allow_only(&self, known: &[&str]) -> Result<(), Fault> {
        let mut names = self.0.iter().map(|(name, _)| &**name);
        let Some(name) = names.find(|name| !known.contains(name)) else {
            return Ok(());
        };
        let (name, known) = (Shown::new(name), known.join(", "));
        Err(bad(format!("unknown field {name}; the fields are {known}")))
    }

    fn required(&self, name: &str) -> Result<&'a str, Fault> {
        let value = self.get(name)?;
        value.ok_or_else(|| bad(format!("`{name}` is missing")))
    }

    fn string(&self, name: &str) -> Result<Cow<'a, str>, Fault> {
        let text = text_of(self.required(name)?);
        text.ok_or_else(|| bad(format!("`{name}` must be a string")))
    }

    fn flag(&self, name: &str) -> Result<Option<bool>, Fault> {
        match self.get(name)? {
            None => Ok(None),
            Some("true") => Ok(Some(true)),
            Some("false") => Ok(Some(false)),
            Some(_) => Err(bad(format!("`{name}` must be true or false"))),
        }
    }
}

impl<'de> Visitor<'de> for &mut Fields<'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some((Text(name), value)) = map.next_entry::<_, &'de RawValue>()? {
            self.0.push((name, value.get()));
        }
        Ok(())
    }
}

/// Checks that a body is one JSON value that common libraries can parse. An error is an explanation for humans.
pub fn check_body(body: &str) -> Result<&str, String> {
    let value: &RawValue = serde_json::from_str(body).map_err(|_| "the body is not JSON")?;
    within_limits(value.get())
}

#[cfg(test)]
mod tests;
