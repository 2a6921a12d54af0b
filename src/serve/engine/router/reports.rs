//! Status reports between nodes: under-replicated stream counts, and progress in registering
//! readers.
//!
//! A new owner does not know who is reading its streams until the other nodes register their
//! *readers* with it. Each node therefore announces the *routing* for which it has done so: the
//! version of its owner table (a `Stamp`) and the digest of its ring. `registered_at` combines
//! these announcements into the progress of the slowest node.
//!
//! A node sends a report to all peers when it changes, and to one peer whenever a link between the
//! two is opened. In a stable cluster there are no reports.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_cluster::ring::Digest;
use ringpost_map::Stamp;
use ringpost_net::peer::Slowdown;
use ringpost_protocol::link::{Routing, UnderReplicated};
use ringpost_replication::Registered;

/// The minimum interval between two changes of a report, per peer and per unit by which the
/// cluster's slowdown exceeds 1. Every node reports to every other, so a starved cluster would
/// otherwise spend its CPU on reports. A healthy one must not wait, because new owners depend on
/// them.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(20);
/// Shorter than the 4 s that a new owner waits for its readers.
const INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Returns the minimum interval between two changes of a report.
pub fn interval(peers: usize, slowdown: &Slowdown) -> Duration {
    let peers = u32::try_from(peers).unwrap_or(u32::MAX);
    slowdown.extra(INTERVAL_PER_PEER * peers).min(INTERVAL_MAX)
}

/// One of this node's reports.
#[derive(Debug)]
pub struct OwnReport<T> {
    latest: Option<T>,
    /// Whether `latest` has been queued for every connected peer.
    is_sent: bool,
    sent_at: Duration,
}

impl<T> Default for OwnReport<T> {
    fn default() -> Self {
        Self {
            latest: None,
            is_sent: false,
            sent_at: Duration::ZERO,
        }
    }
}

impl<T: Copy + PartialEq> OwnReport<T> {
    pub fn latest(&self) -> Option<T> {
        self.latest
    }

    /// Sets the report, and calls `send` if the peers need it and the previous call is at least
    /// `interval` ago. Otherwise, or if `send` returns `false`, a later update tries again.
    pub fn update(
        &mut self,
        report: T,
        now: Duration,
        interval: Duration,
        send: impl FnOnce() -> bool,
    ) {
        self.is_sent &= self.latest.replace(report) == Some(report);
        if !self.is_sent && now >= self.sent_at + interval {
            self.sent_at = now;
            self.is_sent = send();
        }
    }

    /// Notes that a peer may have missed the report.
    pub fn mark_unsent(&mut self) {
        self.is_sent = false;
    }
}

/// The latest reports from each node.
#[derive(Debug, Default)]
pub struct ReplicationReports {
    received: Mutex<BTreeMap<NodeId, UnderReplicated>>,
    pub own_shortfall: Mutex<OwnReport<UnderReplicated>>,
    /// The routing for which each peer has registered its readers.
    routings: Mutex<BTreeMap<NodeId, Routing>>,
    /// The routing for which this node has registered its readers.
    pub own_routing: Mutex<OwnReport<Routing>>,
}

impl ReplicationReports {
    /// Returns whether all of this node's reports have been sent.
    pub fn are_sent(&self) -> bool {
        locked(&self.own_shortfall).is_sent && locked(&self.own_routing).is_sent
    }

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
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(50);

    /// Updates a report on every tick for a minute, and returns the values that were sent.
    fn sent_values(factor: f64, value_at: impl Fn(u32) -> u32) -> Vec<u32> {
        let mut report = OwnReport::default();
        let mut sent = Vec::new();
        let slowdown = Slowdown::default();
        slowdown.set(factor);
        for tick in 0..1200 {
            report.update(value_at(tick), TICK * tick, interval(99, &slowdown), || {
                sent.push(value_at(tick));
                true
            });
        }
        sent
    }

    #[test]
    fn an_unchanged_report_is_sent_once() {
        assert_eq!(sent_values(1.0, |_| 7), [7]);
    }

    #[test]
    fn only_a_starved_cluster_skips_reports_and_never_the_last() {
        assert_eq!(sent_values(1.0, |tick| tick).len(), 1200);
        let sent = sent_values(5.0, |tick| tick.min(1000));
        assert_eq!(sent.last(), Some(&1000));
        assert!(sent.len() < 25, "{sent:?}");
    }

    #[test]
    fn a_report_that_could_not_be_queued_is_sent_again() {
        let mut report = OwnReport::default();
        let mut attempts = 0;
        for tick in 0..10 {
            report.update(7, TICK * tick, Duration::ZERO, || {
                attempts += 1;
                attempts == 2
            });
        }
        assert_eq!(attempts, 2);
    }
}
