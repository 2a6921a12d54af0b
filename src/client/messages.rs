//! The messages that nodes send, and the events, messages and receipts that the client makes of them for the program.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::conversations::Prefs;
use super::error::{Error, Failure};
use super::text::{LoneSurrogates, TextPiece, joined};

/// An event of a client. Events come in order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the names of the fields say it")]
pub enum Event {
    /// A message has arrived. Repeats are dropped.
    Message(Message),
    /// A message was edited, deleted or closed, has grown, or has other reactions. The program may never have received the original.
    Changed(Changed),
    /// An open message has grown.
    Appended(Appended),
    /// A user has put a reaction on a message, or has taken one off.
    Reacted(Reacted),
    /// The data of a room has changed. The event may come twice. Changes while the client is
    /// disconnected are not reported: ask for the list of rooms again after [`Event::Connected`].
    RoomData {
        room: String,
        /// All the data: a JSON object as text.
        data: String,
    },
    /// The user's own settings for a room have changed, on any device. It is reported like [`Event::RoomData`].
    Prefs { room: String, prefs: Prefs },
    /// A user has become a member of a room, has other data, or is a member no longer. Rooms of more than 100 members report
    /// only the client's own user, who also gets this event when its rights change. Changes while the
    /// client is disconnected are not reported: ask for the list again after [`Event::Connected`].
    Member {
        room: String,
        user: String,
        is_member: bool,
    },
    /// A member has read a room up to this position. It is reported like [`Event::Member`].
    Read {
        room: String,
        user: String,
        position: Position,
    },
    /// The recipient has acknowledged a message that was sent with `notify`.
    Delivered {
        /// The id under which it was sent.
        id: String,
        user: String,
    },
    /// Another user has joined a room that the client is in. Only rooms with `announce` have this event.
    Joined { room: String, user: String },
    /// Another user has left a room that the client is in, or has disconnected.
    Left { room: String, user: String },
    /// Messages of this room may be missing, because the node no longer has them. Later messages are in order.
    RoomGap { room: String },
    /// A room could not be joined again after a reconnect, or it is no longer allowed (`not_allowed`), or the backend has
    /// not confirmed the right in time (`unreachable`).
    NotRejoined {
        room: String,
        /// The reason. If its `retry` is true, the client tries again from its position. Otherwise the client has left the room.
        failure: Failure,
    },
    /// A node has welcomed the client.
    Connected {
        /// The node's id.
        node: String,
        /// Set if the client resumed from a position: `false` if messages after it are gone.
        recovered: Option<bool>,
    },
    /// The client is moving to another node by itself.
    Redirected {
        /// Address of the new node.
        to: String,
        /// `moved`, `drain` or `not_owner`.
        reason: String,
    },
    /// The connection has ended, and the client will reconnect.
    Disconnected {
        /// The reason.
        error: Error,
        /// The wait before the first attempt.
        retry_in: Duration,
    },
    /// The node reported an error that belongs to no request.
    Error {
        /// An error code of the protocol.
        code: String,
        /// Description for people.
        message: String,
    },
    /// A message of an unknown type, as JSON text.
    Other(String),
    /// The client has ended and will not reconnect. This is the last event.
    Ended(Error),
}

impl Event {
    /// Returns the stream of a message or a change, and its position there.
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

/// Returns the room's name if `stream` has the form `room:NAME`.
pub(super) fn room_of(stream: &str) -> Option<&str> {
    stream.strip_prefix("room:")
}

/// A message to the user.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Message {
    /// The message's stream: `inbox`, `room:NAME` or `everyone`.
    pub stream: String,
    /// The sender. Together with `id` it identifies the message.
    pub from: String,
    /// The id that the sender gave it.
    pub id: String,
    /// The recipient.
    pub to: Recipient,
    /// The body: a JSON value as text, unchanged.
    #[serde(deserialize_with = "unchanged")]
    pub body: String,
    /// Time of acceptance, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub ts: u64,
    /// Position in the stream; `None` for transient messages (qos 0).
    #[serde(flatten)]
    pub position: Option<Position>,
    /// `None` for an ordinary message: one that was never changed, or an open message that was completed.
    pub state: Option<MessageState>,
    /// Only for the last message in a list of conversations: the body is very long, and this is its beginning.
    #[serde(default)]
    pub truncated: bool,
    /// The users whom it mentions.
    #[serde(default)]
    pub mentions: Vec<String>,
    /// It is never unread, never the last message of its room, and causes no push.
    #[serde(default)]
    pub silent: bool,
    /// Its reactions, by their names.
    #[serde(default)]
    pub reactions: BTreeMap<String, Reaction>,
}

/// The users who have put one reaction on a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Reaction {
    /// Number of all of them.
    pub count: u64,
    /// The first 20. In a page the client's own user follows, if it is a later one. In a live [`Event::Changed`] it may be missing.
    pub users: Vec<String>,
}

/// A change of one user's reaction. Each comes once and in order, unless an [`Event::Changed`] replaces it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Reacted {
    /// `room:NAME`.
    pub stream: String,
    /// Position of the change.
    #[serde(flatten)]
    pub position: Position,
    /// The sender of the message.
    pub author: String,
    /// The id of the message.
    pub target: String,
    /// The user who has reacted.
    pub from: String,
    /// The name of the reaction.
    pub name: String,
    /// `false` if the user has taken it off.
    pub on: bool,
    /// Number of users who have this reaction on the message now.
    pub count: u64,
}

/// The state of a message that is open or was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MessageState {
    /// Its text still grows.
    Open,
    /// It was stopped while it grew.
    Cancelled,
    /// It was open, and got no append within its timeout.
    TimedOut,
    /// Its sender has replaced the body.
    Edited,
    /// Its sender has deleted it. The body is `null`.
    Deleted,
    /// A state that this version of the client does not know.
    #[serde(other)]
    Unknown,
}

/// A change to a stored message, for [`Client::start_change`](super::Client::start_change).
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "the names of the fields say it")]
pub enum Change<'a> {
    /// Replaces the body, and the mentions unless they are `None`.
    Edit {
        body: &'a RawValue,
        mentions: Option<&'a [&'a str]>,
    },
    /// Deletes the body for good.
    Delete,
    /// Extends the text of an open message. `done` closes the message.
    Append { text: &'a str, done: bool },
    /// Adds a list of JSON objects to an open message whose body is a list. Text then extends the last one.
    AppendParts { parts: &'a RawValue },
    /// Closes an open message of `author`, who may be another user.
    Cancel { author: &'a str },
    /// Puts a reaction on a message of `author` in a room, or takes it off. A name has 1 to 64 bytes.
    React {
        author: &'a str,
        name: &'a str,
        on: bool,
    },
}

/// A message in its new state.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Changed {
    /// `inbox` or `room:NAME`.
    pub stream: String,
    /// Position of the change.
    #[serde(flatten)]
    pub position: Position,
    /// The whole message as it is now, with the position at which it was first stored.
    pub message: Message,
}

/// More text or parts for an open message. Each append comes once and in order, unless an [`Event::Changed`] replaces it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// `inbox` or `room:NAME`.
    pub stream: String,
    /// Position of the change.
    pub position: Position,
    /// The sender of the message.
    pub from: String,
    /// The id of the message.
    pub target: String,
    /// Parts to add to a body that is a list, as JSON text. They come before `text`.
    pub parts: Option<String>,
    /// The text itself, not JSON. It continues [`Message::text`], or the field `text` of the last part. A character that the sender has cut in two (a UTF-16
    /// surrogate pair) comes with the append that completes it. A half without its other half is U+FFFD.
    pub text: String,
}

/// An `appended` as nodes write it.
#[derive(Deserialize)]
struct RawAppended {
    stream: String,
    #[serde(flatten)]
    position: Position,
    from: String,
    target: String,
    #[serde(default, deserialize_with = "unchanged")]
    parts: Option<String>,
    #[serde(default)]
    text: TextPiece,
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

/// One entry of a stream: a message or a change of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    Message(Message),
    Changed(Changed),
    /// The text lacks the lone surrogates at its two ends. They are kept beside it, to be joined with those of its neighbours.
    Appended(Appended, LoneSurrogates),
    Reacted(Reacted),
}

impl Entry {
    /// Returns the stream, and the position unless this is a transient message.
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

// Not derived: serde buffers the content of a tagged enum, which loses the original text of the body.
impl<'de> Deserialize<'de> for Entry {
    fn deserialize<D: Deserializer<'de>>(entry: D) -> Result<Self, D::Error> {
        let text = Box::<RawValue>::deserialize(entry)?;
        let r#type = type_of(text.get()).unwrap_or_default();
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
    /// Returns the room, if the message was sent to a room.
    pub fn room(&self) -> Option<&str> {
        room_of(&self.stream)
    }

    /// Parses the body. Prefer a type of your own: `serde_json::Value` misreads an object whose first key is
    /// `$serde_json::private::RawValue`, and the sender chooses the keys.
    ///
    /// # Errors
    /// The body has another type.
    pub fn json<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_str(&self.body)
    }

    /// Returns the body if it is a string. Unlike [`Self::json`] this accepts half a UTF-16 surrogate pair. At the end of an
    /// open message it is left out, because the next [`Appended`] has the whole character. Elsewhere it becomes U+FFFD.
    pub fn text(&self) -> Option<String> {
        let TextPiece { text, ends } = self.json().ok()?;
        let is_open = self.state == Some(MessageState::Open);
        let mut whole: String = joined(None, ends.low).collect();
        whole.push_str(&text);
        whole.extend(joined(ends.high.filter(|_| !is_open), None));
        Some(whole)
    }
}

/// Deserializes any JSON value as its original text.
pub(super) fn unchanged<'de, D: Deserializer<'de>, T: From<String>>(
    body: D,
) -> Result<T, D::Error> {
    Box::<RawValue>::deserialize(body).map(|body| String::from(Box::<str>::from(body)).into())
}

/// The recipient of a message.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recipient {
    /// A user, in all sessions.
    User(String),
    /// All members and subscribers of a room.
    Room(String),
    /// All connected users. Nodes accept this from clients only with `--clients-may-broadcast`.
    Everyone,
}

impl Recipient {
    /// A user.
    pub fn user(user: &str) -> Self {
        Self::User(user.to_owned())
    }

    /// A room.
    pub fn room(room: &str) -> Self {
        Self::Room(room.to_owned())
    }
}

/// The reply to a join.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Joined {
    /// Position of the room at the join. All later messages will arrive. To resume, use [`Self::beginning`].
    #[serde(flatten)]
    pub position: Position,
    /// Set only if the join named a position: `false` if some of the messages after it are gone.
    pub recovered: Option<bool>,
}

impl Joined {
    /// Returns the position at which the subscription began. `None` if the join named no position and the room was unavailable.
    pub fn beginning(&self) -> Option<Position> {
        let is_known = self.recovered.is_some() || &*self.position.epoch != "0";
        is_known.then(|| self.position.clone())
    }
}

/// A page of the users in a room.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RoomPage {
    /// Total number of users.
    pub count: u64,
    /// The users of this page, in a stable order.
    pub users: Vec<String>,
    /// The user after whom the next page begins; `None` on the last page.
    pub next: Option<String>,
}

/// A page of stored messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The messages, the oldest first.
    pub messages: Vec<Message>,
    /// True if there are older ones.
    pub more: bool,
    /// Only for a page around a message: true if there are later ones.
    pub newer: bool,
    /// The page shows all changes up to this position. So it already contains the text of any [`Appended`] up to here.
    pub top: Position,
}

/// A position in a stream: after the entry with this offset.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The epoch that the offset belongs to.
    pub epoch: Arc<str>,
    /// Offset of the entry.
    pub offset: u64,
}

impl Position {
    /// Creates a position.
    pub fn new(epoch: &str, offset: u64) -> Self {
        let epoch = epoch.into();
        Self { epoch, offset }
    }

    /// Returns true if `other` is at or before this position. Returns false for different epochs, which cannot be compared.
    pub fn covers(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.offset >= other.offset
    }

    /// Moves `cursor` to this position, unless it is already at or after it in the same epoch.
    pub(super) fn advance(self, cursor: &mut Option<Self>) {
        if !cursor.as_ref().is_some_and(|at| at.covers(&self)) {
            *cursor = Some(self);
        }
    }
}

/// The receipt of a request that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    /// Number of nodes that store the message. 0 with qos 0: the message was passed to at least one session.
    pub copies: u32,
    /// The cluster had already accepted the message from an earlier attempt.
    pub duplicate: bool,
    /// The receipt as JSON text.
    pub json: Arc<str>,
}

/// Counters of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Connections after the first, including moves to another node.
    pub reconnects: u64,
    /// Redirects followed, moves included.
    pub redirects: u64,
    /// Moves: a node told the connected client to go to another one.
    pub moves: u64,
    /// Repeated messages that were dropped.
    pub repeats_dropped: u64,
}

/// A text message that a node sends to the client.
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
        user: String,
        #[serde(flatten)]
        position: Position,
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
    /// A backend has added the session to a room.
    Subscribed {
        room: String,
    },
    Redirect(Redirect),
    Error {
        /// A room in which messages may be missing, or from which the client was removed (`not_allowed`).
        room: Option<String>,
        #[serde(flatten)]
        failure: Failure,
    },
    Pong,
    /// A message of an unknown type.
    #[serde(other)]
    Other,
}

impl ServerMessage {
    /// Returns the error that this message reports, if any.
    pub fn failure(&self) -> Option<&Failure> {
        match self {
            Self::Reply(reply) => reply.error.as_ref(),
            Self::Error { failure, .. } => Some(failure),
            _ => None,
        }
    }
}

/// The first message of a session.
#[derive(Debug, Deserialize)]
pub struct Welcome {
    pub node: String,
    pub user: Option<String>,
    /// `None` if the node keeps no messages.
    #[serde(flatten)]
    pub position: Option<Position>,
    pub recovered: Option<bool>,
    pub heartbeat_ms: Option<u64>,
    pub max_message_bytes: Option<usize>,
    pub dedupe_window_ms: Option<u64>,
}

/// Tells the client to continue at another node.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Redirect {
    pub url: String,
    pub reason: String,
    pub after_ms: u64,
}

/// A reply to a request, with the fields that belong to the request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Reply {
    pub id: String,
    pub status: String,
    copies: u32,
    pub duplicate: bool,
    pub error: Option<Failure>,
    /// The outcome of a join for one room, or the end of a page of history.
    #[serde(flatten)]
    pub joined: Option<Joined>,
    /// The outcomes of a join for several rooms, each with its `room`.
    pub rooms: Vec<Self>,
    pub room: String,
    pub online: Option<HashMap<String, bool>>,
    /// A page of history. It has changes only if they were asked for.
    pub messages: Option<Vec<Entry>>,
    pub more: bool,
    newer: bool,
    pub top: Option<Position>,
    /// The result of a call: a JSON value as text, unchanged.
    #[serde(deserialize_with = "unchanged")]
    pub body: Option<String>,
    /// The whole reply as JSON text.
    #[serde(skip)]
    pub json: Arc<str>,
}

impl Reply {
    /// Returns the page, if this is the reply to `history`.
    pub fn history(self) -> Option<History> {
        let messages = self.messages?.into_iter().filter_map(|entry| match entry {
            Entry::Message(message) => Some(message),
            Entry::Changed(_) | Entry::Appended(..) | Entry::Reacted(_) => None,
        });
        Some(History {
            messages: messages.collect(),
            more: self.more,
            newer: self.newer,
            top: self.top?,
        })
    }

    /// Parses the reply as a page of a list. `None` if the reply has another shape.
    pub fn page<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_str(&self.json).ok()
    }

    /// Returns the receipt, if this reply says that a message was accepted or sent.
    pub fn receipt(self) -> Option<Receipt> {
        matches!(&*self.status, "accepted" | "sent").then_some(Receipt {
            copies: self.copies,
            duplicate: self.duplicate,
            json: self.json,
        })
    }
}

/// Returns the `type` of a node's message.
fn type_of(text: &str) -> serde_json::Result<String> {
    #[derive(Deserialize)]
    struct Typed {
        r#type: String,
    }
    // Nodes write the type first. This shortcut saves parsing most texts twice.
    let first = text.strip_prefix(r#"{"type":""#);
    match first.and_then(|rest| rest.split_once('"')) {
        Some((first, _)) => Ok(first.to_owned()),
        None => Ok(serde_json::from_str::<Typed>(text)?.r#type),
    }
}

/// Parses a text message of a node.
pub(super) fn parse(text: &str) -> serde_json::Result<ServerMessage> {
    #[derive(Deserialize)]
    struct List {
        id: String,
    }
    #[derive(Deserialize)]
    struct WithData {
        room: String,
        #[serde(deserialize_with = "unchanged")]
        data: String,
    }
    match type_of(text)?.as_str() {
        r#type @ ("message" | "changed" | "appended" | "reacted") => {
            Entry::parse(r#type, text).map(ServerMessage::Entry)
        }
        // These two are not derived, so that their data keeps its text, as a body does.
        "room" => {
            let WithData { room, data } = serde_json::from_str(text)?;
            Ok(ServerMessage::RoomData { room, data })
        }
        "prefs" => Ok(ServerMessage::Prefs {
            room: serde_json::from_str::<WithData>(text)?.room,
            prefs: serde_json::from_str(text)?,
        }),
        // Only the id is parsed here. The caller knows the type of the page, and parses it with `Reply::page`.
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
    fn a_result_keeps_the_text_of_the_backend() {
        for body in [r#"{"n": 1.0}"#, "1e400", "null"] {
            let result = reply(&format!(r#"{{"type":"result","id":"c","body":{body}}}"#));
            assert_eq!(result.body.as_deref(), Some(body));
        }
        let receipt = reply(r#"{"type":"receipt","id":"c","status":"sent"}"#);
        assert_eq!(receipt.body, None);
    }

    #[test]
    fn a_body_keeps_the_text_of_the_sender() {
        let text = r#"{"type":"message","stream":"inbox","epoch":"e","offset":3,"id":"m","from":"a",
            "to":{"room":"r"},"body":{"n": 1.0e2,  "x":[]},"ts":5}"#;
        let Ok(ServerMessage::Entry(Entry::Message(message))) = parse(text) else {
            panic!("{text}");
        };
        assert_eq!(message.body, r#"{"n": 1.0e2,  "x":[]}"#);
        assert_eq!(message.position, Some(Position::new("e", 3)));
        assert_eq!(message.to, Recipient::Room("r".to_owned()));
        let fleeting = text.replace(r#""epoch":"e","offset":3,"#, "");
        let fleeting = parse(&fleeting);
        assert!(
            matches!(fleeting, Ok(ServerMessage::Entry(Entry::Message(message))) if message.position.is_none())
        );
    }

    #[test]
    fn changes_and_lists_keep_the_text_of_a_body() {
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
            "rooms":[{{"room":"r","rights":"r","unread":0,"read":{at},"top":{at},"last":{message}}}]}}"#
        ));
        let list: crate::Conversations = list.page().unwrap();
        assert_eq!(list.rooms[0].last.as_ref(), Some(first));
    }

    #[test]
    fn a_page_around_a_message_has_mentions_and_reactions() {
        let page = reply(
            r#"{"type":"history","id":"h","more":false,"newer":true,"top":{"epoch":"e","offset":9},"messages":[
            {"type":"message","stream":"room:r","epoch":"e","offset":3,"id":"m","from":"a","to":{"room":"r"},"body":1,
            "mentions":["b"],"silent":true,"reactions":{"👍":{"count":30,"users":["c"]}}}]}"#,
        );
        let page = page.history().unwrap();
        let (message, users) = (&page.messages[0], vec!["c".to_owned()]);
        assert!(page.newer && !page.more && message.silent);
        assert_eq!(message.mentions, ["b"]);
        assert_eq!(message.reactions["👍"], Reaction { count: 30, users });
    }

    #[test]
    fn lists_have_data_settings_and_mentions() {
        use crate::{Alerts, Conversations, Members};
        let at = r#"{"epoch":"e","offset":3}"#;
        let list = reply(&format!(
            r#"{{"type":"rooms","id":"l","unread":1,"rooms":[{{"room":"r","rights":"r","unread":2,"mentions":1,
            "read":{at},"top":{at},"data":{{"n":1.50}},"prefs":{{"alerts":"mentions","data":{{"pin":1}}}}}}]}}"#
        ));
        let room = list.page::<Conversations>().unwrap().rooms.remove(0);
        assert_eq!((room.mentions, &*room.data), (1, r#"{"n":1.50}"#));
        assert_eq!(
            (room.prefs.alerts, &*room.prefs.data),
            (Alerts::Mentions, r#"{"pin":1}"#)
        );
        let list = reply(&format!(
            r#"{{"type":"members","id":"l","count":1,"members":[{{"user":"a","rights":"r","read":{at},"data":{{"n":1}}}}]}}"#
        ));
        assert_eq!(
            list.page::<Members>().unwrap().members[0].data,
            r#"{"n":1}"#
        );
    }

    #[test]
    fn unknown_messages_are_accepted_and_malformed_ones_are_errors() {
        let news = parse(r#"{"type":"news","id":7}"#);
        assert!(matches!(news, Ok(ServerMessage::Other)), "{news:?}");
        for text in ["", "[]", "{}", r#"{"type":"welcome"}"#, "not json"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_receipt_has_an_outcome_or_an_error() {
        let text = r#"{"type":"receipt","id":"m","status":"accepted","copies":2,"duplicate":true}"#;
        let receipt = Receipt {
            copies: 2,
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
    fn a_join_has_one_outcome_or_one_for_each_room() {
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
    fn leaving_members_and_presence_pages_are_parsed() {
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
    fn a_redirect_and_an_error_may_lack_fields() {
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
