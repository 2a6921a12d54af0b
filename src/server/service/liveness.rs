//! Whether a node can serve anybody, or should be restarted: the answer of `/healthz`.

use std::sync::atomic::{AtomicBool, Ordering};

/// The verdict of the watchdog. Reading it takes no lock, so it works while other threads stand still.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    is_stalled: AtomicBool,
}

impl Liveness {
    /// Records whether the network threads stand still. Returns whether they did before.
    pub fn set_stalled(&self, is_stalled: bool) -> bool {
        self.is_stalled.swap(is_stalled, Ordering::Relaxed)
    }

    /// Returns the reason why the node cannot serve anybody, or `None` if it is healthy.
    pub fn why_not_healthy(&self) -> Option<&'static str> {
        self.is_stalled
            .load(Ordering::Relaxed)
            .then_some("the network threads stand still")
    }
}
