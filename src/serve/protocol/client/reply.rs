//! Replies to client requests, independent of any encoding.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use ringpost_common::error::{ErrorCode, MessageState, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use smallvec::SmallVec;
use smol_str::SmolStr;

use super::conversation::{Conversations, MemberPage};
use super::message::StoredMessage;
use super::page::Messages;
use super::presence::Clients;
use super::room::{RosterPage, Start};

/// Approximate JSON size of a reply, excluding its variable-length fields.
const REPLY_BYTES: usize = 56;
/// Approximate JSON size of a position, or of an error excluding its message.
const DETAIL_BYTES: usize = 56;
/// Approximate size of the punctuation around a name in a JSON list.
const ENTRY_BYTES: usize = 8;

/// The ID that a protocol assigned to a request. IDs of up to 23 bytes are stored inline.
pub type RequestId = SmolStr;

/// The IDs of requests that share an outcome. A single ID is stored inline.
pub type RequestIds = SmallVec<RequestId, 1>;

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallError {
    pub rejection: Rejection,
    /// The application's own error code, which the client receives instead of the rejection's.
    pub app_code: Option<Box<str>>,
}

impl CallError {
    /// Returns whether the call is safe to retry. Calls are not deduplicated, so one whose outcome
    /// is unknown is not.
    pub fn retry(&self) -> bool {
        self.rejection.code.retry() && self.rejection.code != ErrorCode::Unknown
    }
}

impl From<Rejection> for CallError {
    fn from(rejection: Rejection) -> Self {
        Self {
            rejection,
            app_code: None,
        }
    }
}

/// The result of sending a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// The transient (`qos` 0) message was dispatched to at least one session.
    Sent,
    /// The message was stored by the owner and its followers.
    Accepted {
        /// The number of replicas that have the message.
        replicas: u8,
        /// Whether the message is a duplicate of one that was already accepted.
        duplicate: bool,
    },
    /// The message was rejected, or its outcome is unknown.
    Failed {
        /// The error code, which also determines whether to retry.
        code: ErrorCode,
        /// A human-readable description.
        message: Cow<'static, str>,
        /// See [`Rejection::retry_after`].
        retry_after: Option<Duration>,
        /// See [`Rejection::state`].
        state: Option<MessageState>,
    },
}

impl Receipt {
    /// Returns how long to wait before retrying, if the node was overloaded.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Sent | Self::Accepted { .. } => None,
            Self::Failed { retry_after, .. } => *retry_after,
        }
    }
}

impl From<Rejection> for Receipt {
    fn from(rejection: Rejection) -> Self {
        Self::Failed {
            code: rejection.code,
            message: rejection.message,
            retry_after: rejection.retry_after,
            state: rejection.state,
        }
    }
}

impl From<ErrorCode> for Receipt {
    fn from(code: ErrorCode) -> Self {
        Rejection::from(code).into()
    }
}

/// The result for one room in a multi-room `join`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedRoom {
    pub room: RoomName,
    pub outcome: Result<Start, Rejection>,
}

/// The reply to the request identified by `id`. See `docs/reference/client-protocol.md` for the
/// fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Receipts for one or more messages with the same outcome.
    Receipts { ids: RequestIds, receipt: Receipt },
    /// A request failed, and none of the more specific variants applies.
    Failed { id: RequestId, rejection: Rejection },
    /// A call failed.
    CallFailed { id: RequestId, error: CallError },
    /// The request's token has expired. The client can retry with a new one.
    TokenExpired { id: RequestId, rejection: Rejection },
    /// A `join` failed because the session or its user would exceed the room limit.
    OverLimit { id: RequestId, rejection: Rejection },
    /// A history or presence request failed because an access rule disables it for everyone.
    Disabled { id: RequestId, rejection: Rejection },
    /// The session joined the single room that it requested.
    Joined { id: RequestId, start: Start },
    /// The results of a multi-room `join`, in request order.
    JoinedAll {
        id: RequestId,
        rooms: Vec<JoinedRoom>,
        /// See [`Join::expires_at`](super::Join::expires_at).
        expires_at: Option<u64>,
        /// See [`Join::token_data`](super::Join::token_data).
        token_data: Option<Arc<str>>,
        /// The first messages after the client's position. Set only if a single room was requested
        /// and the client expects them in the reply.
        missed: Vec<StoredMessage>,
    },
    /// The session is no longer in the room, or never was.
    Left { id: RequestId },
    /// The online status of each requested user. If a user appears more than once, the first entry
    /// wins.
    Presence {
        id: RequestId,
        online: Vec<(UserId, bool)>,
    },
    /// A page of the users in a room.
    RoomPresence {
        id: RequestId,
        room: RoomName,
        page: RosterPage,
    },
    /// The clients in a stream.
    Clients { id: RequestId, clients: Clients },
    /// A page of a stream's stored messages.
    History {
        id: RequestId,
        stream: StreamKey,
        page: Messages,
    },
    /// A page of the user's room list.
    Rooms { id: RequestId, page: Conversations },
    /// A page of a room's members.
    Members {
        id: RequestId,
        room: RoomName,
        page: MemberPage,
    },
    /// The result of a call, as JSON.
    Result { id: RequestId, body: Box<str> },
    /// A new token was accepted. `expires_at` is its expiry in milliseconds since the Unix epoch,
    /// if it has one.
    Renewed {
        id: RequestId,
        /// The room that the token is for, or `None` for the session's token.
        room: Option<RoomName>,
        expires_at: Option<u64>,
        /// Whether the new session token's `channels` and `subs` claims list different channels
        /// than the previous token's.
        channels_changed: bool,
    },
    /// The reply to a `ping`.
    Pong { id: Option<RequestId> },
}

impl Reply {
    /// Returns the IDs of the requests that this reply completes.
    pub fn ids(&self) -> &[RequestId] {
        match self {
            Self::Receipts { ids, .. } => ids,
            Self::Pong { id } => id.as_slice(),
            Self::Failed { id, .. }
            | Self::CallFailed { id, .. }
            | Self::TokenExpired { id, .. }
            | Self::OverLimit { id, .. }
            | Self::Disabled { id, .. }
            | Self::Joined { id, .. }
            | Self::JoinedAll { id, .. }
            | Self::Left { id }
            | Self::Presence { id, .. }
            | Self::RoomPresence { id, .. }
            | Self::Clients { id, .. }
            | Self::History { id, .. }
            | Self::Rooms { id, .. }
            | Self::Members { id, .. }
            | Self::Result { id, .. }
            | Self::Renewed { id, .. } => std::slice::from_ref(id),
        }
    }

    /// Returns the approximate JSON size of the reply, in bytes.
    pub fn size(&self) -> usize {
        let name = |user: &UserId| ENTRY_BYTES + user.as_str().len();
        let content = match self {
            Self::Receipts {
                receipt: Receipt::Failed { message, .. },
                ..
            } => DETAIL_BYTES + message.len(),
            Self::Receipts { .. }
            | Self::Left { .. }
            | Self::Renewed { .. }
            | Self::Pong { .. } => 0,
            Self::Failed { rejection, .. }
            | Self::CallFailed {
                error: CallError { rejection, .. },
                ..
            }
            | Self::OverLimit { rejection, .. }
            | Self::Disabled { rejection, .. }
            | Self::TokenExpired { rejection, .. } => DETAIL_BYTES + rejection.message.len(),
            Self::Joined { .. } => DETAIL_BYTES,
            Self::JoinedAll {
                rooms,
                token_data,
                missed,
                ..
            } => {
                let data = token_data.as_deref().map(str::len);
                let missed = missed
                    .iter()
                    .map(|stored| DETAIL_BYTES + stored.message.size());
                rooms
                    .iter()
                    .map(JoinedRoom::size)
                    .chain(missed)
                    .chain(data)
                    .sum()
            }
            Self::Presence { online, .. } => online.iter().map(|(user, _)| name(user)).sum(),
            Self::Clients { clients, .. } => clients.size(),
            Self::RoomPresence { room, page, .. } => {
                room.as_str().len() + page.users.iter().map(name).sum::<usize>()
            }
            Self::History { stream, page, .. } => {
                DETAIL_BYTES
                    + page
                        .messages
                        .iter()
                        .map(|stored| stored.size(stream))
                        .sum::<usize>()
            }
            Self::Rooms { page, .. } => page.size(),
            Self::Members { room, page, .. } => room.as_str().len() + page.size(),
            Self::Result { body, .. } => body.len(),
        };
        let ids = self.ids();
        ids.len().max(1) * (REPLY_BYTES + content) + ids.iter().map(RequestId::len).sum::<usize>()
    }
}

impl JoinedRoom {
    fn size(&self) -> usize {
        let error = self
            .outcome
            .as_ref()
            .err()
            .map_or(0, |rejection| rejection.message.len());
        ENTRY_BYTES + DETAIL_BYTES + self.room.as_str().len() + error
    }
}
