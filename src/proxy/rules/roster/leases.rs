//! Renews this process's lease, fences it when that ends, and lets the leases of others expire.

use std::time::Duration;

use super::members::Member;
use super::removals::DAY;
use super::round::Round;
use super::{Notice, Proof, Roster, State};

impl Roster {
    /// Returns when the process will be fenced, or `None` if it needs no lease.
    pub fn lease_end(&self) -> Option<Duration> {
        let needs_lease =
            !self.is_stateless && self.me.failover.0.is_some() && !self.members.is_empty();
        match self.state {
            State::Serving { renewed_at } if needs_lease => {
                Some(renewed_at + self.me.failover.lease())
            }
            State::Fenced { at } => Some(at),
            _ => None,
        }
    }

    /// Fences the process if its lease has ended. Returns whether it is joining or serving.
    pub(super) fn is_active(&mut self, now: Duration) -> bool {
        if let Some(end) = self.lease_end().filter(|end| now >= *end) {
            self.fence(end, Notice::LeaseEnded(end));
        }
        matches!(self.state, State::Joining | State::Serving { .. })
    }

    pub(super) fn fence(&mut self, at: Duration, notice: Notice) {
        if matches!(self.state, State::Joining | State::Serving { .. }) {
            self.state = State::Fenced { at };
            self.notices.push_back(notice);
        }
    }

    /// Returns how long this node vouches for a member, or `None` if that never ends.
    pub(super) fn expiry(&self, member: &Member) -> Option<Duration> {
        let failover = member.profile.failover;
        let expiry = if self.is_stateless {
            failover.stateless_expiry()
        } else {
            failover.expiry()
        };
        failover.0.map(|_| expiry)
    }

    pub(super) fn count_votes(&mut self, now: Duration, round: &Round, renewed_at: Duration) {
        let (mut size, mut acknowledgments) = (1, 1);
        for process in self.members.keys() {
            let vote = round.votes.get(process);
            if vote.is_none_or(|vote| vote.has_joined) {
                size += 1;
                acknowledgments += usize::from(vote.is_some_and(|vote| vote.acknowledges));
            }
        }
        if 2 * acknowledgments >= size {
            let renewed_at = renewed_at.max(round.sent_at);
            self.state = State::Serving { renewed_at };
        }
        let mut expired = Vec::new();
        for (index, member, expiry) in self.overdue(now, round) {
            // It may have renewed its lease since the votes, if its own failover is shorter.
            if now > round.sent_at + member.profile.failover.round() {
                continue;
            }
            let departed = self
                .departures
                .iter()
                .rev()
                .take_while(|at| now < **at + expiry);
            let size = size + departed.count();
            let (_, against) = round.tally(index, expiry, |it| self.members.contains_key(&it));
            let against = 1 + against;
            if 2 * against > size
                || 2 * against == size && self.seeds.has_delisted(member.listing.as_ref())
            {
                expired.push(member.removal());
            }
        }
        for removal in expired {
            self.remove(now, removal, Proof::Expiry);
        }
    }

    /// Returns the suspects for which this node no longer vouches, with their indexes and expiries.
    fn overdue<'a>(
        &'a self,
        now: Duration,
        round: &'a Round,
    ) -> impl Iterator<Item = (usize, &'a Member, Duration)> {
        round
            .suspects
            .iter()
            .enumerate()
            .filter_map(move |(index, process)| {
                let member = self.members.get(process)?;
                let expiry = self.expiry(member)?;
                (now >= member.acknowledged_at + expiry).then_some((index, member, expiry))
            })
    }

    pub(super) fn forget_the_silent(&mut self, now: Duration, round: &Round) {
        let silent = self.overdue(now, round).filter(|(index, _, expiry)| {
            let (vouching, against) =
                round.tally(*index, *expiry, |it| self.members.contains_key(&it));
            1 + against > vouching
        });
        let silent = silent.map(|(_, it, _)| (it.profile.process(), it.profile.address.clone()));
        for (process, address) in silent.collect::<Vec<_>>() {
            self.forget(process);
            self.leads.insert(address, (now + DAY, process));
        }
    }
}
