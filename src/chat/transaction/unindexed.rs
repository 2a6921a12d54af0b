//! The archive transactions that recent deletions from room indexes rely on.
//!
//! Once a passive room has left a user's index, the user's list takes it from the database. If the
//! database is then rolled back, it has an outdated list row. The user's owner may never have seen
//! the lost transaction in a survey, so the deletion names it.

use std::collections::VecDeque;

use ringpost_cluster::ring::PartitionId;
use ringpost_replication::Millis;

use crate::model::Sequence;

/// Number of partitions to remember. A rollback loses the newest transactions first, so any recent
/// one reveals it.
const PARTITIONS_MAX: usize = 8;
/// How long lists check a sequence. Surveys cover it after that. The limit ensures that lists
/// recover if both the ring and the database lose the sequence.
const KEEP_MS: Millis = 10_000;

/// The sequences with the times at which they were recorded, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Unindexed(VecDeque<(PartitionId, Sequence, Millis)>);

impl Unindexed {
    pub fn record(&mut self, now: Millis, partition: PartitionId, sequence: Sequence) {
        let known = self.recent(now).find(|(own, _)| *own == partition);
        if known.is_some_and(|(_, known)| known >= sequence) {
            return;
        }
        self.0.retain(|(own, ..)| *own != partition);
        if self.0.len() == PARTITIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((partition, sequence, now));
    }

    pub fn recent(&self, now: Millis) -> impl Iterator<Item = (PartitionId, Sequence)> {
        let recent = self.0.iter().filter(move |(.., at)| now < at + KEEP_MS);
        recent.map(|(partition, sequence, _)| (*partition, *sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_highest_sequences_of_the_latest_partitions_for_a_while() {
        let sequence = |writes| Sequence {
            generation: 1,
            writes,
        };
        let mut unindexed = Unindexed::default();
        for partition in 0..=8 {
            unindexed.record(0, PartitionId(partition), sequence(5));
        }
        unindexed.record(1, PartitionId(1), sequence(6));
        unindexed.record(1, PartitionId(1), sequence(4));
        assert_eq!(unindexed.recent(1).count(), PARTITIONS_MAX);
        let later: Vec<_> = unindexed.recent(KEEP_MS).collect();
        assert_eq!(later, [(PartitionId(1), sequence(6))]);
    }
}
