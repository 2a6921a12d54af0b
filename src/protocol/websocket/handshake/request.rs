//! The error type and header helper shared by all handshake checks.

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

/// Returns a header's trimmed value, if the header appears exactly once.
pub fn single(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value.trim())
}
