//! The interface between replication and the state that it replicates.
//!
//! Replication orders, commits, persists and transfers opaque operations. A [`StateMachine`] gives
//! them meaning.
//!
//! # Apply before commit
//!
//! Unlike in Raft, a replica applies an operation as soon as it receives it, and never undoes it.
//! The owner can therefore validate each request against the effects of all earlier ones without
//! waiting for them to commit. In return, the application must hide uncommitted state from readers.
//! [`Partition::served`](crate::Partition::served) returns the commit offset for that purpose.

use std::fmt::Debug;

use ringpost_map::epoch::Offset;

use crate::history::History;
use crate::snapshot::{ChunkSpace, TransferStart};

/// Milliseconds on the node's monotonic clock.
pub type Millis = u64;

/// The state of one replica of a partition.
///
/// # Backfill
///
/// A replica that has missed operations keeps applying new ones while it receives the older data as
/// a series of chunks. Each chunk is built from the owner's state at one offset, and is installed
/// when the receiver is at that same offset. An implementation must therefore:
///
/// - Tolerate operations that refer to data it does not have yet.
/// - Keep an installed item equal to the owner's copy as further operations are applied.
/// - Include in a snapshot everything that has changed since
///   [`TransferStart::complete_through`], including deletions.
pub trait StateMachine: Debug + Sized {
    type Operation: Operation;
    type Chunk: Chunk;
    /// The progress of an outgoing snapshot. It must not copy the state, which changes between
    /// chunks.
    type Snapshot: Debug;
    /// Resources that all of a node's replicas share, such as a memory budget.
    type Environment: Clone + Debug;

    /// Creates the state of an empty partition.
    fn new(environment: &Self::Environment) -> Self;

    /// Returns whether the state can be deleted without losing anything.
    fn is_empty(&self) -> bool;

    /// Applies the next operation. This cannot fail, because the owner has already validated it.
    fn apply(&mut self, at: Applied<'_>, operation: &Self::Operation);

    /// Returns the offset of the last deletion that snapshots no longer mention, or 0. A replica
    /// that is not complete through this offset cannot catch up incrementally, and is reset.
    fn horizon(&self) -> Offset;

    /// Sets the [horizon](Self::horizon) of a new, empty state that is about to be backfilled.
    fn set_horizon(&mut self, horizon: Offset);

    /// Starts a snapshot of what a follower lacks. `end` is the offset of the last operation.
    fn begin_snapshot(&self, end: Offset, start: TransferStart<CursorOf<Self>>) -> Self::Snapshot;

    /// Returns the next chunk, taking items for as long as `space` accepts them. The chunk is the
    /// last one unless `space` has rejected an item.
    fn next_chunk(
        &self,
        snapshot: &mut Self::Snapshot,
        now: Millis,
        end: Offset,
        space: &mut ChunkSpace,
    ) -> Self::Chunk;

    /// Merges a chunk from [`Self::next_chunk`].
    fn install(&mut self, now: Millis, chunk: Self::Chunk);

    /// Returns the entire state in parts of about `part_bytes` each, to be written to disk.
    fn checkpoint(&self, now: Millis, end: Offset, part_bytes: usize) -> Vec<Self::Chunk>;

    /// Adds the next part of a [checkpoint](Self::checkpoint) to a state that started out empty.
    /// `now` is the time of the checkpoint, converted to this process's clock.
    fn load(&mut self, now: Millis, part: Self::Chunk);
}

/// Where and when an operation is applied.
#[derive(Debug, Clone, Copy)]
pub struct Applied<'a> {
    /// The local time, which differs between replicas.
    pub now: Millis,
    pub offset: Offset,
    /// The replica's history, up to and including this operation.
    pub history: &'a History,
}

/// A change to a [`StateMachine`]. Operations are cloned for each follower and for the journal, so
/// cloning should be cheap.
pub trait Operation: Clone + Debug {
    /// Identifies the part of the state that readers subscribe to.
    type Topic: Clone + Debug + PartialEq;

    /// Returns the approximate size in memory and on the wire, in bytes.
    fn size(&self) -> usize;

    /// Returns the topic whose readers must be woken when this operation commits.
    fn topic(&self) -> Option<&Self::Topic>;

    /// Returns the offset that this operation takes if it follows `before`. It must be greater than
    /// `before`, and may skip offsets.
    fn offset_after(&self, before: Offset) -> Offset {
        before + 1
    }

    /// Returns the offset through which this operation drops past epochs from the history, if it
    /// does. Positions in those epochs become unknown.
    fn expires_epochs(&self) -> Option<Offset> {
        None
    }

    /// Returns whether the application cannot hide this operation's effect from readers before it
    /// commits. [Confirmations](crate::Partition::confirm) wait for such operations.
    fn blocks_reads(&self) -> bool {
        false
    }

    /// Returns whether this operation may delete content that earlier journal records contain. If
    /// so, the disk is compacted to erase them.
    fn may_erase(&self) -> bool;

    /// Returns whether this is an explicit deletion of content that may have been written at or
    /// after `offset`. If so, a temporary replica stops retaining its operations as soon as it can.
    fn erases_from(&self, offset: Offset) -> bool;
}

/// A bounded part of a [`StateMachine`], for a backfill or a checkpoint.
pub trait Chunk: Clone + Debug {
    /// A place in a snapshot. Snapshots must visit the state in cursor order.
    type Cursor: Clone + Debug + Ord;

    /// Returns the approximate size in memory and on the wire, in bytes.
    fn size(&self) -> usize;

    /// Returns the place after which an interrupted transfer can resume once this chunk is
    /// installed, or `None` if the chunk does not advance it.
    fn cursor(&self) -> Option<Self::Cursor>;
}

pub type CursorOf<S> = <<S as StateMachine>::Chunk as Chunk>::Cursor;
pub type TopicOf<S> = <<S as StateMachine>::Operation as Operation>::Topic;
