//! Schedules the compaction of message changes and the timeouts of open messages.

use std::collections::BTreeMap;

use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset};

use crate::features::edits::STEP_BYTES_MAX;
use crate::features::{archive_sync, edits, retention};
use crate::model::Operation;
use crate::transaction::Transaction;

/// Interval between visits to the messages that are changing. An append is not compacted until the
/// second visit after it, so live readers have at least this long to receive it as an append.
const VISIT_MS: Millis = 1000;
/// Number of visits for which compaction waits for all nodes to receive a reaction. A node that
/// misses one receives the whole message instead, as do all of its subscribers.
const REACTION_VISITS: usize = 5;

/// An open message's last text change, and the time at which this owner first saw it.
#[derive(Debug, Clone, Copy)]
struct Silence {
    after: Offset,
    since_ms: Millis,
}

/// An owner's schedule for a partition's messages that are open or have uncompacted changes. A new
/// owner starts with an empty one.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// The time of the next visit.
    pub(crate) due_ms: Millis,
    /// The commit offsets at the most recent visits, newest first.
    committed: [Offset; REACTION_VISITS],
    /// The open messages, by offset.
    open: BTreeMap<Offset, Silence>,
}

impl Upkeep {
    /// Compacts old changes and closes the open messages that have timed out. Returns the streams
    /// of the latter.
    pub fn visit(&mut self, tx: &mut Transaction<'_>) -> Vec<StreamKey> {
        let operations = self.plan(tx);
        apply(tx, operations)
    }

    /// Returns the operations that compact old changes and time out idle open messages.
    fn plan(&mut self, tx: &Transaction<'_>) -> Vec<Operation> {
        let now = tx.ctx.now_ms();
        let replica = tx.replica();
        let committed = tx.committed();
        self.due_ms = now + VISIT_MS;
        // Compact only what was committed at the previous visit. See `VISIT_MS`.
        let [previous, .., oldest] = self.committed.map(|offset| offset.min(committed));
        self.committed.rotate_right(1);
        self.committed[0] = committed;
        let known = std::mem::take(&mut self.open);
        let mut operations = Vec::new();
        for (key, stream) in replica.streams().changing() {
            // Long messages that are waiting for more appends must not use up the stream's step
            // budget.
            let is_crowded = stream.step_bytes() >= STEP_BYTES_MAX / 4;
            for entry in stream.changing() {
                let through = match entry.reaction_steps() {
                    [] => previous,
                    _ => previous.min(stream.read).max(oldest),
                };
                let is_worthwhile = is_crowded || entry.is_worth_compacting(tx.ctx.unix_ms());
                if entry.can_compact(through) && is_worthwhile {
                    operations.push(Operation::Compact {
                        stream: key.clone(),
                        target: entry.offset,
                        through,
                    });
                }
                if !entry.is_open() {
                    continue;
                }
                let after = entry.text_changed_at(Offset::MAX);
                let known = known
                    .get(&entry.offset)
                    .filter(|silence| silence.after == after);
                let since_ms = known.map_or(now, |silence| silence.since_ms);
                let timeout = entry.message.meta_and_body().0.timeout;
                if now < since_ms + 1000 * Millis::from(timeout.seconds()) {
                    self.open.insert(entry.offset, Silence { after, since_ms });
                } else {
                    operations.push(edits::time_out_operation(entry, key, tx.next_version()));
                }
            }
        }
        operations
    }
}

/// Closes the open messages that may have lost an append. Every new owner does this before it
/// accepts a write, because the first owner after the loss may have failed before committing it.
pub(crate) fn close_interrupted(tx: &mut Transaction<'_>) {
    let operations = edits::interrupt_operations(tx.replica(), tx.ctx.clock());
    apply(tx, operations);
}

/// Performs the compactions from [`Transaction::compact_soon`] whose changes have committed.
pub(crate) fn compact_urgent(tx: &mut Transaction<'_>) {
    let through = tx.committed();
    let count = tx
        .owner
        .urgent
        .partition_point(|urgent| urgent.offset <= through);
    let due: BTreeMap<_, _> = tx
        .owner
        .urgent
        .drain(..count)
        .map(|urgent| (urgent.target, urgent.stream))
        .collect();
    let compactions = due.into_iter().filter_map(|(target, stream)| {
        let can_compact = tx
            .replica()
            .stream(&stream)?
            .target(target)?
            .can_compact(through);
        can_compact.then_some(Operation::Compact {
            stream,
            target,
            through,
        })
    });
    let compactions = compactions.collect();
    apply(tx, compactions);
}

/// Appends compactions and timeouts, and returns the stream of each timeout.
fn apply(tx: &mut Transaction<'_>, mut operations: Vec<Operation>) -> Vec<StreamKey> {
    // The archive may have the rest of an open message, which closing it now would overwrite. The
    // activation that follows the sync closes it if necessary.
    let replica = tx.replica();
    if tx.ctx.has_archive() && archive_sync::has_lost_data(replica) {
        operations.retain(|operation| {
            !operation
                .stream()
                .is_some_and(|stream| replica.rows().is_conversation(stream))
        });
    }
    let timeouts = operations
        .iter()
        .filter(|operation| matches!(operation, Operation::Change { .. }));
    let timed_out: Vec<_> = timeouts.filter_map(Operation::stream).cloned().collect();
    tx.ctx
        .counters
        .open_messages_cancelled
        .inc_by(timed_out.len() as u64);

    let mut streams: Vec<_> = operations
        .iter()
        .filter_map(Operation::stream)
        .cloned()
        .collect();
    streams.dedup();
    tx.append_all(operations);
    // Compaction can make messages larger.
    for stream in &streams {
        retention::trim(tx, stream);
    }
    timed_out
}
