//! Command errors, using Centrifugo's error codes.

use std::borrow::Cow;
use std::fmt::Display;

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_protocol::client::centrifugo::{HistoryError, UNRECOVERABLE_POSITION, error_number};
use serde::Serialize;

/// The reason a command failed.
///
/// Errors that Centrifugo would also return use its exact message. Errors specific to Ringpost
/// append the cause with [`Self::because`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ApiError {
    pub code: u32,
    message: Cow<'static, str>,
    /// The HTTP status to use in Centrifugo's `transport` error mode.
    #[serde(skip)]
    status: u16,
}

impl ApiError {
    /// A node did not respond. The command may have been executed, and is safe to retry.
    const INTERNAL: Self = Self::new(100, "internal server error", 500);
    /// The channel's namespace is not in the access rules.
    pub const UNKNOWN_CHANNEL: Self = Self::new(102, "unknown channel", 404);
    /// The method does not exist.
    pub const NOT_FOUND: Self = Self::new(104, "not found", 404);
    /// A size or count exceeds its limit.
    pub const LIMIT_EXCEEDED: Self = Self::new(106, "limit exceeded", 400);
    /// A field is missing or invalid.
    pub const BAD_REQUEST: Self = Self::new(107, "bad request", 400);
    /// The command uses a feature that Ringpost does not support.
    pub const NOT_AVAILABLE: Self = Self::new(108, "not available", 400);
    /// The command may succeed if it is retried later.
    const TOO_MANY_REQUESTS: Self = Self::new(111, "too many requests", 429);
    /// The epoch is unknown, or messages after the position are no longer stored.
    pub const UNRECOVERABLE: Self =
        Self::new(UNRECOVERABLE_POSITION, "unrecoverable position", 416);

    const fn new(code: u32, message: &'static str, status: u16) -> Self {
        let message = Cow::Borrowed(message);
        Self {
            code,
            message,
            status,
        }
    }

    /// Appends `cause` to the error message.
    pub fn because(self, cause: impl Display) -> Self {
        let message = format!("{}: {cause}", self.message).into();
        Self { message, ..self }
    }

    /// Returns the HTTP status to use in Centrifugo's `transport` error mode.
    pub fn status(&self) -> u16 {
        self.status
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let code = error_number(rejection.code);
        let known = [
            Self::LIMIT_EXCEEDED,
            Self::BAD_REQUEST,
            Self::NOT_AVAILABLE,
            Self::TOO_MANY_REQUESTS,
        ];
        let error = known.into_iter().find(|error| error.code == code);
        error.unwrap_or(Self::INTERNAL).because(rejection.message)
    }
}

impl From<ErrorCode> for ApiError {
    fn from(code: ErrorCode) -> Self {
        Rejection::from(code).into()
    }
}

impl From<HistoryError> for ApiError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::BeforeStart => {
                Self::BAD_REQUEST.because("there are no messages before offset 0")
            }
            HistoryError::Unrecoverable => Self::UNRECOVERABLE,
        }
    }
}
