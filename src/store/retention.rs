//! Finds the messages, ids and floors of a partition that are too old.

use std::collections::VecDeque;

use super::history::Offset;
use super::limits::Millis;
use super::log::Copy;

pub(crate) const UPKEEP_MAX_MS: Millis = 30_000;
/// Minimum interval between two searches for expired messages.
pub(crate) const UPKEEP_MIN_MS: Millis = 100;
/// Floors of empty streams may take this fraction of a node's memory, spread evenly over all partitions, once half of the
/// memory is used. Each evicted stream leaves a floor, so they would otherwise fill the node in place of the history.
pub(crate) const FLOORS_FRACTION: usize = 8;

/// Times of operations in an owned partition, to find the operations that are older than some age.
#[derive(Debug, Default)]
pub(crate) struct Marks(VecDeque<(Millis, Offset)>);

impl Marks {
    /// Returns the times of the messages in a copy that another node has owned so far.
    pub(crate) fn of(copy: &Copy, age: Millis) -> Self {
        let entries = copy.streams().flat_map(|(_, stream)| stream.after(0));
        let mut marks: Vec<_> = entries.map(|entry| (entry.offset, entry.at_ms)).collect();
        marks.sort_unstable();
        marks.dedup_by(|(_, next), (_, kept)| *next < *kept + age / 4);
        Self(marks.into_iter().map(|(offset, at)| (at, offset)).collect())
    }

    /// Returns the last operation older than `age`. Four marks for each age are exact enough.
    pub(crate) fn older_than(&mut self, age: Millis, now: Millis, end: Offset) -> Option<Offset> {
        let newest = self.0.back();
        if newest.is_none_or(|(at, last)| *at + age / 4 <= now && *last < end) {
            self.0.push_back((now, end));
        }
        let old = self.0.iter().take_while(|(at, _)| *at + age <= now).count();
        self.0.drain(..old).next_back().map(|(_, offset)| offset)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    pub(crate) ids: Marks,
    pub(crate) floors: Marks,
    pub(crate) due: Millis,
}
