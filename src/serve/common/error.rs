//! Error and status types.
//!
//! [`ErrorCode`], [`Rejection`], [`MessageState`] and [`CloseCode`] are part of the client
//! protocol.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

/// The reason that a client's request failed. On the wire, this is `error.code` in `snake_case`.
///
/// With the `node` feature, `ErrorCode::value_variants()` lists all codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "node", derive(clap::ValueEnum))]
pub enum ErrorCode {
    /// The request is not valid JSON, or a field is missing or invalid.
    BadRequest,
    /// The server does not support the request.
    Unsupported,
    /// The recipient has no session. The message was not delivered.
    Offline,
    /// The responsible node is unreachable. The message was neither delivered nor stored.
    Unreachable,
    /// The request timed out. The message may or may not have been delivered.
    Unknown,
    /// The recipient's inbox is full, or its node's memory budget is exhausted. The message was not
    /// stored.
    InboxFull,
    /// The sender already used this message ID for a different recipient. The message was not
    /// stored.
    IdReused,
    /// The body exceeds the server's size limit.
    TooLarge,
    /// The sender exceeded a rate limit.
    RateLimited,
    /// The user lacks the required permission.
    NotAllowed,
    /// The message to be changed does not exist or was deleted.
    NotFound,
    /// The message to be appended to or canceled is not open.
    Closed,
}

impl ErrorCode {
    /// The number of variants. `Closed` must remain the last one.
    #[cfg(feature = "node")]
    pub(crate) const COUNT: usize = Self::Closed as usize + 1;

    /// Returns the code as it appears on the wire.
    pub const fn as_str(self) -> &'static str {
        self.properties().0
    }

    /// Returns `true` if retrying the same request may succeed.
    pub const fn retry(self) -> bool {
        self.properties().2
    }

    /// Returns the default error message, for use when there is no more specific one.
    pub const fn message(self) -> &'static str {
        self.properties().3
    }

    /// Returns the status that the HTTP API responds with.
    pub const fn status(self) -> u16 {
        self.properties().1
    }

    /// Returns the wire name, HTTP status, retryability and default message.
    const fn properties(self) -> (&'static str, u16, bool, &'static str) {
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
const UNREACHABLE: &str =
    "the user's node or its replicas could not be reached; nothing was delivered or stored";
const UNKNOWN: &str = "no response in time; it may or may not have been delivered";

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The state of a message that is being streamed or has been modified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(
    feature = "node",
    derive(utoipa::ToSchema),
    schema(rename_all = "snake_case")
)]
pub enum MessageState {
    /// The message accepts appends. Its body is a string or a list of parts.
    Open,
    /// The message was open, and was canceled before it was complete.
    Cancelled,
    /// The sender replaced the body.
    Edited,
    /// The sender deleted the message. The body is `null`.
    Deleted,
    /// The message was open, and either received no append within its timeout or may have lost one.
    TimedOut,
}

impl MessageState {
    /// All states, in declaration order.
    pub const ALL: [Self; 5] = [
        Self::Open,
        Self::Cancelled,
        Self::Edited,
        Self::Deleted,
        Self::TimedOut,
    ];

    /// Returns the state as it appears on the wire.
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

/// An error response to a client's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The error code, which also determines [whether to retry](ErrorCode::retry).
    pub code: ErrorCode,
    /// A human-readable description.
    pub message: Cow<'static, str>,
    /// How long the client should wait before retrying. If set, the node is overloaded and the
    /// request had no effect.
    pub retry_after: Option<Duration>,
    /// For [`ErrorCode::Closed`], the state of the message, or `None` if it completed normally.
    pub state: Option<MessageState>,
}

impl Rejection {
    /// Creates a rejection with a custom message.
    pub fn new(code: ErrorCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self {
            code,
            message: message.into(),
            retry_after: None,
            state: None,
        }
    }

    /// Tells the client how long to wait before retrying, via `retry_after_ms` and, over HTTP, the
    /// `Retry-After` header.
    ///
    /// The official clients pause all of their requests for that long, and then automatically retry
    /// the rejected one. Use this only if the request had no effect.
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

/// The outcome of a request within the cluster. Clients see it as a receipt or an [`ErrorCode`].
///
/// Every variant other than `Done`, `Repeated` and `Unknown` guarantees that the request had no
/// effect. The exception is a removal, which may have been partially applied.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Outcome {
    /// The request succeeded. For an envelope, this means that it reached at least one session.
    Done,
    /// The recipient has no session.
    Offline,
    /// The responsible node is unreachable.
    Unreachable,
    /// The request may or may not have been applied.
    Unknown,
    /// According to the receiver, another node owns the user.
    NotOwner,
    /// The receiver is not ready yet. Retry after a short delay.
    Busy,
    /// The preceding message has not arrived.
    OutOfOrder,
    /// The recipient's inbox has reached its limit of unread messages.
    InboxFull,
    /// The sender has used up its quota in the recipient's inbox.
    OverInboxQuota,
    /// The owner has no memory left for stored messages.
    NodeFull,
    /// The sender has used up its quota of the owner's memory.
    OverNodeQuota,
    /// The room has received too many messages within the deduplication window.
    RateLimited,
    /// The user already has the maximum number of sessions.
    TooMany,
    /// The message is a duplicate of one that was already accepted.
    Repeated,
    /// The message to be changed does not exist or was deleted.
    NotFound,
    /// The message to be appended to or canceled is not open. Contains its state, or `None` if it
    /// completed normally.
    Closed(Option<MessageState>),
    /// An append does not match the body's type: it adds parts to a string, or text to a list whose
    /// last part has no text.
    WrongForm,
    /// The change would make the message exceed the size limit.
    TooLarge,
    /// The sender's membership changed and no longer permits sending.
    NotAllowed,
    /// A backend's patch refers to a plain room, or to a user who is not a member.
    NoMember,
    /// The patched data would exceed its size limit.
    DataTooLarge,
    /// The message has reached a reaction limit: per user, on distinct names, or in total.
    TooManyReactions,
}

impl Outcome {
    /// Returns `true` if a retry would fail the same way, because the change does not apply to its
    /// target or the sender lacks permission.
    pub fn is_permanent_rejection(self) -> bool {
        matches!(
            self,
            Self::NotFound
                | Self::Closed(_)
                | Self::WrongForm
                | Self::TooLarge
                | Self::NotAllowed
                | Self::NoMember
                | Self::DataTooLarge
                | Self::TooMany
                | Self::TooManyReactions
        )
    }
}

/// A WebSocket close code sent by a node.
///
/// Clients should reconnect, with jitter, only after codes below 4500.
///
/// With the `node` feature, `CloseCode::value_variants()` lists all codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "node", derive(clap::ValueEnum))]
#[repr(u16)]
pub enum CloseCode {
    /// The connection closed normally.
    Normal = 1000,
    /// The node is going away.
    GoingAway = 1001,
    /// The client violated the WebSocket protocol (RFC 6455).
    Protocol = 1002,
    /// A text message contained invalid UTF-8.
    InvalidUtf8 = 1007,
    /// A message exceeded the size limit.
    TooBig = 1009,
    /// The session's handler failed.
    Internal = 1011,
    /// The node is restarting, and has no other node to redirect the client to.
    Restart = 1012,
    /// The node is overloaded, or the user's owner is unreachable.
    TryLater = 1013,
    /// The client was redirected. The preceding `redirect` message specifies the new node.
    Redirect = 4307,
    /// The claims from the login callback have expired. Reconnecting triggers a new login.
    LoginExpired = 4401,
    /// The client did not respond to a heartbeat in time.
    HeartbeatMissed = 4408,
    /// The client is reading too slowly.
    TooSlow = 4413,
    /// The client keeps exceeding its rate limit.
    RateLimited = 4429,
    /// The client sent ten invalid messages in a row.
    NotTheProtocol = 4500,
    /// The client is not authenticated.
    Unauthorized = 4501,
    /// The origin or the user is not allowed.
    NotAllowed = 4503,
    /// The user already has the maximum number of sessions.
    TooManySessions = 4509,
    /// A backend disconnected the user.
    Disconnected = 4510,
    /// A newer session of the same user replaced this one.
    Replaced = 4511,
}

impl CloseCode {
    /// Returns the numeric code.
    pub const fn number(self) -> u16 {
        self as u16
    }
}

/// Returns `true` if `code` may appear in a close frame.
///
/// Valid codes are those in the IANA registry, except for the reserved 1004 and the local-only
/// 1005, 1006 and 1015, plus the ranges for libraries and applications.
#[doc(hidden)]
pub const fn close_code_is_valid(code: u16) -> bool {
    matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999)
}

/// Returns `true` if a client should reconnect after being closed with `code`.
///
/// Only codes of 4500 and above are final, because any standard code could have come from a proxy.
pub const fn close_means_reconnect(code: u16) -> bool {
    code < 4500
}
