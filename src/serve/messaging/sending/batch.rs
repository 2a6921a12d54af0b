//! Batches the messages from one socket read by recipient, so that routing and queuing happen once
//! per batch instead of once per message.

use core::fmt::NumBuffer;
use std::time::Duration;

use ringpost_chat::{Message, Meta, SendCondition};
use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_protocol::client::{Qos, SendRequest, Shared, TransientMessages};
use ringpost_protocol::link::{Contents, Envelope};

/// A transient batch is flushed when it reaches this size. The value approximates the size of one
/// write to a client.
const FULL_BYTES: usize = 16 * 1024;
/// All batches are flushed once they hold this many messages in total. This bounds the cost of a
/// flush, during which the session cannot yield.
const FULL_MESSAGES: usize = 32;

/// A session's messages that have been read but not yet sent. They are flushed when a batch is
/// full, or at the end of the read.
#[derive(Debug, Default)]
pub struct Batches {
    transient: Vec<TransientBatch>,
    /// At most one of `stored` and `transient` is non-empty, which preserves the order of messages
    /// to each recipient.
    stored: Vec<StoredBatch>,
    /// Total number of messages in all batches.
    messages: usize,
}

/// Stored messages (`qos` 1) for one recipient.
#[derive(Debug)]
pub struct StoredBatch {
    pub to: StreamKey,
    pub messages: Vec<Message>,
    pub condition: SendCondition,
}

/// Transient messages (`qos` 0) for one recipient, who may be everyone.
#[derive(Debug)]
pub struct TransientBatch {
    pub messages: TransientMessages,
    /// Whether the sender also receives the messages.
    echo: bool,
    condition: SendCondition,
    /// When the first message was read. `None` if the messages need no receipts.
    pub read_at: Option<Duration>,
    /// The ID assigned to the first message if the sender supplied none. Later messages get
    /// consecutive IDs.
    first_id: u64,
}

/// The time and randomness needed to start a transient batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchStart {
    pub now: Duration,
    pub unix_ms: u64,
    /// A random base for generated message IDs.
    pub first_id: u64,
}

impl Batches {
    /// Returns the total number of messages.
    pub fn messages(&self) -> usize {
        self.messages
    }

    /// Returns whether the batches must be flushed before `send` is added. Without a flush, it
    /// could overtake an earlier message to the same recipient, or inherit that message's send
    /// options.
    pub fn conflicts_with(&self, send: &SendRequest<'_>) -> bool {
        let (to, condition) = (send.to.key(), send.meta.condition);
        if send.qos == Qos::AtLeastOnce {
            let differs =
                |batch: &StoredBatch| batch.condition != condition && Some(&batch.to) == to;
            return !self.transient.is_empty() || self.stored.iter().any(differs);
        }
        let has_receipt = !send.id.is_empty();
        let differs = |batch: &TransientBatch| {
            batch.read_at.is_some() != has_receipt
                || batch.to().is_some() != to.is_some()
                || batch.to() == to && (batch.echo, batch.condition) != (send.echo, condition)
        };
        !self.stored.is_empty() || self.transient.iter().any(differs)
    }

    /// Adds a stored message to its recipient's batch. Returns `true` if the batches must be
    /// flushed now.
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

    /// Adds a transient message to its recipient's batch. Returns `true` if the batches must be
    /// flushed now.
    pub fn add_transient(
        &mut self,
        from: &UserId,
        send: &SendRequest<'_>,
        meta: Meta<'_>,
        start: impl FnOnce() -> BatchStart,
    ) -> bool {
        let has_receipt = !send.id.is_empty();
        let existing = self
            .transient
            .iter()
            .position(|batch| batch.messages.to == send.to);
        let index = existing.unwrap_or_else(|| {
            let start = start();
            self.transient.push(TransientBatch {
                messages: TransientMessages::new(from.clone(), send.to.clone(), start.unix_ms),
                echo: send.echo,
                condition: send.meta.condition,
                read_at: has_receipt.then_some(start.now),
                first_id: start.first_id,
            });
            self.transient.len() - 1
        });
        let batch = &mut self.transient[index];
        let mut number = NumBuffer::new();
        let id = if has_receipt {
            &send.id
        } else {
            (batch.first_id + batch.messages.count()).format_into(&mut number)
        };
        batch.messages.push_with(id, meta, &send.body);
        self.messages += 1;
        self.messages >= FULL_MESSAGES || batch.messages.size() >= FULL_BYTES
    }

    /// Removes and returns all batches. At most one of the two lists is non-empty.
    pub fn take(&mut self) -> (Vec<StoredBatch>, Vec<TransientBatch>) {
        let Self {
            transient, stored, ..
        } = std::mem::take(self);
        (stored, transient)
    }
}

impl TransientBatch {
    /// Returns the recipient's stream, or `None` for everyone.
    pub fn to(&self) -> Option<&StreamKey> {
        self.messages.to.key()
    }

    /// Converts the batch into an envelope for its stream `to`, sent by the session `sender`.
    pub fn into_envelope(mut self, to: StreamKey, sender: SessionId) -> Envelope {
        self.messages.shrink_to_fit();
        Envelope {
            except: (!self.echo).then_some(sender),
            condition: self.condition,
            ..Envelope::new(to, Contents::Messages(Shared::new(self.messages)))
        }
    }
}
