//! Errors that reject a command before it is translated into a request.

use std::borrow::Cow;

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_protocol::client::centrifugo::proto;
use ringpost_protocol::client::centrifugo::{UNKNOWN_CHANNEL, UNRECOVERABLE_POSITION};

use super::messages::{ALREADY_SUBSCRIBED, failed};

/// A Centrifugo-specific error that has no corresponding [`ErrorCode`]. None of these is retryable.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProtocolError {
    /// The client is already subscribed to the channel, or has a subscription pending.
    AlreadySubscribed,
    /// The channel's namespace is not defined in the access rules.
    UnknownChannel,
    /// The client's position was not issued by this cluster, or some of the messages after it are
    /// no longer stored.
    UnrecoverablePosition,
}

impl ProtocolError {
    /// Builds the error reply for the command `id`.
    pub fn reply(self, id: u32) -> proto::Reply {
        let (code, message) = match self {
            Self::AlreadySubscribed => (ALREADY_SUBSCRIBED, "already subscribed"),
            Self::UnknownChannel => (UNKNOWN_CHANNEL, "unknown channel"),
            Self::UnrecoverablePosition => (UNRECOVERABLE_POSITION, "unrecoverable position"),
        };
        failed(id, code, message, false)
    }
}

/// The reason that a command could not be translated.
#[derive(Debug)]
pub(super) enum CommandError {
    /// An error common to all client protocols.
    Common(Rejection),
    Protocol(ProtocolError),
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        Self::Common(rejection)
    }
}

impl From<ProtocolError> for CommandError {
    fn from(error: ProtocolError) -> Self {
        Self::Protocol(error)
    }
}

/// Returns the error for a malformed command.
pub(super) fn bad_request(message: impl Into<Cow<'static, str>>) -> CommandError {
    Rejection::new(ErrorCode::BadRequest, message).into()
}

/// Returns the error for a command that is forbidden regardless of the client's permissions.
pub(super) fn not_allowed(message: &'static str) -> CommandError {
    Rejection::new(ErrorCode::NotAllowed, message).into()
}
