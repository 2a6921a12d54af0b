//! Schedules the compaction of message changes and the timeouts of open messages.

use std::collections::{BTreeMap, VecDeque};

use ringpost_base::id::StreamKey;
use ringpost_chat::{Millis, Offset, Operation, PartitionLog, Version};

/// Maximum memory of a stream's uncompacted changes, in bytes. From half of it on, changes are
/// compacted as soon as they are committed. Beyond it their senders wait.
pub(super) const STEP_BYTES_MAX: usize = 1024 * 1024;
/// Interval between two visits of the messages that change. An append is not compacted before the
/// second visit after it, so live readers have at least this long to get it as an append.
const VISIT_MS: Millis = 1000;
/// Number of visits for which reactions wait until all nodes have them. A node that misses a
/// reaction gets the whole message instead, and so do all its listeners.
const REACTION_VISITS: usize = 5;

/// A change that is compacted as soon as it is committed.
#[derive(Debug)]
pub(super) struct UrgentCompaction {
    pub offset: Offset,
    pub target: Offset,
    pub stream: StreamKey,
}

/// The last change of an open message, and the time at which this owner first saw it.
#[derive(Debug, Clone, Copy)]
struct Silence {
    after: Offset,
    since_ms: Millis,
}

/// An owner's schedule for the messages of one partition that are open or have uncompacted changes.
/// A new owner begins with an empty one.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// Time of the next visit.
    pub(super) due_ms: Millis,
    /// What was committed at the last visits, the latest first.
    committed: [Offset; REACTION_VISITS],
    /// The open messages, by offset.
    open: BTreeMap<Offset, Silence>,
    /// By rising offset. Each is a step in its stream, so [`STEP_BYTES_MAX`] bounds
    /// them.
    pub urgent: VecDeque<UrgentCompaction>,
}

impl Upkeep {
    /// Returns the operations that compact old changes, and those that close silent messages.
    /// `clock` is the node's wall clock.
    pub(super) fn visit(
        &mut self,
        now: Millis,
        clock: Version,
        replica: &PartitionLog,
        committed: Offset,
    ) -> Vec<Operation> {
        self.due_ms = now + VISIT_MS;
        // Compact only what was committed at the previous visit; see `VISIT_MS`.
        let [previous, .., oldest] = self.committed.map(|offset| offset.min(committed));
        self.committed.rotate_right(1);
        self.committed[0] = committed;
        let known = std::mem::take(&mut self.open);
        let mut operations = Vec::new();
        for (key, stream) in replica.changing_streams() {
            // Long messages that wait for their next append must not keep the room for steps from
            // the others.
            let is_crowded = stream.step_bytes() >= STEP_BYTES_MAX / 4;
            for entry in stream.changing() {
                let through = match entry.reaction_steps() {
                    [] => previous,
                    _ => previous.min(stream.read).max(oldest),
                };
                if entry.can_compact(through) && (is_crowded || entry.is_worth_compacting()) {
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
                    operations.push(entry.time_out_operation(key, replica.next_version(clock)));
                }
            }
        }
        operations
    }
}
