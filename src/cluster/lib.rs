//! The hash ring, gossip membership and the partition map.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "not a public API")]

pub mod epoch;
pub mod map;
pub mod membership;
pub mod ring;
