//! [`Replica`], which pairs a [`StateMachine`] with its position in the partition's history.

use std::ops::Deref;
use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::{EpochId, Offset};

use crate::history::{History, ReplicaExtent};
use crate::journal::{
    ChangeOf, Journal, JournalRecord, RecordLocation, RecordOf, Recorder, ReplicaChange,
};
use crate::retained::{RetainedOperation, RetainedOperations};
use crate::snapshot::ResumePoint;
use crate::state_machine::{Applied, Chunk as _, CursorOf, Millis, Operation as _, StateMachine};

/// Target size of a checkpoint part. The item that reaches this size is still included.
pub const PART_BYTES: usize = 256 * 1024;
/// Maximum number of operations in one [`ReplicaChange::Retained`].
const RETAINED_PER_CHANGE_MAX: usize = 16;

/// One node's copy of a partition. It dereferences to its state.
///
/// A replica retains only its most recent operations, so one that falls further behind catches up
/// from a snapshot. If the node has a data directory, every change is also added to the journal.
#[derive(Debug)]
pub struct Replica<S: StateMachine> {
    state: S,
    extent: ReplicaExtent,
    retained: RetainedOperations<S::Operation>,
    /// How much of the gap has been backfilled, if there is one.
    resume_point: Option<ResumePoint<CursorOf<S>>>,
    recorder: Option<Recorder<S>>,
}

impl<S: StateMachine> Replica<S> {
    /// Creates an empty replica. It accepts operations once it has an epoch, which it gets by being
    /// [opened](Self::open) or by following an owner.
    pub fn new(environment: &S::Environment) -> Self {
        Self {
            state: S::new(environment),
            extent: ReplicaExtent::default(),
            retained: RetainedOperations::new(),
            resume_point: None,
            recorder: None,
        }
    }

    /// Gives mutable access to the state. Changes made this way are neither replicated nor
    /// persisted, so they must be limited to hints that are safe to lose.
    pub fn local_state_mut(&mut self) -> &mut S {
        &mut self.state
    }

    pub fn extent(&self) -> &ReplicaExtent {
        &self.extent
    }

    /// Returns the point from which an interrupted backfill resumes.
    pub fn resume_point(&self) -> Option<&ResumePoint<CursorOf<S>>> {
        self.resume_point.as_ref()
    }

    /// Returns the offset of the last operation.
    pub fn end(&self) -> Offset {
        self.extent.history.end()
    }

    pub fn history(&self) -> &History {
        &self.extent.history
    }

    /// Returns whether the replica has no gap.
    pub fn is_complete(&self) -> bool {
        !self.extent.has_gap()
    }

    /// Returns the retained operations after `offset`. See [`Self::retained_from`].
    pub fn retained_after(
        &self,
        offset: Offset,
    ) -> impl Iterator<Item = &RetainedOperation<S::Operation>> {
        self.retained.after(offset)
    }

    /// Returns the offset after which the replica retains every operation. It retains those that it
    /// does not know to be committed and, while it has a gap, up to 4 MiB of committed ones.
    pub fn retained_from(&self) -> Offset {
        let oldest = self.retained.after(0).next();
        oldest.map_or(self.end(), |retained| retained.before)
    }

    /// Returns whether the replica has a gap and still retains every operation after it.
    pub fn retains_all_after_gap(&self) -> bool {
        self.retained_from() + 1 == self.extent.tail
    }

    /// Returns the approximate size of the retained operations.
    pub fn retained_bytes(&self) -> usize {
        self.retained.bytes()
    }

    /// Returns the operations after `committed` that [block reads](crate::Operation::blocks_reads),
    /// with their offsets.
    pub fn blocking_reads(
        &self,
        committed: Offset,
    ) -> impl Iterator<Item = (&S::Operation, Offset)> {
        self.retained_after(committed)
            .filter(|retained| retained.operation.blocks_reads())
            .map(|retained| {
                (
                    &retained.operation,
                    retained.operation.offset_after(retained.before),
                )
            })
    }

    /// Replaces the history or the gap. The retained operations are dropped if the end changes.
    pub fn set_extent(&mut self, extent: ReplicaExtent) {
        debug_assert!(!extent.has_gap() || extent.complete_through < extent.tail);
        if extent.history.end() != self.end() {
            self.retained = RetainedOperations::new();
        }
        self.resume_point.take_if(|_| !extent.has_gap());
        self.retained.trim(extent.has_gap());
        self.extent = extent;
        self.record_change(|| ReplicaChange::Head(self.extent.clone()));
    }

    /// Starts an epoch as its owner, unless the replica is already in that epoch. `lossy` marks it
    /// as following a loss. Any gap is closed, and the data in it is lost.
    pub fn open(&mut self, epoch: EpochId, lossy: bool) {
        let mut extent = self.extent.clone();
        if extent.history.position(0).epoch != epoch {
            extent.history.open(epoch, lossy);
            if extent.has_gap() {
                // Another node may have a complete replica with the same end, and thus more data.
                // Skipping an offset puts that replica behind the loss, so that it is reset instead
                // of being considered identical.
                extent.history.skip_offset();
            }
        }
        extent.fill();
        self.set_extent(extent);
    }

    /// Marks the replica as complete after a backfill.
    pub fn fill(&mut self) {
        let mut extent = self.extent.clone();
        extent.fill();
        self.set_extent(extent);
    }

    /// Advances the end to `start` in a history that extends this replica's. The skipped operations
    /// become its gap.
    pub fn skip_to(&mut self, history: &History, start: Offset) {
        debug_assert!(self.end() < start && self.history().is_prefix_of(history));
        self.set_extent(ReplicaExtent {
            history: history.through(start),
            complete_through: self.extent.complete_through,
            tail: start + 1,
        });
    }

    /// Applies those of another replica's operations that follow this replica's end, and enters the
    /// epoch of the next operation. This replica's history must be a prefix of `history`.
    pub fn continue_with(
        &mut self,
        now: Millis,
        history: &History,
        all: &[RetainedOperation<S::Operation>],
    ) {
        debug_assert!(self.history().is_prefix_of(history));
        self.enter(history);
        for retained in all {
            if retained.before == self.end() && retained.before < history.end() {
                self.apply(now, &retained.operation);
                self.enter(history);
            }
        }
    }

    /// Catches up with a later replica of the same history by applying its retained operations. If
    /// they do not reach back far enough, this replica is left with a gap before them.
    pub fn catch_up_with(&mut self, now: Millis, later: &Self) {
        if self.end() < later.retained_from() {
            self.skip_to(later.history(), later.retained_from());
        }
        let retained: Vec<_> = later.retained_after(self.end()).cloned().collect();
        self.continue_with(now, later.history(), &retained);
        self.commit(later.retained.committed);
    }

    /// Records the empty epochs at the end of `history`, if this replica is ahead of it. See
    /// [`History::with_empty_epochs_of`].
    pub(super) fn keep_empty_epochs(&mut self, history: &History) {
        if let Some(history) = self.history().with_empty_epochs_of(history) {
            self.set_extent(ReplicaExtent {
                history,
                ..self.extent
            });
        }
    }

    /// Adopts `history` through this replica's end if the next operation is in a different epoch.
    fn enter(&mut self, history: &History) {
        let end = self.end();
        let next = history.0.iter().rfind(|epoch| epoch.first <= end + 1);
        if next.is_some_and(|next| next.id != self.history().position(end).epoch) {
            self.set_extent(ReplicaExtent {
                history: history.through(end),
                ..self.extent
            });
        }
    }

    /// Advances the commit offset, and drops the operations that no longer need to be retained.
    pub fn commit(&mut self, through: Offset) {
        self.retained.committed = self.retained.committed.max(through.min(self.end()));
        self.retained.trim(self.extent.has_gap());
    }

    /// Applies the next operation of the last epoch, and returns its offset.
    ///
    /// # Panics
    ///
    /// Panics if the replica has no epoch.
    pub fn apply(&mut self, now: Millis, operation: &S::Operation) -> Offset {
        self.record_change(|| ReplicaChange::Apply {
            now,
            operation: operation.clone(),
            committed: self.retained.committed,
        });
        let before = self.end();
        let offset = operation.offset_after(before);
        assert!(offset > before, "every operation takes a new offset");
        self.retained.push(RetainedOperation {
            before,
            operation: operation.clone(),
        });
        let epoch = self.extent.history.0.last_mut();
        epoch.expect("an open replica has an epoch").last = offset;

        if self.is_complete() {
            self.extent.complete_through = offset;
        } else if let Some(point) = self
            .resume_point
            .as_mut()
            .filter(|point| point.end == before)
        {
            // Installed chunks stay up to date for as long as the replica misses no operation.
            point.end = offset;
        }
        if let Some(through) = operation.expires_epochs() {
            self.extent.history.expire(through);
        }
        let history = &self.extent.history;
        self.state.apply(
            Applied {
                now,
                offset,
                history,
            },
            operation,
        );
        offset
    }

    /// Installs a snapshot chunk that was built at this replica's [end](Self::end).
    pub fn install(&mut self, now: Millis, chunk: S::Chunk) {
        self.record_change(|| ReplicaChange::Add {
            now,
            chunk: chunk.clone(),
        });
        // A resumed transfer first resends the earlier items that have changed, which must not move
        // the resume point back.
        if let Some(cursor) = chunk.cursor().filter(|_| !self.is_complete())
            && self
                .resume_point
                .as_ref()
                .is_none_or(|point| point.cursor <= cursor)
        {
            let end = self.end();
            self.resume_point = Some(ResumePoint { cursor, end });
        }
        self.state.install(now, chunk);
    }

    // ---- Persistence ----------------------------------------------------------------------------

    /// Writes a full copy of the replica to the journal, and journals all further changes.
    pub fn record(&mut self, now: Millis, journal: &Arc<Journal<S>>, partition: PartitionId) {
        let recorder = Recorder::new(journal, partition);
        self.as_changes(now, PART_BYTES)
            .for_each(|change| recorder.add(change));
        self.recorder = Some(recorder);
    }

    fn record_change(&self, change: impl FnOnce() -> ChangeOf<S>) {
        if let Some(recorder) = &self.recorder {
            recorder.add(change());
        }
    }

    /// Returns the changes that rebuild this replica from scratch. The history follows the state,
    /// so that a partially written replica does not claim to have any operations.
    fn as_changes(
        &self,
        now: Millis,
        part_bytes: usize,
    ) -> impl Iterator<Item = ChangeOf<S>> + use<S> {
        let parts = self
            .state
            .checkpoint(now, self.end(), part_bytes)
            .into_iter();
        let parts = parts.map(move |chunk| ReplicaChange::Part { now, chunk });
        let begin = std::iter::once(ReplicaChange::Begin);
        let retained: Vec<_> = self.retained_after(0).cloned().collect();
        let retained: Vec<_> = retained
            .chunks(RETAINED_PER_CHANGE_MAX)
            .map(|part| ReplicaChange::Retained(part.to_vec()))
            .collect();
        let head = ReplicaChange::Head(self.extent.clone());
        begin.chain(parts).chain([head]).chain(retained)
    }

    /// Replays a change from the journal. `now` converts times from the clock of the process that
    /// wrote it.
    pub(crate) fn replay(&mut self, change: ChangeOf<S>, now: impl Fn(Millis) -> Millis) {
        match change {
            ReplicaChange::Head(extent) => self.set_extent(extent),
            // A replica without a history cannot have operations.
            ReplicaChange::Apply {
                now: at,
                operation,
                committed,
            } if !self.history().0.is_empty() => {
                self.commit(committed);
                self.apply(now(at), &operation);
            }
            ReplicaChange::Retained(all) => {
                for retained in all {
                    self.retained.push(retained);
                }
            }
            ReplicaChange::Add { now: at, chunk } => self.install(now(at), chunk),
            ReplicaChange::Part { now: at, chunk } => self.state.load(now(at), chunk),
            ReplicaChange::Begin | ReplicaChange::Apply { .. } | ReplicaChange::End => {}
        }
    }

    /// Continues recording a replica that was rebuilt from the journal.
    pub(crate) fn resume_recording(&mut self, recorder: Recorder<S>) {
        self.recorder = Some(recorder);
    }
}

impl<S: StateMachine> Deref for Replica<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.state
    }
}

impl<S: StateMachine> Drop for Replica<S> {
    fn drop(&mut self) {
        self.record_change(|| ReplicaChange::End);
    }
}

/// Returns a checkpoint of a partition as records of about `part_bytes` each, which supersede all
/// of its changes so far. `replicas` must include every replica of the partition that `journal`
/// records. `clock` becomes [`JournalRecord::clock`].
pub fn checkpoint<'a, S: StateMachine + 'a>(
    journal: &Journal<S>,
    partition: PartitionId,
    replicas: impl Iterator<Item = &'a Replica<S>>,
    now: Millis,
    clock: u64,
    part_bytes: usize,
) -> Vec<RecordOf<S>> {
    let mut parts = Vec::new();
    let mut last = Vec::new();
    let mut bytes = 0;
    for replica in replicas {
        let Some(recorder) = &replica.recorder else {
            continue;
        };
        for change in replica.as_changes(now, part_bytes) {
            if bytes >= part_bytes / 2 && !last.is_empty() {
                parts.push(std::mem::take(&mut last));
                bytes = 0;
            }
            bytes += change.size();
            last.push((recorder.replica, change));
        }
    }
    parts.push(last);
    let after = journal.number(partition);
    let count = parts.len();
    let record = |(part, all): (u32, _)| JournalRecord {
        clock,
        partition,
        location: RecordLocation::Checkpoint {
            after,
            part,
            is_last: part as usize + 1 == count,
        },
        all,
    };
    (0..).zip(parts).map(record).collect()
}
