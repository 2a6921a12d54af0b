//! Readiness of this node, and the number of inboxes and rooms that lack copies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Router;
use crate::id::NodeId;
use crate::link::Request;
use crate::ring::view::MemberState;
use crate::util::lock::locked;

/// Interval between reports of the number of under-replicated streams if it has not changed.
const REPORT_EVERY: Duration = Duration::from_secs(2);

impl Router {
    /// Starts a cluster with this node as its first member. [`Self::publish`] joins an existing cluster.
    pub fn join(&self) {
        self.updates.fetch_add(1, Ordering::AcqRel);
        if !self.joined.swap(true, Ordering::AcqRel) {
            self.update_shards(true);
        }
        self.updates.fetch_sub(1, Ordering::AcqRel);
    }

    /// Returns whether the node has joined or started a cluster.
    pub fn has_joined(&self) -> bool {
        self.joined.load(Ordering::Acquire)
    }

    /// Records whether the network threads stand still. Returns whether they did before.
    pub(crate) fn set_stalled(&self, is_stalled: bool) -> bool {
        self.stalled.swap(is_stalled, Ordering::Relaxed)
    }

    /// Returns the reason why the node cannot serve anybody and should be restarted, or `None` if it is healthy.
    pub fn why_not_healthy(&self) -> Option<&'static str> {
        (self.stalled.load(Ordering::Relaxed)).then_some("the network threads stand still")
    }

    /// Returns the reason why the node is not ready for clients, or `None` if it is. Once the node has taken over its
    /// partitions, it stays ready until it drains: trouble on other nodes is no reason to avoid this one.
    pub fn why_not_ready(&self) -> Option<&'static str> {
        if let Some(why) = self.why_not_healthy() {
            Some(why)
        } else if self.is_draining() {
            Some("draining")
        } else if self.has_wrong_clock() {
            Some("the clocks of this node and of the other nodes differ by more than a day")
        } else if !self.has_joined() {
            Some("no other node has answered yet")
        } else if self.lacks_disk() {
            Some("the data directory cannot be written")
        } else if self.taken_over.load(Ordering::Relaxed) {
            None
        } else if !self.has_company() {
            Some("fewer members are alive than --min-members")
        } else {
            Some("streams are being taken over")
        }
    }

    /// Returns whether this node is the only live member although its seeds name others.
    pub fn is_alone_in_spite_of_seeds(&self) -> bool {
        self.topology.load().links().next().is_none() && locked(&self.failed_seeds).list().len() > 0
    }

    /// Returns whether this node's clock is probably wrong. Other nodes must refuse it for its clock, and either it
    /// has not joined a cluster yet, or more nodes refuse it than are in its cluster.
    pub fn has_wrong_clock(&self) -> bool {
        let failed = locked(&self.failed_seeds);
        let refusals: usize = failed.list().map(|(_, it)| it.clocks).sum();
        let nodes = self.topology.load().links().count() + 1;
        refusals > 0 && (!self.has_joined() || refusals > nodes)
    }

    /// Returns whether enough members are alive for this node to become ready.
    pub(super) fn has_company(&self) -> bool {
        let topology = self.topology.load();
        let members = topology.view.members.iter();
        let alive = members.filter(|member| member.state == MemberState::Alive);
        alive.count() >= self.config.node.min_members.into()
    }

    /// Returns the number of streams here with too few copies, plus one while a partition lacks an owner or a copy.
    pub fn under_replicated(&self) -> u64 {
        // A partition counts only once its shard has applied the last change.
        let topology = self.topology.load_full();
        let is_applied = || {
            let is_same = Arc::ptr_eq(&self.topology.load(), &topology);
            is_same && self.updates.load(Ordering::Acquire) == 0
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
            // After a change of the ring, members have other streams and count again.
            let ring = self.topology.load().view.ring.digest;
            let waiting = locked(&self.waiting).get(node).copied();
            waiting.map_or(1, |(streams, of)| if of == ring { streams } else { 1 })
        }
    }

    /// Reports this node's number of under-replicated streams after each change, and again, as reports may be lost.
    pub(super) fn report_waiting(&self) {
        let ring = self.topology.load().view.ring.digest;
        let streams = self.under_replicated();
        if streams == 0 && self.has_company() && self.may_take_over() {
            self.taken_over.store(true, Ordering::Relaxed);
        }
        let (now, mut reported) = (self.clock.now(), locked(&self.reported));
        if reported.is_some_and(|(said, at)| said == (streams, ring) && now < at + REPORT_EVERY) {
            return;
        }
        *reported = Some(((streams, ring), now));
        drop(reported);
        for link in self.topology.load().links() {
            let report = Request::UnderReplicated(streams, ring);
            let _ = self.push_to(link.node(), report, None);
        }
    }

    /// Returns the number of copies on this node, how many of them it owns, and the bytes of all copies.
    pub fn stream_counts(&self) -> (usize, usize, usize) {
        let held = self.sum(|shard| shard.streams.counts().0);
        let owned = self.sum(|shard| shard.streams.counts().1);
        (held, owned, self.memory().total())
    }
}
