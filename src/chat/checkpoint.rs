//! Splits replicas into bounded parts for a disk checkpoint, and rebuilds replicas from those
//! parts.
//!
//! All parts are captured at the same instant and share their message text with the replica. The
//! replica can keep changing while the parts are encoded and written one at a time, and the journal
//! resumes exactly where the checkpoint ends.

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;

use super::feed::FeedOffsets;
use super::journal::{Journal, JournalRecord, RecordLocation, Recorder, ReplicaChange};
use super::limits::Millis;
use super::log::{PartitionLog, low_watermarks};
use super::snapshot::{Chunk, SnapshotMeta};

/// Size at which a part ends, in bytes. The message that reaches it is still included.
pub const PART_BYTES: usize = 256 * 1024;
/// Approximate size of an ID, of a low watermark, and of a stream or message without its text, in
/// bytes.
const ITEM_BYTES: usize = 48;

/// Maximum number of retained operations in one change.
const RETAINED_PER_CHANGE_MAX: usize = 16;

/// Distributes the content of a replica over parts of a bounded size.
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
        self.parts
            .last_mut()
            .expect("the builder starts with one part")
    }
}

impl PartitionLog {
    /// Writes the complete replica to the journal, and all its changes from now on.
    pub fn record(&mut self, now: Millis, journal: &Arc<Journal>, partition: PartitionId) {
        let recorder = Recorder::new(journal, partition);
        self.as_changes(now, PART_BYTES)
            .for_each(|change| recorder.add(change));
        self.recorder = Some(recorder);
    }

    /// Returns the changes that build this replica from nothing. The history comes after the
    /// content. So if only the first changes reach the disk, the replica does not claim to have any
    /// operations.
    fn as_changes(
        &self,
        now: Millis,
        part_bytes: usize,
    ) -> impl Iterator<Item = ReplicaChange> + use<> {
        let parts = self.parts(now, part_bytes).into_iter();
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

    fn parts(&self, now: Millis, bytes_max: usize) -> Vec<Chunk> {
        let empty = Chunk {
            meta: Some(SnapshotMeta {
                streams: Vec::new(),
                low_watermarks: Vec::new(),
                default_low_watermark: self.default_low_watermark,
                clock: self.clock,
                expired: self.expired,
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
                    let after = entry.offset - 1;
                    let entries = vec![entry.clone()];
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
        // Low watermarks and IDs come from hash maps, but all have the same size. So their order
        // does not change the number of parts.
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
        (self.default_low_watermark, self.clock) = (meta.default_low_watermark, meta.clock);
        (self.expired, self.timeline) = (meta.expired, meta.timeline);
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
    /// its changes so far. `replicas` must be all replicas of the partition that this journal
    /// records. `clock` is for [`JournalRecord::clock`].
    pub fn checkpoint<'a>(
        &self,
        partition: PartitionId,
        replicas: impl Iterator<Item = &'a PartitionLog>,
        now: Millis,
        clock: u64,
        part_bytes: usize,
    ) -> Vec<JournalRecord> {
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
        let after = self.number(partition);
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
}
