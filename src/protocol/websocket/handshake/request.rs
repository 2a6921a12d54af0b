//! What all checks of a handshake share: reading a header field, and the refusal.

use hyper::HeaderMap;
use hyper::header::AsHeaderName;
use ringpost_base::error::CloseCode;

/// An error response to a request on the client port.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct HandshakeError {
    pub status: u16,
    pub message: String,
}

impl HandshakeError {
    /// Creates a rejection with this HTTP status. The client sees the message.
    pub fn new(status: u16, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    /// Returns the equivalent close code if the client should not retry.
    pub fn final_close_code(&self) -> Option<CloseCode> {
        match self.status {
            400 => Some(CloseCode::NotTheProtocol),
            401 => Some(CloseCode::Unauthorized),
            403 => Some(CloseCode::NotAllowed),
            _ => None,
        }
    }
}

/// The trimmed value of a field that occurs exactly once.
pub fn single(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value.trim())
}
