//! Carries out a backend's orders for the sessions of this node. Those that take rights away also reach members that are
//! down at the time.

use std::sync::{Arc, Weak};

use tokio::sync::oneshot;

use super::session::Session;
use super::state::Router;
use super::state::hooks::SessionRights;
use super::state::join::JoinAnswer;
use super::state::orders::OrderAnswer;
use super::state::origin::Origin;
use super::state::peer_link::PeerLink;
use super::state::replies::ReplyTo;
use crate::error::{CloseCode, Outcome};
use crate::id::{RoomName, StreamKey};
use crate::link::{Answer, Request};
use crate::protocol::api::sessions::{
    CustomClose, Selection, SessionAction, SessionOrder, Subscription,
};
use crate::protocol::{Close, Event, JoinRoom};
use crate::subscriptions::directory::Reader;
use crate::util::lock::locked;

/// Tolerated difference between the clocks of two nodes when sessions are selected by their start, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// Number of anonymous sessions that follow an order before other tasks get a turn.
const SESSIONS_PER_TURN: usize = 64;

impl Router {
    /// Names the part of the node that ends rights on time. It owns the router, so the router does not own it.
    pub(crate) fn set_rights(&self, rights: Weak<dyn SessionRights>) {
        assert!(self.rights.set(rights).is_ok(), "a node has one of these");
    }

    /// Returns `None` for a router without clients, as in unit tests, and while the node stops.
    pub(super) fn rights(&self) -> Option<Arc<dyn SessionRights>> {
        self.rights.get()?.upgrade()
    }

    /// Carries out an order for a task of this node; see [`Self::take_order`].
    pub(crate) fn order_and_wait(
        &self,
        order: SessionOrder,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        self.take_order(order, ReplyTo::Task(reply_to));
        answer
    }

    /// Carries out an order, and answers when it has taken effect; see [`OrderAnswer`]. An order for all anonymous clients
    /// waits for [`Self::keep_ordering`], or gets `Busy` if too many do.
    pub(super) fn take_order(&self, order: SessionOrder, reply_to: ReplyTo) {
        // Nobody would send a missed order once more. The sender's queue bounds their number.
        let was_missed = order.sessions.begun_by_ms.is_some();
        if order.sessions.user.is_none() && !was_missed && self.anonymous_orders.is_full() {
            return reply_to.answer(Outcome::Busy, Answer::None);
        }
        let answer = Arc::new(OrderAnswer::new(reply_to));
        if order.revokes() && !self.remember_order(&order) {
            return;
        }
        let Some(user) = &order.sessions.user else {
            return self.anonymous_orders.push(order, answer);
        };
        // First, so that a session that escapes the order cannot use an old answer of the backend.
        if let Some(cache) = self.hooks.access_cache.as_ref().filter(|_| order.revokes()) {
            cache.forget(user);
        }
        let inbox = StreamKey::from(user);
        let sessions = begun(
            &order.sessions,
            self.shard(&inbox).directory.readers(&inbox).iter(),
        );
        self.apply_order(&order, &sessions, &answer);
    }

    /// Carries out the orders for all anonymous clients, one after the other. It locks one shard at a time, and yields to
    /// other tasks in between. Never returns.
    pub(crate) async fn keep_ordering(&self) {
        loop {
            let (order, answer) = self.anonymous_orders.next().await;
            if locked(&self.anonymous).is_empty() {
                continue;
            }
            for shard in &self.shards {
                let sessions = {
                    let shard = locked(shard);
                    let readers = shard.directory.all_readers();
                    let anonymous = readers.filter(|it| {
                        it.session
                            .as_ref()
                            .is_some_and(|it| it.user().is_anonymous())
                    });
                    begun(&order.sessions, anonymous)
                };
                for some in sessions.chunks(SESSIONS_PER_TURN) {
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
            .filter(|it| order.sessions.includes(it.id()));
        let mut closed = 0;
        match &order.action {
            SessionAction::Subscribe(terms) => {
                let terms = Arc::new(Subscription::clone(terms));
                sessions.for_each(|it| self.subscribe(it, &terms, answer));
            }
            SessionAction::Unsubscribe { room, .. } => {
                sessions.for_each(|it| self.unsubscribe(it, room.as_ref()));
            }
            SessionAction::Renew { expires_at, info } => {
                for session in sessions {
                    self.set_expiry(session, *expires_at);
                    if let Some(info) = info {
                        session.set_info(Arc::clone(info));
                        self.renew_session_info(session);
                    }
                }
            }
            SessionAction::Close(custom) => {
                let close = close_of(custom.as_ref());
                closed = sessions
                    .filter(|it| it.outbox().close(close.clone()))
                    .count() as u64;
            }
            SessionAction::Expire => closed = sessions.filter(|it| it.expire()).count() as u64,
        }
        self.counters.disconnected.add_many(closed);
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
        let shard = self.shard(&StreamKey::Room(terms.room.clone()));
        let room = shard.rooms.by_name.get(&terms.room);
        let has_joined = room.is_some_and(|room| room.has_joined(session.id()));
        drop(shard);
        let mut joining = None;
        if has_joined && session.is_in(&terms.room) {
            if let Some(info) = &terms.presence.room_info {
                self.renew_room_info(session, &terms.room, Some(Arc::clone(info)));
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
            let Ok(entered) = self.enter_all(session, rooms, to_backend) else {
                return answer.fail(Outcome::TooMany);
            };
            joining = Some(entered);
        }
        if let Some(rights) = self.rights() {
            rights.subscribed(session, &terms.room, terms.expires_at);
        }
        if let Some(joining) = &mut joining {
            self.join_next(joining);
        }
    }

    /// Removes a session from a room or from all, and tells the client.
    fn unsubscribe(&self, session: &Arc<Session>, room: Option<&RoomName>) {
        // From here on no join of these rooms gets in on a permission from before.
        session.note_unsubscribe(room);
        let rooms = room.map_or_else(|| session.room_names(), |room| vec![room.clone()]);
        for room in rooms.iter().filter(|room| self.leave(session, room)) {
            session.push(Event::Unsubscribed {
                room: room.clone(),
                user: session.user().clone(),
            });
            if let Some(rights) = self.rights() {
                rights.unsubscribed(session, room);
            }
        }
    }

    /// Replaces the expiry of a session's token. A client that expects a later one is warned at once.
    fn set_expiry(&self, session: &Arc<Session>, expires_at: Option<u64>) {
        let before = session.replace_expiry(expires_at);
        if let Some(rights) = self.rights() {
            rights.expiry_changed(session);
        }
        let expires_at = session.renews_at();
        session.push(Event::ExpiryChanged { expires_at });
        if let Some(at) = expires_at.filter(|at| before.is_none_or(|before| *at < before)) {
            let in_ms = at.saturating_sub(self.unix_ms());
            session.push(Event::TokenExpiring { in_ms });
        }
    }

    /// Keeps an order for members that are down. Every member keeps it, because the one that the backend has called may be
    /// down when a lost member returns. Returns false if this is such a repeat, and must not be carried out once more.
    pub(super) fn remember_order(&self, order: &SessionOrder) -> bool {
        let mut missed = locked(&self.missed);
        // Sessions that were closed stay closed, but those that were removed from a room may have joined again.
        let is_new = match order.action {
            SessionAction::Unsubscribe { nonce, .. } => missed.note_nonce(nonce),
            _ => true,
        };
        if order.sessions.begun_by_ms.is_some() {
            return is_new;
        }
        let mut repeat = order.clone();
        repeat.sessions.begun_by_ms = Some(self.unix_ms());
        let evicted = missed.keep(self.clock.since_start(), repeat);
        self.counters.missed_orders_evicted.add_many(evicted);
        true
    }

    /// Sends a returning member the requests that it has missed.
    pub(super) fn repeat_missed(&self, link: &PeerLink) {
        let member = &link.member;
        let missed = locked(&self.missed).by(member);
        let Some(last) = missed.len().checked_sub(1) else {
            return;
        };
        tracing::info!(node = %self.me, peer = %member.node, requests = missed.len(),
            "a node that was considered dead has returned; sending it the requests that it missed");
        let deadline = self.deadline();
        for (index, order) in missed.into_iter().enumerate() {
            // Requests are handled in order, so the last answer is enough.
            let origin = (index == last).then(|| Origin::Missed(member.clone()));
            let request = Request::Order(Box::new(order));
            if link.push(request, origin, deadline).is_err() {
                // The queue is full. The next connection sends all of them again.
                return;
            }
        }
    }
}

/// Returns the sessions of these readers that have begun early enough for an order.
fn begun<'a>(
    selection: &Selection,
    readers: impl Iterator<Item = &'a Reader<Arc<Session>>>,
) -> Vec<Arc<Session>> {
    let latest = (selection.begun_by_ms).map_or(u64::MAX, |at| at.saturating_add(CLOCKS_DIFFER_MS));
    let readers = readers.filter(|it| it.since_ms <= latest);
    readers.filter_map(|it| it.session.clone()).collect()
}

/// Returns the end of a session that a backend closes.
fn close_of(custom: Option<&CustomClose>) -> Close {
    match custom {
        None => Close::new(
            CloseCode::Disconnected.number(),
            "disconnected by a backend",
        ),
        Some(it) => Close {
            other_code: Some(it.other_code),
            ..Close::new(it.code, &it.reason)
        },
    }
}
