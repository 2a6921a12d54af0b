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
//! - `client` enables the `client` module, which connects to a cluster as a user.
//! - `server` enables `Node`, `Config` and the handler API for embedding a node.
//! - `cli` (default) builds the `ringpost` binary. It implies `client` and `server`.
//! - `postgres` (default) enables the PostgreSQL archive and outbox. It implies `server`.

#[doc(inline)]
pub use ringpost_base::{error, error::RunError, id};
#[cfg(feature = "client")]
#[doc(inline)]
pub use ringpost_client as client;
#[cfg(feature = "server")]
#[doc(inline)]
pub use {
    async_trait::async_trait,
    ringpost_base::config::{self, Config},
    ringpost_engine::handler::{
        self, Body, Handle, Handler, Incoming, Recipient, Rejection, SendKind, Session, Verdict,
    },
    ringpost_server::{Node, Ready, StartError},
};

/// Compiles the examples in the Rust library guide as doctests.
#[cfg(all(doctest, feature = "client", feature = "server"))]
#[doc = include_str!("../docs/guides/rust-library.md")]
struct LibraryGuide;
