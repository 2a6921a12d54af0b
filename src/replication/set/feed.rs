//! Gives the events of the feed to their consumers, and removes those that are taken or given up.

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
        served.flat_map(move |(copy, _)| copy.feed.lanes(consumer))
    }

    /// Returns the copy with a stream and its last committed offset, if this node may send its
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
        let (copy, committed) = self.sending(ctx, stream)?;
        let lane = copy.feed.lane(consumer, stream)?;
        let gaps = copy.feed.gaps(consumer).filter(|(of, _)| *of == stream);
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
        Some(committed.map(|(offset, event)| (copy.history().position(*offset), event)))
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
        let (copy, committed) = self.sending(ctx, stream)?;
        let event = copy.committed_event((consumer, stream, at.offset), committed, ctx.sent);
        event.filter(|_| copy.history().position(at.offset) == at)
    }

    /// Returns true if this node owns a stream and is still in this epoch.
    pub fn owns_since(&self, ctx: &Context<'_>, stream: &StreamKey, epoch: EpochId) -> bool {
        let machine = self.of(ctx.partition(stream));
        let copy = machine.copy().filter(|_| machine.is_owner());
        copy.is_some_and(|copy| copy.history().position(0).epoch == epoch)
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
        let copy = self.of(ctx.partition(stream)).copy()?;
        copy.feed.event(consumer, stream, offset)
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
    pub fn give_up_part(
        &mut self,
        ctx: &Context<'_>,
        consumer: Consumer,
        stream: &StreamKey,
        (offset, part): (Offset, usize),
        is_last: bool,
    ) {
        if let Some(event) = self.stored_event(ctx, consumer, stream, offset) {
            let (events, settled) = (
                vec![event.part(part)],
                Vec::from_iter(is_last.then_some(offset)),
            );
            self.drop_events(ctx, consumer, stream, &DroppedEvents { events, settled });
        }
    }

    /// Replaces events of a stream that this node serves by a gap. The users of an `unread` among
    /// them may get another one.
    fn give_up(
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
        if let Some(copy) = machine.copy().filter(|_| machine.is_owner()) {
            let operations =
                copy.give_up_operations(consumer, stream, dropped, ctx.config.feed.bytes_max);
            self.apply(ctx, partition, operations);
            let count = dropped.events.iter().map(|event| event.parts()).sum();
            let given_up = Effect::GivenUp(consumer, stream.clone(), count);
            self.effects
                .extend((consumer != Consumer::Readers).then_some(given_up));
        }
    }

    /// Drops the events that a node with a full feed has chosen, if this node serves the partition.
    pub fn trim_feed(&mut self, ctx: &Context<'_>, trim: &FeedTrim) {
        let served = self.of(trim.partition).served();
        for (stream, offsets) in served.map_or(Vec::new(), |(copy, _)| copy.trimmed_by(trim)) {
            self.give_up(ctx, trim.consumer, &stream, offsets);
        }
    }

    /// Drops the old events that this node sends nowhere. Events about removals, and gaps, stay for
    /// as long as marks do.
    pub(super) fn expire_events(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let Some((copy, _)) = self.of(partition).served() else {
            return;
        };
        let is_unserved = |consumer: &Consumer| !ctx.config.feed.filter.serves(*consumer);
        let age_ms = |event: &FeedEvent| ctx.unix_ms().saturating_sub(event.at.unix_ms());
        let mut expired = Vec::new();
        for consumer in Consumer::ALL.into_iter().filter(is_unserved) {
            let goes = |event: &FeedEvent| {
                consumer == Consumer::Readers
                    || event.is_expendable()
                    || age_ms(event) >= ctx.config.absence_ms
            };
            for (stream, lane) in copy.feed.lanes(consumer) {
                let old = lane
                    .iter()
                    .filter(|(_, event)| age_ms(event) >= UNSENT_MS && goes(event));
                let offsets: Vec<Offset> = old.map(|(offset, _)| *offset).collect();
                expired.extend((!offsets.is_empty()).then(|| (consumer, stream.clone(), offsets)));
            }
        }
        for (consumer, stream, offsets) in expired {
            self.give_up(ctx, consumer, &stream, offsets);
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
            && let Some((copy, _)) = self.of(partition).accepting()
            // An end far below the clock shows that the partition has not skipped yet.
            && copy.end() < by_clock / 2
        {
            self.apply(ctx, partition, vec![Operation::SkipTo(by_clock)]);
        }
    }
}
