//! Foundational types shared by every other Ringpost crate.
//!
//! This crate is the bottom of the workspace's dependency graph, and contains no cluster logic.
//! Applications should depend on `ringpost`, which re-exports the public parts.
//!
//! - [`id`] defines validated identifiers for nodes, zones, users, rooms and sessions.
//! - [`error`] defines the error codes and close codes that clients see, and the outcomes of
//!   requests between nodes.
//! - `config` declares and validates every node setting. The command-line flags and the
//!   configuration reference are derived from it.
//! - `limits` provides token buckets, and admission control for client connections.
//! - `metrics` declares every Prometheus metric and alert.
//! - `rpc` defines typed requests between nodes, and their encoding.
//! - `tls` and `upgrade` contain the TLS and WebSocket handshake helpers that the server shares
//!   with the Rust client.
//! - `util` contains general-purpose data structures and helpers.
//!
//! # Features
//!
//! - `server` enables `config`, `limits`, `metrics` and `rpc`, which the Rust client does not need.
//! - `postgres` lets the PostgreSQL settings pass validation. It implies `server`.

// This crate must not read the clock or generate random numbers; callers pass both in. See
// clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(feature = "server")]
pub mod config;
pub mod error;
pub mod id;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod limits;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod rpc;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod upgrade;
#[doc(hidden)]
pub mod util;
