//! Cuts whole copies into bounded parts for the disk, and builds copies from such parts.
//!
//! All parts are cut at one moment, and share the text of their messages with the copy. So the copy
//! may change while the parts are encoded and written one at a time, and the journal continues
//! exactly where the checkpoint ends.

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;

use super::feed::FeedOffsets;
use super::journal::{CopyChange, Journal, JournalRecord, RecordLocation, Recorder};
use super::limits::Millis;
use super::log::{PartitionLog, low_watermarks};
use super::snapshot::{Chunk, SnapshotMeta};

/// Size at which a part ends, in bytes. The message that reaches it is still included.
pub const PART_BYTES: usize = 256 * 1024;
/// Approximate size of an id, of a floor, and of a stream or message without its text, in bytes.
const ITEM_BYTES: usize = 48;

/// Maximum number of kept operations in one change.
const KEPT_PART_MAX: usize = 16;

/// Distributes the content of a copy over parts of a bounded size.
struct PartBuilder {
    /// The template for each new part.
    empty: Chunk,
    parts: Vec<Chunk>,
    /// Size of the last part.
    bytes: usize,
    bytes_max: usize,
}

impl PartBuilder {
    /// Returns the part to which the next item goes, and counts the item's size in it.
    fn part_for(&mut self, bytes: usize) -> &mut Chunk {
        if self.bytes >= self.bytes_max {
            self.parts.push(self.empty.clone());
            self.bytes = 0;
        }
        self.bytes += ITEM_BYTES + bytes;
        self.parts.last_mut().expect("there is a first part")
    }
}

impl PartitionLog {
    /// Writes the whole copy to the journal, and all its changes from now on.
    pub fn record(&mut self, now: Millis, journal: &Arc<Journal>, partition: PartitionId) {
        let recorder = Recorder::new(journal, partition);
        self.as_changes(now, PART_BYTES)
            .for_each(|change| recorder.add(change));
        self.recorder = Some(recorder);
    }

    /// Returns the changes that build this copy from nothing. The history comes after the content.
    /// So if only the first changes reach the disk, the copy does not claim to have any operations.
    fn as_changes(
        &self,
        now: Millis,
        part_bytes: usize,
    ) -> impl Iterator<Item = CopyChange> + use<> {
        let parts = self.parts(now, part_bytes).into_iter();
        let parts = parts.map(move |chunk| CopyChange::Part { now, chunk });
        let begin = std::iter::once(CopyChange::Begin);
        let kept: Vec<_> = self.kept_after(0).cloned().collect();
        let kept: Vec<_> = kept
            .chunks(KEPT_PART_MAX)
            .map(|part| CopyChange::Kept(part.to_vec()))
            .collect();
        let head = CopyChange::Head(self.extent.clone());
        begin.chain(parts).chain([head]).chain(kept)
    }

    fn parts(&self, now: Millis, bytes_max: usize) -> Vec<Chunk> {
        let empty = Chunk {
            meta: Some(SnapshotMeta {
                streams: Vec::new(),
                low_watermarks: Vec::new(),
                horizon: self.horizon,
                clock: self.clock,
                forgotten: self.forgotten,
                timeline: self.timeline.clone(),
                feed: FeedOffsets::default(),
            }),
            ..Chunk::default()
        };
        let mut builder = PartBuilder {
            parts: vec![empty.clone()],
            empty,
            bytes: 0,
            bytes_max,
        };
        // The order must not depend on hash maps: simulations with the same seed have to run alike.
        let mut streams: Vec<_> = self.streams().collect();
        streams.sort_unstable_by_key(|(key, _)| *key);
        for (key, stream) in streams {
            for entry in &stream.entries {
                let streams = &mut builder.part_for(entry.size()).streams;
                if let Some(state) = streams.last_mut().filter(|state| state.key == *key) {
                    state.entries.push(entry.clone());
                } else {
                    let (after, entries) = (entry.offset - 1, vec![entry.clone()]);
                    streams.push(self.part_of(now, key, after, stream.last, entries));
                }
            }
        }
        for entry in self.keyed_entries(None) {
            builder.part_for(entry.size()).keyed.push(entry);
        }
        for entry in self.feed_entries(0, None) {
            builder.part_for(entry.event.size()).feed.push(entry);
        }
        // Floors and ids come from hash maps, but all have the same size. So their order does not
        // change the number of parts.
        for (hash, low_watermark) in &self.low_watermarks {
            let meta = builder.part_for(0).meta.get_or_insert_default();
            meta.low_watermarks.push((*hash, *low_watermark));
        }
        for (key, accepted) in &self.ids {
            builder.part_for(0).ids.push((*key, accepted.at));
        }
        builder.parts
    }

    /// Adds a part of a checkpoint. `now` is the time at which it was cut, converted to this
    /// process's clock.
    pub(super) fn add_part(&mut self, now: Millis, part: Chunk) {
        let Some(meta) = self.add_content(now, part) else {
            return;
        };
        (self.horizon, self.clock) = (meta.horizon, meta.clock);
        (self.forgotten, self.timeline) = (meta.forgotten, meta.timeline);
        let before = self.low_watermarks.len();
        self.low_watermarks.extend(meta.low_watermarks);
        self.budget.replace(
            low_watermarks(before),
            low_watermarks(self.low_watermarks.len()),
        );
    }
}

impl Journal {
    /// Returns a checkpoint of a partition: records of about `part_bytes` each, which replace all
    /// its changes so far. `copies` must be all copies of the partition that this journal records.
    /// `clock` is for [`JournalRecord::clock`].
    pub fn checkpoint<'a>(
        &self,
        partition: PartitionId,
        copies: impl Iterator<Item = &'a PartitionLog>,
        now: Millis,
        clock: u64,
        part_bytes: usize,
    ) -> Vec<JournalRecord> {
        let (mut parts, mut last, mut bytes) = (Vec::new(), Vec::new(), 0);
        for copy in copies {
            let Some(recorder) = &copy.recorder else {
                continue;
            };
            for change in copy.as_changes(now, part_bytes) {
                if bytes >= part_bytes / 2 && !last.is_empty() {
                    parts.push(std::mem::take(&mut last));
                    bytes = 0;
                }
                bytes += change.size();
                last.push((recorder.copy, change));
            }
        }
        parts.push(last);
        let (after, count) = (self.number(partition), parts.len());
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
}
