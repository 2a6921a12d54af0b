//! Decides whether a node has proof that its peers can reach it.
//!
//! A node with a firewalled or wrongly advertised peer address can still call its peers. They
//! declare it down, it learns of that from their responses, and it rejoins, forever. It must stay
//! off the ring meanwhile.
//!
//! A gossip packet is the proof, because packets only travel to a node's advertised address, on
//! connections that their sender has opened. An exchange request is not: it may have come through a
//! seed address.

use std::time::Duration;

/// How long after the last exchange response a node still assumes that it has peers. This spans
/// five exchange rounds.
const PEERS_GONE_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Reachability {
    /// How long a packet counts as proof. This is the suspicion timeout, so packets from before the
    /// silence that got this node declared down do not count.
    proof_lifetime: Duration,
    packet_at: Option<Duration>,
    response_at: Option<Duration>,
}

impl Reachability {
    pub fn new(suspicion_timeout: Duration) -> Self {
        Self {
            proof_lifetime: suspicion_timeout,
            packet_at: None,
            response_at: None,
        }
    }

    /// Records a packet from another node.
    pub fn record_packet(&mut self, now: Duration) {
        self.packet_at = Some(now);
    }

    /// Records an exchange response from another node.
    pub fn record_response(&mut self, now: Duration) {
        self.response_at = Some(now);
    }

    /// Returns whether some peer answers this node's calls.
    pub fn has_peers(&self, now: Duration) -> bool {
        self.response_at
            .is_some_and(|at| now < at + PEERS_GONE_AFTER)
    }

    /// Returns whether the node may consider itself reached. One that is serving alone needs no
    /// proof, but one that has yet to join will have peers once it does.
    pub fn is_proven(&self, now: Duration, is_serving: bool) -> bool {
        let is_recent = |at| now < at + self.proof_lifetime;
        self.packet_at.is_some_and(is_recent) || is_serving && !self.has_peers(now)
    }
}
