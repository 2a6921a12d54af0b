//! Tracks a starting node's progress: first it joins a cluster, then it takes over its partitions.

use std::sync::atomic::{AtomicBool, Ordering};

/// The startup milestones that this node has reached.
#[derive(Debug, Default)]
pub struct Takeover {
    has_joined: AtomicBool,
    is_complete: AtomicBool,
}

impl Takeover {
    /// Records that the node has joined a cluster. Returns `true` the first time.
    pub fn join(&self) -> bool {
        !self.has_joined.swap(true, Ordering::AcqRel)
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Acquire)
    }

    /// Records that the node holds all the replicas that the ring assigns to it.
    pub fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::complete`] has been called.
    pub fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }
}
