//! The content of a copy as plain data, for another node or for the disk.

use super::history::{Branch, Offset};
use super::limits::Millis;
use super::message::{MessageKey, StreamHash};
use super::stream::Entry;
use crate::id::StreamKey;

/// The state of a [`super::Stream`], as sent to another node. Fields with equal names mean the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamState {
    pub key: StreamKey,
    /// Time of the sender's clock, to which the times of the messages belong.
    pub now_ms: Millis,
    pub read: Offset,
    pub floor: Offset,
    pub last: Offset,
    pub has_dropped: bool,
    pub entries: Vec<Entry>,
}

impl StreamState {
    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const EACH: usize = 24;
        let entries = self.entries.iter().map(|entry| EACH + entry.message.size());
        2 * EACH + self.key.as_str().len() + entries.sum::<usize>()
    }
}

/// Everything in a copy except its streams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotMeta {
    /// All streams that have messages, sorted. The receiver removes its others.
    pub streams: Vec<StreamHash>,
    /// Floors of empty streams, sorted.
    pub floors: Vec<(StreamHash, Offset)>,
    /// Floor of all other streams.
    pub horizon: Offset,
    /// Ids by which repeats are recognised, with the offsets of their messages.
    pub ids: Vec<(MessageKey, Offset)>,
    /// Branches that were merged into the copy.
    pub forks: Vec<Branch>,
}

/// Returns the approximate size of a chunk of a copy in memory and on the wire, in bytes.
pub(crate) fn chunk_size(streams: &[StreamState], meta: Option<&SnapshotMeta>) -> usize {
    let meta = meta.map_or(0, |meta| {
        8 * meta.streams.len() + 16 * meta.floors.len() + 24 * meta.ids.len()
    });
    meta + streams.iter().map(StreamState::size).sum::<usize>()
}
