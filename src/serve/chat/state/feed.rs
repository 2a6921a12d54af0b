//! One replica's event feed: the events that their consumers have not acknowledged yet.
//!
//! An event is part of the operation that causes it, so a replica that has a message also has its
//! event until that is *settled*, meaning acknowledged or dropped. Only the owner sends events, and
//! only committed ones. It sends one batch at a time per stream, and rereads the batch for each
//! attempt.
//!
//! Progress is tracked per stream and consumer, in a [`Lane`]. With a single cursor per partition,
//! one failing stream would block the others. A replica that catches up from a snapshot receives
//! the offsets of all pending events and discards the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::{History, Offset, Position};

use crate::model::{Budget, Consumer, EventKind, FeedEvent, FeedUsage, Row, Usage};

/// A pending event for one consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedEntry {
    pub consumer: Consumer,
    /// The offset of the operation that added the event.
    pub offset: Offset,
    pub event: Arc<FeedEvent>,
}

/// One stream's pending events for one consumer, by offset.
pub type Lane = BTreeMap<Offset, Arc<FeedEvent>>;

/// The sorted offsets of each consumer's events, in the order of [`Consumer::ALL`].
pub type FeedOffsets = [Vec<Offset>; Consumer::ALL.len()];

/// A replica's pending events, which count toward the node's budget. The feed's quota bounds the
/// expendable events. Events about deleted messages are never dropped, so they count toward their
/// sender's quota instead.
#[derive(Debug)]
pub struct Feed {
    /// Each consumer's lanes, in the order of [`Consumer::ALL`]. Lanes are never empty.
    lanes: [BTreeMap<StreamKey, Lane>; Consumer::ALL.len()],
    /// An index of the gap events.
    gaps: BTreeSet<(Consumer, StreamKey, Offset)>,
    budget: Arc<Budget>,
}

/// Updates the budget for a consumer's event that is added, replaced or removed.
fn replace(
    budget: &Budget,
    consumer: Consumer,
    before: Option<&FeedEvent>,
    after: Option<&FeedEvent>,
) {
    let usage = |event: &FeedEvent| FeedUsage {
        bytes: event.size(),
        backlog_bytes: if consumer.has_backlog() {
            event.size()
        } else {
            0
        },
        expendable_bytes: if event.is_expendable(consumer) {
            event.size()
        } else {
            0
        },
    };
    // Deletes are never dropped, so they are also charged to their sender. A sender who accumulates
    // too many has further messages rejected.
    let charge = |event: &FeedEvent| {
        let record = event.record().filter(|_| event.is_removal())?;
        Some((record.charged_message().author, Usage::pinned(event.size())))
    };
    let [old, new] = [before, after].map(|event| event.map_or_default(usage));
    budget.replace_feed(old, new);
    if let Some(event) = before.filter(|_| old.backlog_bytes > 0) {
        budget.charge_backlog(old.backlog_bytes, 0, || event.backlog_shares());
    }
    if let Some(event) = after.filter(|_| new.backlog_bytes > 0) {
        budget.charge_backlog(0, new.backlog_bytes, || event.backlog_shares());
    }
    if let Some((author, usage)) = after.and_then(charge) {
        budget.charge(author, Usage::NONE, usage);
    }
    if let Some((author, usage)) = before.and_then(charge) {
        budget.charge(author, usage, Usage::NONE);
    }
}

impl Feed {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            lanes: Default::default(),
            gaps: BTreeSet::new(),
            budget: Arc::clone(budget),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.lanes.iter().all(BTreeMap::is_empty)
    }

    /// Returns a stream's pending events, or `None` if there are none.
    pub fn lane(&self, consumer: Consumer, stream: &StreamKey) -> Option<&Lane> {
        self.lanes[consumer as usize].get(stream)
    }

    /// Returns the event at `offset`, if it is still pending.
    pub fn event(
        &self,
        consumer: Consumer,
        stream: &StreamKey,
        offset: Offset,
    ) -> Option<&Arc<FeedEvent>> {
        self.lane(consumer, stream)?.get(&offset)
    }

    /// Returns a consumer's lanes, sorted by stream.
    pub fn lanes(&self, consumer: Consumer) -> impl Iterator<Item = (&StreamKey, &Lane)> {
        self.lanes[consumer as usize].iter()
    }

    /// Returns all events, once for each of their consumers.
    pub fn events(&self) -> impl Iterator<Item = &FeedEvent> {
        let lanes = self.lanes.iter().flat_map(BTreeMap::values);
        lanes.flat_map(Lane::values).map(Arc::as_ref)
    }

    /// Returns the stream and offset of each of a consumer's pending gap events.
    pub fn gaps(&self, consumer: Consumer) -> impl Iterator<Item = (&StreamKey, Offset)> {
        let own = self.gaps.iter().filter(move |(of, ..)| *of == consumer);
        own.map(|(_, stream, offset)| (stream, *offset))
    }

    /// Returns the events after `after`, sorted by consumer, stream and offset.
    pub(super) fn entries(
        &self,
        after: Option<&FeedEntry>,
    ) -> impl Iterator<Item = FeedEntry> + use<'_> {
        let lanes = Consumer::ALL.map(|consumer| {
            let own = after.filter(|entry| entry.consumer == consumer);
            let start = own.map_or(Bound::Unbounded, |entry| {
                Bound::Included(&entry.event.stream)
            });
            let lanes = self.lanes[consumer as usize].range((start, Bound::Unbounded));
            lanes.map(move |(stream, lane)| (consumer, stream, lane))
        });
        let first = after.map_or(0, |entry| entry.consumer as usize);
        let after = after.cloned();
        lanes
            .into_iter()
            .skip(first)
            .flatten()
            .flat_map(move |(consumer, stream, lane)| {
                let done = after
                    .as_ref()
                    .filter(|entry| (entry.consumer, &entry.event.stream) == (consumer, stream));
                let done = done.map_or(0, |entry| entry.offset);
                lane.range(done + 1..)
                    .map(move |(offset, event)| FeedEntry {
                        consumer,
                        offset: *offset,
                        event: Arc::clone(event),
                    })
            })
    }

    /// Adds an event, or replaces the one with the same consumer, stream and offset.
    pub(super) fn insert(&mut self, entry: FeedEntry) {
        let stream = entry.event.stream.clone();
        let after = Arc::clone(&entry.event);
        if let EventKind::Gap(_) = entry.event.kind {
            self.gaps
                .insert((entry.consumer, stream.clone(), entry.offset));
        }
        let lane = self.lanes[entry.consumer as usize]
            .entry(stream)
            .or_default();
        let before = lane.insert(entry.offset, entry.event);
        replace(
            &self.budget,
            entry.consumer,
            before.as_deref(),
            Some(&after),
        );
    }

    pub(super) fn extend(&mut self, entries: Vec<FeedEntry>) {
        for entry in entries {
            self.insert(entry);
        }
    }

    /// Removes the events at these offsets. Offsets without an event are ignored.
    pub(super) fn remove(&mut self, consumer: Consumer, stream: &StreamKey, offsets: &[Offset]) {
        let lanes = &mut self.lanes[consumer as usize];
        let Some(lane) = lanes.get_mut(stream) else {
            return;
        };
        for (offset, event) in offsets
            .iter()
            .filter_map(|offset| lane.remove_entry(offset))
        {
            replace(&self.budget, consumer, Some(&event), None);
            if let EventKind::Gap(_) = event.kind {
                self.gaps.remove(&(consumer, stream.clone(), offset));
            }
        }
        if lane.is_empty() {
            lanes.remove(stream);
        }
    }

    pub(super) fn offsets(&self) -> FeedOffsets {
        Consumer::ALL.map(|consumer| {
            let all = self.lanes(consumer).flat_map(|(_, lane)| lane.keys());
            let mut offsets: Vec<Offset> = all.copied().collect();
            offsets.sort_unstable();
            offsets
        })
    }

    /// Removes the events that are not in `keep`.
    pub(super) fn retain(&mut self, keep: &FeedOffsets) {
        let should_remove = |entry: &FeedEntry| {
            keep[entry.consumer as usize]
                .binary_search(&entry.offset)
                .is_err()
        };
        for entry in self.entries(None).filter(should_remove).collect::<Vec<_>>() {
            self.remove(entry.consumer, &entry.event.stream, &[entry.offset]);
        }
    }

    /// Gives the events of the messages that a new tombstone spares the same new version as those
    /// messages. See [`Operation::Put`](crate::Operation::Put).
    pub(super) fn spare_events(&mut self, tombstone: &Row, through: Offset, history: &History) {
        let version = tombstone.state.version;
        for consumer in Consumer::ALL {
            let lane = self.lane(consumer, &tombstone.stream).into_iter();
            let spare = |(&offset, event): (&Offset, &Arc<FeedEvent>)| {
                // Reactions are never spared: the tombstone removes all of them up to its version,
                // even after `through`.
                let record = event
                    .record()
                    .filter(|record| !record.message.is_reaction())?;
                let is_new =
                    |at: Position| at.offset > through && history.operation(at.offset) == Some(at);
                let is_covered =
                    tombstone.key.applies_to(&record.message) && record.version <= version;
                (is_covered && is_new(record.position)).then(|| FeedEntry {
                    consumer,
                    offset,
                    event: Arc::new(event.with_record(|record| record.version = version.next())),
                })
            };
            let later = lane.flat_map(|lane| lane.range(through + 1..));
            let spared: Vec<_> = later.filter_map(spare).collect();
            self.extend(spared);
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        for entry in self.entries(None) {
            replace(&self.budget, entry.consumer, Some(&entry.event), None);
        }
    }
}
