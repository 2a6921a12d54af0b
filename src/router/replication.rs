//! How far replication is: when this node may take over partitions, which chunks it fetches, and how many streams lack copies.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::Router;
use super::state::reports::UnderReplicated;
use crate::config::millis;
use crate::id::NodeId;
use crate::link::Request;
use crate::partition::Purpose;
use crate::ring::view::MemberState;
use crate::util::lock::locked;

impl Router {
    /// Returns true once, when this node may begin to take over partitions.
    pub(super) fn resume_takeover(&self) -> bool {
        // If other members serve messages, there is nothing to wait for.
        let has_owner = |id| self.look_at(id, |it| it.owner().is_some());
        let is_formed = || self.takeover.is_formed(self.clock.since_start());
        let has_enough = || {
            self.journal.is_none()
                || (self.has_min_members() && !self.is_cut_off() && !self.waits_for_absent())
        };
        self.has_joined()
            && self.takeover.is_deferred()
            && (is_formed() && has_enough() || self.partitions().any(has_owner))
            && self.takeover.resume()
    }

    /// Asks other nodes for as many chunks as the windows and the disk allow.
    pub(super) fn request_chunks(&self) {
        let journal = self.journal.as_ref().map(|handle| &handle.journal);
        loop {
            // A partition without an owner does not wait for the disk. For the others a later tick goes on.
            let least = if journal.is_some_and(|journal| journal.delays_transfers()) {
                Purpose::TakeOver
            } else {
                Purpose::Replica
            };
            let now = millis(self.clock.since_start());
            let Some(request) = locked(&self.transfers).next_request(now, least) else {
                return;
            };
            let is_sent = self.with_locked(self.mutex_of(request.partition), |shard, ctx, _| {
                (shard.streams).next_chunk(ctx, request.from, request.partition)
            });
            if !is_sent {
                locked(&self.transfers).withdraw(request);
            } else if let Some(journal) = journal {
                journal.count_chunk(request.bytes);
            }
        }
    }

    /// Gives up the transfers that make no progress, and goes on with the others.
    pub(super) fn tick_transfers(&self) {
        let stalled = locked(&self.transfers).take_stalled(millis(self.clock.since_start()));
        self.counters
            .transfers_stalled
            .add_many(stalled.len() as u64);
        for (from, partition) in stalled {
            self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
                shard.streams.give_up_transfer(ctx, from, partition);
            });
        }
        self.request_chunks();
    }

    /// Returns whether there was a moment, since the node joined, with enough members and no under-replicated stream.
    pub(crate) fn has_taken_over(&self) -> bool {
        self.takeover.is_complete()
    }

    /// Returns whether enough members are alive for this node to become ready.
    pub(crate) fn has_min_members(&self) -> bool {
        let topology = self.topology.load();
        let members = topology.view.members.iter();
        let alive = members.filter(|member| member.state == MemberState::Alive);
        alive.count() >= self.config.node.min_members.into()
    }

    /// Returns whether this node has just started, and waits for members that its data directory names.
    pub(crate) fn waits_for_absent(&self) -> bool {
        self.takeover.is_deferred()
            && self.topology.load().view.census.absent > 0
            && self.takeover.waits_for_absent(self.clock.since_start())
    }

    /// Returns the number of copies that a message needs now.
    pub(crate) fn min_copies(&self) -> usize {
        let topology = self.topology.load();
        (topology.placement).min_copies(&topology.view, self.config.streams.min_copies)
    }

    /// Returns whether members are absent, and too few are live to accept a message.
    pub(crate) fn is_cut_off(&self) -> bool {
        let topology = self.topology.load();
        (topology.placement).is_cut_off(&topology.view, self.config.streams.min_copies)
    }

    /// Returns whether this node is not ready until more members come: it is cut off, or waits for `--min-members`.
    pub(crate) fn lacks_members(&self) -> bool {
        self.is_cut_off() || !(self.has_taken_over() || self.has_min_members())
    }

    /// Returns whether enough members that stay could store a message without this node.
    pub(crate) fn others_can_store(&self) -> bool {
        let topology = self.topology.load();
        let others = topology.view.members.iter().filter(|it| it.id != self.me);
        others.filter(|it| it.takes_copies()).count() >= self.min_copies()
    }

    /// Returns the number of streams here with too few copies, plus one while a partition lacks an owner or a copy.
    pub fn under_replicated(&self) -> u64 {
        // A partition counts only once its shard has applied the last change.
        let topology = self.topology.load_full();
        let is_applied = || {
            let is_same = Arc::ptr_eq(&self.topology.load(), &topology);
            is_same && self.views_in_progress.load(Ordering::Acquire) == 0
        };
        let (mut lacking, mut is_settled) = (0, self.has_joined() && is_applied());
        self.with_each_shard(|shard, ctx, _| {
            let (streams, settled) = shard.streams.lacking(ctx);
            lacking += streams as u64;
            is_settled &= settled;
        });
        lacking + u64::from(!is_settled || !is_applied())
    }

    /// Returns the last known value of [`Self::under_replicated`] for any member. After a ring change it is at least 1
    /// until the member has reported it.
    pub fn under_replicated_at(&self, node: &NodeId) -> u64 {
        if *node == self.me {
            self.under_replicated()
        } else if self.topology.load().link(node).is_none() {
            // The member is down, and other nodes have taken over its streams.
            0
        } else {
            let ring = self.topology.load().view.ring.digest;
            self.reports.streams_at(node, ring).unwrap_or(1)
        }
    }

    /// Counts this node's under-replicated streams, and reports them to the other nodes if that is due.
    pub(super) fn report_replication(&self) {
        let ring = self.topology.load().view.ring.digest;
        let streams = self.under_replicated();
        if streams == 0 && self.has_min_members() && self.takeover.is_allowed() {
            self.takeover.complete();
        }
        if self
            .reports
            .take_due(UnderReplicated { streams, ring }, self.clock.now())
        {
            for link in self.topology.load().links() {
                let report = Request::UnderReplicated(streams, ring);
                let _ = self.push_to(link.node(), report, None);
            }
        }
    }

    /// Returns whether a partition would be without its owner, or messages would be lost, if this node stopped now.
    pub fn is_needed(&self) -> bool {
        let mut shards = self.shards.iter();
        if self.topology.load().view.ring.is_empty() {
            // A node that is down may come back in time to take the messages, the members and the marks.
            return self.topology.load().others_stay()
                && shards.any(|it| locked(it).streams.streams_with_data().next().is_some());
        }
        shards.any(|shard| locked(shard).streams.has_any())
    }
}
