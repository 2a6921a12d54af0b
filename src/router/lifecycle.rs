//! The life of a session in the router: it opens, reads and acknowledges its inbox, and closes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::session::{Session, SessionConfig};
use super::state::Router;
use crate::id::{SessionId, StreamKey};
use crate::inspect::{ActivityKind, Observation};
use crate::link::Request;
use crate::store::Position;
use crate::util::lock::locked;

impl Router {
    /// Opens a session. This node accepts it once the owner of its user has registered it.
    ///
    /// The router does not watch tokens. So a node opens and closes its sessions through `session::Rights`.
    pub fn open(&self, config: SessionConfig) -> Arc<Session> {
        let resume = config.has_inbox().then_some(config.resume);
        let outbound_bytes_max = self.config.node.limits.outbound_bytes_max;
        let id = SessionId(self.next_session.fetch_add(1, Ordering::Relaxed));
        let account = &config.principal.user.account();
        let budget = (self.shard(&account.into()).user_budgets).open(account);
        let observer = Arc::clone(&self.observer);
        let session = Arc::new(Session::new(
            id,
            config,
            outbound_bytes_max,
            budget,
            observer,
        ));
        self.counters.sessions_opened.add();
        if !self.admit_anonymous(&session) {
            return session;
        }
        let inbox = &session.inbox;
        self.with_shard(inbox, |shard, ctx, _| {
            let reader = (id, self.clock.unix_ms());
            (shard.directory).open(inbox, reader, Some(Arc::clone(&session)), resume);
            self.register(shard, ctx, inbox, id);
            if !ctx.is_mine(inbox) {
                self.queue_guest(&session);
            }
        });
        session
    }

    /// Continues to deliver to a session after its client has read more.
    pub fn resume_delivery(&self, session: &Session) {
        self.resume_catch_ups(session);
        let inbox = &session.inbox;
        self.with_shard(inbox, |shard, ctx, _| {
            self.resume_readers(shard, ctx, inbox);
        });
    }

    /// Handles a client's acknowledgement of everything up to a position.
    pub fn ack(&self, session: &Session, position: Position) {
        if session.user().is_anonymous() {
            return;
        }
        let inbox = &session.inbox;
        self.show_acknowledged(session, inbox, Some(position));
        self.with_shard(inbox, |shard, ctx, topology| {
            let Some(owner) = ctx.owner_elsewhere(ctx.partition(inbox)) else {
                return shard.streams.ack(ctx, inbox, position);
            };
            // The next acknowledgement makes up for a lost one. Half of the queue is reserved for other requests.
            if (topology.link(&owner.id)).is_some_and(|link| link.lock().has_room()) {
                let user = session.user().clone();
                let _ = self.push_to(&owner.id, Request::Ack(user, position), None);
            }
        });
    }

    /// Shows operators that a client says how far it has read a stream.
    pub(super) fn show_acknowledged(
        &self,
        session: &Session,
        stream: &StreamKey,
        position: Option<Position>,
    ) {
        let to = Some(stream);
        let seen = Observation {
            to,
            position,
            ..session.observed()
        };
        self.observer.show(ActivityKind::Acknowledged, &seen);
    }

    /// Removes an ended session. Repeated calls have no effect. See [`Self::open`] for who calls it.
    pub fn close(&self, session: &Session) {
        if session.gone.swap(true, Ordering::Relaxed) {
            return;
        }
        self.counters.sessions_closed.add();
        let (close_code, reason) = session.outbox().ending();
        let seen = Observation {
            close_code,
            detail: Some(&reason),
            ..session.observed()
        };
        self.observer.closed(&seen);
        self.leave_all(session);
        let inbox = &session.inbox;
        self.with_shard(inbox, |shard, _, _| {
            let reader = shard.directory.reader_mut(inbox, session.id());
            if reader.is_some_and(|reader| reader.is_admitted) {
                self.announce_session(shard, session, false);
            }
            self.close_reader(shard, inbox, session.id());
        });
        let account = &session.user().account();
        self.shard(&account.into()).user_budgets.close(account);
        self.close_anonymous(session);
        self.emit_disconnected(session);
    }

    /// Charges work to the session's user. Returns the time until the user is within the limit again.
    pub fn charge_user(&self, session: &Session, cost: u32) -> Duration {
        self.user_work.charge(session, cost)
    }

    /// Returns the open sessions of this node. A shard is locked only while its sessions are taken.
    pub fn sessions_by_shard(&self) -> impl Iterator<Item = Vec<Arc<Session>>> {
        let shards = self.shards.iter();
        shards.map(|shard| locked(shard).directory.sessions().cloned().collect())
    }
}
