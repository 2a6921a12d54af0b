//! The proxy's decisions, as pure functions and state machines.
//!
//! - [`key`] finds a request's key.
//! - [`roster`] decides which processes are members, and whether this one may serve.
//! - [`view`] builds the ring from what each [`member`] says about itself.
//! - [`holds`] decides which node serves the key, and when it moves.
//! - [`search`] leads a request to that [`target`].
//! - [`lifecycle`] decides how a node stops, and when its app gets which signal.
//! - [`failover`] has the times that the roster and the lifecycle must agree on.
//! - [`health`] decides when the app's checks take a node out of the ring.
//! - [`headers`] decides which headers pass through.
//! - [`reuse`] decides who may use a connection to the app next.
//! - [`frames`] finds the places in a WebSocket where a Close frame fits.
//! - [`chunks`] decodes the body of an event stream.

// Callers pass in the time and random values. See clippy.toml for the forbidden methods.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod chunks;
pub mod failover;
#[cfg(test)]
mod fixture;
pub mod frames;
pub mod headers;
pub mod health;
pub mod holds;
pub mod key;
pub mod lifecycle;
pub mod member;
pub mod reuse;
pub mod roster;
pub mod search;
pub mod target;
pub mod view;
