//! When to ping a client, and when to consider it gone.

use std::time::Duration;

use ringpost_base::config::Limits;
use tokio::time::Instant;

use crate::runtime::random;

/// The heartbeat of one connection. Any sign of life counts as the answer to a ping.
#[derive(Debug)]
pub(super) struct Heartbeat {
    ping_at: Instant,
    /// The deadline for an answer to the first ping that has none.
    answer_by: Option<Instant>,
}

/// What is due at a deadline of a [`Heartbeat`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeartbeatAction {
    /// Send a ping.
    Ping,
    /// The client has not answered in time.
    Missed,
}

impl Heartbeat {
    /// Starts a heartbeat whose first ping is due after one interval.
    pub fn start(now: Instant, limits: &Limits) -> Self {
        Self {
            ping_at: now + interval(limits),
            answer_by: None,
        }
    }

    /// Records that the client is alive, or that its silence means nothing because it is not read.
    pub fn alive(&mut self) {
        self.answer_by = None;
    }

    /// Returns when to call [`Self::on_deadline`] next.
    pub fn deadline(&self) -> Instant {
        self.answer_by
            .map_or(self.ping_at, |at| at.min(self.ping_at))
    }

    /// Returns what is due at `now`.
    pub fn on_deadline(&mut self, now: Instant, limits: &Limits) -> Option<HeartbeatAction> {
        if self.answer_by.is_some_and(|at| now >= at) {
            return Some(HeartbeatAction::Missed);
        }
        if now < self.ping_at {
            return None;
        }
        self.ping_at = now + interval(limits);
        self.answer_by.get_or_insert(now + limits.heartbeat_timeout);
        Some(HeartbeatAction::Ping)
    }
}

/// Varies the interval by a tenth, so that clients that connected together are not always pinged together.
fn interval(limits: &Limits) -> Duration {
    limits.heartbeat_interval.mul_f64(random::within(0.9..=1.1))
}

#[cfg(test)]
mod tests {
    use ringpost_base::config::Config;
    use ringpost_base::id::NodeId;

    use super::*;

    #[test]
    fn only_a_client_without_a_sign_of_life_after_a_ping_is_given_up() {
        let limits = Config::new(NodeId::new("n1").unwrap()).limits;
        let start = Instant::now();
        let mut heartbeat = Heartbeat::start(start, &limits);
        assert_eq!(heartbeat.on_deadline(start, &limits), None);
        let next = |heartbeat: &mut Heartbeat| heartbeat.on_deadline(heartbeat.deadline(), &limits);
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Ping));
        heartbeat.alive();
        let pinged_at = heartbeat.deadline();
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Ping));
        assert_eq!(heartbeat.deadline(), pinged_at + limits.heartbeat_timeout);
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Missed));
    }
}
