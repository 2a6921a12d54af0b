//! Takes a message from a client or a backend, and starts it on its way.

use std::sync::Arc;

use super::anonymous::check_exists;
use super::batch::{Batches, random_id};
use super::session::Session;
use super::state::Router;
use super::state::senders::{PendingReceipt, QueuedSender, Sender};
use crate::error::{ErrorCode, Outcome, Refusal};
use crate::id::{StreamKey, UserId};
use crate::inspect::Observation;
use crate::link::Source;
use crate::protocol::{Byline, Qos, Receipt, Recipient, SendRequest, check_promise};
use crate::util::trace::TraceContext;

impl Router {
    /// Sends a client's message. The caller has checked the rights. The receipt goes to the client, now or later.
    pub fn send(&self, session: &Arc<Session>, send: &SendRequest<'_>) {
        let mut batches = Batches::default();
        self.enqueue(session, send, &mut batches);
        self.flush(session, &mut batches);
    }

    /// Like [`Self::send`], but the message may wait in `batches` until the next [`Self::flush`].
    pub fn enqueue(&self, session: &Arc<Session>, send: &SendRequest<'_>, batches: &mut Batches) {
        let mut meta = send.meta.view();
        let (session_info, room_info);
        if send.meta.byline == Byline::Session {
            session_info = session.info();
            room_info = match send.to.key() {
                Some(StreamKey::Room(room)) => session.room_info(room),
                _ => None,
            };
            meta.session = Some(session.id());
            meta.session_info = session_info.as_deref().unwrap_or_default();
            meta.room_info = room_info.as_deref().unwrap_or_default();
            if meta.text_bytes() + send.body.len() > self.config.node.limits.message_bytes_max {
                self.counters.requests_too_large.add();
                return session.fail_send(send, ErrorCode::TooLarge);
            }
        }
        if let (Recipient::Stream(to), Qos::AtMostOnce) = (&send.to, send.qos) {
            return self.batch_transient(session, to, (send, meta), batches);
        }
        self.count_received(1, send.body.len());
        match &send.to {
            Recipient::Stream(to) => {
                if let Err(refusal) = check_exists(to) {
                    session.fail_send(send, refusal);
                } else if session.may_use(&send.id, to) {
                    if !send.echo {
                        session.mute(to, &send.id);
                    }
                    self.batch_stored(session, to, (send, meta), batches);
                } else {
                    session.fail_send(send, ErrorCode::IdReused);
                }
            }
            Recipient::Everyone => {
                self.flush(session, batches);
                let id = match &*send.id {
                    "" => &random_id().to_string(),
                    id => id,
                };
                self.broadcast(session.user(), id, meta, &send.body);
                if !send.id.is_empty() {
                    session.send_receipt(&send.id, Receipt::Sent);
                }
            }
        }
    }

    /// Notes that a message of a session, or else of a backend, was refused because its sender is too fast. If it is a part of
    /// a text, the next appends fail, too, until it is repeated. The sender's earlier messages must be queued already.
    pub(crate) fn note_over_rate(
        &self,
        from: &UserId,
        session: Option<&Arc<Session>>,
        send: &SendRequest<'_>,
    ) {
        let Some(to) = send.to.key().filter(|_| send.meta.kind.is_part_of_text()) else {
            return;
        };
        let source = session.map_or_else(
            || Source::Backends(from.clone()),
            |it| Source::Session(it.id()),
        );
        let (queue, sender) = ((to.clone(), source), session.map(QueuedSender::of_failed));
        let message = self.stored_message(from, send, send.meta.view());
        self.with_shard(to, |shard, ctx, _| {
            let outcome = Outcome::RateLimited;
            (shard.send_queues).refused(ctx.now, &queue, sender.as_ref(), &message, outcome);
        });
    }

    /// Sends a client's message that a handler has changed, like [`Self::send`].
    pub(crate) fn send_rewritten(&self, session: &Arc<Session>, mut send: SendRequest<'_>) {
        if let Err(reason) = send.meta.kind.check(&send) {
            return session.fail_send(&send, Refusal::new(ErrorCode::BadRequest, reason));
        }
        send.notify &= check_promise(&send.to, send.qos, true).is_ok();
        // The program may send to everyone, even if its clients may not.
        self.send(session, &send);
    }

    /// Sends a backend's message in the name of a user. `pending` gets the receipt, now or later.
    pub(crate) fn send_for_backend(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        trace: Option<TraceContext>,
        pending: PendingReceipt,
    ) {
        let pending = Box::new(pending);
        match (&send.to, send.qos) {
            (Recipient::Stream(to), Qos::AtLeastOnce) => {
                if let Err(refusal) = check_exists(to) {
                    let seen = Observation::default().with_send(from, send);
                    self.observer.refused(&seen, refusal.code, &refusal.message);
                    return pending.settle(refusal.into());
                }
                let mut message = self.stored_message(from, send, send.meta.view());
                message.mark_of_backend();
                let send_queue = (to.clone(), Source::Backends(from.clone()));
                let messages = [(Sender::Backend(pending), message)];
                self.enqueue_stored(send_queue, messages, send.meta.condition, trace);
            }
            (Recipient::Stream(to), Qos::AtMostOnce) => {
                self.route_for_backend(from, to, send, trace, pending);
            }
            (Recipient::Everyone, _) => {
                self.broadcast(from, &send.id, send.meta.view(), &send.body);
                pending.settle(Receipt::Sent);
            }
        }
    }
}
