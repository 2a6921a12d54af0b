//! The queues in which the partitions of a shard wait for chunks of other nodes' copies.

use super::{CHUNK_BYTES, PartitionSet};
use crate::config::millis;
use crate::partition::context::Context;
use crate::ring::PartitionId;
use crate::store::{Millis, Process};

/// Time for which an unanswered transfer blocks the next one.
pub(super) const TRANSFER_MS: Millis = 2000;

impl<T> PartitionSet<T> {
    pub(super) fn want_transfer(&mut self, node: Process, partition: PartitionId) {
        let has_owner = self.of(partition).owner().is_some();
        let waiting = &mut self.transfers.entry(node).or_default().waiting;
        if !waiting.contains(&partition) {
            waiting.insert(if has_owner { waiting.len() } else { 0 }, partition);
        }
    }

    pub(super) fn next_transfer(&mut self, ctx: &Context<'_>, node: Process) {
        let now = millis(ctx.now);
        while let Some(transfers) = self.transfers.get_mut(&node) {
            let is_recent = |(_, since): (PartitionId, Millis)| now < since + TRANSFER_MS;
            if transfers.under_way.is_some_and(is_recent) {
                return;
            }
            // A partition without an owner does not wait for the disk. For the others a later tick goes on.
            let is_delayed = self.journal.iter().any(|it| it.delays_transfers());
            let may_go =
                |id: &PartitionId| !is_delayed || self.all[id.get() / self.step].owner().is_none();
            let place = transfers.waiting.iter().position(may_go);
            let next = place.and_then(|place| transfers.waiting.remove(place));
            transfers.under_way = next.map(|next| (next, now));
            let Some(next) = next else {
                return;
            };
            let has_begun = self.change(ctx, next, |partition, step| {
                partition.next_chunk(step, node);
                !step.out.is_empty()
            });
            if !has_begun {
                self.transfers.entry(node).or_default().under_way = None;
            } else if let Some(journal) = &self.journal {
                journal.count_chunk(CHUNK_BYTES);
            }
        }
    }
}
