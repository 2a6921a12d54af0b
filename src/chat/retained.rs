//! The most recent operations of a replica, retained in case another replica needs them.
//!
//! A replica holds state rather than a log, so it cannot undo an operation. Instead, a new owner
//! reconciles the replicas by sending each one the operations that it lacks. To allow this, every
//! replica retains the operations that it does not know to be committed. A replica with a gap also
//! retains committed operations, because applying them to an older, complete replica reconstructs
//! the whole partition.

use std::collections::VecDeque;

use super::history::Offset;
use super::operation::Operation;

/// Size up to which a replica with a gap keeps committed operations, in bytes. Beyond it the oldest
/// go. Most of these bytes are texts, which the operations share with the replica's messages.
const COMMITTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Capacity that an empty list keeps. One call can add 1,000 operations, and a node has thousands
/// of replicas, so the rest is freed.
const IDLE_CAPACITY_MAX: usize = 8;

/// An operation, and the offset that it follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetainedOperation {
    /// Offset of the operation before this one.
    pub before: Offset,
    pub operation: Operation,
}

/// The operations at the end of a replica, without a gap between them. The windows of senders bound
/// the uncommitted ones.
#[derive(Debug, Default)]
pub(super) struct RetainedOperations {
    operations: VecDeque<RetainedOperation>,
    bytes: usize,
    /// The last operation that is known to be committed.
    pub committed: Offset,
}

impl RetainedOperations {
    /// Adds the replica's newest operation.
    pub fn push(&mut self, retained: RetainedOperation) {
        self.bytes += retained.operation.size();
        self.operations.push_back(retained);
    }

    /// Returns the approximate size of all operations, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the operations after an offset, as far as they are retained.
    pub fn after(&self, offset: Offset) -> impl Iterator<Item = &RetainedOperation> {
        let first = self
            .operations
            .partition_point(|retained| retained.before < offset);
        self.operations.range(first..)
    }

    /// Drops committed operations: all of them, or in a replica with a gap only the oldest beyond
    /// [`COMMITTED_BYTES_MAX`].
    pub fn trim(&mut self, has_gap: bool) {
        while let Some(oldest) = self.operations.front()
            && oldest.before < self.committed
            && (!has_gap || self.bytes > COMMITTED_BYTES_MAX)
        {
            self.bytes -= oldest.operation.size();
            self.operations.pop_front();
        }
        if self.operations.is_empty() {
            self.operations.shrink_to(IDLE_CAPACITY_MAX);
        }
    }
}
