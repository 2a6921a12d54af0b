//! How things end: error codes and close codes for clients, the states of messages, outcomes of requests between nodes, and the end of a node.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use crate::id::{Generation, NodeId};

/// Why a client's request failed. `error.code` has the name in `snake_case`.
///
/// With the feature `server`, `ErrorCode::value_variants()` lists all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "server", derive(clap::ValueEnum))]
pub enum ErrorCode {
    /// Invalid JSON, or a missing or wrong field.
    BadRequest,
    /// The server does not support the request.
    Unsupported,
    /// The recipient has no session. Definite: the message was not delivered.
    Offline,
    /// The node that could deliver or store the message is unreachable. Definite: nothing was delivered or stored.
    Unreachable,
    /// No answer before the deadline. The message may or may not have been delivered.
    Unknown,
    /// The recipient's inbox, or the memory for inboxes on its node, is full. Definite: the message was not stored.
    InboxFull,
    /// The sender has used this id for another recipient. Definite: the message was not stored.
    IdReused,
    /// The body is larger than the server's limit.
    TooLarge,
    /// Too many messages per second.
    RateLimited,
    /// The user lacks the right.
    NotAllowed,
    /// The message that a change is about is not stored, or is deleted.
    NotFound,
    /// An append or a cancel is about a message that is not open.
    Closed,
}

impl ErrorCode {
    /// The number of codes.
    pub(crate) const COUNT: usize = Self::Closed as usize + 1;

    /// The code on the wire.
    pub const fn as_str(self) -> &'static str {
        self.row().0
    }

    /// Returns true if the same request may succeed later.
    pub const fn retry(self) -> bool {
        self.row().2
    }

    /// The message for clients if there is no more specific one.
    pub const fn message(self) -> &'static str {
        self.row().3
    }

    /// The HTTP status in the API for backends.
    pub const fn status(self) -> u16 {
        self.row().1
    }

    /// Name, HTTP status, retry and message of each code.
    const fn row(self) -> (&'static str, u16, bool, &'static str) {
        match self {
            Self::BadRequest => ("bad_request", 400, false, "the request is not well formed"),
            Self::Unsupported => ("unsupported", 501, false, UNSUPPORTED),
            Self::Offline => ("offline", 404, true, "the user has no session"),
            Self::Unreachable => ("unreachable", 503, true, UNREACHABLE),
            Self::Unknown => ("unknown", 504, true, UNKNOWN),
            Self::InboxFull => ("inbox_full", 507, true, "the recipient's inbox is full"),
            Self::IdReused => ("id_reused", 409, false, ID_REUSED),
            Self::TooLarge => ("too_large", 413, false, "the message is too large"),
            Self::RateLimited => ("rate_limited", 429, true, "too many messages"),
            Self::NotAllowed => ("not_allowed", 403, false, "not allowed"),
            Self::NotFound => ("not_found", 404, false, "there is no such message"),
            Self::Closed => ("closed", 409, false, "the message is not open"),
        }
    }
}

const UNSUPPORTED: &str = "this server does not support that";
const ID_REUSED: &str = "this id was used for another recipient";
const UNREACHABLE: &str = "the user's node, or enough nodes to keep it, could not be reached; nothing was delivered or kept";
const UNKNOWN: &str = "no answer in time; it may or may not have been delivered";

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The state of a message that changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageState {
    /// Its body is a string or a list of parts, and takes appends.
    Open,
    /// It was open, and was stopped before its end.
    Cancelled,
    /// Its sender has replaced the body.
    Edited,
    /// Its sender has deleted it. The body is `null`.
    Deleted,
    /// It was open, and got no append within its timeout or may have lost one.
    TimedOut,
}

impl MessageState {
    /// All states, in the order of their declaration.
    pub const ALL: [Self; 5] = [
        Self::Open,
        Self::Cancelled,
        Self::Edited,
        Self::Deleted,
        Self::TimedOut,
    ];

    /// Returns the name that clients and backends see.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Cancelled => "cancelled",
            Self::Edited => "edited",
            Self::Deleted => "deleted",
            Self::TimedOut => "timed_out",
        }
    }
}

/// The refusal of a request, for its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The code, which also tells whether to retry ([`ErrorCode::retry`]).
    pub code: ErrorCode,
    /// Description for people.
    pub message: Cow<'static, str>,
    /// The node is overloaded and has done nothing. The client should repeat the request after this time.
    pub retry_after: Option<Duration>,
    /// With [`ErrorCode::Closed`]: the state of the message, unless it is complete.
    pub state: Option<MessageState>,
}

impl Rejection {
    /// Creates a refusal.
    pub fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            message: message.into(),
            retry_after: None,
            state: None,
        }
    }

    /// Tells the client when to repeat the request: `retry_after_ms`, and in HTTP also `Retry-After`.
    ///
    /// Ringpost's own clients then hold back all their requests for this time, and repeat the refused one by themselves.
    /// So it is only for a request that has had no effect.
    #[must_use]
    pub fn with_retry_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(wait);
        self
    }
}

impl From<ErrorCode> for Rejection {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.message())
    }
}

/// The outcome of a request inside the cluster. Clients see it as a receipt or an [`ErrorCode`].
///
/// Every variant except `Done`, `Repeated` and `Unknown` means that nothing was done, although a removal may be done in part.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was carried out. An envelope has reached at least one session.
    Done,
    /// The recipient has no session.
    Offline,
    /// The node that could do it cannot be reached.
    Unreachable,
    /// The request may or may not have been carried out.
    Unknown,
    /// Another node owns the user, as far as the receiver knows.
    NotOwner,
    /// The receiver cannot do it yet. A retry after a short time makes sense.
    Busy,
    /// The previous message has not arrived.
    OutOfOrder,
    /// The user's inbox has as many unread messages as its limits allow.
    InboxFull,
    /// The sender has filled its share of the user's inbox.
    OverInboxShare,
    /// The owner's node has no memory left for stored messages.
    NodeFull,
    /// The sender has filled its share of that memory.
    OverNodeShare,
    /// The room got too many messages within the time in which repeats are recognised.
    RateLimited,
    /// The user has the maximum number of sessions.
    TooMany,
    /// The message was accepted before.
    Repeated,
    /// The target of a change is not stored, or is deleted.
    NotFound,
    /// The target of an append or a cancel is not open. It has this state, or is complete.
    Closed(Option<MessageState>),
    /// An append has parts for a string, or text for a list whose last part has none.
    WrongForm,
    /// A change would make its target larger than a message may be.
    TooLarge,
    /// A change of the sender's membership has ended its right to send.
    NotAllowed,
    /// A backend's patch is about a room without members, or about a user who is no member.
    NoMember,
    /// A patch would make its data larger than that may be.
    DataTooLarge,
    /// A message has as many reactions as it may have: of one user, with different names, or in all.
    TooManyReactions,
}

impl Outcome {
    /// Returns true if a repeat would be refused, too: a change does not fit its target, or the sender has no right.
    pub fn is_lasting_rejection(self) -> bool {
        matches!(
            self,
            Self::NotFound
                | Self::Closed(_)
                | Self::WrongForm
                | Self::TooLarge
                | Self::NotAllowed
                | Self::NoMember
                | Self::DataTooLarge
                | Self::TooManyReactions
        )
    }
}

/// The WebSocket close codes that a node sends. Clients reconnect (with jitter) after codes below
/// 4500, and do not after the others.
///
/// With the feature `server`, `CloseCode::value_variants()` lists all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "server", derive(clap::ValueEnum))]
#[repr(u16)]
pub enum CloseCode {
    /// Normal end.
    Normal = 1000,
    /// The node is going away.
    GoingAway = 1001,
    /// RFC 6455: protocol violation.
    Protocol = 1002,
    /// RFC 6455: a text message with invalid UTF-8.
    InvalidUtf8 = 1007,
    /// RFC 6455: a message over the size limit.
    TooBig = 1009,
    /// The handler of the session failed.
    Internal = 1011,
    /// The node restarts and knows no other node for the client.
    Restart = 1012,
    /// Overloaded, or the user's owner cannot be reached: try again later.
    TryLater = 1013,
    /// Redirected. The `redirect` message before the close names the node.
    Redirect = 4307,
    /// The claims that the backend gave at the login have expired. A new connection asks it again.
    LoginExpired = 4401,
    /// The client sent nothing within the heartbeat time.
    HeartbeatMissed = 4408,
    /// The client reads too slowly.
    TooSlow = 4413,
    /// The client keeps exceeding its rate limit.
    RateLimited = 4429,
    /// Ten invalid messages in a row.
    NotTheProtocol = 4500,
    /// The client is not authenticated.
    Unauthorized = 4501,
    /// The origin or the user is not allowed.
    NotAllowed = 4503,
    /// The user has the maximum number of sessions.
    TooManySessions = 4509,
    /// A backend has disconnected the user.
    Disconnected = 4510,
    /// A newer session of the user has replaced this one.
    Replaced = 4511,
}

impl CloseCode {
    /// The number on the wire.
    pub const fn number(self) -> u16 {
        self as u16
    }
}

/// Returns whether a close frame may have this code: one of the IANA registry except those for local use (1005, 1006,
/// 1015) and the undefined 1004, or one of the ranges for libraries and applications.
#[doc(hidden)]
pub const fn close_code_is_valid(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}

/// Returns true if a client should reconnect after this code. Only the codes from 4500 on are
/// final: a proxy can send any standard code on its own.
pub const fn close_means_reconnect(code: u16) -> bool {
    code < 4500
}

/// Why a running node has ended by itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// A process with this node's id has started later.
    #[error(
        "another process took over the node id {id}: it is at {peer} and was started later, so this one ends"
    )]
    Replaced {
        /// The shared id.
        id: NodeId,
        /// The other process's generation.
        by: Generation,
        /// The other process's `host:port` for nodes.
        peer: String,
    },
    /// A bug in Ringpost has caused a panic in a task that the node needs, or under a lock. The node has stopped as in a
    /// crash, and its sockets are closed. A new node can be started in its place.
    #[error("the node has failed by a panic in its task \"{task}\": {message}")]
    Panicked {
        /// The task that could not go on.
        task: &'static str,
        /// The message of the panic.
        message: String,
    },
}
