//! Messages that arrive from a client together. Those to the same recipient are sent together, so they are routed and
//! queued once for all, and not one by one.

use std::time::Duration;

use ringpost_base::id::{SessionId, StreamKey, UserId};
use ringpost_chat::{Message, Meta, SendCondition};
use ringpost_protocol::client::{Qos, Recipient, SendRequest, Shared, TransientMessages};
use ringpost_protocol::link::{Contents, Envelope};

/// Transient messages are sent when they have so many bytes for one recipient. An estimate: about what one write to a
/// client takes.
const FULL_BYTES: usize = 16 * 1024;
/// All batches are sent once they hold this many messages. That bounds the work of sending them,
/// during which the session cannot yield.
const FULL_MESSAGES: usize = 32;

/// Messages of one session that were read and are not sent yet. They are sent when they are full,
/// or at the end of the read.
#[derive(Debug, Default)]
pub struct Batches {
    transient: Vec<TransientBatch>,
    /// Empty while `transient` is not, because messages to one recipient stay in order.
    stored: Vec<StoredBatch>,
    /// Number of messages in all batches.
    messages: usize,
}

/// Messages with `qos` 1 to one recipient.
#[derive(Debug)]
pub struct StoredBatch {
    pub to: StreamKey,
    pub messages: Vec<Message>,
    pub condition: SendCondition,
}

/// Messages with `qos` 0 to one recipient.
#[derive(Debug)]
pub struct TransientBatch {
    to: StreamKey,
    pub messages: TransientMessages,
    /// The sender wants to get the messages, too.
    echo: bool,
    condition: SendCondition,
    /// The time at which the first message was read. `None` if the messages have no receipts.
    pub read_at: Option<Duration>,
    /// The id of the first message for the recipient, if it came without one. The next ones count up.
    first_id: u64,
}

/// What a new batch of transient messages needs from the node.
#[derive(Debug, Clone, Copy)]
pub struct BatchStart {
    pub now: Duration,
    pub unix_ms: u64,
    /// A random number.
    pub first_id: u64,
}

impl Batches {
    /// Returns whether the batches have to be sent before this message is added. Otherwise it could overtake an earlier one to
    /// the same recipient, or would travel on the terms of that one.
    pub fn conflict_with(&self, to: &StreamKey, send: &SendRequest<'_>) -> bool {
        let condition = send.meta.condition;
        if send.qos == Qos::AtLeastOnce {
            let differs = |batch: &StoredBatch| batch.condition != condition && batch.to == *to;
            return !self.transient.is_empty() || self.stored.iter().any(differs);
        }
        let has_receipt = !send.id.is_empty();
        let differs = |batch: &TransientBatch| {
            batch.read_at.is_some() != has_receipt
                || batch.to == *to && (batch.echo, batch.condition) != (send.echo, condition)
        };
        !self.stored.is_empty() || self.transient.iter().any(differs)
    }

    /// Adds a stored message to those for the same recipient. Returns whether the batches have to
    /// be sent now.
    pub fn add_stored(
        &mut self,
        to: &StreamKey,
        message: Message,
        condition: SendCondition,
    ) -> bool {
        match self.stored.iter_mut().find(|batch| batch.to == *to) {
            Some(batch) => batch.messages.push(message),
            None => self.stored.push(StoredBatch {
                to: to.clone(),
                messages: vec![message],
                condition,
            }),
        }
        self.messages += 1;
        self.messages >= FULL_MESSAGES
    }

    /// Adds a transient message to those for the same recipient. Returns whether the batches have to be sent now.
    pub fn add_transient(
        &mut self,
        (from, to): (&UserId, &StreamKey),
        (send, meta): (&SendRequest<'_>, Meta<'_>),
        start: impl FnOnce() -> BatchStart,
    ) -> bool {
        let has_receipt = !send.id.is_empty();
        let known = self.transient.iter().position(|batch| batch.to == *to);
        let index = known.unwrap_or_else(|| {
            let (start, recipient) = (start(), Recipient::Stream(to.clone()));
            self.transient.push(TransientBatch {
                to: to.clone(),
                messages: TransientMessages::new(from.clone(), recipient, start.unix_ms),
                echo: send.echo,
                condition: send.meta.condition,
                read_at: has_receipt.then_some(start.now),
                first_id: start.first_id,
            });
            self.transient.len() - 1
        });
        let batch = &mut self.transient[index];
        let mut number = itoa::Buffer::new();
        let id = if has_receipt {
            &send.id
        } else {
            number.format(batch.first_id + batch.messages.count())
        };
        batch.messages.push_with(id, meta, &send.body);
        self.messages += 1;
        self.messages >= FULL_MESSAGES || batch.messages.size() >= FULL_BYTES
    }

    /// Takes all batches. Only one of the two lists has any.
    pub fn take(&mut self) -> (Vec<StoredBatch>, Vec<TransientBatch>) {
        let Self {
            transient, stored, ..
        } = std::mem::take(self);
        (stored, transient)
    }
}

impl TransientBatch {
    /// Returns the stream of the recipient.
    pub fn to(&self) -> &StreamKey {
        &self.to
    }

    /// Returns the envelope for the messages of this session.
    pub fn into_envelope(mut self, sender: SessionId) -> Envelope {
        self.messages.shrink_to_fit();
        Envelope {
            except: (!self.echo).then_some(sender),
            condition: self.condition,
            ..Envelope::new(self.to, Contents::Messages(Shared::new(self.messages)))
        }
    }
}
