//! Decides when to ping a client, and when to treat it as disconnected.

use std::time::Duration;

use ringpost_common::config::Limits;
use ringpost_net::runtime::random;
use tokio::time::Instant;

/// One connection's heartbeat state. Any activity from the client counts as a response to a ping.
#[derive(Debug)]
pub(super) struct Heartbeat {
    ping_at: Instant,
    /// The response deadline for the oldest outstanding ping.
    respond_by: Option<Instant>,
}

/// The action to take when a [`Heartbeat`] deadline expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HeartbeatAction {
    /// Send a ping.
    Ping,
    /// The client did not respond in time.
    Missed,
}

impl Heartbeat {
    /// Starts a heartbeat whose first ping is due after one interval.
    pub fn start(now: Instant, limits: &Limits) -> Self {
        Self {
            ping_at: now + interval(limits),
            respond_by: None,
        }
    }

    /// Cancels the response deadline, either because the client is active or because the node is
    /// not currently reading from it.
    pub fn mark_alive(&mut self) {
        self.respond_by = None;
    }

    /// Returns when [`Self::on_deadline`] should next be called.
    pub fn deadline(&self) -> Instant {
        self.respond_by
            .map_or(self.ping_at, |at| at.min(self.ping_at))
    }

    /// Returns the action that is due at `now`, if any.
    pub fn on_deadline(&mut self, now: Instant, limits: &Limits) -> Option<HeartbeatAction> {
        if self.respond_by.is_some_and(|at| now >= at) {
            return Some(HeartbeatAction::Missed);
        }
        if now < self.ping_at {
            return None;
        }
        self.ping_at = now + interval(limits);
        self.respond_by
            .get_or_insert(now + limits.heartbeat_timeout);
        Some(HeartbeatAction::Ping)
    }
}

/// Returns the ping interval with ±10% jitter, so that clients that connected together are not
/// always pinged together.
fn interval(limits: &Limits) -> Duration {
    limits.heartbeat_interval.mul_f64(random::within(0.9..=1.1))
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::NodeId;
    use ringpost_common::config::Config;

    use super::*;

    #[test]
    fn times_out_only_if_the_client_is_silent_after_a_ping() {
        let limits = Config::new(NodeId::new("n1").unwrap()).limits;
        let start = Instant::now();
        let mut heartbeat = Heartbeat::start(start, &limits);
        assert_eq!(heartbeat.on_deadline(start, &limits), None);
        let next = |heartbeat: &mut Heartbeat| heartbeat.on_deadline(heartbeat.deadline(), &limits);
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Ping));
        heartbeat.mark_alive();
        let pinged_at = heartbeat.deadline();
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Ping));
        assert_eq!(heartbeat.deadline(), pinged_at + limits.heartbeat_timeout);
        assert_eq!(next(&mut heartbeat), Some(HeartbeatAction::Missed));
    }
}
