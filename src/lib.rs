//! Ringpost: a WebSocket cluster on a consistent hash ring, with no broker.
//!
//! Every node is equal. Nodes detect each other by gossip and build the same ring over user ids. The ring sends each
//! client to the node that owns its user, and each message to the node that can deliver it.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let mut config = ringpost::Config::new(ringpost::id::NodeId::new("n1")?);
//! config.insecure_users = true;
//! let node = ringpost::Node::start(config).await?;
//! println!("clients connect to {}/ws?user=…", node.ready().url);
//! node.drain().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! - `client`: the module `client`, with which a program connects to a cluster as a user.
//! - `server`: `Node` and all else that runs a node in a program.
//! - `cli`, on by default: both of them, and the command `ringpost`.
//! - `postgres`, on by default: `server`, and the outbox in PostgreSQL.
//!
//! The modules that the documentation hides are public only for this package's command, tests and benches.

// The client uses only a part of the few modules that it shares with the node.
#![cfg_attr(not(feature = "server"), allow(dead_code))]

// These modules own sockets, clocks, locks and tasks.

#[cfg(feature = "server")]
mod admin;
#[cfg(feature = "server")]
pub mod api;
#[cfg(feature = "server")]
mod backend;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "server")]
mod consensus;
#[cfg(feature = "server")]
mod credentials;
#[cfg(feature = "server")]
mod frontend;
#[cfg(feature = "server")]
pub mod handler;
mod net;
#[cfg(feature = "server")]
mod node;
#[cfg(feature = "server")]
mod peer;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod router;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod runtime;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod session;
#[cfg(feature = "server")]
mod storage;

// These modules are pure: time and random seeds are arguments, and effects are return values. See clippy.toml.

#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod auth;
#[cfg(feature = "server")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod config;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod conversations;
#[cfg(feature = "server")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod delivery;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod error;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod feed;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod id;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod inspect;
#[cfg(feature = "server")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod limits;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod link;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod map;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod membership;
#[cfg(feature = "server")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod metrics;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod partition;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod presence;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod protocol;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod ring;
#[cfg(feature = "server")]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod sending;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod store;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod subject;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod util;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod websocket;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod wire;

#[cfg(feature = "server")]
#[doc(hidden)]
pub use admin::openapi_json;
#[cfg(feature = "server")]
pub use async_trait::async_trait;
#[cfg(feature = "server")]
pub use config::Config;
pub use error::RunError;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use frontend::client_paths;
#[cfg(feature = "server")]
pub use handler::{
    Body, Handle, Handler, Incoming, Message, RawHandler, RawSession, Recipient, Refusal, SendKind,
    Session, Verdict,
};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use node::ClientSide;
#[cfg(feature = "server")]
pub use node::{Node, Ready, StartError};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use router::ProgramControls;

/// Compiles the Rust code in the document.
#[cfg(all(doctest, feature = "client", feature = "server"))]
#[doc = include_str!("../docs/guides/rust-library.md")]
struct LibraryDocument;
