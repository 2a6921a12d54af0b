//! Gives the outcome of a request to its origin, which goes on with its work.

use super::state::Router;
use super::state::origin::Origin;
use crate::error::Outcome;
use crate::id::NodeId;
use crate::link::Answer;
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
        match origin {
            Origin::Transient(sender) => {
                let path = by.map_or(&self.timings.local, |_| &self.timings.hop);
                self.settle_transient(sender, outcome, Some(path));
            }
            Origin::Registration { key, id, nonce } => self.with_shard(&key, |shard, ctx, _| {
                self.registered(shard, ctx, &key, (id, nonce), outcome, &answer);
            }),
            Origin::Append(ticket) => self.with_shard(&ticket.send_queue.0, |shard, ctx, _| {
                self.settle_attempt(shard, ctx, &ticket, outcome, &answer, &self.timings.hop);
            }),
            Origin::Delivery {
                key,
                session,
                nonce,
                position,
                sent,
            } => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.clock.since(sent));
                }
                if let Some(by) = by {
                    self.with_shard(&key, |shard, ctx, _| {
                        let to = (by, session, nonce);
                        Self::delivered(shard, ctx, &key, to, position, outcome);
                        self.deliver_stored(shard, ctx, &key);
                    });
                }
            }
            Origin::Roster(report) => self.report_answered(*report, outcome),
            Origin::Fetch(fetch) => self.fetch_answered(*fetch, answer),
            Origin::Index(read) => self.index_answered(*read, answer),
            Origin::Announcement(inbox, _gate) => {
                if outcome != Outcome::Done {
                    self.announcement_failed(&inbox);
                }
            }
            Origin::Watch(key) => self.watch_answered(&key, &answer),
            Origin::Missed(member) if outcome == Outcome::Done => {
                locked(&self.missed).caught_up(&member);
            }
            Origin::Missed(_) => {}
            Origin::ReplyTo(reply_to) => reply_to.answer(outcome, answer),
            Origin::Callback(callback) => callback.call(outcome, answer),
        }
    }
}
