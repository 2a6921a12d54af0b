//! Tells the calls of backends whether this node has stood still; see [`super::state::standstill`].

use std::time::Duration;

use super::state::Router;

impl Router {
    /// Records that the threads which serve backends run. Returns the time after which they must call this again.
    pub(crate) fn beat(&self) -> Duration {
        if let Some(time) = self.standstills.beat(&self.clock) {
            self.counters.standstills.add();
            tracing::warn!(node = %self.me, ?time,
                "this node has stood still: it refuses the changes that backends have asked for meanwhile");
        }
        self.standstills.pause()
    }

    /// Returns whether a call that this node has read at `read_at`, by [`Self::since_start`], may have waited through a
    /// standstill. Its caller may have repeated it elsewhere, so it must change nothing any more.
    pub(crate) fn is_stale(&self, read_at: Duration) -> bool {
        self.standstills.is_stale(&self.clock, read_at)
    }

    /// Returns whether a call that this node reads now is [stale](Self::is_stale).
    pub(crate) fn has_just_woken(&self) -> bool {
        self.is_stale(self.since_start())
    }
}
