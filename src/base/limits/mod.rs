//! Limits that every kind of node applies to its clients.
//!
//! - [`admission`] limits connections and handshakes, per node and per IP address.
//! - [`rate`] provides token buckets.

pub mod admission;
pub mod rate;
