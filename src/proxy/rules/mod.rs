//! The proxy's decisions, as pure functions and state machines.
//!
//! - [`key`] finds a request's key.
//! - [`target`] finds the key's owner on the ring.
//! - [`holds`] decides which node serves the key, and when it moves.
//! - [`search`] leads a request to that node.
//! - [`joining`] decides when a starting node may serve.
//! - [`lifecycle`] decides how it stops, and when its app gets which signal.
//! - [`mode`] defines what a node advertises through gossip.
//! - [`health`] decides when the app's checks take a node out of the ring.
//! - [`headers`] decides which headers pass through.
//! - [`reuse`] decides who may use a connection to the app next.
//! - [`frames`] finds the places in a WebSocket where a Close frame fits.

// Callers pass in the time and random values. See clippy.toml for the forbidden methods.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

#[cfg(test)]
mod fixture;
pub mod frames;
pub mod headers;
pub mod health;
pub mod holds;
pub mod joining;
pub mod key;
pub mod lifecycle;
pub mod mode;
pub mod reuse;
pub mod search;
pub mod target;
