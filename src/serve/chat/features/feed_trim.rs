//! Drops the webhook's events when they exceed the feed's quota, and replaces them with a gap event
//! that reports the loss.
//!
//! The node totals the events in all its replicas by account, repeatedly picks the oldest event of
//! the largest account, and sends a [`FeedTrim`] to each owner. The owner adds a gap event, or
//! extends the pending one, before it drops anything. While gaps and other events that cannot be
//! dropped take more than a quarter of the quota, further streams share an existing gap.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::{LIST_MAX, checked};
use ringpost_replication::{Offset, Position};
use serde::{Deserialize, Deserializer, Serialize};

use crate::model::{
    Consumer, EventKind, FeedAccount, FeedEvent, Gap, MessageName, OFFSET_END, Operation, Reported,
    Version,
};
use crate::state::Replica;

/// Maximum number of gap events per partition and consumer. Further streams share a gap.
const GAPS_MAX: usize = 8;
/// An oversized feed is trimmed to 1/8 below its quota. Each survey scans all events, so surveys
/// should be rare.
const STEPS: usize = 8;
/// While undroppable events take more than 1/4 of the feed's quota, all of a partition's streams
/// share one gap.
const UNDROPPABLE_FRACTION: usize = 4;

/// Asks a partition's owner to drop some of a consumer's events. It lists them, so it is
/// idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedTrim {
    pub partition: PartitionId,
    pub consumer: Consumer,
    /// The position of the last event. An owner whose history lacks it ignores the request.
    pub through: Position,
    /// The offsets of the events, in ascending order.
    #[serde(deserialize_with = "sorted_offsets")]
    pub offsets: Vec<Offset>,
}

fn sorted_offsets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Offset>, D::Error> {
    checked(deserializer, "event offsets", |all: &Vec<Offset>| {
        all.len() <= LIST_MAX && all.is_sorted() && all.last() < Some(&OFFSET_END)
    })
}

/// An event that may be dropped. The order is by age.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    at: Version,
    partition: PartitionId,
    offset: Offset,
    bytes: usize,
}

/// Selects events to drop from all of a node's replicas, always taking the oldest one of the
/// [`FeedAccount`] with the most bytes left.
#[derive(Debug, Default)]
pub struct FeedSurvey {
    accounts: BTreeMap<FeedAccount, Vec<Reverse<Candidate>>>,
    ends: BTreeMap<PartitionId, Position>,
}

impl FeedSurvey {
    /// Adds the expendable events of a replica.
    pub fn read(&mut self, partition: PartitionId, replica: &Replica) {
        let lanes = replica.feed().lanes(Consumer::Webhook);
        let events = lanes.flat_map(|(_, lane)| lane);
        for (&offset, event) in events.filter(|(_, event)| event.is_expendable(Consumer::Webhook)) {
            let own = self.accounts.entry(event.account()).or_default();
            own.push(Reverse(Candidate {
                at: event.at,
                partition,
                offset,
                bytes: event.size(),
            }));
        }
        if !replica.feed().is_empty() {
            self.ends
                .insert(partition, replica.history().position(replica.end()));
        }
    }

    /// Returns the number of expendable events found.
    pub fn events(&self) -> usize {
        self.accounts.values().map(Vec::len).sum()
    }

    /// Returns the requests that shrink the feed to below `bytes_max`.
    pub fn finish(self, bytes_max: usize) -> Vec<FeedTrim> {
        // Equally large accounts are ordered by their oldest events, because the order of accounts
        // is random, and simulations must be deterministic.
        let with_size = |mut events: Vec<Reverse<Candidate>>| {
            events.sort_unstable_by(|a, b| b.cmp(a));
            let size: usize = events.iter().map(|event| event.0.bytes).sum();
            (size, VecDeque::from(events))
        };
        let mut accounts: BinaryHeap<_> = self.accounts.into_values().map(with_size).collect();
        let mut bytes: usize = accounts.iter().map(|(size, _)| size).sum();
        // The budget also counts former replicas, which are not surveyed, so the surveyed events
        // may be within the limit.
        if bytes <= bytes_max {
            return Vec::new();
        }
        let mut chosen = BTreeMap::<_, Vec<Offset>>::new();
        while bytes > bytes_max - bytes_max / STEPS
            && let Some((size, mut events)) = accounts.pop()
            && let Some(Reverse(oldest)) = events.pop_front()
        {
            bytes -= oldest.bytes;
            accounts.push((size - oldest.bytes, events));
            chosen
                .entry(oldest.partition)
                .or_default()
                .push(oldest.offset);
        }
        let trim = |(partition, mut offsets): (_, Vec<Offset>)| {
            offsets.sort_unstable();
            FeedTrim {
                partition,
                consumer: Consumer::Webhook,
                through: Position {
                    offset: offsets[offsets.len() - 1],
                    ..self.ends[&partition]
                },
                offsets,
            }
        };
        chosen.into_iter().map(trim).collect()
    }
}

/// Events from one stream that their consumer will never receive.
#[derive(Debug)]
pub struct DroppedEvents {
    /// Whole events, or [parts](FeedEvent::part) of them.
    pub events: Vec<Arc<FeedEvent>>,
    /// The events to remove from the feed. An event stays while it has parts left to send.
    pub settled: Vec<Offset>,
}

/// Returns the offsets of the events that a request drops, by stream.
pub fn trimmed_by(replica: &Replica, trim: &FeedTrim) -> Vec<(StreamKey, Vec<Offset>)> {
    if !replica.history().contains(trim.through) {
        return Vec::new();
    }
    let offset_if_dropped = |(offset, event): (&Offset, &Arc<FeedEvent>)| {
        (trim.offsets.binary_search(offset).is_ok() && event.is_expendable(trim.consumer))
            .then_some(*offset)
    };
    let lanes = replica
        .feed()
        .lanes(trim.consumer)
        .filter_map(|(stream, lane)| {
            let old = lane.range(..=trim.through.offset);
            let offsets: Vec<_> = old.filter_map(offset_if_dropped).collect();
            (!offsets.is_empty()).then(|| (stream.clone(), offsets))
        });
    lanes.collect()
}

/// Returns the operations that drop a stream's events. The first adds the gap, so that no replica
/// loses the events without recording it. The new gap absorbs a pending one. The caller must append
/// the operations before the next call. `bytes_max` is the feed's quota.
pub fn drop_events_operations(
    replica: &Replica,
    consumer: Consumer,
    stream: &StreamKey,
    dropped: &DroppedEvents,
    bytes_max: usize,
) -> Vec<Operation> {
    let settle = |stream: &StreamKey, offsets| Operation::Settle {
        consumer,
        stream: stream.clone(),
        offsets,
    };
    // A dropped gap needs no new one, because the consumer saw it when rejecting it.
    let needs_gap = |event: &&Arc<FeedEvent>| !matches!(event.kind, EventKind::Gap(_));
    let missed: Vec<_> = dropped.events.iter().filter(needs_gap).collect();
    let mut operations = Vec::new();
    if !missed.is_empty() {
        // A gap is as large as a small event, so a flood across many streams could fill a small
        // node with gaps.
        let usage = replica.budget().feed_usage();
        let undroppable_bytes = usage.bytes.saturating_sub(usage.expendable_bytes);
        let gaps_max = if undroppable_bytes > bytes_max / UNDROPPABLE_FRACTION {
            1
        } else {
            GAPS_MAX
        };
        let own = replica.feed().gaps(consumer).find(|(of, _)| *of == stream);
        let earlier = own.or_else(|| replica.feed().gaps(consumer).nth(gaps_max - 1));
        let joined = earlier.and_then(|(of, offset)| replica.feed().event(consumer, of, offset));
        let gap = gap_for(&joined.into_iter().chain(missed).collect::<Vec<_>>());
        let replacement = earlier.map_or(Operation::Barrier, |(of, at)| settle(of, vec![at]));
        operations.push(Reported::new(replacement, gap, vec![consumer]).into());
    }
    if !dropped.settled.is_empty() {
        operations.push(settle(stream, dropped.settled.clone()));
    }
    operations
}

/// Merges events, which may include gaps, into one gap in the first event's stream. `events` must
/// not be empty.
fn gap_for(events: &[&Arc<FeedEvent>]) -> FeedEvent {
    let stream = events[0].stream.clone();
    let mut at = events[0].at;
    let only = events[0]
        .record()
        .filter(|_| events.len() == 1 && events[0].parts() == 1);
    let mut gap = Gap {
        count: 0,
        until: at,
        has_other_streams: false,
        message: only.map(|record| MessageName::new(record.message.from(), record.message.id())),
    };
    for event in events {
        let (count, until, has_other_streams) = match &event.kind {
            EventKind::Gap(gap) => (gap.count, gap.until, gap.has_other_streams),
            _ => (event.parts() as u64, event.at, false),
        };
        gap.count += count;
        gap.has_other_streams |= has_other_streams || event.stream != stream;
        (at, gap.until) = (at.min(event.at), gap.until.max(until));
    }
    let kind = EventKind::Gap(gap);
    FeedEvent { stream, at, kind }
}
