//! `ringpost proxy`, which puts an existing HTTP or WebSocket server, the *app*, on the ring.
//!
//! One node runs beside each instance of the app. Every request with the same *key*, such as a user
//! or a room, reaches the same instance, whichever node it arrives at:
//!
//! ```text
//! client --> entry node --> owner --> app
//!                 |
//!                 +--> app, if the entry node is the owner
//! ```
//!
//! A node stores nothing. Gossip tells it which nodes have a healthy app, the ring of those nodes
//! gives each key an owner, and a connection that no longer leads to its key's owner is closed. So
//! once the nodes agree on membership, a key has one instance. `docs/reference/proxy.md` has the
//! complete rules.
//!
//! # Reading order
//!
//! 1. [`rules`] makes every decision, without I/O. Start with [`rules::target`], which is the ring.
//! 2. `cluster` joins the cluster, checks the app, and publishes each view of the members.
//! 3. `ports` accepts requests from clients, from the app, and from other nodes.
//! 4. `forward` takes a request to its target. It arrives on a `downstream` connection, and leaves
//!    on an `upstream` one.
//! 5. `tunnel` relays a WebSocket once the app has accepted it.
//! 6. `node` starts all of this, and stops it.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod cluster;
mod config;
mod downstream;
mod error;
mod forward;
mod node;
mod ports;
pub mod rules;
mod socket;
mod tunnel;
mod upstream;

pub use self::config::{ProxyConfig, ProxySettings};
pub use self::node::{ProxyNode, StartError};
