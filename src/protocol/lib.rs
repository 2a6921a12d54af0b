//! Client, backend and peer messages, and WebSocket framing.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "not a public API")]

pub mod api;
pub mod client;
pub mod inspect;
pub mod link;
pub mod websocket;
pub mod wire;
