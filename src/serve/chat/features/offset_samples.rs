//! [`OffsetSamples`], which tells an owner how old an offset is.

use std::collections::VecDeque;

use ringpost_replication::{Millis, Offset};

/// Samples of when the owner reached an offset, for measuring short ages. Unlike the partition's
/// [`Timeline`](crate::Timeline), they require no operations, and each new owner starts over.
#[derive(Debug, Default)]
pub(crate) struct OffsetSamples(VecDeque<(Millis, Offset)>);

impl OffsetSamples {
    /// Returns the last offset that has reached `age` since the previous call. Also samples `end`,
    /// at most four times per `age`, which is precise enough.
    pub fn older_than(&mut self, age: Millis, now: Millis, end: Offset) -> Option<Offset> {
        let newest = self.0.back();
        if newest.is_none_or(|(at, last)| *at + age / 4 <= now && *last < end) {
            self.0.push_back((now, end));
        }
        let old = self.0.iter().take_while(|(at, _)| *at + age <= now).count();
        self.0.drain(..old).next_back().map(|(_, offset)| offset)
    }
}
