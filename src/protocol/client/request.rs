//! The requests of clients, in no particular encoding, and the checks of their fields that all protocols share.

use std::borrow::Cow;
use std::sync::Arc;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::util::hidden::Hidden;
use ringpost_base::util::json_text::unescaped;
use ringpost_chat::{
    Addition, ChangeKind, MessageChange, MessageName, MessageState, Meta, OFFSET_END, OpenTimeout,
    Position, REACTION_NAME_BYTES_MAX, Resume, SendCondition, can_grow, is_epoch, is_reaction_name,
};

use super::conversation::{MembersQuery, RoomSelection};
use super::mentions::MentionList;
use super::message::Recipient;
use super::page::Page;
use super::presence::JoinPresence;
use super::reply::RequestId;
use super::tags::Tags;

/// Maximum length of a request id, in bytes of UTF-8. The minimum is 1.
pub const REQUEST_ID_BYTES_MAX: usize = 64;
/// Maximum size of [`JoinRoom::data`], in bytes. It is large enough for a token,
/// and small because a session may keep one for each room.
pub const JOIN_DATA_BYTES_MAX: usize = 2048;
/// Maximum length of the name of a method, in bytes.
const METHOD_BYTES_MAX: usize = 64;

/// A valid request. docs/reference/client-protocol.md describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request<'a> {
    /// Sends a message, or changes one.
    Send(SendRequest<'a>),
    /// Joins rooms, by the session's rights.
    Join(Join<'a>),
    /// Joins rooms that the claims `channels` or `subs` of the session's token name, and the user's conversations.
    JoinClaimed(Join<'a>),
    /// Joins a room, by the right of a token for that room. The answer has the form of the answer to a list of rooms.
    JoinWithToken {
        id: Cow<'a, str>,
        room: JoinRoom,
        token: Hidden,
    },
    /// Replaces the token for a room that the session is in.
    RenewRoomToken {
        id: Cow<'a, str>,
        room: RoomName,
        token: Hidden,
    },
    /// Leaves a room.
    Leave { id: Cow<'a, str>, room: RoomName },
    /// Acknowledges the inbox up to a position. Has no answer.
    Ack {
        /// `None` if no node of this cluster gave out the epoch. Then nothing is acknowledged.
        position: Option<Position>,
    },
    /// Asks which of some users are online.
    Presence {
        id: Cow<'a, str>,
        /// At most [`RequestLimits::presence_users_max`], in the order of the answer.
        users: Vec<UserId>,
        subscribe: Option<bool>,
    },
    /// Asks for a page of the users in a room.
    RoomPresence {
        id: Cow<'a, str>,
        room: RoomName,
        /// The last user of the page before.
        after: Option<UserId>,
        /// Starts or ends the subscription to changes; `None` leaves it as it is.
        subscribe: Option<bool>,
    },
    /// Asks which members of a room are online.
    MembersPresence {
        id: Cow<'a, str>,
        room: RoomName,
        /// Starts or ends the subscription to changes; `None` leaves it as it is.
        subscribe: Option<bool>,
    },
    /// Asks for the clients in a room, or the sessions of a user.
    Clients {
        id: Cow<'a, str>,
        stream: StreamKey,
        /// If true, the answer lists the clients. Otherwise it has only their numbers.
        lists: bool,
    },
    /// Asks for a page of stored messages.
    History {
        id: Cow<'a, str>,
        /// `None` for the inbox of the session's user.
        room: Option<RoomName>,
        page: Page,
    },
    /// Asks for a page of the rooms of which the user is a member.
    Rooms {
        id: Cow<'a, str>,
        selection: RoomSelection,
    },
    /// Asks for a page of the members of a room.
    Members {
        id: Cow<'a, str>,
        room: RoomName,
        query: MembersQuery,
    },
    /// Moves the user's read position in a room forward.
    Read {
        id: Cow<'a, str>,
        room: RoomName,
        /// `None` if no node of this cluster gave out the epoch. Then nothing counts as read.
        position: Option<Position>,
    },
    /// Calls a method.
    Call(Call<'a>),
    /// Replaces the session's token.
    Auth { id: Cow<'a, str>, token: Hidden },
    /// Asks for a pong with the same id.
    Ping { id: Option<Cow<'a, str>> },
}

impl Request<'_> {
    /// Returns the id that the answer will have.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Send(SendRequest { id, .. })
            | Self::Join(Join { id, .. })
            | Self::JoinClaimed(Join { id, .. })
            | Self::JoinWithToken { id, .. }
            | Self::RenewRoomToken { id, .. }
            | Self::Leave { id, .. }
            | Self::Presence { id, .. }
            | Self::RoomPresence { id, .. }
            | Self::MembersPresence { id, .. }
            | Self::Clients { id, .. }
            | Self::History { id, .. }
            | Self::Rooms { id, .. }
            | Self::Members { id, .. }
            | Self::Read { id, .. }
            | Self::Call(Call { id, .. })
            | Self::Auth { id, .. } => Some(id),
            Self::Ping { id } => id.as_deref(),
            Self::Ack { .. } => None,
        }
    }

    /// Returns the JSON value that the request carries.
    pub fn body(&self) -> Option<&str> {
        match self {
            Self::Send(SendRequest { body, .. }) | Self::Call(Call { body, .. }) => Some(body),
            _ => None,
        }
    }

    /// Returns whether the message rate does not count the request.
    pub fn is_free(&self) -> bool {
        // A `leave` without an id never comes from a client. A protocol makes it, after a request that has already been counted.
        matches!(self, Self::Ack { .. } | Self::Ping { .. })
            || matches!(self, Self::Leave { id, .. } if id.is_empty())
    }
}

/// The delivery guarantee of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Qos {
    /// `"qos":0`: only the sessions that are connected now get the message.
    AtMostOnce,
    /// `"qos":1`: the message is stored until the recipient has it, and repeats of the sender are recognised.
    AtLeastOnce,
}

impl Qos {
    /// Returns the guarantee for a message whose sender has named none.
    pub fn default_for(to: &Recipient) -> Self {
        match to {
            Recipient::Stream(_) => Self::AtLeastOnce,
            Recipient::Everyone => Self::AtMostOnce,
        }
    }
}

/// A request to send a message, or to change one; see [`SendMeta::kind`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendRequest<'a> {
    /// The sender's id for the message, 1 to 64 bytes. Empty if the sender wants no receipt, only with [`Qos::AtMostOnce`].
    pub id: Cow<'a, str>,
    pub to: Recipient,
    /// A JSON value, byte for byte as it was sent, at most [`BODY_DEPTH_MAX`](super::BODY_DEPTH_MAX) deep.
    pub body: Cow<'a, str>,
    pub qos: Qos,
    /// Tell the sender when the recipient, a user, acknowledges the message; never with [`Qos::AtMostOnce`].
    pub notify: bool,
    /// Deliver the message to the sender, too, if the sender is in the room.
    pub echo: bool,
    pub meta: SendMeta,
}

/// What a message is to carry beside its body. The default is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SendMeta {
    pub byline: Byline,
    pub tags: Tags,
    pub kind: SendKind,
    /// Only for a message or an edit. An edit without a list keeps the mentions of its target.
    pub mentions: Option<MentionList>,
    /// The message is never unread. Not for a change.
    pub is_silent: bool,
    /// What the client's right to send depends on. The session sets it.
    pub condition: SendCondition,
}

/// Says whether a request makes a message or changes something. `target` is the id of a message, by default of the same sender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SendKind {
    /// A complete message.
    #[default]
    Message,
    /// A message whose body will grow: a string, or a list of parts.
    Open(OpenTimeout),
    /// Replaces the body of a message.
    Edit {
        /// The id of the message.
        target: RequestId,
    },
    /// Deletes a message. The body of the request is `null`.
    Delete {
        /// The id of the message.
        target: RequestId,
    },
    /// Adds the body of the request to an open message: a string, or an object with `parts` and perhaps `text`.
    Append {
        /// The id of the message.
        target: RequestId,
        /// True if that completes the message.
        done: bool,
    },
    /// Closes an open message as it is. The body of the request is `null`.
    Cancel {
        /// The id of the message.
        target: RequestId,
        /// The sender of the message, if the request names one.
        author: Option<UserId>,
    },
    /// Turns the sender's reaction to a message in a room on or off. The body of the request is its name, as a JSON string.
    React {
        /// The id of the message.
        target: RequestId,
        /// The sender of the message, if the request names one.
        author: Option<UserId>,
        /// False takes the reaction off.
        is_on: bool,
    },
    /// Patches the data of a room with the body of the request. Only backends send this.
    RoomData,
    /// Patches the sender's settings for a room. The handler of a program does not see these requests.
    Prefs,
}

impl SendKind {
    /// Returns true if the request changes a message that was sent before, data or settings.
    pub fn is_change(&self) -> bool {
        !matches!(self, Self::Message | Self::Open(_))
    }

    /// Returns true if the request opens a text that grows, or adds to one.
    pub fn is_part_of_text(&self) -> bool {
        matches!(self, Self::Open(_) | Self::Append { .. })
    }

    fn change(&self) -> Option<MessageChange<'_>> {
        Some(match self {
            Self::Message | Self::Open(_) => return None,
            Self::Edit { target } => MessageChange::new(ChangeKind::Edit, target),
            Self::Delete { target } => MessageChange::new(ChangeKind::Delete, target),
            Self::Append {
                target,
                done: false,
            } => MessageChange::new(ChangeKind::Append, target),
            Self::Append { target, done: true } => MessageChange::new(ChangeKind::Finish, target),
            Self::Cancel { target, author } => MessageChange {
                author: author.as_ref().map_or("", UserId::as_str),
                ..MessageChange::new(ChangeKind::Cancel, target)
            },
            Self::React {
                target,
                author,
                is_on,
            } => {
                let kind = if *is_on {
                    ChangeKind::React
                } else {
                    ChangeKind::Unreact
                };
                MessageChange {
                    author: author.as_ref().map_or("", UserId::as_str),
                    ..MessageChange::new(kind, target)
                }
            }
            Self::RoomData => MessageChange::new(ChangeKind::RoomData, ""),
            Self::Prefs => MessageChange::new(ChangeKind::Prefs, ""),
        })
    }
}

impl<'a> SendRequest<'a> {
    /// Creates the request for a [`SendKind::RoomData`] or a [`SendKind::Prefs`].
    pub fn patch(id: Cow<'a, str>, room: &RoomName, kind: SendKind, body: String) -> Self {
        Self {
            id,
            to: room.into(),
            body: body.into(),
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            meta: SendMeta {
                kind,
                ..SendMeta::default()
            },
        }
    }

    /// Checks that the other fields go with the kind of the request. An error says why they do not.
    ///
    /// The parts of a text lose the escapes that JSON does not require. Many libraries escape all characters beyond ASCII,
    /// which makes a text up to six times as long, in memory and for each reader.
    pub fn prepare(&mut self) -> Result<(), &'static str> {
        let is_stored = self.qos == Qos::AtLeastOnce && self.to.key().is_some();
        match &self.meta.kind {
            SendKind::Message => return Ok(()),
            kind if self.meta.is_silent && kind.is_change() => {
                return Err("a change cannot have `silent`");
            }
            kind if self.meta.mentions.is_some()
                && kind.is_change()
                && !matches!(kind, SendKind::Edit { .. }) =>
            {
                return Err("only a message or an edit can have `mentions`");
            }
            SendKind::React { .. } if !self.to.key().is_some_and(StreamKey::is_room) => {
                return Err("only messages in rooms take reactions");
            }
            // The backend or the handler may have replaced the body.
            SendKind::React { .. }
                if !serde_json::from_str::<String>(&self.body)
                    .is_ok_and(|name| is_reaction_name(&name)) =>
            {
                return Err(
                    "the name of a reaction must be a string of 1 to 64 bytes, without control characters",
                );
            }
            _ if !is_stored => {
                return Err("a message that changes needs qos 1, and a user or a room");
            }
            SendKind::Open(_) if !can_grow(&self.body) => {
                return Err("`open` needs a string or a list of objects as `body`");
            }
            SendKind::Append { .. } if !Addition::of(&self.body).is_valid() => {
                return Err(NO_ADDITION);
            }
            kind if self.notify && kind.is_change() => return Err("a change cannot have `notify`"),
            _ => {}
        }
        if self.meta.kind.is_part_of_text()
            && let Cow::Owned(body) = unescaped(&self.body)
        {
            self.body = body.into();
        }
        Ok(())
    }
}

/// The refusal of an append whose fields have the wrong types.
pub(super) const NO_ADDITION: &str = "`text` must be a string, and `parts` a list of objects";

/// Checks the `timeout_s` of an open message.
pub fn checked_timeout(seconds: u64) -> Result<OpenTimeout, Rejection> {
    let rule = || {
        bad(format!(
            "`timeout_s` must be 1 to {}",
            OpenTimeout::SECONDS_MAX
        ))
    };
    OpenTimeout::from_seconds(seconds).ok_or_else(rule)
}

/// Checks the id of the message that a change is about.
pub fn checked_target(id: &str) -> Result<RequestId, Rejection> {
    let rule = || {
        bad(format!(
            "`target` must be a string of 1 to {REQUEST_ID_BYTES_MAX} bytes"
        ))
    };
    is_request_id(id).then(|| id.into()).ok_or_else(rule)
}

/// Checks the sender and the id of the message that a page is to be around.
pub fn checked_around(from: &str, id: &str) -> Result<MessageName, Rejection> {
    if !is_request_id(id) {
        let rule = format!("the id of a message has 1 to {REQUEST_ID_BYTES_MAX} bytes");
        return Err(bad(rule));
    }
    Ok(MessageName::new(checked_user(from)?.as_str(), id))
}

/// Checks the name of a reaction, and returns the body of its request.
pub fn checked_reaction(name: &str) -> Result<String, Rejection> {
    let rule = || {
        bad(format!(
            "`name` must be a string of 1 to {REACTION_NAME_BYTES_MAX} bytes, without control characters"
        ))
    };
    let body = || serde_json::Value::from(name).to_string();
    is_reaction_name(name).then(body).ok_or_else(rule)
}

/// What recipients learn about the sender of a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Byline {
    /// The user.
    #[default]
    User,
    /// The user, the session, and what its tokens say about it. Only for a client's message.
    Session,
    /// Nothing, in protocols that can leave out the sender. Only for a backend's message.
    Nobody,
}

impl SendMeta {
    /// Returns what the message carries, except for what the router adds about a session.
    pub fn view(&self) -> Meta<'_> {
        let timeout = match self.kind {
            SendKind::Open(timeout) => Some(timeout),
            _ => None,
        };
        Meta {
            tags: self.tags.as_str(),
            is_unsigned: self.byline == Byline::Nobody,
            state: timeout.map(|_| MessageState::Open),
            timeout: timeout.unwrap_or_default(),
            is_silent: self.is_silent,
            mentions: self
                .mentions
                .as_ref()
                .map(MentionList::view)
                .filter(|all| !all.0.is_empty() || self.kind.is_change()),
            change: self.kind.change(),
            ..Meta::default()
        }
    }
}

/// A request to join rooms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join<'a> {
    pub id: Cow<'a, str>,
    /// Distinct rooms, at least one and at most [`RequestLimits::rooms_max`].
    pub rooms: Vec<JoinRoom>,
    /// The request has `room` instead of `rooms`, which changes the form of the answer.
    pub single: bool,
    /// When the token that came with the request expires, in milliseconds since the Unix epoch. The session sets it.
    pub expires_at: Option<u64>,
    /// The `data` that this token has for the client, as JSON. The session sets it.
    pub token_data: Option<Arc<str>>,
}

impl<'a> Join<'a> {
    /// Creates a request whose answer names each room.
    pub fn list(id: Cow<'a, str>, rooms: Vec<JoinRoom>) -> Self {
        Self {
            id,
            rooms,
            single: false,
            expires_at: None,
            token_data: None,
        }
    }
}

/// One room of a [`Join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRoom {
    pub room: RoomName,
    /// Replay everything after this position; `None` replays nothing.
    pub since: Option<Resume>,
    /// A JSON value of at most [`JOIN_DATA_BYTES_MAX`] bytes for the backend, if that decides who may join.
    pub data: Option<Arc<str>>,
    /// Why the client may not join the room. The access check sets it.
    pub rejected: Option<Rejection>,
    pub presence: JoinPresence,
    /// The client has not asked for the room, but gets it because its user is a member.
    pub is_conversation: bool,
}

impl JoinRoom {
    /// Creates an entry that is not refused.
    pub fn new(room: RoomName, since: Option<Resume>) -> Self {
        Self {
            room,
            since,
            data: None,
            rejected: None,
            presence: JoinPresence::default(),
            is_conversation: false,
        }
    }

    /// Creates an entry for a room of which the user is a member.
    pub fn conversation(room: RoomName, since: Option<Resume>) -> Self {
        Self {
            is_conversation: true,
            ..Self::new(room, since)
        }
    }
}

/// A request to call a method of the handler or the backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call<'a> {
    pub id: Cow<'a, str>,
    /// The method's name, at most 64 bytes. May be empty.
    pub method: Cow<'a, str>,
    /// The argument: a JSON value, at most [`BODY_DEPTH_MAX`](super::BODY_DEPTH_MAX) deep.
    pub body: Cow<'a, str>,
}

/// Checks the name of a [`Call`]'s method.
pub fn checked_method(method: Cow<'_, str>) -> Result<Cow<'_, str>, Rejection> {
    if method.len() > METHOD_BYTES_MAX {
        return Err(bad(format!(
            "`method` must have at most {METHOD_BYTES_MAX} bytes"
        )));
    }
    Ok(method)
}

/// Something that a client has sent and that is no valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidRequest {
    /// The id for the answer, if there is a usable one.
    pub id: Option<String>,
    /// The answer.
    pub rejection: Rejection,
    /// The message does not even look like a request, so the client may be speaking another protocol.
    pub is_malformed: bool,
}

impl InvalidRequest {
    /// Describes a request with a wrong field.
    pub fn new(id: Option<String>, rejection: Rejection) -> Self {
        Self {
            id,
            rejection,
            is_malformed: false,
        }
    }

    /// Describes a message that does not look like a request.
    pub fn malformed(message: &'static str) -> Self {
        Self {
            id: None,
            rejection: bad(message),
            is_malformed: true,
        }
    }
}

/// The bounds of the lists in a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// Maximum number of users in a `presence`.
    pub presence_users_max: usize,
    /// Maximum number of rooms in a `join`.
    pub rooms_max: usize,
}

/// Returns whether a text can be the id of a request, which is also that of a message.
pub fn is_request_id(id: &str) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
}

/// Checks that the options of a message go together. An error says why they do not.
pub fn check_qos(to: &Recipient, qos: Qos, notify: bool) -> Result<(), &'static str> {
    let user = matches!(to, Recipient::Stream(StreamKey::Inbox(_)));
    match (to, qos) {
        (Recipient::Everyone, Qos::AtLeastOnce) => Err("a message to everyone needs qos 0"),
        (_, Qos::AtMostOnce) if notify => Err("`notify` needs qos 1"),
        _ if notify && !user => Err("`notify` needs a user as the recipient"),
        _ => Ok(()),
    }
}

/// Checks the name of a user in a request.
pub fn checked_user(name: &str) -> Result<UserId, Rejection> {
    UserId::new(name).map_err(|why| bad(format!("not a user id: {why}")))
}

/// Checks the name of a room in a request.
pub fn checked_room(name: &str) -> Result<RoomName, Rejection> {
    RoomName::new(name).map_err(|why| bad(format!("not a room: {why}")))
}

/// Checks a position in a request.
pub(crate) fn checked_position(epoch: &str, offset: u64) -> Result<Resume, Rejection> {
    if !is_epoch(epoch) {
        return Err(bad(
            "`epoch` must be a string of 1 to 64 of A-Z a-z 0-9 _ -",
        ));
    }
    if offset >= OFFSET_END {
        return Err(bad("`offset` must be a whole number below 2^53"));
    }
    Ok(Resume::given(epoch, offset))
}

/// Returns the refusal of a request that is not well formed.
pub(super) fn bad(message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new(ErrorCode::BadRequest, message)
}
