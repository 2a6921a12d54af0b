//! Liveness, as reported by `/healthz`: whether the node is working or should be restarted.

use std::sync::atomic::{AtomicBool, Ordering};

/// The watchdog's latest verdict. It is lock-free, so it can be read while other threads are
/// stalled.
#[derive(Debug, Default)]
pub struct Liveness {
    is_stalled: AtomicBool,
}

impl Liveness {
    /// Records whether the network threads are stalled, and returns the previous value.
    pub fn set_stalled(&self, is_stalled: bool) -> bool {
        self.is_stalled.swap(is_stalled, Ordering::Relaxed)
    }

    /// Returns the reason the node is unhealthy, or `None` if it is healthy.
    pub fn why_not_healthy(&self) -> Option<&'static str> {
        self.is_stalled
            .load(Ordering::Relaxed)
            .then_some("the network threads are stalled")
    }
}
