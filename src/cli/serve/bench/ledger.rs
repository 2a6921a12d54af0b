//! Tracks accepted and received messages by sequence number, and compares them at the end of a test
//! to find lost, duplicated and reordered messages.

use std::collections::{BTreeSet, HashMap};

/// The number of targets that each sender cycles through, raised if necessary to cover all targets.
/// The value is a guess that should spread each sender's load across the nodes.
const FAN_OUT: usize = 16;

/// Maps each message to its target and receivers.
///
/// A *target* is what a message is addressed to: a user, a room or everyone. The receivers are
/// divided among the targets, and each sender cycles through a fixed subset of the targets.
#[derive(Debug, Clone, Copy)]
pub struct Pairing {
    senders: usize,
    targets: usize,
    receivers: usize,
    fan_out: usize,
}

impl Pairing {
    /// Creates a pairing. All counts must be at least 1.
    pub fn new(senders: usize, targets: usize, receivers: usize) -> Self {
        Self {
            senders,
            targets,
            receivers,
            fan_out: FAN_OUT.max(targets.div_ceil(senders)).min(targets),
        }
    }

    /// Returns the target of message `number` from `sender`.
    pub fn target(&self, sender: usize, number: usize) -> usize {
        let first = sender * self.targets / self.senders;
        (first + number % self.fan_out) % self.targets
    }

    /// Returns the receivers of a message. Receiver `n` belongs to target `n % targets`.
    pub fn receivers(&self, sender: usize, number: usize) -> impl ExactSizeIterator<Item = usize> {
        (self.target(sender, number)..self.receivers).step_by(self.targets)
    }

    /// Returns a message's zero-based index among those from the same sender to the same target.
    fn index(&self, number: usize) -> usize {
        number / self.fan_out
    }
}

/// A set of sequence numbers, stored as an upper bound and the gaps below it. This is compact as
/// long as gaps are rare, as they are in a healthy cluster.
#[derive(Debug, Default)]
pub struct NumberSet {
    next: usize,
    /// Numbers below `next` that are not in the set.
    missing: BTreeSet<usize>,
}

impl NumberSet {
    /// Adds a number. Returns `false` if it was already present.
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

/// The messages that one receiver has received.
#[derive(Debug, Default)]
pub struct Arrivals {
    senders: HashMap<usize, FromSender>,
    /// Whether duplicates and reordering are currently tolerated. See [`Self::begin_session`].
    lenient: bool,
    duplicated: u64,
    redelivered: u64,
    /// The sender and number of each message that first arrived after a later one.
    late: Vec<(usize, usize)>,
}

/// The messages received from one sender, identified by [`Pairing::index`].
#[derive(Debug, Default)]
struct FromSender {
    arrived: NumberSet,
    /// The value of `arrived.next` when the current session started.
    session_start: usize,
}

impl Arrivals {
    /// Records that the receiver has reconnected.
    ///
    /// With `qos` 0, only losses count as errors from this point on, because a receiver that is
    /// moving reads from its old and new nodes at the same time.
    pub fn begin_session(&mut self, qos: u8) {
        self.lenient = qos == 0;
        for from in self.senders.values_mut() {
            from.session_start = from.arrived.next;
        }
    }

    /// Records a message. Returns `false` if it was already received.
    pub fn add(&mut self, pairing: Pairing, sender: usize, number: usize) -> bool {
        let from = self.senders.entry(sender).or_default();
        let index = pairing.index(number);
        let is_late = index < from.arrived.next;
        let is_new = from.arrived.add(index);
        if is_new && is_late && !self.lenient {
            self.late.push((sender, number));
        } else if !is_new && !self.lenient && index >= from.session_start {
            self.duplicated += 1;
        } else if !is_new {
            self.redelivered += 1;
        }
        is_new
    }
}

/// The differences between accepted and delivered messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Expected deliveries of accepted messages that never arrived.
    pub lost: u64,
    /// Messages delivered twice in one session.
    pub duplicated: u64,
    /// Messages delivered again in a later session, which at-least-once delivery allows.
    pub redelivered: u64,
    /// Accepted messages delivered after a later one from the same sender to the same receiver.
    pub out_of_order: u64,
}

/// Compares each sender's accepted messages with what each receiver received.
pub fn compare(pairing: Pairing, senders: &[NumberSet], receivers: &[Arrivals]) -> Findings {
    let mut findings = Findings::default();
    for (sender, accepted) in senders.iter().enumerate() {
        for number in (0..accepted.next).filter(|number| accepted.contains(*number)) {
            let has_arrived = |receiver: &usize| {
                let from = receivers[*receiver].senders.get(&sender);
                from.is_some_and(|from| from.arrived.contains(pairing.index(number)))
            };
            let to = pairing.receivers(sender, number);
            findings.lost += to.filter(|receiver| !has_arrived(receiver)).count() as u64;
        }
    }
    for arrivals in receivers {
        findings.duplicated += arrivals.duplicated;
        findings.redelivered += arrivals.redelivered;
        // Ordering is only guaranteed for accepted messages.
        let late = arrivals
            .late
            .iter()
            .filter(|(sender, number)| senders[*sender].contains(*number));
        findings.out_of_order += late.count() as u64;
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;
    use proptest::test_runner::FileFailurePersistence::SourceParallel;

    use super::*;

    /// Returns a set of all numbers below `next`, except for `rejected`.
    fn accepted(next: usize, rejected: Option<usize>) -> NumberSet {
        NumberSet {
            next,
            missing: rejected.into_iter().collect(),
        }
    }

    proptest! {
        #![proptest_config(
            ProptestConfig::with_failure_persistence(SourceParallel("tests/proptest-regressions"))
        )]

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
    fn undelivered_accepted_messages_count_as_lost() {
        let pairing = Pairing::new(1, 2, 2);
        let mut arrivals = [Arrivals::default(), Arrivals::default()];
        for number in [0, 2, 7] {
            assert!(arrivals[pairing.target(0, number)].add(pairing, 0, number));
        }
        // Messages 1, 3, 4, 5 and 6 never arrived, but message 5 was not accepted.
        let findings = compare(pairing, &[accepted(8, Some(5))], &arrivals);
        let expected = Findings {
            lost: 4,
            ..Findings::default()
        };
        assert_eq!(findings, expected);
    }

    #[test]
    fn a_room_message_must_reach_every_receiver() {
        let pairing = Pairing::new(1, 2, 5);
        let mut arrivals: Vec<_> = (0..5).map(|_| Arrivals::default()).collect();
        // Message 0 is for receivers 0, 2 and 4. Message 1 is for receivers 1 and 3.
        for (receiver, number) in [(0, 0), (2, 0), (3, 1)] {
            arrivals[receiver].add(pairing, 0, number);
        }
        assert_eq!(compare(pairing, &[accepted(2, None)], &arrivals).lost, 2);
    }

    #[test]
    fn duplicates_only_count_within_a_session() {
        let pairing = Pairing::new(1, 1, 1);
        for (qos, duplicated, redelivered) in [(1, 2, 1), (0, 1, 2)] {
            let mut arrivals = Arrivals::default();
            let mut add = |number| arrivals.add(pairing, 0, number);
            assert!(add(0) && !add(0));
            arrivals.begin_session(qos);
            let mut add = |number| arrivals.add(pairing, 0, number);
            assert!(!add(0) && add(1) && !add(1));
            let expected = Findings {
                duplicated,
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
