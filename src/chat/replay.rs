//! Rebuilds a node's replicas from its checkpoints and journal.
//!
//! Any record may be missing. Each partition is still restored to a state that it once had: its
//! last complete checkpoint, plus the subsequent changes up to the first missing one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringpost_cluster::ring::PartitionId;

use super::budget::Budget;
use super::journal::{Journal, JournalRecord, RecordLocation, Recorder, ReplicaChange, ReplicaId};
use super::limits::Millis;
use super::log::PartitionLog;

/// A process skips this many record numbers if records were missing at its start. A record that
/// could not be read now may be readable at the next start, and must then not be taken for one that
/// this process wrote.
const SKIPPED_NUMBERS: u64 = 1 << 32;

type Replicas = BTreeMap<ReplicaId, PartitionLog>;

/// Makes the replicas again from their changes.
#[derive(Debug)]
pub struct Replay {
    journal: Arc<Journal>,
    budget: Arc<Budget>,
    clock: u64,
    partitions: BTreeMap<PartitionId, ReplayedPartition>,
    is_damaged: bool,
}

/// A partition, as far as it is restored.
#[derive(Debug, Default)]
struct ReplayedPartition {
    replicas: Replicas,
    /// Number of changes that have led to `replicas`.
    applied: u64,
    /// Highest number in any record of the journal. If it is above `applied`, changes are missing.
    seen: u64,
    /// A checkpoint whose last part has not come yet.
    loading: Option<PartialCheckpoint>,
}

#[derive(Debug)]
struct PartialCheckpoint {
    after: u64,
    next_part: u32,
    replicas: Replicas,
}

impl Replay {
    /// Begins with no replica. `clock` is the wall clock at the time 0 of this node, in
    /// milliseconds since the Unix epoch.
    pub fn new(journal: &Arc<Journal>, budget: &Arc<Budget>, clock: u64) -> Self {
        Self {
            journal: Arc::clone(journal),
            budget: Arc::clone(budget),
            clock,
            partitions: BTreeMap::new(),
            is_damaged: false,
        }
    }

    /// Applies a record. The caller gives a partition's checkpoint first, and then its later
    /// changes in their order.
    pub fn apply(&mut self, changes: JournalRecord) {
        for (replica, _) in &changes.all {
            self.journal
                .last_replica_id
                .fetch_max(*replica, Ordering::Relaxed);
        }
        let now = |at: Millis| (at + changes.clock).saturating_sub(self.clock);
        let restored = self.partitions.entry(changes.partition).or_default();
        match changes.location {
            RecordLocation::Journal { after } => {
                let end = after.saturating_add(changes.all.len() as u64);
                restored.seen = restored.seen.max(end);
                // Use a record only if it has the next change. After a missing change all later
                // ones are ignored, and a checkpoint may already include the first ones.
                if (after..end).contains(&restored.applied) {
                    let numbered = (after..end).zip(changes.all);
                    for (_, change) in numbered.filter(|(at, _)| *at >= restored.applied) {
                        apply_change(&mut restored.replicas, &self.budget, now, change);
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
                let is_next = |loading: &PartialCheckpoint| {
                    (loading.after, loading.next_part) == (after, part)
                };
                let Some(mut loading) = loading.filter(is_next) else {
                    return;
                };
                for change in changes.all {
                    apply_change(&mut loading.replicas, &self.budget, now, change);
                }
                // A checkpoint counts only if all its parts were read.
                if is_last {
                    (restored.replicas, restored.applied) = (loading.replicas, after);
                } else {
                    loading.next_part = part.saturating_add(1);
                    restored.loading = Some(loading);
                }
            }
        }
    }

    /// Notes that some records could not be read. The numbers alone would not show that if they
    /// were the last records of their partition.
    pub fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Returns true if records are missing. Then no new change counts until its partition has a new
    /// checkpoint.
    pub fn needs_checkpoints(&self) -> bool {
        self.is_damaged
            || self
                .partitions
                .values()
                .any(|restored| restored.seen > restored.applied)
    }

    /// Returns true if a checkpoint includes changes that never reached the journal, while the
    /// journal has earlier changes of that partition. The missing changes may have removed text
    /// that is still in the journal.
    pub fn is_ahead_of_journal(&self) -> bool {
        self.partitions
            .values()
            .any(|restored| (1..restored.applied).contains(&restored.seen))
    }

    /// Returns all replicas that have not ended, the oldest first. Their next changes are recorded.
    pub fn finish(self) -> BTreeMap<PartitionId, Vec<PartitionLog>> {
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
        let mut all: BTreeMap<PartitionId, Vec<PartitionLog>> = BTreeMap::new();
        for (partition, restored) in self.partitions {
            for (id, mut replica) in restored.replicas {
                replica.recorder = Some(Recorder {
                    journal: Arc::clone(&self.journal),
                    partition,
                    replica: id,
                });
                // A replica without an epoch was written only in part. Dropping it here records its
                // end in the journal.
                if !replica.history().0.is_empty() {
                    all.entry(partition).or_default().push(replica);
                }
            }
        }
        all
    }
}

/// Repeats one change. `now` converts a time of the process that has written it.
fn apply_change(
    replicas: &mut Replicas,
    budget: &Arc<Budget>,
    now: impl Fn(Millis) -> Millis,
    (id, change): (ReplicaId, ReplicaChange),
) {
    if change == ReplicaChange::Begin {
        replicas.insert(id, PartitionLog::new(budget));
    }
    let Some(replica) = replicas.get_mut(&id) else {
        return;
    };
    match change {
        ReplicaChange::Head(extent) => replica.set_extent(extent),
        ReplicaChange::Apply {
            now: at,
            operation,
            committed,
        } if !replica.history().0.is_empty() => {
            replica.commit(committed);
            replica.apply(now(at), &operation);
        }
        // A replica without a history cannot have operations.
        ReplicaChange::Begin | ReplicaChange::Apply { .. } => {}
        ReplicaChange::Retained(all) => all
            .into_iter()
            .for_each(|retained| replica.retained.push(retained)),
        ReplicaChange::Add { now: at, chunk } => replica.add(now(at), chunk),
        ReplicaChange::Part { now: at, chunk } => replica.add_part(now(at), chunk),
        ReplicaChange::End => _ = replicas.remove(&id),
    }
}
