//! Node-wide session management: IDs, subscription limits and redirects.
//!
//! Rooms and presence subscriptions are limited at two levels. Each session has its own maximum for
//! each kind, and all of a user's sessions on this node share one quota for both kinds.
//!
//! A guest session is redirected in three steps: `queue_guest` queues it, `next_to_move` picks it
//! on a later tick if another node still owns its user, and `redirect` sends the client the URL.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_chat::percent_of;
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey};
use ringpost_messaging::limits::anonymous::AnonymousSessions;
use ringpost_messaging::limits::user_work::UserBudget;
use ringpost_messaging::subsystem::{SessionHandle as _, SubscriptionCount, Subscriptions};
use ringpost_net::runtime::random;
use ringpost_protocol::client::{Event, JoinRoom, Reason};
use ringpost_protocol::inspect::Observation;

use super::cluster::Cluster;
use super::config::RouterConfig;
use super::cut_off::CutOff;
use super::guests::GuestQueue;
use super::redirects::Redirects;
use super::session::{Session, SessionConfig, SessionServices};
use super::topology::Topology;
use crate::clock::NodeClock;

/// Maximum number of presence subscriptions per session. This is a guess, equal to a few requests'
/// worth.
const WATCHED_MAX: usize = 1024;
/// Cluster-wide memory used by a room with one member, as measured on three nodes. A presence
/// subscription is charged the same amount.
pub(super) const ROOM_BYTES: usize = 4096;
/// Redirected clients are spread randomly over this interval.
const MOVE_SPREAD_MS: u64 = 1000;

/// State shared by all sessions on a node. No method locks a shard.
#[derive(Debug)]
pub struct Sessions {
    clock: NodeClock,
    services: Arc<SessionServices>,
    next_id: AtomicU64,
    /// Enforces the limits in [`ringpost_messaging::limits::anonymous`].
    anonymous: Mutex<AnonymousSessions>,
    pub redirects: Redirects,
    pub(super) guests: GuestQueue,
    /// `None` while this node has a quorum.
    cut_off: Mutex<Option<CutOff>>,
}

impl Sessions {
    pub(super) fn new(
        config: &RouterConfig,
        first_id: u64,
        clock: NodeClock,
        services: SessionServices,
    ) -> Self {
        let node = &config.node;
        let limits = &config.node.limits;
        Self {
            services: Arc::new(services),
            next_id: AtomicU64::new(first_id),
            anonymous: Mutex::new(AnonymousSessions::new(
                limits.sessions_per_user_max,
                node.connections.connections_max,
            )),
            redirects: Redirects::new(node.redirect, config.ticket_key.clone(), clock.clone()),
            guests: GuestQueue::new(node.rebalance_rate),
            cut_off: Mutex::default(),
            clock,
        }
    }

    /// Creates a session. If it exceeds the limit on anonymous sessions, it is told to try again
    /// later and returned as the error.
    pub(super) fn create(
        &self,
        config: SessionConfig,
        outbound_bytes_max: usize,
        budget: UserBudget,
    ) -> Result<Arc<Session>, Arc<Session>> {
        let id = SessionId(self.next_id.fetch_add(1, Ordering::Relaxed));
        let counters = &self.services.counters;
        let session = Arc::new(Session::new(
            id,
            config,
            outbound_bytes_max,
            budget,
            Arc::clone(&self.services),
        ));
        counters.sessions_opened.inc();
        if let Some(cut_off) = &mut *locked(&self.cut_off) {
            cut_off.add(self.clock.since_start(), &session);
        }
        if !session.user().is_anonymous() {
            return Ok(session);
        }
        let Err(limit) = locked(&self.anonymous).open(session.user(), id) else {
            return Ok(session);
        };
        counters.sessions_over_limit.inc();
        counters.handshakes_rejected.inc();
        session.reject(
            ErrorCode::RateLimited,
            &limit.to_string(),
            CloseCode::TryLater,
        );
        Err(session)
    }

    /// Records the end of a session.
    pub(super) fn ended(&self, session: &Session) {
        self.services.counters.sessions_closed.inc();
        let (close_code, reason) = session.outbox().ending();
        self.services.observer.closed(&Observation {
            close_code,
            detail: Some(&reason),
            ..session.observed()
        });
        if session.user().is_anonymous() {
            locked(&self.anonymous).close(session.user(), session.id());
        }
    }

    /// Returns whether any anonymous client is connected.
    pub fn has_anonymous(&self) -> bool {
        !locked(&self.anonymous).is_empty()
    }

    // ---- Subscription limits --------------------------------------------------------------------

    /// Adds the non-rejected rooms of a `join` to a session, or none of them if the session or its
    /// user would exceed the room limit. Conversations are exempt from the limit and always added.
    /// `others` counts the subscriptions of the user's other sessions.
    pub(super) fn enter(
        &self,
        config: &RouterConfig,
        session: &Session,
        others: SubscriptionCount,
        joins: &mut [JoinRoom],
    ) -> Result<(), Rejection> {
        let is_counted = |join: &JoinRoom| join.rejected.is_none() && !join.is_conversation;
        let counted: Vec<_> = joins
            .iter()
            .filter(|join| is_counted(join))
            .map(|join| join.room.clone())
            .collect();
        if let Err(rejection) = self.enter_counted(config, session, others, &counted) {
            self.services.counters.rooms_over_limit.inc();
            // Normally the whole request fails. If it includes conversations, we must still join
            // those, so we reject only the other rooms.
            if !joins.iter().any(|join| join.is_conversation) {
                return Err(rejection);
            }
            for join in joins.iter_mut().filter(|join| is_counted(join)) {
                join.rejected = Some(rejection.clone());
            }
        }
        for join in joins
            .iter()
            .filter(|join| join.is_conversation && join.rejected.is_none())
        {
            session.change_subscriptions(|all| all.enter_conversation(&join.room));
        }
        Ok(())
    }

    fn enter_counted(
        &self,
        config: &RouterConfig,
        session: &Session,
        others: SubscriptionCount,
        rooms: &[RoomName],
    ) -> Result<(), Rejection> {
        self.count_anonymous(config, session, || {
            rooms.iter().filter(|room| !session.is_in(room)).count()
        })?;
        let session_max = config.node.room.per_session_max;
        let watched = others.watched + session.subscriptions(Subscriptions::count).watched;
        // The per-user limit is never lower than the per-session limit.
        let user_max = subscriptions_max(config)
            .saturating_sub(watched)
            .max(session_max);
        let remaining = user_max.saturating_sub(others.rooms);
        if session.change_subscriptions(|all| all.enter(rooms, session_max.min(remaining))) {
            return Ok(());
        }
        let message = if remaining < session_max {
            format!("at most {user_max} rooms in all sessions of one user at a node")
        } else {
            format!("at most {session_max} rooms in one session")
        };
        Err(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Like [`Self::enter`], for presence subscriptions. They share the user's quota with rooms.
    pub(super) fn watch(
        &self,
        config: &RouterConfig,
        session: &Session,
        others: SubscriptionCount,
        keys: &[StreamKey],
    ) -> Result<(), Rejection> {
        let new =
            || session.subscriptions(|all| keys.iter().filter(|key| !all.is_watching(key)).count());
        self.count_anonymous(config, session, new)?;
        let rooms = others.rooms + session.subscriptions(Subscriptions::count).rooms;
        let user_max = subscriptions_max(config)
            .saturating_sub(rooms)
            .max(WATCHED_MAX);
        let remaining = user_max.saturating_sub(others.watched);
        if session.change_subscriptions(|all| all.watch(keys, WATCHED_MAX.min(remaining))) {
            return Ok(());
        }
        let message = if remaining < WATCHED_MAX {
            format!(
                "at most {user_max} presence subscriptions in all sessions of one user at a node"
            )
        } else {
            format!("at most {WATCHED_MAX} presence subscriptions")
        };
        Err(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Charges `more` rooms or presence subscriptions to the anonymous quota, if the session is
    /// anonymous.
    fn count_anonymous(
        &self,
        config: &RouterConfig,
        session: &Session,
        more: impl FnOnce() -> usize,
    ) -> Result<(), Rejection> {
        if !session.user().is_anonymous() {
            return Ok(());
        }
        let SubscriptionCount { rooms, watched } = session.subscriptions(Subscriptions::count);
        // As for users, the limit is never lower than the per-session limits.
        let session_max = config.node.room.per_session_max.saturating_add(WATCHED_MAX);
        let requested = rooms + watched + more();
        let max = subscriptions_max(config).max(session_max);
        let counted =
            locked(&self.anonymous).subscribe(session.user(), session.id(), requested, max);
        counted.map_err(|limit| Rejection::new(ErrorCode::NotAllowed, limit.to_string()))
    }

    // ---- Redirects ------------------------------------------------------------------------------

    /// Queues a guest session, to be redirected if it is still a guest when it becomes due.
    pub(super) fn queue_guest(&self, cluster: &Cluster, session: &Arc<Session>) {
        if session.may_move && !cluster.is_draining() {
            self.guests.push(session, self.clock.now());
        }
    }

    /// Returns the next guest to redirect, subject to `--rebalance-rate`.
    pub(super) fn next_to_move(&self, cluster: &Cluster) -> Option<Arc<Session>> {
        let topology = cluster.topology();
        let now = self.clock.now();
        loop {
            let session = self.guests.pop_due(now)?;
            let owner = topology.destination(session.user().as_str());
            let Some(owner) =
                owner.filter(|owner| self.redirects.can_redirect_to(&topology.view, &owner.id))
            else {
                // This node owns the user again, or the session has to remain a guest.
                continue;
            };
            // If the owner is unreachable, try this guest again later. If the rate limit is used
            // up, keep the guest at the front of the queue for the next tick.
            if !topology.is_reachable(&owner.id) {
                self.queue_guest(cluster, &session);
            } else if self.guests.take_move(self.clock.since_start()) {
                return Some(session);
            } else {
                self.guests.put_back(&session, now);
                return None;
            }
        }
    }

    /// Returns whether a session can be redirected to the node that its user should connect to.
    pub(super) fn can_move(&self, topology: &Topology, session: &Session) -> bool {
        let destination = topology.destination(session.user().as_str());
        let is_reachable_target = destination.is_some_and(|owner| {
            self.redirects.can_redirect_to(&topology.view, &owner.id)
                && topology.is_reachable(&owner.id)
        });
        is_reachable_target && session.can_be_redirected()
    }

    /// Sends a redirect to a client, without a URL if the client cannot be sent to its user's
    /// owner. Returns whether it was queued.
    pub(super) fn redirect(&self, cluster: &Cluster, session: &Session) -> bool {
        let topology = cluster.topology();
        let can_redirect_to = |node| self.redirects.can_redirect_to(&topology.view, node);
        let is_guest_move = !cluster.is_draining() && can_redirect_to(&topology.view.me);
        let after_ms = if is_guest_move {
            random::within(0..=MOVE_SPREAD_MS)
        } else {
            0
        };
        let principal = session.principal();
        let url = topology
            .destination(session.user().as_str())
            .filter(|owner| can_redirect_to(&owner.id) && session.can_be_redirected())
            .and_then(|owner| {
                self.redirects
                    .redirect_url(&topology, &principal, owner, &session.onward, after_ms)
            });
        // A guest gains nothing from reconnecting to just any node.
        if is_guest_move && url.is_none() {
            return false;
        }
        let reason = if cluster.is_draining() {
            Reason::Drain
        } else {
            Reason::Moved
        };
        self.services.counters.moves.inc();
        session.push(Event::Redirect {
            url,
            reason,
            after_ms: Some(after_ms),
        })
    }

    /// Closes the sessions that are due while this node is cut off. See [`CutOff`]. `open` lists
    /// the currently open sessions.
    pub(super) fn close_if_cut_off(
        &self,
        cluster: &Cluster,
        open: impl FnOnce() -> Vec<Arc<Session>>,
    ) {
        // A drain closes the sessions itself.
        if !cluster.is_cut_off() || cluster.is_draining() {
            *locked(&self.cut_off) = None;
            return;
        }
        let now = self.clock.since_start();
        // Start recording new sessions before listing the open ones, so that none is missed.
        let is_new = locked(&self.cut_off).is_none();
        locked(&self.cut_off).get_or_insert_default();
        let open = if is_new { open() } else { Vec::new() };
        let due = locked(&self.cut_off).as_mut().map(|cut_off| {
            for session in &open {
                cut_off.add(now, session);
            }
            cut_off.take_due(now)
        });
        for session in due.unwrap_or_default() {
            let reason = "this node cannot reach the majority of its cluster: try another";
            if session.outbox().finish(CloseCode::TryLater, reason) {
                self.services.counters.sessions_cut_off.inc();
            }
        }
    }
}

/// Returns the per-user quota of rooms and presence subscriptions, across all of the user's
/// sessions on this node.
fn subscriptions_max(config: &RouterConfig) -> usize {
    let streams = &config.streams;
    percent_of(streams.node_bytes_max, streams.quotas.node_percent) / ROOM_BYTES
}
