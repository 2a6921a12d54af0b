//! The last operations of a copy, which another copy may still need.
//!
//! A copy is a state, not a log, so it cannot undo an operation. A new owner therefore makes copies
//! equal by sending each the operations that it lacks. For that, each copy keeps the operations
//! that it does not know to be committed. A copy with a gap also keeps committed operations: added
//! to a whole copy that reaches up to them, they give the whole partition.

use std::collections::VecDeque;

use super::history::Offset;
use super::operation::Operation;

/// Size up to which a copy with a gap keeps committed operations, in bytes. Beyond it the oldest
/// go. Most of these bytes are texts, which the operations share with the copy's messages.
const COMMITTED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Capacity that an empty list keeps. One call can add 1,000 operations, and a node has thousands
/// of copies, so the rest is freed.
const IDLE_CAPACITY_MAX: usize = 8;

/// An operation, and the offset that it follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptOperation {
    /// Offset of the operation before this one.
    pub before: Offset,
    pub operation: Operation,
}

/// The operations at the end of a copy, without a gap between them. The windows of senders bound
/// the uncommitted ones.
#[derive(Debug, Default)]
pub(super) struct KeptOperations {
    operations: VecDeque<KeptOperation>,
    bytes: usize,
    /// The last operation that is known to be committed.
    pub committed: Offset,
}

impl KeptOperations {
    /// Adds the copy's newest operation.
    pub fn push(&mut self, kept: KeptOperation) {
        self.bytes += kept.operation.size();
        self.operations.push_back(kept);
    }

    /// Returns the approximate size of all operations, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the operations after an offset, as far as they are kept.
    pub fn after(&self, offset: Offset) -> impl Iterator<Item = &KeptOperation> {
        let first = self.operations.partition_point(|kept| kept.before < offset);
        self.operations.range(first..)
    }

    /// Drops committed operations: all of them, or in a copy with a gap only the oldest beyond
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
