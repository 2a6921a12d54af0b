//! Pure state machines, without I/O, clocks or global randomness.
//!
//! Time and random seeds are arguments, and effects are return values. So a test can simulate a thousand clusters
//! from one seed, with losses, crashes and network partitions.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod access;
pub(crate) mod admission;
pub mod api;
pub(crate) mod backoff;
pub(crate) mod body;
pub(crate) mod directory;
pub(crate) mod drain;
pub mod frame;
pub mod handshake;
pub mod json;
pub mod link;
pub(crate) mod map;
pub mod membership;
pub(crate) mod missed;
pub mod partition;
pub mod protocol;
pub(crate) mod rate;
pub mod ring;
pub(crate) mod rooms;
pub(crate) mod roster;
pub(crate) mod seeds;
pub(crate) mod strangers;
pub(crate) mod trace;
pub mod trust;
pub(crate) mod user_work;
pub mod view;
pub(crate) mod watch;
pub(crate) mod webhook;
pub(crate) mod work;
