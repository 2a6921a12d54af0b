//! One heartbeat, and the answers to it. Every decision rests on a single round.

use std::collections::BTreeMap;
use std::time::Duration;

use super::messages::Entry;
use crate::rules::member::{Address, ProcessId};

/// What one process has answered.
#[derive(Debug)]
pub struct Vote {
    pub has_joined: bool,
    pub acknowledges: bool,
    /// See [`Answer::vouched`](super::Answer::vouched).
    pub vouched: Vec<Option<Duration>>,
}

impl Vote {
    /// Returns whether it has acknowledged a suspect, given by its index, within this time.
    pub fn vouches(&self, suspect: usize, within: Duration) -> bool {
        matches!(self.vouched.get(suspect), Some(Some(age)) if *age < within)
    }
}

/// What has happened at one address.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Pending,
    /// This node has answered itself.
    Own,
    Answered {
        acknowledges: bool,
    },
    Refused,
    Rejected(String),
    Silent,
}

#[derive(Debug)]
pub struct Round {
    pub number: u64,
    pub sent_at: Duration,
    pub suspects: Vec<ProcessId>,
    pub outcomes: BTreeMap<Address, Outcome>,
    /// How many outcomes are pending.
    pub pending: usize,
    /// The answers of members, at their own addresses.
    pub votes: BTreeMap<ProcessId, Vote>,
    /// Whether any serving node has answered. Only a joining node tracks this, and the next field.
    pub has_serving: bool,
    /// The members of those nodes' rosters, and the nodes themselves.
    pub listed: BTreeMap<ProcessId, Entry>,
}

impl Round {
    pub fn is_acknowledged_by(&self, process: ProcessId) -> bool {
        self.votes.get(&process).is_some_and(|it| it.acknowledges)
    }

    /// Counts the serving voters that vouch for a suspect, and those that do not.
    pub fn tally(
        &self,
        suspect: usize,
        within: Duration,
        is_member: impl Fn(ProcessId) -> bool,
    ) -> (usize, usize) {
        let voters = self
            .votes
            .iter()
            .filter(|(process, vote)| vote.has_joined && is_member(**process));
        voters.fold((0, 0), |(vouching, against), (_, vote)| {
            if vote.vouches(suspect, within) {
                (vouching + 1, against)
            } else {
                (vouching, against + 1)
            }
        })
    }
}
