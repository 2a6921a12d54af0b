//! The work that no request starts: the periodic tick, and the further turns of large rooms.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::readers::owner_of;
use super::state::Router;
use super::state::senders::{QueuedSender, Sender};
use super::state::shard::Shard;
use super::state::topology::Topology;
use crate::id::{NodeId, StreamKey};
use crate::link::Answer;
use crate::partition::Context;

/// Interval between calls of [`Router::tick`].
pub const TICK: Duration = Duration::from_millis(50);
/// Number of ticks between two counts of under-replicated streams.
const REPORT_TICKS: u32 = 4;
/// Number of ticks after which the readers and listeners are removed that a node has registered while it counts as down. If it
/// turns out to live, the new connection makes it register them again.
const DOWN_NODE_TICKS: u32 = 40;

impl Router {
    /// Applies timeouts, retries what has failed, and tells the next few sessions to move.
    pub fn tick(&self) {
        let now = self.clock.now();
        for link in self.topology.load_full().links() {
            let expired = link.with_window(|link| link.expire(now));
            for (origin, outcome) in expired {
                self.settle(Some(origin), outcome, Some(link.node()));
            }
        }
        let ticks = self.ticks.fetch_add(1, Ordering::Relaxed);
        let has_heard_down_node = ticks.is_multiple_of(DOWN_NODE_TICKS)
            && self.has_heard_down_node.swap(false, Ordering::Relaxed);
        if self.observe_majority() || has_heard_down_node {
            self.update_shards(true);
        }
        self.update_shards(false);
        let (topology, since_start) = (self.topology.load_full(), self.clock.since_start());
        self.door.adjust(&topology, since_start);
        self.slots
            .expire(since_start, || topology.reaches_all_owners());
        self.tick_transfers();
        self.tick_catch_ups();
        self.tick_members(now);
        self.route_held();
        self.tick_feed();
        self.emit_deaths();
        self.evict_history();
        self.tick_sent_marks();
        self.observer.tick();
        // The count takes longer than the rest while many partitions move.
        if ticks.is_multiple_of(REPORT_TICKS) {
            self.report_replication();
        }
        self.move_guests(now);
        self.tick_rounds();
        // The calls send their own changes first, so that the repair finds only what is left.
        self.run_jobs();
        self.repair_indexes();
        self.run_jobs();
    }

    /// Does the work of all shards that is due. `has_new_view` is true if there are other members or another ring, or if this node
    /// has got or lost its majority.
    pub(super) fn update_shards(&self, has_new_view: bool) {
        let topology = self.topology.load_full();
        let registered = (self.reports)
            .registered_at(topology.links().map(|link| link.node()), topology.routing());
        let update = |shard: &mut Shard, ctx: &Context<'_>, topology: &Topology| {
            #[cfg(test)]
            {
                shard.ticks += 1;
            }
            if has_new_view {
                let is_live = |node: &NodeId| topology.link(node).is_some();
                self.announce_lost_sessions(shard, is_live);
                // These rooms may have waited for subscribers that are gone now.
                (shard.to_deliver).extend(shard.directory.retain_nodes(is_live));
            }
            if has_new_view {
                shard.streams.update(ctx, true);
            } else {
                shard.streams.tick(ctx);
            }
            let has_moved = std::mem::take(&mut shard.streams.has_moved) || has_new_view;
            if has_moved {
                // Register the readers whose streams have another owner now.
                let is_outdated =
                    |key: &StreamKey, it: Option<&NodeId>| it != Some(owner_of(ctx, key));
                for (key, id) in shard.directory.readers_of(is_outdated) {
                    self.register(shard, ctx, &key, id);
                }
            }
            shard.streams.note_readers(ctx, registered);
            let has_news = has_moved || !shard.streams.opened.is_empty();
            shard.directory.end_waiting(ctx.now, has_news, |partition| {
                // The map of a node without a majority may be old, so only the owner knows.
                !ctx.is_waiting(partition)
                    || ctx.is_cut_off && ctx.owner_elsewhere(partition).is_some()
            });
            self.serve_opened(shard, ctx);
            shard.awaited.retain(|_, until| ctx.now < *until);
            for key in std::mem::take(&mut shard.to_deliver) {
                self.deliver_stored(shard, ctx, &key);
            }
            // A backend may not repeat its message, so the message is always sent.
            let is_gone = |sender: &QueuedSender| matches!(&sender.who, Sender::Session(session) if session.is_gone());
            for (to, item, outcome) in shard.send_queues.tick(ctx.now, has_moved, is_gone) {
                self.send_receipts(&to, vec![item], outcome, &Answer::None, &self.timings.local);
            }
            if has_moved {
                self.rooms_on_view(shard, ctx, topology);
            }
            self.tick_rooms(shard, ctx);
            self.tick_positions(shard, ctx);
            self.tick_watches(shard, ctx);
            shard.user_budgets.expire(ctx.now);
            shard.reservations.expire(ctx.now);
        };
        if has_new_view {
            self.with_each_shard(update);
        } else {
            self.tick_shards(update);
        }
        if self.reports.note_own(topology.routing()) {
            for link in topology.links() {
                self.report_registered(link.node());
            }
        }
    }

    /// Runs the next turn of the room that has waited longest. Returns whether there was one.
    pub fn fan_out_next(&self) -> bool {
        let Some(key) = self.fan_out_queue.pop() else {
            return false;
        };
        self.with_shard(&key, |shard, ctx, _| {
            self.fan_out(&mut shard.rooms, &key);
            // The room may have space for more messages now.
            self.resume_readers(shard, ctx, &key);
        });
        true
    }

    /// Runs the turns of all rooms, and yields to other tasks in between. Never returns.
    pub async fn keep_fanning_out(&self) {
        loop {
            self.fan_out_queue.wait().await;
            while self.fan_out_next() {
                tokio::task::yield_now().await;
            }
        }
    }
}
