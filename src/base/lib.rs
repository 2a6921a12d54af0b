//! Foundational types for every kind of Ringpost node.
//!
//! This crate is the bottom of the workspace's dependency graph. It contains no cluster logic, and
//! knows nothing of what a node does with its place on the ring. Applications should depend on
//! `ringpost`, which re-exports the public parts.
//!
//! - [`id`] defines validated identifiers for nodes and zones.
//! - [`error`] defines why a node stops.
//! - `config` declares and validates the settings that every node has.
//! - `limits` provides token buckets, and admission control for client connections.
//! - `metrics` provides counters, gauges and histograms, and their Prometheus encoding.
//! - `tls` contains the TLS helpers that nodes share with the Rust client.
//! - `util` contains general-purpose data structures and helpers.
//!
//! The feature `node` enables `config`, `limits` and `metrics`, which the Rust client does not need.

// This crate must not read the clock or generate random numbers; callers pass both in. See
// clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(feature = "node")]
pub mod config;
pub mod error;
pub mod id;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod limits;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod util;
