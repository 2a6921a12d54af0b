//! Drops events when the feed exceeds its quota, and replaces them with a gap event that notifies
//! the consumer of the loss.
//!
//! The node totals the events in all its replicas by account, repeatedly picks the next event of
//! the largest account, and sends a [`FeedTrim`] to each owner. The owner adds a gap event, or
//! extends the pending one, before it drops anything. While gaps and other events that cannot be
//! dropped take more than a quarter of the quota, further streams share an existing gap.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_base::id::StreamKey;
use ringpost_base::rpc::{LIST_MAX, checked};
use ringpost_cluster::ring::PartitionId;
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
/// The number of users whose combined allowance all anonymous clients share. One person can use
/// many addresses, and therefore many anonymous accounts.
const ANONYMOUS_USERS: usize = 16;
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

/// The order in which an account's events are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DropClass {
    /// Amendments for readers are dropped first, because readers can fetch the history again.
    ForReaders,
    Ordinary,
    /// `unread` events are dropped last, because they also cover other senders' later messages.
    Unread,
}

impl DropClass {
    fn of(consumer: Consumer, event: &FeedEvent) -> Self {
        match (consumer, &event.kind) {
            (Consumer::Readers, _) => Self::ForReaders,
            (_, EventKind::Unread { .. }) => Self::Unread,
            _ => Self::Ordinary,
        }
    }
}

/// An event that may be dropped.
#[derive(Debug)]
struct Candidate {
    account: FeedAccount,
    class: DropClass,
    at: Version,
    partition: PartitionId,
    consumer: Consumer,
    offset: Offset,
    bytes: usize,
    /// The size of this event plus the later ones in its stream. Within a class, an account loses
    /// the event with the largest backlog first. This matters for a backend that replies to all
    /// users under one name: one user could make it write endlessly, and that must not displace
    /// other users' events.
    backlog: usize,
    /// The account's remaining bytes when this event is its next to be dropped. The heaviest event
    /// across all accounts is dropped first.
    weight: usize,
}

impl Candidate {
    /// Returns a unique sort key by age. It ignores accounts, to keep simulations deterministic.
    fn age(&self) -> (Version, PartitionId, Offset, Consumer) {
        (self.at, self.partition, self.offset, self.consumer)
    }
}

/// Selects events to drop from all of a node's replicas, always taking the next one from the
/// [`FeedAccount`] with the most bytes left.
#[derive(Debug, Default)]
pub struct FeedSurvey {
    candidates: Vec<Candidate>,
    ends: BTreeMap<PartitionId, Position>,
}

impl FeedSurvey {
    /// Adds the expendable events of a replica.
    pub fn read(&mut self, partition: PartitionId, replica: &Replica) {
        for consumer in Consumer::ALL {
            for (_, lane) in replica.feed().lanes(consumer) {
                let mut backlog = 0;
                for (offset, event) in lane
                    .iter()
                    .rev()
                    .filter(|(_, event)| event.is_expendable(consumer))
                {
                    let bytes = event.size();
                    backlog += bytes;
                    self.candidates.push(Candidate {
                        account: event.account(),
                        class: DropClass::of(consumer, event),
                        at: event.at,
                        partition,
                        consumer,
                        offset: *offset,
                        bytes,
                        backlog,
                        weight: 0,
                    });
                }
            }
        }
        if !replica.feed().is_empty() {
            self.ends
                .insert(partition, replica.history().position(replica.end()));
        }
    }

    /// Returns the number of expendable events found.
    pub fn events(&self) -> usize {
        self.candidates.len()
    }

    /// Returns the requests that shrink the feed to below `bytes_max`.
    pub fn finish(mut self, bytes_max: usize) -> Vec<FeedTrim> {
        let mut bytes: usize = self.candidates.iter().map(|event| event.bytes).sum();
        // The budget also counts former replicas, which are not surveyed, so the surveyed events
        // may be within the limit.
        if bytes <= bytes_max {
            return Vec::new();
        }
        self.sort_by_drop_order();
        let mut chosen = BTreeMap::<_, Vec<Offset>>::new();
        for event in self.candidates {
            if bytes <= bytes_max - bytes_max / STEPS {
                break;
            }
            bytes -= event.bytes;
            let key = (event.partition, event.consumer);
            chosen.entry(key).or_default().push(event.offset);
        }
        let trim = |((partition, consumer), mut offsets): (_, Vec<Offset>)| {
            offsets.sort_unstable();
            FeedTrim {
                partition,
                consumer,
                through: Position {
                    offset: offsets[offsets.len() - 1],
                    ..self.ends[&partition]
                },
                offsets,
            }
        };
        chosen.into_iter().map(trim).collect()
    }

    fn sort_by_drop_order(&mut self) {
        let all = &mut self.candidates;
        // Sort each account's events, and weight each by its own size plus that of the later ones.
        all.sort_unstable_by_key(|event| {
            (
                event.account,
                event.class,
                Reverse(event.backlog),
                event.age(),
            )
        });
        for own in all.chunk_by_mut(|one, next| one.account == next.account) {
            let mut left = 0;
            for event in own.iter_mut().rev() {
                left += event.bytes;
                event.weight = left;
            }
        }
        all.sort_unstable_by_key(|event| (Reverse(event.weight), event.age()));
        // Also weight anonymous clients collectively, so that using many addresses gains no quota.
        let mut anonymous = 0;
        for event in all.iter_mut().rev() {
            if matches!(event.account, FeedAccount::Client(author) if author.is_anonymous()) {
                anonymous += event.bytes;
                event.weight = event.weight.max(anonymous / ANONYMOUS_USERS);
            }
        }
        if anonymous > 0 {
            all.sort_by_key(|event| Reverse(event.weight));
        }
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
    // A dropped gap needs no new one, because the consumer saw it when rejecting it. Readers detect
    // a loss from the stream's low watermark.
    let needs_gap = |event: &&Arc<FeedEvent>| {
        consumer != Consumer::Readers && !matches!(event.kind, EventKind::Gap(_))
    };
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
