//! A replica's contents as plain data, for transfer to another node or to disk.

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset};

use crate::model::{Entry, MessageKey, Row, StreamHash, Timeline, Version};
use crate::model::{Sequence, Stub, SyncState};
use crate::state::feed::{FeedEntry, FeedOffsets};

/// The state of a [`Stream`](crate::Stream) with some or all of its messages. See that type for the
/// fields that they share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamState {
    pub key: StreamKey,
    /// The current time on the sending node's clock, which the messages' timestamps also use.
    pub now_ms: Millis,
    pub read: Offset,
    pub low_watermark: Offset,
    pub complete_after: Offset,
    pub last: Offset,
    pub has_dropped: bool,
    pub notice: Offset,
    /// The messages after `after` and through `through`. They replace the receiver's messages in
    /// that range, and leave the rest untouched.
    pub entries: Vec<Entry>,
    /// The sorted offsets of other messages in the range, which the receiver already has and must
    /// keep.
    pub unchanged: Vec<Offset>,
    pub after: Offset,
    pub through: Offset,
}

impl StreamState {
    /// Approximate size of an entry, excluding its message, in bytes.
    pub const ENTRY_BYTES: usize = 24;
    /// Approximate encoded size of an element of [`Self::unchanged`], in bytes.
    pub const UNCHANGED_BYTES: usize = 2;

    /// Returns the approximate size excluding the entries, in bytes.
    pub fn header_bytes(key: &StreamKey) -> usize {
        2 * Self::ENTRY_BYTES + key.as_str().len()
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        let entries = self
            .entries
            .iter()
            .map(|entry| Self::ENTRY_BYTES + entry.size());
        Self::header_bytes(&self.key)
            + entries.sum::<usize>()
            + Self::UNCHANGED_BYTES * self.unchanged.len()
    }
}

/// Everything in a replica except its streams, rows, events and IDs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotMeta {
    /// The streams that have messages, sorted. The receiver removes all others.
    pub streams: Vec<StreamHash>,
    /// The low watermarks of empty streams, sorted.
    pub low_watermarks: Vec<(StreamHash, Offset)>,
    /// The low watermark of every other stream.
    pub default_low_watermark: Offset,
    /// The highest version that the replica has seen.
    pub clock: Version,
    pub expired: ExpiryState,
    pub timeline: Timeline,
    /// The pending feed events. The receiver removes all others.
    pub feed: FeedOffsets,
    /// Sorted by hash.
    pub stubs: Vec<Stub>,
    pub sync: SyncState,
    /// See [`State::unindexed_sequences`](super::State::unindexed_sequences). Oldest first.
    pub unindexed: Vec<(PartitionId, Sequence)>,
}

/// A bounded part of a replica, for a backfill or a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chunk {
    pub streams: Vec<StreamState>,
    pub rows: Vec<Row>,
    pub feed: Vec<FeedEntry>,
    /// Deduplication IDs, with the offsets at which they were accepted.
    pub ids: Vec<(MessageKey, Offset)>,
    /// Present in the first and last chunks of a backfill, and in every part of a checkpoint.
    pub meta: Option<SnapshotMeta>,
}

impl Chunk {
    /// Approximate size of an ID with its offset, in bytes.
    pub const ID_BYTES: usize = 24;
}

impl ringpost_replication::Chunk for Chunk {
    /// A stream, and the offset of the last message that was sent from it.
    type Cursor = (StreamKey, Offset);

    fn size(&self) -> usize {
        let meta = self.meta.as_ref().map_or(0, |meta| {
            let events: usize = meta.feed.iter().map(Vec::len).sum();
            8 * (meta.streams.len() + events)
                + 16 * meta.low_watermarks.len()
                + size_of_val(meta.stubs.as_slice())
        });
        let streams = self.streams.iter().map(StreamState::size);
        meta + Self::ID_BYTES * self.ids.len()
            + streams
                .chain(self.rows.iter().map(Row::size))
                .chain(self.feed.iter().map(|entry| entry.event.size()))
                .sum::<usize>()
    }

    fn cursor(&self) -> Option<Self::Cursor> {
        let last = self.streams.last()?;
        Some((last.key.clone(), last.through))
    }
}

/// How far a replica has expired its tombstones and IDs. A backfilled replica has missed the expiry
/// operations, and learns their effect from this.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryState {
    /// All tombstones written at or before this offset have expired.
    pub through: Offset,
    /// The offset of the last expired tombstone, or 0. A replica that is complete through this
    /// offset has applied every expired tombstone.
    pub offset: Offset,
    /// All IDs and delete tombstones written at or before this offset have expired.
    pub ids: Offset,
    /// The offset of the last expired tombstone of a room or a room index entry, or 0.
    pub rooms: Offset,
}
