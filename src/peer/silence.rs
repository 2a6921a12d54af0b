//! Notices a connection on which nothing arrives any more. A broken network path reports no error.
//!
//! hyper pings a quiet peer, but then waits for the answer alone, which on a slow path is behind much data. Here any byte
//! is a sign of life.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer is silent at this check after its last byte, so after 5 to 6 s. It has had 3 s to answer a ping by then.
const QUIET_CHECKS_MAX: u8 = 6;

/// Counts checks instead of time: a read needs no clock, and a stall of this node counts as one check.
pub(super) struct Silence {
    checks: Interval,
    quiet_checks: u8,
}

impl Silence {
    /// Begins to count, with a timer of the present runtime.
    pub fn new() -> Self {
        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            checks,
            quiet_checks: 0,
        }
    }

    /// Notes that bytes have arrived.
    pub fn reset(&mut self) {
        self.quiet_checks = 0;
    }

    /// Is ready when the peer has been silent for too long.
    pub fn poll_elapsed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.quiet_checks < QUIET_CHECKS_MAX {
            ready!(self.checks.poll_tick(cx));
            self.quiet_checks += 1;
        }
        Poll::Ready(())
    }
}
