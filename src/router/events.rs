//! Decides which events about users happen, and gives them to the [`EventSink`](super::EventSink).

use std::sync::atomic::Ordering;

use super::session::Session;
use super::state::Router;
use super::state::origin::{Waiter, Watched};
use super::state::shard::Shard;
use crate::config::WebhookEvent;
use crate::error::Outcome;
use crate::events::{Erased, Payload};
use crate::id::{StreamKey, UserId};
use crate::link::Answer;
use crate::store::{ChangeKind, Message};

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
        let is_wanted = self.hooks.events.as_ref().is_some_and(|sink| {
            sink.wants(WebhookEvent::OfflineMessage) || sink.wants(WebhookEvent::InboxFull)
        });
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
    pub(super) fn emit_outcomes(&self, shard: &Shard, watched: Watched, answer: &Answer) -> Waiter {
        let to = &watched.to;
        if let StreamKey::Inbox(user) = to
            && let Answer::Appended { outcomes, .. } = answer
        {
            let (directory, messages) = (&shard.directory, watched.messages);
            let is_offline = !directory.is_online(to) && directory.readers(to).is_empty();
            for (message, outcome) in messages.into_iter().zip(outcomes) {
                if let Some(change) = message.change() {
                    let may_be_done = matches!(outcome, Outcome::Done | Outcome::Unknown);
                    if change.kind == ChangeKind::Delete && may_be_done {
                        let (from, id) = (&message.sender(), change.target);
                        self.erase_from_events(&Erased::One { user, from, id });
                    }
                    continue;
                }
                let payload = match outcome {
                    Outcome::InboxFull | Outcome::NodeFull => {
                        Payload::InboxFull(Box::new(message.without_body()))
                    }
                    Outcome::Done if is_offline => Payload::OfflineMessage(Box::new(message)),
                    _ => continue,
                };
                self.emit(user, payload);
            }
        }
        watched.waiter
    }

    /// Takes the text of deleted or removed messages out of this node's events that still wait.
    pub(super) fn erase_from_events(&self, erased: &Erased<'_>) {
        if let Some(sink) = &self.hooks.events {
            sink.erase(erased);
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
