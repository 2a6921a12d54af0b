//! The journal: a queue of replica changes waiting to be written to disk.
//!
//! Replaying the changes in order rebuilds the same replicas. If the disk falls behind, the journal
//! applies backpressure in stages to writes, transfers and replication.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::DiskSync;
use ringpost_map::epoch::Offset;

use crate::durability::{ByDurability, Durability};
use crate::history::ReplicaExtent;
use crate::retained::RetainedOperation;
use crate::state_machine::{Chunk, Millis, Operation, StateMachine};

/// Identifies a replica among all those that a node has ever held.
pub type ReplicaId = u64;

pub type ChangeOf<S> = ReplicaChange<<S as StateMachine>::Operation, <S as StateMachine>::Chunk>;
pub type RecordOf<S> = JournalRecord<<S as StateMachine>::Operation, <S as StateMachine>::Chunk>;

/// One change to one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaChange<O, C> {
    /// The replica was created, and is empty.
    Begin,
    /// The replica's history or gap changed.
    Head(ReplicaExtent),
    /// The replica applied an operation.
    Apply {
        now: Millis,
        operation: O,
        /// The replica's commit offset at the time.
        committed: Offset,
    },
    /// Part of a full copy: operations that the replica has already applied, and retains for other
    /// replicas.
    Retained(Vec<RetainedOperation<O>>),
    /// The replica installed a snapshot chunk from another node.
    Add {
        /// When the chunk arrived.
        now: Millis,
        chunk: C,
    },
    /// Part of a full copy: a piece of the state. The replica has no history, and is therefore
    /// ignored, until the [`Self::Head`] that follows.
    Part {
        /// When the copy was taken.
        now: Millis,
        /// One of the parts from [`StateMachine::checkpoint`].
        chunk: C,
    },
    /// The replica was deleted.
    End,
}

/// A record on disk, which holds changes to one partition that are written together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalRecord<O, C> {
    /// The Unix time in ms at which the writing process's monotonic clock was 0. A later process
    /// uses it to convert the times in the changes.
    pub clock: u64,
    pub partition: PartitionId,
    pub location: RecordLocation,
    /// The changes in order, each with its replica.
    pub all: Vec<(ReplicaId, ReplicaChange<O, C>)>,
}

/// A record's place in the journal or in a checkpoint. Each partition's changes are numbered, so
/// that a missing record can be detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordLocation {
    /// The record follows the partition's first `after` changes.
    Journal { after: u64 },
    /// The record is part of a checkpoint, which captures all of the partition's replicas as of its
    /// first `after` changes.
    Checkpoint {
        after: u64,
        /// Starts at 0.
        part: u32,
        is_last: bool,
    },
}

impl<O: Operation, C: Chunk> ReplicaChange<O, C> {
    /// Returns the approximate size in memory and on disk, in bytes.
    pub(super) fn size(&self) -> usize {
        let content = match self {
            Self::Apply { operation, .. } => operation.size(),
            Self::Retained(all) => all.iter().map(|retained| retained.operation.size()).sum(),
            Self::Add { chunk, .. } | Self::Part { chunk, .. } => chunk.size(),
            Self::Head(extent) => size_of_val(&*extent.history.0),
            Self::Begin | Self::End => 0,
        };
        size_of::<Queued<O, C>>() + content
    }

    /// Returns whether this change may delete content that earlier records contain, in which case
    /// those records must be erased from the disk.
    pub fn may_erase(&self) -> bool {
        match self {
            Self::Apply { operation, .. } => operation.may_erase(),
            Self::Add { .. } | Self::End => true,
            Self::Begin | Self::Head(_) | Self::Retained(_) | Self::Part { .. } => false,
        }
    }
}

const MIB: usize = 1024 * 1024;
/// Backlog at which changes are written immediately.
const URGENT_BYTES: usize = 2 * MIB;
/// Backlog at which the disk is *behind*, and each caller is limited to [`SENDER_BYTES`].
const BEHIND_BYTES: usize = 8 * MIB;
/// Each caller's quota between two disk writes while the disk is behind.
const SENDER_BYTES: usize = 64 * 1024;
/// Backlog at which transfers are limited to [`TRANSFER_BYTES`]. A flood from a single caller does
/// not reach it.
const TRANSFERS_WAIT_BYTES: usize = 16 * MIB;
/// The quota of all transfers between two disk writes. Without it, a steady load could starve them.
const TRANSFER_BYTES: usize = MIB;
/// Backlog at which an owner rejects new writes.
const SENDERS_WAIT_BYTES: usize = 32 * MIB;
/// Backlog at which a follower drops incoming operations. Beyond it, only an owner's background
/// work and ownership changes add to the journal.
const FULL_BYTES: usize = 48 * MIB;

/// Queues the changes to all of a node's replicas until they are written.
///
/// If the disk falls behind, the journal applies backpressure and drops nothing. If the disk fails,
/// the journal is *suspended*: it counts changes but drops them, and later checkpoints replace
/// them.
#[derive(Debug)]
pub struct Journal<S: StateMachine> {
    queue: Mutex<ChangeQueue<S::Operation, S::Chunk>>,
    pub(super) last_replica_id: AtomicU64,
    /// The number of changes so far. This and `bytes` are modified only while `queue` is locked.
    count: AtomicU64,
    /// The size of the backlog.
    bytes: AtomicUsize,
    /// The bytes that transfers have requested since the last disk write.
    requested: AtomicUsize,
    /// See [`Self::reached`].
    reached: ByDurability<AtomicU64>,
    /// See [`Self::request`].
    is_requested: ByDurability<AtomicBool>,
    /// `--sync`.
    pub sync: DiskSync,
    has_failed: AtomicBool,
}

#[derive(Debug)]
struct ChangeQueue<O, C> {
    /// Bounded by the limits above.
    changes: VecDeque<Queued<O, C>>,
    /// The [`Journal::count`] at the end of `changes`.
    through: u64,
    /// Indexed by partition, and grown on demand.
    partitions: Vec<ChangeCounter>,
    /// Added to the change numbers of all partitions. See [`Journal::continue_after`].
    skipped: u64,
    /// The bytes that each caller has added since the last disk write, while the disk was behind.
    senders: HashMap<Box<str>, usize>,
    is_suspended: bool,
    is_closed: bool,
}

#[derive(Debug)]
struct Queued<O, C> {
    partition: PartitionId,
    /// The number of earlier changes to the partition.
    after: u64,
    replica: ReplicaId,
    change: ReplicaChange<O, C>,
}

#[derive(Debug, Default, Clone, Copy)]
struct ChangeCounter {
    changes: u64,
    /// The partition has changed since the last [`Journal::take_changed`].
    has_changed: bool,
}

impl<O, C> ChangeQueue<O, C> {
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

/// The oldest changes of a [`Journal`], taken for writing.
#[derive(Debug)]
pub struct JournalBatch<S: StateMachine> {
    /// One record per changed partition.
    pub records: Vec<RecordOf<S>>,
    /// The [`Journal::count`] after these changes.
    pub count: u64,
    /// More changes are still queued.
    pub has_more: bool,
}

impl<S: StateMachine> Journal<S> {
    /// Creates an empty journal.
    pub fn new(sync: DiskSync) -> Self {
        let queue = ChangeQueue {
            changes: VecDeque::new(),
            through: 0,
            partitions: Vec::new(),
            skipped: 0,
            senders: HashMap::new(),
            is_suspended: false,
            is_closed: false,
        };
        Self {
            queue: Mutex::new(queue),
            last_replica_id: AtomicU64::new(0),
            count: AtomicU64::new(0),
            bytes: AtomicUsize::new(0),
            requested: AtomicUsize::new(0),
            reached: ByDurability::default(),
            is_requested: ByDurability::default(),
            sync,
            has_failed: AtomicBool::new(false),
        }
    }

    // ---- Partition interface --------------------------------------------------------------------

    /// Returns the number of changes so far.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns the [`Self::count`] through which all changes have reached `level`.
    pub fn reached(&self, level: Durability) -> u64 {
        self.reached[level].load(Ordering::Acquire)
    }

    /// Returns whether all changes so far have reached `level`.
    pub fn is_all(&self, level: Durability) -> bool {
        self.count() <= self.reached(level)
    }

    /// Asks for the changes so far to reach `level` without delay. See [`Self::take_request`].
    pub fn request(&self, level: Durability) {
        self.is_requested[level].store(true, Ordering::Release);
    }

    /// Returns whether `level` has been [requested](Self::request), and clears the request.
    pub fn take_request(&self, level: Durability) -> bool {
        let is_requested = &self.is_requested[level];
        is_requested.load(Ordering::Relaxed) && is_requested.swap(false, Ordering::AcqRel)
    }

    /// Returns whether the disk has failed and does not have all replicas again yet. During that
    /// time, the node rejects writes.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Returns whether the backlog is large enough for callers to be throttled.
    pub fn is_behind(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= BEHIND_BYTES
    }

    /// Returns whether requests for snapshot chunks must wait.
    pub fn delays_transfers(&self) -> bool {
        let is_within_quota =
            self.requested.load(Ordering::Relaxed) < TRANSFER_BYTES && !self.is_full();
        !is_within_quota && self.bytes.load(Ordering::Relaxed) >= TRANSFERS_WAIT_BYTES
    }

    /// Charges a requested chunk of about `bytes` to the transfer quota.
    pub fn count_chunk(&self, bytes: usize) {
        self.requested.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns whether a follower must drop its owner's operations and catch up later.
    pub fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= FULL_BYTES
    }

    /// Returns whether an owner may accept a write of `bytes` now, and if so, charges it to the
    /// quota of `sender`. A slow disk thus delays only the heaviest callers.
    pub fn admits(&self, sender: &str, bytes: usize) -> bool {
        if !self.is_behind() {
            return true;
        }
        if self.bytes.load(Ordering::Relaxed) >= SENDERS_WAIT_BYTES {
            return false;
        }
        let mut queue = locked(&self.queue);
        let added = queue.senders.entry(sender.into()).or_default();
        let is_within_quota = *added < SENDER_BYTES;
        if is_within_quota {
            *added += size_of::<Queued<S::Operation, S::Chunk>>() + bytes;
        }
        is_within_quota
    }

    // ---- Disk writer interface ------------------------------------------------------------------

    /// Takes the oldest changes, stopping once their size reaches `bytes_max`. `clock` becomes
    /// [`JournalRecord::clock`].
    pub fn take(&self, bytes_max: usize, clock: u64) -> JournalBatch<S> {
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
        // Each disk write resets the quotas of callers and transfers.
        queue.senders = HashMap::new();
        self.requested.store(0, Ordering::Relaxed);
        let left = queue.changes.len();
        // Release the capacity left over from a burst.
        if left == 0 {
            queue
                .changes
                .shrink_to(URGENT_BYTES / size_of::<Queued<S::Operation, S::Chunk>>());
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

    /// Returns the partitions that have changed since the last call, counting dropped changes.
    pub fn take_changed(&self) -> Vec<PartitionId> {
        let mut queue = locked(&self.queue);
        let all = (0..=u16::MAX).zip(&mut queue.partitions);
        all.filter_map(|(id, counter)| {
            std::mem::take(&mut counter.has_changed).then_some(PartitionId(id))
        })
        .collect()
    }

    /// Advances [`Self::reached`] for `level`, and first for the level that it implies.
    pub fn set_reached(&self, level: Durability, count: u64) {
        for level in [Durability::Written, level] {
            self.reached[level].fetch_max(count, Ordering::AcqRel);
        }
    }

    /// Sets [`Self::has_failed`].
    pub fn set_failed(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Ordering::Release);
    }

    /// Drops the backlog and all further changes until [`Self::resume`], after a disk failure.
    pub fn suspend(&self) {
        let mut queue = locked(&self.queue);
        queue.through -= queue.changes.len() as u64;
        (queue.changes, queue.is_suspended) = (VecDeque::new(), true);
        self.bytes.store(0, Ordering::Relaxed);
    }

    pub fn is_suspended(&self) -> bool {
        locked(&self.queue).is_suspended
    }

    /// Resumes queueing changes, and returns whether the journal was suspended. If it was, no
    /// change counts as written until every partition from [`Self::take_changed`] has a new
    /// checkpoint.
    pub fn resume(&self) -> bool {
        let mut queue = locked(&self.queue);
        let was_suspended = std::mem::take(&mut queue.is_suspended);
        if was_suspended {
            queue.through = self.count();
        }
        was_suspended
    }

    /// Drops all further changes, for shutdown. They never count as written.
    pub fn close(&self) {
        locked(&self.queue).is_closed = true;
    }

    // ---- Replay and recording -------------------------------------------------------------------

    /// Continues the change numbers of a previous process, skipping `skipped` numbers in every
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

    /// Returns the number of changes to a partition so far.
    pub(super) fn number(&self, partition: PartitionId) -> u64 {
        locked(&self.queue).number(partition)
    }

    fn add(&self, partition: PartitionId, replica: ReplicaId, change: ChangeOf<S>) {
        let size = change.size();
        let mut queue = locked(&self.queue);
        // Number the change even if it is dropped below, so that replay detects the gap.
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
            self.request(Durability::Written);
        }
    }
}

/// The handle through which one replica writes to the journal.
#[derive(Debug)]
pub(crate) struct Recorder<S: StateMachine> {
    pub(super) journal: Arc<Journal<S>>,
    pub(super) partition: PartitionId,
    pub(super) replica: ReplicaId,
}

impl<S: StateMachine> Recorder<S> {
    /// Allocates an ID for a new replica.
    pub(super) fn new(journal: &Arc<Journal<S>>, partition: PartitionId) -> Self {
        Self {
            journal: Arc::clone(journal),
            partition,
            replica: journal.last_replica_id.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    pub fn add(&self, change: ChangeOf<S>) {
        self.journal.add(self.partition, self.replica, change);
    }
}
