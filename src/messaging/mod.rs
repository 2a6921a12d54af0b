//! Sending, delivery, presence, the event feed, authorization and rate limits.

pub mod auth;
pub mod conversations;
pub(crate) mod delivery;
pub mod feed;
pub(crate) mod limits;
pub mod presence;
pub(crate) mod sending;
pub mod subsystem;
