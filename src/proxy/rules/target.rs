//! What a request is for, and why a node may not accept it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::member::ProcessId;
use super::view::View;

/// A key's position on the ring. That is its only identity, so colliding keys share a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(pub u64);

impl Key {
    pub fn new(view: &View, bytes: &[u8]) -> Self {
        Self(view.ring.hash(bytes))
    }
}

/// The app instance that a request is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The instance that has this key.
    Key(Key),
    /// The app of the node that is asked, if it can have keys.
    Own,
    /// Any app, preferably the local one.
    Any,
}

/// Why a node does not accept a request. No app has seen it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Ask this node, which holds or owns the key.
    #[error("the nodes disagree about the ring: it says that another node has the key")]
    Elsewhere(ProcessId),
    /// The key is being released. Ask again after this time.
    #[error("it is still releasing the key")]
    Releasing(Duration),
    /// The node or its app cannot be reached, or it does not know yet who holds the key.
    #[error("{0}")]
    NotNow(String),
    /// The node is full, stopping or cut off from the entry node, so the client should try another.
    #[error("{0}")]
    Final(String),
    /// The request has no key, and the node is not in the ring.
    #[error("it is not in the ring")]
    OutOfRing,
}
