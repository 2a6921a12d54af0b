//! Limits on the load that clients can put on a node.
//!
//! - [`admission`] limits connections and handshakes, per node and per IP address.
//! - [`anonymous`] limits the sessions and subscriptions of anonymous clients.
//! - [`user_work`] enforces each user's CPU budget, using measurements from [`cpu`] and estimates
//!   from [`work`].
//! - [`overload`] detects overload and decides which messages to shed.
//! - [`rate`] provides the token buckets that the other modules use.

pub mod admission;
pub mod anonymous;
pub mod cpu;
pub mod overload;
pub mod rate;
pub mod user_work;
pub mod work;
