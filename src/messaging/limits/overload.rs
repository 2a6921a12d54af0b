//! Decides which messages a node refuses because it, or the owner of their stream, has more work than it can do.
//!
//! A [`MessageBacklog`] counts the messages that wait at one stage of their way. As in `CoDel` (RFC 8289), it is too long if
//! even the quickest message of an interval has waited for longer than a target. So neither a burst nor the messages of a
//! partition that fails over count as overload. A backlog that is too long gets a limit: as many messages as it finishes
//! within the target (Little's law). The senders with most [`RecentWork`] are refused first, so a quiet user still finds room.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::util::lock::locked;

/// How long a refused client should wait. A full backlog is worked off in less than that.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Time between two adjustments of a limit. It equals the period of a container's
/// CPU quota, so that no interval lies wholly within a pause for throttling.
const INTERVAL: Duration = Duration::from_millis(100);
/// The rate at which a backlog finishes messages is averaged over about this many intervals.
const RATE_INTERVALS: f64 = 8.0;
/// A limit ends when it was not needed for this time.
const CALM_TIME: Duration = Duration::from_secs(2);
/// Time in which a sender's past work loses 63 % of its weight.
const DECAY_TIME: Duration = Duration::from_secs(4);
/// The work of the typical sender is averaged over about this many requests.
const TYPICAL_REQUESTS: f64 = 64.0;

/// Returns the refusal of a request that was not begun because of overload.
pub fn rejection() -> Rejection {
    let message = "the cluster is overloaded: try again later";
    Rejection::new(ErrorCode::RateLimited, message).with_retry_after(RETRY_AFTER)
}

/// When a backlog counts as too long.
#[derive(Debug, Clone, Copy)]
pub struct Tolerance {
    /// The longest wait that is no overload.
    pub target: Duration,
    /// Lower bound of the limit. If fewer messages than this are late, they are waiting
    /// for a slow disk or network, not for each other.
    pub limit_min: usize,
}

/// The messages that were admitted to one stage and are not finished yet. Only [`Self::adjust`] takes a lock.
#[derive(Debug)]
pub struct MessageBacklog {
    len: AtomicUsize,
    /// `usize::MAX` unless there is overload.
    limit: AtomicUsize,
    /// Number of messages that were finished in this interval.
    finished: AtomicUsize,
    /// The shortest wait among them, in microseconds.
    shortest_us: AtomicU64,
    previous: Mutex<Intervals>,
}

/// What a backlog remembers of its earlier intervals.
#[derive(Debug, Default)]
struct Intervals {
    last_ended: Duration,
    was_late: bool,
    len: usize,
    /// Finished messages a second, as a moving average.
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
    /// Counts messages that are sent at `now`, until the returned guard is dropped.
    pub fn enter(self: Arc<Self>, messages: usize, now: Duration) -> InFlight {
        self.add(messages);
        InFlight {
            backlog: self,
            messages,
            sent_at: now,
        }
    }

    /// Counts messages until [`Self::finish_all`]. Returns the new length.
    pub fn add(&self, messages: usize) -> usize {
        self.len.fetch_add(messages, Relaxed) + messages
    }

    /// Ends the wait of all messages that were [added](Self::add).
    pub fn finish_all(&self, waited: Duration) {
        self.record(self.len.swap(0, Relaxed), waited);
    }

    /// Records that messages were finished after this wait. Do not record failed ones:
    /// they say nothing about the speed of the stage.
    fn record(&self, messages: usize, waited: Duration) {
        let waited_us = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        self.finished.fetch_add(messages, Relaxed);
        self.shortest_us.fetch_min(waited_us, Relaxed);
    }

    /// Returns whether there is overload, so that messages may be refused.
    pub fn is_limited(&self) -> bool {
        self.limit.load(Relaxed) != usize::MAX
    }

    /// Returns whether there is room for a message of a sender with this [share](TypicalSender::share_of) of the limit.
    pub fn has_room(&self, share: f64) -> bool {
        (self.len.load(Relaxed) as f64) < self.limit.load(Relaxed) as f64 * share
    }

    /// Ends the present interval if its time is over, and sets the limit for the next one.
    pub fn adjust(&self, tolerance: Tolerance, now: Duration) {
        let previous = &mut *locked(&self.previous);
        let elapsed = now.saturating_sub(previous.last_ended);
        if elapsed < INTERVAL {
            return;
        }
        let (finished, len) = (self.finished.swap(0, Relaxed), self.len.load(Relaxed));
        let shortest = Duration::from_micros(self.shortest_us.swap(u64::MAX, Relaxed));
        previous.last_ended = now;
        let (rate, limit) = (
            finished as f64 / elapsed.as_secs_f64(),
            self.limit.load(Relaxed),
        );
        let is_in_use = len >= limit / 2;
        // If a limit is set and little used, the refused senders are backing off, and the measured
        // rate understates the capacity. Such an interval may raise the estimate, but not lower it.
        if is_in_use || !self.is_limited() || rate > previous.rate {
            previous.rate += (rate - previous.rate) / RATE_INTERVALS;
        }
        let is_late = finished > 0 && shortest >= tolerance.target;
        // After a burst or a failover all messages are late, too, but their backlog shrinks by itself.
        let is_overload =
            is_late && previous.was_late && len >= previous.len.max(tolerance.limit_min);
        // Keep the limit only while it is in use and even the quickest message has to wait. If it is filled
        // only by the stuck messages of a failing partition, it just keeps out those of other partitions.
        if is_overload || is_in_use && finished > 0 && shortest >= tolerance.target / 4 {
            previous.needed_at = now;
        }
        let limit = if is_overload || self.is_limited() && now < previous.needed_at + CALM_TIME {
            // If messages finish faster than the target, this exceeds the present backlog. So
            // the limit grows again when the load allows.
            let within_target = (previous.rate * tolerance.target.as_secs_f64()) as usize;
            within_target.max(tolerance.limit_min)
        } else {
            usize::MAX
        };
        self.limit.store(limit, Relaxed);
        // Under overload, receipts come in bursts. An interval without any says nothing, so it does not reset `was_late`.
        if finished > 0 || len < tolerance.limit_min {
            (previous.was_late, previous.len) = (is_late, len);
        }
    }
}

/// Counts the messages of one request in a [`MessageBacklog`] until it is dropped.
#[derive(Debug)]
pub struct InFlight {
    backlog: Arc<MessageBacklog>,
    messages: usize,
    sent_at: Duration,
}

impl InFlight {
    /// Records the latency of the request, of whose messages this many were accepted.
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

/// The [estimated](super::work) work that a sender has requested in the last seconds, rejected or not.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecentWork {
    amount: f64,
    at: Duration,
}

impl RecentWork {
    /// Adds work, and returns the total. Earlier work decays exponentially; see [`DECAY_TIME`].
    pub fn add(&mut self, cost: u32, now: Duration) -> f64 {
        let age = now.saturating_sub(self.at).div_duration_f64(DECAY_TIME);
        self.amount = self.amount * (-age).exp() + f64::from(cost);
        self.at = self.at.max(now);
        self.amount
    }
}

/// The geometric mean of the [`RecentWork`] of the senders of the last requests.
/// Heavy senders make most of the requests, so the mean is close to their work.
#[derive(Debug, Default)]
pub struct TypicalSender {
    log2_of_work: Option<f64>,
}

impl TypicalSender {
    /// Counts a request. Returns the multiple of a limit up to which its sender is admitted: 1 for a typical sender, 2 for one
    /// with a quarter of its work, 3 with a sixteenth, and at most 4. One with twice the work gets only half.
    pub fn share_of(&mut self, recent_work: f64) -> f64 {
        let own = recent_work.max(1.0).log2();
        let typical = self.log2_of_work.get_or_insert(own);
        *typical += (own - *typical) / TYPICAL_REQUESTS;
        (1.0 + (*typical - own) / 2.0).clamp(0.5, 4.0)
    }
}

#[cfg(test)]
mod tests;
