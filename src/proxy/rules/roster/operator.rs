//! The operator's removal of an address: `ringpost remove`.

use std::sync::Arc;
use std::time::Duration;

use super::round::{Outcome, Round};
use super::{Entry, Proof, Removal, Roster};
use crate::rules::member::{Address, ProcessId};

/// Why the operator cannot remove an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DismissError {
    #[error("it is neither a member nor a seed that this node knows; see `ringpost status`")]
    Unknown,
    #[error("it is still running, and has just answered; to remove it, stop it with SIGTERM")]
    Running,
    #[error("something is running there, and may have keys, but rejects this node: {0}")]
    Rejecting(String),
}

impl Roster {
    /// Removes whatever is at these addresses on the operator's word, and excuses their silence.
    pub fn dismiss(&mut self, now: Duration, addresses: &[Address]) -> Result<(), DismissError> {
        let window = self.me.failover.round();
        let is_meant = |entry: &Entry| {
            addresses.contains(&entry.address)
                || entry
                    .listing
                    .as_ref()
                    .is_some_and(|it| addresses.contains(it))
        };
        let known = self.entries().chain(self.remembered.iter().cloned());
        let entries: Vec<_> = known.filter(is_meant).collect();
        let is_heard_of = |process: ProcessId, round: &Round| {
            let index = round.suspects.iter().position(|it| *it == process);
            index.is_some_and(|index| round.votes.values().any(|vote| vote.vouches(index, window)))
        };
        let is_running = |round: &Round| {
            let has_answered = |address| {
                matches!(
                    round.outcomes.get(address),
                    Some(Outcome::Answered { .. } | Outcome::Own)
                )
            };
            addresses.iter().any(has_answered)
                || entries.iter().any(|it| is_heard_of(it.process, round))
        };
        let is_calling = |entry: &Entry| {
            self.members
                .get(&entry.process)
                .is_some_and(|it| now < it.called_at + window)
        };
        if addresses.contains(&self.me.address)
            || self.rounds.iter().any(is_running)
            || entries.iter().any(is_calling)
        {
            return Err(DismissError::Running);
        }
        let outcomes = self.rounds.iter().flat_map(|it| &it.outcomes);
        for (_, outcome) in outcomes.filter(|(address, _)| addresses.contains(address)) {
            if let Outcome::Rejected(reason) = outcome {
                return Err(DismissError::Rejecting(reason.clone()));
            }
        }
        let is_known = |address: &Address| {
            self.seeds.lists(address)
                || self.seeds.list.unresolved.contains_key(&**address)
                || self.leads.contains_key(address)
        };
        if entries.is_empty() && !addresses.iter().any(is_known) {
            return Err(DismissError::Unknown);
        }
        for Entry {
            process, linger, ..
        } in entries
        {
            let age = Duration::ZERO;
            self.remove(
                now,
                Removal {
                    process,
                    age,
                    linger,
                },
                Proof::Operator,
            );
        }
        self.leads.retain(|address, _| !addresses.contains(address));
        self.seeds.excused.extend(addresses.iter().map(Arc::clone));
        self.is_eager = true;
        Ok(())
    }
}
