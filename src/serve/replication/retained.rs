//! The most recent operations of a replica, retained in case another replica needs them.
//!
//! A replica holds state rather than a log, so it cannot undo an operation. Instead, a new owner
//! reconciles the replicas by sending each one the operations that it lacks. To allow this, every
//! replica retains the operations that it does not know to be committed. A replica with a gap also
//! retains committed operations, because applying them to an older, complete replica reconstructs
//! the whole partition.

use std::collections::VecDeque;

use ringpost_map::epoch::Offset;

use crate::state_machine::Operation;

/// Maximum size of the committed operations that a replica with a gap retains. The oldest are
/// dropped first. Operations typically share most of this memory with the state.
const COMMITTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Capacity that an empty queue keeps. The rest is freed, because one request can add 1,000
/// operations and a node has thousands of replicas.
const IDLE_CAPACITY_MAX: usize = 8;

/// An operation, and the offset that it follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetainedOperation<O> {
    pub before: Offset,
    pub operation: O,
}

/// A contiguous suffix of a replica's operations. The callers' send windows bound the uncommitted
/// ones.
#[derive(Debug)]
pub(super) struct RetainedOperations<O> {
    operations: VecDeque<RetainedOperation<O>>,
    bytes: usize,
    /// The last offset that is known to be committed.
    pub committed: Offset,
}

impl<O: Operation> RetainedOperations<O> {
    pub fn new() -> Self {
        Self {
            operations: VecDeque::new(),
            bytes: 0,
            committed: 0,
        }
    }

    pub fn push(&mut self, retained: RetainedOperation<O>) {
        self.bytes += retained.operation.size();
        self.operations.push_back(retained);
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn after(&self, offset: Offset) -> impl Iterator<Item = &RetainedOperation<O>> {
        let first = self
            .operations
            .partition_point(|retained| retained.before < offset);
        self.operations.range(first..)
    }

    /// Drops committed operations. A replica with a gap drops only the oldest ones in excess of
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
