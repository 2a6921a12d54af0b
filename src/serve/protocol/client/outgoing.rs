//! The items that can be queued in a session's outbox.

use bytes::Bytes;
use ringpost_common::error::ErrorCode;

use super::event::Event;
use super::message::{StoredMessages, TransientMessages};
use super::reply::Reply;
use super::shared::Shared;
use crate::websocket::frame;

/// Approximate size of a frame header.
const HEADER_BYTES: usize = 4;

/// An item to send to a client. The connection's [`ClientProtocol`](super::ClientProtocol) encodes
/// it just before it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outgoing {
    /// Stored (`qos` 1) messages.
    Stored(Shared<StoredMessages>),
    /// Transient (`qos` 0) messages.
    Transient(Shared<TransientMessages>),
    /// The reply to a request.
    Reply(Box<Reply>),
    /// A server-initiated event.
    Event(Shared<Event>),
    /// A heartbeat, to which the client must respond.
    Ping,
    /// The response to a Ping frame, echoing its payload.
    Pong(Bytes),
    /// The end of the session. Nothing is sent after it.
    Close(Box<Close>),
}

impl Outgoing {
    /// Returns the number of bytes that this item counts toward the outbox limits, which is never
    /// 0.
    ///
    /// This is the item's approximate size in Ringpost's native protocol, so that the limits behave
    /// the same for every protocol.
    pub fn size(&self) -> usize {
        let size = match self {
            Self::Stored(messages) => messages.size(),
            Self::Transient(messages) => messages.size(),
            Self::Reply(reply) => reply.size(),
            Self::Event(event) => event.size(),
            Self::Ping => 0,
            Self::Pong(payload) => payload.len(),
            Self::Close(close) => close.reason.len(),
        };
        HEADER_BYTES + size
    }
}

impl From<Reply> for Outgoing {
    fn from(reply: Reply) -> Self {
        Self::Reply(Box::new(reply))
    }
}

impl From<Event> for Outgoing {
    fn from(event: Event) -> Self {
        Self::Event(Shared::new(event))
    }
}

impl From<Close> for Outgoing {
    fn from(close: Close) -> Self {
        Self::Close(Box::new(close))
    }
}

/// The code and reason with which a session is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Close {
    /// A [`CloseCode`](ringpost_common::error::CloseCode) or an application-defined code. `None` when
    /// replying to a Close frame that had no code.
    pub code: Option<u16>,
    /// A code chosen by a backend for protocols other than the native one, which send it unchanged.
    pub other_code: Option<u16>,
    /// A human-readable reason.
    pub reason: Box<str>,
    /// An error to send before closing, with `reason` as its message.
    pub error: Option<ErrorCode>,
}

impl Close {
    /// Creates a close that is not preceded by an error.
    pub fn new(code: u16, reason: &str) -> Self {
        Self {
            code: Some(code),
            other_code: None,
            reason: reason.into(),
            error: None,
        }
    }

    /// Encodes the WebSocket Close frame.
    pub fn frame(&self) -> Bytes {
        frame::close(self.code, &self.reason)
    }
}
