//! `ringpost proxy`, which puts an existing HTTP or WebSocket server, the *app*, on the ring.
//!
//! One node runs each instance of the app, or sits beside it as a *sidecar*. Every request with the same *key*, such as a user
//! or a room, reaches the same instance, whichever node it arrives at:
//!
//! ```text
//! client --> entry node --> holder --> app
//!                 |
//!                 +--> app, if the entry node is the holder
//! ```
//!
//! Heartbeats tell a node which nodes have a healthy app, and the ring of those nodes gives each key an
//! *owner*. The owner takes a key that is not in use, and is then its *holder*. When the ring
//! changes, the key stays until its holder releases it, so the old instance has finished before the
//! new one starts. `docs/internals/proxy.md` specifies the protocols.
//!
//! # Reading order
//!
//! 1. [`rules`] makes every decision, without I/O. Start with [`rules::view`], which is the ring,
//!    [`rules::holds`] and [`rules::roster`].
//! 2. `membership` runs the roster over its `lines`, and `cluster` passes each view of it to the
//!    `holder`. `health` checks the app, and `handoff` asks it to let go of keys, through its
//!    `handoff_route` and within an `allowance` of memory.
//! 3. `ports` accepts requests from clients, from the app, and from other nodes.
//! 4. `forward` takes a request to its target. It arrives on a `downstream` connection, and leaves
//!    on an `upstream` one, to the `app` or to one of the `peers`. A `lease` says for how long, and
//!    `capacity` whether there is room. `upload` gives up on a stalled body.
//! 5. `tunnel` relays a WebSocket once the app has accepted it, and `events` an event stream.
//! 6. `error_log`, `advice` and [`metrics`] tell the operator what went wrong.
//! 7. `node` starts all of this. The `driver` takes it through its lifecycle, in which it starts and
//!    ends the app's [`command`], and waits for the `traffic`.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod admission;
mod advice;
mod allowance;
mod app;
mod capacity;
mod cluster;
pub mod command;
mod config;
mod downstream;
mod driver;
mod error;
mod error_log;
mod events;
mod forward;
mod handoff;
mod handoff_route;
mod health;
mod holder;
mod lease;
mod lines;
mod membership;
pub mod metrics;
mod node;
mod peers;
mod ports;
pub mod rules;
mod socket;
mod traffic;
mod tunnel;
mod upload;
mod upstream;
pub mod wire;

pub use self::config::{ProxyConfig, ProxySettings};
pub use self::node::{ProxyNode, StartError, StopError};
