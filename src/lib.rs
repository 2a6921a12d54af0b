//! A consistent-hash-ring WebSocket cluster with no broker.
//!
//! All nodes in a Ringpost cluster are equal. They discover each other through gossip, and hash
//! every user and room onto the same ring. A node redirects each client to the node that owns its
//! user, and forwards each message to the node that owns its recipient.
//!
//! This crate lets you embed a node in your own application, or connect to a cluster as a client.
//!
//! # Examples
//!
//! Start a single-node cluster, and then shut it down gracefully:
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
//! - `serve` enables `Node`, `Config` and the handler API for embedding a node.
//! - `postgres` enables the PostgreSQL archive and outbox. It implies `serve`.
//! - `client` enables the `client` module, which connects to a cluster as a user.
//! - `cli` builds the `ringpost` binary, with the commands of `serve` if that is enabled.
//! - `proxy` adds `ringpost proxy` to the binary. It implies `cli`.
//!
//! All of them are enabled by default.

/// Strongly typed identifiers for nodes, zones, users, rooms and sessions.
pub mod id {
    #[doc(inline)]
    pub use ringpost_base::id::*;
    #[cfg(any(feature = "serve", feature = "client"))]
    #[doc(inline)]
    pub use ringpost_common::id::*;
}

/// Error codes, close codes, and the reasons that a node stops.
pub mod error {
    #[doc(inline)]
    pub use ringpost_base::error::*;
    #[cfg(any(feature = "serve", feature = "client"))]
    #[doc(inline)]
    pub use ringpost_common::error::*;
}

#[doc(inline)]
pub use ringpost_base::error::RunError;
#[cfg(feature = "client")]
#[doc(inline)]
pub use ringpost_client as client;
#[cfg(feature = "serve")]
#[doc(inline)]
pub use {
    async_trait::async_trait,
    ringpost_common::config::{self, Config},
    ringpost_engine::handler::{
        self, Body, Handle, Handler, Incoming, Recipient, Rejection, SendKind, Session, Verdict,
    },
    ringpost_server::{Node, Ready, StartError},
};

/// Compiles the examples in the Rust library guide as doctests.
#[cfg(all(doctest, feature = "client", feature = "serve"))]
#[doc = include_str!("../docs/guides/rust-library.md")]
struct LibraryGuide;
