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

mod accept;
mod access_backend;
mod admin;
pub mod api;
pub mod client;
pub mod config;
#[doc(hidden)]
pub mod core;
mod data_dir;
mod disk;
#[doc(hidden)]
pub mod dispatch;
pub mod error;
pub mod handler;
pub mod id;
mod leases;
mod lock;
#[doc(hidden)]
pub mod log_queue;
mod node;
mod rpc;
mod seldom;
mod signed;
mod strangers;
mod supervisor;
mod tasks;
mod thread_activity;
mod tls;
mod trust;
mod watchdog;
mod webhook;
#[doc(hidden)]
pub mod wire;
mod ws;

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
