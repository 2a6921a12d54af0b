//! The numbers of under-replicated streams that nodes report to each other.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::id::NodeId;
use crate::ring::Digest;
use crate::util::lock::locked;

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
