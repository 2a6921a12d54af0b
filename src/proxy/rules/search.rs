//! The entry node's search for the node that accepts a request.
//!
//! It starts at the entry node itself, and follows each refusal that names another node. For a key,
//! that leads to the owner and on to the holder. Only the node that accepts receives the request, so
//! its data takes one hop.

use std::time::Duration;

use ringpost_base::util::backoff::Backoff;

use super::member::ProcessId;
use super::target::Refusal;

/// How long a request waits for an app.
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for a key that is moving. Load balancers commonly allow 60 s.
const MOVE_TIMEOUT: Duration = Duration::from_secs(55);
/// How long it waits in addition to a handoff delay that is too long for that.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_MIN: Duration = Duration::from_millis(5);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The longest useful walk leads to the owner, to a former holder, and back to the owner. Beyond
/// that, the nodes disagree about the ring.
const REFERRALS_MAX: u8 = 3;

#[derive(Debug)]
pub struct Search {
    /// The node to ask next.
    pub node: ProcessId,
    /// The node that named it.
    pub referrer: Option<ProcessId>,
    /// When to give up, measured from the start of the search.
    pub timeout: Duration,
    entry: ProcessId,
    handoff_delay: Duration,
    referrals: u8,
    backoff: Backoff,
}

impl Search {
    pub fn new(entry: ProcessId, handoff_delay: Duration) -> Self {
        Self {
            node: entry,
            referrer: None,
            timeout: ROUTE_TIMEOUT,
            entry,
            handoff_delay,
            referrals: 0,
            backoff: Backoff::spread(RETRY_DELAY_MIN, RETRY_DELAY_MIN, RETRY_DELAY_MAX),
        }
    }

    /// Picks the next node to ask. Returns how long to wait first, unless the view changes sooner.
    /// `random` must be uniformly distributed.
    pub fn advance(&mut self, refusal: &Refusal, random: u32) -> Option<Duration> {
        let pause = match refusal {
            Refusal::Elsewhere(node) if self.referrals < REFERRALS_MAX => {
                self.referrals += 1;
                self.referrer = Some(std::mem::replace(&mut self.node, *node));
                return None;
            }
            Refusal::Releasing(remaining) => {
                self.timeout = MOVE_TIMEOUT.max(RELEASE_TIMEOUT + self.handoff_delay);
                self.backoff.reset();
                RELEASE_POLL_MIN.max(*remaining)
            }
            _ => self.backoff.next(random),
        };
        (self.node, self.referrer, self.referrals) = (self.entry, None, 0);
        Some(pause)
    }

    /// Shortens the pauses again, because the nodes settle soon after a change.
    pub fn on_view_change(&mut self) {
        self.backoff.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixture::process;

    #[test]
    fn a_release_extends_the_wait_beyond_any_handoff_delay() {
        let timeouts = [3, 60].map(|delay| {
            let mut search = Search::new(process(1), Duration::from_secs(delay));
            assert_eq!(search.timeout, ROUTE_TIMEOUT);
            search.advance(&Refusal::Releasing(Duration::ZERO), 0);
            search.timeout.as_secs()
        });
        assert_eq!(timeouts, [55, 75]);
    }
}
