//! Expires a partition's old messages, IDs, low watermarks, tombstones and epochs.
//!
//! The owner sweeps its replica periodically. While the partition has anything to expire, it also
//! appends an [`Operation::Age`] every 10 minutes, or more often if retention is short. Each
//! records the time elapsed since the previous one, so all replicas agree on the age of an offset.
//!
//! Epochs last as long as a message that was stored in them, except for a conversation's last one.
//! Only a partition with a tally retains epochs for `--conversation-age`.

use std::collections::BTreeSet;

use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset, StateMachine as _};

use crate::context::Context;
use crate::features::offset_samples::OffsetSamples;
use crate::features::room_tombstones::{self, RoomTombstones};
use crate::features::{archive_sync, tally};
use crate::model::limits::LOW_WATERMARK_BYTES;
use crate::model::tally::runs_of;
use crate::model::{Entry, Operation, Stream, StreamLimits};
use crate::state::{Replica, State};
use crate::transaction::{Event, Transaction};

/// Maximum interval between sweeps.
const SWEEP_MAX_MS: Millis = 30_000;
/// Minimum interval between sweeps.
const SWEEP_MIN_MS: Millis = 100;
/// Maximum interval between `Age` operations. A change of owner loses up to this much time. If all
/// partitions have something to expire, an idle cluster appends 7 of them per second.
const AGE_MAX_MS: Millis = 600_000;
/// Minimum interval between `Age` operations.
const AGE_MIN_MS: Millis = 250;
/// Once half of a node's memory is in use, the low watermarks of empty streams are limited to 1/8
/// of it, divided evenly among partitions. Each evicted stream leaves a low watermark, so without a
/// limit they would fill the memory that eviction frees.
const LOW_WATERMARKS_FRACTION: usize = 8;

/// Retention periods for everything except messages, whose maximum age is a per-stream limit.
#[derive(Debug, Clone, Copy)]
pub struct RetentionPolicy {
    /// The deduplication window.
    pub ids_ms: Millis,
    /// How long an empty stream keeps its own low watermark.
    pub low_watermarks_ms: Millis,
    pub tombstones_ms: Millis,
    /// The minimum time for which epochs are kept.
    pub longest_ms: Millis,
    /// The shortest retention period, which determines the sweep interval.
    pub shortest_ms: Millis,
    /// The memory limit for all of the node's partitions, in bytes.
    pub node_bytes_max: usize,
    /// The number of partitions that share that limit.
    pub partitions: usize,
}

impl RetentionPolicy {
    fn new(ctx: &Context<'_>, replica: &Replica) -> Self {
        let config = ctx.config;
        let inbox_ms = config.inboxes.replay_ms();
        let room_ms = config.rooms.age_max_ms;
        let conversation_ms = (replica.rows().has_tallies() || !replica.stubs().is_empty())
            .then(|| config.conversation_position_ms());
        Self {
            ids_ms: config.ids_ms,
            shortest_ms: config
                .ids_ms
                .min(inbox_ms)
                .min(room_ms)
                .min(conversation_ms.unwrap_or(Millis::MAX))
                .min(config.archive_age_ms.unwrap_or(Millis::MAX))
                .min(config.absence_ms),
            tombstones_ms: config.absence_ms,
            longest_ms: config
                .longest_replay_ms(ctx.rules)
                .max(conversation_ms.unwrap_or(0)),
            low_watermarks_ms: ctx.position_ms(),
            node_bytes_max: config.node_bytes_max,
            partitions: ctx.view.partitions.count().into(),
        }
    }
}

/// The result of [`Retention::sweep`].
#[derive(Debug)]
pub struct Sweep {
    /// The operations to append, in order.
    pub operations: Vec<Operation>,
    /// The number of unread inbox messages that they drop.
    pub expired: usize,
}

/// The state that a partition's owner keeps between sweeps.
#[derive(Debug, Default)]
pub struct Retention {
    ids: OffsetSamples,
    room_tombstones: RoomTombstones,
    /// The time of this owner's last [`Operation::Age`], or of its first sweep.
    aged: Option<Millis>,
    /// The time of the next sweep, or 0 before the first one.
    due: Millis,
}

impl Retention {
    /// Returns the time of the next sweep.
    pub fn due_ms(&self) -> Millis {
        self.due
    }

    /// Drops everything that has expired. `may_purge_tombstones` is as in [`Self::sweep`].
    pub fn run(&mut self, tx: &mut Transaction<'_>, may_purge_tombstones: bool) {
        let ctx = tx.ctx;
        let streams = tx.replica().streams().iter();
        let due = streams.filter(|(_, stream)| outlived(tx, stream).next().is_some());
        // Hash map order would make simulations nondeterministic.
        for key in due.map(|(key, _)| key.clone()).collect::<BTreeSet<_>>() {
            apply_archive_age(tx, &key);
        }

        let replica = tx.replica();
        let limits = |key: &StreamKey| limits_of(ctx, replica, key);
        let policy = RetentionPolicy::new(ctx, replica);
        let sweep = self.sweep(
            ctx.now_ms(),
            replica,
            tx.committed(),
            &policy,
            may_purge_tombstones,
            limits,
        );
        ctx.counters.expired.inc_by(sweep.expired as u64);
        let was_synced = !archive_sync::is_needed(replica);
        tx.append_all(sweep.operations);
        if was_synced {
            archive_sync::reaffirm(tx);
        }
        self.room_tombstones.expire(tx, may_purge_tombstones);
    }

    /// Finds everything that has expired. `may_purge_tombstones` must be false while any replica
    /// may still need to fetch tombstones.
    pub fn sweep(
        &mut self,
        now: Millis,
        replica: &Replica,
        committed: Offset,
        policy: &RetentionPolicy,
        may_purge_tombstones: bool,
        limits: impl Fn(&StreamKey) -> StreamLimits,
    ) -> Sweep {
        self.due = now + (policy.shortest_ms / 16).clamp(SWEEP_MIN_MS, SWEEP_MAX_MS);
        let mut operations = Vec::new();
        let mut expired = 0;
        for (key, stream) in replica.streams().iter() {
            if let Some(through) = stream.expired(key, now, &limits(key)) {
                let unread = stream.read_by(through);
                expired += if key.is_room() { 0 } else { unread.count() };
                operations.extend(drop_operation(replica, key, through, committed));
            }
        }
        // Hash map order would make simulations nondeterministic.
        operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
        let ids = self.ids.older_than(policy.ids_ms, now, committed);
        // `ExpireIds` also ends the window in which streams count their recent messages, so a
        // replica with streams needs it even if it has no IDs.
        let ids = ids.filter(|through| {
            !replica.ids().is_empty()
                || !replica.streams().is_empty()
                || replica.rows().with_deletes(*through).next().is_some()
        });
        operations.extend(ids.map(Operation::ExpireIds));
        operations.extend(
            old_low_watermarks(replica, committed, policy).map(Operation::ExpireLowWatermarks),
        );
        if let Some(through) = old_tombstones(replica, policy).filter(|_| may_purge_tombstones) {
            // These must precede the drops, which modify the tallies.
            operations.splice(..0, room_tombstones::expire_operations(replica, through));
            operations.push(Operation::ExpireTombstones(through));
        }
        operations.extend(old_epochs(replica, policy).map(Operation::ExpireEpochs));
        operations.extend(self.age(now, policy));
        Sweep {
            operations,
            expired,
        }
    }

    /// Returns the next [`Operation::Age`], if it is due.
    fn age(&mut self, now: Millis, policy: &RetentionPolicy) -> Option<Operation> {
        let interval =
            (policy.low_watermarks_ms.min(policy.tombstones_ms) / 4).clamp(AGE_MIN_MS, AGE_MAX_MS);
        let by_ms = now.saturating_sub(*self.aged.get_or_insert(now));
        (by_ms >= interval).then(|| {
            self.aged = Some(now);
            let longest_ms = policy.longest_ms.max(policy.tombstones_ms);
            Operation::Age { by_ms, longest_ms }
        })
    }
}

/// Returns a stream's first messages that are older than `--archive-age`.
fn outlived<'a>(
    tx: &Transaction<'_>,
    stream: &'a Stream,
) -> impl Iterator<Item = &'a Entry> + use<'a> {
    let oldest = tx.ctx.config.oldest_version(tx.ctx.unix_ms());
    let committed = stream.through(tx.committed());
    committed.take_while(move |entry| Some(entry.version) < oldest)
}

/// Drops the messages that are older than `--archive-age`. Unlike with other limits, no copy of
/// them remains, so they no longer count as unread, and a conversation's last one is not spared.
pub(super) fn apply_archive_age(tx: &mut Transaction<'_>, key: &StreamKey) {
    let Some(stream) = tx.replica().stream(key) else {
        return;
    };
    let Some(through) = outlived(tx, stream).last().map(|entry| entry.offset) else {
        return;
    };
    if !key.is_room() {
        let unread = stream.read_by(through).count();
        tx.ctx.counters.expired.inc_by(unread as u64);
    }
    let numbers = runs_of(outlived(tx, stream).map(|entry| entry.number));
    tx.append_all(tally::uncount_all_operation(tx.replica(), key, &numbers));
    let stream = key.clone();
    tx.append(&Operation::Drop { stream, through });
}

/// Returns the offset through which to expire the low watermarks of empty streams, if they are too
/// old or too numerous.
fn old_low_watermarks(
    replica: &Replica,
    committed: Offset,
    policy: &RetentionPolicy,
) -> Option<Offset> {
    let through = replica.timeline().older_than(policy.low_watermarks_ms);
    let low_watermarks = replica.streams().low_watermarks().map(|(_, offset)| offset);
    let old = low_watermarks
        .filter(|low_watermark| Some(*low_watermark) <= through)
        .max();
    if replica.budget().usage().total() <= policy.node_bytes_max / 2 {
        return old;
    }
    let low_watermarks_max = policy.node_bytes_max / LOW_WATERMARKS_FRACTION / LOW_WATERMARK_BYTES;
    let surplus = replica
        .streams()
        .surplus_low_watermarks(low_watermarks_max / policy.partitions);
    old.max(surplus.map(|through| through.min(committed)))
}

/// Returns the offset of the last tombstone to expire.
fn old_tombstones(replica: &Replica, policy: &RetentionPolicy) -> Option<Offset> {
    let through = replica.timeline().older_than(policy.tombstones_ms);
    let last = replica.rows().last_tombstone(through?);
    last.filter(|_| !replica.rows().has_covered())
}

/// Returns the offset through which epochs can expire, if any can. An epoch can expire once its
/// messages have expired on every replica, and no client could resume from a position in it to
/// reach a stored message.
fn old_epochs(replica: &Replica, policy: &RetentionPolicy) -> Option<Offset> {
    let oldest = replica.history().past().first()?.last;
    let through = replica.timeline().older_than(policy.longest_ms);
    let through = through.filter(|through| *through >= oldest)?;
    let before = replica.streams().iter().filter_map(|(key, stream)| {
        let first = stream.entries.front()?.offset;
        // A conversation's last message and the one shown in room lists are exempt from the age
        // limit, but must not keep their epochs forever.
        let last = stream.entries.back()?;
        let is_pinned = stream.entries.len() <= 1 + usize::from(last.message.is_silent())
            && last.offset <= through
            && replica.rows().is_conversation(key);
        (!is_pinned).then(|| stream.low_watermark.min(first).saturating_sub(1))
    });
    before
        .chain([through])
        .min()
        .filter(|offset| *offset >= oldest)
}

/// Returns whether a replica has anything that can expire.
pub(crate) fn can_expire(replica: &Replica) -> bool {
    !replica.is_empty() || replica.history().has_past()
}

/// Returns the limits that apply to a stream now.
fn limits_of(ctx: &Context<'_>, state: &State, key: &StreamKey) -> StreamLimits {
    let is_conversation = state.rows().is_conversation(key);
    let limits = ctx.limits_as(key, is_conversation);
    // With an archive, the limits apply only to memory, so they must wait for its copy.
    if is_conversation && ctx.has_archive() && !state.sync_state().is_archived() {
        limits.keeping_all()
    } else {
        limits
    }
}

/// Applies this node's limits to the rooms that it has taken over.
///
/// Only the previous owner knew which messages it had delivered, and only a new message makes the
/// next one find out. A full room or node accepts none.
pub(crate) fn take_over(tx: &mut Transaction<'_>) {
    let (ctx, replica) = (tx.ctx, tx.replica());
    let congested = replica.streams().iter().filter(|(key, stream)| {
        let user_percent = ctx.config.quotas.inbox_percent;
        key.is_room() && stream.is_congested(&limits_of(ctx, replica, key), user_percent)
    });
    // Hash map order would make simulations nondeterministic.
    let rooms: BTreeSet<_> = congested.map(|(room, _)| room.clone()).collect();
    for room in rooms {
        trim(tx, &room);
        tx.emit(Event::Congested(room));
    }
}

/// Returns whether [`trim`] may find something to drop.
pub(crate) fn has_surplus(ctx: &Context<'_>, state: &State, key: &StreamKey) -> bool {
    let limits = limits_of(ctx, state, key);
    state
        .stream(key)
        .is_some_and(|stream| stream.has_surplus(&limits))
}

/// Drops a stream's oldest read messages if it has too many.
pub fn trim(tx: &mut Transaction<'_>, key: &StreamKey) {
    let replica = tx.replica();
    let limits = limits_of(tx.ctx, replica, key);
    tx.append_all(trim_operation(
        replica,
        key,
        &limits,
        tx.ctx.config.quotas.inbox_percent,
        tx.committed(),
    ));
}

/// Returns the operation that brings a stream's history back within its limits, if it exceeds them.
/// See [`Stream::surplus`](crate::Stream::surplus).
pub fn trim_operation(
    replica: &Replica,
    key: &StreamKey,
    limits: &StreamLimits,
    user_percent: u8,
    committed: Offset,
) -> Option<Operation> {
    let existing = replica
        .stream(key)
        .filter(|stream| stream.has_surplus(limits))?;
    let droppable = droppable(replica, key, committed);
    let spared = spared(replica, key, committed);
    let offsets = existing.surplus(limits, user_percent, droppable, spared);
    let stream = key.clone();
    let through = *offsets.last()?;
    let are_oldest = existing.entries[offsets.len() - 1].offset == through;
    Some(if are_oldest {
        Operation::Drop { stream, through }
    } else {
        Operation::Evict { stream, offsets }
    })
}

/// Returns the operation that drops the [`droppable`] messages up to `through`, if there are any.
pub(crate) fn drop_operation(
    replica: &Replica,
    key: &StreamKey,
    through: Offset,
    committed: Offset,
) -> Option<Operation> {
    let last = replica
        .streams()
        .last_message(key, through.min(droppable(replica, key, committed)))?;
    let stream = key.clone();
    let through = last.offset;
    let Some(spared) = spared(replica, key, committed).filter(|spared| *spared <= through) else {
        return Some(Operation::Drop { stream, through });
    };
    let all = replica
        .stream(key)?
        .through(through)
        .map(|entry| entry.offset);
    let offsets: Vec<_> = all.filter(|offset| *offset != spared).collect();
    (!offsets.is_empty()).then_some(Operation::Evict { stream, offsets })
}

/// Returns the offset through which age and size limits may drop a stream's messages. This covers
/// all of them except a conversation's last committed message.
pub fn droppable(replica: &Replica, key: &StreamKey, committed: Offset) -> Offset {
    if !replica.rows().is_conversation(key) {
        return Offset::MAX;
    }
    let last = replica.streams().last_message(key, committed);
    last.map_or(0, |entry| entry.offset - 1)
}

/// Returns the offset of the message that room lists show for a conversation, if silent messages
/// follow it. They must not displace it.
fn spared(replica: &Replica, key: &StreamKey, committed: Offset) -> Option<Offset> {
    let mut entries = replica.stream(key)?.through(committed);
    let is_needed = entries.next_back()?.message.is_silent() && replica.rows().is_conversation(key);
    let shown = is_needed.then(|| entries.rfind(|entry| !entry.message.is_silent()))?;
    shown.map(|entry| entry.offset)
}

#[cfg(test)]
mod tests;
