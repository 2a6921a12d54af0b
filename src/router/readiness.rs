//! Readiness of this node.

use std::sync::atomic::Ordering;

use super::state::Router;
use crate::util::lock::locked;

impl Router {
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
        } else if self.takeover.is_complete() {
            None
        } else if !self.has_min_members() {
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
}
