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

#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod base;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod chat;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod cluster;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod messaging;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod protocol;
#[cfg(feature = "server")]
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod replication;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod server;

#[cfg(feature = "server")]
pub use async_trait::async_trait;
#[cfg(feature = "server")]
pub use base::config;
pub use base::{error, id};
#[cfg(feature = "server")]
pub use config::Config;
pub use error::RunError;
#[cfg(feature = "server")]
pub use handler::{
    Body, Handle, Handler, Incoming, Message, RawHandler, RawSession, Recipient, Refusal, SendKind,
    Session, Verdict,
};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use server::admin::openapi_json;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use server::frontend::client_paths;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use server::node::ClientSide;
#[cfg(feature = "server")]
pub use server::node::{Node, Ready, StartError};
#[cfg(feature = "server")]
#[doc(hidden)]
pub use server::router::ProgramControls;
#[cfg(feature = "server")]
pub use server::{api, handler};

/// Compiles the Rust code in the document.
#[cfg(all(doctest, feature = "client", feature = "server"))]
#[doc = include_str!("../docs/guides/rust-library.md")]
struct LibraryDocument;
