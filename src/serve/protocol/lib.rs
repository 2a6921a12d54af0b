//! The messages that a Ringpost node exchanges with clients, backends and other nodes, together
//! with their encodings. This is an internal crate. Applications should depend on `ringpost`.
//!
//! The crate performs no I/O and reads no clock. Parsers turn untrusted bytes into validated types,
//! and encoders turn those types back into bytes. `ringpost-messaging` works with the types, and
//! The crates of the shell own the sockets.
//!
//! # Layout
//!
//! Between a node and its clients:
//!
//! - [`websocket`] implements the WebSocket handshake, framing and compression.
//! - [`client`] defines requests, replies and events independently of any encoding, and implements
//!   Ringpost's JSON protocol for them.
//!
//! Between a node and its backends or operators:
//!
//! - [`api`] defines the requests and responses of the HTTP API.
//! - [`inspect`] defines the activity records and reports that operators use to debug a user or
//!   room.
//!
//! Between nodes:
//!
//! - [`link`] defines peer requests and replies, and the state machine that queues them.
//! - [`wire`] converts those messages, and the data that a node writes to disk, to and from
//!   protobuf.

// Callers pass in the time and random seeds. See clippy.toml for the forbidden methods.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod api;
pub mod client;
pub mod inspect;
pub mod link;
pub mod websocket;
pub mod wire;
