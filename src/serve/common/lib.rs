//! The types that all crates of `ringpost serve` share, some of them with the Rust client.
//!
//! Applications should depend on `ringpost`, which re-exports the public parts.
//!
//! - [`id`] defines validated identifiers for users, rooms and sessions.
//! - [`error`] defines the error codes and close codes that clients see, and the outcomes of
//!   requests between nodes.
//! - `config` declares and validates the settings. The command-line flags and the configuration
//!   reference are derived from it.
//! - `metrics` declares the Prometheus metrics and alerts.
//! - `rpc` defines typed requests between nodes, and their encoding.
//! - `upgrade` contains the constants and helpers of the WebSocket handshake.
//! - `util` contains data structures and helpers.
//!
//! # Features
//!
//! - `node` enables `config`, `metrics` and `rpc`, which the Rust client does not need.
//! - `postgres` lets the PostgreSQL settings pass validation. It implies `node`.

// This crate must not read the clock or generate random numbers; callers pass both in. See
// clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(feature = "node")]
pub mod config;
pub mod error;
pub mod id;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod metrics;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod rpc;
#[doc(hidden)]
pub mod upgrade;
#[doc(hidden)]
pub mod util;
