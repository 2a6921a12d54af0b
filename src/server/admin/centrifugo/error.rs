//! The errors of commands.

use std::borrow::Cow;
use std::fmt::Display;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_protocol::client::centrifugo::{HistoryError, UNRECOVERABLE_POSITION, number_of};
use serde::Serialize;

/// Why a command has failed. An error that Centrifugo has for the same cause has exactly its message. The others add the cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ApiError {
    pub code: u32,
    message: Cow<'static, str>,
    /// The HTTP status in the transport error mode.
    #[serde(skip)]
    status: u16,
}

impl ApiError {
    /// A node has not answered. The command may have been carried out, and may be repeated.
    const INTERNAL: Self = Self::new(100, "internal server error", 500);
    /// The rules do not list the channel's namespace.
    pub const UNKNOWN_CHANNEL: Self = Self::new(102, "unknown channel", 404);
    /// There is no such method.
    pub const NOT_FOUND: Self = Self::new(104, "not found", 404);
    /// A size or a number is above its bound.
    pub const LIMIT_EXCEEDED: Self = Self::new(106, "limit exceeded", 400);
    /// A field is missing or wrong.
    pub const BAD_REQUEST: Self = Self::new(107, "bad request", 400);
    /// Ringpost does not have what the command asks for.
    pub const NOT_AVAILABLE: Self = Self::new(108, "not available", 400);
    /// The command may succeed later.
    const TOO_MANY_REQUESTS: Self = Self::new(111, "too many requests", 429);
    /// The epoch is unknown, or messages after the position are gone.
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

    /// Returns this error with its cause.
    pub fn because(self, cause: impl Display) -> Self {
        let message = format!("{}: {cause}", self.message).into();
        Self { message, ..self }
    }

    /// Returns the HTTP status in the transport error mode.
    pub fn status(&self) -> u16 {
        self.status
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let code = number_of(rejection.code);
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
                Self::BAD_REQUEST.because("nothing is before the offset 0")
            }
            HistoryError::Unrecoverable => Self::UNRECOVERABLE,
        }
    }
}
