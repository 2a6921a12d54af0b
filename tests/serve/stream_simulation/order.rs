//! Checks that all readers of a stream see a single order across epochs. Only a loss may start a
//! new order.

use std::collections::BTreeMap;

use ringpost_chat::{Offset, Position};
use serde_json::Value;

use super::exemptions::Exemption;
use super::ledger::Target;
use super::world::World;

/// The offsets at which readers received a stream's messages, between two losses.
#[derive(Debug, Default)]
pub struct Order {
    offsets: BTreeMap<usize, Offset>,
    messages: BTreeMap<Offset, usize>,
}

impl World {
    /// Checks that every reader receives message `number` at the same offset, and no other message
    /// at that offset. `sent_at` is when the message was first sent.
    pub fn check_offset(
        &mut self,
        id: usize,
        stream: Target,
        at: Position,
        number: usize,
        sent_at: u64,
        value: &Value,
    ) {
        let losses = self.losses_until(stream, at.epoch);
        let order = self.orders.entry((stream, losses)).or_default();
        let offset = *order.offsets.entry(number).or_insert(at.offset);
        let message = *order.messages.entry(at.offset).or_insert(number);
        if message != number {
            self.fail_connection(
                id,
                &format!("another reader has message {message} there"),
                value,
            );
        } else if offset != at.offset
            && !self.exempt_if_lost(Exemption::StoredAgainAfterLoss, stream, sent_at)
        {
            self.fail_connection(id, &format!("another reader has it at {offset}"), value);
        }
    }

    /// Returns whether any reader has received a message since its stream's last loss.
    pub fn has_offset(&self, stream: Target, number: usize) -> bool {
        let order = self.orders.get(&(stream, self.losses(stream).len()));
        order.is_some_and(|order| order.offsets.contains_key(&number))
    }

    /// Checks that a reader at position `last` may receive a message at `next` without being
    /// notified of a gap.
    pub fn check_step(
        &mut self,
        id: usize,
        stream: Target,
        last: Position,
        next: Position,
        value: &Value,
    ) {
        if self.losses_until(stream, last.epoch) != self.losses_until(stream, next.epoch) {
            self.fail_connection(id, &format!("an unreported loss after {last:?}"), value);
        } else if next.offset <= last.offset {
            self.fail_connection(id, &format!("an offset that is not after {last:?}"), value);
        }
    }

    /// Checks the `recovered` flag for a client that resumes from `since`: every gap must be
    /// justified, and every loss must be reported.
    pub fn check_recovered(
        &mut self,
        id: usize,
        stream: Target,
        since: Position,
        next: Position,
        recovered: bool,
        value: &Value,
    ) {
        if !recovered {
            if !self.may_have_gap(stream, since) {
                self.fail_connection(
                    id,
                    &format!("an unjustified recovered:false for {since:?}"),
                    value,
                );
            }
        } else if self.losses_until(stream, since.epoch) < self.losses_until(stream, next.epoch) {
            self.fail_connection(id, &format!("an unreported loss after {since:?}"), value);
        }
    }
}
