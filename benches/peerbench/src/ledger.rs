//! Checks received messages against sent ones, and records their latency. Performs no I/O.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::payload::{EVERYONE, Payload, User};

/// The delivery record for one run.
pub struct Ledger {
    /// Number of deliveries, counted once per receiver and excluding duplicates.
    pub delivered: u64,
    pub faults: Faults,
    /// Latency is only recorded for messages that were scheduled within this interval.
    pub measured_us: Range<u64>,
    pub latency_us: Histogram<u64>,
    expected: u64,
    flows: HashMap<Route, Flow>,
}

/// Fault counts, other than [missing](Ledger::missing) messages.
#[derive(Debug, Default, PartialEq)]
pub struct Faults {
    pub duplicated: u64,
    /// Messages that arrived after a later one from the same sender.
    pub reordered: u64,
    pub damaged: u64,
    /// Messages that arrived at a user they were never sent to.
    pub misrouted: u64,
    /// Sends that the server rejected.
    pub rejected: u64,
    pub disconnected: u64,
}

/// A sender and one of its receivers.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Route {
    pub from: User,
    pub to: User,
}

/// Delivery state for one route.
#[derive(Default)]
struct Flow {
    /// Whether any probe or message has arrived.
    is_reachable: bool,
    sent: u32,
    /// One past the highest sequence number received.
    next: u32,
    /// Sequence numbers below `next` that have not arrived.
    gaps: BTreeSet<u32>,
}

impl Ledger {
    pub fn new() -> Self {
        Self {
            delivered: 0,
            faults: Faults::default(),
            measured_us: 0..0,
            latency_us: Histogram::new_with_max(u32::MAX.into(), 3).expect("valid bounds"),
            expected: 0,
            flows: HashMap::new(),
        }
    }

    /// Records the next message and returns its payload. A message with several receivers is a
    /// broadcast.
    pub fn send(&mut self, from: User, receivers: &[User], due_us: u64) -> Payload {
        let mut sequence = 0;
        for &to in receivers {
            let flow = self.flows.entry(Route { from, to }).or_default();
            sequence = flow.sent;
            flow.sent += 1;
            self.expected += 1;
        }
        Payload {
            probe: false,
            from,
            to: address(receivers),
            sequence,
            due_us,
        }
    }

    /// Records a body received by `user`. Returns the sender if this is a first delivery.
    pub fn receive(&mut self, user: User, body: &[u8], now_us: u64) -> Option<User> {
        let Some(payload) = Payload::decode(body) else {
            self.faults.damaged += 1;
            return None;
        };
        let Payload { from, sequence, .. } = payload;
        // Some systems echo a broadcast to its sender and others do not, so ignore the echo.
        if payload.to == EVERYONE && from == user {
            return None;
        }
        let flow = self.flows.entry(Route { from, to: user }).or_default();
        let was_sent = payload.probe || sequence < flow.sent;
        if !was_sent || ![user, EVERYONE].contains(&payload.to) {
            self.faults.misrouted += 1;
            return None;
        }
        flow.is_reachable = true;
        if payload.probe {
            return None;
        }
        if sequence >= flow.next {
            flow.gaps.extend(flow.next..sequence);
            flow.next = sequence + 1;
        } else if flow.gaps.remove(&sequence) {
            self.faults.reordered += 1;
        } else {
            self.faults.duplicated += 1;
            return None;
        }
        self.delivered += 1;
        if self.measured_us.contains(&payload.due_us) {
            self.latency_us
                .saturating_record(now_us.saturating_sub(payload.due_us));
        }
        Some(from)
    }

    /// Returns whether anything has arrived on this route.
    pub fn is_reachable(&self, route: Route) -> bool {
        self.flows.get(&route).is_some_and(|flow| flow.is_reachable)
    }

    /// Returns the number of outstanding deliveries. At the end of a run, these count as lost.
    pub fn missing(&self) -> u64 {
        self.expected - self.delivered
    }

    /// Returns the final results of the run.
    pub fn summary(&self) -> Value {
        json!({
            "delivered": self.delivered,
            "p50_us": self.latency_us.value_at_quantile(0.5),
            "p99_us": self.latency_us.value_at_quantile(0.99),
            "faults": {
                "lost": self.missing(),
                "duplicated": self.faults.duplicated,
                "reordered": self.faults.reordered,
                "damaged": self.faults.damaged,
                "misrouted": self.faults.misrouted,
                "rejected": self.faults.rejected,
                "disconnected": self.faults.disconnected,
            },
        })
    }
}

/// Returns the recipient to address a message to: its only receiver, or [`EVERYONE`].
pub fn address(receivers: &[User]) -> User {
    match receivers {
        [only] => *only,
        _ => EVERYONE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends four messages from user 1 to user 2, and delivers those listed in `arrivals`.
    fn ledger_after(arrivals: &[usize]) -> Ledger {
        let mut ledger = Ledger::new();
        let sent = [0; 4].map(|due_us| ledger.send(1, &[2], due_us).encode());
        for &index in arrivals {
            ledger.receive(2, &sent[index].0, 0);
        }
        ledger
    }

    #[test]
    fn in_order_delivery_has_no_faults() {
        let ledger = ledger_after(&[0, 1, 2, 3]);
        assert_eq!((ledger.delivered, ledger.missing()), (4, 0));
        assert_eq!(ledger.faults, Faults::default());
    }

    #[test]
    fn detects_a_loss_at_any_position() {
        for arrivals in [[1, 2, 3], [0, 1, 3], [0, 1, 2]] {
            assert_eq!(ledger_after(&arrivals).summary()["faults"]["lost"], 1);
        }
    }

    #[test]
    fn a_duplicate_does_not_hide_a_loss() {
        let ledger = ledger_after(&[0, 1, 1, 3]);
        assert_eq!((ledger.missing(), ledger.faults.duplicated), (1, 1));
    }

    #[test]
    fn a_late_message_counts_as_reordered_and_then_duplicated() {
        let ledger = ledger_after(&[0, 2, 1, 1, 3]);
        assert_eq!(ledger.missing(), 0);
        assert_eq!((ledger.faults.reordered, ledger.faults.duplicated), (1, 1));
    }

    #[test]
    fn misaddressed_and_unsent_messages_are_misrouted() {
        let mut ledger = Ledger::new();
        let sent = ledger.send(1, &[2], 0);
        ledger.send(1, &[3], 0);
        ledger.receive(3, &sent.encode().0, 0);
        ledger.receive(
            2,
            &Payload {
                sequence: 1,
                ..sent
            }
            .encode()
            .0,
            0,
        );
        assert_eq!((ledger.missing(), ledger.faults.misrouted), (2, 2));
    }

    #[test]
    fn damaged_messages_and_probes_are_not_deliveries() {
        let mut ledger = Ledger::new();
        let sent = ledger.send(1, &[2], 0);
        ledger.receive(2, &sent.encode().0[..100], 0);
        assert!(!ledger.is_reachable(Route { from: 1, to: 2 }));
        ledger.receive(
            2,
            &Payload {
                probe: true,
                ..sent
            }
            .encode()
            .0,
            0,
        );
        assert!(ledger.is_reachable(Route { from: 1, to: 2 }));
        assert_eq!((ledger.missing(), ledger.faults.damaged), (1, 1));
    }

    #[test]
    fn a_broadcast_must_reach_each_receiver_and_its_echo_does_not_count() {
        let mut ledger = Ledger::new();
        let body = ledger.send(1, &[2, 3, 4], 0).encode();
        for user in [1, 2, 4] {
            ledger.receive(user, &body.0, 0);
        }
        assert_eq!((ledger.missing(), ledger.faults), (1, Faults::default()));
    }

    #[test]
    fn latency_is_sampled_by_scheduled_time() {
        let mut ledger = Ledger::new();
        ledger.measured_us = 100..200;
        for due_us in [50, 150, 250] {
            let body = ledger.send(1, &[2], due_us).encode();
            ledger.receive(2, &body.0, 1000);
        }
        assert_eq!((ledger.latency_us.len(), ledger.latency_us.max()), (1, 850));
    }
}
