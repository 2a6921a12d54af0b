//! Sets marks of removal, and applies the node's index of marks about senders.

use super::{Effect, PartitionSet, refusal};
use crate::config::millis;
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::partition::context::Context;
use crate::ring::PartitionId;
use crate::store::{Key, Value, Version, Versioned, size_of_entry};

/// Marks about senders may exceed the node's budget by this fraction of it.
const SENT_RESERVE: usize = 16;

impl<T> PartitionSet<T> {
    /// Sets a mark of removal, and removes the committed messages of the stream that it is about. `waiter` gets their
    /// number and the mark's version. The sender that it returns is answered once enough disks have the mark.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the stream now, [`Outcome::Unreachable`] if
    /// too few replicas follow, and [`Outcome::NodeFull`] if the mark frees nothing and has no space. Nothing is removed then.
    pub fn remove(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        key: Key,
        waiter: impl FnOnce(u64, Version) -> T,
    ) -> Result<(), Outcome> {
        let partition = ctx.partition(stream);
        self.change(ctx, partition, |machine, step| {
            let serving = machine.served().zip(machine.accepting());
            let ((copy, committed), (_, copies)) =
                serving.ok_or_else(|| refusal(ctx, partition))?;
            if copies < step.min_copies {
                return Err(Outcome::Unreachable);
            }
            let messages = copy
                .messages(stream)
                .take_while(|it| it.offset <= committed);
            let count = messages.filter(|it| key.is_about(&it.message)).count();
            let is_new = count == 0
                && copy.keyed(stream, &key).is_none()
                && !copy.replaces_marks(stream, &key);
            let bytes = copy.budget.usage().promised + size_of_entry(stream, &key, &Value::Removed);
            // A mark about a sender frees nothing by itself, but the search after it may be what a full node needs.
            let bytes_max = ctx.config.node_bytes_max;
            let reserve = if key == Key::Sent {
                bytes_max / SENT_RESERVE
            } else {
                0
            };
            if is_new && bytes > bytes_max.saturating_add(reserve) {
                return Err(Outcome::NodeFull);
            }
            let put = machine.put(step, stream, key, Value::Removed);
            let (offset, version) = put.ok_or(Outcome::Busy)?;
            machine.wait_for_disks(step, waiter(count as u64, version), offset);
            Ok(())
        })
    }

    /// Adds the marks about senders in a partition's inboxes to the node's index.
    pub(super) fn index_sent_marks(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let (now, left_ms) = (millis(ctx.now), ctx.config.sent_marks_ms(ctx.rules));
        let copy = self.of(partition).copy();
        let new = copy.map_or(Vec::new(), |copy| ctx.sent.add_from(now, copy, left_ms));
        if !new.is_empty() {
            self.effects.push_back(Effect::SentMarks(new));
        }
    }

    /// Removes the messages that the node's index of marks covers from all partitions that this node serves.
    pub fn remove_sent(&mut self, ctx: &Context<'_>) {
        self.ids().for_each(|id| self.remove_sent_from(ctx, id));
    }

    pub(super) fn remove_sent_from(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let Some((copy, _)) = self.of(partition).served() else {
            return;
        };
        let needed = ctx.sent.needed_by(copy).into_iter();
        let mark =
            |((stream, key), version)| copy.merging(stream, key, &Versioned::removed(version));
        let operations = needed.filter_map(mark).collect();
        self.apply(ctx, partition, operations);
    }
}
