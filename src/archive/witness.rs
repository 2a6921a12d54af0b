//! Detects rollbacks in any node's partitions, by comparing each survey with the previous one.
//!
//! A room list has rows from all partitions, but only an owner knows which sequence its partition
//! must have reached. Until the owner has flagged the partition, other nodes would serve list rows
//! from before the rollback. This module performs no I/O and reads no clock.

use std::collections::{BTreeMap, VecDeque};

use ringpost_chat::{Millis, Sequence};
use ringpost_cluster::ring::PartitionId;

/// Number of sequences that each room list checks. Any one of them reveals a rollback by more than
/// two surveys.
const RECENT_MAX: usize = 8;
/// How long owners have to flag a partition, which includes a failover. One that they do not flag
/// has lost only a duplicate write, and may never reach its earlier sequence again.
const SUSPICION_MS: Millis = 10_000;
/// Number of surveys, at least a second apart, after which an owner is assumed to have noticed a
/// rollback. This counts surveys rather than time, because nobody notices one during an outage.
const SETTLING_SURVEYS: usize = 10;
const SURVEY_SPACING_MS: Millis = 1000;

/// What a node has seen of the database's sequences.
#[derive(Debug, Default)]
pub(super) struct Witness {
    last: BTreeMap<PartitionId, Sequence>,
    /// The sequences that have advanced most recently.
    recent: Vec<(PartitionId, Sequence)>,
    /// The partitions that have gone back, each with its earlier sequence and a deadline.
    suspects: BTreeMap<PartitionId, (Sequence, Millis)>,
    /// The times of the last [`SETTLING_SURVEYS`] surveys, oldest first.
    surveys: VecDeque<Millis>,
    settled_before: Millis,
}

impl Witness {
    /// Records the result of a survey. `now` is the time since the node started.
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

        let previous = self.surveys.back();
        if previous.is_none_or(|previous| now >= previous + SURVEY_SPACING_MS) {
            self.surveys.push_back(now);
        }
        if self.surveys.len() > SETTLING_SURVEYS {
            self.settled_before = self.surveys.pop_front().unwrap_or_default();
        }
    }

    /// Returns the time before which a transaction needs no check of its own. If the database has
    /// lost it, its partition has been flagged, or the ring has lost it too and never will flag it.
    pub fn settled_before(&self) -> Millis {
        self.settled_before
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

    #[test]
    fn neither_an_outage_nor_a_burst_of_surveys_settles_a_transaction() {
        const WRITTEN_AT: Millis = 20_500;
        let mut witness = Witness::default();
        let mut observe = |times: &mut dyn Iterator<Item = Millis>| {
            times.for_each(|now| witness.observe(now, survey([5, 5])));
            witness.settled_before()
        };
        assert_eq!(observe(&mut (0..WRITTEN_AT).step_by(1000)), 10_000);
        assert!(observe(&mut (60_000..61_000).step_by(10)) < WRITTEN_AT);
        assert!(observe(&mut (61_000..70_000).step_by(1000)) < WRITTEN_AT);
        assert!(observe(&mut (70_000..70_001)) > WRITTEN_AT);
    }
}
