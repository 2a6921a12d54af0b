//! Splits the owner's replica into the chunks that backfill a follower.
//!
//! Each chunk is built on demand from the replica's current state, so the owner stores only a
//! cursor for each transfer.

use std::collections::VecDeque;

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Chunk, FeedEntry, Key, KeyedEntry, MessageKey, Millis, Offset, PartitionLog, StreamState,
};

use super::message::{SnapshotChunk, TransferStart};
use super::step::Members;
use super::transfers::first_chunk_bytes;

/// The space that is left in a chunk.
#[derive(Debug)]
struct ChunkSpace {
    bytes: usize,
    /// The next item is taken whatever its size is. Otherwise a message that is larger than a chunk
    /// would never be sent.
    takes_any: bool,
    /// An item did not fit. No later one is taken, because the items must be sent in their order.
    is_full: bool,
}

impl ChunkSpace {
    /// Returns true if an item of this size goes into the chunk.
    fn take(&mut self, bytes: usize) -> bool {
        self.is_full |= !std::mem::take(&mut self.takes_any) && bytes > self.bytes;
        self.bytes = self.bytes.saturating_sub(bytes);
        !self.is_full
    }
}

/// How far a transfer has come. The replica may change between two chunks: the follower gets these
/// changes as operations.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    /// True once a chunk is sent.
    has_started: bool,
    /// What the receiver has.
    start: TransferStart,
    /// The end of the replica at the first chunk. The follower gets later events and messages as
    /// operations. A transfer that included them might never end.
    end: Offset,
    /// The last event that was sent.
    event: Option<FeedEntry>,
    /// No event is left. Finding that out takes a walk through the whole feed, which must not
    /// happen for each chunk.
    are_events_sent: bool,
    /// The last keyed entry that was sent.
    keyed: Option<(StreamKey, Key)>,
    /// The remaining streams in their order, each with the offset after which its messages are
    /// still to be sent.
    streams: VecDeque<(StreamKey, Offset)>,
    /// The last id that was sent.
    id: Option<(Offset, MessageKey)>,
    /// The end of the replica when all streams were sent. The follower gets later ids with their
    /// operations.
    ids_end: Option<Offset>,
}

impl OutgoingSnapshot {
    /// Begins the transfer of what a follower lacks of this replica.
    pub(super) fn new(replica: &PartitionLog, start: TransferStart) -> Self {
        let is_lacking = |key: &StreamKey| {
            let stream = replica.stream(key);
            stream.is_some_and(|stream| stream.last > start.up_to_date_at(key, Offset::MAX))
        };
        let lacking = replica
            .changed_after(start.complete_through)
            .into_iter()
            .filter(is_lacking);
        Self {
            has_started: false,
            streams: lacking.map(|key| (key, 0)).collect(),
            start,
            end: replica.end(),
            event: None,
            are_events_sent: false,
            keyed: None,
            id: None,
            ids_end: None,
        }
    }

    /// Returns the chunk that answers the request `id`. `replica` is the one that the transfer began
    /// with, as it is now.
    pub(super) fn next_chunk(
        &mut self,
        members: &Members<'_>,
        id: u32,
        replica: &PartitionLog,
    ) -> SnapshotChunk {
        let has_started = std::mem::replace(&mut self.has_started, true);
        let space = &mut ChunkSpace {
            bytes: if has_started {
                members.chunk_bytes
            } else {
                first_chunk_bytes(members.chunk_bytes)
            },
            takes_any: has_started,
            is_full: false,
        };
        // After a loss, the partition may go on from a replica that has got only some of the
        // chunks. So events and tombstones are sent before their messages. Ids come last, because
        // an id without its message would make a repeat count as stored.
        let mut content = Chunk {
            feed: self.next_events(replica, space),
            keyed: self.next_keyed(replica, space),
            streams: self.next_streams(members.now, replica, space),
            ids: self.next_ids(replica, space),
            meta: None,
        };
        let is_last = !space.is_full;
        content.meta = (!has_started || is_last).then(|| replica.snapshot_meta());
        SnapshotChunk {
            id,
            end: replica.end(),
            content,
            is_last,
        }
    }

    fn next_events(&mut self, replica: &PartitionLog, space: &mut ChunkSpace) -> Vec<FeedEntry> {
        if self.are_events_sent {
            return Vec::new();
        }
        let events = replica.feed_entries(self.start.complete_through, self.event.as_ref());
        let events = events.filter(|entry| entry.offset <= self.end);
        let taken: Vec<_> = events
            .take_while(|entry| space.take(entry.event.size()))
            .collect();
        if let Some(last) = taken.last() {
            self.event = Some(last.clone());
        }
        self.are_events_sent = !space.is_full;
        taken
    }

    fn next_keyed(&mut self, replica: &PartitionLog, space: &mut ChunkSpace) -> Vec<KeyedEntry> {
        let entries = replica.keyed_entries(self.keyed.as_ref());
        let entries = entries.filter(|entry| entry.offset > self.start.complete_through);
        let taken: Vec<_> = entries
            .take_while(|entry| space.take(entry.size()))
            .collect();
        if let Some(last) = taken.last() {
            self.keyed = Some((last.stream.clone(), last.key.clone()));
        }
        taken
    }

    fn next_streams(
        &mut self,
        now: Millis,
        replica: &PartitionLog,
        space: &mut ChunkSpace,
    ) -> Vec<StreamState> {
        let mut parts = Vec::new();
        while !space.is_full
            && let Some((key, after)) = self.streams.front_mut()
        {
            // A stream that has become empty is sent, too: the receiver may have older messages of
            // it.
            let stream = replica.stream(key).into_iter();
            let entries = stream.flat_map(|stream| stream.after(*after));
            let mut changed = Vec::new();
            let mut unchanged = Vec::new();
            let mut last = None;
            for entry in entries.take_while(|entry| entry.offset <= self.end) {
                let is_changed =
                    entry.is_touched_after(self.start.up_to_date_at(key, entry.offset));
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
            let through = if space.is_full { last } else { Some(self.end) };
            let Some(through) = through else { break };
            parts.push(StreamState {
                unchanged,
                ..replica.part_of(now, key, *after, through, changed)
            });
            if space.is_full {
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
        replica: &PartitionLog,
        space: &mut ChunkSpace,
    ) -> Vec<(MessageKey, Offset)> {
        if space.is_full {
            return Vec::new();
        }
        // One more than can be taken, so that the space is full unless these are the last ones.
        let count = space.bytes / Chunk::ID_BYTES + 2;
        let end = *self.ids_end.get_or_insert(replica.end());
        let is_lacking = |&(offset, key): &(Offset, MessageKey)| {
            offset > self.start.complete_through && Some((offset, key)) > self.id && offset <= end
        };
        let ids = replica.first_ids(count, is_lacking).into_iter();
        let taken: Vec<_> = ids.take_while(|_| space.take(Chunk::ID_BYTES)).collect();
        if let Some(&(key, offset)) = taken.last() {
            self.id = Some((offset, key));
        }
        taken
    }
}
