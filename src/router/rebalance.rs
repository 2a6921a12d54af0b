//! Moves sessions to the owners of their users, at a limited rate.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::session::Session;
use super::state::Router;

impl Router {
    /// Tells the guests that are due to move, as far as `--rebalance-rate` allows.
    pub(super) fn move_guests(&self, now: Instant) {
        let topology = self.topology.load();
        while let Some(session) = self.guests.pop_due(now) {
            let owner = topology.destination(session.user().as_str());
            let Some(owner) =
                owner.filter(|owner| self.redirects.may_lead_to(&topology.view, &owner.id))
            else {
                // The session is at home again, or stays a guest.
                continue;
            };
            if !topology.is_reachable(&owner.id) {
                self.queue_guest(&session);
            } else if self.guests.take_move(self.clock.since_start()) {
                self.move_session(&session);
            } else {
                return self.guests.put_back(&session, now);
            }
        }
    }

    /// Prepares for leaving the ring. From now on no session is told to move, except by [`Self::move_session`].
    pub fn start_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.guests.clear();
    }

    /// Tells a client to move to its proper node, or returns `false` if it has to stay. The user's owner is told first:
    /// the client may arrive there before its old session ends, and must not count twice.
    pub fn move_session(&self, session: &Session) -> bool {
        let (inbox, id) = (&session.inbox, session.id());
        self.with_shard(inbox, |shard, ctx, topology| {
            let leads_there = topology.destination(inbox.as_str()).is_some_and(|owner| {
                self.redirects.may_lead_to(&topology.view, &owner.id)
                    && topology.is_reachable(&owner.id)
            });
            let reader = shard.directory.reader_mut(inbox, id);
            let Some(reader) = reader.filter(|_| leads_there && session.can_be_redirected()) else {
                return false;
            };
            reader.leaving = Some(false);
            self.register(shard, ctx, inbox, id);
            let reader = shard.directory.reader_mut(inbox, id);
            reader.is_some_and(|reader| !reader.registered || reader.leaving == Some(true))
        })
    }
}
