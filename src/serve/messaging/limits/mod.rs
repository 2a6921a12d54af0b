//! Limits on the load that clients can put on a node.
//!
//! - [`anonymous`] limits the sessions and subscriptions of anonymous clients.
//! - [`user_work`] enforces each user's CPU budget, using measurements from [`cpu`] and estimates
//!   from [`work`].
//! - [`overload`] detects overload and decides which messages to shed.

pub mod anonymous;
pub mod cpu;
pub mod overload;
pub mod user_work;
pub mod work;
