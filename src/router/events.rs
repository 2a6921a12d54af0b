//! Decides which events outside the feed happen, and gives them to the [`EventSink`](super::EventSink).

use std::sync::atomic::Ordering;

use super::session::Session;
use super::state::Router;
use super::state::origin::{Waiter, Watched};
use crate::config::WebhookEvent;
use crate::error::Outcome;
use crate::events::Payload;
use crate::id::{StreamKey, UserId};
use crate::link::{Answer, PeerId};
use crate::ring::view::MemberState;
use crate::store::Message;
use crate::util::lock::locked;

impl Router {
    /// Emits `connected`. The caller holds the lock of the user's shard, so `disconnected` comes later.
    ///
    /// Anonymous clients cause no events. Strangers could fill the queue with them, and their ids mean nothing to a backend.
    pub(super) fn emit_connected(&self, session: &Session) {
        if !session.is_gone() && !session.user().is_anonymous() {
            session.event_sent.store(true, Ordering::Relaxed);
            self.emit(session.user(), Payload::Connected(session.id()));
        }
    }

    /// Emits `disconnected`, if there was a `connected`. The session is no longer in its shard.
    pub(super) fn emit_disconnected(&self, session: &Session) {
        if session.event_sent.load(Ordering::Relaxed) {
            self.emit(session.user(), Payload::Disconnected(session.id()));
        }
    }

    /// Wraps the waiter of some messages if their outcomes may cause events.
    pub(super) fn watched(&self, to: &StreamKey, messages: &[Message], waiter: Waiter) -> Waiter {
        let is_wanted = (self.hooks.events.iter()).any(|it| it.wants(WebhookEvent::InboxFull));
        if !is_wanted || to.is_room() {
            return waiter;
        }
        Waiter::Watched(Box::new(Watched {
            waiter,
            to: to.clone(),
            messages: messages.to_vec(),
        }))
    }

    /// Emits the events that the outcomes of watched messages cause. Returns the wrapped waiter.
    pub(super) fn emit_outcomes(&self, watched: Watched, answer: &Answer) -> Waiter {
        if let (StreamKey::Inbox(user), Answer::Appended { outcomes, .. }) = (&watched.to, answer) {
            for (message, outcome) in watched.messages.iter().zip(outcomes) {
                if matches!(outcome, Outcome::InboxFull | Outcome::NodeFull) && !message.is_change()
                {
                    self.emit(user, Payload::InboxFull(Box::new(message.without_body())));
                }
            }
        }
        watched.waiter
    }

    /// Emits `node_down` for the nodes that were lost a while ago.
    pub(super) fn emit_deaths(&self) {
        let (now, topology) = (self.clock.since_start(), self.topology.load());
        let is_apart = !self.has_majority();
        // A busy node skips views, and may find a slow one down. So it may hear of a drain only with the loss, or later.
        let is_refuted = |peer: &PeerId| {
            let record = topology.view.member(&peer.node);
            let record = record.filter(|it| it.generation == peer.generation);
            record.is_some_and(|it| it.state != MemberState::Down || it.leaving)
        };
        let dead = locked(&self.lost_nodes).take_dead(now, is_apart, is_refuted);
        for PeerId { node, generation } in dead {
            let lane = UserId::new(node.as_str()).expect("every node id is a valid user id");
            self.emit(&lane, Payload::NodeDown(generation));
        }
    }

    fn emit(&self, user: &UserId, payload: Payload) {
        if let Some(sink) = &self.hooks.events
            && sink.wants(payload.kind())
        {
            sink.emit(user, payload);
        }
    }
}
