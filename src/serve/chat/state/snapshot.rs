//! Splits the state into chunks, for a follower's backfill or for a checkpoint.
//!
//! Backfill chunks are built on demand from the current state, so the owner stores only a cursor
//! for each transfer. The parts of a checkpoint are all captured at the same instant, and share
//! their message text with the state.

use std::collections::VecDeque;

use ringpost_common::id::StreamKey;
use ringpost_replication::{ChunkSpace, Millis, Offset, TransferStart};

use crate::model::{Key, MessageKey, Row};
use crate::state::State;
use crate::state::chunk::{Chunk, SnapshotMeta, StreamState};
use crate::state::feed::{FeedEntry, FeedOffsets};

/// Approximate size of an ID or a low watermark, and overhead of a stream or message, in bytes.
const ITEM_BYTES: usize = 48;

/// The progress of a backfill. The state may change between chunks, and the follower receives those
/// changes as operations.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    /// The data that the follower already has.
    start: TransferStart<(StreamKey, Offset)>,
    /// The end of the log when the transfer started. The follower receives later events and
    /// messages as operations. A transfer that included them might never finish.
    end: Offset,
    /// The last event that was sent.
    event: Option<FeedEntry>,
    /// Whether all events have been sent. This is cached because checking scans the whole feed.
    are_events_sent: bool,
    /// The last row that was sent.
    rows: Option<(StreamKey, Key)>,
    /// The remaining streams in order, each with the offset through which it has been sent.
    streams: VecDeque<(StreamKey, Offset)>,
    /// The last ID that was sent.
    id: Option<(Offset, MessageKey)>,
    /// The end of the log when the last stream was sent. The follower receives later IDs with their
    /// operations.
    ids_end: Option<Offset>,
}

impl OutgoingSnapshot {
    /// Starts a snapshot of what a follower lacks. `end` is the offset of the last operation.
    pub(super) fn new(
        state: &State,
        end: Offset,
        start: TransferStart<(StreamKey, Offset)>,
    ) -> Self {
        let is_lacking = |key: &StreamKey| {
            let stream = state.stream(key);
            stream.is_some_and(|stream| stream.last > up_to_date_at(&start, key, Offset::MAX))
        };
        let lacking = state
            .streams()
            .changed_after(start.complete_through)
            .into_iter()
            .filter(is_lacking);
        Self {
            streams: lacking.map(|key| (key, 0)).collect(),
            start,
            end,
            event: None,
            are_events_sent: false,
            rows: None,
            id: None,
            ids_end: None,
        }
    }

    /// Returns the next chunk. `end` is the offset of the last operation that `state` has applied.
    pub(super) fn next_chunk(
        &mut self,
        state: &State,
        now: Millis,
        end: Offset,
        space: &mut ChunkSpace,
    ) -> Chunk {
        // After a loss, the partition may continue from a replica that has received only some of
        // the chunks. Events and tombstones therefore precede their messages. IDs come last,
        // because an ID without its message would make a retry look like a duplicate.
        Chunk {
            feed: self.next_events(state, space),
            rows: self.next_rows(state, space),
            streams: self.next_streams(now, end, state, space),
            ids: self.next_ids(end, state, space),
            meta: (space.is_first_chunk() || !space.is_full()).then(|| state.snapshot_meta()),
        }
    }

    fn next_events(&mut self, state: &State, space: &mut ChunkSpace) -> Vec<FeedEntry> {
        if self.are_events_sent {
            return Vec::new();
        }
        let events = state.feed_entries(self.start.complete_through, self.event.as_ref());
        let events = events.filter(|entry| entry.offset <= self.end);
        let taken: Vec<_> = events
            .take_while(|entry| space.take(entry.event.size()))
            .collect();
        if let Some(last) = taken.last() {
            self.event = Some(last.clone());
        }
        self.are_events_sent = !space.is_full();
        taken
    }

    fn next_rows(&mut self, state: &State, space: &mut ChunkSpace) -> Vec<Row> {
        let entries = state.rows().after(self.rows.as_ref());
        let entries = entries.filter(|entry| entry.offset > self.start.complete_through);
        let taken: Vec<_> = entries
            .take_while(|entry| space.take(entry.size()))
            .collect();
        if let Some(last) = taken.last() {
            self.rows = Some((last.stream.clone(), last.key.clone()));
        }
        taken
    }

    fn next_streams(
        &mut self,
        now: Millis,
        end: Offset,
        state: &State,
        space: &mut ChunkSpace,
    ) -> Vec<StreamState> {
        let mut parts = Vec::new();
        while !space.is_full()
            && let Some((key, after)) = self.streams.front_mut()
        {
            // Send the stream even if it has become empty, because the follower may still have its
            // older messages.
            let stream = state.stream(key).into_iter();
            let entries = stream.flat_map(|stream| stream.targets_after(*after));
            let mut changed = Vec::new();
            let mut unchanged = Vec::new();
            let mut last = None;
            for entry in entries.take_while(|entry| entry.offset <= self.end) {
                let is_changed =
                    entry.is_touched_after(up_to_date_at(&self.start, key, entry.offset));
                let bytes = if is_changed {
                    StreamState::ENTRY_BYTES + entry.size()
                } else {
                    StreamState::UNCHANGED_BYTES
                };
                if !space.take(bytes) {
                    break;
                }
                last = Some(entry.offset);
                if is_changed {
                    changed.push(entry.clone());
                } else {
                    unchanged.push(entry.offset);
                }
            }
            let through = if space.is_full() {
                last
            } else {
                Some(self.end)
            };
            let Some(through) = through else { break };
            parts.push(StreamState {
                unchanged,
                ..state
                    .streams()
                    .part_of(now, end, key, *after, through, changed)
            });
            if space.is_full() {
                *after = through;
            } else {
                space.take(StreamState::header_bytes(key));
                self.streams.pop_front();
            }
        }
        parts
    }

    fn next_ids(
        &mut self,
        end: Offset,
        state: &State,
        space: &mut ChunkSpace,
    ) -> Vec<(MessageKey, Offset)> {
        if space.is_full() {
            return Vec::new();
        }
        // Fetch one more ID than fits, so that the chunk is marked full unless these are the last.
        let count = space.remaining_bytes() / Chunk::ID_BYTES + 2;
        let end = *self.ids_end.get_or_insert(end);
        let is_lacking = |&(offset, key): &(Offset, MessageKey)| {
            offset > self.start.complete_through && Some((offset, key)) > self.id && offset <= end
        };
        let ids = state.ids().first(count, is_lacking).into_iter();
        let taken: Vec<_> = ids.take_while(|_| space.take(Chunk::ID_BYTES)).collect();
        if let Some(&(key, offset)) = taken.last() {
            self.id = Some((offset, key));
        }
        taken
    }
}

/// Returns the offset as of which the follower's copy of a message is up to date.
fn up_to_date_at(
    start: &TransferStart<(StreamKey, Offset)>,
    stream: &StreamKey,
    offset: Offset,
) -> Offset {
    start.up_to_date_at(|(last, through)| (stream, offset) <= (last, *through))
}

/// Packs a replica's contents into parts of bounded size.
struct PartBuilder {
    /// The template for each new part.
    empty: Chunk,
    parts: Vec<Chunk>,
    /// The size of the last part.
    bytes: usize,
    bytes_max: usize,
}

impl PartBuilder {
    /// Reserves space for an item, and returns the part to add it to.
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

/// Splits the state into checkpoint parts.
pub(super) fn checkpoint(state: &State, now: Millis, end: Offset, bytes_max: usize) -> Vec<Chunk> {
    let empty = Chunk {
        meta: Some(SnapshotMeta {
            streams: Vec::new(),
            low_watermarks: Vec::new(),
            default_low_watermark: state.streams.default_low_watermark(),
            clock: state.clock,
            expired: state.expired,
            timeline: state.timeline.clone(),
            feed: FeedOffsets::default(),
            stubs: Vec::new(),
            sync: state.sync,
            unindexed: state.unindexed_sequences(0),
        }),
        ..Chunk::default()
    };
    let mut builder = PartBuilder {
        parts: vec![empty.clone()],
        empty,
        bytes: 0,
        bytes_max,
    };
    // Sort the streams, because simulations must be deterministic.
    let mut streams: Vec<_> = state.streams.iter().collect();
    streams.sort_unstable_by_key(|(key, _)| *key);
    for (key, stream) in streams {
        for entry in stream.targets_after(0) {
            let streams = &mut builder.part_for(entry.size()).streams;
            if let Some(state) = streams.last_mut().filter(|state| state.key == *key) {
                state.entries.push(entry.clone());
            } else {
                let after = entry.offset - 1;
                let entries = vec![entry.clone()];
                streams.push(
                    state
                        .streams
                        .part_of(now, end, key, after, stream.last, entries),
                );
            }
        }
    }
    for entry in state.rows.after(None) {
        builder.part_for(entry.size()).rows.push(entry);
    }
    for entry in state.feed_entries(0, None) {
        builder.part_for(entry.event.size()).feed.push(entry);
    }
    // Low watermarks and IDs come from hash maps. They all have the same size, so their order does
    // not affect the number of parts.
    for low_watermark in state.streams.low_watermarks() {
        let meta = builder.part_for(0).meta.get_or_insert_default();
        meta.low_watermarks.push(low_watermark);
    }
    for stub in state.stubs.all() {
        builder
            .part_for(0)
            .meta
            .get_or_insert_default()
            .stubs
            .push(*stub);
    }
    for id in state.ids.iter() {
        builder.part_for(0).ids.push(id);
    }
    builder.parts
}
