//! Keeps this node's replicas and their event feed within the memory budget.
//!
//! Both jobs start with a *survey*, which reads every replica on this node, one shard at a time.
//! The finished survey yields a plan of what to drop from each partition.
//!
//! The eviction policy is in [`ringpost_chat`], and this module runs it over the shards. Only a
//! partition's owner may remove data, so the results are requests to the owners.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_chat::{Budget, Eviction, Evictor, FeedSurvey, Millis};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::link::{Evict, Request, TrimFeed};

use super::shards::Shards;

/// After a feed survey, pause for one millisecond per this many events. That is about five times as
/// long as the survey itself takes.
const SURVEY_EVENTS_PER_MS: u64 = 1000;

/// The memory budget for all replicas on this node.
#[derive(Debug)]
pub(super) struct Memory {
    pub budget: Arc<Budget>,
    evictor: Mutex<Evictor>,
    /// Earliest time for the next survey of feed events to drop.
    feed_survey_due_ms: AtomicU64,
}

impl Memory {
    pub fn new(budget: Arc<Budget>) -> Self {
        Self {
            budget,
            evictor: Mutex::default(),
            feed_survey_due_ms: AtomicU64::new(0),
        }
    }

    /// Returns requests that evict the oldest history, if the node or a user is running out of
    /// memory.
    pub fn evictions(&self, now: Millis, shards: &Shards) -> Vec<(PartitionId, Request)> {
        let surveys = locked(&self.evictor).begin(now, &self.budget.shortages());
        let mut requests = Vec::new();
        for mut survey in surveys {
            for shard in shards.each() {
                for (partition, replica) in shard.streams.partitions().replicas() {
                    survey.read(partition, replica);
                }
            }
            let plan = locked(&self.evictor).finish(now, survey);
            // Turn the plan into one request per partition and offset. We released the shard locks
            // in between, so skip any replica that has since disappeared.
            for (ends, for_conversations) in [(plan.through, false), (plan.conversations, true)] {
                for (partition, offset) in ends {
                    let shard = shards.lock_partition(partition);
                    let eviction =
                        shard
                            .streams
                            .partitions()
                            .of(partition)
                            .replica()
                            .map(|replica| Eviction {
                                partition,
                                through: replica.history().position(offset),
                                user: plan.user.clone(),
                                for_conversations,
                            });
                    requests.extend(
                        eviction.map(|eviction| (partition, Request::call(Evict(eviction)))),
                    );
                }
            }
        }
        requests
    }

    /// Returns requests that drop the largest accounts' events, if the feed exceeds `bytes_max`.
    pub fn feed_trims(
        &self,
        now: Millis,
        shards: &Shards,
        bytes_max: usize,
    ) -> Vec<(PartitionId, Request)> {
        let is_due = now >= self.feed_survey_due_ms.load(Ordering::Relaxed);
        if !is_due || self.budget.feed_usage().expendable_bytes <= bytes_max {
            return Vec::new();
        }
        let mut survey = FeedSurvey::default();
        for shard in shards.each() {
            for (partition, replica) in shard.streams.partitions().replicas() {
                survey.read(partition, replica);
            }
        }
        let pause_ms = survey.events() as u64 / SURVEY_EVENTS_PER_MS;
        self.feed_survey_due_ms
            .store(now + pause_ms, Ordering::Relaxed);
        survey
            .finish(bytes_max)
            .into_iter()
            .map(|trim| (trim.partition, Request::call(TrimFeed(trim))))
            .collect()
    }
}
