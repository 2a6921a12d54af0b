//! Protocol-independent handling of one client's requests, permissions and limits.
//!
//! A connection in `frontend` decodes each request and passes it to [`ClientSession::handle`],
//! which:
//!
//! 1. counts the request against the session's limits (`throttle`);
//! 2. rejects or delays it if the node is overloaded (`overload`);
//! 3. checks the client's permissions (`authorization`, `membership`, `tokens`);
//! 4. submits messages to the moderation callback, if a rule requires it (`moderation`);
//! 5. calls the embedding application's handler, if there is one (`hooks`);
//! 6. hands the request to the router (`requests`), once a passive room is active (`catch_up`).
//!
//! Replies and messages travel back through the outbox of [`crate::router::Session`], the router's
//! handle to the same client. Three components serve all sessions on a node: `permissions` expires
//! tokens and leases, `commands` executes backends' session commands, and `relay` forwards requests
//! from clients that have no WebSocket.
//!
//! # Terminology
//!
//! - A *turn* is the work that a session's task does between yields. A session receives no further
//!   turns while its user is over the [CPU budget](ringpost_messaging::limits::user_work).
//! - A *lease* records why a session may be in a room or watch presence, and until when. It is
//!   unrelated to a node's lease from the coordinator.
//! - A *slot* is a permit to have a login, list or page in progress. Each node has a limited
//!   number.
//! - A *page* is one part of a long response, such as history or a member list.
//! - The *backend* is the operator's service at `--access-url`.
//!
//! *Invariant:* a session's requests are executed in order, one at a time, and each has a single
//! permission check. Only `calls` to the backend continue in the background, and only the reads that
//! `catch_up` holds can be overtaken.

mod authorization;
mod calls;
mod catch_up;
mod commands;
mod context;
mod hooks;
mod membership;
pub mod moderation;
mod overload;
mod permissions;
mod relay;
mod requests;
mod state;
mod throttle;
mod tokens;

pub use self::authorization::required_action;
pub use self::commands::{AccessCache, SessionCommands};
pub use self::context::{Backend, CALLBACKS_PER_USER_MAX, KeySource, SessionContext};
pub(crate) use self::hooks::Decision;
pub use self::hooks::Hooks;
pub use self::permissions::Permissions;
pub use self::relay::{CommandRelay, Commands, RelayError};
pub use self::state::ClientSession;
pub use self::throttle::{BACKPRESSURE_BYTES, welcome_delay};
