//! Decides when requests may be written to a node that has said that it is overloaded.
//!
//! A refusal with `retry_after_ms` begins a pause. After the pause the client has a window of one request,
//! which grows by one with each reply, as in TCP's slow start. So its backlog does not overload the node again.
//!
//! A node decides about overload when it reads a request. So a reply shows that no earlier request of
//! the connection will still be refused for overload, and only later requests count against the window.

use std::time::{Duration, Instant};

/// Bounds for the wait that a node asks for. Without the lower bound a client could repeat as fast as it is refused.
const WAIT_MIN: Duration = Duration::from_millis(10);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Returns a wait of at least the time that a node has named, and up to half as long again. `random` is from 0 to 1.
pub(super) fn jittered(retry_after: Duration, random: f64) -> Duration {
    let least = retry_after.clamp(WAIT_MIN, WAIT_MAX);
    least + least.mul_f64(random / 2.0)
}

/// The pause and the window of the current connection.
#[derive(Debug, Default)]
pub(super) struct Pace {
    paused_until: Option<Instant>,
    /// Maximum number of requests that are written after the last one that has a reply. `None` before the first pause.
    window: Option<u64>,
    /// The sequence number of the last written request.
    written: u64,
    /// The highest sequence number that has a reply.
    answered: u64,
    /// The sequence number of the last request that was written before the pause.
    before_pause: u64,
}

impl Pace {
    /// Time at which to call [`Self::resume`].
    pub fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }

    /// Returns whether the next request may be written now.
    pub fn may_write(&self) -> bool {
        let unanswered = self.written - self.answered;
        self.paused_until.is_none() && self.window.is_none_or(|window| unanswered < window)
    }

    /// Counts a written request, and returns its sequence number.
    pub fn wrote(&mut self) -> u64 {
        self.written += 1;
        self.written
    }

    /// Counts the reply to the request with this sequence number.
    pub fn answered(&mut self, sequence: u64) {
        self.answered = self.answered.max(sequence);
        // Only a reply to a request from after the pause widens the window: earlier ones say nothing about the node's
        // load now. The window of one also makes the first repeat wait for all requests that may still be refused.
        if let Some(window) = self
            .window
            .as_mut()
            .filter(|_| sequence > self.before_pause)
        {
            *window += 1;
        }
    }

    /// Begins or extends the pause. `random` is from 0 to 1.
    pub fn pause(&mut self, now: Instant, retry_after: Duration, random: f64) {
        (self.window, self.before_pause) = (Some(1), self.written);
        // Draw a new time only if the pause is too short. The maximum of many draws would
        // be nearly the same for all clients, which defeats the jitter.
        let earliest = now + jittered(retry_after, 0.0);
        if self.paused_until.is_none_or(|until| until < earliest) {
            self.paused_until = Some(now + jittered(retry_after, random));
        }
    }

    /// Ends the pause.
    pub fn resume(&mut self) {
        self.paused_until = None;
    }

    /// Starts over on a new connection. Sequence numbers go on, because the previous one may still bring replies.
    pub fn reset(&mut self) {
        (self.paused_until, self.window) = (None, None);
        self.answered = self.written;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_of_earlier_requests_let_no_repeat_pass_one_that_may_yet_be_rejected() {
        let mut pace = Pace::default();
        let [slow, slower, rejected, unread] = [(); 4].map(|()| pace.wrote());
        pace.pause(Instant::now(), WAIT_MIN, 0.0);
        pace.answered(rejected);
        pace.resume();
        pace.answered(slow);
        pace.answered(slower);
        assert!(!pace.may_write());
        pace.answered(unread);
        assert!(pace.may_write());
    }
}
