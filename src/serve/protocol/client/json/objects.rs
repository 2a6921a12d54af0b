//! The JSON objects that a node sends. Fields are serialized in declaration order.
//!
//! Doc comments on types that derive `ToSchema` are published in `docs/api/openapi.json`.

use core::fmt::NumBuffer;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use ringpost_base::util::json::{AsText, to_vec};
use ringpost_chat::{
    Addition, Alerts, ChangeKind, Data, EpochId, Mentions, MessageChange, MessageState, Position,
    Prefs, ReactionSummary,
};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use serde::{Deserialize, Serialize, Serializer};
use utoipa::ToSchema;

use super::scanner::plain_len;
use super::schemas;
use crate::client::event::Reason;
use crate::client::message::Message;
use crate::client::page::Messages;
use crate::client::reply::{CallError, JoinedRoom};
use crate::client::room::{RosterPage, Start};

/// Serializes `object` as compact JSON and appends it to `out`.
pub fn write(out: &mut Vec<u8>, object: &impl Serialize) {
    let mut serializer = serde_json::Serializer::with_formatter(out, BytesVerbatim);
    object
        .serialize(&mut serializer)
        .expect("writing to a Vec cannot fail");
}

/// A compact JSON formatter that writes byte arrays verbatim, which is how [`CheckedJson`] is
/// embedded in the output. Using `RawValue` instead would parse every body a second time.
struct BytesVerbatim;

impl serde_json::ser::Formatter for BytesVerbatim {
    fn write_byte_array<W: ?Sized + io::Write>(
        &mut self,
        out: &mut W,
        json: &[u8],
    ) -> io::Result<()> {
        out.write_all(json)
    }
}

/// An already validated JSON value, which [`write()`] emits byte for byte. It must not be used with
/// any other serializer.
pub struct CheckedJson<'a>(pub &'a str);

impl Serialize for CheckedJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.as_bytes())
    }
}

/// Any object sent to a client, other than a message or a receipt.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Object<'a> {
    Welcome {
        user: &'a str,
        session: AsText<SessionId>,
        node: &'a str,
        #[serde(flatten)]
        start: Option<StartFields>,
        heartbeat_ms: u64,
        max_message_bytes: usize,
        dedupe_window_ms: u64,
    },
    Joined {
        room: &'a str,
        user: &'a str,
    },
    Left {
        room: &'a str,
        user: &'a str,
    },
    Member {
        room: &'a str,
        user: &'a str,
        member: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        start: Option<PositionFields>,
    },
    Read {
        room: &'a str,
        #[serde(serialize_with = "serialize_reads")]
        reads: &'a [(UserId, Position)],
    },
    Room {
        room: &'a str,
        data: CheckedJson<'a>,
    },
    Prefs {
        room: &'a str,
        #[serde(flatten)]
        prefs: PrefsFields<'a>,
    },
    Subscribed {
        room: &'a str,
        #[serde(flatten)]
        start: StartFields,
        #[serde(skip_serializing_if = "Option::is_none")]
        data: Option<CheckedJson<'a>>,
    },
    Presence {
        id: &'a str,
        online: BTreeMap<&'a str, bool>,
    },
    #[serde(rename = "presence")]
    RoomPresence {
        id: &'a str,
        #[serde(flatten)]
        page: Roster<'a>,
    },
    #[serde(rename = "presence_change")]
    UserChanged {
        user: &'a str,
        online: bool,
    },
    #[serde(rename = "presence_change")]
    RoomChanged {
        room: &'a str,
        count: u64,
        joined: &'a [&'a str],
        left: &'a [&'a str],
    },
    History {
        id: &'a str,
        #[serde(flatten)]
        page: History<'a>,
    },
    Result {
        id: &'a str,
        body: CheckedJson<'a>,
    },
    Delivered {
        id: &'a str,
        user: &'a str,
    },
    TokenExpiring {
        in_ms: u64,
    },
    Redirect {
        #[serde(skip_serializing_if = "Option::is_none")]
        url: Option<&'a str>,
        reason: Reason,
        #[serde(skip_serializing_if = "Option::is_none")]
        after_ms: Option<u64>,
    },
    Error {
        #[serde(flatten)]
        error: ErrorFields<'a>,
        #[serde(flatten)]
        about: Option<ErrorSubject<'a>>,
    },
    Pong {
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<&'a str>,
    },
}

fn serialize_reads<S: Serializer>(
    reads: &[(UserId, Position)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Read<'a> {
        user: &'a str,
        #[serde(flatten)]
        position: PositionFields,
    }
    serializer.collect_seq(reads.iter().map(|(user, position)| Read {
        user: user.as_str(),
        position: (*position).into(),
    }))
}

/// The subscription that an `error` event refers to.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorSubject<'a> {
    /// A room that the session has joined.
    Room(&'a str),
    Presence(Address<'a>),
}

/// A recipient, serialized as `{"user":…}`, `{"room":…}` or `"everyone"`.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Address<'a> {
    User(&'a str),
    Room(&'a str),
    Everyone,
}

impl<'a> From<&'a StreamKey> for Address<'a> {
    fn from(key: &'a StreamKey) -> Self {
        match key {
            StreamKey::Inbox(user) => Self::User(user.as_str()),
            StreamKey::Room(room) => Self::Room(room.as_str()),
        }
    }
}

/// The recipient of a message. Contains either `user` or `room`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Recipient)]
pub struct Addressee {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<Box<str>>,
}

/// A message, in the format that clients receive. A stored message reflects any changes made to it.
#[derive(Serialize, ToSchema)]
// The derived `serialize` is an inherent function, against which `write_to` is tested.
#[serde(remote = "Self")]
#[schema(as = StoredMessage)]
pub struct MessageObject<'a> {
    #[schema(inline)]
    r#type: MessageTag,
    /// `inbox` or `room:NAME`.
    #[schema(value_type = String)]
    stream: StreamName<'a>,
    #[schema(value_type = PositionFields, inline)]
    #[serde(flatten)]
    position: Option<PositionFields>,
    id: &'a str,
    from: &'a str,
    #[schema(value_type = Addressee)]
    to: Address<'a>,
    /// Any JSON value, or `null` if the message has been deleted.
    #[schema(value_type = Value)]
    body: CheckedJson<'a>,
    /// The tags set by the backend, if any.
    #[schema(value_type = Option<BTreeMap<String, String>>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    tags: Option<CheckedJson<'a>>,
    /// Omitted if the message is complete and unchanged.
    #[schema(value_type = Option<MessageState>, inline)]
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
    /// Whether `body` is a preview of a body longer than 512 bytes. Appears only in `last`.
    #[schema(value_type = Option<bool>)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
    /// The users that the message mentions, if any.
    #[schema(value_type = Option<Vec<String>>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    mentions: Option<Mentions<'a>>,
    /// A silent message never counts as unread and triggers no push notification.
    #[schema(value_type = Option<bool>)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    silent: bool,
    /// The message's reactions, keyed by name. Omitted if there are none.
    #[schema(value_type = Option<BTreeMap<String, ReactionSummary>>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    reactions: Option<CheckedJson<'a>>,
    /// When the message was accepted, in milliseconds since the Unix epoch.
    ts: u64,
}

impl MessageObject<'_> {
    /// Appends the message's JSON to `out`. Messages are nearly all that a node encodes, and this
    /// takes less than half of the instructions that serde does.
    pub(super) fn write_to(&self, out: &mut Vec<u8>) {
        let mut number = NumBuffer::new();
        raw(out, r#"{"type":"message","stream":""#);
        match self.stream.0 {
            Some(StreamKey::Inbox(_)) => raw(out, "inbox"),
            Some(StreamKey::Room(room)) => escaped(out, "room:", room.as_str()),
            None => raw(out, "everyone"),
        }
        if let Some(PositionFields { epoch, offset }) = &self.position {
            raw(out, r#"","epoch":"#);
            write(out, epoch);
            raw(out, r#","offset":"#);
            raw(out, offset.format_into(&mut number));
        } else {
            out.push(b'"');
        }
        escaped(out, r#","id":""#, self.id);
        escaped(out, r#"","from":""#, self.from);
        match self.to {
            Address::User(user) => escaped(out, r#"","to":{"user":""#, user),
            Address::Room(room) => escaped(out, r#"","to":{"room":""#, room),
            Address::Everyone => {}
        }
        match self.to {
            Address::Everyone => raw(out, r#"","to":"everyone","body":"#),
            _ => raw(out, r#""},"body":"#),
        }
        raw(out, self.body.0);
        optional(out, r#","tags":"#, self.tags.as_ref());
        optional(out, r#","state":"#, self.state);
        optional(out, r#","truncated":"#, self.truncated.then_some(true));
        optional(out, r#","mentions":"#, self.mentions);
        optional(out, r#","silent":"#, self.silent.then_some(true));
        optional(out, r#","reactions":"#, self.reactions.as_ref());
        raw(out, r#","ts":"#);
        raw(out, self.ts.format_into(&mut number));
        out.push(b'}');
    }
}

impl Serialize for MessageObject<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = Vec::with_capacity(256 + self.body.0.len());
        self.write_to(&mut json);
        serializer.serialize_bytes(&json)
    }
}

#[inline]
fn raw(out: &mut Vec<u8>, json: &str) {
    out.extend_from_slice(json.as_bytes());
}

/// Appends `before`, and then `text` as the contents of a string.
#[inline]
fn escaped(out: &mut Vec<u8>, before: &str, text: &str) {
    raw(out, before);
    if plain_len(text.as_bytes()) == text.len() {
        raw(out, text);
    } else {
        let quoted = to_vec(&text);
        out.extend_from_slice(&quoted[1..quoted.len() - 1]);
    }
}

fn optional(out: &mut Vec<u8>, before: &str, value: Option<impl Serialize>) {
    if let Some(value) = value {
        raw(out, before);
        write(out, &value);
    }
}

// This is an explicit field because the derived schema ignores `#[serde(tag)]` on a struct.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum MessageTag {
    Message,
}

impl<'a> From<Message<'a>> for MessageObject<'a> {
    fn from(message: Message<'a>) -> Self {
        let tags = message.meta.tags;
        let reactions = message.meta.reactions;
        Self {
            r#type: MessageTag::Message,
            stream: StreamName(message.to),
            position: message.position.map(PositionFields::from),
            id: message.id,
            from: message.from,
            to: message.to.map_or(Address::Everyone, Address::from),
            body: CheckedJson(message.body),
            tags: (!tags.is_empty()).then_some(CheckedJson(tags)),
            state: message.meta.state.map(MessageState::as_str),
            truncated: message.meta.is_truncated,
            mentions: message.meta.mentions,
            silent: message.meta.is_silent,
            reactions: (!reactions.is_empty()).then_some(CheckedJson(reactions)),
            ts: message.ts_ms,
        }
    }
}

/// An entry in a stream: a `message`, `changed`, `appended` or `reacted` event.
#[derive(Serialize)]
#[serde(untagged)]
pub enum StreamObject<'a> {
    Message(MessageObject<'a>),
    Changed(Changed<'a>),
    Appended(Appended<'a>),
    Reacted(Reacted<'a>),
}

/// A `reacted` event.
#[derive(Serialize)]
#[serde(tag = "type", rename = "reacted")]
pub struct Reacted<'a> {
    stream: StreamName<'a>,
    #[serde(flatten)]
    position: Option<PositionFields>,
    #[serde(flatten)]
    reaction: ReactionFields<'a>,
}

/// A reaction that a user added to or removed from a message.
#[derive(Serialize)]
pub struct ReactionFields<'a> {
    author: &'a str,
    target: &'a str,
    from: &'a str,
    name: CheckedJson<'a>,
    on: bool,
    count: u32,
}

impl<'a> ReactionFields<'a> {
    /// Extracts the fields from `message`, whose `change` must be a reaction.
    pub fn new(message: &Message<'a>, change: MessageChange<'a>) -> Self {
        Self {
            author: change.author,
            target: change.target,
            from: message.from,
            name: CheckedJson(message.body),
            on: change.kind == ChangeKind::React,
            count: change.count,
        }
    }
}

/// A `changed` event, which carries the new version of a message.
#[derive(Serialize)]
#[serde(tag = "type", rename = "changed")]
pub struct Changed<'a> {
    stream: StreamName<'a>,
    #[serde(flatten)]
    position: Option<PositionFields>,
    message: MessageObject<'a>,
}

/// An `appended` event, which carries the content added to an open message.
#[derive(Serialize)]
#[serde(tag = "type", rename = "appended")]
pub struct Appended<'a> {
    stream: StreamName<'a>,
    #[serde(flatten)]
    position: Option<PositionFields>,
    from: &'a str,
    target: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    parts: Option<CheckedJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<CheckedJson<'a>>,
}

impl<'a> From<Message<'a>> for StreamObject<'a> {
    fn from(message: Message<'a>) -> Self {
        let Some(change) = message.meta.change else {
            return Self::Message(message.into());
        };
        let stream = StreamName(message.to);
        let position = message.position.map(PositionFields::from);
        if change.kind.is_reaction() {
            let reaction = ReactionFields::new(&message, change);
            return Self::Reacted(Reacted {
                stream,
                position,
                reaction,
            });
        }
        if change.kind == ChangeKind::Append {
            let addition = Addition::of(message.body);
            return Self::Appended(Appended {
                stream,
                position,
                from: message.from,
                target: change.target,
                parts: addition.parts.map(CheckedJson),
                text: addition.text.map(CheckedJson),
            });
        }
        // The event carries the position of the change, whereas the nested message keeps the
        // position at which it was first stored.
        let offset = change.offset;
        let target = Message {
            position: message.position.map(|at| Position { offset, ..at }),
            id: change.target,
            ..message
        };
        Self::Changed(Changed {
            stream,
            position,
            message: target.into(),
        })
    }
}

/// Serializes as the name of a recipient's stream. `None` means everyone.
struct StreamName<'a>(Option<&'a StreamKey>);

impl Serialize for StreamName<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(StreamKey::Inbox(_)) => serializer.serialize_str("inbox"),
            Some(StreamKey::Room(room)) => serializer.collect_str(&format_args!("room:{room}")),
            None => serializer.serialize_str("everyone"),
        }
    }
}

/// An entry in the `rooms` list of a `join` receipt.
#[derive(Serialize)]
pub struct RoomEntry<'a> {
    room: &'a str,
    #[serde(flatten)]
    start: Option<StartFields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorFields<'a>>,
}

impl<'a> From<&'a JoinedRoom> for RoomEntry<'a> {
    fn from(JoinedRoom { room, outcome }: &'a JoinedRoom) -> Self {
        Self {
            room: room.as_str(),
            start: outcome.as_ref().ok().copied().map(StartFields::from),
            error: outcome.as_ref().err().map(ErrorFields::from),
        }
    }
}

/// The details of an error.
#[derive(Serialize, ToSchema)]
#[schema(as = Error)]
pub struct ErrorFields<'a> {
    #[schema(schema_with = schemas::error_code)]
    code: &'a str,
    message: &'a str,
    /// Whether the same request may succeed later.
    pub retry: bool,
    /// How long to wait before retrying, in milliseconds. Present only if the node is overloaded,
    /// in which case the request had no effect. A 429 or 503 response also has this delay in its
    /// `Retry-After` header, in whole seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// For the code `closed`, the state of the message. Omitted if the message is complete.
    #[schema(value_type = Option<MessageState>, inline)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) state: Option<&'static str>,
}

impl<'a> ErrorFields<'a> {
    /// Creates an error, deriving `retry` from `code`.
    pub fn new(code: ErrorCode, message: &'a str) -> Self {
        Self {
            code: code.as_str(),
            message,
            retry: code.retry(),
            retry_after_ms: None,
            state: None,
        }
    }

    /// Sets the delay before the request should be retried.
    #[must_use]
    pub fn with_retry_after(mut self, wait: Option<Duration>) -> Self {
        self.retry_after_ms = wait.map(millis_rounded_up);
        self
    }
}

/// Converts a retry delay to milliseconds. Rounds up, because a client that retries too early is
/// rejected again.
fn millis_rounded_up(wait: Duration) -> u64 {
    u64::try_from(wait.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl<'a> From<&'a Rejection> for ErrorFields<'a> {
    fn from(rejection: &'a Rejection) -> Self {
        Self::new(rejection.code, &rejection.message).with_retry_after(rejection.retry_after)
    }
}

impl<'a> From<&'a CallError> for ErrorFields<'a> {
    fn from(error: &'a CallError) -> Self {
        let fields = Self::from(&error.rejection);
        Self {
            code: error.app_code.as_deref().unwrap_or(fields.code),
            retry: error.retry(),
            ..fields
        }
    }
}

/// A member's private preferences for a room.
#[derive(Serialize, ToSchema)]
#[schema(as = Prefs)]
pub struct PrefsFields<'a> {
    alerts: Alerts,
    #[schema(value_type = Data)]
    data: CheckedJson<'a>,
}

impl<'a> From<&'a Prefs> for PrefsFields<'a> {
    fn from(prefs: &'a Prefs) -> Self {
        Self {
            alerts: prefs.alerts,
            data: CheckedJson(prefs.data.as_str()),
        }
    }
}

/// A position in a stream.
#[derive(Serialize, ToSchema)]
#[schema(as = Position)]
pub struct PositionFields {
    #[schema(value_type = String)]
    epoch: AsText<EpochId>,
    offset: u64,
}

impl From<Position> for PositionFields {
    fn from(Position { epoch, offset }: Position) -> Self {
        Self {
            epoch: AsText(epoch),
            offset,
        }
    }
}

/// The position from which a client continues reading a stream.
#[derive(Serialize, ToSchema)]
pub struct StartFields {
    #[schema(inline)]
    #[serde(flatten)]
    position: PositionFields,
    /// Present if the request has `since`. `false` if some messages after that position may be
    /// missing. With an archive, removed and expired messages are not missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    recovered: Option<bool>,
}

impl From<Start> for StartFields {
    fn from((position, recovered): Start) -> Self {
        let position = position.into();
        Self {
            position,
            recovered,
        }
    }
}

/// A page of the users in a room.
#[derive(Serialize, ToSchema)]
pub struct Roster<'a> {
    room: &'a str,
    /// The total number of users in the room.
    count: u64,
    /// The users on this page, in byte order.
    users: Vec<&'a str>,
    /// Pass this as `after` to fetch the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<&'a str>,
}

impl<'a> Roster<'a> {
    /// Creates the JSON view of `page`.
    pub fn new(room: &'a RoomName, page: &'a RosterPage) -> Self {
        Self {
            room: room.as_str(),
            count: page.count,
            users: page.users.iter().map(UserId::as_str).collect(),
            next: page.users.last().filter(|_| page.more).map(UserId::as_str),
        }
    }
}

/// A page of stored messages. `epoch` and `offset` mark the end of the page. Pass them as `since`
/// to fetch the next one.
#[derive(Serialize, ToSchema)]
pub struct History<'a> {
    #[schema(inline)]
    #[serde(flatten)]
    start: StartFields,
    /// The messages, oldest first.
    #[schema(value_type = Vec<MessageObject>)]
    messages: Vec<StreamObject<'a>>,
    /// Whether there are older messages or, with `since`, newer ones.
    more: bool,
    /// For a page around a message, whether there are newer messages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    newer: bool,
    /// Set on a conversation's oldest page if earlier messages were dropped because of an age or
    /// size limit, or to free memory. Never set with an archive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    truncated: bool,
    /// The messages include all changes up to this position, and none after it.
    #[schema(inline)]
    top: PositionFields,
}

impl<'a> History<'a> {
    /// Creates the JSON view of `page`.
    pub fn new(stream: &'a StreamKey, page: &'a Messages) -> Self {
        Self {
            start: (page.position, page.recovered).into(),
            messages: page
                .messages
                .iter()
                .map(|stored| stored.view(stream).into())
                .collect(),
            more: page.more,
            newer: page.newer,
            truncated: page.truncated,
            top: page.top.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::Meta;

    use super::*;

    #[test]
    fn writes_a_message_as_its_schema_declares() {
        let user = StreamKey::from(&UserId::new("bob").unwrap());
        let room = StreamKey::Room(RoomName::new("r:1").unwrap());
        let mentions = crate::client::mentions::MentionList::new(&[UserId::new("cy").unwrap()]);
        let mentions = mentions.unwrap();
        let full = Meta {
            tags: r#"{"a":"b"}"#,
            reactions: r#"{"+":{"count":1,"users":["cy"]}}"#,
            state: Some(MessageState::Open),
            mentions: Some(mentions.view()),
            is_truncated: true,
            is_silent: true,
            ..Meta::default()
        };
        for to in [Some(&user), Some(&room), None] {
            for (position, meta) in [(None, Meta::default()), (Some(Position::START), full)] {
                let object = MessageObject::from(Message {
                    position,
                    id: "a \"long\" id\\\n\u{1}é",
                    from: "ann",
                    to,
                    body: "[1, 2.0]",
                    meta,
                    ts_ms: 7,
                });
                let (mut written, mut derived) = (Vec::new(), Vec::new());
                write(&mut written, &object);
                let json = &mut serde_json::Serializer::with_formatter(&mut derived, BytesVerbatim);
                MessageObject::serialize(&object, json).unwrap();
                assert_eq!(String::from_utf8(written), String::from_utf8(derived));
            }
        }
    }
}
