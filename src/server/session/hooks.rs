//! The points at which a program's handler takes part in a session.

use ringpost_base::error::Rejection;
use ringpost_base::id::RoomName;
use ringpost_protocol::client::{RawMessage, Recipient, SendRequest};

/// A program's handler, bound to one session. Its calls never overlap. The default methods change nothing.
#[async_trait::async_trait]
pub(crate) trait Hooks: Send + Sync {
    /// The session has started.
    async fn on_open(&self);

    /// The client sends a message that its rights allow.
    async fn on_send(&self, _send: &SendRequest<'_>) -> Decision {
        Decision::Pass
    }

    /// The client joins a room that its rights allow.
    async fn on_join(&self, _room: &RoomName) -> Result<(), Rejection> {
        Ok(())
    }

    /// The client calls a method. Both the argument and the result are checked JSON values. `None` leaves the answer to
    /// the backend.
    async fn on_call(&self, _method: &str, _argument: &str) -> Option<Result<Box<str>, Rejection>> {
        None
    }

    /// The client has sent a message in the program's own protocol.
    async fn on_raw(&self, _message: RawMessage) {}

    /// The node has closed the session with this code. [`Self::on_close`] follows.
    async fn on_close_code(&self, code: u16);

    /// The session has ended.
    async fn on_close(&self);
}

/// What a handler wants done with a client's message.
#[derive(Debug)]
pub(crate) enum Decision {
    /// Send it unchanged.
    Pass,
    /// Send this instead, under the same id. `body` is a checked JSON value.
    Rewrite { to: Recipient, body: Box<str> },
    /// Answer with this error.
    Reject(Rejection),
    /// The handler has dealt with the message itself. Send nothing, and answer that it was sent.
    Taken,
}
