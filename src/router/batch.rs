//! Messages that arrive from a client together. Those to the same recipient are sent together, so they are routed and
//! queued once for all, and not one by one. Messages with `qos` 0 travel as frames that follow each other.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::session::Session;
use super::state::Router;
use super::state::senders::{Sender, TransientSender};
use crate::id::{StreamKey, UserId};
use crate::link::{Envelope, Source};
use crate::protocol::SendRequest;
use crate::store::Message;
use crate::util::trace::TraceContext;

/// A batch with so many bytes of frames is sent. An estimate: about what one write to a client takes.
const FULL_BYTES: usize = 16 * 1024;

/// Messages of one session that were read and are not sent yet. They are sent at the end of the session's turn.
#[derive(Debug, Default)]
pub struct Batches {
    unkept: Vec<Batch>,
    /// Kept messages, by recipient. Empty while `unkept` is not, because messages to one recipient stay in order.
    kept: Vec<(StreamKey, Vec<Message>)>,
}

/// Messages with `qos` 0 to one recipient.
#[derive(Debug)]
struct Batch {
    /// The envelope, without its frames.
    envelope: Envelope,
    frames: Vec<u8>,
    /// The time at which the first message was read. `None` if the messages have no receipts.
    taken: Option<Instant>,
    /// The client's ids of the messages. Empty if they have no receipts.
    ids: Vec<Box<str>>,
    /// Number of the messages.
    count: u64,
    /// The id of the first message for the recipient, if it came without one. The next ones count up.
    first_id: u64,
}

impl Router {
    /// Adds a kept message to those for the same recipient.
    pub(super) fn batch_kept(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        send: &SendRequest<'_>,
        batches: &mut Batches,
    ) {
        if !batches.unkept.is_empty() {
            self.flush_batches(session, batches);
        }
        let message = self.kept(session.user(), send);
        match batches.kept.iter_mut().find(|(known, _)| known == to) {
            Some((_, messages)) => messages.push(message),
            None => batches.kept.push((to.clone(), vec![message])),
        }
    }

    /// Adds a message with `qos` 0 to those for the same recipient.
    pub(super) fn batch_unkept(
        &self,
        session: &Arc<Session>,
        to: &StreamKey,
        send: &SendRequest<'_>,
        batches: &mut Batches,
    ) {
        let has_receipt = !send.id.is_empty();
        let except = (!send.echo).then(|| session.id());
        let differs = |it: &Batch| {
            it.ids.is_empty() == has_receipt
                || it.envelope.to == *to && it.envelope.except != except
        };
        if !batches.kept.is_empty() || batches.unkept.iter().any(differs) {
            // Messages to one recipient stay in order.
            self.flush_batches(session, batches);
        }
        let known = batches.unkept.iter().position(|it| it.envelope.to == *to);
        let place = known.unwrap_or_else(|| {
            batches.unkept.push(Batch {
                envelope: Envelope {
                    to: to.clone(),
                    frames: Bytes::new(),
                    body_bytes: 0,
                    except,
                    hops: 0,
                    to_guests: false,
                    trace: None,
                },
                frames: Vec::new(),
                taken: has_receipt.then(|| self.clock.now()),
                ids: Vec::new(),
                count: 0,
                first_id: random_id(),
            });
            batches.unkept.len() - 1
        });
        let batch = &mut batches.unkept[place];
        let (id, body) = (&*send.id, send.body);
        let mut number = itoa::Buffer::new();
        let shown = if id.is_empty() {
            number.format(batch.first_id + batch.count)
        } else {
            batch.ids.push(id.into());
            id
        };
        let message = self.unkept(session.user(), Some(to), shown, body);
        batch.frames.reserve(message.frame_bytes());
        message.append_frame(&mut batch.frames);
        batch.count += 1;
        batch.envelope.body_bytes += body.len();
        if batch.frames.len() >= FULL_BYTES {
            self.flush_batches(session, batches);
        }
    }

    /// Sends the messages that wait.
    pub fn flush_batches(&self, session: &Arc<Session>, batches: &mut Batches) {
        for (to, messages) in std::mem::take(&mut batches.kept) {
            let send_queue = (to, Source::Session(session.id()));
            let sender = || Sender::Session(Arc::clone(session));
            self.send_in_send_queue(
                send_queue,
                messages.into_iter().map(|it| (sender(), it)),
                None,
            );
        }
        for batch in std::mem::take(&mut batches.unkept) {
            self.route_batch(session, batch);
        }
    }

    /// Sends a batch towards its recipient.
    fn route_batch(&self, session: &Arc<Session>, mut batch: Batch) {
        self.count_received(batch.count, batch.envelope.body_bytes);
        batch.frames.shrink_to_fit();
        batch.envelope.frames = batch.frames.into();
        let sender = batch.taken.map(|taken| TransientSender::Session {
            session: Arc::clone(session),
            ids: batch.ids,
            taken,
        });
        self.route(batch.envelope, sender);
    }

    /// Makes the message to be kept.
    pub(super) fn kept(&self, from: &UserId, send: &SendRequest<'_>) -> Message {
        Message::new(from, &send.id, send.body, self.clock.unix_ms(), send.notify)
    }

    /// Sends kept messages after the earlier ones in their send queue. `trace` is that of the first one.
    pub(super) fn send_in_send_queue(
        &self,
        send_queue: (StreamKey, Source),
        messages: impl IntoIterator<Item = (Sender, Message)>,
        trace: Option<TraceContext>,
    ) {
        self.with_shard(&send_queue.0.clone(), |shard, ctx, _| {
            let deadline = ctx.now + self.config.node.limits.request_timeout;
            (shard.send_queues).push(send_queue, messages, trace.map(Box::new), deadline);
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
    rand::random::<u64>() >> 16
}
