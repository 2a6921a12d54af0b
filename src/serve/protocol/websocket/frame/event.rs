//! The decoder's output: messages, control frames and protocol violations.

use bytes::Bytes;
use ringpost_common::error::CloseCode;

pub(super) const NOT_UTF8: Violation = Violation::new(CloseCode::InvalidUtf8, "text is not UTF-8");
pub(super) const TOO_LARGE: Violation = Violation::new(CloseCode::TooBig, "message too large");

/// Limits on incoming messages. They are passed to each [`Decoder::decode`](super::Decoder::decode)
/// call, so that connections do not have to store them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameLimits {
    /// Maximum total payload of a message's fragments, in bytes. Control frames do not count.
    pub message_bytes_max: usize,
    /// Maximum number of frames per message. Must be at least 1.
    pub fragments_max: usize,
}

impl FrameLimits {
    /// Returns the limits for a given maximum message size.
    ///
    /// A message may have 1,024 fragments, or as many as it takes to send the largest message in
    /// 64-byte fragments if that is more. Without this limit, a client could send empty fragments
    /// forever.
    pub fn for_message_size(message_bytes_max: usize) -> Self {
        Self {
            message_bytes_max,
            fragments_max: (message_bytes_max / 64).max(1024),
        }
    }
}

/// A complete message or a control frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A text message. The payload is valid UTF-8.
    Text(Bytes),
    Binary(Bytes),
    /// A compressed message. Occurs only if compression was negotiated.
    Deflated(Deflated),
    /// A Ping frame. The caller must respond with a Pong that has the same payload.
    Ping(Bytes),
    /// A Pong frame, which may be unsolicited.
    Pong(Bytes),
    /// A Close frame, with its code and reason. Any further input must be ignored.
    Close(Option<(u16, String)>),
}

/// The client violated the protocol or exceeded a limit. The connection must be closed, because the
/// start of the next frame is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Violation {
    /// [`CloseCode::Protocol`], [`CloseCode::InvalidUtf8`] or [`CloseCode::TooBig`].
    pub code: CloseCode,
    /// The reason for the Close frame and the log, at most
    /// [`CLOSE_REASON_BYTES_MAX`](super::CLOSE_REASON_BYTES_MAX) bytes long.
    pub reason: &'static str,
}

/// The events decoded from one chunk of input, in order. Only the last entry can be an error.
pub type Events = Vec<Result<Event, Violation>>;

impl Event {
    /// Returns `true` for a message, and `false` for a control frame.
    pub fn is_message(&self) -> bool {
        matches!(self, Self::Text(_) | Self::Binary(_) | Self::Deflated(_))
    }

    /// Applies the decoder's checks to a message that arrived without WebSocket framing.
    pub fn message(is_text: bool, payload: Bytes, limits: &FrameLimits) -> Result<Self, Violation> {
        if payload.len() > limits.message_bytes_max {
            return Err(TOO_LARGE);
        }
        if !is_text {
            return Ok(Self::Binary(payload));
        }
        std::str::from_utf8(&payload).map_err(|_| NOT_UTF8)?;
        Ok(Self::Text(payload))
    }
}

impl Violation {
    pub(super) const fn new(code: CloseCode, reason: &'static str) -> Self {
        Self { code, reason }
    }

    pub(super) const fn protocol(reason: &'static str) -> Self {
        Self::new(CloseCode::Protocol, reason)
    }
}

/// A complete message that has not been inflated yet. This lets the caller choose when, and on
/// which thread, to inflate it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deflated {
    pub(super) is_text: bool,
    pub(super) payload: Bytes,
}
