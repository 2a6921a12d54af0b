//! The connections that carry messages and the partition map between nodes, over gRPC.
//!
//! Besides gossip's connection ([`ringpost_net::peer`]), a node opens up to two to each peer:
//!
//! - A [`link`] carries requests and replies. It runs on different threads from gossip, so a
//!   saturated link never makes a healthy node look dead.
//! - [`map_calls`] replicate the partition map, mostly between the coordinator and each other node.
//!
//! [`LinkServices`] serves the other end of both.
//!
//! If a link's direct [`route`] is broken, the link runs through a [`tunnel`] on a third node.
//! Gossip needs no tunnel, because the failure detector asks other members to probe a silent peer,
//! and updates spread from node to node.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    rustdoc::private_intra_doc_links,
    reason = "not a public API"
)]

mod link;
mod map_calls;
mod path;
mod route;
mod services;
mod tunnel;

use std::sync::Arc;

use ringpost_engine::router::Router;
use ringpost_net::peer::PeerGate;
use tokio::sync::Semaphore;

use self::link::NewestCalls;
pub use self::link::spawn_links;
pub use self::map_calls::{MapCalls, MapService};
pub use self::services::LinkServices;

/// The state shared by all of a node's links, tunnels and map calls.
pub struct Peers {
    gate: Arc<PeerGate>,
    router: Arc<Router>,
    /// The key that other nodes use to verify this node's session names.
    session_key: [u8; 32],
    newest: NewestCalls,
    /// Limits how many tunnels this node relays at a time.
    tunnels: Arc<Semaphore>,
}

impl Peers {
    pub fn new(gate: Arc<PeerGate>, router: Arc<Router>, session_key: [u8; 32]) -> Self {
        Self {
            gate,
            router,
            session_key,
            newest: NewestCalls::default(),
            tunnels: Arc::new(Semaphore::new(tunnel::TUNNELS_MAX)),
        }
    }
}
