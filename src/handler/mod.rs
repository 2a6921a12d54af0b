//! Handlers: a program's own logic for the sessions of a node.
//!
//! A [`Handler`] judges the requests of clients before Ringpost acts on them;
//! [`Node::start_with`](crate::Node::start_with) runs a node with it. Clients speak Ringpost's protocol, so redirects,
//! rooms, inboxes, receipts and resuming work as usual:
//!
//! ```no_run
//! use ringpost::{Handler, Incoming, Session, Verdict};
//!
//! struct Polite;
//!
//! #[ringpost::async_trait]
//! impl Handler for Polite {
//!     async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
//!         match message.body.text() {
//!             Some(text) if text.contains("damn") => Verdict::refuse("mind your language"),
//!             _ => Verdict::Pass,
//!         }
//!     }
//! }
//! ```
//!
//! A [`RawHandler`] gets the messages of clients unchanged, for programs with a protocol of their own.
//! A [`Handle`] sends from anywhere: from a handler, an HTTP server, a timer.
//!
//! - **Calls for a session never overlap.** `on_open` comes first and `on_close` last. The next request is read when the
//!   previous call has returned. Queued messages are written to the client meanwhile.
//! - **Sessions do not wait for each other.** A slow call delays only its own session, as long as it awaits. Use
//!   `tokio::task::spawn_blocking` for long computations and blocking calls, as anywhere in Tokio.
//! - **A panic ends one session,** with 1011. It is logged and counted (`handler_panics`).
//! - **With tokens, a handler sees only requests that are allowed** (by the claims, the node's rules or the backend), and
//!   may refuse them. The handler's own actions are not checked.
//! - **Each node has its own handler,** which sees the sessions of that node. Messages from backends and other nodes pass
//!   no handler: a client's message is judged on the client's node.
//! - **Clients repeat** messages without a receipt, under the same id, perhaps on another node. A handler that always
//!   decides alike keeps repeats from being delivered twice.
//!
//! If a node is ended without draining, running calls are cancelled and `on_close` is not called.

mod handle;
mod session;
mod verdict;

use std::sync::Arc;

use bytes::Bytes;

pub use self::handle::{Handle, Room, SendOptions, Sent};
pub use self::session::{Claims, Connection, RawSession, Session};
pub use self::verdict::{Body, Incoming, InvalidBody, Refusal, SessionError, Verdict};
pub use crate::protocol::api::user::UserSession;
pub use crate::protocol::room::RosterPage;
pub use crate::protocol::{Messages, Page, Qos, Receipt, Recipient, StoredMessage};
pub use crate::store::{Ballot as EpochNumber, Message as MessageContent, Position};

use crate::id::RoomName;

/// A program's logic for the sessions of its node; see [the module](self). The default methods change nothing.
#[allow(unused_variables, reason = "default methods")]
#[async_trait::async_trait]
pub trait Handler: Send + Sync + 'static {
    /// A session has started. Messages that are sent to the session here arrive after its `welcome`.
    async fn on_open(&self, session: &Session) {}

    /// A client sends a message. Invalid requests are answered before.
    async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
        Verdict::Pass
    }

    /// A client asks to join a room. For a list of rooms this is called for each; the receipt has the errors of refused
    /// rooms. [`Session::join`] does not call this.
    ///
    /// # Errors
    /// The [`Refusal`] for the client.
    async fn on_join(&self, session: &Session, room: &RoomName) -> Result<(), Refusal> {
        Ok(())
    }

    /// A client calls a method, with a JSON value. `None` leaves the answer to the backend at `--access-url`; without a
    /// backend the call fails with `unsupported`. Clients do not repeat calls.
    ///
    /// # Errors
    /// The [`Refusal`] for the client.
    async fn on_call(
        &self,
        session: &Session,
        method: &str,
        argument: &Body,
    ) -> Option<Result<Body, Refusal>> {
        None
    }

    /// The session has ended because of an error; `on_close` follows.
    async fn on_error(&self, session: &Session, error: SessionError) {}

    /// The session has ended, for whatever reason. Nothing can be sent to it any more.
    async fn on_close(&self, session: &Session) {}
}

/// A client's message, reassembled from its frames and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A text, valid UTF-8.
    Text(Bytes),
    /// Bytes.
    Binary(Bytes),
}

/// Replaces Ringpost's client protocol: the handler gets every message unchanged. The ring, redirects in the handshake,
/// heartbeats and limits still work. There are no rooms, inboxes and receipts. A drain closes the sessions with 1012.
///
/// The rules in [the module](self) apply to its calls, too.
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

/// The handler of a node.
pub(crate) enum Program {
    /// Judges the requests of clients.
    Requests(Arc<dyn Handler>),
    /// Handles all messages itself.
    Frames(Arc<dyn RawHandler>),
}

/// The beginning or end of a session.
pub(crate) enum Moment {
    Open,
    Error(SessionError),
    Close,
}

impl Program {
    pub(crate) async fn tell(&self, connection: Connection, moment: Moment) {
        let (session, raw) = (Session(connection.clone()), RawSession(connection));
        match (self, moment) {
            (Self::Requests(it), Moment::Open) => it.on_open(&session).await,
            (Self::Requests(it), Moment::Error(error)) => it.on_error(&session, error).await,
            (Self::Requests(it), Moment::Close) => it.on_close(&session).await,
            (Self::Frames(it), Moment::Open) => it.on_open(&raw).await,
            (Self::Frames(it), Moment::Error(error)) => it.on_error(&raw, error).await,
            (Self::Frames(it), Moment::Close) => it.on_close(&raw).await,
        }
    }
}
