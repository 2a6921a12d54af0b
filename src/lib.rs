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
//! The modules that the documentation hides are public only for this package's command, tests and benches.

// These modules own sockets, clocks, locks and tasks.

mod admin;
pub mod api;
mod backend;
pub mod client;
mod credentials;
mod frontend;
pub mod handler;
mod net;
mod node;
mod peer;
#[doc(hidden)]
pub mod router;
#[doc(hidden)]
pub mod runtime;
mod service;
mod session;
mod storage;

// These modules are pure: time and random seeds are arguments, and effects are return values. See clippy.toml.

#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod auth;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod config;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod error;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod events;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod id;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod limits;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod link;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod membership;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod metrics;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod partition;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod protocol;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod ring;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod store;
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
mod subscriptions;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod util;
#[doc(hidden)]
#[cfg_attr(not(test), deny(clippy::disallowed_methods))]
pub mod websocket;

pub use async_trait::async_trait;
pub use config::Config;
pub use error::RunError;
pub use handler::{
    Body, Handle, Handler, Incoming, Message, RawHandler, RawSession, Recipient, Refusal, Session,
    Verdict,
};
pub use node::{Node, Ready, StartError};

/// Compiles the Rust code in the document.
#[cfg(doctest)]
#[doc = include_str!("../docs/library.md")]
struct LibraryDocument;
