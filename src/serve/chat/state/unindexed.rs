//! The archive transactions that recent deletions from room indexes rely on.
//!
//! Once a passive room has left a user's index, the user's list takes it from the database. If the
//! database is then rolled back, it has an outdated list row. Only the room's owner knows which
//! transaction wrote the row, so the deletion names it, and the list's sequence check includes it.
//! The replicas store these sequences, because the failure that causes a rollback may also restart
//! or replace the user's owner.

use std::collections::VecDeque;

use ringpost_cluster::ring::PartitionId;
use ringpost_replication::Millis;

use crate::model::Sequence;

/// Number of sequences to remember. A rollback loses the newest transactions first, so any recent
/// one reveals it.
const SEQUENCES_MAX: usize = 8;

/// The sequences with the times at which they were recorded, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unindexed(VecDeque<(PartitionId, Sequence, Millis)>);

impl Unindexed {
    /// Takes the sequences from a snapshot or checkpoint, and treats them as recorded `now`.
    pub fn new(now: Millis, sequences: &[(PartitionId, Sequence)]) -> Self {
        let mut unindexed = Self::default();
        for &(partition, sequence) in sequences {
            unindexed.record(now, partition, sequence);
        }
        unindexed
    }

    pub fn record(&mut self, now: Millis, partition: PartitionId, sequence: Sequence) {
        self.0
            .retain(|(own, known, _)| *own != partition || *known > sequence);
        if self.0.len() == SEQUENCES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((partition, sequence, now));
    }

    /// Returns the sequences that were recorded at `since` or later.
    pub fn since(&self, since: Millis) -> impl Iterator<Item = (PartitionId, Sequence)> {
        let recent = self.0.iter().filter(move |(.., at)| *at >= since);
        recent.map(|(partition, sequence, _)| (*partition, *sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_sequences_unless_a_higher_one_follows() {
        let sequence = |writes| Sequence {
            generation: 1,
            writes,
        };
        let mut unindexed = Unindexed::default();
        for partition in 0..=8 {
            unindexed.record(0, PartitionId(partition), sequence(5));
        }
        assert_eq!(unindexed.since(0).count(), SEQUENCES_MAX);
        for writes in [6, 7, 4] {
            unindexed.record(1, PartitionId(1), sequence(writes));
        }
        let latest: Vec<_> = unindexed.since(1).map(|(_, known)| known.writes).collect();
        assert_eq!(latest, [7, 4]);
    }
}
