//! Detects rollbacks in any node's partitions, by comparing each survey with the previous one.
//!
//! A room list has rows from all partitions, but only an owner knows which sequence its partition
//! must have reached. Until the owner has flagged the partition, other nodes would serve list rows
//! from before the rollback. This module performs no I/O and reads no clock.

use std::collections::BTreeMap;

use ringpost_chat::{Millis, Sequence};
use ringpost_cluster::ring::PartitionId;

/// Number of sequences that each room list checks. Any one of them reveals a rollback by more than
/// two surveys.
const RECENT_MAX: usize = 8;
/// How long owners have to flag a partition, which includes a failover. One that they do not flag
/// has lost only a duplicate write, and may never reach its earlier sequence again.
const SUSPICION_MS: Millis = 10_000;

/// What a node has seen of the database's sequences.
#[derive(Debug, Default)]
pub(super) struct Witness {
    last: BTreeMap<PartitionId, Sequence>,
    /// The sequences that have advanced most recently.
    recent: Vec<(PartitionId, Sequence)>,
    /// The partitions that have gone back, each with its earlier sequence and a deadline.
    suspects: BTreeMap<PartitionId, (Sequence, Millis)>,
}

impl Witness {
    /// Records the result of a survey.
    pub fn observe(&mut self, now: Millis, found: BTreeMap<PartitionId, Sequence>) {
        let of = |partition: &PartitionId| found.get(partition).copied().unwrap_or_default();
        for (partition, before) in &self.last {
            if of(partition) < *before {
                let suspect = self.suspects.entry(*partition).or_default();
                *suspect = (suspect.0.max(*before), now + SUSPICION_MS);
            }
        }
        self.suspects
            .retain(|partition, (before, until)| of(partition) < *before && now < *until);

        let advanced = found
            .iter()
            .map(|(partition, sequence)| (*partition, *sequence))
            .filter(|(partition, sequence)| self.last.get(partition) < Some(sequence));
        let unchanged = self
            .recent
            .iter()
            .filter(|(partition, sequence)| of(partition) == *sequence);
        let recent = advanced.chain(unchanged.copied()).take(RECENT_MAX);
        self.recent = recent.collect();
        self.last = found;
    }

    /// Returns some sequences that the database has reached, unless it has been rolled back since
    /// the last survey.
    pub fn recent(&self) -> &[(PartitionId, Sequence)] {
        &self.recent
    }

    /// Returns the partitions that have recently been rolled back, and not been repaired yet.
    pub fn suspects(&self) -> impl Iterator<Item = PartitionId> {
        self.suspects.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequence(writes: u64) -> Sequence {
        Sequence {
            generation: 1,
            writes,
        }
    }

    fn survey(writes: [u64; 2]) -> BTreeMap<PartitionId, Sequence> {
        (0..).map(PartitionId).zip(writes.map(sequence)).collect()
    }

    #[test]
    fn a_partition_is_suspect_until_it_is_repaired_or_its_owner_has_had_time_to_flag_it() {
        let mut witness = Witness::default();
        witness.observe(0, survey([5, 5]));
        witness.observe(1, survey([5, 6]));
        assert_eq!(witness.recent()[0], (PartitionId(1), sequence(6)));

        witness.observe(2, survey([3, 3]));
        assert_eq!(witness.suspects().count(), 2);
        assert!(witness.recent().is_empty());
        witness.observe(3, survey([5, 4]));
        assert_eq!(witness.suspects().collect::<Vec<_>>(), [PartitionId(1)]);
        witness.observe(2 + SUSPICION_MS, survey([5, 4]));
        assert_eq!(witness.suspects().count(), 0);
    }
}
