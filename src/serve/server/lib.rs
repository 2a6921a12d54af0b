//! A running Ringpost node. This crate assembles the others, starts them and shuts them down.
//!
//! [`Node`] is the entry point. Applications should depend on the `ringpost` crate, which
//! re-exports the public API.
//!
//! - `node` handles startup, threads, supervision and graceful shutdown.
//! - `backend` makes outgoing HTTP requests: webhooks, callbacks and identity providers' keys.
//! - `trust` loads every key, certificate and access rule that the configuration names.

mod backend;
mod node;
mod trust;

pub use ringpost_net::listen::addresses::Ready;

pub use self::node::{ClientSide, Node, StartError, client_paths};
