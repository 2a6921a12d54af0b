//! Accepted and received messages, by number. They are compared at the end: which were lost, repeated or out of order?

use std::collections::{BTreeSet, HashMap};

/// Targets that a sender writes to in turn, more if there are few senders. A guess: enough to spread over the nodes.
const FAN_OUT: usize = 16;

/// The target of every message: a sender writes to a fixed number of targets in turn. Targets are groups among which
/// the receivers are shared out; for single users there is a group for each.
#[derive(Debug, Clone, Copy)]
pub struct Pairing {
    senders: usize,
    targets: usize,
    receivers: usize,
    fan_out: usize,
}

impl Pairing {
    /// All at least 1.
    pub fn new(senders: usize, targets: usize, receivers: usize) -> Self {
        Self {
            senders,
            targets,
            receivers,
            fan_out: FAN_OUT.max(targets.div_ceil(senders)).min(targets),
        }
    }

    /// Returns the user or room that a sender's message with this number goes to.
    pub fn target(&self, sender: usize, number: usize) -> usize {
        let first = sender * self.targets / self.senders;
        (first + number % self.fan_out) % self.targets
    }

    /// The receivers of a message. Number `n` belongs to the target `n % targets`.
    pub fn receivers(&self, sender: usize, number: usize) -> impl ExactSizeIterator<Item = usize> {
        (self.target(sender, number)..self.receivers).step_by(self.targets)
    }

    /// The place of a message among those of its sender to its target, from 0.
    fn index(&self, number: usize) -> usize {
        number / self.fan_out
    }
}

/// A set of numbers from 0 on. Takes little memory if few numbers are missing, as in a cluster that works.
#[derive(Debug, Default)]
pub struct NumberSet {
    next: usize,
    /// Numbers before `next` that are not in the set.
    missing: BTreeSet<usize>,
}

impl NumberSet {
    /// Adds a number. Returns `false` if it was there.
    pub fn add(&mut self, number: usize) -> bool {
        if number < self.next {
            return self.missing.remove(&number);
        }
        self.missing.extend(self.next..number);
        self.next = number + 1;
        true
    }

    fn contains(&self, number: usize) -> bool {
        number < self.next && !self.missing.contains(&number)
    }
}

/// The messages that one receiver has got.
#[derive(Debug, Default)]
pub struct Arrivals {
    senders: HashMap<usize, FromSender>,
    /// Repeats and messages out of order are no faults.
    lenient: bool,
    repeated: u64,
    redelivered: u64,
    /// Sender and number of messages that came first after a later one.
    late: Vec<(usize, usize)>,
}

/// Messages by [`Pairing::index`].
#[derive(Debug, Default)]
struct FromSender {
    arrived: NumberSet,
    /// The next message at the beginning of the session.
    began: usize,
}

impl Arrivals {
    /// The receiver has a new connection. With qos 0 there are no faults from then on but lost messages, because a
    /// receiver that moves reads from its old and its new node at the same time.
    pub fn begin_session(&mut self, qos: u8) {
        self.lenient = qos == 0;
        for from in self.senders.values_mut() {
            from.began = from.arrived.next;
        }
    }

    /// Adds a message. Returns `false` if it had arrived before.
    pub fn add(&mut self, pairing: Pairing, sender: usize, number: usize) -> bool {
        let from = self.senders.entry(sender).or_default();
        let index = pairing.index(number);
        let is_late = index < from.arrived.next;
        let is_new = from.arrived.add(index);
        if is_new && is_late && !self.lenient {
            self.late.push((sender, number));
        } else if !is_new && !self.lenient && index >= from.began {
            self.repeated += 1;
        } else if !is_new {
            self.redelivered += 1;
        }
        is_new
    }
}

/// The differences between accepted and delivered messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Deliveries of accepted messages that never came.
    pub lost: u64,
    /// Delivered twice in one session.
    pub repeated: u64,
    /// Delivered again in a later session of the receiver, which at least once allows.
    pub redelivered: u64,
    /// Accepted, and delivered after a later message of the same sender to the same receiver.
    pub out_of_order: u64,
}

/// Compares the accepted messages of each sender with those that came to each receiver.
pub fn compare(pairing: Pairing, senders: &[NumberSet], receivers: &[Arrivals]) -> Findings {
    let mut findings = Findings::default();
    for (sender, accepted) in senders.iter().enumerate() {
        for number in (0..accepted.next).filter(|number| accepted.contains(*number)) {
            let has_come = |receiver: &usize| {
                let from = receivers[*receiver].senders.get(&sender);
                from.is_some_and(|from| from.arrived.contains(pairing.index(number)))
            };
            let to = pairing.receivers(sender, number);
            findings.lost += to.filter(|receiver| !has_come(receiver)).count() as u64;
        }
    }
    for arrivals in receivers {
        findings.repeated += arrivals.repeated;
        findings.redelivered += arrivals.redelivered;
        // A message that was not accepted has no place in the order.
        let late = arrivals.late.iter();
        let late = late.filter(|(sender, number)| senders[*sender].contains(*number));
        findings.out_of_order += late.count() as u64;
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    /// The accepted messages of a sender: all below `next` except `refused`.
    fn accepted(next: usize, rejected: Option<usize>) -> NumberSet {
        NumberSet {
            next,
            missing: rejected.into_iter().collect(),
        }
    }

    proptest! {
        #[test]
        fn every_receiver_has_a_sender_and_every_message_a_unique_index(
            senders in 1_usize..60, targets in 1_usize..60, more in 0_usize..60
        ) {
            let receivers = targets + more;
            let pairing = Pairing::new(senders, targets, receivers);
            let mut receivers_seen = HashSet::new();
            for sender in 0..senders {
                let mut pairs = HashSet::new();
                for number in 0..200 {
                    let target = pairing.target(sender, number);
                    prop_assert!(target < targets);
                    prop_assert!(pairs.insert((target, pairing.index(number))));
                    let to: Vec<_> = pairing.receivers(sender, number).collect();
                    prop_assert!(to.iter().all(|receiver| receiver % targets == target));
                    receivers_seen.extend(to);
                }
            }
            prop_assert_eq!(receivers_seen.len(), receivers);
        }
    }

    #[test]
    fn accepted_messages_without_an_arrival_are_lost() {
        let pairing = Pairing::new(1, 2, 2);
        let mut arrivals = [Arrivals::default(), Arrivals::default()];
        for number in [0, 2, 7] {
            assert!(arrivals[pairing.target(0, number)].add(pairing, 0, number));
        }
        // Numbers 1, 3, 4, 5 and 6 did not arrive. Number 5 was not accepted.
        let findings = compare(pairing, &[accepted(8, Some(5))], &arrivals);
        let expected = Findings {
            lost: 4,
            ..Findings::default()
        };
        assert_eq!(findings, expected);
    }

    #[test]
    fn a_message_to_a_group_must_reach_each_member() {
        let pairing = Pairing::new(1, 2, 5);
        let mut arrivals: Vec<_> = (0..5).map(|_| Arrivals::default()).collect();
        // Receivers 0, 2 and 4 should get message 0; receivers 1 and 3 should get message 1.
        for (receiver, number) in [(0, 0), (2, 0), (3, 1)] {
            arrivals[receiver].add(pairing, 0, number);
        }
        assert_eq!(compare(pairing, &[accepted(2, None)], &arrivals).lost, 2);
    }

    #[test]
    fn a_second_delivery_is_a_repeat_only_within_a_session() {
        let pairing = Pairing::new(1, 1, 1);
        for (qos, repeated, redelivered) in [(1, 2, 1), (0, 1, 2)] {
            let mut arrivals = Arrivals::default();
            let mut add = |number| arrivals.add(pairing, 0, number);
            assert!(add(0) && !add(0));
            arrivals.begin_session(qos);
            let mut add = |number| arrivals.add(pairing, 0, number);
            assert!(!add(0) && add(1) && !add(1));
            let expected = Findings {
                repeated,
                redelivered,
                ..Findings::default()
            };
            let findings = compare(pairing, &[accepted(2, None)], &[arrivals]);
            assert_eq!(findings, expected, "qos {qos}");
        }
    }

    #[test]
    fn accepted_messages_that_arrive_late_are_out_of_order() {
        let pairing = Pairing::new(2, 1, 1);
        let mut arrivals = Arrivals::default();
        for (sender, number) in [(0, 0), (0, 3), (1, 0), (0, 1), (1, 1), (0, 2), (0, 4)] {
            assert!(arrivals.add(pairing, sender, number));
        }
        let findings = compare(
            pairing,
            &[accepted(5, Some(2)), accepted(2, None)],
            &[arrivals],
        );
        let expected = Findings {
            out_of_order: 1,
            ..Findings::default()
        };
        assert_eq!(findings, expected);
    }
}
