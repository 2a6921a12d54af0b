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
use ringpost_cluster::ring::PartitionId;

use super::feed_event::{Consumer, EventKind, FeedAccount, FeedEvent, Gap};
use super::history::{Offset, Position};
use super::keyed::MessageName;
use super::log::PartitionLog;
use super::operation::{Operation, Reported};
use super::version::Version;

/// Maximum number of streams in a partition that have a gap of their own for one consumer. Further
/// ones share a gap.
const GAPS_MAX: usize = 8;
/// A feed that exceeds its quota is trimmed to 1/8 below the quota. Each survey reads all events,
/// so surveys should be rare.
const STEPS: usize = 8;
/// All anonymous clients together may keep as many bytes as this number of users. One person can
/// use many addresses, and so many anonymous accounts.
const ANONYMOUS_USERS: usize = 16;
/// While the events that cannot be dropped take more than 1/4 of the feed's quota, all streams of a
/// partition share one gap.
const UNDROPPABLE_FRACTION: usize = 4;

/// Asks the owner of a partition to drop events of a consumer. It names the events, so a repeated
/// request does no harm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedTrim {
    pub partition: PartitionId,
    pub consumer: Consumer,
    /// The position of the last event. The offsets mean nothing to an owner whose history lacks it.
    pub through: Position,
    /// The offsets of the events, rising.
    pub offsets: Vec<Offset>,
}

/// The order in which the events of one account are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DropClass {
    /// Amendments for readers go first, because readers can ask for the history again.
    ForReaders,
    Ordinary,
    /// An `unread` goes last, because it also stands for the later messages of other senders.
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
    /// The bytes of this event and of the later ones of its stream. Within a class, an account
    /// first loses the event with the largest backlog. The reason is a backend that answers all
    /// users under one name: a single user may make it write without end, and that must not cost
    /// the events of the other users.
    backlog: usize,
    /// The bytes that the account has left when this event is the next of its own to be dropped.
    /// The heaviest event of all accounts goes first.
    weight: usize,
}

impl Candidate {
    /// Orders events by age. No two are equal, and accounts play no part: simulations with the same
    /// seed have to run alike.
    fn age(&self) -> (Version, PartitionId, Offset, Consumer) {
        (self.at, self.partition, self.offset, self.consumer)
    }
}

/// Chooses the events to drop from all replicas of a node. The next one is always from the
/// [`FeedAccount`] who has the most bytes left.
#[derive(Debug, Default)]
pub struct FeedSurvey {
    candidates: Vec<Candidate>,
    ends: BTreeMap<PartitionId, Position>,
}

impl FeedSurvey {
    /// Adds the expendable events of a replica.
    pub fn read(&mut self, partition: PartitionId, replica: &PartitionLog) {
        for consumer in Consumer::ALL {
            for (_, lane) in replica.feed.lanes(consumer) {
                let mut backlog = 0;
                for (offset, event) in lane.iter().rev().filter(|(_, event)| event.is_expendable())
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
        if !replica.feed.is_empty() {
            self.ends
                .insert(partition, replica.history().position(replica.end()));
        }
    }

    /// Returns the number of events that were read.
    pub fn events(&self) -> usize {
        self.candidates.len()
    }

    /// Returns the requests that bring the events below `bytes_max`.
    pub fn finish(mut self, bytes_max: usize) -> Vec<FeedTrim> {
        let mut bytes: usize = self.candidates.iter().map(|event| event.bytes).sum();
        // The budget also counts former replicas, which no survey reads. So the surveyed events may
        // be within the limit.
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

    /// Sorts the events into the order in which they are dropped.
    fn sort_by_drop_order(&mut self) {
        let all = &mut self.candidates;
        // First order the events of each account, and weigh each with the bytes of those that would
        // stay after it.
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
        // Anonymous clients are also weighed together, so that many addresses give no larger quota.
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

/// Events of one stream that their consumer will never get.
#[derive(Debug)]
pub struct DroppedEvents {
    /// Whole events, or [parts](FeedEvent::part) of them.
    pub events: Vec<Arc<FeedEvent>>,
    /// The events that leave the feed. One stays while some of its parts are still to be sent.
    pub settled: Vec<Offset>,
}

impl PartitionLog {
    /// Returns the offsets of the events that a request drops, by stream.
    pub fn trimmed_by(&self, trim: &FeedTrim) -> Vec<(StreamKey, Vec<Offset>)> {
        if !self.history().contains(trim.through) {
            return Vec::new();
        }
        let offset_if_dropped = |(offset, event): (&Offset, &Arc<FeedEvent>)| {
            (trim.offsets.binary_search(offset).is_ok() && event.is_expendable()).then_some(*offset)
        };
        let lanes = self.feed.lanes(trim.consumer).filter_map(|(stream, lane)| {
            let old = lane.range(..=trim.through.offset);
            let offsets: Vec<_> = old.filter_map(offset_if_dropped).collect();
            (!offsets.is_empty()).then(|| (stream.clone(), offsets))
        });
        lanes.collect()
    }

    /// Returns the operations that drop events of a stream. The first one adds the gap, so that no
    /// replica loses the events without having it. The new gap absorbs one that is already waiting.
    /// The caller must apply the operations before the next call. `bytes_max` is the feed's quota.
    pub fn drop_events_operations(
        &self,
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
        // A lost gap needs no new gap: the consumer has rejected it, and so has seen it. Readers
        // learn of a loss from the low watermark of the stream.
        let needs_gap = |event: &&Arc<FeedEvent>| {
            consumer != Consumer::Readers && !matches!(event.kind, EventKind::Gap(_))
        };
        let missed: Vec<_> = dropped.events.iter().filter(needs_gap).collect();
        let mut operations = Vec::new();
        if !missed.is_empty() {
            // A gap is as large as a small event. So a flood over many streams could fill a small
            // node with their gaps.
            let usage = self.budget.feed_usage();
            let undroppable_bytes = usage.bytes.saturating_sub(usage.expendable_bytes);
            let gaps_max = if undroppable_bytes > bytes_max / UNDROPPABLE_FRACTION {
                1
            } else {
                GAPS_MAX
            };
            let own = self.feed.gaps(consumer).find(|(of, _)| *of == stream);
            let earlier = own.or_else(|| self.feed.gaps(consumer).nth(gaps_max - 1));
            let joined = earlier.and_then(|(of, offset)| self.feed.event(consumer, of, offset));
            let gap = gap_for(&joined.into_iter().chain(missed).collect::<Vec<_>>());
            let replacement = earlier.map_or(Operation::Barrier, |(of, at)| settle(of, vec![at]));
            operations.push(Reported::new(replacement, gap, vec![consumer]).into());
        }
        if !dropped.settled.is_empty() {
            operations.push(settle(stream, dropped.settled.clone()));
        }
        operations
    }
}

/// Returns one gap that replaces these events, in the stream of the first. There must be at least
/// one event. Some of them may be gaps themselves.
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
