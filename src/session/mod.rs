//! One client: its requests, its rights and its limits, for all protocols and without a socket.
//!
//! The connection in `frontend` decodes a request and gives it to [`ClientSession::handle`]. The session counts it
//! (`throttle`), refuses it or lets it wait under overload (`overload`), checks the rights (`authorization`), shows a message to the backend if a rule says so (`moderation`),
//! asks the program's handler if there is one (`hooks`), and has the router carry it out (`requests`). Answers and messages return through the outbox of [`crate::router::Session`], which
//! is the router's handle of the same client.
//!
//! *Invariant:* the requests of a session are carried out in order, one at a time, and each has one check of its rights.

mod authorization;
mod context;
mod hooks;
mod moderation;
mod orders;
mod overload;
mod relay;
mod requests;
mod rights;
mod state;
mod throttle;
mod tokens;

pub(crate) use self::context::{
    Backend, KeySource, QUESTIONS_OF_USER_MAX, SessionContext, SignatureCheck,
};
pub(crate) use self::hooks::{Decision, Hooks};
pub(crate) use self::orders::{AccessCache, Orders};
pub(crate) use self::relay::{CommandRelay, Commands, RelayError};
pub(crate) use self::rights::Rights;
pub(crate) use self::state::ClientSession;
pub(crate) use self::throttle::{BACKPRESSURE_BYTES, welcome_delay};
