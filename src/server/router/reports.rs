//! Status reports between nodes: under-replicated stream counts, and progress in registering
//! readers.
//!
//! A new owner does not know who is reading its streams until the other nodes register their
//! *readers* with it. Each node therefore announces the *routing* for which it has done so: the
//! version of its owner table (a `Stamp`) and the digest of its ring. `registered_at` combines
//! these announcements into the progress of the slowest node.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::map::Stamp;
use ringpost_cluster::ring::Digest;
use ringpost_protocol::link::{Routing, UnderReplicated};
use ringpost_replication::Registered;

/// Interval between reports while the count is unchanged.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The latest reports from each node.
#[derive(Debug, Default)]
pub struct ReplicationReports {
    received: Mutex<BTreeMap<NodeId, UnderReplicated>>,
    /// This node's last report and when it was sent.
    sent: Mutex<Option<(UnderReplicated, Instant)>>,
    /// The routing for which each peer has registered its readers.
    routings: Mutex<BTreeMap<NodeId, Routing>>,
    /// The routing for which this node has registered its readers.
    own: Mutex<Option<Routing>>,
}

impl ReplicationReports {
    /// Stores a peer's latest report.
    pub fn receive(&self, node: &NodeId, report: UnderReplicated) {
        locked(&self.received).insert(node.clone(), report);
    }

    /// Returns the count that a peer reported for `ring`. A ring change reassigns streams, so
    /// counts for other rings do not apply.
    pub fn streams_at(&self, node: &NodeId, ring: Digest) -> Option<u64> {
        let report = *locked(&self.received).get(node)?;
        (report.ring == ring).then_some(report.streams)
    }

    /// Records that a peer has registered its readers for `routing`.
    pub fn registered(&self, node: &NodeId, routing: Routing) {
        locked(&self.routings).insert(node.clone(), routing);
    }

    /// Records that this node has registered its readers for `routing`. Returns `true` if the
    /// routing changed.
    pub fn note_own(&self, routing: Routing) -> bool {
        locked(&self.own).replace(routing) != Some(routing)
    }

    /// Returns the routing for which this node has registered its readers.
    pub fn own(&self) -> Option<Routing> {
        *locked(&self.own)
    }

    /// Returns the nodes whose owner table is newer than `own`, newest first.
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

    /// Removes the reports from a node whose link was closed.
    pub fn forget(&self, node: &NodeId) {
        locked(&self.received).remove(node);
        locked(&self.routings).remove(node);
    }

    /// Returns the registration progress that all of `nodes` have reached. `own` is this node's
    /// routing.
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
        // Indexes are only comparable within one map. A node that uses another map, or has not
        // reported yet, counts as having made no progress.
        let has_same_map = |routing: &&Routing| routing.owners.map == own.owners.map;
        for routing in nodes.map(|node| routings.get(node).filter(has_same_map)) {
            all.index = all
                .index
                .min(routing.map_or(0, |routing| routing.owners.index));
            all.has_same_ring &= routing.is_some_and(|routing| routing.ring == own.ring);
        }
        all
    }

    /// Returns whether a report is due, and if so, records it as sent. Reports are sent after every
    /// change, and periodically in case one is lost.
    pub fn take_due(&self, report: UnderReplicated, now: Instant) -> bool {
        let mut sent = locked(&self.sent);
        let is_due = sent.is_none_or(|(last, at)| last != report || now >= at + REPORT_INTERVAL);
        if is_due {
            *sent = Some((report, now));
        }
        is_due
    }
}
