//! Exposes queued feed events to their consumers, and removes events once they are delivered or
//! dropped.

use std::sync::Arc;

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Consumer, DroppedEvents, EpochId, FeedEvent, FeedTrim, Lane, Millis, Offset, Operation,
    PartitionLog, Position,
};
use ringpost_cluster::ring::PartitionId;

use super::{Effect, PartitionSet};
use crate::context::Context;

/// Time for which an owner keeps events that it sends nowhere: those for readers, and those for a
/// consumer that this node has no settings for. It is long enough to change the settings of a
/// cluster node by node.
const UNSENT_MS: Millis = 3_600_000;
/// An upper bound for the average number of operations that one partition has in a millisecond.
const OFFSETS_PER_MS: u64 = 256;

impl<T> PartitionSet<T> {
    /// Returns the streams that this node serves and that have events for a consumer.
    pub fn lanes(&self, consumer: Consumer) -> impl Iterator<Item = (&StreamKey, &Lane)> {
        let served = self.reporting.iter().filter_map(|id| self.of(*id).served());
        served.flat_map(move |(replica, _)| replica.feed.lanes(consumer))
    }

    /// Returns the replica with a stream and its last committed offset, if this node may send its
    /// events now.
    fn sending(&self, ctx: &Context<'_>, stream: &StreamKey) -> Option<(&PartitionLog, Offset)> {
        let machine = self.of(ctx.partition(stream));
        machine
            .accepting()
            .and(machine.served())
            .filter(|_| ctx.has_majority)
    }

    /// Returns the committed events of a stream in the order for a consumer: gaps first. They are
    /// not redacted.
    pub fn waiting_events<'a>(
        &'a self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
    ) -> Option<impl Iterator<Item = (Position, &'a Arc<FeedEvent>)> + use<'a, T>> {
        let (replica, committed) = self.sending(ctx, stream)?;
        let lane = replica.feed.lane(consumer, stream)?;
        let gaps = replica.feed.gaps(consumer).filter(|(of, _)| *of == stream);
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

    /// Returns one of the [waiting events](Self::waiting_events) as it is to be sent now, if this
    /// node may still send it.
    pub fn event(
        &self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        at: Position,
    ) -> Option<Arc<FeedEvent>> {
        let (replica, committed) = self.sending(ctx, stream)?;
        let event = replica.committed_event(consumer, stream, at.offset, committed, ctx.sent);
        event.filter(|_| replica.history().position(at.offset) == at)
    }

    /// Returns true if this node owns a stream and is still in this epoch.
    pub fn owns_since(&self, ctx: &Context<'_>, stream: &StreamKey, epoch: EpochId) -> bool {
        let machine = self.of(ctx.partition(stream));
        let replica = machine.replica().filter(|_| machine.is_owner());
        replica.is_some_and(|replica| replica.history().position(0).epoch == epoch)
    }

    /// Returns true if an event to which this node has given a position is still in its feed.
    pub fn has_event(
        &self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        at: Position,
    ) -> bool {
        self.owns_since(ctx, stream, at.epoch)
            && self
                .stored_event(ctx, consumer, stream, at.offset)
                .is_some()
    }

    fn stored_event(
        &self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        offset: Offset,
    ) -> Option<&Arc<FeedEvent>> {
        let replica = self.of(ctx.partition(stream)).replica()?;
        replica.feed.event(consumer, stream, offset)
    }

    /// Removes events of a stream that their consumer has taken.
    pub fn settle(
        &mut self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        offsets: Vec<Offset>,
    ) {
        if offsets.is_empty() {
            return;
        }
        let operation = Operation::Settle {
            consumer,
            stream: stream.clone(),
            offsets,
        };
        self.apply(ctx, ctx.partition(stream), vec![operation]);
    }

    /// Adds a gap for one [part](FeedEvent::part) of an event that its consumer has refused.
    /// `is_last` says that no other part is still to be sent, and removes the event. The user of an
    /// `unread` gets no substitute, which a receiver that refuses them all would only refuse again.
    pub fn drop_part(
        &mut self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        offset: Offset,
        part: usize,
        is_last: bool,
    ) {
        if let Some(event) = self.stored_event(ctx, consumer, stream, offset) {
            let events = vec![event.part(part)];
            let settled = Vec::from_iter(is_last.then_some(offset));
            self.drop_events(ctx, consumer, stream, &DroppedEvents { events, settled });
        }
    }

    /// Replaces events of a stream that this node serves by a gap. The users of an `unread` among
    /// them may get another one.
    fn replace_with_gap(
        &mut self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        settled: Vec<Offset>,
    ) {
        let stored = |offset: &Offset| self.stored_event(ctx, consumer, stream, *offset);
        let events: Vec<_> = settled.iter().filter_map(stored).cloned().collect();
        if consumer == Consumer::Webhook {
            self.substitute_notices(ctx, stream, &settled);
        }
        self.drop_events(ctx, consumer, stream, &DroppedEvents { events, settled });
    }

    /// Drops events and adds their gap, if this node owns the stream.
    fn drop_events(
        &mut self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        dropped: &DroppedEvents,
    ) {
        let partition = ctx.partition(stream);
        let machine = self.of(partition);
        if let Some(replica) = machine.replica().filter(|_| machine.is_owner()) {
            let operations = replica.drop_events_operations(
                consumer,
                stream,
                dropped,
                ctx.config.feed.bytes_max,
            );
            self.apply(ctx, partition, operations);
            let count = dropped.events.iter().map(|event| event.parts()).sum();
            if consumer != Consumer::Readers {
                self.effects
                    .push_back(Effect::EventsDropped(consumer, stream.clone(), count));
            }
        }
    }

    /// Drops the events that a node with a full feed has chosen, if this node serves the partition.
    pub fn trim_feed(&mut self, ctx: &Context<'_>, trim: &FeedTrim) {
        let served = self.of(trim.partition).served();
        for (stream, offsets) in served.map_or(Vec::new(), |(replica, _)| replica.trimmed_by(trim))
        {
            self.replace_with_gap(ctx, trim.consumer, &stream, offsets);
        }
    }

    /// Drops the old events that this node sends nowhere. Events about removals, and gaps, stay for
    /// as long as tombstones do.
    pub(super) fn expire_events(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let Some((replica, _)) = self.of(partition).served() else {
            return;
        };
        let is_unserved = |consumer: &Consumer| !ctx.config.feed.filter.serves(*consumer);
        let age_ms = |event: &FeedEvent| ctx.unix_ms().saturating_sub(event.at.unix_ms());
        let mut expired = Vec::new();
        for consumer in Consumer::ALL.into_iter().filter(is_unserved) {
            let can_expire = |event: &FeedEvent| {
                consumer == Consumer::Readers
                    || event.is_expendable()
                    || age_ms(event) >= ctx.config.absence_ms
            };
            for (stream, lane) in replica.feed.lanes(consumer) {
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
            self.replace_with_gap(ctx, consumer, &stream, offsets);
        }
    }

    /// If there is an archive, lets the offsets of a new partition start from the clock. So a
    /// cluster that has lost its data never reuses an offset that is in the archive. That matters
    /// because old and new messages appear in the same pages, and some clients know a message only
    /// by its offset.
    pub fn skip_archived_offsets(&mut self, ctx: &Context<'_>, stream: &StreamKey) {
        let by_clock = ctx.unix_ms() * OFFSETS_PER_MS;
        if ctx.config.feed.filter.serves(Consumer::Archive)
            && let partition = ctx.partition(stream)
            && let Some((replica, _)) = self.of(partition).accepting()
            // An end far below the clock shows that the partition has not skipped yet.
            && replica.end() < by_clock / 2
        {
            self.apply(ctx, partition, vec![Operation::SkipTo(by_clock)]);
        }
    }
}
