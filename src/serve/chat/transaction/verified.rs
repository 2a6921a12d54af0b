//! Remembers the streams that have everything that the archive has of them.
//!
//! A stream cannot tell by itself what preceded its first message: it may have been empty for long
//! enough to look new, or its messages may have been imported. One read of the archive settles that,
//! until the stream drops a message or the archive gains one that did not pass through it.

use std::collections::BTreeMap;

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::model::Version;
use crate::state::Replica;

/// The number of entries that a partition may have for streams without messages, which any client
/// can name.
const EMPTY_MAX: usize = 64;

/// A stream's state when it was compared with the feed and the archive.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline {
    committed: Offset,
    /// The number of messages through `committed`.
    messages: usize,
}

impl Baseline {
    pub fn of(replica: &Replica, key: &StreamKey, committed: Offset) -> Self {
        let messages = replica
            .stream(key)
            .map_or(0, |it| it.count_through(committed));
        Self {
            committed,
            messages,
        }
    }

    /// Returns whether the stream still has those messages, and all later ones.
    fn holds(self, replica: &Replica, key: &StreamKey) -> bool {
        let complete_after = match replica.stream(key) {
            Some(stream) => stream.complete_after,
            None if replica.stubs().top(key).is_some() => return false,
            None => replica.streams().low_watermark(key),
        };
        complete_after <= self.committed
            && Self::of(replica, key, self.committed).messages == self.messages
    }
}

/// The streams of one partition that have been compared with the archive. When it is full, it is
/// emptied, and each stream is compared again.
#[derive(Debug)]
pub(crate) struct Verified {
    /// With each, the version from which the archive had nothing to add.
    streams: BTreeMap<StreamKey, (Baseline, Version)>,
    /// Earlier baselines are void.
    valid_from: Offset,
}

impl Verified {
    /// Starts over after the operation at `end`. An owner must do so whenever a message goes to the
    /// archive without entering its stream.
    pub fn new(end: Offset) -> Self {
        Self {
            streams: BTreeMap::new(),
            valid_from: end,
        }
    }

    /// Adds a stream to those of a partition that has `stream_count` with messages.
    pub fn insert(
        &mut self,
        key: &StreamKey,
        baseline: Baseline,
        from: Version,
        stream_count: usize,
    ) {
        if self.streams.len() >= 2 * stream_count + EMPTY_MAX {
            self.streams.clear();
        }
        self.streams.insert(key.clone(), (baseline, from));
    }

    /// Returns the version from which a stream is known to have every message. The partition must
    /// be synced.
    pub fn complete_from(&self, replica: &Replica, key: &StreamKey) -> Option<Version> {
        let (baseline, from) = *self.streams.get(key)?;
        let is_current = baseline.committed >= self.valid_from.max(replica.sync_state().synced_at);
        (is_current && baseline.holds(replica, key)).then_some(from)
    }
}
