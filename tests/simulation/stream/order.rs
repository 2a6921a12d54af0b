//! Checks that each stream has one order for all readers, in all epochs. Only a loss begins another one.

use std::collections::BTreeMap;

use ringpost_chat::{Offset, Position};
use serde_json::Value;

use super::excuses::Excuse;
use super::ledger::Target;
use super::world::World;

/// The places at which readers have got the messages of one stream, between two losses.
#[derive(Debug, Default)]
pub struct Order {
    offsets: BTreeMap<usize, Offset>,
    messages: BTreeMap<Offset, usize>,
}

impl World {
    /// Checks that all readers get a message at the same offset, and no other message there. It was first sent at `sent_at`.
    pub fn check_place(
        &mut self,
        id: usize,
        (stream, at): (Target, Position),
        (number, sent_at): (usize, u64),
        value: &Value,
    ) {
        let losses = self.losses_until(stream, at.epoch);
        let order = self.orders.entry((stream, losses)).or_default();
        let offset = *order.offsets.entry(number).or_insert(at.offset);
        let message = *order.messages.entry(at.offset).or_insert(number);
        if message != number {
            self.wrong(
                id,
                &format!("another reader has message {message} there"),
                value,
            );
        } else if offset != at.offset
            && !self.excuse_loss(Excuse::StoredAgainAfterLoss, stream, sent_at)
        {
            self.wrong(id, &format!("another reader has it at {offset}"), value);
        }
    }

    /// Returns true if some reader has got a message since the last loss of its stream.
    pub fn has_place(&self, stream: Target, number: usize) -> bool {
        let order = self.orders.get(&(stream, self.losses(stream).len()));
        order.is_some_and(|order| order.offsets.contains_key(&number))
    }

    /// Checks that a reader who was at `last`, and has not been told of a gap since, may get a message at `next`.
    pub fn check_step(
        &mut self,
        id: usize,
        stream: Target,
        (last, next): (Position, Position),
        value: &Value,
    ) {
        if self.losses_until(stream, last.epoch) != self.losses_until(stream, next.epoch) {
            self.wrong(
                id,
                &format!("a loss after {last:?} that was not announced"),
                value,
            );
        } else if next.offset <= last.offset {
            self.wrong(id, &format!("an offset that is not after {last:?}"), value);
        }
    }

    /// Checks the answer to a client that wants to go on after a position: a gap has a reason, and each loss is announced.
    pub fn check_recovered(
        &mut self,
        id: usize,
        stream: Target,
        (since, next): (Position, Position),
        recovered: bool,
        value: &Value,
    ) {
        if !recovered {
            if !self.may_have_gap(stream, since) {
                self.wrong(
                    id,
                    &format!("a needless recovered:false for {since:?}"),
                    value,
                );
            }
        } else if self.losses_until(stream, since.epoch) < self.losses_until(stream, next.epoch) {
            self.wrong(
                id,
                &format!("a loss after {since:?} that was not announced"),
                value,
            );
        }
    }
}
