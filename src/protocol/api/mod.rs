//! What backends ask for and get back, without sockets: the parts of their API that more than one handler needs.

pub mod backup;
pub mod grpc;
pub mod order;
pub mod query;
pub mod reply;
pub mod sessions;
pub mod status;
pub mod user;

use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, UserId};

/// Maximum number of messages in one request of a backend.
pub const BATCH_MESSAGES_MAX: usize = 1000;

/// Maximum size of a request's body: 4 MiB, or that of a single message if it may be larger.
pub fn body_bytes_max(message_bytes_max: usize) -> usize {
    message_bytes_max.max(4 * 1024 * 1024)
}

/// Why a request is refused: the HTTP status, and the code and the text of the error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub status: u16,
    pub code: ErrorCode,
    pub message: String,
    /// See [`Rejection::retry_after`].
    pub retry_after: Option<Duration>,
}

impl Fault {
    /// A fault with the usual status of its code.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::with_status(code.status(), code, message)
    }

    /// A fault with another status than the usual one of its code.
    pub fn with_status(status: u16, code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            retry_after: None,
        }
    }
}

/// Returns a `bad_request`.
pub fn bad(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::BadRequest, message)
}

/// Checks a user id that a backend has given.
pub fn user_id(name: &str) -> Result<UserId, Fault> {
    UserId::new(name).map_err(|why| bad(format!("not a user id: {why}")))
}

/// Checks the name of a room that a backend has given.
pub fn room_name(name: &str) -> Result<RoomName, Fault> {
    RoomName::new(name).map_err(|why| bad(format!("not a room: {why}")))
}

impl From<Rejection> for Fault {
    fn from(rejection: Rejection) -> Self {
        Self {
            retry_after: rejection.retry_after,
            ..Self::new(rejection.code, rejection.message)
        }
    }
}

impl From<ErrorCode> for Fault {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.message())
    }
}
