//! Handlers: a program's own logic for the sessions of a node.
//!
//! A [`Handler`] judges the requests of clients before Ringpost acts on them;
//! [`Node::start_with`](crate::Node::start_with) runs a node with it. Clients speak Ringpost's protocol, so redirects,
//! rooms, inboxes, receipts and resuming work as usual:
//!
//! ```no_run
//! # mod ringpost { pub use {async_trait::async_trait, ringpost_server::handler::*}; }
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
//!   previous call has returned. Queued messages and pings are written to the client meanwhile.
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
mod hooks;
mod session;
mod traits;
mod verdict;

pub use self::handle::{Change, Handle, Room, SendOptions, Sent};
pub(crate) use self::hooks::Program;
pub use self::session::{Claims, Connection, RawSession, Session};
pub use self::traits::{Handler, RawHandler};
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
pub use ringpost_protocol::client::{
    Messages, Page, Qos, RawMessage as Message, Receipt, Recipient, StoredMessage,
};
