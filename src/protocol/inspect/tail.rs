//! Follows a user or a room on all nodes.
//!
//! The node that serves the operator polls every node. A poll takes what that node has collected, and
//! renews the tail's lease there. So a new node is included at its first poll, and nothing is left behind
//! when the operator or the serving node goes away. Each batch also has the total number of activities so
//! far, from which a [`TailCursor`] finds how many were lost to a full buffer or a lost answer.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::{NodeId, StreamKey};
use serde::{Deserialize, Serialize};

use super::activity::{Activity, ActivityKind, Observation};

/// Maximum number of tails on a node, and so in a cluster. A further one is refused.
pub const TAILS_MAX: usize = 32;
/// A tail ends if it is not polled for this time.
const LEASE: Duration = Duration::from_secs(5);
/// Maximum size of what a tail collects between two polls; more is only counted. Deliveries get half of it, so that those
/// of a large room do not hide the rest.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// What an operator follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TailRequest {
    /// A random number that is the same in all polls.
    pub id: u64,
    /// The user or the room.
    pub subject: StreamKey,
    /// The bodies of messages are wanted.
    pub has_bodies: bool,
}

/// The answer to a poll.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TailBatch {
    activity: Vec<Activity>,
    /// Number of activities since the lease began, whether or not they were kept.
    total: u64,
    /// When the lease began, in milliseconds since the Unix epoch.
    since: u64,
}

#[derive(Debug)]
struct Tail {
    request: TailRequest,
    until: Duration,
    batch: TailBatch,
    bytes: usize,
}

/// The tails for which this node collects.
#[derive(Debug, Default)]
pub struct Tails(BTreeMap<u64, Tail>);

impl Tails {
    /// Begins or renews a tail, and takes what it has. Returns `None` if there are [`TAILS_MAX`] others.
    pub fn poll(&mut self, request: TailRequest, now: Duration, unix_ms: u64) -> Option<TailBatch> {
        if self.0.len() >= TAILS_MAX && !self.0.contains_key(&request.id) {
            return None;
        }
        let tail = self.0.entry(request.id).or_insert_with(|| Tail {
            request,
            until: now,
            batch: TailBatch {
                since: unix_ms,
                ..TailBatch::default()
            },
            bytes: 0,
        });
        (tail.until, tail.bytes) = (now + LEASE, 0);
        Some(TailBatch {
            activity: std::mem::take(&mut tail.batch.activity),
            ..tail.batch
        })
    }

    /// Gives an observation to the tails that it concerns.
    pub fn record(
        &mut self,
        kind: ActivityKind,
        seen: &Observation<'_>,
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
            .filter(|tail| seen.concerns(&tail.request.subject))
        {
            tail.batch.total += 1;
            if tail.bytes < bytes_max {
                let body = seen.body.filter(|_| tail.request.has_bodies);
                let activity = Observation { body, ..*seen }.to_activity(kind, node, unix_ms);
                tail.bytes += activity.size();
                tail.batch.activity.push(activity);
            }
        }
    }

    /// Ends the tails whose lease is over.
    pub fn expire(&mut self, now: Duration) {
        self.0.retain(|_, tail| now < tail.until);
    }

    /// Returns the users and rooms that are followed.
    pub fn subjects(&self) -> Vec<StreamKey> {
        self.0
            .values()
            .map(|tail| tail.request.subject.clone())
            .collect()
    }
}

/// The progress of a tail in the batches of one node.
#[derive(Debug, Default)]
pub struct TailCursor {
    /// [`TailBatch::since`] of the last answer.
    since: Option<u64>,
    total: u64,
    is_silent: bool,
}

impl TailCursor {
    /// Returns the activity in an answer of `node`, with a gap wherever something may
    /// be missing. `batch` is `None` if the node did not answer.
    pub fn advance(
        &mut self,
        node: &NodeId,
        batch: Option<TailBatch>,
        unix_ms: u64,
    ) -> Vec<Activity> {
        let gap = |detail, count| {
            let seen = Observation {
                detail: Some(detail),
                ..Observation::default()
            };
            Activity {
                count,
                ..seen.to_activity(ActivityKind::Gap, node, unix_ms)
            }
        };
        let was_silent = std::mem::replace(&mut self.is_silent, batch.is_none());
        let Some(mut batch) = batch else {
            return Vec::from_iter((!was_silent).then(|| gap("this node does not report", None)));
        };
        let since = self.since.replace(batch.since);
        let before = std::mem::replace(&mut self.total, batch.total);
        // Another `since` means that the lease has expired and begun again, so `total` counts from zero.
        let expected = batch
            .total
            .saturating_sub(if since == self.since { before } else { 0 });
        if let missing @ 1.. = expected.saturating_sub(batch.activity.len() as u64) {
            let detail = "more has happened than the tail has carried";
            batch.activity.push(gap(detail, Some(missing)));
        }
        if was_silent || since.is_some_and(|since| since != batch.since) {
            batch.activity.push(gap("this node reports again", None));
        }
        batch.activity
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::UserId;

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
        let seen = Observation {
            from: Some("bob"),
            ..Observation::default()
        };
        tails.record(kind, &seen, &node(), 0);
    }

    #[test]
    fn what_a_full_buffer_or_a_lost_answer_costs_is_counted() {
        let (mut tails, mut cursor) = (Tails::default(), TailCursor::default());
        assert_eq!(cursor.advance(&node(), poll(&mut tails, 1, 0), 0), []);
        record(&mut tails, Delivered);
        let _lost = poll(&mut tails, 1, 1);
        (1..10_000).for_each(|_| record(&mut tails, Delivered));
        record(&mut tails, Accepted);
        let got = cursor.advance(&node(), poll(&mut tails, 1, 2), 0);
        let [delivered @ .., accepted, gap] = &got[..] else {
            panic!("{got:?}")
        };
        assert!(delivered.len() < 1000);
        assert_eq!((accepted.event, gap.event), (Accepted, Gap));
        assert_eq!(gap.count, Some(10_000 - delivered.len() as u64));
    }

    #[test]
    fn tails_are_bounded_and_a_lapsed_lease_is_a_gap() {
        let (mut tails, mut cursor) = (Tails::default(), TailCursor::default());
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
        let silent = [None, None].map(|batch| cursor.advance(&node(), batch, 0).len());
        assert_eq!(silent, [1, 0]);
    }
}
