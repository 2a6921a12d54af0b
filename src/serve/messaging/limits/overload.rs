//! Overload detection: decides which messages to reject when this node or a stream's owner cannot
//! keep up.
//!
//! A [`MessageBacklog`] counts the messages waiting at one stage of the send path. It normally has
//! no limit. Every 100 ms, `adjust` looks at the interval that just ended:
//!
//! 1. The interval was *late* if even its fastest message waited for the target delay or longer, as
//!    in `CoDel` (RFC 8289).
//! 2. The stage is *overloaded* if two intervals in a row were late, and the backlog is large and
//!    not shrinking. Neither a burst nor a partition failover meets that test.
//! 3. An overloaded backlog is limited to the number of messages that it can finish within the
//!    target (Little's law). At 10,000 messages per second and a target of 50 ms, that would be
//!    500.
//! 4. The limit is lifted once it has not been needed for two seconds.
//!
//! While there is a limit, senders with the most [`RecentWork`] are rejected first, which leaves
//! capacity for light users.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_common::error::{ErrorCode, Rejection};

/// How long a rejected client should wait before retrying. A full backlog drains in less time.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Interval between limit adjustments. It matches the period of a container's CPU quota, so that no
/// interval falls entirely within a throttling pause.
const INTERVAL: Duration = Duration::from_millis(100);
/// Approximate number of intervals over which a backlog's completion rate is averaged.
const RATE_INTERVALS: f64 = 8.0;
/// A limit is lifted after it has not been needed for this long.
const COOLDOWN: Duration = Duration::from_secs(2);
/// Time constant for the decay of a sender's past work, which loses 63% of its weight in this time.
const DECAY_TIME: Duration = Duration::from_secs(4);
/// Approximate number of requests over which [`TypicalSender`] is averaged.
const TYPICAL_REQUESTS: f64 = 64.0;

/// Returns the rejection for a request that was shed before any work was done.
pub fn rejection() -> Rejection {
    let message = "the cluster is overloaded: try again later";
    Rejection::new(ErrorCode::RateLimited, message).with_retry_after(RETRY_AFTER)
}

/// The thresholds at which a backlog counts as overloaded.
#[derive(Debug, Clone, Copy)]
pub struct Tolerance {
    /// The longest acceptable queuing delay.
    pub target: Duration,
    /// The lowest possible limit. If fewer messages than this are late, they are waiting for a slow
    /// disk or network rather than for each other.
    pub limit_min: usize,
}

/// Tracks the messages that have entered one stage and not yet finished. All methods except
/// [`Self::adjust`] are lock-free.
#[derive(Debug)]
pub struct MessageBacklog {
    len: AtomicUsize,
    /// `usize::MAX` unless the stage is overloaded.
    limit: AtomicUsize,
    /// Number of messages finished in the current interval.
    finished: AtomicUsize,
    /// The shortest wait among those messages, in microseconds.
    shortest_us: AtomicU64,
    previous: Mutex<Intervals>,
}

/// State carried over from a backlog's previous intervals.
#[derive(Debug, Default)]
struct Intervals {
    last_ended: Duration,
    was_late: bool,
    len: usize,
    /// Moving average of messages finished per second.
    rate: f64,
    /// The end of the last interval in which the limit was needed.
    needed_at: Duration,
}

impl Default for MessageBacklog {
    fn default() -> Self {
        Self {
            len: AtomicUsize::new(0),
            limit: AtomicUsize::new(usize::MAX),
            finished: AtomicUsize::new(0),
            shortest_us: AtomicU64::new(u64::MAX),
            previous: Mutex::default(),
        }
    }
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "limits are estimates, and a conversion to an integer saturates"
)]
impl MessageBacklog {
    /// Adds `messages` sent at `now` to the backlog, until the returned guard is dropped.
    pub fn enter(self: Arc<Self>, messages: usize, now: Duration) -> InFlight {
        self.add(messages);
        InFlight {
            backlog: self,
            messages,
            sent_at: now,
        }
    }

    /// Adds `messages` to the backlog until [`Self::finish_all`]. Returns the new length.
    pub fn add(&self, messages: usize) -> usize {
        self.len.fetch_add(messages, Relaxed) + messages
    }

    /// Marks all [added](Self::add) messages as finished after waiting for `waited`.
    pub fn finish_all(&self, waited: Duration) {
        self.record(self.len.swap(0, Relaxed), waited);
    }

    /// Records that `messages` finished after waiting for `waited`. Do not record failures, which
    /// do not reflect the stage's throughput.
    fn record(&self, messages: usize, waited: Duration) {
        let waited_us = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        self.finished.fetch_add(messages, Relaxed);
        self.shortest_us.fetch_min(waited_us, Relaxed);
    }

    /// Returns whether a limit is in effect, in which case messages may be rejected.
    pub fn is_limited(&self) -> bool {
        self.limit.load(Relaxed) != usize::MAX
    }

    /// Returns whether the backlog can admit a message from a sender with the given [limit
    /// factor](TypicalSender::limit_factor).
    pub fn has_capacity(&self, factor: f64) -> bool {
        (self.len.load(Relaxed) as f64) < self.limit.load(Relaxed) as f64 * factor
    }

    /// Closes the current interval if it has elapsed, and sets the limit for the next one.
    pub fn adjust(&self, tolerance: Tolerance, now: Duration) {
        let previous = &mut *locked(&self.previous);
        let elapsed = now.saturating_sub(previous.last_ended);
        if elapsed < INTERVAL {
            return;
        }
        // Collect this interval's measurements, and update the throughput estimate.
        let finished = self.finished.swap(0, Relaxed);
        let len = self.len.load(Relaxed);
        let shortest = Duration::from_micros(self.shortest_us.swap(u64::MAX, Relaxed));
        previous.last_ended = now;
        let rate = finished as f64 / elapsed.as_secs_f64();
        let limit = self.limit.load(Relaxed);
        let is_in_use = len >= limit / 2;
        // If a limit is set but mostly unused, rejected senders are backing off, and the measured
        // rate understates the capacity. Such an interval may raise the estimate but not lower it.
        if is_in_use || !self.is_limited() || rate > previous.rate {
            previous.rate += (rate - previous.rate) / RATE_INTERVALS;
        }
        // Decide whether the stage is overloaded.
        let is_late = finished > 0 && shortest >= tolerance.target;
        // All messages are also late after a burst or a failover, but in those cases the backlog
        // shrinks on its own.
        let is_overloaded =
            is_late && previous.was_late && len >= previous.len.max(tolerance.limit_min);
        // Keep the limit only while it is in use and even the fastest message has to wait. A limit
        // that is filled only by a failing partition's stuck messages would just block other
        // partitions.
        if is_overloaded || is_in_use && finished > 0 && shortest >= tolerance.target / 4 {
            previous.needed_at = now;
        }
        // Set the limit for the next interval, or lift it if the cooldown has passed.
        let limit = if is_overloaded || self.is_limited() && now < previous.needed_at + COOLDOWN {
            // If messages finish faster than the target, this exceeds the current backlog, so the
            // limit grows again as the load allows.
            let within_target = (previous.rate * tolerance.target.as_secs_f64()) as usize;
            within_target.max(tolerance.limit_min)
        } else {
            usize::MAX
        };
        self.limit.store(limit, Relaxed);
        // Under overload, receipts arrive in bursts. An interval with no receipts carries no
        // information, so it does not reset `was_late`.
        if finished > 0 || len < tolerance.limit_min {
            (previous.was_late, previous.len) = (is_late, len);
        }
    }
}

/// A guard that keeps one request's messages in a [`MessageBacklog`] until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    backlog: Arc<MessageBacklog>,
    messages: usize,
    sent_at: Duration,
}

impl InFlight {
    /// Records the request's latency for the `accepted` messages that succeeded.
    pub fn record(&self, accepted: usize, now: Duration) {
        if accepted > 0 {
            let waited = now.saturating_sub(self.sent_at);
            self.backlog.record(accepted, waited);
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.backlog.len.fetch_sub(self.messages, Relaxed);
    }
}

/// The [estimated](super::work) work that a sender has requested in the last few seconds, including
/// rejected requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecentWork {
    amount: f64,
    at: Duration,
}

impl RecentWork {
    /// Adds `cost` and returns the new total. Earlier work decays exponentially with
    /// [`DECAY_TIME`].
    pub fn add(&mut self, cost: u32, now: Duration) -> f64 {
        let age = now.saturating_sub(self.at).div_duration_f64(DECAY_TIME);
        self.amount = self.amount * (-age).exp() + f64::from(cost);
        self.at = self.at.max(now);
        self.amount
    }
}

/// The geometric mean of [`RecentWork`] over the senders of recent requests. Heavy senders make
/// most requests, so the mean is close to their level.
#[derive(Debug, Default)]
pub struct TypicalSender {
    log2_of_work: Option<f64>,
}

impl TypicalSender {
    /// Records a request, and returns the multiple of the backlog limit up to which its sender is
    /// admitted.
    ///
    /// The factor is 1 for a typical sender, 2 for a sender with a quarter of the typical work, 3
    /// for a sixteenth, and at most 4. A sender with twice the typical work or more gets 0.5.
    pub fn limit_factor(&mut self, recent_work: f64) -> f64 {
        // A moving average of logarithms gives the geometric mean. Each halving of the sender's
        // work relative to that mean adds 0.5 to the factor.
        let own = recent_work.max(1.0).log2();
        let typical = self.log2_of_work.get_or_insert(own);
        *typical += (own - *typical) / TYPICAL_REQUESTS;
        (1.0 + (*typical - own) / 2.0).clamp(0.5, 4.0)
    }
}

#[cfg(test)]
mod tests;
