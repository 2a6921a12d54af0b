//! The types that describe a backfill: where it starts, and how much fits in each chunk.

use ringpost_map::epoch::Offset;

/// Returns the size of a transfer's first chunk. Most transfers are small, and many chunks of this
/// size fit in a flow control window.
pub(crate) const fn first_chunk_bytes(chunk_bytes: usize) -> usize {
    chunk_bytes / 16
}

/// The data that a follower already has when a transfer starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferStart<C> {
    /// The follower needs only what has changed after this offset.
    pub complete_through: Offset,
    /// The progress of an earlier, interrupted transfer.
    pub resume: Option<ResumePoint<C>>,
}

impl<C> TransferStart<C> {
    /// Returns the offset as of which the follower's copy of an item is up to date. The item must
    /// be sent only if it has changed since. `is_at_or_before` compares its place with a cursor.
    pub fn up_to_date_at(&self, is_at_or_before: impl FnOnce(&C) -> bool) -> Offset {
        let resume = self.resume.as_ref();
        let resume = resume.filter(|point| is_at_or_before(&point.cursor));
        resume.map_or(self.complete_through, |point| point.end)
    }
}

/// The progress of an unfinished transfer: as of the operation at `end`, the receiver had
/// everything up to and including `cursor`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResumePoint<C> {
    pub cursor: C,
    pub end: Offset,
}

/// The remaining capacity of a chunk that is being built.
#[derive(Debug)]
pub struct ChunkSpace {
    bytes: usize,
    is_first_chunk: bool,
    /// The next item is accepted regardless of its size. Otherwise, an item that is larger than a
    /// chunk would never be sent.
    accepts_any: bool,
    is_full: bool,
}

impl ChunkSpace {
    /// Creates the space for a chunk of about `chunk_bytes`, or for the smaller first chunk.
    pub fn new(chunk_bytes: usize, is_first_chunk: bool) -> Self {
        Self {
            bytes: if is_first_chunk {
                first_chunk_bytes(chunk_bytes)
            } else {
                chunk_bytes
            },
            is_first_chunk,
            accepts_any: !is_first_chunk,
            is_full: false,
        }
    }

    /// Reserves space for an item, and returns whether it fits. Once an item has been rejected, so
    /// are all later ones, which keeps the items in order.
    pub fn take(&mut self, bytes: usize) -> bool {
        self.is_full |= !std::mem::take(&mut self.accepts_any) && bytes > self.bytes;
        self.bytes = self.bytes.saturating_sub(bytes);
        !self.is_full
    }

    /// Returns whether an item has been rejected.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    pub fn is_first_chunk(&self) -> bool {
        self.is_first_chunk
    }

    pub fn remaining_bytes(&self) -> usize {
        self.bytes
    }
}
