//! Why a command is refused before it becomes a request.

use std::borrow::Cow;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_protocol::client::centrifugo::{UNKNOWN_CHANNEL, UNRECOVERABLE_POSITION};

use super::messages::{ALREADY_SUBSCRIBED, failed};
use super::proto;

/// An error that only this protocol has, so no [`ErrorCode`] stands for it. To repeat the command does not help.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProtocolError {
    /// The client is subscribed to the channel already, or is about to be.
    AlreadySubscribed,
    /// The access rules do not list the namespace of the channel.
    UnknownChannel,
    /// No node gave out the client's position, or messages after it are gone.
    UnrecoverablePosition,
}

impl ProtocolError {
    /// Returns the reply to the command `id`.
    pub fn reply(self, id: u32) -> proto::Reply {
        let (code, message) = match self {
            Self::AlreadySubscribed => (ALREADY_SUBSCRIBED, "already subscribed"),
            Self::UnknownChannel => (UNKNOWN_CHANNEL, "unknown channel"),
            Self::UnrecoverablePosition => (UNRECOVERABLE_POSITION, "unrecoverable position"),
        };
        failed(id, code, message, false)
    }
}

/// Why a command does not become a request.
#[derive(Debug)]
pub(super) enum CommandError {
    /// An error that all of the node's protocols have.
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

/// Refuses a command that is not well formed.
pub(super) fn bad_request(message: impl Into<Cow<'static, str>>) -> CommandError {
    Rejection::new(ErrorCode::BadRequest, message).into()
}

/// Refuses a command that no right could allow.
pub(super) fn not_allowed(message: &'static str) -> CommandError {
    Rejection::new(ErrorCode::NotAllowed, message).into()
}
