//! Gives an event feed consumer access to a subset of the router's shards. The batching logic is in
//! [`Reader`].

use std::sync::Arc;

use ringpost_chat::{Consumer, Context, FeedEvent, Store};
use ringpost_chat::{Offset, Transaction};
use ringpost_common::id::StreamKey;
use ringpost_messaging::feed::reader::{Reader, Shards};
use ringpost_messaging::feed::{Health, QueueConfig, Response, Settled};

use super::continuation::Continuation;
use super::dispatch::Router;

/// Reads part of this node's event feed for one consumer, one batch at a time.
#[derive(Debug)]
pub struct FeedReader {
    shards: ShardSubset,
    reader: Reader,
}

/// The shards `first`, `first + step`, and so on.
#[derive(Debug)]
struct ShardSubset {
    router: Arc<Router>,
    first: usize,
    step: usize,
}

impl Shards for ShardSubset {
    type Waiter = Continuation;

    fn with_stream<R>(
        &self,
        stream: &StreamKey,
        work: impl FnOnce(&mut Store<Continuation>, &Context<'_>) -> R,
    ) -> R {
        self.router
            .with_shard(stream, |shard, ctx| work(&mut shard.streams, ctx))
    }

    fn for_each_shard(&self, mut look: impl FnMut(&Store<Continuation>)) {
        let shards = &self.router.shards;
        for index in (self.first..shards.count()).step_by(self.step) {
            look(&shards.lock(index).streams);
        }
    }
}

impl FeedReader {
    /// Creates reader number `index` (zero-based) out of `readers`. `config` must not set any limit
    /// that drops events.
    pub fn new(
        router: Arc<Router>,
        consumer: Consumer,
        index: usize,
        readers: usize,
        config: QueueConfig,
    ) -> Self {
        Self {
            shards: ShardSubset {
                router,
                first: index,
                step: readers,
            },
            reader: Reader::new(consumer, config),
        }
    }

    /// Returns `true` if the reader has processed all the events it knows about.
    pub fn is_idle(&self) -> bool {
        self.reader.is_idle()
    }

    /// Waits for the next batch. The caller must then call [`Self::settle`].
    pub async fn batch(&mut self) -> Vec<Arc<FeedEvent>> {
        loop {
            if let Some(events) = self.try_batch() {
                return events;
            }
            self.shards.router.feed_has_events.notified().await;
        }
    }

    /// Returns the next batch if one is due. The caller must then call [`Self::settle`].
    pub fn try_batch(&mut self) -> Option<Vec<Arc<FeedEvent>>> {
        self.reader
            .next_batch(self.shards.router.now(), &self.shards)
    }

    /// Handles the consumer's response to the last batch. `health` is shared by all of a consumer's
    /// readers, and `random` must be uniformly distributed over `u32`.
    pub fn settle(&mut self, response: Response, health: &mut Health, random: u32) -> Settled {
        let now = self.shards.router.now();
        self.reader
            .settle(now, &self.shards, response, health, random)
    }

    /// Returns the offset of each event in the last batch.
    pub fn offsets(&self) -> impl Iterator<Item = Offset> {
        self.reader.offsets()
    }

    /// Like [`Self::settle`] for an accepted batch, but calls `acknowledge` to remove each stream's
    /// events.
    pub fn accept_with(
        &mut self,
        health: &mut Health,
        acknowledge: impl Fn(&mut Transaction<'_>, &StreamKey, Vec<Offset>),
    ) -> Settled {
        let now = self.shards.router.now();
        self.reader.settle_with(
            now,
            &self.shards,
            Response::Accepted,
            health,
            0,
            acknowledge,
        )
    }
}
