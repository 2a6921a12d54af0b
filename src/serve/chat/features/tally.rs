//! Numbers a conversation's messages, and keeps its [`Tally`] up to date as they are dropped,
//! deleted or removed.
//!
//! A room is a conversation for as long as it has a tally: from its first member until it is
//! erased. If data loss removes the tally but leaves members, the new owner starts a new one.

use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::model::tally::{join, normalize_trail, runs_of};
use crate::model::{
    Entry, Key, Milestone, Number, Operation, Recount, Run, Stream, Tally, Value, Version,
    Versioned, record,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Returns the number of a room's last message. Without a tally, it resets to 0 when the last
/// message is dropped.
pub(crate) fn last_number(replica: &Replica, room: &StreamKey) -> Number {
    let stored = || {
        replica
            .streams()
            .numbered(room)
            .next_back()
            .map_or(0, |entry| entry.number)
    };
    replica
        .rows()
        .tally(room)
        .map_or_else(stored, |tally| tally.number)
}

/// Returns the number of the last message at or before `offset`. The result may be too low if that
/// message is no longer stored.
pub(crate) fn number_at(replica: &Replica, room: &StreamKey, offset: Offset) -> Number {
    let tally = replica.rows().tally(room);
    if let Some(tally) = tally.filter(|tally| tally.offset <= offset) {
        return tally.number;
    }
    let trail = tally.map_or(&[][..], |tally| &tally.trail);
    let dropped = trail.iter().rfind(|point| point.offset <= offset);
    let stream = replica.stream(room);
    let stored = stream.and_then(|stream| stream.through(offset).rfind(|entry| entry.number > 0));
    dropped
        .map_or(0, |point| point.number)
        .max(stored.map_or(0, |entry| entry.number))
}

/// Returns the number of the first message after `offset`, if there is one. The result may be too
/// high if that message is no longer stored.
pub(crate) fn number_after(replica: &Replica, room: &StreamKey, offset: Offset) -> Option<Number> {
    let tally = replica
        .rows()
        .tally(room)
        .filter(|tally| tally.offset > offset)?;
    let dropped = tally.trail.iter().find(|point| point.offset > offset);
    let stream = replica.stream(room);
    let stored = stream.and_then(|stream| stream.after(offset).find(|entry| entry.number > 0));
    let dropped = dropped.map_or(tally.number, |point| point.number);
    Some(stored.map_or(dropped, |entry| entry.number.min(dropped)))
}

/// Returns the number of a room's first stored message, or the next number if there is none.
pub(crate) fn stored_from(replica: &Replica, room: &StreamKey) -> Number {
    let first = replica.streams().numbered(room).next();
    first.map_or_else(|| last_number(replica, room) + 1, |entry| entry.number)
}

/// Returns a room's last stored message whose number is at most `number`.
pub(crate) fn last_up_to<'a>(
    replica: &'a Replica,
    room: &StreamKey,
    number: Number,
) -> Option<&'a Entry> {
    let entries = &replica.stream(room)?.entries;
    let last_before = |end| entries.range(..end).rfind(|entry| entry.number > 0);
    // Binary search, treating a silent message as having its predecessor's number.
    let mut low = 0;
    let mut high = entries.len();
    while low < high {
        let middle = low.midpoint(high);
        if last_before(middle + 1).is_none_or(|entry| entry.number <= number) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    last_before(low)
}

/// Returns the read position of a member who has read through the number `count`. The result may be
/// too low if that message is no longer stored.
pub(crate) fn offset_of(replica: &Replica, room: &StreamKey, count: Number) -> Offset {
    let trail = replica
        .rows()
        .tally(room)
        .map_or(&[][..], |tally| &tally.trail);
    // A milestone can share its offset with the next message (see `milestone_before`). The read
    // position must stay before that message.
    let next = replica
        .streams()
        .numbered(room)
        .next()
        .map(|entry| entry.offset);
    let later = trail.iter().find(|point| point.number > count);
    let is_shared =
        |offset| Some(offset) == next || later.is_some_and(|point| point.offset == offset);
    let dropped = trail.iter().rfind(|point| point.number <= count);
    let dropped = dropped.map(|point| point.offset.saturating_sub(is_shared(point.offset).into()));
    let stored = last_up_to(replica, room, count).map(|entry| entry.offset);
    stored.or(dropped).unwrap_or(0)
}

/// Returns an offset after which the room has no new message and no ending of an open message.
pub(crate) fn last_offset(replica: &Replica, room: &StreamKey) -> Offset {
    let stream = replica.stream(room);
    let stored = stream.and_then(|stream| stream.entries.back());
    let counted = replica.rows().tally(room).map_or(0, |tally| tally.offset);
    let last = stored.map_or(0, |entry| entry.offset).max(counted);
    let ending = stream.and_then(|stream| stream.endings(last).next_back());
    ending.map_or(last, |ending| ending.offset)
}

/// Returns the last number that a room had assigned as of `committed`. `tally` may be from that
/// offset or any later one.
pub(crate) fn committed_number(
    replica: &Replica,
    tally: &Tally,
    room: &StreamKey,
    committed: Offset,
) -> Number {
    let mut later = replica
        .stream(room)
        .into_iter()
        .flat_map(|stream| stream.after(committed));
    let next = later.find(|entry| entry.number > 0);
    let last = next.map_or(tally.number, |entry| entry.number - 1);
    last.min(tally.number)
}

/// Builds the tally for a room that has none. `newest` is an upper bound on the versions of its
/// messages.
pub(crate) fn first_tally(replica: &Replica, room: &StreamKey, newest: Version) -> Tally {
    let mut trail = Vec::new();
    let mut next = 1;
    for entry in replica.streams().numbered(room) {
        if entry.number > next {
            trail.push(milestone_before(entry, newest));
        }
        next = entry.number + 1;
    }
    normalize_trail(&mut trail);
    let last = replica.streams().last_message(room, Offset::MAX);
    Tally {
        number: last_number(replica, room),
        offset: last.map_or(0, |entry| entry.offset),
        trail,
        // The room may have been erased before, and a reader may have missed that.
        members_changed: replica.expired().rooms,
        ..Tally::default()
    }
}

/// Returns the operation that creates a room's tally, if it has none. It must precede the addition
/// of members.
pub fn start_tally_operation(
    replica: &Replica,
    room: &StreamKey,
    version: Version,
) -> Option<Operation> {
    replica.rows().tally(room).is_none().then(|| {
        let mut tally = first_tally(replica, room, version);
        // After data loss, memberships may refer to later messages than the room has. New messages
        // need higher numbers than those.
        for (_, state, _) in replica.rows().of(room, Some(&Key::Members)) {
            if let Some((member, _)) = record(Some(state), replica.rows().erased(room)) {
                tally.number = tally.number.max(member.last_known());
            }
        }
        // The archive keeps the higher version, so this one must beat the previous tombstone.
        let tombstone = replica.rows().get(room, &Key::Tally);
        let version = tombstone.map_or(version, |state| version.max(state.version.next()));
        let value = Value::Tally(Arc::new(tally));
        Operation::put(room, Key::Tally, Versioned { version, value })
    })
}

/// Returns the operations that create the missing tallies of rooms with members. An incomplete
/// replica that outlives all others has the recently changed memberships, but may lack their tally.
/// Without one, nothing in the room would count as unread.
pub fn missing_tally_operations(replica: &Replica, clock: Version) -> Vec<Operation> {
    let rooms = replica
        .rows()
        .streams()
        .filter(|key| key.is_room() && replica.rows().live(key) > 0);
    let version = replica.next_version(clock);
    rooms
        .filter_map(|room| start_tally_operation(replica, room, version))
        .collect()
}

/// Returns the milestone for the messages that precede `entry`. `newest` is an upper bound on their
/// versions.
pub(super) fn milestone_before(entry: &Entry, newest: Version) -> Milestone {
    // A restored message gives weaker bounds. Its predecessors may be newer, and those that were
    // not restored got their numbers from this very operation.
    let is_restored = entry.is_restored();
    Milestone {
        number: entry.number.saturating_sub(1),
        offset: entry.offset - Offset::from(!is_restored),
        newest: if is_restored { newest } else { entry.version },
    }
}

/// The trigger that updates a room's tally after messages are dropped, removed or deleted.
pub(super) fn recount_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    if !tx.ctx.has_archive() {
        let lost = dropped_from_conversation(tx.replica(), operation).count();
        let counter = &tx.ctx.counters.conversation_messages_dropped;
        counter.inc_by(lost as u64);
    }
    Vec::from_iter(recount_operation(tx.replica(), operation))
}

/// Returns the messages that an operation drops from a conversation, except for deleted ones.
fn dropped_from_conversation<'a>(
    replica: &'a Replica,
    operation: &'a Operation,
) -> impl Iterator<Item = &'a Entry> {
    let dropped = replica
        .streams()
        .dropped_by(operation, Stream::is_conversation);
    let entries = dropped.into_iter().flat_map(|(_, entries)| entries);
    entries.filter(|entry| !entry.is_deleted_as_of(Offset::MAX))
}

/// Returns a room's [`Tally::newest_dropped`] after an operation, if the operation changes it.
fn newest_dropped(replica: &Replica, tally: &Tally, operation: &Operation) -> Option<Version> {
    let after = match operation {
        Operation::Put {
            key: Key::Messages,
            state,
            ..
        } if state.version >= tally.newest_dropped => Version::default(),
        _ => dropped_from_conversation(replica, operation)
            .map(|entry| entry.version)
            .fold(tally.newest_dropped, Version::max),
    };
    (after != tally.newest_dropped).then_some(after)
}

/// Returns the tally update for an operation that drops, removes or deletes a room's messages. Call
/// this before applying `operation`, and apply the result after it.
pub fn recount_operation(replica: &Replica, operation: &Operation) -> Option<Operation> {
    let (room, through) = match operation {
        Operation::Drop { stream, through }
        | Operation::Put {
            stream,
            key: Key::Messages | Key::MessagesFrom(_),
            through,
            ..
        } => (stream, *through),
        Operation::Change {
            stream,
            target,
            change,
            ..
        } if change.deletes() => return uncount_operation(replica, stream, *target),
        Operation::Evict { stream, offsets } => (stream, *offsets.last()?),
        _ => return None,
    };
    let tally = replica.rows().tally(room)?;
    let is_removed = |entry: &Entry| match operation {
        Operation::Evict { offsets, .. } => offsets.binary_search(&entry.offset).is_ok(),
        Operation::Put { key, state, .. } => {
            state.value.is_tombstone()
                && key.applies_to(&entry.message)
                && entry.version <= state.version
        }
        _ => true,
    };
    let mut recount = Recount {
        newest_dropped: newest_dropped(replica, tally, operation),
        ..Recount::default()
    };
    let mut newest = Version::default();
    for entry in replica
        .streams()
        .numbered(room)
        .take_while(|entry| entry.offset <= through)
    {
        // Each milestone's version also bounds all earlier milestones, because a replica with a gap
        // may lack those.
        let before = &tally.trail[..tally
            .trail
            .partition_point(|point| point.number < entry.number)];
        let dropped = before.last().map_or_default(|point| point.newest);
        newest = newest.max(entry.version).max(dropped);
        if is_removed(entry) {
            recount.dropped.push(Milestone {
                number: entry.number,
                offset: entry.offset,
                newest,
            });
        }
    }
    // Dropped messages stay unread, but removed ones no longer count.
    if let Operation::Put { key, state, .. } = operation {
        let runs = recount.dropped.iter().map(|point| Run {
            first: point.number,
            last: point.number,
        });
        recount.uncounted.extend(runs);
        // The tombstone also covers previously dropped messages. Their senders are no longer known,
        // so only an "all messages" tombstone can exclude them from the count.
        let is_covered =
            |point: &&Milestone| *key == Key::Messages && point.newest <= state.version;
        // Dropped messages may be interleaved with stored ones, so their run extends to the first
        // message that is retained.
        let is_retained = |entry: &&Entry| entry.offset > through || !is_removed(entry);
        let first = replica.streams().numbered(room).find(is_retained);
        let first = first.map_or(Number::MAX, |entry| entry.number);
        let last = tally.trail.iter().take_while(is_covered).last();
        let last = last.map(|point| point.number.min(first - 1));
        recount.uncounted.extend(
            last.filter(|offset| *offset > 0)
                .map(|last| Run { first: 1, last }),
        );
        join(&mut recount.uncounted);
    }
    normalize_trail(&mut recount.dropped);
    (recount != Recount::default()).then(|| finish_recount(replica, room, recount))
}

/// Returns the operation that records that a conversation lacks a message with this version,
/// because it was too old to restore.
pub(super) fn note_dropped_operation(
    replica: &Replica,
    room: &StreamKey,
    version: Version,
) -> Option<Operation> {
    let recount = Recount {
        newest_dropped: Some(version),
        ..Recount::default()
    };
    let cleared = replica.rows().get(room, &Key::Messages);
    let is_new = version > replica.rows().tally(room)?.newest_dropped
        && cleared.is_none_or(|tombstone| version > tombstone.version);
    is_new.then(|| finish_recount(replica, room, recount))
}

/// Returns the operation that excludes the deleted message at `offset` from the count.
pub fn uncount_operation(replica: &Replica, room: &StreamKey, offset: Offset) -> Option<Operation> {
    let entry = replica.stream(room)?.target(offset)?;
    let deleted = (!is_reused(replica, room, entry)).then_some(entry.number);
    uncount_all_operation(replica, room, &runs_of(deleted))
}

/// Returns whether a loaded message predates the conversation. A plain room reuses numbers, so it
/// may have the number of a later message.
pub(super) fn is_reused(replica: &Replica, room: &StreamKey, entry: &Entry) -> bool {
    let created = replica.rows().get(room, &Key::Tally).map(|it| it.version);
    entry.is_loaded()
        && created.is_none_or(|at| entry.version < at)
        && offset_of(replica, room, entry.number) > entry.original_offset()
}

/// Returns the operation that excludes these messages from the count, unless they already are.
pub(super) fn uncount_all_operation(
    replica: &Replica,
    room: &StreamKey,
    runs: &[Run],
) -> Option<Operation> {
    let recount = Recount {
        uncounted: replica.rows().tally(room)?.still_counted(runs),
        ..Recount::default()
    };
    (!recount.uncounted.is_empty()).then(|| finish_recount(replica, room, recount))
}

fn finish_recount(replica: &Replica, room: &StreamKey, mut recount: Recount) -> Operation {
    // Deleted messages can leave the middle of a stream, so their runs could accumulate without
    // bound behind an old retained message. Stored messages cannot have more runs than there are
    // messages, so treat any earlier runs as unstored, which are bounded.
    let stored = replica
        .stream(room)
        .map_or(0, |stream| stream.entries.len());
    let runs = replica
        .rows()
        .tally(room)
        .map_or(&[][..], |tally| &tally.uncounted);
    let surplus = runs.iter().rev().nth(stored).map_or(0, |run| run.last + 1);
    recount.stored_from = stored_from(replica, room).max(surplus);
    let stream = room.clone();
    Operation::Recount { stream, recount }
}
