//! Snapshots on their way between nodes: the state of a transfer at its receiver and at its sender.

use crate::id::StreamKey;
use crate::store::{Copy, Millis, Offset};

/// A transfer of another node's copies to this one. A replica adds them to its own copy; an asker or owner merges them.
#[derive(Debug, Default)]
pub(super) struct Fetching {
    pub(super) copies: Vec<Copy>,
    pub(super) has_begun: bool,
    /// Id and time of the request that has no answer yet.
    pub(super) asked: Option<(u32, Millis)>,
}

/// A transfer of this node's copies to another node.
#[derive(Debug)]
pub(super) struct Lending {
    /// Remaining copies: the index of each in [`Partition::all_copies`], and the offset after which changes are needed.
    pub(super) left: Vec<(usize, Offset)>,
    /// Remaining streams of the last of these copies. `None` before its first part.
    pub(super) streams: Option<Vec<StreamKey>>,
}
