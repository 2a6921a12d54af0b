//! What nodes report to each other: their numbers of under-replicated streams, and how far they have registered their readers.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::Stamp;
use ringpost_cluster::ring::Digest;
use ringpost_protocol::link::Routing;
use ringpost_replication::Registered;

/// Interval between reports if the number has not changed.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// A node's number of under-replicated streams, and the ring for which it has counted them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnderReplicated {
    pub streams: u64,
    pub ring: Digest,
}

/// The last report of each node.
#[derive(Debug, Default)]
pub struct ReplicationReports {
    received: Mutex<BTreeMap<NodeId, UnderReplicated>>,
    /// The last report of this node, and its time.
    sent: Mutex<Option<(UnderReplicated, Instant)>>,
    /// The routing for which each other node has registered its readers.
    routings: Mutex<BTreeMap<NodeId, Routing>>,
    /// The same for this node.
    own: Mutex<Option<Routing>>,
}

impl ReplicationReports {
    /// Replaces the report of another node.
    pub fn receive(&self, node: &NodeId, report: UnderReplicated) {
        locked(&self.received).insert(node.clone(), report);
    }

    /// Returns the number that another node has reported for this ring. After a change of the ring, members have other
    /// streams and count again.
    pub fn streams_at(&self, node: &NodeId, ring: Digest) -> Option<u64> {
        let report = *locked(&self.received).get(node)?;
        (report.ring == ring).then_some(report.streams)
    }

    /// Records that another node has registered its readers by this routing.
    pub fn registered(&self, node: &NodeId, routing: Routing) {
        locked(&self.routings).insert(node.clone(), routing);
    }

    /// Records that this node has registered its readers by this routing. Returns true if that is new.
    pub fn note_own(&self, routing: Routing) -> bool {
        locked(&self.own).replace(routing) != Some(routing)
    }

    /// Returns the routing by which this node has registered its readers.
    pub fn own(&self) -> Option<Routing> {
        *locked(&self.own)
    }

    /// Returns the nodes that route by newer owners than `own`, the newest first.
    pub fn ahead_of(&self, own: Stamp) -> Vec<NodeId> {
        let routings = locked(&self.routings);
        let mut ahead: Vec<_> = routings
            .iter()
            .filter(|(_, routing)| routing.owners > own)
            .collect();
        ahead.sort_by_key(|(_, routing)| routing.owners);
        ahead
            .into_iter()
            .rev()
            .map(|(node, _)| node.clone())
            .collect()
    }

    /// Forgets the reports of a node that is no longer linked.
    pub fn forget(&self, node: &NodeId) {
        locked(&self.received).remove(node);
        locked(&self.routings).remove(node);
    }

    /// Returns how far all of `nodes` have registered their readers. `own` is the routing of this node.
    pub fn registered_at<'a>(
        &self,
        nodes: impl Iterator<Item = &'a NodeId>,
        own: Routing,
    ) -> Registered {
        let routings = locked(&self.routings);
        let mut all = Registered {
            index: own.owners.index,
            has_same_ring: true,
        };
        let has_same_map = |routing: &&Routing| routing.owners.map == own.owners.map;
        for routing in nodes.map(|node| routings.get(node).filter(has_same_map)) {
            all.index = all
                .index
                .min(routing.map_or(0, |routing| routing.owners.index));
            all.has_same_ring &= routing.is_some_and(|routing| routing.ring == own.ring);
        }
        all
    }

    /// Returns whether this node must send a report now, and records it as sent. It must after each change, and again from
    /// time to time, as reports may be lost.
    pub fn take_due(&self, report: UnderReplicated, now: Instant) -> bool {
        let mut sent = locked(&self.sent);
        let is_due = sent.is_none_or(|(last, at)| last != report || now >= at + REPORT_EVERY);
        if is_due {
            *sent = Some((report, now));
        }
        is_due
    }
}
