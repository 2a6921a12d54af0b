//! The entry node's search for the node that accepts a request.
//!
//! It starts at the entry node itself, and follows each refusal that names another node. For a key,
//! that leads to the owner and on to the holder. Only the node that accepts receives the request, so
//! its data takes one hop.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::backoff::Backoff;

use super::target::Refusal;

/// How long a request waits for an app. This outlasts the detection of a dead node (about 2 s) and
/// of a dead app (about 6 s).
pub const ROUTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for each release, in addition to the handoff delay.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// How many releases a request waits for. It can miss its turn if its key moves again right away.
/// With the default delay, the total stays below the 60 s that load balancers commonly allow.
const RELEASES_MAX: u32 = 3;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The longest useful walk leads to the owner, to a former holder, and back to the owner. Beyond
/// that, the nodes disagree about the ring.
const REFERRALS_MAX: u8 = 3;

#[derive(Debug)]
pub struct Search {
    /// The node to ask next.
    pub node: NodeId,
    /// The node that named it.
    pub referrer: Option<NodeId>,
    /// When to give up, measured from the start of the search.
    pub timeout: Duration,
    entry: NodeId,
    handoff_delay: Duration,
    referrals: u8,
    /// The node that was last seen releasing the key.
    releaser: Option<NodeId>,
    /// How many releases the search has met, up to [`RELEASES_MAX`].
    releases: u32,
    backoff: Backoff,
}

impl Search {
    pub fn new(entry: &NodeId, handoff_delay: Duration) -> Self {
        Self {
            node: entry.clone(),
            referrer: None,
            timeout: ROUTE_TIMEOUT,
            entry: entry.clone(),
            handoff_delay,
            referrals: 0,
            releaser: None,
            releases: 0,
            backoff: Backoff::spread(RETRY_DELAY_MIN, RETRY_DELAY_MIN, RETRY_DELAY_MAX),
        }
    }

    /// Picks the next node to ask. Returns how long to wait first, unless the ring changes sooner.
    /// `random` must be uniformly distributed.
    pub fn advance(&mut self, refusal: &Refusal, random: u32) -> Option<Duration> {
        let pause = match refusal {
            Refusal::Elsewhere(node) if self.referrals < REFERRALS_MAX => {
                self.referrals += 1;
                self.referrer = Some(std::mem::replace(&mut self.node, node.clone()));
                return None;
            }
            Refusal::Releasing(remaining) => {
                if self.releaser.as_ref() != Some(&self.node) {
                    self.releaser = Some(self.node.clone());
                    self.releases = RELEASES_MAX.min(self.releases + 1);
                }
                self.timeout = (RELEASE_TIMEOUT + self.handoff_delay) * self.releases;
                self.backoff.reset();
                RETRY_DELAY_MIN.max(*remaining)
            }
            _ => self.backoff.next(random),
        };
        (self.node, self.referrer, self.referrals) = (self.entry.clone(), None, 0);
        Some(pause)
    }

    /// Shortens the pauses again, because the nodes settle soon after a change.
    pub fn on_ring_change(&mut self) {
        self.backoff.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixture::id;

    #[test]
    fn each_release_extends_the_wait_up_to_a_limit() {
        let mut search = Search::new(&id(1), Duration::from_secs(3));
        let timeouts = [2, 2, 3, 2, 3].map(|holder| {
            search.advance(&Refusal::Elsewhere(id(holder)), 0);
            search.advance(&Refusal::Releasing(Duration::ZERO), 0);
            search.timeout.as_secs()
        });
        assert_eq!(timeouts, [18, 18, 36, 54, 54]);
    }
}
