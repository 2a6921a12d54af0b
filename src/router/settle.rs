//! Gives the outcome of a request to its origin, which goes on with its work.

use super::state::Router;
use super::state::origin::{OnAnswer, Origin};
use crate::id::NodeId;
use crate::link::{Answer, Outcome};
use crate::metrics::counters::Histogram;
use crate::protocol::receipts;
use crate::util::lock::locked;

impl Router {
    /// Reports the outcome of a request to its origin. `by` is the node that was asked.
    pub(super) fn settle(&self, origin: Option<Origin>, outcome: Outcome, by: Option<&NodeId>) {
        if let Some(origin) = origin {
            self.settle_with(origin, outcome, Answer::None, by);
        }
    }

    /// Like [`Self::settle`], with the answer. The caller must not hold a shard's lock.
    pub(super) fn settle_with(
        &self,
        origin: Origin,
        outcome: Outcome,
        answer: Answer,
        by: Option<&NodeId>,
    ) {
        let path = by.map_or(&self.timings.local, |_| &self.timings.hop);
        self.settle_on(Some(path), origin, outcome, answer, by);
    }

    /// Like [`Self::settle_with`]. `path` is the path of a message, or `None` if its delivery was recorded before.
    fn settle_on(
        &self,
        path: Option<&Histogram>,
        origin: Origin,
        outcome: Outcome,
        answer: Answer,
        by: Option<&NodeId>,
    ) {
        match origin {
            Origin::Session {
                session,
                ids,
                taken,
            } => {
                let receipt = self.unkept_receipt((taken, ids.len()), path, outcome);
                session.pass_on(&receipts(ids.iter().map(|id| &**id), &receipt));
            }
            Origin::Backend { pending, taken } => {
                pending.settle(self.unkept_receipt((taken, 1), path, outcome));
            }
            Origin::ReplyTo(reply_to) => reply_to.answer(outcome, answer),
            Origin::Guests(copies) => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.since(copies.sent));
                }
                if let Some((origin, outcome)) = copies.answered(outcome) {
                    self.settle_on(None, origin, outcome, Answer::None, by);
                }
            }
            Origin::Registration { key, id, nonce } => self.with_shard(&key, |shard, ctx, _| {
                self.registered(shard, ctx, &key, (id, nonce), outcome, &answer);
            }),
            Origin::Append(ticket) => self.with_shard(&ticket.send_queue.0, |shard, ctx, _| {
                self.answer_send_queue(shard, ctx, &ticket, outcome, &answer, &self.timings.hop);
            }),
            Origin::Delivery {
                key,
                session,
                nonce,
                position,
                sent,
            } => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.since(sent));
                }
                if let Some(by) = by {
                    self.with_shard(&key, |shard, ctx, _| {
                        let to = (by, session, nonce);
                        Self::delivered(shard, ctx, &key, to, position, outcome);
                        self.feed(shard, ctx, &key);
                    });
                }
            }
            Origin::Missed(member) if outcome == Outcome::Done => {
                locked(&self.missed).caught_up(&member);
            }
            Origin::Missed(_) => {}
            Origin::Then(OnAnswer(handle)) => handle(self, outcome, answer),
        }
    }
}
