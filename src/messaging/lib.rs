//! Sending, delivery, presence, the event feed, authorization and rate limits.

// Time and random seeds are arguments in this crate; see clippy.toml.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "not a public API")]

pub mod auth;
pub mod conversations;
pub mod delivery;
pub mod feed;
pub mod limits;
pub mod presence;
pub mod sending;
pub mod subsystem;

use ringpost_base::id::{NodeId, StreamKey};

use self::delivery::subscribers::Subscribers;

// This connects two subsystems, which may not import each other.
impl<C> presence::Readership for Subscribers<C> {
    fn is_online(&self, inbox: &StreamKey) -> bool {
        self.is_read(inbox)
    }

    fn other_nodes(&self, room: &StreamKey) -> Vec<NodeId> {
        Subscribers::other_nodes(self, room)
    }
}
