//! The Ringpost server: everything a node does that involves I/O.
//!
//! The messaging, replication and cluster crates are state machines that never read a clock or open
//! a socket. This crate supplies the sockets, clocks, locks, files and tasks that drive them.
//! [`Node`] is the entry point. Applications should depend on the `ringpost` crate, which
//! re-exports the public API.
//!
//! # Layout
//!
//! A client request passes through three modules, in this order:
//!
//! - `frontend` accepts client connections, performs the handshake and decodes requests.
//! - `session` enforces one client's limits and permissions, whichever protocol it speaks.
//! - `router` locks the shard for the user or room, runs the state machines and executes their
//!   effects.
//!
//! Backends, operators and embedding applications use:
//!
//! - `admin`: the HTTP API, the dashboard and the metrics endpoint.
//! - `service`: the transport-independent operations behind those APIs.
//! - [`handler`]: hooks that let an application add its own logic to sessions.
//!
//! The node reaches other systems through:
//!
//! - `peer`: gossip and links to other nodes, over gRPC.
//! - `consensus`: Raft, which replicates the partition map.
//! - `storage`: the journal and checkpoints in the data directory.
//! - `backend`: webhooks, callbacks, PostgreSQL and identity providers.
//!
//! The remaining modules are shared infrastructure:
//!
//! - `node`: startup, threads, supervision and graceful shutdown.
//! - `credentials`: keys, certificates and access rules, reloaded when their files change.
//! - `net`: the accept loop and the limits on unauthenticated connections.
//! - `runtime`: the clock, randomness, task management and non-blocking logging.

mod admin;
#[doc(hidden)]
pub mod archive;
mod backend;
mod consensus;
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

pub use self::admin::openapi_json;
#[doc(hidden)]
pub use self::admin::{BASE_CSS, DOM_JS, FAVICON_SVG};
pub use self::frontend::client_paths;
pub use self::node::{ClientSide, Node, Ready, StartError};
