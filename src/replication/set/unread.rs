//! Scans streams for messages that have stayed unread too long, and adds `unread` events to the
//! feed.

use ringpost_base::config::{WebhookEvent, millis};
use ringpost_base::id::StreamKey;
use ringpost_chat::{Arrival, Consumer, Millis, NoticeContext, Offset, Overdue, WhenFull};
use ringpost_cluster::ring::PartitionId;

use super::PartitionSet;
use super::timers::Timer;
use crate::context::Context;

/// Minimum time between two scans of a stream, each of which may read all its members.
const SCAN_MS: Millis = 250;
/// Pause after a scan, for each unit of work that it took. With a short `--unread-after` a sender
/// can have all members notified again and again. This bounds that to 500 notices a second in one
/// room.
const WORK_MS: Millis = 2;
/// Reading so many members, messages or mentions is one unit of work. A scan itself and each of its
/// operations are one unit, too.
const READS_PER_WORK: usize = 32;
/// Time for which a new owner waits before its first scan, because readers could not acknowledge
/// while the partition had no owner.
const NEW_OWNER_MS: Millis = 2000;
/// Work after which a shard leaves the rest to its next tick.
const WORK_MAX: usize = 256;

impl<T> PartitionSet<T> {
    /// Sets the timer for the first message that has arrived after an offset, unless the stream has
    /// one.
    pub(super) fn await_read(&mut self, ctx: &Context<'_>, key: &StreamKey, after: Offset) {
        let feed = ctx.config.feed;
        if feed.filter.posts(WebhookEvent::Unread)
            && !self.unread.has(key)
            && let Some(replica) = self.of(ctx.partition(key)).replica()
            && replica.reports_unread(key)
            && let Some(arrival) = replica
                .stream(key)
                .and_then(|stream| stream.arrivals(after).next())
        {
            let due_ms = millis(ctx.now) + feed.unread_after_ms;
            let first = Some(arrival.offset);
            self.unread.set(key, Timer { due_ms, first });
        }
    }

    /// Sets a timer for the messages that a room has already, unless it has one, or its partition
    /// has not changed after an offset.
    pub(super) fn await_read_again(&mut self, ctx: &Context<'_>, key: &StreamKey, after: Offset) {
        let feed = ctx.config.feed;
        if feed.filter.posts(WebhookEvent::Unread)
            && !self.unread.has(key)
            && let Some(replica) = self.of(ctx.partition(key)).replica()
            && replica.end() > after
            && replica.reports_unread(key)
        {
            let due_ms = millis(ctx.now) + feed.unread_after_ms;
            let first = None;
            self.unread.set(key, Timer { due_ms, first });
        }
    }

    /// Sets the timers of a partition that this node begins to serve.
    pub(super) fn await_all_reads(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let replica = self.all[self.index_of(partition)].replica();
        let Some(replica) = replica.filter(|_| ctx.config.feed.filter.posts(WebhookEvent::Unread))
        else {
            return;
        };
        let due_ms = millis(ctx.now) + NEW_OWNER_MS;
        let first = None;
        for (key, stream) in replica
            .streams()
            .filter(|(key, _)| replica.reports_unread(key))
        {
            if key.is_room() || stream.arrivals(stream.read).next().is_some() {
                self.unread.set(key, Timer { due_ms, first });
            }
        }
    }

    /// Notifies users of other messages, if their `unread` is among these events of the webhook,
    /// which are about to be given up.
    pub(super) fn substitute_notices(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        lost: &[Offset],
    ) {
        let partition = ctx.partition(stream);
        for &offset in lost
            .iter()
            .filter(|_| ctx.config.feed.filter.posts(WebhookEvent::Unread))
        {
            if let Some(replica) = self.of(partition).replica()
                && let Some(event) = replica.feed.event(Consumer::Webhook, stream, offset)
            {
                let operations =
                    replica.substitute_notice_operations(offset, event, notice_context(ctx));
                self.apply(ctx, partition, operations);
            }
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
        let now = millis(ctx.now);
        let partition = ctx.partition(key);
        let machine = &self.all[self.index_of(partition)];
        let soon = now + SCAN_MS;
        let Some((replica, _)) = machine.accepting().and(machine.served()) else {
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
        let Some(stream) = replica.stream(key) else {
            return 0;
        };
        let after = first.map_or(0, |offset| offset - 1);
        let mut through = 0;
        let mut next = None;
        for arrival in stream.arrivals(after) {
            let due_ms = due_ms(ctx, arrival);
            if due_ms > now && Some(arrival.offset) != first {
                next = Some((due_ms, Some(arrival.offset)));
                break;
            }
            through = arrival.offset;
        }
        let displaces = || key.is_room() || ctx.limits(key).when_full == WhenFull::DropOldest;
        let stored = stream.arrivals(after).next().map(|arrival| arrival.offset);
        let overdue = Overdue {
            after,
            through,
            is_displaced: first.is_some() && stored != first && displaces(),
        };
        let scan = replica.scan_unread(key, overdue, notice_context(ctx));
        let work = scan.operations.len() + scan.reads / READS_PER_WORK;
        if scan.has_more {
            next = Some((now, first));
        }
        if let Some((due_ms, first)) = next {
            let earliest = soon.max(now + work as Millis * WORK_MS);
            let due_ms = earliest.max(due_ms);
            self.unread.set(key, Timer { due_ms, first });
        }
        self.apply(ctx, partition, scan.operations);
        work
    }
}

fn notice_context(ctx: &Context<'_>) -> NoticeContext {
    NoticeContext {
        clock: ctx.clock(),
        body_bytes_max: ctx.config.message_bytes_max,
    }
}

/// Returns the time at which a message is overdue. The time of an ending is known only from its
/// version, which is ahead if an earlier owner's clock was. It then counts from now, and the timer
/// for it ends the wait.
fn due_ms(ctx: &Context<'_>, arrival: Arrival<'_>) -> Millis {
    let wait_ms = ctx.config.feed.unread_after_ms;
    arrival
        .entry
        .ending()
        .map_or(arrival.entry.at_ms + wait_ms, |ending| {
            let age_ms = ctx.unix_ms().saturating_sub(ending.version.unix_ms());
            millis(ctx.now) + wait_ms.saturating_sub(age_ms)
        })
}
