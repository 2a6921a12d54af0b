//! Decides when a process may join the serving nodes, or start a ring.

use std::time::Duration;

use super::members::{Member, entry};
use super::round::{Outcome, Round};
use super::seeds::Obstacle;
use super::{Entry, Notice, Roster, State};
use crate::rules::member::{AppState, Profile, Status};

/// How many heartbeats old a node must be to start a ring.
const START_BEATS: u32 = 3;
/// How old it must be if a seed is a name or a load balancer. Either needs time to lead to the other
/// nodes.
const NAMES_DELAY: Duration = Duration::from_secs(10);

impl Roster {
    /// Returns why the node is not serving, if it is still joining.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        (self.state == State::Joining).then_some(&self.obstacle)
    }

    /// Joins if a round allows it, and the node has waited for long enough.
    pub(super) fn try_to_join(&mut self, now: Duration, round: &Round) {
        if self.check_entry(round).is_err() {
            return;
        }
        self.clear_since.get_or_insert((now, round.number));
        // A serving node with an app has waited already. A witness does not know for how long.
        let has_app = |it: &Member| it.profile.app != AppState::Absent;
        let entry_at = match self.serving(round).map(has_app).max() {
            Some(true) => Duration::ZERO,
            Some(false) => self.lingering_end(),
            None => self.start_time(),
        };
        if now >= entry_at {
            self.join(now, round);
        }
    }

    /// Records why a round that is over has not let the node join.
    pub(super) fn record_obstacle(&mut self, round: &Round) {
        let obstacle = self.check_entry(round).err();
        let may_hide_app = match &obstacle {
            None => false,
            Some(Obstacle::Unreached(_)) => round.has_serving,
            Some(_) => true,
        };
        self.clear_since
            .take_if(|(_, number)| may_hide_app && *number < round.number);
        self.obstacle = obstacle.unwrap_or(Obstacle::Searching);
        self.obstacle_round = round.number;
    }

    /// Returns when the node may start a ring. By then a running cluster has called it.
    pub(super) fn start_time(&self) -> Duration {
        if self.seeds.is_empty() {
            return Duration::ZERO;
        }
        let age = if self.seeds.list.has_names || self.seeds.has_balancer() {
            NAMES_DELAY
        } else {
            self.me.failover.beat() * START_BEATS
        };
        age.max(self.lingering_end())
    }

    /// Returns when the apps of any sidecars that have crashed out of this node's sight have let go.
    fn lingering_end(&self) -> Duration {
        let lingers = self.members.values().map(|it| it.profile.linger);
        let linger = lingers.fold(self.me.linger, Duration::max);
        self.clear_since
            .map_or(Duration::ZERO, |(at, _)| at + linger)
    }

    /// Returns the serving nodes that a round has shown. One that has left since proves nothing.
    fn serving<'a>(&'a self, round: &'a Round) -> impl Iterator<Item = &'a Member> {
        let listed = round.listed.values().filter(|it| it.has_joined);
        listed.filter_map(|it| self.members.get(&it.process))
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

    fn check_entry(&self, round: &Round) -> Result<(), Obstacle> {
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
        if self.serving(round).next().is_some() {
            return Ok(());
        }
        let is_awaited = |it: &&Entry| {
            !self.removals.contains(it.process)
                && it.address != self.me.address
                && !self.is_stateless
        };
        let remembered = self.remembered.iter().filter(is_awaited);
        self.seeds.check_start(round, remembered)
    }

    fn join(&mut self, now: Duration, round: &Round) {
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
