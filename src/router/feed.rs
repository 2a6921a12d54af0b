//! Keeps the feed within its share of the node's memory, and measures it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::Router;
use crate::config::millis;
use crate::link::Request;
use crate::store::{Consumer, FeedSurvey, FeedTrim};
use crate::util::lock::locked;

/// A survey is followed by a pause of a millisecond for so many events, which is about five times as long as it took.
const SURVEY_EVENTS_PER_MS: u64 = 1000;

impl Router {
    /// Wakes the consumers, and asks the owners to give up the events of the greediest if there are too many.
    pub(super) fn tick_feed(&self) {
        let (usage, bytes_max) = (self.budget.feed_usage(), self.config.streams.feed.bytes_max);
        if usage.bytes > 0 {
            self.feed_wake.notify_waiters();
        }
        let now = millis(self.clock.since_start());
        if usage.expendable_bytes <= bytes_max || now < self.feed_survey_ms.load(Ordering::Relaxed)
        {
            return;
        }
        let mut survey = FeedSurvey::default();
        for shard in &self.shards {
            for (partition, copy) in locked(shard).streams.copies() {
                survey.read(partition, copy);
            }
        }
        let pause_ms = survey.events() as u64 / SURVEY_EVENTS_PER_MS;
        self.feed_survey_ms.store(now + pause_ms, Ordering::Relaxed);
        for trim in survey.finish(bytes_max) {
            self.with_locked(self.mutex_of(trim.partition), |shard, ctx, topology| {
                let Some(owner) = ctx.owner_elsewhere(trim.partition) else {
                    return shard.streams.trim_feed(ctx, &trim);
                };
                // The next survey makes up for a request that is not sent.
                if (topology.link(&owner.id)).is_some_and(|link| link.lock().has_room()) {
                    let _ = self.push_to(&owner.id, Request::TrimFeed(trim), None);
                }
            });
        }
    }

    /// Handles the request of another node whose feed is too large.
    pub(super) fn take_feed_trim(&self, trim: &FeedTrim) {
        let shard = self.mutex_of(trim.partition);
        self.with_locked(shard, |shard, ctx, _| shard.streams.trim_feed(ctx, trim));
    }

    /// Returns the memory of the feed in all copies of this node, in bytes.
    pub fn feed_bytes(&self) -> usize {
        self.budget.feed_usage().bytes
    }

    /// Returns how long the first event of a consumer has waited, in the stream of this node that is furthest behind. `None`
    /// if no event waits, or the node lacks that consumer.
    pub fn feed_lag(&self, consumer: Consumer) -> Option<Duration> {
        if !self.config.streams.feed.filter.serves(consumer) {
            return None;
        }
        let oldest = self.shards.iter().filter_map(|shard| {
            let shard = locked(shard);
            let first = (shard.streams.lanes(consumer)).filter_map(|(_, it)| it.values().next());
            first.map(|event| event.at.unix_ms()).min()
        });
        let lag_ms = self.unix_ms().saturating_sub(oldest.min()?);
        Some(Duration::from_millis(lag_ms))
    }
}
