//! One client: its requests, its rights and its limits, for all protocols and without a socket.
//!
//! The connection in `frontend` decodes a request and gives it to [`ClientSession::handle`]. The session then:
//!
//! 1. counts the request against its limits (`throttle`);
//! 2. refuses it, or lets it wait, if the node is overloaded (`overload`);
//! 3. checks the client's rights (`authorization`, `membership`, `tokens`);
//! 4. shows a message to the backend, if a rule says so (`moderation`);
//! 5. asks the handler of the program that embeds the node, if there is one (`hooks`);
//! 6. has the router carry it out (`requests`).
//!
//! Replies and messages return through the outbox of [`crate::router::Session`], which is the router's handle of the same
//! client. Two parts serve all sessions of a node: `rights` ends tokens and leases on time, and `relay` passes on the commands
//! of clients without a WebSocket.
//!
//! Some words that these files use:
//!
//! - A *turn* is what a session's task does before it yields. A session gets no further turn while
//!   its user is over the [CPU budget](ringpost_messaging::limits::user_work).
//! - A *lease* records why a session may be in a room or watch presence, and until when.
//! - A *slot* is the permission to have a login, a list or a page under way. A node has a limited number.
//! - A *page* is one part of a long answer, such as history or the members of a room.
//! - The *backend* is the operator's service at `--access-url`.
//!
//! *Invariant:* the requests of a session are carried out in order, one at a time, and each has one check of its rights.

mod authorization;
mod context;
mod hooks;
mod membership;
mod moderation;
mod orders;
mod overload;
mod permissions;
mod relay;
mod requests;
mod state;
mod throttle;
mod tokens;

pub(crate) use self::context::{Backend, KeySource, QUESTIONS_OF_USER_MAX, SessionContext};
pub(crate) use self::hooks::{Decision, Hooks};
pub(crate) use self::orders::{AccessCache, Orders};
pub(crate) use self::permissions::Permissions;
pub(crate) use self::relay::{CommandRelay, Commands, RelayError};
pub(crate) use self::state::ClientSession;
pub(crate) use self::throttle::{BACKPRESSURE_BYTES, welcome_delay};
