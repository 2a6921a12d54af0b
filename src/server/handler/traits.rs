//! The traits that a program implements.

use ringpost_base::id::RoomName;
use ringpost_protocol::client::RawMessage as Message;

use super::session::{RawSession, Session};
use super::verdict::{Body, Incoming, Rejection, SessionError, Verdict};

/// A program's logic for the sessions of its node; see [the module](super). The default methods change nothing.
#[allow(unused_variables, reason = "default methods")]
#[async_trait::async_trait]
pub trait Handler: Send + Sync + 'static {
    /// A session has started. Messages that are sent to the session here arrive after its `welcome`.
    async fn on_open(&self, session: &Session) {}

    /// A client sends a message, or changes one. Changes come here too, so that no edit bypasses a
    /// check; [`Incoming::kind`] tells them apart. Invalid requests are refused before this call.
    async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
        Verdict::Pass
    }

    /// A client asks to join a room. For a list of rooms this is called for each; the receipt has the errors of refused
    /// rooms. [`Session::join`] does not call this.
    ///
    /// # Errors
    /// The [`Rejection`] for the client.
    async fn on_join(&self, session: &Session, room: &RoomName) -> Result<(), Rejection> {
        Ok(())
    }

    /// A client calls a method, with a JSON value. `None` leaves the answer to the backend at `--access-url`; without a
    /// backend the call fails with `unsupported`. Clients do not repeat calls.
    ///
    /// # Errors
    /// The [`Rejection`] for the client.
    async fn on_call(
        &self,
        session: &Session,
        method: &str,
        argument: &Body,
    ) -> Option<Result<Body, Rejection>> {
        None
    }

    /// The session has ended because of an error; `on_close` follows.
    async fn on_error(&self, session: &Session, error: SessionError) {}

    /// The session has ended, for whatever reason. Nothing can be sent to it any more.
    async fn on_close(&self, session: &Session) {}
}

/// Replaces Ringpost's client protocol: the handler gets every message unchanged. The ring, redirects in the handshake,
/// heartbeats and limits still work. There are no rooms, inboxes and receipts. A drain closes the sessions with 1012.
///
/// The rules in [the module](super) apply to its calls, too.
#[allow(unused_variables, reason = "default methods")]
#[async_trait::async_trait]
pub trait RawHandler: Send + Sync + 'static {
    /// A session has started.
    async fn on_open(&self, session: &RawSession) {}

    /// A client has sent a message. The next message is read when this returns.
    async fn on_message(&self, session: &RawSession, message: Message);

    /// The session has ended because of an error; `on_close` follows.
    async fn on_error(&self, session: &RawSession, error: SessionError) {}

    /// The session has ended, for whatever reason.
    async fn on_close(&self, session: &RawSession) {}
}
