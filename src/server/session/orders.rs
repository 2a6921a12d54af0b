//! Carries out a backend's orders for the sessions of this node. Those that take rights away also reach members that are
//! down at the time.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use ringpost_base::error::{CloseCode, Outcome};
use ringpost_base::id::{RoomName, UserId};
use ringpost_base::util::lock::locked;
use ringpost_messaging::auth::access::{Basis, Lease, Leased};
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions};
use ringpost_protocol::api::sessions::{
    CustomClose, Selection, SessionAction, SessionOrder, Subscription,
};
use ringpost_protocol::client::{Close, Event, JoinRoom};
use tokio::sync::Notify;

use super::permissions::Permissions;
use crate::router::{JoinAnswer, OrderAnswer, ReplyTo, Router, Session, SessionControl};

/// Number of orders for anonymous clients that may wait. Further ones get `Busy`, and their callers repeat them.
const WAITING_MAX: usize = 256;
/// Tolerated difference between the clocks of two nodes when sessions are selected by their start, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// Number of anonymous sessions that follow an order before other tasks get a turn.
const SESSIONS_PER_TURN: usize = 64;

/// Remembers what users may do.
pub(crate) trait AccessCache: Debug + Send + Sync {
    /// Forgets the rights of a user whom a backend disconnects or unsubscribes. Called before the user's sessions are changed.
    fn forget(&self, user: &UserId);
}

/// The orders of backends for the sessions of this node.
#[derive(Debug)]
pub(crate) struct Orders {
    router: Arc<Router>,
    permissions: Arc<Permissions>,
    /// `None` without `--access-url`.
    access_cache: Option<Arc<dyn AccessCache>>,
    /// Orders for all anonymous clients that wait for their turn, the oldest first.
    for_anonymous: Mutex<VecDeque<(SessionOrder, Arc<OrderAnswer>)>>,
    has_waiting: Notify,
}

impl SessionControl for Orders {
    fn take_order(&self, order: SessionOrder, reply_to: ReplyTo) {
        // Nobody would send a missed order once more. The sender's queue bounds their number.
        let was_missed = order.sessions.begun_by_ms.is_some();
        if order.sessions.user.is_none()
            && !was_missed
            && locked(&self.for_anonymous).len() >= WAITING_MAX
        {
            return reply_to.answer(Outcome::Busy.into());
        }
        let answer = Arc::new(OrderAnswer::new(reply_to));
        if order.revokes() && !self.router.cluster.remember_order(&order) {
            return;
        }
        let Some(user) = &order.sessions.user else {
            locked(&self.for_anonymous).push_back((order, answer));
            return self.has_waiting.notify_one();
        };
        // First, so that a session that escapes the order cannot use an old answer of the backend.
        if let Some(cache) = self.access_cache.as_ref().filter(|_| order.revokes()) {
            cache.forget(user);
        }
        let sessions = begun(&order.sessions, self.router.sessions_of(user));
        self.apply_order(&order, &sessions, &answer);
    }

    fn membership_ended(&self, session: &Arc<Session>, room: &RoomName) {
        self.permissions.after_leaving(session, room);
        self.permissions.review_watched_members(session, room);
    }
}

impl Orders {
    /// Creates the orders of a router's sessions, and lets the router pass them on for as long as the result lives.
    pub fn start(
        router: &Arc<Router>,
        permissions: Arc<Permissions>,
        access_cache: Option<Arc<dyn AccessCache>>,
    ) -> Arc<Self> {
        let orders = Arc::new(Self {
            router: Arc::clone(router),
            permissions,
            access_cache,
            for_anonymous: Mutex::default(),
            has_waiting: Notify::new(),
        });
        router.set_session_control(Arc::<Self>::downgrade(&orders));
        orders
    }

    /// Carries out the orders for all anonymous clients, one after the other. It yields to other tasks in between. Never returns.
    pub async fn keep_ordering(&self) {
        loop {
            let first = locked(&self.for_anonymous).pop_front();
            let Some((order, answer)) = first else {
                self.has_waiting.notified().await;
                continue;
            };
            if !self.router.sessions.has_anonymous() {
                continue;
            }
            for mut sessions in self.router.sessions_by_shard() {
                sessions.retain(|(session, _)| session.user().is_anonymous());
                for some in begun(&order.sessions, sessions).chunks(SESSIONS_PER_TURN) {
                    self.apply_order(&order, some, &answer);
                    tokio::task::yield_now().await;
                }
                tokio::task::yield_now().await;
            }
        }
    }

    /// Applies an order to these sessions, except those that it spares.
    fn apply_order(
        &self,
        order: &SessionOrder,
        sessions: &[Arc<Session>],
        answer: &Arc<OrderAnswer>,
    ) {
        let sessions = sessions
            .iter()
            .filter(|session| order.sessions.includes(session.id()));
        let mut closed = 0;
        match &order.action {
            SessionAction::Subscribe(terms) => {
                let terms = Arc::new(Subscription::clone(terms));
                sessions.for_each(|session| self.subscribe(session, &terms, answer));
            }
            SessionAction::Unsubscribe { room, .. } => {
                sessions.for_each(|session| self.unsubscribe(session, room.as_ref()));
            }
            SessionAction::Renew { expires_at, info } => {
                for session in sessions {
                    self.set_expiry(session, *expires_at);
                    if let Some(info) = info {
                        session.set_info(Arc::clone(info));
                        self.router.renew_session_info(session);
                    }
                }
            }
            SessionAction::Close(custom) => {
                let close = close_of(custom.as_ref());
                closed = sessions
                    .filter(|session| session.outbox().close(close.clone()))
                    .count() as u64;
            }
            SessionAction::Expire => {
                closed = sessions.filter(|session| session.expire()).count() as u64;
            }
        }
        self.router.counters().disconnected.inc_by(closed);
        answer.add_closed(closed);
    }

    /// Adds a session to a room. A session that is there already only gets the new lease and info.
    fn subscribe(
        &self,
        session: &Arc<Session>,
        terms: &Arc<Subscription>,
        answer: &Arc<OrderAnswer>,
    ) {
        if session.is_raw() || session.outbox().is_closing() {
            return;
        }
        let mut joining = None;
        if self.router.has_joined(session, &terms.room) {
            if let Some(info) = &terms.presence.room_info {
                self.router
                    .renew_room_info(session, &terms.room, Some(Arc::clone(info)));
            }
        } else {
            let rooms = vec![JoinRoom {
                presence: terms.presence.clone(),
                ..JoinRoom::new(terms.room.clone(), terms.since)
            }];
            let to_backend = JoinAnswer::Backend {
                terms: Arc::clone(terms),
                answer: Arc::clone(answer),
            };
            let Ok(entered) = self.router.enter(session, rooms, to_backend) else {
                return answer.fail(Outcome::TooMany);
            };
            joining = Some(entered);
        }
        let ends_at = terms
            .expires_at
            .and_then(|at| self.permissions.instant_of(at));
        let lease = Lease::new(Basis::Backend, ends_at);
        self.permissions
            .set_lease(session, &Leased::Room(terms.room.clone()), lease);
        if let Some(joining) = &mut joining {
            self.router.join_next(joining);
        }
    }

    /// Removes a session from a room or from all, and tells the client.
    fn unsubscribe(&self, session: &Arc<Session>, room: Option<&RoomName>) {
        // From here on no join of these rooms gets in on a permission from before.
        session.note_unsubscribe(room);
        let rooms = room.map_or_else(
            || session.subscriptions(Subscriptions::rooms),
            |room| vec![room.clone()],
        );
        for room in rooms.iter().filter(|room| self.router.leave(session, room)) {
            session.push(Event::Unsubscribed {
                room: room.clone(),
                user: session.user().clone(),
            });
            self.permissions.after_leaving(session, room);
        }
    }

    /// Replaces the expiry of a session's token. A client that expects a later one is warned at once.
    fn set_expiry(&self, session: &Arc<Session>, expires_at: Option<u64>) {
        let before = session.replace_expiry(expires_at);
        self.permissions.check_token(session);
        let expires_at = session.renews_at();
        session.push(Event::ExpiryChanged { expires_at });
        if let Some(at) = expires_at.filter(|at| before.is_none_or(|before| *at < before)) {
            let in_ms = at.saturating_sub(self.router.unix_ms());
            session.push(Event::TokenExpiring { in_ms });
        }
    }
}

/// Returns the sessions that have begun early enough for an order. Each comes with its start.
fn begun(selection: &Selection, sessions: Vec<(Arc<Session>, u64)>) -> Vec<Arc<Session>> {
    let latest = selection
        .begun_by_ms
        .map_or(u64::MAX, |at| at.saturating_add(CLOCKS_DIFFER_MS));
    let early = sessions
        .into_iter()
        .filter(|(_, since_ms)| *since_ms <= latest);
    early.map(|(session, _)| session).collect()
}

/// Returns the end of a session that a backend closes.
fn close_of(custom: Option<&CustomClose>) -> Close {
    match custom {
        None => Close::new(
            CloseCode::Disconnected.number(),
            "disconnected by a backend",
        ),
        Some(custom) => Close {
            other_code: Some(custom.other_code),
            ..Close::new(custom.code, &custom.reason)
        },
    }
}
