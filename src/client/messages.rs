//! The events, messages and receipts that the client exposes, and the parser for the node-to-client
//! messages that they are built from.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::util::raw_json::OwnedJson;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::conversations::Prefs;
use super::error::Error;
use super::send_error::Failure;
use super::text::{LoneSurrogates, TextChunk, decode_pair};

/// An event returned by [`Client::next`](super::Client::next).
///
/// Events are delivered in the order in which they occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Event {
    /// A new message arrived. Duplicates are filtered out.
    Message(Message),
    /// A message was edited, deleted, closed or appended to, or its reactions changed. The
    /// application may not have received the original message.
    Changed(Changed),
    /// Text or parts were appended to an open message.
    Appended(Appended),
    /// A user added or removed a reaction.
    Reacted(Reacted),
    /// A room's data changed.
    ///
    /// This event may be delivered twice, and is not replayed after a disconnect. To refresh your
    /// state, fetch the room list after [`Event::Connected`].
    RoomData {
        room: String,
        /// The complete room data, as a serialized JSON object.
        data: String,
    },
    /// The user's preferences for a room changed, on this or another device.
    ///
    /// The same caveats apply as for [`Event::RoomData`].
    Prefs { room: String, prefs: Prefs },
    /// A member was added to or removed from a room, or a member's data or visible history changed.
    ///
    /// The client also receives this event when its own user's permissions change. In rooms with
    /// more than 100 members, only changes to the client's own user are reported.
    ///
    /// This event is not replayed after a disconnect. To refresh your state, fetch the member list
    /// after [`Event::Connected`].
    Member {
        room: String,
        user: String,
        is_member: bool,
    },
    /// A member's read position advanced.
    ///
    /// The same caveats apply as for [`Event::Member`].
    Read {
        room: String,
        user: String,
        position: Position,
    },
    /// The recipient acknowledged a message that was sent with
    /// [`SendOptions::notify`](super::SendOptions::notify).
    Delivered {
        /// The message ID.
        id: String,
        user: String,
    },
    /// Another user joined a room that the client is in. Sent only for rooms with `announce`
    /// enabled.
    Joined { room: String, user: String },
    /// Another user left a room that the client is in, or disconnected.
    Left { room: String, user: String },
    /// Some of a room's messages may be missing, because the node no longer has them. Later
    /// messages are still delivered in order.
    RoomGap { room: String },
    /// The client lost its subscription to a room.
    ///
    /// Either rejoining failed after a reconnect, the user's access was revoked (`not_allowed`), or
    /// the backend did not reconfirm the user's access in time (`unreachable`).
    NotRejoined {
        room: String,
        /// The cause. If [`Failure::retry`] is `true`, the client will try again from its last
        /// position. Otherwise, it has left the room.
        failure: Failure,
    },
    /// The client connected, or reconnected, to a node.
    Connected {
        /// The node ID.
        node: String,
        /// Whether all inbox messages after the client's position were still available, or `None`
        /// if the client did not resume from a position.
        recovered: Option<bool>,
    },
    /// The client is following a redirect to another node.
    Redirected {
        /// The address of the new node.
        to: String,
        /// The reason for the redirect: `moved`, `drain` or `not_owner`.
        reason: String,
    },
    /// The connection was lost. The client will reconnect.
    Disconnected {
        /// The cause of the disconnect.
        error: Error,
        /// The delay before the first reconnect attempt.
        retry_in: Duration,
    },
    /// The node reported an error that is not associated with a request.
    Error {
        /// The protocol error code.
        code: String,
        /// A human-readable description.
        message: String,
    },
    /// The raw JSON of a message that has no dedicated variant.
    Other(String),
    /// The client stopped because of a fatal error, and will not reconnect. This is the last event.
    Ended(Error),
}

impl Event {
    /// Returns the stream and position if this event is a message or a change.
    pub(super) fn stream_and_position(&self) -> Option<(&str, Option<&Position>)> {
        match self {
            Self::Message(message) => Some((&message.stream, message.position.as_ref())),
            Self::Changed(changed) => Some((&changed.stream, Some(&changed.position))),
            Self::Appended(appended) => Some((&appended.stream, Some(&appended.position))),
            Self::Reacted(reacted) => Some((&reacted.stream, Some(&reacted.position))),
            _ => None,
        }
    }
}

/// Extracts the room name from a stream name of the form `room:NAME`.
pub(super) fn room_name(stream: &str) -> Option<&str> {
    stream.strip_prefix("room:")
}

/// A message received from the inbox, a room or a broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Message {
    /// The stream that the message belongs to: `inbox`, `room:NAME` or `everyone`.
    pub stream: String,
    /// The sender's user ID. Together with [`Self::id`], it identifies the message.
    pub from: String,
    /// The ID assigned by the sender.
    pub id: String,
    /// The recipient.
    pub to: Recipient,
    /// The body as raw JSON, exactly as it was sent. Use [`Self::json`] or [`Self::text`] to decode
    /// it.
    #[serde(deserialize_with = "raw_json")]
    pub body: String,
    /// When the message was accepted, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub ts: u64,
    /// The message's position in its stream, or `None` if it is transient.
    #[serde(flatten)]
    pub position: Option<Position>,
    /// The message's state. `None` for a message that was never changed, or an open message that
    /// completed normally.
    pub state: Option<MessageState>,
    /// Whether [`Self::body`] is only a preview of a longer body. Only the last message in a room
    /// list entry can be truncated.
    #[serde(default)]
    pub truncated: bool,
    /// The users that the message mentions.
    #[serde(default)]
    pub mentions: Vec<String>,
    /// Whether the message is silent. A silent message never counts as unread, never becomes its
    /// room's last message, and triggers no push notification.
    #[serde(default)]
    pub silent: bool,
    /// The message's reactions, keyed by name.
    #[serde(default)]
    pub reactions: BTreeMap<String, Reaction>,
}

/// The users who added a particular reaction to a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Reaction {
    /// The total number of users who added the reaction.
    pub count: u64,
    /// The first 20 users who added the reaction.
    ///
    /// In fetched pages, the list also includes the client's own user if they reacted later. A live
    /// [`Event::Changed`] may omit that user.
    pub users: Vec<String>,
}

/// A reaction that one user added or removed.
///
/// Each is delivered once and in order, unless an [`Event::Changed`] supersedes it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Reacted {
    /// The room's stream, `room:NAME`.
    pub stream: String,
    /// The position of this change in the stream.
    #[serde(flatten)]
    pub position: Position,
    /// The sender of the target message.
    pub author: String,
    /// The ID of the target message.
    pub target: String,
    /// The user who reacted.
    pub from: String,
    /// The reaction name.
    pub name: String,
    /// `true` if the reaction was added, or `false` if it was removed.
    pub on: bool,
    /// The number of users with this reaction on the message, after this change.
    pub count: u64,
}

/// The state of a message that is open or has been changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MessageState {
    /// The sender is still appending to the message.
    Open,
    /// The message was cancelled while it was open.
    Cancelled,
    /// The message was closed because no append arrived within its timeout.
    TimedOut,
    /// The sender replaced the body.
    Edited,
    /// The sender deleted the message. Its body is `null`.
    Deleted,
    /// A state that this version of the client does not recognize.
    #[serde(other)]
    Unknown,
}

/// A change to apply to a stored message with [`Client::change`](super::Client::change) or
/// [`Client::start_change`](super::Client::start_change).
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Change<'a> {
    /// Replaces the body. Also replaces the mentions, unless `mentions` is `None`.
    Edit {
        body: &'a RawValue,
        mentions: Option<&'a [&'a str]>,
    },
    /// Permanently deletes the body.
    Delete,
    /// Appends text to an open message, and closes it if `done` is `true`.
    Append { text: &'a str, done: bool },
    /// Appends a JSON array of objects to an open message whose body is a list of parts. Subsequent
    /// text appends extend the last part.
    AppendParts { parts: &'a RawValue },
    /// Cancels an open message sent by `author`, who may be another user.
    Cancel { author: &'a str },
    /// Adds a reaction to a room message sent by `author`, or removes it if `on` is `false`. The
    /// name must be 1-64 bytes long.
    React {
        author: &'a str,
        name: &'a str,
        on: bool,
    },
}

/// The current state of a message that has changed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Changed {
    /// The stream that the message belongs to: `inbox` or `room:NAME`.
    pub stream: String,
    /// The position of this change in the stream.
    #[serde(flatten)]
    pub position: Position,
    /// The complete, updated message. It retains its original position.
    pub message: Message,
}

/// Text or parts that were appended to an open message.
///
/// Each append is delivered once and in order, unless an [`Event::Changed`] supersedes it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The stream that the message belongs to: `inbox` or `room:NAME`.
    pub stream: String,
    /// The position of this change in the stream.
    pub position: Position,
    /// The sender of the target message.
    pub from: String,
    /// The ID of the target message.
    pub target: String,
    /// Parts to add to a list body, as raw JSON. Apply them before [`Self::text`].
    pub parts: Option<String>,
    /// The appended text, already decoded from JSON. It continues [`Message::text`], or the `text`
    /// field of the last part.
    ///
    /// If the sender split a UTF-16 surrogate pair across two appends, the character arrives intact
    /// with the second one. Unpaired surrogates are replaced with U+FFFD.
    pub text: String,
}

/// The wire format of an `appended` message.
#[derive(Deserialize)]
struct RawAppended {
    stream: String,
    #[serde(flatten)]
    position: Position,
    from: String,
    target: String,
    #[serde(default, deserialize_with = "raw_json")]
    parts: Option<String>,
    #[serde(default)]
    text: TextChunk,
}

impl From<RawAppended> for Entry {
    fn from(raw: RawAppended) -> Self {
        let appended = Appended {
            stream: raw.stream,
            position: raw.position,
            from: raw.from,
            target: raw.target,
            parts: raw.parts,
            text: raw.text.text,
        };
        Self::Appended(appended, raw.text.ends)
    }
}

/// An entry in a stream: either a message or a change to one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    Message(Message),
    Changed(Changed),
    /// Lone surrogates at either end of the text are stored separately, so that they can be paired
    /// with those of adjacent appends.
    Appended(Appended, LoneSurrogates),
    Reacted(Reacted),
}

impl Entry {
    /// Returns the entry's stream and position. Transient messages have no position.
    pub fn stream_and_position(&self) -> (&str, Option<&Position>) {
        match self {
            Self::Message(message) => (&message.stream, message.position.as_ref()),
            Self::Changed(changed) => (&changed.stream, Some(&changed.position)),
            Self::Appended(appended, _) => (&appended.stream, Some(&appended.position)),
            Self::Reacted(reacted) => (&reacted.stream, Some(&reacted.position)),
        }
    }

    fn parse(r#type: &str, text: &str) -> serde_json::Result<Self> {
        match r#type {
            "changed" => serde_json::from_str(text).map(Self::Changed),
            "appended" => serde_json::from_str::<RawAppended>(text).map(Self::from),
            "reacted" => serde_json::from_str(text).map(Self::Reacted),
            _ => serde_json::from_str(text).map(Self::Message),
        }
    }
}

// Implemented by hand because serde buffers the content of a tagged enum, which would lose the
// body's raw JSON.
impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(entry: D) -> Result<Self, D::Error> {
        let text = OwnedJson::deserialize(entry)?;
        let r#type = message_type(text.get()).unwrap_or_default();
        Self::parse(&r#type, text.get()).map_err(serde::de::Error::custom)
    }
}

impl From<Entry> for Event {
    fn from(entry: Entry) -> Self {
        match entry {
            Entry::Message(message) => Self::Message(message),
            Entry::Changed(changed) => Self::Changed(changed),
            Entry::Appended(appended, _) => Self::Appended(appended),
            Entry::Reacted(reacted) => Self::Reacted(reacted),
        }
    }
}

impl Message {
    /// Returns the room name if the message was sent to a room.
    pub fn room(&self) -> Option<&str> {
        room_name(&self.stream)
    }

    /// Deserializes the body.
    ///
    /// Prefer a concrete type to `serde_json::Value`, which misinterprets objects whose first key
    /// is `$serde_json::private::RawValue`. The sender controls the keys.
    ///
    /// # Errors
    ///
    /// Returns an error if the body does not match the structure of `T`.
    pub fn json<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(&self.body)
    }

    /// Returns the body as text, or `None` if it is not a JSON string.
    ///
    /// Unlike [`Self::json`], this method tolerates unpaired UTF-16 surrogates. A high surrogate at
    /// the end of an open message is omitted, because the next [`Appended`] contains the whole
    /// character. Any others are replaced with U+FFFD.
    pub fn text(&self) -> Option<String> {
        let TextChunk { text, ends } = self.json().ok()?;
        let is_open = self.state == Some(MessageState::Open);
        let mut decoded: String = decode_pair(None, ends.low).collect();
        decoded.push_str(&text);
        decoded.extend(decode_pair(ends.high.filter(|_| !is_open), None));
        Some(decoded)
    }
}

/// Deserializes any JSON value into its original text, without parsing it.
pub(super) fn raw_json<'de, D: Deserializer<'de>, T: From<String>>(body: D) -> Result<T, D::Error> {
    OwnedJson::deserialize(body).map(|body| String::from(body).into())
}

/// The recipient of a message.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recipient {
    /// A user. Each of the user's sessions receives the message.
    User(String),
    /// All members and subscribers of a room.
    Room(String),
    /// All connected users. Clients can send to everyone only if the node runs with
    /// `--clients-may-broadcast`.
    Everyone,
}

impl Recipient {
    /// Creates a recipient for the user with the given ID.
    pub fn user(user: &str) -> Self {
        Self::User(user.to_owned())
    }

    /// Creates a recipient for the room with the given name.
    pub fn room(room: &str) -> Self {
        Self::Room(room.to_owned())
    }
}

/// The result of joining a room.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Joined {
    /// The room's position at the time of the join. All later messages will be delivered. To obtain
    /// a position to resume from, use [`Self::start_position`] instead.
    #[serde(flatten)]
    pub position: Position,
    /// Whether all messages after the requested position were still available, or `None` if the
    /// join did not specify a position.
    pub recovered: Option<bool>,
}

impl Joined {
    /// Returns the position at which the subscription started.
    ///
    /// Returns `None` if the join did not specify a position and the room was unavailable.
    pub fn start_position(&self) -> Option<Position> {
        let is_known = self.recovered.is_some() || &*self.position.epoch != "0";
        is_known.then(|| self.position.clone())
    }
}

/// One page of the users who are currently in a room.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RoomPage {
    /// The total number of users in the room.
    pub count: u64,
    /// The users on this page, in a stable order.
    pub users: Vec<String>,
    /// The cursor to pass as `after` to fetch the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// One page of a stream's stored messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The messages, oldest first.
    pub messages: Vec<Message>,
    /// Whether there are older messages.
    pub more: bool,
    /// Whether there are newer messages. Set only by
    /// [`Client::history_around`](super::Client::history_around).
    pub newer: bool,
    /// Whether this is a conversation's oldest page only because earlier messages were dropped.
    /// Never set if the cluster has an archive.
    pub truncated: bool,
    /// The position as of which the page is current. The messages already reflect every change up
    /// to this position, including the text of any [`Appended`] event.
    pub top: Position,
}

/// An entry of a `read` frame.
#[derive(Debug, Deserialize)]
pub struct MemberRead {
    pub user: String,
    #[serde(flatten)]
    pub position: Position,
}

/// A point in a stream, immediately after the entry with the given offset.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The epoch that the offset belongs to. A new epoch starts whenever the stream's owner changes
    /// or restarts.
    pub epoch: Arc<str>,
    /// The entry's offset. Offsets always increase, but can have gaps.
    pub offset: u64,
}

impl Position {
    /// Creates a position from an epoch and an offset.
    pub fn new(epoch: &str, offset: u64) -> Self {
        let epoch = epoch.into();
        Self { epoch, offset }
    }

    /// Returns `true` if `other` is at or before this position.
    ///
    /// Positions in different epochs are not comparable, so this returns `false` for them.
    pub fn covers(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.offset >= other.offset
    }

    /// Advances `cursor` to this position, unless it already covers it.
    pub(super) fn advance(self, cursor: &mut Option<Self>) {
        if !cursor.as_ref().is_some_and(|at| at.covers(&self)) {
            *cursor = Some(self);
        }
    }
}

/// The receipt for a successful send or change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    /// The number of nodes that store the message. For a transient message this is 0, and the
    /// receipt means that it was passed to at least one session.
    pub replicas: u32,
    /// Whether the cluster had already accepted the message in an earlier attempt.
    pub duplicate: bool,
    /// The raw JSON of the receipt.
    pub json: Arc<str>,
}

/// A snapshot of a client's counters, as returned by [`Client::stats`](super::Client::stats).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// The number of connections established after the first, including moves.
    pub reconnects: u64,
    /// The number of redirects followed, including moves.
    pub redirects: u64,
    /// The number of moves, in which a node redirected an established session to another node.
    pub moves: u64,
    /// The number of duplicate messages discarded.
    pub duplicates_dropped: u64,
}

/// A parsed node-to-client message.
#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum ServerMessage {
    Welcome(Welcome),
    #[serde(skip)]
    Entry(Entry),
    #[serde(skip)]
    Reply(Box<Reply>),
    Delivered {
        id: String,
        user: String,
    },
    Joined {
        room: String,
        user: String,
    },
    Left {
        room: String,
        user: String,
    },
    Member {
        room: String,
        user: String,
        member: bool,
        start: Option<Position>,
    },
    Read {
        room: String,
        reads: Vec<MemberRead>,
    },
    #[serde(skip)]
    RoomData {
        room: String,
        data: String,
    },
    #[serde(skip)]
    Prefs {
        room: String,
        prefs: Prefs,
    },
    /// A backend subscribed this session to a room.
    Subscribed {
        room: String,
    },
    Redirect(Redirect),
    Error {
        /// The affected room, if any. Either it has a gap, or the client was removed from it.
        room: Option<String>,
        #[serde(flatten)]
        failure: Failure,
    },
    Pong,
    /// A message of an unrecognized type.
    #[serde(other)]
    Other,
}

impl ServerMessage {
    /// Returns the error reported by this message, if any.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Reply(reply) => reply.error.as_ref(),
            Self::Error { failure, .. } => Some(failure),
            _ => None,
        }
    }
}

/// The first message that a node sends in a session.
#[derive(Debug, Deserialize)]
pub struct Welcome {
    pub node: String,
    pub user: Option<String>,
    /// The inbox position, or `None` if the node does not store messages.
    #[serde(flatten)]
    pub position: Option<Position>,
    pub recovered: Option<bool>,
    pub heartbeat_ms: Option<u64>,
    pub max_message_bytes: Option<usize>,
    pub dedupe_window_ms: Option<u64>,
}

/// An instruction to reconnect to another node.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Redirect {
    /// Empty if the client should reconnect to a configured node.
    pub url: String,
    pub reason: String,
    pub after_ms: u64,
}

/// A reply to any type of request. Only the fields relevant to that type are set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are fields of the protocol"
)]
pub struct Reply {
    pub id: String,
    pub status: String,
    replicas: u32,
    pub duplicate: bool,
    pub error: Option<Failure>,
    /// The result of a single-room join, or the end position of a history page.
    #[serde(flatten)]
    pub joined: Option<Joined>,
    /// The per-room results of a multi-room join, each with `room` set.
    pub rooms: Vec<Self>,
    pub room: String,
    pub online: Option<HashMap<String, bool>>,
    /// The entries of a history page. Changes are included only if they were requested.
    pub messages: Option<Vec<Entry>>,
    pub more: bool,
    newer: bool,
    truncated: bool,
    pub top: Option<Position>,
    /// The result of a call, as raw JSON.
    #[serde(deserialize_with = "raw_json")]
    pub body: Option<String>,
    /// The raw JSON of the entire reply.
    #[serde(skip)]
    pub json: Arc<str>,
}

impl Reply {
    /// Converts a `history` reply into a page. Returns `None` for other replies.
    pub fn history(self) -> Option<History> {
        let messages = self.messages?.into_iter().filter_map(|entry| match entry {
            Entry::Message(message) => Some(message),
            Entry::Changed(_) | Entry::Appended(..) | Entry::Reacted(_) => None,
        });
        Some(History {
            messages: messages.collect(),
            more: self.more,
            newer: self.newer,
            truncated: self.truncated,
            top: self.top?,
        })
    }

    /// Parses the reply as a list page of type `T`. Returns `None` if it has a different shape.
    pub fn page<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(&self.json).ok()
    }

    /// Converts the reply into a receipt if its status is `accepted` or `sent`.
    pub fn receipt(self) -> Option<Receipt> {
        matches!(&*self.status, "accepted" | "sent").then_some(Receipt {
            replicas: self.replicas,
            duplicate: self.duplicate,
            json: self.json,
        })
    }
}

/// Extracts the `type` field from a message.
fn message_type(text: &str) -> serde_json::Result<String> {
    #[derive(Deserialize)]
    struct Typed {
        r#type: String,
    }
    // Nodes always write `type` first, so this fast path avoids parsing most messages twice.
    let first = text.strip_prefix(r#"{"type":""#);
    match first.and_then(|rest| rest.split_once('"')) {
        Some((first, _)) => Ok(first.to_owned()),
        None => Ok(serde_json::from_str::<Typed>(text)?.r#type),
    }
}

/// Parses a text message from a node.
pub(super) fn parse(text: &str) -> serde_json::Result<ServerMessage> {
    #[derive(Deserialize)]
    struct List {
        id: String,
    }
    #[derive(Deserialize)]
    struct WithData {
        room: String,
        #[serde(deserialize_with = "raw_json")]
        data: String,
    }
    match message_type(text)?.as_str() {
        r#type @ ("message" | "changed" | "appended" | "reacted") => {
            Entry::parse(r#type, text).map(ServerMessage::Entry)
        }
        // `room` and `prefs` bypass the derived parser to preserve the raw JSON of `data`.
        "room" => {
            let WithData { room, data } = serde_json::from_str(text)?;
            Ok(ServerMessage::RoomData { room, data })
        }
        "prefs" => Ok(ServerMessage::Prefs {
            room: serde_json::from_str::<WithData>(text)?.room,
            prefs: serde_json::from_str(text)?,
        }),
        // Parse only the ID. The caller knows the page type, and parses the rest with
        // `Reply::page`.
        "rooms" | "members" => Ok(ServerMessage::Reply(Box::new(Reply {
            id: serde_json::from_str::<List>(text)?.id,
            json: text.into(),
            ..Reply::default()
        }))),
        "receipt" | "presence" | "history" | "result" => {
            let mut reply: Box<Reply> = serde_json::from_str(text)?;
            reply.json = text.into();
            Ok(ServerMessage::Reply(reply))
        }
        _ => serde_json::from_str(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(text: &str) -> Reply {
        match parse(text) {
            Ok(ServerMessage::Reply(reply)) => *reply,
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn call_results_preserve_raw_json() {
        for body in [r#"{"n": 1.0}"#, "1e400", "null"] {
            let result = reply(&format!(r#"{{"type":"result","id":"c","body":{body}}}"#));
            assert_eq!(result.body.as_deref(), Some(body));
        }
        let receipt = reply(r#"{"type":"receipt","id":"c","status":"sent"}"#);
        assert_eq!(receipt.body, None);
    }

    #[test]
    fn message_bodies_preserve_raw_json() {
        let text = r#"{"type":"message","stream":"inbox","epoch":"e","offset":3,"id":"m","from":"a",
            "to":{"room":"r"},"body":{"n": 1.0e2,  "x":[]},"ts":5}"#;
        let Ok(ServerMessage::Entry(Entry::Message(message))) = parse(text) else {
            panic!("{text}");
        };
        assert_eq!(message.body, r#"{"n": 1.0e2,  "x":[]}"#);
        assert_eq!(message.position, Some(Position::new("e", 3)));
        assert_eq!(message.to, Recipient::Room("r".to_owned()));
        let transient = text.replace(r#""epoch":"e","offset":3,"#, "");
        let transient = parse(&transient);
        assert!(
            matches!(transient, Ok(ServerMessage::Entry(Entry::Message(message))) if message.position.is_none())
        );
    }

    #[test]
    fn bodies_in_changes_and_lists_preserve_raw_json() {
        let message = r#"{"type":"message","stream":"room:r","epoch":"e","offset":3,"id":"m","from":"a",
            "to":{"room":"r"},"body":1e400,"state":"edited","ts":5}"#;
        let changed = format!(
            r#"{{"type":"changed","stream":"room:r","epoch":"e","offset":9,"message":{message}}}"#
        );
        let page = reply(&format!(
            r#"{{"type":"history","id":"h","messages":[{message},{changed}]}}"#
        ));
        let Some([Entry::Message(first), Entry::Changed(changed)]) = page.messages.as_deref()
        else {
            panic!("{page:?}");
        };
        assert_eq!(
            (&*first.body, first.state),
            ("1e400", Some(MessageState::Edited))
        );
        assert_eq!((&changed.message, changed.position.offset), (first, 9));
        let at = r#"{"epoch":"e","offset":3}"#;
        let list = reply(&format!(
            r#"{{"type":"rooms","id":"l","unread":0,
            "rooms":[{{"room":"r","permissions":"r","unread":0,"read":{at},"top":{at},"last":{message},
            "mentions":0,"data":{{}},"prefs":{{"alerts":"all","data":{{}}}},"added_ts":0}}]}}"#
        ));
        let list: crate::Conversations = list.page().unwrap();
        assert_eq!(list.rooms[0].last.as_ref(), Some(first));
    }

    #[test]
    fn parses_history_with_mentions_and_reactions() {
        let page = reply(
            r#"{"type":"history","id":"h","more":false,"newer":true,"truncated":true,"top":{"epoch":"e","offset":9},"messages":[
            {"type":"message","stream":"room:r","epoch":"e","offset":3,"id":"m","from":"a","to":{"room":"r"},"body":1,
            "mentions":["b"],"silent":true,"reactions":{"👍":{"count":30,"users":["c"]}}}]}"#,
        );
        let page = page.history().unwrap();
        let message = &page.messages[0];
        let users = vec!["c".to_owned()];
        assert!(page.newer && page.truncated && !page.more && message.silent);
        assert_eq!(message.mentions, ["b"]);
        assert_eq!(message.reactions["👍"], Reaction { count: 30, users });
    }

    #[test]
    fn parses_data_prefs_and_mentions_in_lists() {
        use crate::{Alerts, Conversations, Members};
        let at = r#"{"epoch":"e","offset":3}"#;
        let list = reply(&format!(
            r#"{{"type":"rooms","id":"l","unread":1,"rooms":[{{"room":"r","permissions":"r","unread":2,"mentions":1,
            "read":{at},"top":{at},"added_ts":0,"data":{{"n":1.50}},"prefs":{{"alerts":"mentions","data":{{"pin":1}}}}}}]}}"#
        ));
        let room = list.page::<Conversations>().unwrap().rooms.remove(0);
        assert_eq!((room.mentions, &*room.data), (1, r#"{"n":1.50}"#));
        assert_eq!(
            (room.prefs.alerts, &*room.prefs.data),
            (Alerts::Mentions, r#"{"pin":1}"#)
        );
        let list = reply(&format!(
            r#"{{"type":"members","id":"l","count":1,"members":[{{"user":"a","permissions":"r","read":{at},"data":{{"n":1}}}}]}}"#
        ));
        assert_eq!(
            list.page::<Members>().unwrap().members[0].data,
            r#"{"n":1}"#
        );
    }

    #[test]
    fn accepts_unknown_types_but_rejects_malformed_messages() {
        let unknown = parse(r#"{"type":"news","id":7}"#);
        assert!(matches!(unknown, Ok(ServerMessage::Other)), "{unknown:?}");
        for text in ["", "[]", "{}", r#"{"type":"welcome"}"#, "not json"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_successful_and_failed_receipts() {
        let text =
            r#"{"type":"receipt","id":"m","status":"accepted","replicas":2,"duplicate":true}"#;
        let receipt = Receipt {
            replicas: 2,
            duplicate: true,
            json: text.into(),
        };
        let accepted = reply(text);
        assert_eq!(accepted.id, "m");
        assert_eq!(accepted.receipt(), Some(receipt));
        let text = r#"{"type":"receipt","id":"m","status":"failed","error":{"code":"offline","message":"x","retry":true}}"#;
        let failed = reply(text);
        let failure = Failure::new(failed.error, &failed.json);
        assert_eq!((failure.code.as_str(), failure.retry), ("offline", true));
        assert_eq!((failure.definite, &*failure.json), (true, text));
    }

    #[test]
    fn parses_single_and_multi_room_join_replies() {
        let one = r#"{"type":"receipt","id":"j","status":"joined","epoch":"e","offset":4,"recovered":true}"#;
        let joined = |recovered| {
            Some(Joined {
                position: Position::new("e", 4),
                recovered,
            })
        };
        assert_eq!(reply(one).joined, joined(Some(true)));
        let all = r#"{"type":"receipt","id":"j","status":"joined","rooms":[{"room":"a","epoch":"e","offset":4},
            {"room":"b","error":{"code":"unreachable","message":"x","retry":true}},{"room":"c"}]}"#;
        let rooms = reply(all).rooms;
        let names: Vec<_> = rooms.iter().map(|entry| entry.room.as_str()).collect();
        assert_eq!(names, ["a", "b", "c"]);
        assert_eq!((&rooms[0].joined, &rooms[1].joined), (&joined(None), &None));
        assert!(rooms[1].error.as_ref().is_some_and(|error| error.retry));
        assert_eq!(rooms[2].error, None);
    }

    #[test]
    fn parses_leave_events_and_presence_replies() {
        let left = parse(r#"{"type":"left","room":"r","user":"bob"}"#);
        assert!(
            matches!(&left, Ok(ServerMessage::Left { room, user }) if room == "r" && user == "bob"),
            "{left:?}"
        );
        let page =
            r#"{"type":"presence","id":"p","room":"r","count":2,"users":["bob"],"next":"bob"}"#;
        let expected = RoomPage {
            count: 2,
            users: vec!["bob".to_owned()],
            next: Some("bob".to_owned()),
        };
        assert_eq!(serde_json::from_str(&reply(page).json).ok(), Some(expected));
        let online = reply(r#"{"type":"presence","id":"p","online":{"bob":true}}"#);
        assert!(online.online.as_ref().is_some_and(|users| users["bob"]));
        assert!(serde_json::from_str::<RoomPage>(&online.json).is_err());
    }

    #[test]
    fn tolerates_missing_fields_in_redirects_and_errors() {
        let redirect = parse(r#"{"type":"redirect","url":"/ws"}"#);
        assert!(
            matches!(&redirect, Ok(ServerMessage::Redirect(to)) if to.url == "/ws" && to.after_ms == 0),
            "{redirect:?}"
        );
        let error = parse(r#"{"type":"error","code":"x"}"#);
        assert!(
            matches!(&error, Ok(ServerMessage::Error { room: None, failure }) if failure.code == "x"),
            "{error:?}"
        );
    }
}
