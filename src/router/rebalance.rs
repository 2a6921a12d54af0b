//! Moves sessions to the owners of their users, at a limited rate.

use std::sync::Arc;
use std::time::Instant;

use super::session::Session;
use super::state::Router;
use crate::limits::rate::Rate;
use crate::util::lock::locked;

impl Router {
    pub(super) fn move_some(&self, now: Instant) {
        let topology = self.topology.load();
        let rate = self.config.node.rebalance_rate;
        let rate = Rate::new(rate, rate);
        loop {
            let mut guests = locked(&self.guests);
            if guests.front().is_none_or(|(due, _)| now < *due) {
                return;
            }
            let next = guests.pop_front();
            drop(guests);
            let Some(session) = next.and_then(|(_, session)| session.upgrade()) else {
                continue;
            };
            let owner = topology.destination(session.user().as_str());
            let Some(owner) = owner.filter(|owner| self.redirects_to(&owner.id)) else {
                // The session is at home again, or stays a guest.
                continue;
            };
            if !topology.is_reachable(&owner.id) {
                self.guest_came(&session);
            } else if rate.take(&mut locked(&self.moves), self.clock.since_start()) {
                self.tell_to_move(&session);
            } else {
                let guest = (now, Arc::downgrade(&session));
                return locked(&self.guests).push_front(guest);
            }
        }
    }

    /// Tells a client to move to its proper node, or returns `false` if it has to stay. The user's owner is told first:
    /// the client may arrive there before its old session ends, and must not count twice.
    pub(super) fn tell_to_move(&self, session: &Session) -> bool {
        let (inbox, id) = (&session.inbox, session.id());
        self.with_shard(inbox, |shard, ctx, topology| {
            let leads_there = topology.destination(inbox.as_str()).is_some_and(|owner| {
                self.redirects_to(&owner.id) && topology.is_reachable(&owner.id)
            });
            let reader = shard.directory.reader_mut(inbox, id);
            let Some(reader) = reader.filter(|_| leads_there && can_be_told(session)) else {
                return false;
            };
            reader.leaving = Some(false);
            self.register(shard, ctx, inbox, id);
            let reader = shard.directory.reader_mut(inbox, id);
            reader.is_some_and(|reader| !reader.registered || reader.leaving == Some(true))
        })
    }
}

/// Returns whether a session can be told to move. Raw sessions, those with `redirect=never`, and those with too many
/// claims for a ticket cannot.
pub(super) fn can_be_told(session: &Session) -> bool {
    session.may_move && !session.is_raw() && session.principal().fits_into_ticket()
}
