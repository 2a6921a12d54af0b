//! Sending: the way of a message from its sender to the owner of its stream, and of the receipt back.
//!
//! | file | subject |
//! | --- | --- |
//! | `batch` | the messages that one read brings for the same recipient |
//! | `send_queue` | the order and the retries of stored messages |
//! | `held` | transient messages that wait until a new owner knows its readers |
//! | `receipts` | what an outcome means for the sender |

mod batch;
mod held;
pub mod receipts;
mod send_queue;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::batch::Batches;
pub use self::batch::{BatchStart, TransientBatch};
pub use self::held::{Held, HeldMessages};
use self::send_queue::{Item, SendQueues, Ticket};
pub use self::send_queue::{SenderHandle, Source};
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_base::util::trace::TraceContext;
use ringpost_chat::{Message, Position, SendCondition};
use ringpost_protocol::client::Receipt;
use ringpost_protocol::link::{Answer, Append, Request};
use ringpost_replication::PartitionSet;

use crate::limits::cpu::CpuCounter;
use crate::limits::overload::InFlight;
use crate::subsystem::{Context, Effects, PeerRequest, Response};

/// The sender of a stored message: a session, or the call of a backend.
pub trait Sender: SenderHandle {
    /// Returns true for a session that has ended. Its client sends its messages again, which a backend may not do.
    fn is_gone(&self) -> bool;

    /// Returns when the node has read the call of a backend. `None` for all other senders.
    fn read_at(&self) -> Option<Duration>;

    /// Returns the counter that pays for this sender's attempts. `None` for a backend.
    fn account(&self) -> Option<&CpuCounter>;
}

/// The stored messages of this node's senders to the streams of one shard, until they have an outcome.
#[derive(Debug)]
pub struct Sending<S> {
    queues: SendQueues<S>,
    receipts: Effects<Receipts<S>>,
}

/// An attempt to send some messages to their owner.
#[derive(Debug)]
pub struct Awaited {
    ticket: Ticket,
    is_owner_here: bool,
    /// Only an attempt counts towards overload. A message that waits in its send queue says nothing
    /// about the owner: its sender can cause that wait at will, and only its sender suffers it.
    in_flight: InFlight,
    /// See [`Sender::account`].
    pub account: Option<CpuCounter>,
}

/// The receipt of messages that one sender has sent together, and that have the same outcome.
#[derive(Debug)]
pub struct Receipts<S> {
    pub to: StreamKey,
    /// At least one.
    pub messages: Vec<SentMessage<S>>,
    pub outcome: Outcome,
    pub receipt: Receipt,
    /// The time since the messages were queued.
    took: Duration,
}

/// A message that has its outcome.
#[derive(Debug)]
pub struct SentMessage<S> {
    pub sender: S,
    pub message: Message,
    /// Its place in the stream. Owners tell only that of a backend's message.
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
    /// Queues messages behind the earlier ones of the same source to the same stream. `trace` is that of the first one.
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

    /// Notes that a message was refused because its sender is too fast. If it is a part of a text, the next appends fail, too,
    /// until it is repeated. The sender's earlier messages must be queued already. `session` is `None` for a backend.
    pub fn note_over_rate(
        &mut self,
        ctx: &Context<'_>,
        queue: &(StreamKey, Source),
        session: Option<&S>,
        message: &Message,
    ) {
        self.queues
            .rejected(ctx.now, queue, session, message, Outcome::RateLimited);
    }

    /// Takes the next receipts for a sender.
    pub fn next_receipts(&mut self) -> Option<Receipts<S>> {
        self.receipts.pop()
    }

    /// Takes the next messages for an owner.
    pub fn next_request(&mut self, ctx: &Context<'_>) -> Option<PeerRequest<Awaited>> {
        loop {
            let (append, ticket) = self.queues.next_attempt()?;
            // The backend may have repeated its call at another node while this one stood still.
            let is_stale = |sender: &S| sender.read_at().is_some_and(ctx.is_stale);
            if matches!(ticket.send_queue.1, Source::Backends(_))
                && self.queues.expire_stale(ctx.now, &ticket, is_stale)
            {
                let not_sent = (Outcome::Busy, &Answer::None);
                self.queues.outcome(ctx.now, &ticket, not_sent, |_, _| ());
                continue;
            }
            let owner = ctx.owner_of(&append.to);
            let awaited = Awaited {
                account: self.queues.sender_of(&ticket).and_then(S::account).cloned(),
                ticket,
                is_owner_here: owner == ctx.me(),
                in_flight: (ctx.backlog_of)(owner).enter(append.messages.len(), ctx.now),
            };
            let request = Request::Append(append);
            return Some(PeerRequest::new(ctx, owner, request, Some(awaited)));
        }
    }

    /// Takes the response to an attempt. Messages whose outcome is not final stay in their queue.
    pub fn resume(&mut self, ctx: &Context<'_>, awaited: &Awaited, response: &Response) {
        let (ticket, answer) = (&awaited.ticket, &response.answer);
        let mut ended = Vec::new();
        let all = (response.outcome, answer);
        self.queues.outcome(ctx.now, ticket, all, |item, outcome| {
            ended.push((item, outcome));
        });
        let is_accepted = |outcome| matches!(outcome, Outcome::Done | Outcome::Repeated);
        let accepted = ended.iter().filter(|(_, outcome)| is_accepted(*outcome));
        awaited.in_flight.record(accepted.count(), ctx.now);
        let deliveries = if awaited.is_owner_here {
            &ctx.timings.local
        } else {
            &ctx.timings.hop
        };
        let mut ended = ended.into_iter().peekable();
        while let Some((first, outcome)) = ended.next() {
            // Messages that were sent together have the same deadline.
            let deadline = first.deadline;
            let is_alike = |(next, its_outcome): &(Item<S>, _)| {
                (next.deadline, *its_outcome) == (deadline, outcome)
            };
            let others = std::iter::from_fn(|| Some(ended.next_if(is_alike)?.0));
            let sent = |item: Item<S>| SentMessage {
                position: ticket.position_of(&item, answer),
                sender: item.sender,
                message: item.message,
            };
            let messages = std::iter::once(first).chain(others).map(sent).collect();
            let to = ticket.send_queue.0.clone();
            let receipts = Receipts::count(ctx, to, messages, deadline, (outcome, answer));
            if matches!(
                receipts.receipt,
                Receipt::Accepted {
                    duplicate: false,
                    ..
                }
            ) {
                deliveries.record_many(receipts.took, receipts.messages.len() as u64);
            }
            self.receipts.push(receipts);
        }
    }

    /// Repeats the attempts that are due, and fails the messages that are late. If streams `have_moved` to other owners, no
    /// queue waits any longer.
    pub fn tick(&mut self, ctx: &Context<'_>, have_moved: bool) {
        for (to, item, outcome) in self.queues.tick(ctx.now, have_moved, S::is_gone) {
            let message = SentMessage {
                sender: item.sender,
                message: item.message,
                position: None,
            };
            let failure = (outcome, &Answer::None);
            let receipts = Receipts::count(ctx, to, vec![message], item.deadline, failure);
            self.receipts.push(receipts);
        }
    }

    /// Returns the number of messages without an outcome.
    pub fn pending(&self) -> usize {
        self.queues.len()
    }

    /// Returns true if no message waits.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }
}

impl<S> Receipts<S> {
    /// Makes the receipt for messages with this deadline and outcome, and counts them in the metrics.
    fn count(
        ctx: &Context<'_>,
        to: StreamKey,
        messages: Vec<SentMessage<S>>,
        deadline: Duration,
        (outcome, answer): (Outcome, &Answer),
    ) -> Self {
        let took = ctx.deadline().saturating_sub(deadline);
        ctx.timings.receipts[1].record_many(took, messages.len() as u64);
        let each = messages.iter().map(|sent| &sent.message);
        Self {
            receipt: receipts::of_stored(ctx.counters, each, outcome, answer),
            to,
            messages,
            outcome,
            took,
        }
    }
}

/// Appends messages to a stream that this node owns. `waiter` gets the outcome.
pub fn append<W>(ctx: &Context<'_>, streams: &mut PartitionSet<W>, append: Append, waiter: W) {
    let to = &append.to;
    if let Some(trace) = &append.trace {
        ctx.log_trace(to, trace, append.messages[0].id());
    }
    streams.skip_archived_offsets(ctx, to);
    let previous = streams
        .first_missing(ctx, to, &append.failed)
        .or(append.previous);
    streams.append(ctx, to, append.messages, previous, append.condition, waiter);
}
