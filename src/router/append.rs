//! Stores messages (`qos` 1): takes them from their send queue to the owner of their stream, and the outcome back.
//!
//! The caller of each function holds the lock of the stream's shard.

use super::state::Router;
use super::state::origin::{Origin, Waiter};
use super::state::senders::{QueuedSender, Sender};
use super::state::shard::Shard;
use crate::error::Outcome;
use crate::link::{Answer, Append, Item, Request, Source, Ticket};
use crate::metrics::histogram::Histogram;
use crate::partition::Context;
use crate::store::Message;

impl Router {
    /// Sends messages of a send queue to the owner of their stream.
    pub(super) fn attempt(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        append: Append,
        ticket: Ticket,
    ) {
        let is_stale = |sender: &QueuedSender| match &sender.who {
            Sender::Backend(pending) => pending.read_at.is_some_and(|at| self.is_stale(at)),
            Sender::Session(_) => false,
        };
        if matches!(ticket.send_queue.1, Source::Backends(_))
            && shard.send_queues.expire_stale(ctx.now, &ticket, is_stale)
        {
            let busy = (Outcome::Busy, &Answer::None);
            return shard.send_queues.outcome(ctx.now, &ticket, busy, |_, _| ());
        }
        let Some(owner) = ctx.owner_elsewhere(ctx.partition(&append.to)) else {
            return self.append(shard, ctx, append, Waiter::SendQueue(ticket));
        };
        let count = append.messages.len() as u64;
        let bytes = append.messages.iter().map(Message::body_len).sum();
        let (request, origin) = (Request::Append(append), Some(Origin::Append(ticket)));
        if let Err(Some(Origin::Append(ticket))) = self.push_to(&owner.id, request, origin) {
            // The messages have not failed yet: the send queue waits and tries again.
            let busy = (Outcome::Busy, &Answer::None);
            shard.send_queues.outcome(ctx.now, &ticket, busy, |_, _| ());
        } else {
            self.counters.sent_on(count, bytes);
        }
    }

    /// Appends messages to a stream that this node owns. `waiter` gets the outcome.
    pub(super) fn append(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        append: Append,
        waiter: Waiter,
    ) {
        if let Some(trace) = &append.trace {
            self.log_trace(ctx.partition(&append.to), trace, append.messages[0].id());
        }
        (shard.streams).skip_archived_offsets(ctx, &append.to);
        let waiter = self.watched(&append.to, &append.messages, waiter);
        let missing = (shard.streams).first_missing(ctx, &append.to, &append.failed);
        (shard.streams).append(
            ctx,
            &append.to,
            append.messages,
            missing.or(append.previous),
            append.condition,
            waiter,
        );
    }

    /// Gives the outcome of a stream's operation to its waiter.
    pub(super) fn answer_waiter(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        waiter: Waiter,
        outcome: Outcome,
        answer: Answer,
    ) {
        match waiter {
            Waiter::ReplyTo(reply_to) => reply_to.answer(outcome, answer),
            Waiter::SendQueue(ticket) => {
                self.settle_attempt(shard, ctx, &ticket, outcome, &answer, &self.timings.local);
            }
            Waiter::Removal(part) => part.settle(outcome),
            Waiter::Restore(it) => it.0.answer(outcome, Answer::Restored(it.1)),
            Waiter::Watched(it) => {
                let waiter = self.emit_outcomes(*it, &answer);
                self.answer_waiter(shard, ctx, waiter, outcome, answer);
            }
        }
    }

    /// Handles the outcome of a send queue's attempt. `deliveries` records the time of accepted messages.
    pub(super) fn settle_attempt(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        ticket: &Ticket,
        outcome: Outcome,
        answer: &Answer,
        deliveries: &Histogram,
    ) {
        let (to, _) = &ticket.send_queue;
        // Messages that were sent together and have the same outcome get their receipts together.
        let (mut alike, mut last) = (Vec::<Item<QueuedSender>>::new(), outcome);
        (shard.send_queues).outcome(ctx.now, ticket, (outcome, answer), |mut item, outcome| {
            if let Some(position) = ticket.position_of(&item, answer)
                && let Sender::Backend(pending) = &mut item.sender.who
            {
                pending.position = Some(position);
            }
            if (alike.first()).is_some_and(|it| (it.deadline, last) != (item.deadline, outcome)) {
                self.send_receipts(to, std::mem::take(&mut alike), last, answer, deliveries);
            }
            last = outcome;
            alike.push(item);
        });
        self.send_receipts(to, alike, last, answer, deliveries);
    }
}
