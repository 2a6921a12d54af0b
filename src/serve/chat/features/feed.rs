//! Exposes queued feed events to their consumers, and removes events once they are delivered or
//! dropped.

use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset, Position};

use crate::context::Context;
use crate::features::feed_trim::{DroppedEvents, FeedTrim};
use crate::features::{feed_trim, notices};
use crate::model::{Consumer, FeedEvent, Operation};
use crate::state::Replica;
use crate::transaction::{Event, Transaction, View};

/// How long an owner keeps the events for a consumer that this node has not configured. It is long
/// enough for a rolling configuration change.
const UNSENT_MS: Millis = 3_600_000;

/// Upper bound on a partition's average number of operations per millisecond.
const OFFSETS_PER_MS: u64 = 256;

/// Returns a stream's committed events in delivery order, gaps first. They are not redacted.
/// Returns `None` if the lane is empty, or if the owner must not send events now.
pub fn waiting_events<'a>(
    view: View<'a>,
    consumer: Consumer,
    stream: &StreamKey,
) -> Option<impl Iterator<Item = (Position, &'a Arc<FeedEvent>)> + use<'a>> {
    let View {
        replica, committed, ..
    } = Some(view).filter(|view| may_send(*view, consumer))?;
    let lane = replica.feed().lane(consumer, stream)?;
    let gaps = replica
        .feed()
        .gaps(consumer)
        .filter(|(of, _)| *of == stream);
    let gaps: Vec<Offset> = gaps.map(|(_, offset)| offset).collect();
    let first = gaps
        .clone()
        .into_iter()
        .filter_map(|offset| lane.get_key_value(&offset));
    let all = first.chain(
        lane.iter()
            .filter(move |(offset, _)| !gaps.contains(offset)),
    );
    let committed = all.take_while(move |(offset, _)| **offset <= committed);
    Some(committed.map(|(offset, event)| (replica.history().position(*offset), event)))
}

/// Returns one of the [`waiting_events`], redacted for delivery. Returns `None` if it has been
/// removed, depends on an uncommitted operation, or must not be sent now.
pub fn event(
    ctx: &Context<'_>,
    view: View<'_>,
    consumer: Consumer,
    stream: &StreamKey,
    at: Position,
) -> Option<Arc<FeedEvent>> {
    let event = stored_event(view, consumer, stream, at).filter(|_| may_send(view, consumer))?;
    let record = event.record();
    let erased = record.and_then(|record| view.replica.rows().erased_at(stream, record));
    if Some(at.offset).max(erased) > Some(view.committed) {
        None
    } else if erased.is_some()
        || record.is_some_and(|record| ctx.sent.covers(&record.message, record.version))
    {
        Some(event.without_text())
    } else {
        Some(Arc::clone(event))
    }
}

/// Returns an event that is still in the feed, if its position is from the current epoch.
pub fn stored_event<'a>(
    view: View<'a>,
    consumer: Consumer,
    stream: &StreamKey,
    at: Position,
) -> Option<&'a Arc<FeedEvent>> {
    let event = view.replica.feed().event(consumer, stream, at.offset);
    event.filter(|_| view.position(at.offset) == at)
}

/// Removes the events that a consumer has acknowledged.
pub fn settle(
    tx: &mut Transaction<'_>,
    consumer: Consumer,
    stream: &StreamKey,
    offsets: Vec<Offset>,
) {
    if !offsets.is_empty() {
        tx.append(&Operation::Settle {
            consumer,
            stream: stream.clone(),
            offsets,
        });
    }
}

/// Replaces a [part](FeedEvent::part) of an event with a gap, because the consumer has rejected it.
/// `is_last` means that no other part remains to be sent, and also removes the event.
///
/// An `unread` event gets no substitute, because the consumer would probably reject that too.
pub fn drop_part(
    tx: &mut Transaction<'_>,
    consumer: Consumer,
    stream: &StreamKey,
    offset: Offset,
    part: usize,
    is_last: bool,
) {
    if let Some(event) = tx.replica().feed().event(consumer, stream, offset) {
        let events = vec![event.part(part)];
        let settled = Vec::from_iter(is_last.then_some(offset));
        drop_events(tx, consumer, stream, &DroppedEvents { events, settled });
    }
}

/// Drops the events that a node with a full feed has selected.
pub fn trim(tx: &mut Transaction<'_>, trim: &FeedTrim) {
    for (stream, offsets) in feed_trim::trimmed_by(tx.replica(), trim) {
        replace_with_gap(tx, trim.consumer, &stream, offsets);
    }
}

/// Drops old events that this node never sends. Those that are not expendable are kept for as long
/// as tombstones are.
pub(crate) fn expire(tx: &mut Transaction<'_>) {
    let ctx = tx.ctx;
    let replica = tx.replica();
    let is_unserved = |consumer: &Consumer| !ctx.config.feed.filter.serves(*consumer);
    let age_ms = |event: &FeedEvent| ctx.unix_ms().saturating_sub(event.at.unix_ms());
    let mut expired = Vec::new();
    for consumer in Consumer::ALL.into_iter().filter(is_unserved) {
        let can_expire = |event: &FeedEvent| {
            event.is_expendable(consumer) || age_ms(event) >= ctx.config.absence_ms
        };
        for (stream, lane) in replica.feed().lanes(consumer) {
            let old = lane
                .iter()
                .filter(|(_, event)| age_ms(event) >= UNSENT_MS && can_expire(event));
            let offsets: Vec<Offset> = old.map(|(offset, _)| *offset).collect();
            if !offsets.is_empty() {
                expired.push((consumer, stream.clone(), offsets));
            }
        }
    }
    for (consumer, stream, offsets) in expired {
        replace_with_gap(tx, consumer, &stream, offsets);
    }
}

/// Replaces events with a gap. The recipients of a dropped `unread` event may get a substitute.
fn replace_with_gap(
    tx: &mut Transaction<'_>,
    consumer: Consumer,
    stream: &StreamKey,
    settled: Vec<Offset>,
) {
    let stored = |offset: &Offset| tx.replica().feed().event(consumer, stream, *offset);
    let events: Vec<_> = settled.iter().filter_map(stored).cloned().collect();
    if consumer == Consumer::Webhook {
        notices::substitute(tx, stream, &settled);
    }
    drop_events(tx, consumer, stream, &DroppedEvents { events, settled });
}

fn drop_events(
    tx: &mut Transaction<'_>,
    consumer: Consumer,
    stream: &StreamKey,
    dropped: &DroppedEvents,
) {
    let bytes_max = tx.ctx.config.feed.bytes_max;
    tx.append_all(feed_trim::drop_events_operations(
        tx.replica(),
        consumer,
        stream,
        dropped,
        bytes_max,
    ));
    let count = dropped.events.iter().map(|event| event.parts()).sum();
    tx.emit(Event::EventsDropped(consumer, stream.clone(), count));
}

/// If there is an archive, derives a new partition's first offset from the clock, so that a cluster
/// that has lost its data never reuses an archived offset. Old and new messages appear on the same
/// pages, and some clients identify a message only by its offset.
pub fn skip_archived_offsets(tx: &mut Transaction<'_>) {
    let by_clock = offset_by_clock(tx.ctx);
    // If the end is far below the clock, the partition has not skipped yet.
    if tx.filter.serves(Consumer::Archive)
        && tx.view().is_accepting()
        && tx.replica().end() < by_clock / 2
    {
        tx.append(&Operation::SkipTo(by_clock));
    }
}

/// Returns an offset that is higher than any that a partition can have reached before now.
pub(super) fn offset_by_clock(ctx: &Context<'_>) -> Offset {
    ctx.unix_ms() * OFFSETS_PER_MS
}

/// Returns whether the owner may send events to a consumer now.
fn may_send(view: View<'_>, consumer: Consumer) -> bool {
    view.is_accepting()
        && (consumer != Consumer::Archive || view.is_synced() && !view.owner.is_archive_behind)
}

/// Returns the offset of a stream's last removal that has yet to reach the archive.
pub(crate) fn last_unarchived_removal(replica: &Replica, stream: &StreamKey) -> Option<Offset> {
    let lane = replica.feed().lane(Consumer::Archive, stream)?;
    lane.iter()
        .rfind(|(_, event)| event.is_removal())
        .map(|(offset, _)| *offset)
}

/// Returns whether the archive has all of a stream's events up to `through`.
pub(crate) fn is_archived(replica: &Replica, stream: &StreamKey, through: Offset) -> bool {
    let lane = replica.feed().lane(Consumer::Archive, stream);
    lane.is_none_or(|lane| lane.range(..=through).next().is_none())
}
