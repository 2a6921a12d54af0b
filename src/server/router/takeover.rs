//! The way of a starting node into its cluster: it meets other nodes, and has taken over its partitions.

use std::sync::atomic::{AtomicBool, Ordering};

/// How far this node has come.
#[derive(Debug, Default)]
pub struct Takeover {
    has_joined: AtomicBool,
    is_complete: AtomicBool,
}

impl Takeover {
    /// Records that gossip has brought the node into a cluster. Returns whether that is new.
    pub fn join(&self) -> bool {
        !self.has_joined.swap(true, Ordering::AcqRel)
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Acquire)
    }

    /// Records a moment at which the node had the copies that the ring gives it.
    pub fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::complete`] was ever called.
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }
}
