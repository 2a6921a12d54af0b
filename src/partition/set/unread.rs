//! Adds the event `unread` to the feed when it is due.

use std::sync::Arc;

use super::PartitionSet;
use super::timers::Timer;
use crate::config::{WebhookEvent, millis};
use crate::id::StreamKey;
use crate::partition::context::Context;
use crate::ring::PartitionId;
use crate::store::{FeedEvent, Millis, Offset, Overdue, WhenFull};

/// Minimum time between two scans of a stream, each of which reads all its members.
const SCAN_MS: Millis = 250;
/// Pause after a scan, for each unit of work that it took. A sender can have all members notified
/// again and again, by deleting what they have not read. This bounds that to 500 notices a second
/// in one room.
const WORK_MS: Millis = 2;
/// Reading so many members is one unit of work. A scan itself and each of its operations are one
/// unit, too.
const MEMBERS_PER_WORK: usize = 32;
/// Time for which a new owner waits before its first scan, because readers could not acknowledge
/// while the partition had no owner.
const NEW_OWNER_MS: Millis = 2000;
/// Work after which a shard leaves the rest to its next tick.
const WORK_MAX: usize = 256;

impl<T> PartitionSet<T> {
    /// Sets the timer for a message that was just accepted.
    pub(super) fn await_read(&mut self, ctx: &Context<'_>, stream: &StreamKey, offset: Offset) {
        let feed = ctx.config.feed;
        let copy = || self.of(ctx.partition(stream)).copy();
        if feed.filter.posts(WebhookEvent::Unread)
            && copy().is_some_and(|copy| copy.reports_unread(stream))
        {
            let (due_ms, first) = (millis(ctx.now) + feed.unread_after_ms, Some(offset));
            self.unread.start(stream, Timer { due_ms, first });
        }
    }

    /// Sets the timers of a partition that this node begins to serve.
    pub(super) fn await_all_reads(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let copy = self.all[self.index_of(partition)].copy();
        let Some(copy) = copy.filter(|_| ctx.config.feed.filter.posts(WebhookEvent::Unread)) else {
            return;
        };
        let (due_ms, first) = (millis(ctx.now) + NEW_OWNER_MS, None);
        for (key, stream) in copy.streams().filter(|(key, _)| copy.reports_unread(key)) {
            if key.is_room() || stream.waiting().messages > 0 {
                self.unread.set(key, Timer { due_ms, first });
            }
        }
    }

    /// Sets the timer for another scan, if an `unread` is among these dropped events of one stream.
    /// That event also stood for later messages, which need a new one.
    pub(super) fn await_reads_again(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        lost: &[Arc<FeedEvent>],
    ) {
        let notices = lost.iter().filter(|event| !event.unread_by().is_empty());
        let notice =
            notices.min_by_key(|event| event.record().map(|record| record.position.offset));
        if ctx.config.feed.filter.posts(WebhookEvent::Unread)
            && let Some((copy, notice)) = self.of(ctx.partition(stream)).copy().zip(notice)
            && let first @ Some(_) = copy.after_lost_notice(notice)
        {
            let due_ms = millis(ctx.now) + SCAN_MS;
            self.unread.bring_forward(stream, Timer { due_ms, first });
        }
    }

    /// Returns whether a tick would look for unread messages now. One tick may be too short for
    /// all.
    pub fn has_due_timers(&self, now: Millis) -> bool {
        self.unread.is_due(now)
    }

    /// Scans the streams whose timers are due.
    pub(super) fn report_unread(&mut self, ctx: &Context<'_>) {
        let mut work = 0;
        while work < WORK_MAX
            && let Some((stream, timer)) = self.unread.pop(millis(ctx.now))
        {
            work += 1 + self.scan_stream(ctx, &stream, timer.first);
        }
    }

    /// Adds the events of one stream, and sets its next timer. Returns the work that it took.
    fn scan_stream(&mut self, ctx: &Context<'_>, key: &StreamKey, first: Option<Offset>) -> usize {
        let (now, partition) = (millis(ctx.now), ctx.partition(key));
        let (machine, soon) = (&self.all[self.index_of(partition)], now + SCAN_MS);
        let Some((copy, committed)) = machine.accepting().and(machine.served()) else {
            // An owner that is stalled or hands over tries again soon. Any other node drops the
            // timer, because a new owner sets its own.
            if machine.is_owner() {
                self.unread.set(
                    key,
                    Timer {
                        due_ms: soon,
                        first,
                    },
                );
            }
            return 0;
        };
        let Some(stream) = copy.stream(key) else {
            return 0;
        };
        let (after, wait_ms) = (
            first.map_or(0, |offset| offset - 1),
            ctx.config.feed.unread_after_ms,
        );
        let (mut through, mut next) = (0, None);
        for entry in stream.after(after) {
            if entry.offset > committed || entry.at_ms + wait_ms > now {
                next = Some(entry);
                break;
            }
            through = entry.offset;
        }
        let displaces = || key.is_room() || ctx.limits(key).when_full == WhenFull::DropOldest;
        let overdue = Overdue {
            after,
            through,
            is_displaced: first.is_some_and(|offset| stream.entry(offset).is_none() && displaces()),
            committed,
            clock: ctx.clock(),
        };
        let scan = copy.scan_unread(key, overdue);
        let work = scan.operations.len() + scan.members / MEMBERS_PER_WORK;
        if let Some(entry) = next {
            let rested = soon.max(now + work as Millis * WORK_MS);
            let (due_ms, first) = (rested.max(entry.at_ms + wait_ms), Some(entry.offset));
            self.unread.set(key, Timer { due_ms, first });
        }
        self.apply(ctx, partition, scan.operations);
        work
    }
}
