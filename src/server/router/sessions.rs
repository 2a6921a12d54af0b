//! What holds for the sessions of a node together: their ids, their limits, and their moves to other nodes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::error::{CloseCode, ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey};
use ringpost_base::util::lock::locked;
use ringpost_chat::share;
use ringpost_messaging::limits::anonymous::AnonymousSessions;
use ringpost_messaging::limits::user_work::UserBudget;
use ringpost_messaging::subsystem::{SessionHandle as _, SubscriptionCount, Subscriptions};
use ringpost_protocol::client::{Event, JoinRoom, Reason};
use ringpost_protocol::inspect::Observation;

use super::cluster::Cluster;
use super::config::RouterConfig;
use super::guests::GuestQueue;
use super::redirects::Redirects;
use super::session::{Session, SessionConfig, SessionServices};
use super::topology::Topology;
use crate::runtime::clock::NodeClock;
use crate::runtime::random;

/// Maximum number of presence subscriptions of one session. A guess at the size of a few requests.
const WATCHED_MAX: usize = 1024;
/// Memory for a room with one member on all nodes together, in bytes. Measured with three nodes. A presence
/// subscription counts as much.
pub(super) const ROOM_BYTES: usize = 4096;
/// Clients that are told to move do so at random moments within this time, in milliseconds.
const MOVE_SPREAD_MS: u64 = 1000;

/// The sessions of a node. No method takes the lock of a shard.
#[derive(Debug)]
pub(crate) struct Sessions {
    clock: NodeClock,
    services: Arc<SessionServices>,
    next_id: AtomicU64,
    /// Anonymous clients have the limits of [`ringpost_messaging::limits::anonymous`].
    anonymous: Mutex<AnonymousSessions>,
    pub redirects: Redirects,
    pub(super) guests: GuestQueue,
    /// The sessions that were open when this node was cut off. They are closed if that lasts.
    cut_off: Mutex<Option<Vec<Arc<Session>>>>,
}

impl Sessions {
    pub(super) fn new(
        config: &RouterConfig,
        first_id: u64,
        clock: NodeClock,
        services: SessionServices,
    ) -> Self {
        let (node, limits) = (&config.node, &config.node.limits);
        Self {
            services: Arc::new(services),
            next_id: AtomicU64::new(first_id),
            anonymous: Mutex::new(AnonymousSessions::new(
                limits.sessions_per_user_max,
                limits.connections_max,
            )),
            redirects: Redirects::new(node.redirect, config.ticket_key.clone(), clock.clone()),
            guests: GuestQueue::new(node.rebalance_rate),
            cut_off: Mutex::default(),
            clock,
        }
    }

    /// Creates a session. Returns it as an error if it is one anonymous session too many, and was told to try again later.
    pub(super) fn create(
        &self,
        config: SessionConfig,
        outbound_bytes_max: usize,
        budget: UserBudget,
    ) -> Result<Arc<Session>, Arc<Session>> {
        let (id, counters) = (
            SessionId(self.next_id.fetch_add(1, Ordering::Relaxed)),
            &self.services.counters,
        );
        let session = Arc::new(Session::new(
            id,
            config,
            outbound_bytes_max,
            budget,
            Arc::clone(&self.services),
        ));
        counters.sessions_opened.inc();
        if !session.user().is_anonymous() {
            return Ok(session);
        }
        let Err(limit) = locked(&self.anonymous).open(session.user(), id) else {
            return Ok(session);
        };
        counters.sessions_over_limit.inc();
        counters.handshakes_refused.inc();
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

    // ---- the limits of subscriptions ------------------------------------------------------------

    /// Adds the rooms of a `join` that are not refused to a session, or none if the session or its user would be in too many.
    /// Conversations do not count in that, and are added in any case. `others` counts the user's other sessions.
    pub(super) fn enter(
        &self,
        config: &RouterConfig,
        (session, others): (&Session, SubscriptionCount),
        joins: &mut [JoinRoom],
    ) -> Result<(), Rejection> {
        let is_counted = |join: &JoinRoom| join.rejected.is_none() && !join.is_conversation;
        let counted = joins.iter().filter(|join| is_counted(join));
        let counted: Vec<_> = counted.map(|join| join.room.clone()).collect();
        if let Err(rejection) = self.enter_counted(config, (session, others), &counted) {
            self.services.counters.rooms_over_limit.inc();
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
        (session, others): (&Session, SubscriptionCount),
        rooms: &[RoomName],
    ) -> Result<(), Rejection> {
        self.count_anonymous(config, session, || {
            rooms.iter().filter(|room| !session.is_in(room)).count()
        })?;
        let of_session = config.node.room.per_session_max;
        let watched = others.watched + session.subscriptions(Subscriptions::count).watched;
        // The limit for a user is never below that for one session.
        let of_user = subscriptions_max(config)
            .saturating_sub(watched)
            .max(of_session);
        let left = of_user.saturating_sub(others.rooms);
        if session.change_subscriptions(|all| all.enter(rooms, of_session.min(left))) {
            return Ok(());
        }
        let message = if left < of_session {
            format!("at most {of_user} rooms in all sessions of one user at a node")
        } else {
            format!("at most {of_session} rooms in one session")
        };
        Err(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Like [`Self::enter`], for presence subscriptions. They count in the user's share together with the rooms.
    pub(super) fn watch(
        &self,
        config: &RouterConfig,
        (session, others): (&Session, SubscriptionCount),
        keys: &[StreamKey],
    ) -> Result<(), Rejection> {
        let new =
            || session.subscriptions(|all| keys.iter().filter(|key| !all.is_watching(key)).count());
        self.count_anonymous(config, session, new)?;
        let rooms = others.rooms + session.subscriptions(Subscriptions::count).rooms;
        let of_user = subscriptions_max(config)
            .saturating_sub(rooms)
            .max(WATCHED_MAX);
        let left = of_user.saturating_sub(others.watched);
        if session.change_subscriptions(|all| all.watch(keys, WATCHED_MAX.min(left))) {
            return Ok(());
        }
        let message = if left < WATCHED_MAX {
            format!(
                "at most {of_user} presence subscriptions in all sessions of one user at a node"
            )
        } else {
            format!("at most {WATCHED_MAX} presence subscriptions")
        };
        Err(Rejection::new(ErrorCode::NotAllowed, message))
    }

    /// Counts `more` rooms or presence subscriptions of a session, if it is anonymous.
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
        // As for a user, the limit is never below those of one session.
        let of_session = config.node.room.per_session_max.saturating_add(WATCHED_MAX);
        let (wanted, max) = (
            rooms + watched + more(),
            subscriptions_max(config).max(of_session),
        );
        let counted =
            locked(&self.anonymous).subscribe((session.user(), session.id()), wanted, max);
        counted.map_err(|limit| Rejection::new(ErrorCode::NotAllowed, limit.to_string()))
    }

    // ---- moves ----------------------------------------------------------------------------------

    /// Remembers a guest. If the session still is a guest when it is due, it is told to move.
    pub(super) fn queue_guest(&self, cluster: &Cluster, session: &Arc<Session>) {
        if session.may_move && !cluster.is_draining() {
            self.guests.push(session, self.clock.now());
        }
    }

    /// Takes the next guest that has to move now, as far as `--rebalance-rate` allows.
    pub(super) fn next_to_move(&self, cluster: &Cluster) -> Option<Arc<Session>> {
        let (topology, now) = (cluster.topology(), self.clock.now());
        loop {
            let session = self.guests.pop_due(now)?;
            let owner = topology.destination(session.user().as_str());
            let Some(owner) =
                owner.filter(|owner| self.redirects.may_lead_to(&topology.view, &owner.id))
            else {
                // The session is at home again, or stays a guest.
                continue;
            };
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

    /// Returns whether a session can be sent to the node where its user's clients should connect.
    pub(super) fn can_move(&self, topology: &Topology, session: &Session) -> bool {
        let destination = topology.destination(session.user().as_str());
        let leads_there = destination.is_some_and(|owner| {
            self.redirects.may_lead_to(&topology.view, &owner.id)
                && topology.is_reachable(&owner.id)
        });
        leads_there && session.can_be_redirected()
    }

    /// Tells a client to move. Returns whether that was possible.
    pub(super) fn redirect(&self, cluster: &Cluster, session: &Session) -> bool {
        let (reason, after_ms) = if cluster.is_draining() {
            (Reason::Drain, 0)
        } else {
            (Reason::Moved, random::within(0..=MOVE_SPREAD_MS))
        };
        let (topology, principal) = (cluster.topology(), session.principal());
        let owner = topology.destination(session.user().as_str());
        let url = owner.and_then(|owner| {
            self.redirects
                .onward_url(&topology, &principal, owner, &session.onward, after_ms)
        });
        url.is_some_and(|url| {
            self.services.counters.moves.inc();
            let after_ms = Some(after_ms);
            session.push(Event::Redirect {
                url,
                reason,
                after_ms,
            })
        })
    }

    /// Closes the sessions that this node had when it was cut off, if that lasts, so that their clients try other nodes. Those that
    /// come later are admitted, and stay. `open` returns the sessions of this moment.
    pub(super) fn follow_majority(
        &self,
        cluster: &Cluster,
        open: impl FnOnce() -> Vec<Arc<Session>>,
    ) {
        if !cluster.has_lost_majority() {
            *locked(&self.cut_off) = None;
            return;
        }
        if locked(&self.cut_off).is_none() {
            let sessions = open();
            *locked(&self.cut_off) = Some(sessions);
        }
        if cluster.should_clients_leave() {
            let reason = "this node has lost the majority of its cluster: try another";
            let sessions = locked(&self.cut_off).replace(Vec::new());
            for session in sessions
                .iter()
                .flatten()
                .filter(|session| !session.is_gone())
            {
                if session.outbox().finish(CloseCode::TryLater, reason) {
                    self.services.counters.sessions_cut_off.inc();
                }
            }
        }
    }
}

/// Returns a user's share: the number of rooms and presence subscriptions of all its sessions on this node.
fn subscriptions_max(config: &RouterConfig) -> usize {
    let streams = &config.streams;
    share(streams.node_bytes_max, streams.shares.user_of_node) / ROOM_BYTES
}
