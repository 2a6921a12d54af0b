//! Server-initiated events other than messages, independent of any encoding.

use std::sync::Arc;

use ringpost_base::id::NodeId;
use ringpost_chat::{Data, Position, Prefs};
use ringpost_common::error::Rejection;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use serde::Serialize;

use super::conversation::START_BYTES;
use super::presence::ClientChanges;
use super::reply::RequestId;
use super::room::{Start, Subscription};
use super::shared::Shared;

/// Approximate JSON size of an event, excluding its variable-length fields.
const EVENT_BYTES: usize = 64;
/// Approximate additional JSON size of a [`Welcome`].
const WELCOME_BYTES: usize = 128;

/// The error message for [`Event::EventsDropped`].
pub const EVENTS_DROPPED: &str =
    "events were dropped: request `presence`, `members` and `rooms` again";

/// The error message for [`Event::Unsubscribed`].
pub(super) const UNSUBSCRIBED: &str = "a backend has removed the session from the room";

/// The reason that a client is redirected to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// Another node has become the user's owner, or has fewer clients.
    Moved,
    /// This node is shutting down.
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
    /// The position from which the inbox is replayed.
    pub start: Option<Start>,
    /// The mean interval between pings from the node.
    pub heartbeat_ms: u64,
    /// The maximum size of a message from the client, in bytes.
    pub message_bytes_max: usize,
    /// How long a retried change is still recognized as a duplicate.
    pub dedupe_window_ms: u64,
    /// When the session's token expires, in milliseconds since the Unix epoch. `None` if it does
    /// not expire.
    pub expires_at: Option<u64>,
}

/// The details of a server-side subscription, created by a backend or by the user's membership. The
/// room's messages follow this event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscribed {
    pub terms: Arc<Subscription>,
    pub start: Start,
    /// Whether the user is a member, in which case future sessions are subscribed as well.
    pub is_conversation: bool,
}

/// A notification that the node pushes to a client. See `docs/reference/client-protocol.md` for the
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The session has been established.
    Welcome(Box<Welcome>),
    /// A user joined or left a room that the session is in.
    Member {
        room: RoomName,
        user: UserId,
        joined: bool,
    },
    /// A user was added to or removed from a room's members.
    Membership {
        room: RoomName,
        user: UserId,
        is_member: bool,
        /// The position after which the session receives the room's messages. Set only for the
        /// member's own sessions.
        start: Option<Position>,
    },
    /// The read positions of these members advanced. There is at least one.
    Read {
        room: RoomName,
        reads: Vec<(UserId, Position)>,
    },
    /// The data of one of the user's conversations changed.
    RoomData { room: RoomName, data: Data },
    /// The user's preferences for a room changed.
    Prefs { room: RoomName, prefs: Prefs },
    /// Clients joined or left a stream that the session
    /// [follows](super::presence::ProfileFields::follows).
    Clients(Shared<ClientChanges>),
    /// A user in the session's presence subscriptions came online or went offline.
    UserChanged { user: UserId, online: bool },
    /// The users of a room in the session's presence subscriptions changed.
    RoomChanged {
        room: RoomName,
        count: u64,
        /// The user who joined (`true`) or left (`false`), if known.
        who: Option<(UserId, bool)>,
    },
    /// The session was subscribed to a room by a backend or through a membership.
    Subscribed(Box<Subscribed>),
    /// A backend removed the session from a room. `user` is the session's user.
    Unsubscribed { room: RoomName, user: UserId },
    /// A backend changed the session's expiry, given in milliseconds since the Unix epoch. `None`
    /// means that it no longer expires.
    ExpiryChanged { expires_at: Option<u64> },
    /// The session's own permission for a room has lapsed, but it stays subscribed because its user
    /// is a member. Access through membership does not expire.
    KeptAsMember(RoomName),
    /// `user` acknowledged message `id`, whose sender requested a delivery notification.
    Delivered { id: RequestId, user: UserId },
    /// The session's token expires in `in_ms` milliseconds.
    TokenExpiring { in_ms: u64 },
    /// The client should open a new connection, and then close this one.
    Redirect {
        /// Where to connect. `None` means the URL that the client was configured with.
        url: Option<String>,
        reason: Reason,
        /// How long the client should stay on this connection first.
        after_ms: Option<u64>,
    },
    /// A request without an ID failed.
    Error(Rejection),
    /// The session was removed from a room. If the code is
    /// [`Unknown`](ringpost_common::error::ErrorCode::Unknown), the session is still subscribed but
    /// may have missed messages.
    RoomError {
        room: RoomName,
        rejection: Rejection,
    },
    /// One of the session's presence subscriptions ended.
    PresenceError {
        key: StreamKey,
        rejection: Rejection,
    },
    /// Refreshes the client's position in an idle stream. The client has every message up to
    /// `position`, which stays valid for about `valid_ms` milliseconds.
    Position {
        stream: StreamKey,
        position: Position,
        valid_ms: u64,
    },
    /// Events were dropped, either because the client reads too slowly or because its node missed
    /// them.
    EventsDropped,
}

impl Event {
    /// Returns the approximate JSON size of the event, in bytes.
    pub fn size(&self) -> usize {
        let variable_bytes = match self {
            Self::Welcome(welcome) => WELCOME_BYTES + welcome.user.as_str().len(),
            Self::Member { room, user, .. } => room.as_str().len() + user.as_str().len(),
            Self::Membership {
                room, user, start, ..
            } => room.as_str().len() + user.as_str().len() + start.map_or(0, |_| START_BYTES),
            Self::Read { room, reads } => {
                let sizes = reads.iter().map(|(user, _)| user.as_str().len());
                room.as_str().len() + reads.len() * EVENT_BYTES + sizes.sum::<usize>()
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
            Self::Redirect { url, .. } => url.as_ref().map_or(0, String::len),
            Self::Error(rejection) => rejection.message.len(),
            Self::RoomError { room, rejection } => room.as_str().len() + rejection.message.len(),
            Self::PresenceError { key, rejection } => key.as_str().len() + rejection.message.len(),
            Self::Position { stream, .. } => stream.as_str().len(),
            Self::EventsDropped => EVENTS_DROPPED.len(),
        };
        EVENT_BYTES + variable_bytes
    }
}
