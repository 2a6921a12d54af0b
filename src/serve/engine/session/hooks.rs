//! The hooks through which an application's handler participates in a session.

use ringpost_common::error::Rejection;
use ringpost_common::id::RoomName;
use ringpost_protocol::client::{Recipient, SendRequest};

/// An application's handler, bound to one session. Calls never overlap.
#[async_trait::async_trait]
pub trait Hooks: Send + Sync {
    /// Called when the session starts.
    async fn on_open(&self);

    /// Called when the client sends a message that its permissions allow.
    async fn on_send(&self, send: &SendRequest<'_>) -> Decision;

    /// Called when the client joins a room that its permissions allow.
    async fn on_join(&self, room: &RoomName) -> Result<(), Rejection>;

    /// Called when the client calls a method. The argument and the result are both validated JSON.
    /// Returning `None` forwards the call to the backend.
    async fn on_call(&self, method: &str, argument: &str) -> Option<Result<Box<str>, Rejection>>;

    /// Called before [`Self::on_close`] if the node closed the session, with the close code.
    async fn on_close_code(&self, code: u16);

    /// Called when the session has ended.
    async fn on_close(&self);
}

/// A handler's decision about a client's message.
#[derive(Debug)]
pub enum Decision {
    /// Send the message unchanged.
    Pass,
    /// Send this instead, under the same ID. `body` is validated JSON.
    Rewrite { to: Recipient, body: Box<str> },
    /// Reply with this error.
    Reject(Rejection),
    /// The handler consumed the message. Send nothing, but report it as sent.
    Taken,
}
