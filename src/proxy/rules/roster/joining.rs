//! Decides when a process may join the serving nodes, or start a ring.

use std::time::Duration;

use super::members::entry;
use super::round::{Outcome, Round};
use super::seeds::Obstacle;
use super::{Entry, Notice, Roster, State};
use crate::rules::member::{Profile, Status};

/// How many heartbeats old a node must be to start a ring.
const START_BEATS: u32 = 3;

impl Roster {
    /// Returns why the node is not serving, if it is still joining.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        (self.state == State::Joining).then_some(&self.obstacle)
    }

    /// Returns how old a node must be to start a ring. By then a running cluster has called it, and
    /// the apps of sidecars that have crashed have let go.
    pub(super) fn start_age(&self) -> Duration {
        let lingers = self.members.values().map(|it| it.profile.linger);
        let own = (self.me.failover.beat() * START_BEATS).max(self.me.linger);
        lingers.fold(own, Duration::max)
    }

    /// Notes a caller that is serving. Even if it cannot be called, its ring must not get a rival.
    pub(super) fn remember(&mut self, caller: &Profile) {
        let is_known = self
            .remembered
            .iter()
            .any(|it| it.process == caller.process());
        if self.state == State::Joining && caller.has_joined() && !is_known {
            let listing = Some(caller.address.clone()).filter(|it| self.seeds.lists(it));
            self.remembered.push(entry(caller, listing));
            self.has_changed = true;
        }
    }

    pub(super) fn check_entry(&self, now: Duration, round: &Round) -> Result<(), Obstacle> {
        let members = self
            .members
            .iter()
            .map(|(process, it)| (*process, &it.profile.address));
        let listed = round.listed.values().map(|it| (it.process, &it.address));
        let is_settled =
            |process| round.is_acknowledged_by(process) || self.removals.contains(process);
        if let Some((process, address)) = members.chain(listed).find(|it| !is_settled(it.0)) {
            return Err(match round.outcomes.get(address) {
                _ if round.votes.contains_key(&process) => Obstacle::Unreached(address.clone()),
                Some(Outcome::Rejected(why)) => Obstacle::Rejected(address.clone(), why.clone()),
                // A predecessor at this address is removed once the others have reached this node.
                _ if *address == self.me.address => Obstacle::Searching,
                Some(_) => Obstacle::Silent(address.clone()),
                None => Obstacle::Searching,
            });
        }
        // A serving node that has left since its answer proves nothing.
        let mut listed = round.listed.values();
        if round.has_serving
            && listed.any(|it| it.has_joined && self.members.contains_key(&it.process))
        {
            return Ok(());
        }
        let is_awaited = |it: &&Entry| {
            !self.removals.contains(it.process)
                && it.address != self.me.address
                && !self.is_stateless
        };
        let remembered = self.remembered.iter().filter(is_awaited);
        self.seeds
            .check_start(round, (now, self.start_age()), remembered)
    }

    pub(super) fn join(&mut self, now: Duration, round: &Round) {
        self.state = State::Serving {
            renewed_at: round.sent_at,
        };
        self.me.status = Status::Serving;
        self.announce();
        // Any of them may have renewed its lease without this node, and must get its full time.
        for member in self.members.values_mut() {
            member.acknowledged_at = now;
        }
        self.remembered.clear();
        let has_started_ring = !round.has_serving;
        self.notices.push_back(Notice::Joined { has_started_ring });
    }
}
