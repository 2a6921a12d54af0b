//! Records of the messages that each user has sent and received, and checks of these records.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Identifies a message by its sender and the sender's number for it.
pub type Numbered = (usize, u64);

/// Messages and connections of one user.
#[derive(Debug, Default)]
pub struct Record {
    /// Accepted messages: number and recipient.
    pub accepted: Vec<(u64, usize)>,
    /// Failed messages: number, recipient, error code, and whether the recipient certainly does not get the message.
    pub failed: Vec<(u64, usize, String, bool)>,
    /// Number of sends without an outcome.
    pub pending: usize,
    /// Received messages in their order, without repeats.
    pub received: Vec<Numbered>,
    /// The received messages as a set.
    pub seen: HashSet<Numbered>,
    /// Number of received repeats.
    pub repeats: u64,
    /// Number of receipts with `"duplicate":true`.
    pub duplicates: u64,
    /// Last welcome, or last position with its node.
    pub last: String,
    pub connects: u64,
    pub redirects: u64,
    /// Number of welcomes with `"recovered":false`.
    pub gaps: u64,
    /// Violations of the protocol, as sentences.
    pub wrong: Vec<String>,
}

/// The records of all users.
#[derive(Debug)]
pub struct Ledger(Vec<Mutex<Record>>);

/// What a scenario promises to senders. In all of them, accepted messages arrive once and in order, and no client gets
/// `"recovered":false`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sends {
    AllAccepted,
    MayFail,
}

impl Ledger {
    pub fn new(users: usize) -> Self {
        Self((0..users).map(|_| Mutex::default()).collect())
    }

    pub fn of(&self, user: usize) -> MutexGuard<'_, Record> {
        self.0[user].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn users(&self) -> std::ops::Range<usize> {
        0..self.0.len()
    }

    /// Returns the number of sends without an outcome.
    pub fn pending(&self) -> usize {
        self.users().map(|user| self.of(user).pending).sum()
    }

    /// Returns the accepted messages to each user.
    fn accepted(&self) -> Vec<BTreeSet<Numbered>> {
        let mut accepted = vec![BTreeSet::new(); self.0.len()];
        for from in self.users() {
            for (number, to) in &self.of(from).accepted {
                accepted[*to].insert((from, *number));
            }
        }
        accepted
    }

    /// Returns the accepted messages that have not arrived, by recipient.
    pub fn missing(&self) -> BTreeMap<usize, Vec<Numbered>> {
        let accepted = self.accepted().into_iter().enumerate();
        let missing = accepted.filter_map(|(user, messages)| {
            let record = self.of(user);
            let missing: Vec<_> = messages
                .into_iter()
                .filter(|message| !record.seen.contains(message))
                .collect();
            (!missing.is_empty()).then_some((user, missing))
        });
        missing.collect()
    }

    /// Returns all broken promises, as sentences.
    pub fn faults(&self, sends: Sends) -> Vec<String> {
        let mut faults = Vec::new();
        for (user, missing) in self.missing() {
            faults.push(format!(
                "u{user} did not get the accepted messages {missing:?}"
            ));
        }
        if self.pending() > 0 {
            faults.push(format!("{} sends have no outcome", self.pending()));
        }
        let accepted = self.accepted();
        for (user, accepted) in accepted.iter().enumerate() {
            let record = self.of(user);
            faults.extend(record.wrong.iter().map(|what| format!("u{user}: {what}")));
            let strange: Vec<_> = record
                .received
                .iter()
                .copied()
                .filter(|message| !accepted.contains(message))
                .collect();
            drop(record);
            for (from, number) in strange {
                let sender = self.of(from);
                let mut failed = sender.failed.iter();
                if failed
                    .any(|(failed, to, _, certain)| *failed == number && *to == user && !certain)
                {
                    continue;
                }
                faults.push(format!(
                    "u{user} got message {number} from u{from}, which was not accepted"
                ));
            }
            faults.extend(self.disorder(user));
            faults.extend(self.seams(user, sends));
        }
        faults
    }

    fn disorder(&self, user: usize) -> Vec<String> {
        let mut last: HashMap<usize, u64> = HashMap::new();
        let mut faults = Vec::new();
        for (from, number) in &self.of(user).received {
            match last.get(from) {
                Some(before) if before > number => faults.push(format!(
                    "u{user} got message {number} from u{from} after message {before}"
                )),
                _ => {
                    last.insert(*from, *number);
                }
            }
        }
        faults
    }

    fn seams(&self, user: usize, sends: Sends) -> Vec<String> {
        let record = self.of(user);
        let mut faults = Vec::new();
        if record.repeats > 0 {
            faults.push(format!("u{user} got {} messages twice", record.repeats));
        }
        if record.gaps > 0 {
            faults.push(format!("u{user} got recovered:false {} times", record.gaps));
        }
        if sends == Sends::AllAccepted && !record.failed.is_empty() {
            faults.push(format!("sends of u{user} failed: {:?}", record.failed));
        }
        faults
    }

    /// Returns the totals of all users in one line.
    pub fn summary(&self) -> String {
        let sum = |count: &dyn Fn(&Record) -> u64| -> u64 {
            self.users().map(|user| count(&self.of(user))).sum()
        };
        format!(
            "{} users: {} accepted, {} failed, {} received, {} received again, {} duplicate receipts, \
             {} connects, {} redirects, {} gaps",
            self.0.len(),
            sum(&|record| record.accepted.len() as u64),
            sum(&|record| record.failed.len() as u64),
            sum(&|record| record.received.len() as u64),
            sum(&|record| record.repeats),
            sum(&|record| record.duplicates),
            sum(&|record| record.connects),
            sum(&|record| record.redirects),
            sum(&|record| record.gaps),
        )
    }
}
