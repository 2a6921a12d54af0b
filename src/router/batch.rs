//! Messages that arrive from a client together. Those to the same recipient are sent together, so they are routed and
//! queued once for all, and not one by one.

use std::sync::Arc;
use std::time::Instant;

use super::session::Session;
use super::state::Router;
use super::state::senders::{QueuedSender, Sender, TransientSender};
use crate::id::{StreamKey, UserId};
use crate::inspect::ActivityKind;
use crate::link::{Contents, Envelope, Source};
use crate::protocol::{Recipient, RequestId, SendRequest, Shared, TransientMessages};
use crate::runtime::random;
use crate::store::{Message, Meta, SendCondition};
use crate::util::trace::TraceContext;

/// Transient messages are sent when they have so many bytes for one recipient. An estimate: about what one write to a
/// client takes.
const FULL_BYTES: usize = 16 * 1024;

/// Messages of one session that were read and are not sent yet. They are sent at the end of the session's turn.
#[derive(Debug, Default)]
pub struct Batches {
    transient: Vec<TransientBatch>,
    /// Stored messages, by recipient. Empty while `transient` is not, because messages to one recipient stay in order.
    stored: Vec<StoredBatch>,
}

/// Messages with `qos` 1 to one recipient.
#[derive(Debug)]
struct StoredBatch {
    to: StreamKey,
    messages: Vec<Message>,
    condition: SendCondition,
}

/// Messages with `qos` 0 to one recipient.
#[derive(Debug)]
struct TransientBatch {
    to: StreamKey,
    messages: TransientMessages,
    /// The sender wants to get the messages, too.
    echo: bool,
    condition: SendCondition,
    /// The time at which the first message was read. `None` if the messages have no receipts.
    taken: Option<Instant>,
    /// The id of the first message for the recipient, if it came without one. The next ones count up.
    first_id: u64,
}

impl Router {
    /// Adds a stored message to those for the same recipient.
    pub(super) fn batch_stored(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        (send, meta): (&SendRequest<'_>, Meta<'_>),
        batches: &mut Batches,
    ) {
        let condition = send.meta.condition;
        let differs = |it: &StoredBatch| it.condition != condition && it.to == *to;
        if !batches.transient.is_empty() || batches.stored.iter().any(differs) {
            self.flush(session, batches);
        }
        let message = self.stored_message(session.user(), send, meta);
        session.add_pending(message.content_len());
        match batches.stored.iter_mut().find(|it| it.to == *to) {
            Some(batch) => batch.messages.push(message),
            None => batches.stored.push(StoredBatch {
                to: to.clone(),
                messages: vec![message],
                condition,
            }),
        }
    }

    /// Adds a message with `qos` 0 to those for the same recipient.
    pub(super) fn batch_transient(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        (send, meta): (&SendRequest<'_>, Meta<'_>),
        batches: &mut Batches,
    ) {
        let has_receipt = !send.id.is_empty();
        let differs = |it: &TransientBatch| {
            it.taken.is_some() != has_receipt
                || it.to == *to && (it.echo, it.condition) != (send.echo, send.meta.condition)
        };
        if !batches.stored.is_empty() || batches.transient.iter().any(differs) {
            // Messages to one recipient stay in order.
            self.flush(session, batches);
        }
        let known = batches.transient.iter().position(|it| it.to == *to);
        let place = known.unwrap_or_else(|| {
            let (from, recipient) = (session.user().clone(), Recipient::Stream(to.clone()));
            batches.transient.push(TransientBatch {
                to: to.clone(),
                messages: TransientMessages::new(from, recipient, self.clock.unix_ms()),
                echo: send.echo,
                condition: send.meta.condition,
                taken: has_receipt.then(|| self.clock.now()),
                first_id: random_id(),
            });
            batches.transient.len() - 1
        });
        let TransientBatch {
            messages, first_id, ..
        } = &mut batches.transient[place];
        let mut number = itoa::Buffer::new();
        let id = if has_receipt {
            &send.id
        } else {
            number.format(*first_id + messages.count())
        };
        messages.push_with(id, meta, &send.body);
        if messages.size() >= FULL_BYTES {
            self.flush(session, batches);
        }
    }

    /// Sends the messages that wait.
    pub fn flush(&self, session: &Arc<Session>, batches: &mut Batches) {
        for batch in std::mem::take(&mut batches.stored) {
            let send_queue = (batch.to, Source::Session(session.id()));
            let sender = || Sender::Session(Arc::clone(session));
            self.enqueue_stored(
                send_queue,
                batch.messages.into_iter().map(|it| (sender(), it)),
                batch.condition,
                None,
            );
        }
        for batch in std::mem::take(&mut batches.transient) {
            self.route_batch(session, batch);
        }
    }

    /// Sends a batch towards its recipient.
    fn route_batch(&self, session: &Arc<Session>, batch: TransientBatch) {
        let mut messages = batch.messages;
        self.count_received(messages.count(), messages.body_bytes());
        (self.door).note_transient(usize::try_from(messages.count()).unwrap_or(usize::MAX));
        messages.shrink_to_fit();
        (self.observer).show_each(ActivityKind::Sent, &session.observed(), messages.messages());
        let sender = batch.taken.map(|taken| TransientSender::Session {
            session: Arc::clone(session),
            to: batch.to.clone(),
            ids: messages
                .messages()
                .map(|it| RequestId::new(it.id))
                .collect(),
            taken,
        });
        let envelope = Envelope {
            except: (!batch.echo).then(|| session.id()),
            condition: batch.condition,
            ..Envelope::new(batch.to, Contents::Messages(Shared::new(messages)))
        };
        self.route(envelope, sender);
    }

    /// Makes the message to be stored.
    pub(super) fn stored_message(
        &self,
        from: &UserId,
        send: &SendRequest<'_>,
        meta: Meta<'_>,
    ) -> Message {
        Message::joined(
            from.as_str(),
            &send.id,
            meta,
            &send.body,
            self.clock.unix_ms(),
            send.notify,
        )
    }

    /// Sends stored messages after the earlier ones in their send queue. `trace` is that of the first one.
    pub(super) fn enqueue_stored(
        &self,
        send_queue: (StreamKey, Source),
        messages: impl IntoIterator<Item = (Sender, Message)>,
        condition: SendCondition,
        trace: Option<TraceContext>,
    ) {
        self.with_shard(&send_queue.0.clone(), |shard, ctx, topology| {
            let backlog = self.door.backlog_of(topology, &send_queue.0);
            let messages = messages.into_iter().map(|(who, message)| {
                let in_backlog = Some(backlog.enter());
                (QueuedSender { who, in_backlog }, message)
            });
            let deadline = ctx.now + self.config.node.limits.request_timeout;
            (shard.send_queues).push(
                send_queue,
                messages,
                condition,
                trace.map(Box::new),
                deadline,
            );
        });
    }

    /// Counts messages of a client.
    pub(super) fn count_received(&self, messages: u64, body_bytes: usize) {
        self.counters.messages_in.add_many(messages);
        (self.counters.received_bytes).add_many(body_bytes as u64);
    }
}

/// Returns an id for a message that came without one. Recipients recognise repeats by the sender and the id. 48 bits are
/// enough for that.
pub(super) fn random_id() -> u64 {
    random::bits() >> 16
}
