//! Everything that can wait in a session's outbox.

use bytes::Bytes;
use ringpost_base::error::ErrorCode;

use super::event::Event;
use super::message::{RawMessage, StoredMessages, TransientMessages};
use super::reply::Reply;
use super::shared::Shared;
use crate::websocket::frame;

/// About the size of a frame's header, in bytes.
const HEAD_BYTES: usize = 4;

/// Something for a client. It is encoded when it is written, by the [`ClientProtocol`](super::ClientProtocol) of the
/// connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outgoing {
    /// Messages with `qos` 1.
    Stored(Shared<StoredMessages>),
    /// Messages with `qos` 0.
    Transient(Shared<TransientMessages>),
    /// The answer to a request.
    Reply(Box<Reply>),
    /// A change that the client is told of.
    Event(Shared<Event>),
    /// A message of a program that has a protocol of its own.
    Raw(RawMessage),
    /// The node's heartbeat, which the client has to answer.
    Ping,
    /// The answer to a Ping frame with this payload.
    Pong(Bytes),
    /// The end of the session. Nothing follows it.
    Close(Box<Close>),
}

impl Outgoing {
    /// Returns what this counts against the bounds of an outbox, in bytes: about its size in Ringpost's own protocol, and
    /// never 0. So the bounds are the same for all protocols.
    pub fn size(&self) -> usize {
        let size = match self {
            Self::Stored(messages) => messages.size(),
            Self::Transient(messages) => messages.size(),
            Self::Reply(reply) => reply.size(),
            Self::Event(event) => event.size(),
            Self::Raw(message) => message.payload().len(),
            Self::Ping => 0,
            Self::Pong(payload) => payload.len(),
            Self::Close(close) => close.reason.len(),
        };
        HEAD_BYTES + size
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

/// How a session ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Close {
    /// A [`CloseCode`](ringpost_base::error::CloseCode) or a code of the program. `None` is the
    /// answer to a client's Close frame without a code.
    pub code: Option<u16>,
    /// The code that a backend has chosen for protocols other than Ringpost's own. Those protocols send it unchanged.
    pub other_code: Option<u16>,
    /// The reason, for people.
    pub reason: Box<str>,
    /// The client is told this error first, with `reason` as its message.
    pub error: Option<ErrorCode>,
}

impl Close {
    /// Creates an end without an error.
    pub fn new(code: u16, reason: &str) -> Self {
        Self {
            code: Some(code),
            other_code: None,
            reason: reason.into(),
            error: None,
        }
    }

    /// Returns the Close frame of a WebSocket.
    pub fn frame(&self) -> Bytes {
        frame::close(self.code, &self.reason)
    }
}
