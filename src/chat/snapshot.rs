//! A replica's contents as plain data, for transfer to another node or to disk.

use ringpost_base::id::StreamKey;

use super::feed::{FeedEntry, FeedOffsets};
use super::history::Offset;
use super::keyed::{ExpiryState, KeyedEntry};
use super::limits::Millis;
use super::message::{MessageKey, StreamHash};
use super::stream::Entry;
use super::timeline::Timeline;
use super::version::Version;

/// The state of a [`super::Stream`] with some or all of its messages. Fields with equal names mean
/// the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamState {
    pub key: StreamKey,
    /// Time of the sender's clock, to which the times of the messages belong.
    pub now_ms: Millis,
    pub read: Offset,
    pub low_watermark: Offset,
    pub complete_after: Offset,
    pub last: Offset,
    pub has_dropped: bool,
    /// The offset of the last `unread` for an inbox, or 0.
    pub notice: Offset,
    /// The messages after `after` and up to `through`. They replace the receiver's messages in this
    /// range, and its others stay.
    pub entries: Vec<Entry>,
    /// The offsets of further messages in this range, rising. The receiver has them as the sender
    /// does, and keeps them.
    pub unchanged: Vec<Offset>,
    pub after: Offset,
    pub through: Offset,
}

impl StreamState {
    /// Approximate size of an entry without its message, in bytes.
    pub const ENTRY_BYTES: usize = 24;
    /// Approximate size of one of [`Self::unchanged`] on the wire, in bytes.
    pub const UNCHANGED_BYTES: usize = 2;

    /// Returns the approximate size of a state without its entries, in bytes.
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

/// How far an unfinished transfer has come. Chunks bring the streams in the order of their keys. So
/// when the receiver ended at the offset `end`, it had all streams before `stream`, and the
/// messages of that one up to `through`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResumePoint {
    pub stream: StreamKey,
    pub through: Offset,
    pub end: Offset,
}

/// Everything in a replica except its streams, keyed entries, events and IDs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotMeta {
    /// All streams that have messages, sorted. The receiver removes its others.
    pub streams: Vec<StreamHash>,
    /// Low watermarks of empty streams, sorted.
    pub low_watermarks: Vec<(StreamHash, Offset)>,
    /// Low watermark of all other streams.
    pub default_low_watermark: Offset,
    /// The highest version that the replica has seen.
    pub clock: Version,
    pub expired: ExpiryState,
    pub timeline: Timeline,
    /// All events of the feed. The receiver removes its others.
    pub feed: FeedOffsets,
}

/// A part of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chunk {
    pub streams: Vec<StreamState>,
    pub keyed: Vec<KeyedEntry>,
    pub feed: Vec<FeedEntry>,
    /// IDs by which duplicates are recognized, with the offsets of their messages.
    pub ids: Vec<(MessageKey, Offset)>,
    /// In the first and the last chunk of a replica.
    pub meta: Option<SnapshotMeta>,
}

impl Chunk {
    /// Approximate size of an ID with its offset, in bytes.
    pub const ID_BYTES: usize = 24;

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        let meta = self.meta.as_ref().map_or(0, |meta| {
            let events: usize = meta.feed.iter().map(Vec::len).sum();
            8 * (meta.streams.len() + events) + 16 * meta.low_watermarks.len()
        });
        let streams = self.streams.iter().map(StreamState::size);
        meta + Self::ID_BYTES * self.ids.len()
            + streams
                .chain(self.keyed.iter().map(KeyedEntry::size))
                .chain(self.feed.iter().map(|entry| entry.event.size()))
                .sum::<usize>()
    }
}
