//! Custom application logic for a node's client sessions.
//!
//! A [`Handler`] intercepts client requests before Ringpost acts on them. Pass one to
//! `Node::start_with`. Clients still speak Ringpost's protocol, so
//! redirects, rooms, inboxes, receipts and resuming all work as usual.
//!
//! ```no_run
//! # mod ringpost { pub use {async_trait::async_trait, ringpost_engine::handler::*}; }
//! use ringpost::{Handler, Incoming, Session, Verdict};
//!
//! struct Polite;
//!
//! #[ringpost::async_trait]
//! impl Handler for Polite {
//!     async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
//!         match message.body.text() {
//!             Some(text) if text.contains("damn") => Verdict::reject("mind your language"),
//!             _ => Verdict::Pass,
//!         }
//!     }
//! }
//! ```
//!
//! To send messages from anywhere in the application, such as a handler, an HTTP server or a timer,
//! use a [`Handle`].
//!
//! # Execution model
//!
//! Calls for one session run sequentially, starting with `on_open` and ending with `on_close`. The
//! node reads the next request only after the previous call returns, but keeps writing queued
//! messages and pings to the client in the meantime.
//!
//! Sessions run concurrently, so a slow call delays only its own session, provided that it does not
//! block the thread. As with any Tokio task, move blocking calls and long computations to
//! `tokio::task::spawn_blocking`.
//!
//! If the node stops without draining, calls in progress are canceled and `on_close` is not called.
//!
//! # What a handler sees
//!
//! Each node has its own handler, which sees only that node's sessions. A client's message is
//! therefore checked once, on the node that the client is connected to. Messages from backends and
//! from other nodes bypass handlers.
//!
//! When tokens are enabled, a handler sees only requests that the token's claims, the node's access
//! rules or the backend have allowed. It can still reject them. The handler's own actions are not
//! subject to access control.
//!
//! A client that does not get a receipt retries the message with the same ID, possibly on another
//! node. Return the same verdict for every attempt, so that a retry is not delivered twice.
//!
//! # Panics
//!
//! If a handler method panics, the node closes that session with code 1011, logs the panic and
//! increments `ringpost_handler_panics_total`. Other sessions are not affected.

mod handle;
mod hooks;
mod session;
mod traits;
mod verdict;

pub use self::handle::{Change, Handle, Room, SendOptions, Sent};
#[doc(hidden)]
pub use self::hooks::bind;
pub use self::session::{Claims, Session};
pub use self::traits::Handler;
pub use self::verdict::{Body, Incoming, InvalidBody, Rejection, SendKind, SessionError, Verdict};
pub use ringpost_chat::{
    Alerts, Data, EpochId as EpochNumber, Message as MessageContent, MessageName, Permissions,
    Position, Prefs, PrefsPatch,
};
pub use ringpost_protocol::api::user::UserSession;
pub use ringpost_protocol::client::conversation::{
    Conversation, Conversations, Member, MemberOptions, MemberPage, MemberUpdate, MembersQuery,
    RoomCursor, RoomsQuery,
};
pub use ringpost_protocol::client::room::RosterPage;
pub use ringpost_protocol::client::{Messages, Page, Qos, Receipt, Recipient, StoredMessage};
