//! What the decoder finds: messages, control frames and violations.

use bytes::Bytes;
use ringpost_base::error::CloseCode;

pub(super) const NOT_UTF8: Violation = Violation::new(CloseCode::InvalidUtf8, "text is not UTF-8");
pub(super) const TOO_LARGE: Violation = Violation::new(CloseCode::TooBig, "message too large");

/// Bounds of a message. They are an argument of [`super::Decoder::decode`], so that connections do not store them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameLimits {
    /// Maximum payload of all fragments together, in bytes, without control frames.
    pub message_bytes_max: usize,
    /// Maximum number of frames, at least 1.
    pub fragments_max: usize,
}

impl FrameLimits {
    /// Returns the limits for clients whose messages may have this size. A message may have 1,024 fragments, or more if the
    /// largest one needs that in fragments of 64 bytes. Without a bound, empty fragments could go on for ever.
    pub fn for_messages_of(message_bytes_max: usize) -> Self {
        Self {
            message_bytes_max,
            fragments_max: (message_bytes_max / 64).max(1024),
        }
    }
}

/// A complete message or a control frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The bytes are UTF-8.
    Text(Bytes),
    Binary(Bytes),
    /// A message in compressed form, from a client that may send such.
    Deflated(Deflated),
    /// Answer it with a pong of the same payload.
    Ping(Bytes),
    /// An answer to a ping, or unsolicited.
    Pong(Bytes),
    /// The last frame, with its code and reason. Ignore all further bytes of the connection.
    Close(Option<(u16, String)>),
}

/// The client broke the protocol or a limit. The connection must end: the start of the next frame is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Violation {
    /// [`CloseCode::Protocol`], [`CloseCode::InvalidUtf8`] or [`CloseCode::TooBig`].
    pub code: CloseCode,
    /// For the close frame and the log; at most [`super::CLOSE_REASON_BYTES_MAX`] bytes.
    pub reason: &'static str,
}

/// The messages and control frames in some bytes, in order. Only the last entry can be a violation.
pub type Events = Vec<Result<Event, Violation>>;

impl Event {
    /// Returns whether this is a message, not a control frame.
    pub fn is_message(&self) -> bool {
        matches!(self, Self::Text(_) | Self::Binary(_) | Self::Deflated(_))
    }

    /// Checks a whole message that has arrived without frames, as the decoder would.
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

/// A complete message that is still compressed. The caller decides when and on which thread it is inflated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deflated {
    pub(super) is_text: bool,
    pub(super) payload: Bytes,
}
