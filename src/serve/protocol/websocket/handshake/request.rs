//! The error type shared by all handshake checks.

use ringpost_common::error::CloseCode;

/// An error response to a request on the client port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct HandshakeError {
    pub status: u16,
    pub message: String,
}

impl HandshakeError {
    /// Creates an error with the given HTTP status. The message is sent to the client.
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// Returns the equivalent close code, if this is an error that the client should not retry.
    pub fn final_close_code(&self) -> Option<CloseCode> {
        match self.status {
            400 => Some(CloseCode::NotTheProtocol),
            401 => Some(CloseCode::Unauthorized),
            403 => Some(CloseCode::NotAllowed),
            _ => None,
        }
    }
}
