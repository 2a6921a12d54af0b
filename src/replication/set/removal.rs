//! Removes messages by writing tombstones, and applies the node-wide index of sender tombstones to
//! each partition.

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Entry, Key, MessageKey, Offset, Operation, PartitionLog, Value, Version, Versioned,
    size_of_entry,
};
use ringpost_cluster::ring::PartitionId;

use super::{Effect, PartitionSet, writable};
use crate::context::Context;
use crate::machine::Partition;
use crate::step::Step;

/// Sender tombstones may exceed the node's budget by 1/16.
const SENT_RESERVE: usize = 16;

/// The messages that a tombstone covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TombstoneScope {
    /// All that are committed, by a tombstone with a new version.
    Committed {
        /// The tombstone gets a higher version than this one.
        above: Version,
        /// If the partition remembers this id, the removal is a repeat and covers nothing more.
        id: Option<MessageKey>,
    },
    /// Those up to the version of an earlier tombstone.
    UpTo(Version),
}

impl TombstoneScope {
    /// All committed messages, whether or not the removal is a repeat.
    pub const ALL: Self = Self::Committed {
        above: Version(0),
        id: None,
    };
}

/// Returns true if a removal with this id has been carried out, within `--dedupe-window`.
pub(super) fn is_retry<T>(machine: &Partition<T>, id: Option<MessageKey>) -> bool {
    machine
        .replica()
        .zip(id)
        .is_some_and(|(replica, id)| replica.accepted(&id).is_some())
}

/// Appends the id of a removal after its tombstones, and returns the offset for which the answer
/// has to wait. So every later owner recognizes the repeat of a removal that has been answered.
pub(super) fn finish_removal<T>(
    machine: &mut Partition<T>,
    step: &mut Step<'_, T>,
    id: Option<MessageKey>,
) -> Result<Offset, Outcome> {
    let offset = match id {
        None => machine.replica().map(PartitionLog::end),
        // A repeat needs an operation to wait for, because the first try may not be on enough disks
        // yet. Remembering the id again would extend its dedupe window.
        Some(_) if is_retry(machine, id) => machine.append(step, &Operation::Barrier),
        Some(id) => machine.append(step, &Operation::RememberId(id, None)),
    };
    offset.ok_or(Outcome::Busy)
}

impl<T> PartitionSet<T> {
    /// Sets a tombstone, and removes the messages of the stream that it is about and covers.
    /// `waiter` gets their number and the tombstone's version. The sender that it returns is
    /// answered once enough disks have the tombstone.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the stream now,
    /// [`Outcome::Unreachable`] if too few replicas follow, and [`Outcome::NodeFull`] if the
    /// tombstone frees nothing and has no space. Nothing is removed then.
    pub fn remove(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        key: Key,
        scope: TombstoneScope,
        waiter: impl FnOnce(u64, Version) -> T,
    ) -> Result<(), Outcome> {
        let partition = ctx.partition(stream);
        self.change(ctx, partition, |machine, step| {
            let (replica, committed) = writable(ctx, partition, machine)?;
            let (id, is_covered): (_, &dyn Fn(&Entry) -> bool) = match scope {
                TombstoneScope::Committed { id, .. } => (id, &|entry| entry.offset <= committed),
                TombstoneScope::UpTo(version) => (None, &move |entry| entry.version <= version),
            };
            if is_retry(machine, id) {
                // Answer with the version of the present tombstone. If that is from a later
                // removal, that removal has asked for all that it covers anyway.
                let version = replica
                    .keyed(stream, &key)
                    .map(|tombstone| tombstone.version);
                let offset = finish_removal(machine, step, id)?;
                machine.wait_for_disks(step, waiter(0, version.unwrap_or_default()), offset);
                return Ok(());
            }
            let covered = replica.messages(stream).filter(|entry| is_covered(entry));
            let count = covered
                .filter(|entry| key.applies_to(&entry.message))
                .count();
            let is_new = count == 0
                && replica.keyed(stream, &key).is_none()
                && !replica.replaces_tombstones(stream, &key);
            let bytes =
                replica.budget.usage().pinned + size_of_entry(stream, &key, &Value::Removed);
            // A sender tombstone frees nothing by itself, but the search that follows it may free
            // much. So a full node still accepts it, from a reserve.
            let bytes_max = ctx.config.node_bytes_max;
            let reserve = if key == Key::Sent {
                bytes_max / SENT_RESERVE
            } else {
                0
            };
            if is_new && bytes > bytes_max.saturating_add(reserve) {
                return Err(Outcome::NodeFull);
            }
            let stream = stream.clone();
            let (version, operation) = match scope {
                TombstoneScope::Committed { above, .. } => {
                    let version = replica.next_version(step.clock.max(above.next()));
                    let tombstone = Operation::Put {
                        stream,
                        key,
                        state: Versioned::removed(version),
                        through: committed,
                    };
                    (version, tombstone)
                }
                TombstoneScope::UpTo(version) => {
                    let tombstone =
                        replica.put_if_newer_operation(stream, key, &Versioned::removed(version));
                    // If the stream has the tombstone already, that may not be on enough disks yet.
                    (version, tombstone.unwrap_or(Operation::Barrier))
                }
            };
            machine.append(step, &operation).ok_or(Outcome::Busy)?;
            let offset = finish_removal(machine, step, id)?;
            machine.wait_for_disks(step, waiter(count as u64, version), offset);
            Ok(())
        })?;
        self.compact_reactions_soon(ctx, stream);
        Ok(())
    }

    /// Adds the sender tombstones in a partition's inboxes to the node's index.
    pub(super) fn index_sender_tombstones(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let now = millis(ctx.now);
        let remaining_ms = ctx.config.sender_tombstones_ms(ctx.rules);
        let replica = self.of(partition).replica();
        let new = replica.map_or(Vec::new(), |replica| {
            ctx.sent.add_from(now, replica, remaining_ms)
        });
        if !new.is_empty() {
            self.effects.push_back(Effect::SenderTombstones(new));
        }
    }

    /// Removes the messages that the node's index of tombstones covers from all partitions that
    /// this node serves.
    pub fn remove_sent(&mut self, ctx: &Context<'_>) {
        self.ids().for_each(|id| self.remove_sent_from(ctx, id));
    }

    pub(super) fn remove_sent_from(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let Some((replica, _)) = self.of(partition).served() else {
            return;
        };
        let needed = ctx.sent.needed_by(replica).into_iter();
        let tombstone = |((stream, key), version)| {
            replica.put_if_newer_operation(stream, key, &Versioned::removed(version))
        };
        let operations = needed.filter_map(tombstone).collect();
        self.apply(ctx, partition, operations);
    }
}
