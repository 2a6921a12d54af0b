//! Expires a partition's old messages, IDs, low watermarks, tombstones and epochs.
//!
//! The owner sweeps its replica periodically. While the partition has anything to expire, it also
//! appends an [`Operation::Age`] every 10 minutes, or more often if retention is short. Each
//! records the time elapsed since the previous one, so all replicas agree on the age of an offset.
//!
//! A conversation's last message does not keep its epoch from expiring. Only a partition with a
//! tally retains epochs for `--conversation-age`.

use std::collections::VecDeque;

use ringpost_base::id::StreamKey;

use super::history::Offset;
use super::limits::{LOW_WATERMARK_BYTES, Millis, StreamLimits};
use super::log::PartitionLog;
use super::operation::Operation;

/// Maximum interval between two searches for expired messages.
const SWEEP_MAX_MS: Millis = 30_000;
/// Minimum interval between two searches for expired messages.
const SWEEP_MIN_MS: Millis = 100;
/// Maximum interval at which an owner records that time has passed. A change of owner loses up to
/// this much, and an idle cluster has 7 such operations a second while all partitions have
/// something to expire.
const AGE_MAX_MS: Millis = 600_000;
/// Minimum interval at which an owner records that time has passed.
const AGE_MIN_MS: Millis = 250;
/// Once half of a node's memory is used, low watermarks of empty streams may take 1/8 of it, spread
/// evenly over all partitions. Each evicted stream leaves a low watermark, so without a limit the
/// low watermarks would fill the memory that eviction frees.
const LOW_WATERMARKS_FRACTION: usize = 8;

/// How long a node remembers what is not a message. The age of messages is a limit of each stream.
#[derive(Debug, Clone, Copy)]
pub struct RetentionPolicy {
    /// Time for which duplicates of a message are recognized.
    pub ids_ms: Millis,
    /// Time for which an empty stream has a low watermark of its own.
    pub low_watermarks_ms: Millis,
    /// Time for which a tombstone is kept.
    pub tombstones_ms: Millis,
    /// Time after which the messages of every stream have expired. Epochs are kept for so long.
    pub longest_ms: Millis,
    /// Shortest time after which anything expires. It sets the interval between two sweeps.
    pub shortest_ms: Millis,
    /// Memory for all partitions of the node, in bytes.
    pub node_bytes_max: usize,
    /// Number of partitions that share this memory.
    pub partitions: usize,
}

/// The result of one search for what is too old.
#[derive(Debug)]
pub struct Sweep {
    /// Operations for the owner to append, in this order.
    pub operations: Vec<Operation>,
    /// Number of messages in inboxes that these operations drop unread.
    pub expired: usize,
}

/// What the owner of a partition remembers from one sweep to the next.
#[derive(Debug, Default)]
pub struct Retention {
    ids: OffsetSamples,
    /// Time of this owner's last [`Operation::Age`], or of its first sweep.
    aged: Option<Millis>,
    /// Time of the next sweep; 0 before the first one.
    due: Millis,
}

impl Retention {
    /// Returns true if it is time for [`Self::sweep`].
    pub fn is_due(&self, now: Millis) -> bool {
        now >= self.due
    }

    /// Finds what is too old in the owner's replica. `may_purge_tombstones` is false while a
    /// replica still has to fetch tombstones.
    pub fn sweep(
        &mut self,
        now: Millis,
        replica: &PartitionLog,
        committed: Offset,
        policy: &RetentionPolicy,
        may_purge_tombstones: bool,
        limits: impl Fn(&StreamKey) -> StreamLimits,
    ) -> Sweep {
        self.due = now + (policy.shortest_ms / 16).clamp(SWEEP_MIN_MS, SWEEP_MAX_MS);
        let mut operations = Vec::new();
        let mut expired = 0;
        for (key, stream) in replica.streams() {
            if let Some(through) = stream.expired(now, &limits(key)) {
                let unread = stream.read_by(through);
                expired += if key.is_room() { 0 } else { unread.count() };
                operations.extend(replica.drop_operation(key, through, committed));
            }
        }
        // The order must not depend on the hash map: simulations with the same seed have to run
        // alike.
        operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
        let ids = self.ids.older_than(policy.ids_ms, now, committed);
        // `ExpireIds` also ends the period in which streams count their recent messages. So a
        // replica with streams needs it even if it has no IDs.
        let ids = ids.filter(|through| {
            !replica.ids.is_empty()
                || replica.streams().len() > 0
                || replica.keyed.with_deletes(*through).next().is_some()
        });
        operations.extend(ids.map(Operation::ExpireIds));
        operations.extend(
            old_low_watermarks(replica, committed, policy).map(Operation::ExpireLowWatermarks),
        );
        let tombstones = old_tombstones(replica, policy).filter(|_| may_purge_tombstones);
        operations.extend(tombstones.map(Operation::ExpireTombstones));
        operations.extend(
            replica.expire_tallies_operations(replica.timeline.older_than(policy.tombstones_ms)),
        );
        operations.extend(old_epochs(replica, policy).map(Operation::ExpireEpochs));
        operations.extend(self.age(now, policy));
        Sweep {
            operations,
            expired,
        }
    }

    /// Returns the operation that records the time since the last one, if it is due.
    fn age(&mut self, now: Millis, policy: &RetentionPolicy) -> Option<Operation> {
        let interval =
            (policy.low_watermarks_ms.min(policy.tombstones_ms) / 4).clamp(AGE_MIN_MS, AGE_MAX_MS);
        let by_ms = now.saturating_sub(*self.aged.get_or_insert(now));
        (by_ms >= interval).then(|| {
            self.aged = Some(now);
            let longest_ms = policy.longest_ms.max(policy.tombstones_ms);
            Operation::Age { by_ms, longest_ms }
        })
    }
}

/// Returns the last low watermark of an empty stream to expire, because low watermarks are too old
/// or too many.
fn old_low_watermarks(
    replica: &PartitionLog,
    committed: Offset,
    policy: &RetentionPolicy,
) -> Option<Offset> {
    let through = replica.timeline.older_than(policy.low_watermarks_ms);
    let low_watermarks = replica.low_watermarks.values().copied();
    let old = low_watermarks
        .filter(|low_watermark| Some(*low_watermark) <= through)
        .max();
    if replica.budget.usage().total() <= policy.node_bytes_max / 2 {
        return old;
    }
    let low_watermarks_max = policy.node_bytes_max / LOW_WATERMARKS_FRACTION / LOW_WATERMARK_BYTES;
    let surplus = replica.surplus_low_watermarks(low_watermarks_max / policy.partitions);
    old.max(surplus.map(|through| through.min(committed)))
}

/// Returns the last tombstone to expire.
fn old_tombstones(replica: &PartitionLog, policy: &RetentionPolicy) -> Option<Offset> {
    let through = replica.timeline.older_than(policy.tombstones_ms);
    let last = replica.keyed.last_tombstone(through?);
    last.filter(|_| !replica.keyed.has_covered())
}

/// Returns the offset up to which epochs can be expired, if there are any. All their messages have
/// expired, in any replica, and no stream has a message for which a client could resume from a
/// position in them.
fn old_epochs(replica: &PartitionLog, policy: &RetentionPolicy) -> Option<Offset> {
    let oldest = replica.history().past().first()?.last;
    let through = replica.timeline.older_than(policy.longest_ms);
    let through = through.filter(|through| *through >= oldest)?;
    let before = replica.streams().filter_map(|(key, stream)| {
        let first = stream.entries.front()?.offset;
        // The last message of a conversation outlives its age, and so does the one that its lists
        // show. They must not keep their epochs forever.
        let last = stream.entries.back()?;
        let is_pinned = stream.entries.len() <= 1 + usize::from(last.message.is_silent())
            && last.offset <= through
            && replica.is_conversation(key);
        (!is_pinned).then(|| stream.low_watermark.min(first).saturating_sub(1))
    });
    before
        .chain([through])
        .min()
        .filter(|offset| *offset >= oldest)
}

/// Samples of the time at which the owner had reached an offset, to find the operations that are
/// older than a short age. Unlike the partition's [`super::Timeline`] they need no operations, and
/// each owner starts over.
#[derive(Debug, Default)]
struct OffsetSamples(VecDeque<(Millis, Offset)>);

impl OffsetSamples {
    /// Returns the last operation that has reached this age since the previous call. Also records
    /// that the owner has reached `end`, at most four times in each period of `age`, which is
    /// precise enough.
    fn older_than(&mut self, age: Millis, now: Millis, end: Offset) -> Option<Offset> {
        let newest = self.0.back();
        if newest.is_none_or(|(at, last)| *at + age / 4 <= now && *last < end) {
            self.0.push_back((now, end));
        }
        let old = self.0.iter().take_while(|(at, _)| *at + age <= now).count();
        self.0.drain(..old).next_back().map(|(_, offset)| offset)
    }
}

#[cfg(test)]
mod tests;
