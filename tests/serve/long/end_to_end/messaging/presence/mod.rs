//! Presence subscriptions and the per-user session limit.

mod changes;
mod limits;
mod members;
