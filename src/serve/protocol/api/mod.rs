//! Request and response types for the backend API, and the validation that its handlers share.
//!
//! This module performs no I/O. The HTTP server is in the `ringpost-admin` crate.

pub mod backup;
pub mod query;
pub mod removal;
pub mod reply;
pub mod sessions;
pub mod status;
pub mod submission;
pub mod user;

use std::time::Duration;

use ringpost_common::error::{ErrorCode, Rejection};

/// Maximum number of messages in one backend request.
pub const BATCH_MESSAGES_MAX: usize = 1000;

/// Returns the maximum size of a request body: 4 MiB, or the message size limit if that is larger.
pub fn body_bytes_max(message_bytes_max: usize) -> usize {
    message_bytes_max.max(4 * 1024 * 1024)
}

/// An API error, consisting of an HTTP status, an error code and a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub status: u16,
    pub code: ErrorCode,
    pub message: String,
    /// See [`Rejection::retry_after`].
    pub retry_after: Option<Duration>,
}

impl Fault {
    /// Creates an error with the default HTTP status for `code`.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::with_status(code.status(), code, message)
    }

    /// Creates an error with an explicit HTTP status.
    pub fn with_status(status: u16, code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            status,
            code,
            message: message.into(),
            retry_after: None,
        }
    }
}

/// Creates a `bad_request` error.
pub fn bad(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::BadRequest, message)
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
