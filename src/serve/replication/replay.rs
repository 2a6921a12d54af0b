//! Rebuilds a node's replicas from its checkpoints and journal.
//!
//! Any record may be missing. Each partition is still restored to a state that it once had: its
//! last complete checkpoint, plus the subsequent changes up to the first missing one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringpost_cluster::ring::PartitionId;

use crate::journal::{
    ChangeOf, Journal, RecordLocation, RecordOf, Recorder, ReplicaChange, ReplicaId,
};
use crate::replica::Replica;
use crate::state_machine::{Millis, StateMachine};

/// How many change numbers a process skips if records were missing at startup. A record that is
/// unreadable now may be readable after the next restart, and must not then be mistaken for one
/// that this process wrote.
const SKIPPED_NUMBERS: u64 = 1 << 32;

type Replicas<S> = BTreeMap<ReplicaId, Replica<S>>;

/// Rebuilds replicas from their recorded changes.
#[derive(Debug)]
pub struct Replay<S: StateMachine> {
    journal: Arc<Journal<S>>,
    environment: S::Environment,
    clock: u64,
    partitions: BTreeMap<PartitionId, ReplayedPartition<S>>,
    is_damaged: bool,
}

/// A partially restored partition.
#[derive(Debug)]
struct ReplayedPartition<S: StateMachine> {
    replicas: Replicas<S>,
    /// The number of changes that `replicas` reflects.
    applied: u64,
    /// The highest change number in any journal record. Changes are missing if it exceeds
    /// `applied`.
    seen: u64,
    /// A checkpoint whose last part has not been read yet.
    loading: Option<PartialCheckpoint<S>>,
}

#[derive(Debug)]
struct PartialCheckpoint<S: StateMachine> {
    after: u64,
    next_part: u32,
    replicas: Replicas<S>,
}

impl<S: StateMachine> Replay<S> {
    /// `clock` is the Unix time in ms at which this process's monotonic clock was 0.
    pub fn new(journal: &Arc<Journal<S>>, environment: &S::Environment, clock: u64) -> Self {
        Self {
            journal: Arc::clone(journal),
            environment: environment.clone(),
            clock,
            partitions: BTreeMap::new(),
            is_damaged: false,
        }
    }

    /// Applies a record. Pass a partition's checkpoint first, followed by its later changes in
    /// order.
    pub fn apply(&mut self, changes: RecordOf<S>) {
        for (replica, _) in &changes.all {
            self.journal
                .last_replica_id
                .fetch_max(*replica, Ordering::Relaxed);
        }
        let now = |at: Millis| (at + changes.clock).saturating_sub(self.clock);
        let restored =
            self.partitions
                .entry(changes.partition)
                .or_insert_with(|| ReplayedPartition {
                    replicas: Replicas::new(),
                    applied: 0,
                    seen: 0,
                    loading: None,
                });
        match changes.location {
            RecordLocation::Journal { after } => {
                let end = after.saturating_add(changes.all.len() as u64);
                restored.seen = restored.seen.max(end);
                // Use a record only if it contains the next change, which ignores everything after
                // a gap. The checkpoint may already include the record's first changes.
                if (after..end).contains(&restored.applied) {
                    let numbered = (after..end).zip(changes.all);
                    for (_, change) in numbered.filter(|(at, _)| *at >= restored.applied) {
                        apply_change(&mut restored.replicas, &self.environment, now, change);
                    }
                    restored.applied = end;
                }
            }
            RecordLocation::Checkpoint {
                after,
                part,
                is_last,
            } => {
                let first = (part == 0).then(|| PartialCheckpoint {
                    after,
                    next_part: 0,
                    replicas: Replicas::new(),
                });
                let loading = first.or(restored.loading.take());
                let is_next = |loading: &PartialCheckpoint<S>| {
                    (loading.after, loading.next_part) == (after, part)
                };
                let Some(mut loading) = loading.filter(is_next) else {
                    return;
                };
                for change in changes.all {
                    apply_change(&mut loading.replicas, &self.environment, now, change);
                }
                // A checkpoint is valid only if all of its parts were read.
                if is_last {
                    (restored.replicas, restored.applied) = (loading.replicas, after);
                } else {
                    loading.next_part = part.saturating_add(1);
                    restored.loading = Some(loading);
                }
            }
        }
    }

    /// Notes that some records were unreadable. Change numbers alone do not reveal the loss of a
    /// partition's last records.
    pub fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Returns whether records are missing. If so, new changes are not recoverable until their
    /// partition has a new checkpoint.
    pub fn needs_checkpoints(&self) -> bool {
        self.is_damaged
            || self
                .partitions
                .values()
                .any(|restored| restored.seen > restored.applied)
    }

    /// Returns whether a checkpoint includes changes that never reached the journal, while the
    /// journal has earlier changes to that partition. The missing changes may have deleted content
    /// that is still in the journal.
    pub fn is_ahead_of_journal(&self) -> bool {
        self.partitions
            .values()
            .any(|restored| (1..restored.applied).contains(&restored.seen))
    }

    /// Returns each partition's surviving replicas, oldest first, and resumes journaling them.
    pub fn finish(self) -> BTreeMap<PartitionId, Vec<Replica<S>>> {
        let skipped = if self.needs_checkpoints() {
            SKIPPED_NUMBERS
        } else {
            0
        };
        let numbers = self
            .partitions
            .iter()
            .map(|(id, restored)| (*id, restored.applied.max(restored.seen)));
        self.journal.continue_after(numbers, skipped);
        let mut all: BTreeMap<PartitionId, Vec<Replica<S>>> = BTreeMap::new();
        for (partition, restored) in self.partitions {
            for (id, mut replica) in restored.replicas {
                replica.resume_recording(Recorder {
                    journal: Arc::clone(&self.journal),
                    partition,
                    replica: id,
                });
                // A replica without an epoch was only partially written. Dropping it here records
                // its deletion in the journal.
                if !replica.history().0.is_empty() {
                    all.entry(partition).or_default().push(replica);
                }
            }
        }
        all
    }
}

/// Replays one change. `now` converts times from the clock of the process that wrote it.
fn apply_change<S: StateMachine>(
    replicas: &mut Replicas<S>,
    environment: &S::Environment,
    now: impl Fn(Millis) -> Millis,
    (id, change): (ReplicaId, ChangeOf<S>),
) {
    match change {
        ReplicaChange::Begin => _ = replicas.insert(id, Replica::new(environment)),
        ReplicaChange::End => _ = replicas.remove(&id),
        change => {
            if let Some(replica) = replicas.get_mut(&id) {
                replica.replay(change, now);
            }
        }
    }
}
