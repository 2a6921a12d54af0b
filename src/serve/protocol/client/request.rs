//! Client requests, independent of any encoding, and the field validation that all protocols share.

use std::borrow::Cow;
use std::sync::Arc;

use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{
    Addition, ChangeKind, MessageChange, MessageName, MessageState, Meta, OFFSET_END, OpenTimeout,
    Position, REACTION_NAME_BYTES_MAX, Resume, SendCondition, can_grow, is_epoch, is_reaction_name,
};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::util::json_text::unescaped;

use super::conversation::{MembersQuery, RoomSelection};
use super::mentions::MentionList;
use super::message::Recipient;
use super::page::Page;
use super::presence::JoinPresence;
use super::reply::RequestId;
use super::tags::Tags;

/// Maximum length of a request ID, in bytes of UTF-8. The minimum is 1.
pub const REQUEST_ID_BYTES_MAX: usize = ringpost_chat::MESSAGE_ID_BYTES_MAX;
/// Maximum size of [`JoinRoom::data`], in bytes. This fits a token, but is kept small because a
/// session may retain one value per room.
pub const JOIN_DATA_BYTES_MAX: usize = 2048;
/// Maximum length of a method name, in bytes.
const METHOD_BYTES_MAX: usize = 64;

/// A validated request. See `docs/reference/client-protocol.md` for the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request<'a> {
    /// Sends or changes a message.
    Send(SendRequest<'a>),
    /// Joins rooms, subject to the session's permissions.
    Join(Join<'a>),
    /// Joins the user's conversations and the rooms listed in the session token's `channels` and
    /// `subs` claims.
    JoinClaimed(Join<'a>),
    /// Joins a room, authorized by a token for that room. The reply has the multi-room format.
    JoinWithToken {
        id: Cow<'a, str>,
        room: JoinRoom,
        token: Hidden,
    },
    /// Replaces the token for a room that the session has joined.
    RenewRoomToken {
        id: Cow<'a, str>,
        room: RoomName,
        token: Hidden,
    },
    /// Leaves a room.
    Leave { id: Cow<'a, str>, room: RoomName },
    /// Acknowledges the inbox up to a position. There is no reply.
    Ack {
        /// `None` if this cluster did not issue the epoch, in which case nothing is acknowledged.
        position: Option<Position>,
    },
    /// Queries which of the given users are online.
    Presence {
        id: Cow<'a, str>,
        /// Up to [`RequestLimits::presence_users_max`] users. The reply uses the same order.
        users: Vec<UserId>,
        subscribe: Option<bool>,
    },
    /// Fetches a page of the users in a room.
    RoomPresence {
        id: Cow<'a, str>,
        room: RoomName,
        /// The last user on the previous page.
        after: Option<UserId>,
        /// Subscribes to or unsubscribes from changes. `None` leaves the subscription as is.
        subscribe: Option<bool>,
    },
    /// Queries which of a room's members are online.
    MembersPresence {
        id: Cow<'a, str>,
        room: RoomName,
        /// Subscribes to or unsubscribes from changes. `None` leaves the subscription as is.
        subscribe: Option<bool>,
    },
    /// Queries the clients in a room, or a user's sessions.
    Clients {
        id: Cow<'a, str>,
        stream: StreamKey,
        /// Whether the reply lists the clients, instead of only counting them.
        with_entries: bool,
    },
    /// Fetches a page of stored messages.
    History {
        id: Cow<'a, str>,
        /// The room, or `None` for the user's own inbox.
        room: Option<RoomName>,
        page: Page,
    },
    /// Fetches part of the user's room list.
    Rooms {
        id: Cow<'a, str>,
        selection: RoomSelection,
        /// Whether to include each room's tag.
        has_tags: bool,
    },
    /// Fetches a page of a room's members.
    Members {
        id: Cow<'a, str>,
        room: RoomName,
        query: MembersQuery,
    },
    /// Advances the user's read position in a room.
    Read {
        id: Cow<'a, str>,
        room: RoomName,
        /// `None` if this cluster did not issue the epoch, in which case nothing is marked as read.
        position: Option<Position>,
    },
    /// Calls a method.
    Call(Call<'a>),
    /// Replaces the session's token.
    Auth { id: Cow<'a, str>, token: Hidden },
    /// Requests a pong with the same ID.
    Ping { id: Option<Cow<'a, str>> },
}

impl Request<'_> {
    /// Returns the ID that the reply will carry.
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

    /// Returns the request's JSON body, if it has one.
    pub fn body(&self) -> Option<&str> {
        match self {
            Self::Send(SendRequest { body, .. }) | Self::Call(Call { body, .. }) => Some(body),
            _ => None,
        }
    }

    /// Returns `true` if the request does not count toward the message rate limit.
    pub fn is_rate_exempt(&self) -> bool {
        // Clients cannot send a `leave` without an ID. A protocol generates those after a request
        // that has already been counted.
        matches!(self, Self::Ack { .. } | Self::Ping { .. })
            || matches!(self, Self::Leave { id, .. } if id.is_empty())
    }
}

/// The delivery guarantee of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Qos {
    /// `"qos":0`: the message is delivered only to sessions that are currently connected.
    AtMostOnce,
    /// `"qos":1`: the message is stored until the recipient has it, and retries are deduplicated.
    AtLeastOnce,
}

impl Qos {
    /// Returns the guarantee to use if the sender does not specify one.
    pub fn default_for(to: &Recipient) -> Self {
        match to {
            Recipient::Stream(_) => Self::AtLeastOnce,
            Recipient::Everyone => Self::AtMostOnce,
        }
    }
}

/// A request to send or change a message, depending on [`SendMeta::kind`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendRequest<'a> {
    /// The ID chosen by the sender, 1-64 bytes long. With [`Qos::AtMostOnce`], it may be empty to
    /// suppress the receipt.
    pub id: Cow<'a, str>,
    pub to: Recipient,
    /// A JSON value, exactly as it was sent, nested at most
    /// [`BODY_DEPTH_MAX`](super::BODY_DEPTH_MAX) levels deep.
    pub body: Cow<'a, str>,
    pub qos: Qos,
    /// Whether to notify the sender when the recipient acknowledges the message. Requires a user as
    /// the recipient, and [`Qos::AtLeastOnce`].
    pub notify: bool,
    /// Whether the sending session also receives the message, if it is in the room.
    pub echo: bool,
    pub meta: SendMeta,
}

/// The metadata of a [`SendRequest`]. The default is a plain message with no metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SendMeta {
    pub byline: Byline,
    pub tags: Tags,
    pub kind: SendKind,
    /// Allowed only for a message or an edit. For an edit, `None` keeps the existing mentions.
    pub mentions: Option<MentionList>,
    /// Whether the message is excluded from unread counts. Not allowed for a change.
    pub is_silent: bool,
    /// The condition under which the client may send. Set by the session.
    pub condition: SendCondition,
    /// The session that a backend names as the sending one. See [`SendRequest::echo`].
    pub session: Option<SessionId>,
}

/// Whether a request creates a message or changes something.
///
/// A `target` is the ID of an existing message. Unless an `author` is given, it refers to one of
/// the sender's own messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum SendKind {
    /// A complete message.
    #[default]
    Message,
    /// An open message, which can be appended to. Its body is a string or a list of parts.
    Open(OpenTimeout),
    /// Replaces a message's body.
    Edit {
        /// The message ID.
        target: RequestId,
    },
    /// Deletes a message. The request body is `null`.
    Delete {
        /// The message ID.
        target: RequestId,
    },
    /// Appends to an open message. The request body is a string, or an object with `parts` and
    /// optionally `text`.
    Append {
        /// The message ID.
        target: RequestId,
        /// Whether this append completes the message.
        done: bool,
    },
    /// Closes an open message, keeping its current content. The request body is `null`.
    Cancel {
        /// The message ID.
        target: RequestId,
        /// The message's sender, if the request specifies one.
        author: Option<UserId>,
    },
    /// Adds or removes the sender's reaction to a room message. The request body is the reaction's
    /// name, as a JSON string.
    React {
        /// The message ID.
        target: RequestId,
        /// The message's sender, if the request specifies one.
        author: Option<UserId>,
        /// `true` to add the reaction, or `false` to remove it.
        is_on: bool,
    },
    /// Applies the request body as a patch to a room's data. Only backends can send this.
    RoomData,
    /// Patches the sender's preferences for a room. These requests are not passed to an
    /// application's handler.
    Prefs,
}

impl SendKind {
    /// Returns `true` if the request changes an existing message, room data or preferences.
    pub fn is_change(&self) -> bool {
        !matches!(self, Self::Message | Self::Open(_))
    }

    /// Returns `true` if the request creates an open message or appends to one.
    pub fn is_streaming(&self) -> bool {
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
    /// Creates a [`SendKind::RoomData`] or [`SendKind::Prefs`] request.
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

    /// Checks that the request's fields are consistent with its kind, and returns an error message
    /// if they are not.
    ///
    /// This also removes unnecessary JSON escapes from the content of an open message. Many
    /// libraries escape every non-ASCII character, which makes the text up to six times larger,
    /// both in memory and for each reader.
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
                return Err("only room messages can have reactions");
            }
            // Check the name again, because the backend or handler may have replaced the body.
            SendKind::React { .. }
                if !serde_json::from_str::<String>(&self.body)
                    .is_ok_and(|name| is_reaction_name(&name)) =>
            {
                return Err(
                    "a reaction name must be a string of 1 to 64 bytes, without control characters",
                );
            }
            _ if !is_stored => {
                return Err("open messages and changes need qos 1 and a user or room");
            }
            SendKind::Open(_) if !can_grow(&self.body) => {
                return Err("`open` needs a string or a list of objects as `body`");
            }
            SendKind::Append { .. } if !Addition::of(&self.body).is_valid() => {
                return Err(INVALID_APPEND);
            }
            kind if self.notify && kind.is_change() => return Err("a change cannot have `notify`"),
            _ => {}
        }
        if self.meta.kind.is_streaming()
            && let Cow::Owned(body) = unescaped(&self.body)
        {
            self.body = body.into();
        }
        Ok(())
    }
}

/// The error message for an append whose fields have the wrong types.
pub(super) const INVALID_APPEND: &str = "`text` must be a string, and `parts` a list of objects";

/// Validates the `timeout_s` of an open message.
pub fn checked_timeout(seconds: u64) -> Result<OpenTimeout, Rejection> {
    OpenTimeout::from_seconds(seconds).ok_or_else(|| {
        bad(format!(
            "`timeout_s` must be 1 to {}",
            OpenTimeout::SECONDS_MAX
        ))
    })
}

/// Validates the ID of the message that a change applies to.
pub fn checked_target(id: &str) -> Result<RequestId, Rejection> {
    if !is_request_id(id) {
        return Err(bad(format!(
            "`target` must be a string of 1 to {REQUEST_ID_BYTES_MAX} bytes"
        )));
    }
    Ok(id.into())
}

/// Validates the sender and ID of the message that a page is centered on.
pub fn checked_around(from: &str, id: &str) -> Result<MessageName, Rejection> {
    if !is_request_id(id) {
        return Err(bad(format!(
            "a message ID must be 1 to {REQUEST_ID_BYTES_MAX} bytes"
        )));
    }
    Ok(MessageName::new(checked_user(from)?.as_str(), id))
}

/// Validates a reaction name, and returns it encoded as a request body.
pub fn checked_reaction(name: &str) -> Result<String, Rejection> {
    if !is_reaction_name(name) {
        return Err(bad(format!(
            "`name` must be a string of 1 to {REACTION_NAME_BYTES_MAX} bytes, without control \
             characters"
        )));
    }
    Ok(serde_json::Value::from(name).to_string())
}

/// The information about a message's sender that recipients can see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Byline {
    /// The user ID.
    #[default]
    User,
    /// The user ID, the session ID and the info from the session's tokens. Only for client
    /// messages.
    Session,
    /// Nothing, if the protocol can omit the sender. Only for backend messages.
    Nobody,
}

impl SendMeta {
    /// Returns the message's metadata, without the session details that the router adds.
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
                .filter(|list| !list.0.is_empty() || self.kind.is_change()),
            change: self.kind.change(),
            ..Meta::default()
        }
    }
}

/// A request to join rooms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Join<'a> {
    pub id: Cow<'a, str>,
    /// Between 1 and [`RequestLimits::rooms_max`] distinct rooms.
    pub rooms: Vec<JoinRoom>,
    /// Whether the request used `room` instead of `rooms`, which determines the reply format.
    pub single: bool,
    /// When the request's token expires, in milliseconds since the Unix epoch. Set by the session.
    pub expires_at: Option<u64>,
    /// The token's `data` claim as JSON, to be returned to the client. Set by the session.
    pub token_data: Option<Arc<str>>,
}

impl<'a> Join<'a> {
    /// Creates a request whose reply has an entry for each room.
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

/// One room in a [`Join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRoom {
    pub room: RoomName,
    /// Replays the messages after this position. `None` replays nothing.
    pub since: Option<Resume>,
    /// A JSON value of up to [`JOIN_DATA_BYTES_MAX`] bytes, passed to the backend if it authorizes
    /// the join.
    pub data: Option<Arc<str>>,
    /// The reason that the client may not join the room. Set by the access check.
    pub rejected: Option<Rejection>,
    pub presence: JoinPresence,
    /// Whether the room is joined because the user is a member, rather than at the client's
    /// request.
    pub is_conversation: bool,
}

impl JoinRoom {
    /// Creates an entry with default options.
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

    /// Creates an entry for a room that the user is a member of.
    pub fn conversation(room: RoomName, since: Option<Resume>) -> Self {
        Self {
            is_conversation: true,
            ..Self::new(room, since)
        }
    }
}

/// A request to call a method on the handler or the backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call<'a> {
    pub id: Cow<'a, str>,
    /// The method name, up to 64 bytes. May be empty.
    pub method: Cow<'a, str>,
    /// The argument, a JSON value nested at most [`BODY_DEPTH_MAX`](super::BODY_DEPTH_MAX) levels
    /// deep.
    pub body: Cow<'a, str>,
}

/// Validates the method name of a [`Call`].
pub fn checked_method(method: Cow<'_, str>) -> Result<Cow<'_, str>, Rejection> {
    if method.len() > METHOD_BYTES_MAX {
        return Err(bad(format!(
            "`method` must be at most {METHOD_BYTES_MAX} bytes"
        )));
    }
    Ok(method)
}

/// A client message that is not a valid request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidRequest {
    /// The ID to reply with, if the message has a valid one.
    pub id: Option<String>,
    /// The error to reply with.
    pub rejection: Rejection,
    /// Whether the message is not recognizable as a request at all, which suggests that the client
    /// speaks a different protocol.
    pub is_malformed: bool,
}

impl InvalidRequest {
    /// Creates the error for a request with an invalid field.
    pub fn new(id: Option<String>, rejection: Rejection) -> Self {
        Self {
            id,
            rejection,
            is_malformed: false,
        }
    }

    /// Creates the error for a message that is not recognizable as a request.
    pub fn malformed(message: &'static str) -> Self {
        Self {
            id: None,
            rejection: bad(message),
            is_malformed: true,
        }
    }
}

/// Limits on the length of lists in a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// Maximum number of users in a `presence` request.
    pub presence_users_max: usize,
    /// Maximum number of rooms in a `join` request.
    pub rooms_max: usize,
}

/// Returns `true` if `id` is a valid request ID. Message IDs follow the same rule.
pub fn is_request_id(id: &str) -> bool {
    (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
}

/// Checks that a message's recipient, `qos` and `notify` are compatible, and returns an error
/// message if they are not.
pub fn check_qos(to: &Recipient, qos: Qos, notify: bool) -> Result<(), &'static str> {
    let is_to_user = matches!(to, Recipient::Stream(StreamKey::Inbox(_)));
    match (to, qos) {
        (Recipient::Everyone, Qos::AtLeastOnce) => Err("a message to everyone needs qos 0"),
        (_, Qos::AtMostOnce) if notify => Err("`notify` needs qos 1"),
        _ if notify && !is_to_user => Err("`notify` needs a user as the recipient"),
        _ => Ok(()),
    }
}

/// Validates a user ID from a request.
pub fn checked_user(name: &str) -> Result<UserId, Rejection> {
    UserId::new(name).map_err(|error| bad(format!("not a user id: {error}")))
}

/// Validates a room name from a request.
pub fn checked_room(name: &str) -> Result<RoomName, Rejection> {
    RoomName::new(name).map_err(|error| bad(format!("not a room: {error}")))
}

/// Validates a position from a request.
pub(crate) fn checked_position(epoch: &str, offset: u64) -> Result<Resume, Rejection> {
    if !is_epoch(epoch) {
        return Err(bad(
            "`epoch` must be a string of 1-64 characters from A-Z a-z 0-9 _ -",
        ));
    }
    if offset >= OFFSET_END {
        return Err(bad("`offset` must be an integer below 2^53"));
    }
    Ok(Resume::given(epoch, offset))
}

/// Creates a `bad_request` rejection.
pub fn bad(message: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection::new(ErrorCode::BadRequest, message)
}
