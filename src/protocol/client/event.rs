//! What a node tells clients without being asked, other than messages, in no particular encoding.

use std::sync::Arc;

use ringpost_base::error::Rejection;
use ringpost_base::id::{NodeId, RoomName, SessionId, StreamKey, UserId};
use ringpost_chat::{Data, Position, Prefs};
use serde::Serialize;

use super::conversation::START_BYTES;
use super::presence::ClientChanges;
use super::reply::RequestId;
use super::room::Start;
use super::shared::Shared;
use crate::api::sessions::Subscription;

/// About the size of an event in JSON without its names and texts, in bytes.
const EVENT_BYTES: usize = 64;
/// About the further size of a [`Welcome`] in JSON, in bytes.
const WELCOME_BYTES: usize = 128;

/// The explanation of [`Event::EventsDropped`], for people.
pub const EVENTS_DROPPED: &str =
    "events were dropped: ask for `presence`, `members` and `rooms` again";

/// The explanation of [`Event::Unsubscribed`], for people.
pub(super) const UNSUBSCRIBED: &str = "a backend has removed the session from the room";

/// Why a client should connect to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Another node has become the owner of the user.
    Moved,
    /// This node is about to stop.
    Drain,
    /// The client connected to a node that does not own the user.
    NotOwner,
}

/// The first event of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    pub user: UserId,
    pub session: SessionId,
    pub node: NodeId,
    /// Where the replay of the inbox starts.
    pub start: Option<Start>,
    /// The mean time between two pings of the node.
    pub heartbeat_ms: u64,
    /// Maximum size of a message from the client, in bytes.
    pub message_bytes_max: usize,
    /// The time for which the repeat of a change is recognised.
    pub dedupe_window_ms: u64,
    /// When the session's token expires, in milliseconds since the Unix epoch, if ever.
    pub expires_at: Option<u64>,
}

/// A backend or a membership has added a session to a room. The room's messages follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscribed {
    pub terms: Arc<Subscription>,
    pub start: Start,
    /// The user is a member, so its next sessions get the room, too.
    pub is_conversation: bool,
}

/// A change that clients are told of. docs/reference/client-protocol.md describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The session is accepted.
    Welcome(Box<Welcome>),
    /// A user has joined or left a room that the session is in.
    Member {
        room: RoomName,
        user: UserId,
        joined: bool,
    },
    /// A user has become a member of a room, or is no longer one.
    Membership {
        room: RoomName,
        user: UserId,
        is_member: bool,
        /// Set only for the member's own sessions, which get the messages after this position.
        start: Option<Position>,
    },
    /// A member has read a room up to a position.
    Read {
        room: RoomName,
        user: UserId,
        position: Position,
    },
    /// A room of which the user is a member has this data now.
    RoomData { room: RoomName, data: Data },
    /// The user has these settings for a room now.
    Prefs { room: RoomName, prefs: Prefs },
    /// Clients have joined or left a stream in which the session is a follower.
    Clients(Shared<ClientChanges>),
    /// A user whose presence the session follows has come or gone.
    UserChanged { user: UserId, online: bool },
    /// The users have changed in a room whose presence the session follows.
    RoomChanged {
        room: RoomName,
        count: u64,
        /// The user who has joined (`true`) or left, if known.
        who: Option<(UserId, bool)>,
    },
    /// A backend or a membership has added the session to a room.
    Subscribed(Box<Subscribed>),
    /// A backend has removed the session, whose user is `user`, from a room.
    Unsubscribed { room: RoomName, user: UserId },
    /// A backend has changed when the session expires: to this time in milliseconds since the Unix epoch, or to never.
    ExpiryChanged { expires_at: Option<u64> },
    /// The session's own right to a room has ended, but it stays in the room because
    /// its user is a member. That right does not expire.
    KeptAsMember(RoomName),
    /// `user` has acknowledged the message `id`, whose sender wanted to know.
    Delivered { id: RequestId, user: UserId },
    /// The session's token expires after this time.
    TokenExpiring { in_ms: u64 },
    /// The client should connect to `url`.
    Redirect {
        url: String,
        reason: Reason,
        /// Time to stay on this connection.
        after_ms: Option<u64>,
    },
    /// A request without an id has failed.
    Error(Rejection),
    /// The session was removed from a room. With the code
    /// [`Unknown`](ringpost_base::error::ErrorCode::Unknown) it is still there, but may have missed messages.
    RoomError {
        room: RoomName,
        rejection: Rejection,
    },
    /// The session has lost a presence subscription.
    PresenceError {
        key: StreamKey,
        rejection: Rejection,
    },
    /// The client has all messages of a quiet stream up to a position, which stays valid for about `valid_ms` milliseconds.
    Position {
        stream: StreamKey,
        position: Position,
        valid_ms: u64,
    },
    /// Events were dropped, because the client reads too slowly or its node has missed them.
    EventsDropped,
}

impl Event {
    /// Returns about the size of the event in JSON, in bytes.
    pub fn size(&self) -> usize {
        let texts = match self {
            Self::Welcome(welcome) => WELCOME_BYTES + welcome.user.as_str().len(),
            Self::Member { room, user, .. } => room.as_str().len() + user.as_str().len(),
            Self::Membership {
                room, user, start, ..
            } => room.as_str().len() + user.as_str().len() + start.map_or(0, |_| START_BYTES),
            Self::Read { room, user, .. } => {
                EVENT_BYTES + room.as_str().len() + user.as_str().len()
            }
            Self::RoomData { room, data }
            | Self::Prefs {
                room,
                prefs: Prefs { data, .. },
            } => room.as_str().len() + data.size(),
            Self::Clients(changes) => changes.size(),
            Self::UserChanged { user, .. } => user.as_str().len(),
            Self::RoomChanged { room, who, .. } => {
                room.as_str().len() + who.as_ref().map_or(0, |(user, _)| user.as_str().len())
            }
            Self::Delivered { id, user } => id.len() + user.as_str().len(),
            Self::Subscribed(subscribed) => {
                EVENT_BYTES
                    + subscribed.terms.room.as_str().len()
                    + subscribed.terms.data.as_deref().map_or(0, str::len)
            }
            Self::Unsubscribed { room, user } => {
                EVENT_BYTES + UNSUBSCRIBED.len() + 2 * room.as_str().len() + user.as_str().len()
            }
            Self::TokenExpiring { .. } | Self::ExpiryChanged { .. } => 0,
            Self::KeptAsMember(room) => room.as_str().len(),
            Self::Redirect { url, .. } => url.len(),
            Self::Error(rejection) => rejection.message.len(),
            Self::RoomError { room, rejection } => room.as_str().len() + rejection.message.len(),
            Self::PresenceError { key, rejection } => key.as_str().len() + rejection.message.len(),
            Self::Position { stream, .. } => stream.as_str().len(),
            Self::EventsDropped => EVENTS_DROPPED.len(),
        };
        EVENT_BYTES + texts
    }
}
