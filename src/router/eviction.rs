//! Evicts history when memory runs short. [`Evictor`](crate::store::Evictor) chooses the messages; this module
//! shows it the shards, and brings its requests to the owners.

use super::state::Router;
use super::state::shard::Shard;
use crate::config::millis;
use crate::id::StreamKey;
use crate::link::Request;
use crate::partition::Context;
use crate::store::{Eviction, Plan};
use crate::util::lock::locked;

impl Router {
    /// Asks for the eviction of the oldest history, if the node or a user is short of memory.
    pub(super) fn evict_history(&self) {
        let now = millis(self.clock.since_start());
        let surveys = locked(&self.evictor).begin(now, &self.budget.shortages());
        for mut survey in surveys {
            for shard in &self.shards {
                for (partition, copy) in locked(shard).streams.copies() {
                    survey.read(partition, copy);
                }
            }
            let plan = locked(&self.evictor).finish(now, survey);
            self.request_evictions(plan);
        }
    }

    fn request_evictions(&self, plan: Plan) {
        let others = plan.through.into_iter().map(|it| (it, false));
        let all = others.chain(plan.conversations.into_iter().map(|it| (it, true)));
        for ((partition, offset), of_conversations) in all {
            self.with_locked(self.mutex_of(partition), |shard, ctx, topology| {
                let Some(copy) = shard.streams.of(partition).copy() else {
                    return;
                };
                let eviction = Eviction {
                    partition,
                    through: copy.history().position(offset),
                    user: plan.user.clone(),
                    of_conversations,
                };
                let Some(owner) = ctx.owner_elsewhere(partition) else {
                    return Self::evict(shard, ctx, &eviction);
                };
                // The next survey makes up for a request that is not sent.
                if (topology.link(&owner.id)).is_some_and(|link| link.lock().has_room()) {
                    let _ = self.push_to(&owner.id, Request::Evict(eviction), None);
                }
            });
        }
    }

    /// Evicts history of a partition, if this node owns it.
    pub(super) fn evict(shard: &mut Shard, ctx: &Context<'_>, eviction: &Eviction) {
        let knows_readers = ctx.owners.is_ready(eviction.partition);
        let (directory, awaited) = (&shard.directory, &shard.awaited);
        let is_empty = |room: &StreamKey| {
            knows_readers && directory.subscribers(room).is_empty() && !awaited.contains_key(room)
        };
        shard.streams.evict(ctx, eviction, is_empty);
    }
}
