//! The proxy's decisions, as pure functions and state machines.
//!
//! - [`key`] finds a request's key.
//! - [`target`] decides which node serves it, and when its connection must be closed.
//! - [`headers`] decides which headers pass through.
//! - [`frames`] finds the places in a WebSocket where a Close frame fits.
//! - [`health`] decides when the app's checks take a node out of the ring.

// Callers pass in the time and random values. See clippy.toml for the forbidden methods.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod frames;
pub mod headers;
pub mod health;
pub mod key;
pub mod target;
