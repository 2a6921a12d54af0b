//! Ringpost's messaging logic: what happens to a request between the client's connection and the
//! replicated partitions. This is an internal crate. Applications should depend on `ringpost`.
//!
//! The crate performs no I/O, reads no clock and spawns no tasks. The router in `ringpost-engine`
//! supplies all of those, which lets the same code run in a node and in the deterministic
//! simulation.
//!
//! # Subsystems
//!
//! Most of the crate is divided into five *subsystems*. Each one is a set of state machines that
//! handles one part of the router's work:
//!
//! - [`sending`] carries stored messages to the stream's owner, in order and with retries, and
//!   produces their receipts.
//! - [`delivery`] carries messages from the owner to the sessions that read them, and lets slow or
//!   reconnecting sessions catch up.
//! - [`presence`] tracks who is online and who is in each room.
//! - [`conversations`] manages room membership, read positions and each user's room list.
//! - [`feed`] queues and encodes events for the backend.
//!
//! # Effects
//!
//! A subsystem never calls the router, another subsystem or the network. It queues an *effect*
//! instead: a value that describes the work it needs done, such as sending a request to a peer. The
//! router handles every input in the same way:
//!
//! 1. It locks the state involved, usually the shard that contains the user or room.
//! 2. It calls the subsystem with a [`Context`](subsystem::Context), which provides the current
//!    time, cluster state and configuration.
//! 3. It drains the subsystem's effects and executes them, which may in turn call other subsystems.
//!
//! A subsystem that needs a response emits a [`PeerRequest`](subsystem::PeerRequest) with a
//! continuation value attached. The router later passes that value back to the subsystem along with
//! the response. Requests to the local node take the same path, so subsystems need no special case
//! for local data, and their tests need neither a router nor a network. See [`subsystem`] for the
//! shared types and conventions.
//!
//! # Supporting modules
//!
//! - [`auth`] authenticates clients and decides what they may do.
//! - [`limits`] implements admission control, rate limits, CPU budgets and overload detection.

// Callers pass in the time and random seeds. See clippy.toml for the forbidden methods.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

pub mod auth;
pub mod conversations;
pub mod delivery;
pub mod feed;
pub mod limits;
pub mod presence;
pub mod sending;
pub mod subsystem;
#[cfg(test)]
mod tests;

use ringpost_base::id::NodeId;
use ringpost_common::id::StreamKey;

use ringpost_chat::{COMMANDS, Handler};

use self::delivery::pages::ReadHistory;
use self::delivery::subscribers::Subscribers;

/// Returns every command that an owner can execute.
pub fn commands() -> impl Iterator<Item = Handler> {
    // `ReadHistory` replies with client protocol types, so it cannot be declared in the chat crate.
    COMMANDS
        .iter()
        .copied()
        .chain([Handler::of::<ReadHistory>()])
}

/// Looks up a command by name.
pub fn command(name: &str) -> Option<Handler> {
    commands().find(|command| command.rpc.name == name)
}

// This impl bridges two subsystems. It is defined here because they must not import each other.
impl<C> presence::Readership for Subscribers<C> {
    fn is_online(&self, inbox: &StreamKey) -> bool {
        self.has_subscribers(inbox)
    }

    fn other_nodes(&self, room: &StreamKey) -> Vec<NodeId> {
        Subscribers::other_nodes(self, room)
    }
}
