//! Paces requests to a node that has reported overload.
//!
//! A rejection with `retry_after_ms` starts a pause. After the pause, the client has a *window* of
//! one request, which grows by one with each reply, as in TCP slow start. This keeps the client's
//! backlog from overloading the node again.
//!
//! A node decides whether to shed a request when it reads it. A reply therefore proves that no
//! earlier request on the connection will be rejected for overload, so only later requests count
//! toward the window.

use std::time::{Duration, Instant};

/// Bounds on the delay that a node can request. The lower bound prevents a tight retry loop.
const WAIT_MIN: Duration = Duration::from_millis(10);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Returns a delay between 1 and 1.5 times `retry_after`. `random` must be between 0 and 1.
pub(super) fn jittered(retry_after: Duration, random: f64) -> Duration {
    let base = retry_after.clamp(WAIT_MIN, WAIT_MAX);
    base + base.mul_f64(random / 2.0)
}

/// The pacing state of the current connection.
#[derive(Debug, Default)]
pub(super) struct Pace {
    paused_until: Option<Instant>,
    /// The maximum number of requests that may be sent after the last one with a reply. `None`
    /// until the first pause.
    window: Option<u64>,
    /// The sequence number of the last request sent.
    last_written: u64,
    /// The highest sequence number that has received a reply.
    last_replied: u64,
    /// The sequence number of the last request sent before the pause.
    before_pause: u64,
}

impl Pace {
    /// Returns when to call [`Self::resume`], if paused.
    pub fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Returns `true` if another request may be sent now.
    pub fn may_write(&self) -> bool {
        let in_flight = self.last_written - self.last_replied;
        self.paused_until.is_none() && self.window.is_none_or(|window| in_flight < window)
    }

    /// Records a sent request and returns its sequence number.
    pub fn on_write(&mut self) -> u64 {
        self.last_written += 1;
        self.last_written
    }

    /// Records the reply to the request with the given sequence number.
    pub fn on_reply(&mut self, sequence: u64) {
        self.last_replied = self.last_replied.max(sequence);
        // Only replies to requests sent after the pause widen the window, because earlier ones say
        // nothing about the current load. Keeping the window at one also makes the first retry wait
        // for every request that could still be rejected.
        if let Some(window) = &mut self.window
            && sequence > self.before_pause
        {
            *window += 1;
        }
    }

    /// Starts or extends a pause. `random` must be between 0 and 1.
    pub fn pause(&mut self, now: Instant, retry_after: Duration, random: f64) {
        self.window = Some(1);
        self.before_pause = self.last_written;
        // Draw a new delay only if the current pause is too short. Taking the maximum of many draws
        // would give all clients nearly the same delay, which would defeat the jitter.
        let earliest = now + jittered(retry_after, 0.0);
        if self.paused_until.is_none_or(|until| until < earliest) {
            self.paused_until = Some(now + jittered(retry_after, random));
        }
    }

    /// Ends the pause.
    pub fn resume(&mut self) {
        self.paused_until = None;
    }

    /// Resets the pacing for a new connection. Sequence numbers keep increasing, because replies
    /// may still arrive on the previous connection.
    pub fn reset(&mut self) {
        self.paused_until = None;
        self.window = None;
        self.last_replied = self.last_written;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_waits_for_requests_that_may_still_be_rejected() {
        let mut pace = Pace::default();
        let [slow, slower, rejected, unread] = [(); 4].map(|()| pace.on_write());
        pace.pause(Instant::now(), WAIT_MIN, 0.0);
        pace.on_reply(rejected);
        pace.resume();
        pace.on_reply(slow);
        pace.on_reply(slower);
        assert!(!pace.may_write());
        pace.on_reply(unread);
        assert!(pace.may_write());
    }
}
