//! The part of a running node that needs no sockets or files: it puts locks and a clock around the
//! core, and offers it to clients, backends and an embedding application.
//!
//! - [`router`] locks the shard for a user or room, runs the state machines and executes their
//!   effects.
//! - [`session`] enforces one client's limits and permissions, whichever protocol it speaks.
//! - [`service`] implements the operations for backends, and the health probes.
//! - [`handler`] lets an application add its own logic to sessions.
//! - [`token_keys`] holds the keys that verify users' tokens.
//! - [`clock`] measures time, and charges CPU time to users.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod clock;
// The `ringpost` crate exports this module.
#[warn(missing_docs, clippy::missing_errors_doc)]
pub mod handler;
pub mod router;
pub mod service;
pub mod session;
pub mod token_keys;
