//! The send path: carries a message from its sender to the stream's owner, and returns a receipt.
//!
//! For a stored message:
//!
//! 1. `Sending::send` queues it behind the sender's earlier messages to the same stream.
//! 2. `Sending::next_request` takes a batch from the queue, called an *attempt*, and addresses it
//!    to the owner.
//! 3. On the owner, `append` adds the batch to the stream.
//! 4. `Sending::resume` handles the response. Messages with a final outcome produce receipts, and
//!    the rest are retried until their deadline.
//!
//! The submodules are:
//!
//! - `batch` groups the messages from one socket read by recipient.
//! - `send_queue` orders and retries stored messages.
//! - `held` buffers transient messages until a new owner's readers have registered.
//! - [`receipts`] translates outcomes into receipts and error messages.

mod batch;
mod held;
pub mod receipts;
mod send_queue;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::batch::{BatchStart, Batches, TransientBatch};
pub use self::held::{Held, HeldMessages};
use self::send_queue::{AttemptId, Item, SendQueues};
pub use self::send_queue::{SenderHandle, Source};
use ringpost_chat::features::send;
use ringpost_chat::{Message, Position, SendCondition, Store};
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::util::trace::TraceContext;
use ringpost_protocol::client::Receipt;
use ringpost_protocol::link::{Append, ReplyBody, Request};

use crate::limits::cpu::CpuCounter;
use crate::limits::overload::InFlight;
use crate::subsystem::{Context, Effects, PeerRequest, Response};

/// The sender of a stored message: either a session or a backend request.
pub trait Sender: SenderHandle {
    /// Returns `true` if the sender is a session that has ended. Its queued messages can be dropped
    /// because the client resends them, whereas a backend might not.
    fn is_gone(&self) -> bool;

    /// Returns when the node read the backend's request, or `None` for other senders.
    fn read_at(&self) -> Option<Duration>;

    /// Returns the CPU counter to charge for this sender's attempts, or `None` for a backend.
    fn account(&self) -> Option<&CpuCounter>;
}

/// Tracks the stored messages that local senders have sent to one shard's streams, until each has a
/// final outcome.
#[derive(Debug)]
pub struct Sending<S> {
    queues: SendQueues<S>,
    receipts: Effects<Receipts<S>>,
}

/// The continuation for an attempt to send messages to their owner.
#[derive(Debug)]
pub struct Pending {
    attempt_id: AttemptId,
    is_local: bool,
    /// Only in-flight attempts count toward overload. Time spent in a send queue does not reflect
    /// the owner's load: a sender can cause that delay at will, and no one else is affected by it.
    in_flight: InFlight,
    /// See [`Sender::account`].
    pub account: Option<CpuCounter>,
}

/// A shared receipt for messages that were sent together and have the same outcome.
#[derive(Debug)]
pub struct Receipts<S> {
    pub to: StreamKey,
    /// Never empty.
    pub messages: Vec<SentMessage<S>>,
    pub outcome: Outcome,
    pub receipt: Receipt,
    /// Time elapsed since the messages were queued.
    elapsed: Duration,
}

/// A message with a final outcome.
#[derive(Debug)]
pub struct SentMessage<S> {
    pub sender: S,
    pub message: Message,
    /// The message's position in the stream. Owners report it only for messages from a backend.
    pub position: Option<Position>,
}

impl<S> Default for Sending<S> {
    fn default() -> Self {
        Self {
            queues: SendQueues::default(),
            receipts: Effects::default(),
        }
    }
}

impl<S: Sender> Sending<S> {
    /// Queues messages behind any earlier ones from the same source to the same stream. `trace`
    /// applies to the first message.
    pub fn send(
        &mut self,
        ctx: &Context<'_>,
        queue: (StreamKey, Source),
        messages: impl IntoIterator<Item = (S, Message)>,
        condition: SendCondition,
        trace: Option<TraceContext>,
    ) {
        let trace = trace.map(Box::new);
        self.queues
            .push(queue, messages, condition, trace, ctx.deadline());
    }

    /// Like [`Self::send`], but if a message fails and could be retried, the later ones fail too.
    pub fn send_run(
        &mut self,
        ctx: &Context<'_>,
        queue: &(StreamKey, Source),
        messages: Vec<(S, Message)>,
        condition: SendCondition,
        trace: Option<TraceContext>,
    ) {
        let count = messages.len();
        self.send(ctx, queue.clone(), messages, condition, trace);
        self.queues.join_run(queue, count);
    }

    /// Records that a message was rejected by the sender's rate limit. If it is part of an open
    /// message, later appends also fail until it is retried.
    ///
    /// The sender's earlier messages must already be queued. `session` is `None` for a backend.
    pub fn record_rate_limited(
        &mut self,
        ctx: &Context<'_>,
        queue: &(StreamKey, Source),
        session: Option<&S>,
        message: &Message,
    ) {
        self.queues
            .record_rejection(ctx.now, queue, session, message, Outcome::RateLimited);
    }

    /// Returns the next receipt to deliver to a sender.
    pub fn next_receipts(&mut self) -> Option<Receipts<S>> {
        self.receipts.pop()
    }

    /// Returns the next append request to send to an owner.
    pub fn next_request(&mut self, ctx: &Context<'_>) -> Option<PeerRequest<Pending>> {
        loop {
            let (append, attempt_id) = self.queues.next_attempt()?;
            // While this process was paused, the backend may have retried its request on another
            // node. Do not send such a stale attempt. Handle it as if the owner had responded with
            // `Busy`.
            let is_stale = |sender: &S| sender.read_at().is_some_and(ctx.is_stale);
            if matches!(attempt_id.send_queue.1, Source::Backends(_))
                && self.queues.expire_stale(ctx.now, &attempt_id, is_stale)
            {
                self.queues.handle_response(
                    ctx.now,
                    &attempt_id,
                    Outcome::Busy,
                    &ReplyBody::None,
                    |_, _| (),
                );
                continue;
            }
            let owner = ctx.owner_of(&append.to);
            let pending = Pending {
                account: self
                    .queues
                    .sender_of(&attempt_id)
                    .and_then(S::account)
                    .cloned(),
                attempt_id,
                is_local: owner == ctx.me(),
                in_flight: (ctx.backlog_of)(owner).enter(append.messages.len(), ctx.now),
            };
            let request = Request::Append(append);
            return Some(PeerRequest::new(ctx, owner, request, Some(pending)));
        }
    }

    /// Handles the response to an attempt. Messages without a final outcome stay in their queue.
    pub fn resume(&mut self, ctx: &Context<'_>, pending: &Pending, response: &Response) {
        let attempt_id = &pending.attempt_id;
        let body = &response.body;
        // Collect the messages that are now *settled*, meaning that their outcome is final.
        let mut settled = Vec::new();
        self.queues.handle_response(
            ctx.now,
            attempt_id,
            response.outcome,
            body,
            |item, outcome| {
                settled.push((item, outcome));
            },
        );
        let is_accepted = |outcome| matches!(outcome, Outcome::Done | Outcome::Repeated);
        let accepted = settled.iter().filter(|(_, outcome)| is_accepted(*outcome));
        pending.in_flight.record(accepted.count(), ctx.now);
        let latency = if pending.is_local {
            &ctx.timings.local
        } else {
            &ctx.timings.hop
        };
        let mut settled = settled.into_iter().peekable();
        while let Some((first, outcome)) = settled.next() {
            // Group consecutive messages into one receipt. Messages that were sent together have
            // the same deadline.
            let deadline = first.deadline;
            let shares_receipt = |(next, next_outcome): &(Item<S>, _)| {
                (next.deadline, *next_outcome) == (deadline, outcome)
            };
            let others = std::iter::from_fn(|| Some(settled.next_if(shares_receipt)?.0));
            let sent = |item: Item<S>| SentMessage {
                position: attempt_id.position_of(&item, body),
                sender: item.sender,
                message: item.message,
            };
            let messages = std::iter::once(first).chain(others).map(sent).collect();
            let to = attempt_id.send_queue.0.clone();
            let receipts = Receipts::record(ctx, to, messages, deadline, outcome, body);
            if matches!(
                receipts.receipt,
                Receipt::Accepted {
                    duplicate: false,
                    ..
                }
            ) {
                latency.record_many(receipts.elapsed, receipts.messages.len() as u64);
            }
            self.receipts.push(receipts);
        }
    }

    /// Schedules the retries that are due and fails expired messages. If `owners_changed` is set,
    /// all queues retry immediately.
    pub fn tick(&mut self, ctx: &Context<'_>, owners_changed: bool) {
        for (to, item, outcome) in self.queues.tick(ctx.now, owners_changed, S::is_gone) {
            let message = SentMessage {
                sender: item.sender,
                message: item.message,
                position: None,
            };
            let receipts = Receipts::record(
                ctx,
                to,
                vec![message],
                item.deadline,
                outcome,
                &ReplyBody::None,
            );
            self.receipts.push(receipts);
        }
    }

    /// Returns the number of messages that have no final outcome yet.
    pub fn pending(&self) -> usize {
        self.queues.len()
    }

    /// Returns `true` if no messages are queued.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }
}

impl<S> Receipts<S> {
    /// Builds the receipt for messages that share a deadline and outcome, and records them in the
    /// metrics.
    fn record(
        ctx: &Context<'_>,
        to: StreamKey,
        messages: Vec<SentMessage<S>>,
        deadline: Duration,
        outcome: Outcome,
        body: &ReplyBody,
    ) -> Self {
        let elapsed = ctx.deadline().saturating_sub(deadline);
        ctx.timings.receipts[1].record_many(elapsed, messages.len() as u64);
        let contents = messages.iter().map(|sent| &sent.message);
        Self {
            receipt: receipts::stored_receipt(ctx.counters, contents, outcome, body),
            to,
            messages,
            outcome,
            elapsed,
        }
    }
}

/// Appends messages to a locally owned stream. The outcome is reported to `waiter`.
pub fn append<W>(ctx: &Context<'_>, streams: &mut Store<W>, append: Append, waiter: W) {
    let to = &append.to;
    if let Some(trace) = &append.trace {
        ctx.log_trace(to, trace, append.messages[0].id());
    }

    // The batch must follow the sender's previous message. If we lack a failed part of an open
    // message, require that part instead, so that the append is rejected as out of order.
    let missing = append
        .failed
        .iter()
        .find(|key| !send::is_accepted(streams.view_of(ctx, to), key));
    let batch = send::Batch {
        stream: to,
        previous: missing.copied().or(append.previous),
        messages: append.messages,
        condition: append.condition,
    };
    streams.send(ctx, batch, waiter);
}
