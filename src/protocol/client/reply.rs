//! The answers to a client's requests, in no particular encoding.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, MessageState, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use smallvec::SmallVec;
use smol_str::SmolStr;

use super::conversation::{Conversations, MemberPage};
use super::message::StoredMessage;
use super::page::Messages;
use super::presence::Clients;
use super::room::{RosterPage, Start};

/// About the size of a reply in JSON without its variable parts, in bytes.
const REPLY_BYTES: usize = 56;
/// About the size of an error or a position in JSON without its text, in bytes.
const DETAIL_BYTES: usize = 56;
/// About the size of the punctuation around a name in a list, in bytes.
const ENTRY_BYTES: usize = 8;

/// The id that a protocol has given to a request. It needs no allocation up to 23 bytes.
pub type RequestId = SmolStr;

/// The ids of requests with one outcome. A single one needs no allocation.
pub type RequestIds = SmallVec<[RequestId; 1]>;

/// The result of sending a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Receipt {
    /// The message went to at least one session and was not stored (qos 0).
    Sent,
    /// The owner and its replicas have stored the message.
    Accepted {
        /// The number of nodes that have it.
        copies: u8,
        /// The message repeats one that was accepted before.
        duplicate: bool,
    },
    /// The message was refused, or its outcome is unknown.
    Failed {
        /// The reason, which also tells whether to retry.
        code: ErrorCode,
        /// Description for people.
        message: Cow<'static, str>,
        /// See [`Rejection::retry_after`].
        retry_after: Option<Duration>,
        /// See [`Rejection::state`].
        state: Option<MessageState>,
    },
}

impl Receipt {
    /// Returns the time after which an overloaded node wants the message again.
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

/// The outcome of a `join` for one room of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedRoom {
    pub room: RoomName,
    pub outcome: Result<Start, Rejection>,
}

/// The answer to the request `id`. docs/reference/client-protocol.md describes the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The same outcome for one or more messages.
    Receipts { ids: RequestIds, receipt: Receipt },
    /// Any request has failed.
    Failed { id: RequestId, rejection: Rejection },
    /// A call has failed. It must not be repeated after [`ErrorCode::Unknown`], because nothing recognises a repeat.
    CallFailed { id: RequestId, rejection: Rejection },
    /// The token in a request has expired. The client may get another one and try again.
    TokenExpired { id: RequestId, rejection: Rejection },
    /// A `join` has failed, because the session or its user would be in too many rooms.
    OverLimit { id: RequestId, rejection: Rejection },
    /// A request for history or presence has failed, because a rule gives that to nobody.
    TurnedOff { id: RequestId, rejection: Rejection },
    /// The session is in the one room that it has named.
    Joined { id: RequestId, start: Start },
    /// The outcomes for a list of rooms, in the order of the request.
    JoinedAll {
        id: RequestId,
        rooms: Vec<JoinedRoom>,
        /// See [`Join::expires_at`](super::Join::expires_at).
        expires_at: Option<u64>,
        /// See [`Join::token_data`](super::Join::token_data).
        token_data: Option<Arc<str>>,
        /// The first messages after the client's position, if the list has one room and the client expects them here.
        missed: Vec<StoredMessage>,
    },
    /// The session is not in the room.
    Left { id: RequestId },
    /// The users, and whether each is online. If a user is repeated, the first entry counts.
    Presence {
        id: RequestId,
        online: Vec<(UserId, bool)>,
    },
    /// Some of the users in a room.
    RoomPresence {
        id: RequestId,
        room: RoomName,
        page: RosterPage,
    },
    /// The clients of a stream.
    Clients { id: RequestId, clients: Clients },
    /// Some of the stored messages of a stream.
    History {
        id: RequestId,
        stream: StreamKey,
        page: Messages,
    },
    /// Some of the rooms of which the user is a member.
    Rooms { id: RequestId, page: Conversations },
    /// Some of the members of a room.
    Members {
        id: RequestId,
        room: RoomName,
        page: MemberPage,
    },
    /// The result of a call, a JSON value.
    Result { id: RequestId, body: Box<str> },
    /// A fresh token is valid. It expires at this time in milliseconds since the Unix epoch, if ever.
    Renewed {
        id: RequestId,
        /// The room that the token is for; `None` for the session's token.
        room: Option<RoomName>,
        expires_at: Option<u64>,
        /// The session's token names other channels in `channels` and `subs` than the one before.
        has_other_channels: bool,
    },
    /// The answer to a `ping`.
    Pong { id: Option<RequestId> },
}

impl Reply {
    /// Returns the ids of the requests that this answers.
    pub fn ids(&self) -> &[RequestId] {
        match self {
            Self::Receipts { ids, .. } => ids,
            Self::Pong { id } => id.as_slice(),
            Self::Failed { id, .. }
            | Self::CallFailed { id, .. }
            | Self::TokenExpired { id, .. }
            | Self::OverLimit { id, .. }
            | Self::TurnedOff { id, .. }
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

    /// Returns about the size of the reply in JSON, in bytes.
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
            | Self::CallFailed { rejection, .. }
            | Self::OverLimit { rejection, .. }
            | Self::TurnedOff { rejection, .. }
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
