//! What the data directory needs of the shards: they get their copies back at the start, and learn what was written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::Router;
use super::state::journal::{Compactions, JournalHandle};
use crate::config::millis;
use crate::error::Outcome;
use crate::link::Answer;
use crate::partition::LocalDisk;
use crate::ring::PartitionId;
use crate::ring::view::DiskState;
use crate::store::{Changes, Journal, PART_BYTES, PartitionLog, Replay};
use crate::util::lock::locked;

impl Router {
    /// Begins to repeat the changes that an earlier process of this node has written.
    pub fn replay(&self, journal: &Arc<Journal>) -> Replay {
        Replay::new(journal, &self.budget, self.wall_clock_at_zero())
    }

    /// Returns the wall clock at the time 0 of this node, in milliseconds since the Unix epoch.
    pub fn wall_clock_at_zero(&self) -> u64 {
        self.unix_ms()
            .saturating_sub(millis(self.clock.since_start()))
    }

    /// Returns the time of this node's own clock.
    pub(crate) fn since_start(&self) -> Duration {
        self.clock.since_start()
    }

    /// Records all changes in a journal from now on. `copies` are those of an earlier process.
    #[must_use]
    pub fn with_journal(
        mut self,
        handle: JournalHandle,
        mut copies: BTreeMap<PartitionId, Vec<PartitionLog>>,
    ) -> Self {
        // Other nodes get these marks before this one serves any copy.
        let (now, left_ms) = (millis(self.clock.since_start()), self.sent_marks_ms());
        for copy in copies.values().flatten() {
            self.sent.add_from(now, copy, left_ms);
        }
        for shard in &self.shards {
            (locked(shard).streams).attach_journal(&handle.journal, &mut copies);
        }
        self.journal = Some(handle);
        self
    }

    /// Continues with what has waited for the disk.
    pub fn changes_written(&self) {
        self.with_shards_that(
            |shard| shard.streams.awaits_disk(),
            |shard, ctx, _| shard.streams.changes_written(ctx),
        );
        self.run_jobs();
    }

    /// Returns the copies of a partition as records for the disk; see [`Journal::checkpoint`].
    pub fn checkpoint_of(&self, id: PartitionId) -> Vec<Changes> {
        let (now, clock) = (millis(self.clock.since_start()), self.wall_clock_at_zero());
        let shard = locked(self.mutex_of(id));
        shard.streams.of(id).checkpoint(now, clock, PART_BYTES)
    }

    /// Asks for a compaction of the data directory, or looks at the one with this number. Answers with the number, and with
    /// `Busy` until the compaction is `Done`, or `Unreachable` while the disk has failed.
    pub(crate) fn compact(&self, number: Option<u64>) -> (Outcome, Answer) {
        let Some(handle) = &self.journal else {
            return (Outcome::Done, Answer::Count(0));
        };
        let Compactions { requested, done } = &*handle.compactions;
        // A higher number is one of an earlier process.
        let number =
            number.filter(|number| (1..=requested.load(Ordering::Acquire)).contains(number));
        let number = number.unwrap_or_else(|| {
            let number = requested.fetch_add(1, Ordering::AcqRel) + 1;
            handle.urgent.notify_one();
            number
        });
        let outcome = if done.load(Ordering::Acquire) >= number {
            Outcome::Done
        } else if handle.journal.has_failed() {
            Outcome::Unreachable
        } else {
            Outcome::Busy
        };
        (outcome, Answer::Count(number))
    }

    /// Returns what the state of this node's disk means for its partitions.
    pub(super) fn local_disk(&self) -> LocalDisk {
        match &self.journal {
            Some(handle) if handle.journal.refuses() => LocalDisk::Refusing,
            _ => LocalDisk::Usual,
        }
    }

    /// Returns the state of this node's disk, or `None` without a data directory.
    pub(crate) fn disk_state(&self) -> Option<DiskState> {
        let journal = &self.journal.as_ref()?.journal;
        Some(if journal.refuses() {
            DiskState::Refusing
        } else if journal.has_failed() {
            DiskState::Failed
        } else {
            DiskState::Working
        })
    }
}
