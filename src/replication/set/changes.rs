//! Handles changes to existing messages, such as edits, appends and reactions.
//!
//! The owner validates each change and later compacts it into its target message. It also closes
//! open messages that have timed out or may have lost an append.

use std::collections::BTreeMap;

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    ChangeKind, Message, MessageKey, Offset, Operation, PartitionLog, Stream, Version,
};
use ringpost_cluster::ring::PartitionId;

use super::upkeep::{STEP_BYTES_MAX, UrgentCompaction};
use super::{Effect, PartitionSet};
use crate::context::Context;
use crate::machine::Partition;
use crate::step::Step;

/// The message that an accepted change is about.
#[derive(Debug)]
pub(super) struct ChangeTarget {
    /// The change as it is stored.
    pub change: Message,
    pub offset: Offset,
    /// Offset of its last change so far.
    pub after: Offset,
    /// The change is compacted as soon as it is committed, because it replaces text that must not
    /// stay readable, or because memory is short.
    pub is_urgent: bool,
    /// The operations that delete older messages with the same id, each with the offset of its
    /// message.
    pub namesakes: Vec<(Offset, Operation)>,
}

impl ChangeTarget {
    /// Appends the operation of an accepted change, and returns its offset. Adds what is to be
    /// compacted soon to `urgent`.
    pub(super) fn apply<T>(
        self,
        machine: &mut Partition<T>,
        step: &mut Step<'_, T>,
        stream: &StreamKey,
        key: MessageKey,
        version: Version,
        urgent: &mut Vec<UrgentCompaction>,
    ) -> Option<Offset> {
        // The sender's change comes last, because it has the id. So a repeat is recognized only if
        // the older messages are deleted, too.
        let operation = Operation::Change {
            stream: stream.clone(),
            key: Some(key),
            target: self.offset,
            after: self.after,
            change: self.change,
            version,
        };
        let mut last = None;
        for (target, operation) in self.namesakes.into_iter().chain([(self.offset, operation)]) {
            last = machine.append(step, &operation);
            urgent.extend(
                last.filter(|_| self.is_urgent)
                    .map(|offset| UrgentCompaction {
                        offset,
                        target,
                        stream: stream.clone(),
                    }),
            );
        }
        last
    }
}

impl<T> PartitionSet<T> {
    /// Compacts old changes and closes silent messages, in the partitions in which that is due.
    pub(super) fn visit_changing(&mut self, ctx: &Context<'_>) {
        let now = millis(ctx.now);
        let due = self
            .changing
            .iter()
            .filter(|(_, upkeep)| upkeep.due_ms <= now);
        for partition in due.map(|(id, _)| *id).collect::<Vec<_>>() {
            let served = self.all[self.index_of(partition)].served();
            let served = served.filter(|(replica, _)| replica.is_changing());
            let Some(((replica, committed), upkeep)) =
                served.zip(self.changing.get_mut(&partition))
            else {
                self.changing.remove(&partition);
                continue;
            };
            let operations = upkeep.visit(now, ctx.clock(), replica, committed);
            self.apply_upkeep(ctx, partition, operations);
        }
    }

    /// Closes the open messages that may have lost an append. Every new owner does this before it
    /// accepts a write, because the first owner after the loss may have failed before committing
    /// it.
    pub(super) fn close_interrupted(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        if let Some((replica, _)) = self.of(partition).served() {
            let operations = replica.interrupt_operations(ctx.clock());
            self.apply_upkeep(ctx, partition, operations);
        }
    }

    /// Applies compactions and timeouts. A message that times out becomes unread.
    fn apply_upkeep(&mut self, ctx: &Context<'_>, partition: PartitionId, all: Vec<Operation>) {
        let timed_out: Vec<_> = all
            .iter()
            .filter(|operation| matches!(operation, Operation::Change { .. }))
            .filter_map(Operation::stream)
            .cloned()
            .collect();
        let before = self.of(partition).replica().map_or(0, PartitionLog::end);
        self.apply_compactions(ctx, partition, all);
        for stream in &timed_out {
            self.await_read(ctx, stream, before);
        }
        if !timed_out.is_empty() {
            self.effects.push_back(Effect::TimedOut(timed_out.len()));
        }
    }

    /// Compacts the reactions in a stream as soon as they are committed, because some of them take
    /// off those of an erased user.
    pub(super) fn compact_reactions_soon(&mut self, ctx: &Context<'_>, key: &StreamKey) {
        let partition = ctx.partition(key);
        let replica = self.all[self.index_of(partition)].replica();
        let Some((replica, upkeep)) = replica.zip(self.changing.get_mut(&partition)) else {
            return;
        };
        let changing = replica.stream(key).into_iter().flat_map(Stream::changing);
        let reacted = changing.filter(|entry| !entry.reaction_steps().is_empty());
        upkeep.urgent.extend(reacted.map(|entry| UrgentCompaction {
            offset: replica.end(),
            target: entry.offset,
            stream: key.clone(),
        }));
        self.compact_urgent(ctx, partition);
    }

    /// Compacts the urgent changes of a partition that are committed.
    pub(super) fn compact_urgent(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        let index = self.index_of(partition);
        let Some(upkeep) = self.changing.get_mut(&partition) else {
            return;
        };
        let Some((replica, through)) = self.all[index].served() else {
            return;
        };
        let count = upkeep
            .urgent
            .partition_point(|urgent| urgent.offset <= through);
        let due = upkeep.urgent.drain(..count);
        let due: BTreeMap<_, _> = due.map(|urgent| (urgent.target, urgent.stream)).collect();
        let compactions = due.into_iter().filter_map(|(target, stream)| {
            let can_compact = replica.stream(&stream)?.entry(target)?.can_compact(through);
            can_compact.then_some(Operation::Compact {
                stream,
                target,
                through,
            })
        });
        self.apply_compactions(ctx, partition, compactions.collect());
    }

    /// Applies operations that may make messages larger, and then drops the history that exceeds
    /// its limits.
    fn apply_compactions(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        all: Vec<Operation>,
    ) {
        let mut streams: Vec<_> = all.iter().filter_map(Operation::stream).cloned().collect();
        streams.dedup();
        self.apply(ctx, partition, all);
        for stream in streams {
            self.trim(ctx, partition, &stream);
        }
    }
}

/// Checks whether a change fits its target and the limits. Returns `None` for a reaction that
/// changes nothing. `is_next` is as in [`in_order`].
pub(super) fn check(
    ctx: &Context<'_>,
    replica: &PartitionLog,
    key: &StreamKey,
    change: &Message,
    version: Version,
    is_next: bool,
) -> Result<Option<ChangeTarget>, Outcome> {
    let found = replica
        .stream(key)
        .ok_or(Outcome::NotFound)
        .and_then(|stream| {
            let member = replica.member(key, &change.sender());
            let entry = stream.target_of(
                change,
                member.map_or(Version::default(), |member| member.visible_from()),
                ctx.config.message_bytes_max,
                ctx.config.open_bytes_max,
            )?;
            Ok((stream, entry))
        });
    let (stream, entry) = found.map_err(|outcome| in_order(outcome, is_next))?;
    let kind = change.kind();
    let mut namesakes = Vec::new();
    let mut stored = Some(change.clone());
    if kind == Some(ChangeKind::Delete) {
        let older = stream.older_with_same_id(entry);
        namesakes.extend(
            older.map(|namesake| (namesake.offset, namesake.delete_operation(key, version))),
        );
    }
    if stream.step_bytes() >= STEP_BYTES_MAX {
        return Err(Outcome::Busy);
    }
    match kind {
        Some(ChangeKind::Delete) if entry.message.is_from_backend() => {
            replica.admit_tombstone(key, &entry.message, change)?;
        }
        // A message is deleted or cancelled only once, and it already counts in its sender's share.
        // So these changes need no limit, and text can be deleted even in a full node.
        Some(ChangeKind::Delete | ChangeKind::Cancel) => {}
        Some(ChangeKind::React | ChangeKind::Unreact) => {
            let accepted = replica.accepted_reaction(key, entry, change);
            stored = accepted.map_err(|outcome| in_order(outcome, is_next))?;
            stream.admit_change(key, entry, change, &ctx.limits(key), ctx.config.shares)?;
        }
        _ => {
            replica.budget.check_fits(entry.charge_of(change))?;
            stream.admit_change(key, entry, change, &ctx.limits(key), ctx.config.shares)?;
        }
    }
    Ok(stored.map(|change| ChangeTarget {
        change,
        offset: entry.offset,
        after: entry.last_change(),
        is_urgent: matches!(kind, Some(ChangeKind::Edit | ChangeKind::Delete))
            || stream.step_bytes() >= STEP_BYTES_MAX / 2,
        namesakes,
    }))
}

/// Returns the outcome for a change that does not fit what it is about. If an earlier message of
/// its sender has not been accepted yet, that may make it fit, so the refusal is not final.
pub(super) fn in_order(outcome: Outcome, is_next: bool) -> Outcome {
    match outcome {
        Outcome::NotFound
        | Outcome::WrongForm
        | Outcome::TooLarge
        | Outcome::DataTooLarge
        | Outcome::TooManyReactions
            if !is_next =>
        {
            Outcome::OutOfOrder
        }
        outcome => outcome,
    }
}
