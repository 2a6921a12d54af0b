//! What the router has at this moment, for metrics, the admin address and a drain.

use super::state::Router;
use super::state::shard::Shard;
use crate::partition::StreamCounts;
use crate::store::Usage;
use crate::util::lock::locked;

impl Router {
    /// Returns the number of open sessions on this node.
    pub fn session_count(&self) -> u64 {
        let closed = self.counters.sessions_closed.get();
        self.counters.sessions_opened.get().saturating_sub(closed)
    }

    /// Returns the number of sessions on other nodes whose users this node owns.
    pub fn guest_count(&self) -> usize {
        self.sum(|shard| shard.directory.guests)
    }

    /// Returns the number of stored messages of this node's senders without an outcome.
    pub fn pending_sends(&self) -> usize {
        self.sum(|shard| shard.send_queues.len())
    }

    /// Counts the copies on this node.
    pub fn stream_counts(&self) -> StreamCounts {
        let mut counts = StreamCounts::default();
        for shard in &self.shards {
            locked(shard).streams.count(&mut counts);
        }
        counts
    }

    /// Returns the memory that the copies on this node take.
    pub fn memory(&self) -> Usage {
        self.budget.usage()
    }

    /// Returns how often a message had to wait until history was evicted.
    pub(crate) fn eviction_waits(&self) -> u64 {
        self.budget.waits()
    }

    fn sum(&self, count: impl Fn(&Shard) -> usize) -> usize {
        let shards = self.shards.iter();
        shards.map(|shard| count(&locked(shard))).sum()
    }
}
