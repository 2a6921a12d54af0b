//! The journal: a queue of replica changes waiting to be written to disk.
//!
//! Replaying the changes in order rebuilds the same replicas. If the disk falls behind, the journal
//! applies backpressure in stages to senders, transfers and replication.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;

use super::history::{Offset, ReplicaExtent};
use super::keyed::Value;
use super::limits::Millis;
use super::message::Message;
use super::operation::Operation;
use super::retained::RetainedOperation;
use super::snapshot::Chunk;

/// Identifies a replica among all that a node has ever had.
pub type ReplicaId = u64;

/// One change of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaChange {
    /// The replica begins. It is empty.
    Begin,
    /// The replica's history or its gap has changed.
    Head(ReplicaExtent),
    /// The replica has applied an operation.
    Apply {
        now: Millis,
        operation: Operation,
        /// The last operation that the replica knew to be committed.
        committed: Offset,
    },
    /// Part of a complete replica: operations that the replica has already applied, and keeps for
    /// other replicas.
    Retained(Vec<RetainedOperation>),
    /// The replica has received a chunk of another node's replica.
    Add {
        /// Time when the chunk arrived.
        now: Millis,
        chunk: Chunk,
    },
    /// Part of a complete replica: some of its content. The replica has no history, and so counts
    /// for nothing, until the [`Self::Head`] that follows.
    Part {
        /// Time when the replica was cut into parts.
        now: Millis,
        /// Adds to the parts before it: a long stream continues here, and `meta` has some of the
        /// low watermarks.
        chunk: Chunk,
    },
    /// The replica is deleted.
    End,
}

/// Changes of one partition that are written together: a record on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalRecord {
    /// The wall clock at the moment when the writing process's own clock was 0, in milliseconds
    /// since the Unix epoch. A later process converts the times in the changes with it.
    pub clock: u64,
    pub partition: PartitionId,
    pub location: RecordLocation,
    /// The changes in their order, each with its replica.
    pub all: Vec<(ReplicaId, ReplicaChange)>,
}

/// Whether a record belongs to the journal or to a checkpoint, and where in it. A node numbers the
/// changes of each partition, so it notices when a record is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordLocation {
    /// The record continues the partition after so many changes.
    Journal { after: u64 },
    /// The record is a part of a checkpoint: all replicas of the partition, as they were after so
    /// many changes.
    Checkpoint {
        after: u64,
        /// Counts the parts from 0.
        part: u32,
        is_last: bool,
    },
}

impl ReplicaChange {
    /// Returns the approximate size in memory and on disk, in bytes.
    pub(super) fn size(&self) -> usize {
        let content = match self {
            Self::Apply { operation, .. } => operation.size(),
            Self::Retained(all) => all.iter().map(|retained| retained.operation.size()).sum(),
            Self::Add { chunk, .. } | Self::Part { chunk, .. } => chunk.size(),
            Self::Head(extent) => size_of_val(&*extent.history.0),
            Self::Begin | Self::End => 0,
        };
        size_of::<Queued>() + content
    }

    /// Returns true if this change may remove content that older records still have. Those records
    /// then have to be erased from the disk.
    pub fn may_erase(&self) -> bool {
        match self {
            Self::Apply { operation, .. } => match operation.plain() {
                // Reads are frequent, and replace nothing that has to leave the disk.
                Operation::Put { state, .. } => !matches!(
                    state.value,
                    Value::Member(_) | Value::Tally(_) | Value::Indexed
                ),
                Operation::Drop { .. }
                | Operation::Compact { .. }
                | Operation::Evict { .. }
                | Operation::Settle { .. }
                | Operation::ExpireTombstones(_) => true,
                Operation::Append { .. }
                | Operation::Change { .. }
                | Operation::Read { .. }
                | Operation::Recount { .. }
                | Operation::RememberId(..)
                | Operation::ExpireIds(_)
                | Operation::ExpireLowWatermarks(_)
                | Operation::ExpireEpochs(_)
                | Operation::Age { .. }
                | Operation::Reported(_)
                | Operation::Notified(_)
                | Operation::SkipTo(_)
                | Operation::Barrier => false,
            },
            Self::Add { .. } | Self::End => true,
            Self::Begin | Self::Head(_) | Self::Retained(_) | Self::Part { .. } => false,
        }
    }
}

const MIB: usize = 1024 * 1024;
/// Changes are written at once when so many bytes wait.
const URGENT_BYTES: usize = 2 * MIB;
/// When so many bytes wait, the writer is *behind*: each sender may add only [`SENDER_BYTES`]
/// between two writes.
const BEHIND_BYTES: usize = 8 * MIB;
/// Bytes that one sender may add between two writes while the writer is behind.
const SENDER_BYTES: usize = 64 * 1024;
/// When so many bytes wait, transfers of replicas are limited to [`TRANSFER_BYTES`]. A flood from a
/// single sender does not reach this limit.
const TRANSFERS_WAIT_BYTES: usize = 16 * MIB;
/// Bytes that transfers may still request between two writes. If they got nothing, a steady load
/// could stop them forever.
const TRANSFER_BYTES: usize = MIB;
/// When so many bytes wait, a replica acknowledges only what is written. That slows the senders at
/// other owners.
const ACKS_WAIT_BYTES: usize = 24 * MIB;
/// When so many bytes wait, an owner takes no new message.
const SENDERS_WAIT_BYTES: usize = 32 * MIB;
/// When so many bytes wait, a replica takes no operation. Only an owner's upkeep and a change of
/// owner can add more.
const FULL_BYTES: usize = 48 * MIB;

/// Collects the changes of all replicas of a node until they are written.
///
/// If the writer falls behind, the journal slows down whatever causes changes, and drops nothing.
/// Only while the disk has failed is the journal *suspended*: it counts changes and drops them, and
/// later checkpoints replace them.
#[derive(Debug, Default)]
pub struct Journal {
    queue: Mutex<ChangeQueue>,
    /// Highest ID that a replica has got.
    pub(super) last_replica_id: AtomicU64,
    /// Number of changes so far. This and `bytes` change only under the lock of `queue`.
    count: AtomicU64,
    /// Size of the changes that wait.
    bytes: AtomicUsize,
    /// Bytes that transfers have requested since the last write.
    requested: AtomicUsize,
    /// See [`Self::written`].
    written: AtomicU64,
    /// True if messages are accepted only when they are on disk.
    pub is_strict: bool,
    is_urgent: AtomicBool,
    has_failed: AtomicBool,
    /// See [`Self::require_disk`].
    is_disk_required: AtomicBool,
}

#[derive(Debug, Default)]
struct ChangeQueue {
    /// Bounded by the limits above.
    changes: VecDeque<Queued>,
    /// The [`Journal::count`] at the end of `changes`.
    through: u64,
    /// Indexed by partition. It grows up to the highest partition that has had a change.
    partitions: Vec<ChangeCounter>,
    /// A constant that is added to the numbers of all partitions; see [`Journal::continue_after`].
    skipped: u64,
    /// Bytes that each sender has added since the last write, while the writer was behind.
    senders: HashMap<Box<str>, usize>,
    is_suspended: bool,
    is_closed: bool,
}

#[derive(Debug)]
struct Queued {
    partition: PartitionId,
    /// Number of the partition's changes before this one.
    after: u64,
    replica: ReplicaId,
    change: ReplicaChange,
}

#[derive(Debug, Default, Clone, Copy)]
struct ChangeCounter {
    changes: u64,
    /// True if there was a change since [`Journal::take_changed`].
    has_changed: bool,
}

impl ChangeQueue {
    fn counter(&mut self, partition: PartitionId) -> &mut ChangeCounter {
        if self.partitions.len() <= partition.get() {
            self.partitions
                .resize(partition.get() + 1, ChangeCounter::default());
        }
        &mut self.partitions[partition.get()]
    }

    fn number(&mut self, partition: PartitionId) -> u64 {
        self.skipped.wrapping_add(self.counter(partition).changes)
    }
}

/// The oldest changes of a [`Journal`], on their way to the disk.
#[derive(Debug)]
pub struct JournalBatch {
    /// One record for each partition that has changed.
    pub records: Vec<JournalRecord>,
    /// The [`Journal::count`] after these changes.
    pub count: u64,
    /// True if more changes wait.
    pub has_more: bool,
}

impl Journal {
    /// Creates an empty journal. See [`Self::is_strict`].
    pub fn new(is_strict: bool) -> Self {
        Self {
            is_strict,
            ..Self::default()
        }
    }

    // ---- for the partitions ----------------------------------------------------------------------

    /// Returns the number of changes so far. To wait for the disk, a caller remembers this number
    /// until [`Self::written`] reaches it.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the [`Self::count`] up to which nothing has to wait for the disk. These changes are
    /// on disk, unless it has failed and the node continues from memory.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Asks for the waiting changes to be written at once; see [`Self::take_flush_request`].
    pub fn request_flush(&self) {
        self.is_urgent.store(true, Ordering::Release);
    }

    /// Returns true if the changes that wait must be written at once.
    pub fn take_flush_request(&self) -> bool {
        let has_waiters = self.is_strict && self.count() > self.written();
        let is_urgent = self.is_urgent.load(Ordering::Relaxed);
        has_waiters || (is_urgent && self.is_urgent.swap(false, Ordering::AcqRel))
    }

    /// Returns true from a failure of the disk until the disk has all replicas again. During that
    /// time, [`Self::written`] does not prove that a change is on disk.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Returns true if no message can be accepted, because the disk has failed.
    pub fn rejects(&self) -> bool {
        self.has_failed() && (self.is_strict || self.is_disk_required.load(Ordering::Acquire))
    }

    /// Returns true if so much waits that senders are slowed down.
    pub fn is_behind(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= BEHIND_BYTES
    }

    /// Returns true if the next chunks of replicas have to wait.
    pub fn delays_transfers(&self) -> bool {
        let is_within_quota =
            self.requested.load(Ordering::Relaxed) < TRANSFER_BYTES && !self.is_full();
        !is_within_quota && self.bytes.load(Ordering::Relaxed) >= TRANSFERS_WAIT_BYTES
    }

    /// Counts a requested chunk of about this size in the quota of transfers.
    pub fn count_chunk(&self, bytes: usize) {
        self.requested.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns true if a replica may acknowledge only what is written.
    pub fn delays_acks(&self) -> bool {
        self.is_strict || self.rejects() || self.bytes.load(Ordering::Relaxed) >= ACKS_WAIT_BYTES
    }

    /// Returns true if a replica has to ignore the operations of its owner, and catch up later.
    pub fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= FULL_BYTES
    }

    /// Returns true if an owner may accept this message now, and counts it in its sender's quota.
    /// So a slow disk delays only the senders that send much.
    pub fn admits(&self, message: &Message) -> bool {
        if !self.is_behind() {
            return true;
        }
        if self.bytes.load(Ordering::Relaxed) >= SENDERS_WAIT_BYTES {
            return false;
        }
        let mut queue = locked(&self.queue);
        let added = queue.senders.entry(message.from().into()).or_default();
        let is_within_quota = *added < SENDER_BYTES;
        if is_within_quota {
            *added += size_of::<Queued>() + message.size();
        }
        is_within_quota
    }

    // ---- for the writer --------------------------------------------------------------------------

    /// Takes the oldest changes, until they have `bytes_max` bytes. `clock` is for
    /// [`JournalRecord::clock`].
    pub fn take(&self, bytes_max: usize, clock: u64) -> JournalBatch {
        let mut queue = locked(&self.queue);
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max
            && let Some(queued) = queue.changes.pop_front()
        {
            bytes += queued.change.size();
            taken.push(queued);
        }
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        // Each write renews the quotas of senders and of transfers.
        queue.senders = HashMap::new();
        self.requested.store(0, Ordering::Relaxed);
        let left = queue.changes.len();
        // Give back the memory that a burst has taken.
        if left == 0 {
            queue.changes.shrink_to(URGENT_BYTES / size_of::<Queued>());
        }
        let count = queue.through - left as u64;
        drop(queue);
        let mut records = BTreeMap::new();
        for queued in taken {
            let record = records
                .entry(queued.partition)
                .or_insert_with(|| JournalRecord {
                    clock,
                    partition: queued.partition,
                    location: RecordLocation::Journal {
                        after: queued.after,
                    },
                    all: Vec::new(),
                });
            record.all.push((queued.replica, queued.change));
        }
        JournalBatch {
            records: records.into_values().collect(),
            count,
            has_more: left > 0,
        }
    }

    /// Returns the partitions that have changed since the last call, also by changes that were
    /// dropped.
    pub fn take_changed(&self) -> Vec<PartitionId> {
        let mut queue = locked(&self.queue);
        let all = (0..=u16::MAX).zip(&mut queue.partitions);
        all.filter_map(|(id, counter)| {
            std::mem::take(&mut counter.has_changed).then_some(PartitionId(id))
        })
        .collect()
    }

    /// Raises [`Self::written`].
    pub fn set_written(&self, count: u64) {
        self.written.fetch_max(count, Ordering::AcqRel);
    }

    /// Records whether the disk has failed; see [`Self::rejects`].
    pub fn set_failed(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Ordering::Release);
    }

    /// Makes a node with a failed disk reject messages even if the journal is not strict. This is
    /// needed if the directory is marked as intact and that mark cannot be removed: the next
    /// process would take itself for in sync, although it lacks these messages.
    pub fn require_disk(&self, is_required: bool) {
        self.is_disk_required.store(is_required, Ordering::Release);
    }

    /// Drops the changes that wait, and all further ones until [`Self::resume`], because the disk
    /// has failed.
    pub fn suspend(&self) {
        let mut queue = locked(&self.queue);
        queue.through -= queue.changes.len() as u64;
        (queue.changes, queue.is_suspended) = (VecDeque::new(), true);
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// Returns true between [`Self::suspend`] and [`Self::resume`].
    pub fn is_suspended(&self) -> bool {
        locked(&self.queue).is_suspended
    }

    /// Collects changes again. Returns true if the journal was suspended. Then nothing that is
    /// taken counts as written until each partition of [`Self::take_changed`] has a new checkpoint.
    pub fn resume(&self) -> bool {
        let mut queue = locked(&self.queue);
        let was_suspended = std::mem::take(&mut queue.is_suspended);
        if was_suspended {
            queue.through = self.count();
        }
        was_suspended
    }

    /// Drops all later changes, because the node ends. They never count as written.
    pub fn close(&self) {
        locked(&self.queue).is_closed = true;
    }

    // ---- for the store ---------------------------------------------------------------------------

    /// Continues the numbers of an earlier process, and leaves out `skipped` numbers in every
    /// partition.
    pub(super) fn continue_after(
        &self,
        numbers: impl Iterator<Item = (PartitionId, u64)>,
        skipped: u64,
    ) {
        let mut queue = locked(&self.queue);
        queue.skipped = skipped;
        numbers.for_each(|(partition, number)| queue.counter(partition).changes = number);
    }

    /// Returns the number of a partition's changes so far.
    pub(super) fn number(&self, partition: PartitionId) -> u64 {
        locked(&self.queue).number(partition)
    }

    fn add(&self, partition: PartitionId, replica: ReplicaId, change: ReplicaChange) {
        let size = change.size();
        let mut queue = locked(&self.queue);
        // A change is numbered even if it is dropped below, so that a replay notices that it is
        // missing.
        let after = queue.number(partition);
        let counter = queue.counter(partition);
        (counter.changes, counter.has_changed) = (counter.changes.wrapping_add(1), true);
        let count = self.count.fetch_add(1, Ordering::AcqRel) + 1;
        if queue.is_suspended || queue.is_closed {
            return;
        }
        queue.through = count;
        queue.changes.push_back(Queued {
            partition,
            after,
            replica,
            change,
        });
        if self.bytes.fetch_add(size, Ordering::Relaxed) + size >= URGENT_BYTES {
            self.request_flush();
        }
    }
}

/// The handle by which one replica writes to the journal.
#[derive(Debug)]
pub(crate) struct Recorder {
    pub(super) journal: Arc<Journal>,
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
}

impl Recorder {
    /// Gives a new replica its ID.
    pub(super) fn new(journal: &Arc<Journal>, partition: PartitionId) -> Self {
        Self {
            journal: Arc::clone(journal),
            partition,
            replica: journal.last_replica_id.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    /// Adds a change of the replica to the journal.
    pub fn add(&self, change: ReplicaChange) {
        self.journal.add(self.partition, self.replica, change);
    }
}

#[cfg(test)]
mod tests;
