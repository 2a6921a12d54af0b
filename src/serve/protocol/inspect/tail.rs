//! Tails, which stream the live activity of a user or room from every node.
//!
//! The node that serves the operator polls all nodes. The first poll makes a node start collecting
//! activity under a five-second *lease*. Each later poll drains what the node has collected, and
//! renews the lease. As a result, a new node is picked up by its first poll, and nothing needs
//! cleaning up when the operator or the serving node disappears.
//!
//! Each batch also carries a running total of activities, which a [`TailCursor`] uses to work out
//! how many were lost to a full buffer or a dropped response.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_common::id::StreamKey;
use serde::{Deserialize, Serialize};

use super::activity::{Activity, ActivityKind, Observation};

/// Maximum number of tails per node, and therefore per cluster. Additional tails are rejected.
pub const TAILS_MAX: usize = 32;
/// A tail expires if it is not polled for this long.
const LEASE: Duration = Duration::from_secs(5);
/// Maximum size of the activity that a tail buffers between polls. Anything beyond this is only
/// counted. Deliveries may use just half of the buffer, so that a large room's deliveries do not
/// crowd out other events.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// A request to start or continue a tail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TailRequest {
    /// A random ID that identifies the tail across polls.
    pub id: u64,
    /// The user or room to watch.
    pub subject: StreamKey,
    /// Whether to include message bodies.
    pub has_bodies: bool,
}

/// The response to a poll.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TailBatch {
    activity: Vec<Activity>,
    /// The number of activities since the lease started, including those that were not buffered.
    total: u64,
    /// When the lease started, in milliseconds since the Unix epoch.
    since: u64,
}

#[derive(Debug)]
struct Tail {
    request: TailRequest,
    expires_at: Duration,
    batch: TailBatch,
    bytes: usize,
}

/// The tails that are active on this node, keyed by ID.
#[derive(Debug, Default)]
pub struct Tails(BTreeMap<u64, Tail>);

impl Tails {
    /// Starts or renews a tail, and drains its buffer. Returns `None` if [`TAILS_MAX`] other tails
    /// are active.
    pub fn poll(&mut self, request: TailRequest, now: Duration, unix_ms: u64) -> Option<TailBatch> {
        if self.0.len() >= TAILS_MAX && !self.0.contains_key(&request.id) {
            return None;
        }
        let tail = self.0.entry(request.id).or_insert_with(|| Tail {
            request,
            expires_at: now,
            batch: TailBatch {
                since: unix_ms,
                ..TailBatch::default()
            },
            bytes: 0,
        });
        tail.expires_at = now + LEASE;
        tail.bytes = 0;
        Some(TailBatch {
            activity: std::mem::take(&mut tail.batch.activity),
            ..tail.batch
        })
    }

    /// Adds an observation to every tail whose subject it involves.
    pub fn record(
        &mut self,
        kind: ActivityKind,
        observation: &Observation<'_>,
        node: &NodeId,
        unix_ms: u64,
    ) {
        let bytes_max = match kind {
            ActivityKind::Delivered | ActivityKind::Dropped => BUFFER_BYTES_MAX / 2,
            _ => BUFFER_BYTES_MAX,
        };
        for tail in self
            .0
            .values_mut()
            .filter(|tail| observation.concerns(&tail.request.subject))
        {
            tail.batch.total += 1;
            if tail.bytes < bytes_max {
                let body = observation.body.filter(|_| tail.request.has_bodies);
                let activity = Observation {
                    body,
                    ..*observation
                }
                .to_activity(kind, node, unix_ms);
                tail.bytes += activity.size();
                tail.batch.activity.push(activity);
            }
        }
    }

    /// Removes the tails whose lease has expired.
    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|_, tail| now < tail.expires_at);
    }

    /// Returns the users and rooms that are being tailed.
    pub fn subjects(&self) -> Vec<StreamKey> {
        self.0
            .values()
            .map(|tail| tail.request.subject.clone())
            .collect()
    }
}

/// Tracks the batches that a tail receives from one node, in order to detect gaps.
#[derive(Debug, Default)]
pub struct TailCursor {
    /// The [`TailBatch::since`] of the last response.
    since: Option<u64>,
    total: u64,
    is_unresponsive: bool,
}

impl TailCursor {
    /// Returns the activity in a batch from `node`, plus a gap record wherever something may be
    /// missing. `batch` is `None` if the node did not respond.
    pub fn advance(
        &mut self,
        node: &NodeId,
        batch: Option<TailBatch>,
        unix_ms: u64,
    ) -> Vec<Activity> {
        let gap = |detail, count| {
            let observation = Observation {
                detail: Some(detail),
                ..Observation::default()
            };
            Activity {
                count,
                ..observation.to_activity(ActivityKind::Gap, node, unix_ms)
            }
        };
        let was_unresponsive = std::mem::replace(&mut self.is_unresponsive, batch.is_none());
        let Some(mut batch) = batch else {
            // Report an outage only once.
            if was_unresponsive {
                return Vec::new();
            }
            return vec![gap("this node is not reporting", None)];
        };
        let since = self.since.replace(batch.since);
        let previous_total = std::mem::replace(&mut self.total, batch.total);
        // A different `since` means that the lease expired and was restarted, which resets `total`.
        let expected = batch.total.saturating_sub(if since == self.since {
            previous_total
        } else {
            0
        });
        // Whatever the node counted since our last batch, but did not include in this one, is lost.
        if let missing @ 1.. = expected.saturating_sub(batch.activity.len() as u64) {
            let detail = "the tail could not deliver all events";
            batch.activity.push(gap(detail, Some(missing)));
        }
        if was_unresponsive || since.is_some_and(|since| since != batch.since) {
            batch
                .activity
                .push(gap("this node is reporting again", None));
        }
        batch.activity
    }
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::UserId;

    use super::ActivityKind::{Accepted, Delivered, Gap};
    use super::*;

    fn node() -> NodeId {
        NodeId::new("n1").unwrap()
    }

    fn poll(tails: &mut Tails, id: u64, second: u64) -> Option<TailBatch> {
        let request = TailRequest {
            id,
            subject: StreamKey::Inbox(UserId::new("bob").unwrap()),
            has_bodies: false,
        };
        tails.poll(request, Duration::from_secs(second), 1000 * second)
    }

    fn record(tails: &mut Tails, kind: ActivityKind) {
        let observation = Observation {
            from: Some("bob"),
            ..Observation::default()
        };
        tails.record(kind, &observation, &node(), 0);
    }

    #[test]
    fn counts_events_lost_to_a_full_buffer_or_dropped_response() {
        let mut tails = Tails::default();
        let mut cursor = TailCursor::default();
        assert_eq!(cursor.advance(&node(), poll(&mut tails, 1, 0), 0), []);
        record(&mut tails, Delivered);
        let _lost = poll(&mut tails, 1, 1);
        (1..10_000).for_each(|_| record(&mut tails, Delivered));
        record(&mut tails, Accepted);
        let received = cursor.advance(&node(), poll(&mut tails, 1, 2), 0);
        let [delivered @ .., accepted, gap] = &received[..] else {
            panic!("{received:?}")
        };
        assert!(delivered.len() < 1000);
        assert_eq!((accepted.event, gap.event), (Accepted, Gap));
        assert_eq!(gap.count, Some(10_000 - delivered.len() as u64));
    }

    #[test]
    fn limits_tails_and_reports_an_expired_lease_as_a_gap() {
        let mut tails = Tails::default();
        let mut cursor = TailCursor::default();
        cursor.advance(&node(), poll(&mut tails, 0, 0), 0);
        let others = (1..100).filter_map(|id| poll(&mut tails, id, 0));
        assert_eq!(others.count(), TAILS_MAX - 1);
        poll(&mut tails, 1, 1).unwrap();
        tails.expire(LEASE);
        assert_eq!(tails.subjects().len(), 1);
        assert_eq!(
            cursor.advance(&node(), poll(&mut tails, 0, 6), 0)[0].event,
            Gap
        );
        let gap_counts = [None, None].map(|batch| cursor.advance(&node(), batch, 0).len());
        assert_eq!(gap_counts, [1, 0]);
    }
}
