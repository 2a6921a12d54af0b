//! Lets a consumer of the feed read some shards of a router. [`Reader`] has the rules.

use std::sync::Arc;

use ringpost_base::id::StreamKey;
use ringpost_chat::{Consumer, FeedEvent};
use ringpost_messaging::feed::reader::{Reader, Shards};
use ringpost_messaging::feed::{Health, QueueConfig, Response, Settled};
use ringpost_replication::{Context, PartitionSet};

use super::continuation::Continuation;
use super::dispatch::Router;

/// Reads a part of a node's feed for one consumer, with one batch at a time.
#[derive(Debug)]
pub struct FeedReader {
    shards: SomeShards,
    reader: Reader,
}

/// The shards `first`, `first + step`, and so on.
#[derive(Debug)]
struct SomeShards {
    router: Arc<Router>,
    first: usize,
    step: usize,
}

impl Shards for SomeShards {
    type Waiter = Continuation;

    fn with_stream<R>(
        &self,
        stream: &StreamKey,
        work: impl FnOnce(&mut PartitionSet<Continuation>, &Context<'_>) -> R,
    ) -> R {
        self.router
            .with_shard(stream, |shard, ctx| work(&mut shard.streams, ctx))
    }

    fn look_at_each(&self, mut look: impl FnMut(&PartitionSet<Continuation>)) {
        let shards = &self.router.shards;
        for index in (self.first..shards.count()).step_by(self.step) {
            look(&shards.lock(index).streams);
        }
    }
}

impl FeedReader {
    /// Creates the reader with this `number`, from 0, of so many `readers`. `config` must have no limit that drops events.
    pub fn new(
        router: Arc<Router>,
        consumer: Consumer,
        (number, readers): (usize, usize),
        config: QueueConfig,
    ) -> Self {
        Self {
            shards: SomeShards {
                router,
                first: number,
                step: readers,
            },
            reader: Reader::new(consumer, config),
        }
    }

    /// Returns true if the reader has had all events that it knew of.
    pub fn is_idle(&self) -> bool {
        self.reader.is_idle()
    }

    /// Waits for the next batch. [`Self::settle`] has to follow.
    pub async fn batch(&mut self) -> Vec<Arc<FeedEvent>> {
        loop {
            if let Some(events) = self.try_batch() {
                return events;
            }
            self.shards.router.feed_has_events.notified().await;
        }
    }

    /// Returns the next batch, if one is due. [`Self::settle`] has to follow.
    pub fn try_batch(&mut self) -> Option<Vec<Arc<FeedEvent>>> {
        self.reader
            .next_batch(self.shards.router.now(), &self.shards)
    }

    /// Handles the consumer's answer to the last batch. The readers of one consumer share `health`. `random` is uniform
    /// over all `u32`.
    pub fn settle(&mut self, response: Response, health: &mut Health, random: u32) -> Settled {
        let now = self.shards.router.now();
        self.reader
            .settle(now, &self.shards, response, health, random)
    }
}
