//! The work that no request starts: the periodic tick, and the further turns of large rooms.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::readers::owner_of;
use super::state::Router;
use super::state::senders::Sender;
use crate::id::{NodeId, StreamKey};
use crate::link::Answer;

/// Interval between calls of [`Router::tick`].
pub const TICK: Duration = Duration::from_millis(50);
/// Number of ticks between two counts of under-replicated streams.
const REPORT_TICKS: u32 = 4;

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
        self.update_shards(self.resume_takeover());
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
        let ticks = self.ticks.fetch_add(1, Ordering::Relaxed);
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

    /// Does the work of all shards that is due. `has_new_view` is true if there is a new view.
    pub(super) fn update_shards(&self, has_new_view: bool) {
        self.with_each_shard(|shard, ctx, topology| {
            if has_new_view {
                let is_live = |node: &NodeId| topology.link(node).is_some();
                self.announce_lost_sessions(shard, is_live);
                // These rooms may have waited for subscribers that are gone now.
                (shard.to_deliver).extend(shard.directory.retain_nodes(is_live));
            }
            let has_moved = shard.streams.take_moved() || has_new_view;
            if has_moved {
                // Register the readers whose streams have another owner now.
                let is_outdated =
                    |key: &StreamKey, it: Option<&NodeId>| it != Some(owner_of(ctx, key));
                for (key, id) in shard.directory.readers_of(is_outdated) {
                    self.register(shard, ctx, &key, id);
                }
                shard.streams.readers_registered();
            }
            match (self.takeover.is_allowed(), has_new_view) {
                (true, true) => shard.streams.on_view(ctx),
                (true, false) => shard.streams.tick(ctx),
                (false, _) => {}
            }
            self.serve_opened(shard, ctx);
            shard.awaited.retain(|_, until| ctx.now < *until);
            for key in std::mem::take(&mut shard.to_deliver) {
                self.deliver_stored(shard, ctx, &key);
            }
            // A backend may not repeat its message, so the message is always sent.
            let is_gone = |it: &Sender| matches!(it, Sender::Session(it) if it.is_gone());
            for (to, item, outcome) in shard.send_queues.tick(ctx.now, has_new_view, is_gone) {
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
        });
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
