//! How far replication is: whether this node has a majority, which chunks it fetches, and how many streams lack copies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::state::Router;
use super::state::reports::UnderReplicated;
use super::state::topology::Topology;
use crate::config::millis;
use crate::id::NodeId;
use crate::link::Request;
use crate::partition::Shortfall;
use crate::ring::view::MemberState;
use crate::util::lock::locked;

impl Router {
    /// Asks other nodes for as many chunks as the windows and the disk allow.
    pub(super) fn request_chunks(&self) {
        let journal = self.journal.as_ref().map(|handle| &handle.journal);
        // If the disk is behind, a later tick goes on.
        while !journal.is_some_and(|journal| journal.delays_transfers()) {
            let now = millis(self.clock.since_start());
            let Some(request) = locked(&self.transfers).next_request(now) else {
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

    /// Returns whether there was a moment, since the node joined, with enough members and all its partitions taken over.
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

    /// Returns the number of copies that a message needs now.
    pub(crate) fn min_copies(&self) -> usize {
        (self.topology.load().placement).min_copies(self.config.streams.min_copies)
    }

    /// Returns whether this node has joined the map, has a lease, and sees a majority of the voters.
    pub(crate) fn has_majority(&self) -> bool {
        self.has_majority_in(&self.topology.load(), self.clock.since_start())
    }

    /// Like [`Self::has_majority`], for a caller that has the topology and the time.
    pub(super) fn has_majority_in(&self, topology: &Topology, now: Duration) -> bool {
        topology.standing.holder.is_some()
            && topology.placement.sees_majority
            && self.majority.has_lease(now)
    }

    /// Returns whether this node has been without a majority for a while.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.majority.is_cut_off()
    }

    /// Returns whether enough members live for `--min-copies`.
    pub(crate) fn has_min_copies(&self) -> bool {
        let placement = &self.topology.load().placement;
        placement.absent == 0 || placement.live() >= self.min_copies()
    }

    /// Returns whether enough members that stay could store a message without this node.
    pub(crate) fn others_can_store(&self) -> bool {
        let topology = self.topology.load();
        let others = topology.view.members.iter().filter(|it| it.id != self.me);
        others.filter(|it| it.takes_copies()).count() >= self.min_copies()
    }

    /// Returns the number of streams here with too few copies, plus one while a partition lacks an owner or a copy.
    pub fn under_replicated(&self) -> u64 {
        self.shortfall().under_replicated()
    }

    fn shortfall(&self) -> Shortfall {
        // A partition counts only once its shard has applied the last change.
        let topology = self.topology.load_full();
        let is_applied = || {
            let is_same = Arc::ptr_eq(&self.topology.load(), &topology);
            is_same && self.views_in_progress.load(Ordering::Acquire) == 0
        };
        let mut all = Shortfall::new(self.has_majority() && is_applied());
        self.with_shards_that(
            |shard| !shard.streams.is_settled(),
            |shard, ctx, _| all.add(shard.streams.shortfall(ctx)),
        );
        all.add(Shortfall::new(is_applied()));
        all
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
        let shortfall = self.shortfall();
        let streams = shortfall.under_replicated();
        if shortfall.has_taken_over && self.has_joined() && self.has_min_members() {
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
        shards.any(|shard| self.with_locked(shard, |shard, ctx, _| shard.streams.has_any(ctx)))
    }
}
