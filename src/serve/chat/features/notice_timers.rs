//! Schedules the owner's scans for messages that have stayed unread too long.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_common::config::WebhookEvent;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset};

use crate::context::Context;
use crate::features::notices;
use crate::features::notices::{NoticeContext, Overdue};
use crate::model::{Arrival, WhenFull};
use crate::transaction::Transaction;

/// Minimum interval between scans of a stream, each of which may visit all of its members.
const SCAN_MS: Millis = 250;

/// Delay after a scan, per unit of work. With a short `--unread-after`, a sender could otherwise
/// have all members notified continuously. This limits a room to 500 notices per second.
const WORK_MS: Millis = 2;

/// Number of members, messages or mentions visited per unit of work. The scan itself and each of
/// its operations also count as one unit.
const READS_PER_WORK: usize = 32;

/// Delay before a new owner's first scan. Readers could not acknowledge messages while the
/// partition had no owner.
const NEW_OWNER_MS: Millis = 2000;

/// Maximum units of work per shard and tick. Remaining scans wait for the next tick.
pub(crate) const WORK_MAX: usize = 256;

/// A stream's next scan.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub due_ms: Millis,
    /// The first arrival that no scan has covered, which becomes overdue at `due_ms`. `None` scans
    /// all arrivals.
    pub first: Option<Offset>,
}

/// A shard's timers, at most one per stream. They are not replicated, so a new owner recreates them
/// from its replica.
#[derive(Debug, Default)]
pub(crate) struct UnreadTimers {
    by_stream: BTreeMap<StreamKey, Timer>,
    by_time: BTreeSet<(Millis, StreamKey)>,
}

impl UnreadTimers {
    fn set(&mut self, stream: &StreamKey, timer: Timer) {
        if let Some(old) = self.by_stream.insert(stream.clone(), timer) {
            self.by_time.remove(&(old.due_ms, stream.clone()));
        }
        self.by_time.insert((timer.due_ms, stream.clone()));
    }

    /// Returns the time of a stream's next scan, which may produce a push notification.
    pub fn due_ms(&self, stream: &StreamKey) -> Option<Millis> {
        self.by_stream.get(stream).map(|timer| timer.due_ms)
    }

    pub fn is_due(&self, now: Millis) -> bool {
        self.by_time.first().is_some_and(|(due, _)| *due <= now)
    }

    /// Takes the earliest timer, if it is due.
    pub fn pop(&mut self, now: Millis) -> Option<(StreamKey, Timer)> {
        if !self.is_due(now) {
            return None;
        }
        self.by_stream.remove_entry(&self.by_time.pop_first()?.1)
    }

    /// Sets a timer for the first arrival after `after`, unless the stream already has a timer.
    pub fn await_arrival(&mut self, tx: &Transaction<'_>, key: &StreamKey, after: Offset) {
        if self.needs_timer(tx, key)
            && let Some(arrival) = tx
                .replica()
                .stream(key)
                .and_then(|stream| stream.arrivals(after).next())
        {
            let due_ms = tx.ctx.now_ms() + tx.ctx.config.feed.unread_after_ms;
            self.set(
                key,
                Timer {
                    due_ms,
                    first: Some(arrival.offset),
                },
            );
        }
    }

    /// Sets a timer to rescan a stream's existing messages, unless it already has a timer.
    pub fn await_existing(&mut self, tx: &Transaction<'_>, key: &StreamKey) {
        if self.needs_timer(tx, key) {
            let due_ms = tx.ctx.now_ms() + tx.ctx.config.feed.unread_after_ms;
            self.set(
                key,
                Timer {
                    due_ms,
                    first: None,
                },
            );
        }
    }

    fn needs_timer(&self, tx: &Transaction<'_>, key: &StreamKey) -> bool {
        tx.filter.posts(WebhookEvent::Unread)
            && !self.by_stream.contains_key(key)
            && notices::reports_unread(tx.replica(), key)
    }

    /// Sets the timers for a partition that this node has started serving.
    pub fn await_all(&mut self, tx: &Transaction<'_>) {
        if !tx.filter.posts(WebhookEvent::Unread) {
            return;
        }
        let due_ms = tx.ctx.now_ms() + NEW_OWNER_MS;
        for (key, stream) in tx.replica().streams().iter() {
            let may_have_unread = || key.is_room() || stream.arrivals(stream.read).next().is_some();
            if notices::reports_unread(tx.replica(), key) && may_have_unread() {
                self.set(
                    key,
                    Timer {
                        due_ms,
                        first: None,
                    },
                );
            }
        }
    }

    /// Appends the due notices for a stream whose timer has fired, and sets its next timer. Returns
    /// the units of work done.
    pub fn scan(
        &mut self,
        tx: &mut Transaction<'_>,
        key: &StreamKey,
        Timer { first, .. }: Timer,
    ) -> usize {
        let ctx = tx.ctx;
        let now = ctx.now_ms();
        let soon = now + SCAN_MS;
        if !tx.view().is_accepting() {
            self.set(
                key,
                Timer {
                    due_ms: soon,
                    first,
                },
            );
            return 0;
        }
        let replica = tx.replica();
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
        let scan = notices::scan_unread(replica, key, overdue, NoticeContext::new(ctx));
        let work = scan.operations.len() + scan.reads / READS_PER_WORK;
        if scan.has_more {
            next = Some((now, first));
        }
        if let Some((due_ms, first)) = next {
            let earliest = soon.max(now + work as Millis * WORK_MS);
            let due_ms = earliest.max(due_ms);
            self.set(key, Timer { due_ms, first });
        }
        tx.append_all(scan.operations);
        work
    }
}

/// Returns the time at which an arrival becomes overdue. An ending's time is known only from its
/// version, which is in the future if an earlier owner's clock was ahead. In that case the wait
/// starts now, and ends when its timer fires.
fn due_ms(ctx: &Context<'_>, arrival: Arrival<'_>) -> Millis {
    let wait_ms = ctx.config.feed.unread_after_ms;
    arrival
        .entry
        .ending()
        .map_or(arrival.entry.at_ms + wait_ms, |ending| {
            let age_ms = ctx.unix_ms().saturating_sub(ending.version.unix_ms());
            ctx.now_ms() + wait_ms.saturating_sub(age_ms)
        })
}
