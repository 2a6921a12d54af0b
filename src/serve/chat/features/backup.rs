//! Backup and restore: reads a replica in bounded parts, and converts such parts back into
//! operations.
//!
//! Saved data contains neither offsets nor monotonic timestamps, so it can be restored into any
//! cluster.
//!
//! With an archive, [`archived`] saves what the database has, [`recall`] compares each part with
//! the database before it is restored. A restore never writes to the database itself. It goes
//! through the feed, like any other change.

pub mod archived;
pub mod extent;
pub(crate) mod listings;
mod members;
pub mod recall;
mod receipts;
mod saved;

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap, HashSet};

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Millis, Offset};

use self::recall::{Namesakes, Recalled, Recollection};
use self::saved::ITEM_BYTES;
pub use self::saved::{
    Bookmark, Content, Cursor, Part, Receipt, RestorePart, SAVED_BYTES, SavedMessage, SavedRow,
    SavedStream, Section, Skipped,
};
use crate::features::{archive_sync, edits, erasure, events, feed, passivation, retention, tally};
use crate::model::limits::{Author, ENTRY_BYTES, ID_BYTES, STREAM_BYTES};
use crate::model::{
    Count, Entry, EventKind, Key, MessageKey, MessageRecord, Operation, Reactions, Row, Sender,
    Stream, Value, Version,
};
use crate::sender_tombstones::SenderTombstones;
use crate::state::Replica;
use crate::transaction::Transaction;
use crate::transaction::verified::Verified;

/// A restore waits while the feed is more than 1/8 full, which leaves the rest to live traffic and
/// to the images that passivate the restored rooms.
const FEED_FRACTION: usize = 8;
/// The [pressure](crate::Budget::pressure) at which a restore waits for passivations to free
/// memory.
const PRESSURE_MAX: u8 = 50;

/// The streams in a partition that a backup has yet to visit. Replicas store streams unsorted, so
/// without this cache each part would have to scan all of them.
#[derive(Debug, Default)]
pub struct Listing {
    /// The stream in which the last part ended. The listing is only valid for bookmarks in it.
    at: Option<StreamKey>,
    later: BinaryHeap<Reverse<StreamKey>>,
}

/// The same instant on the node's monotonic clock and on its wall clock.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    pub monotonic_ms: Millis,
    pub unix_ms: u64,
}

/// Classifies an inbox's unread messages outside the part being restored. This determines whether
/// the part's acknowledged messages can be restored as read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherUnread {
    /// There are none, or they are from earlier parts and were acknowledged during the backup.
    Acked,
    /// They are older than the part, but the stream has dropped messages, so the part may contain
    /// duplicates of messages that preceded them. It is restored as unread, because delivering a
    /// message twice is better than skipping an unread one.
    Unsure,
    /// At least one is newer than the part, because it is new or came from a later part.
    Newer,
}

/// Returns about [`SAVED_BYTES`] of committed data after a bookmark, and the next bookmark unless
/// the partition is exhausted.
pub fn save(
    replica: &Replica,
    now: ClockReading,
    committed: Offset,
    place: Bookmark,
    listing: &mut Listing,
) -> (Vec<SavedStream>, Option<Bookmark>) {
    let mut streams = Vec::new();
    let mut bytes = 0;
    let mut last_entry = None;
    let mut next = match place {
        Bookmark::Start => {
            listing.later = streams_after(replica, None);
            listing.later.pop().map(|Reverse(key)| (key, 0))
        }
        Bookmark::Message(key, position) => {
            if listing.at.as_ref() != Some(&key) {
                listing.later = streams_after(replica, Some(&key));
            }
            // An unknown position is from another history, so save the stream again from its start.
            // A restore detects the duplicates.
            let is_known = replica.history().contains(position);
            Some((key, if is_known { position.offset } else { 0 }))
        }
        Bookmark::Rows(after) => {
            last_entry = after;
            None
        }
        Bookmark::Backlog(_) | Bookmark::Archived(..) => return (streams, None),
    };
    while let Some((key, mut after)) = next {
        bytes += ITEM_BYTES + key.as_str().len();
        let mut messages = Vec::new();
        if let Some(stream) = replica.stream(&key) {
            for entry in stream
                .after(after)
                .take_while(|entry| entry.offset <= committed)
            {
                let age_ms = now.monotonic_ms.saturating_sub(entry.at_ms);
                messages.push(SavedMessage {
                    message: entry.as_of(committed),
                    version: entry.version,
                    accepted_ms: now.unix_ms.saturating_sub(age_ms),
                    is_acked: !key.is_room() && entry.offset <= stream.read,
                    number: entry.number,
                    reactions: entry.reactions_as_of(committed),
                });
                after = entry.offset;
                bytes += ITEM_BYTES + entry.size();
                if bytes >= SAVED_BYTES {
                    break;
                }
            }
        }
        if !messages.is_empty() {
            streams.push(SavedStream {
                stream: key.clone(),
                messages,
                rows: members::opening_tally(replica, &key)
                    .map(|state| SavedRow::new(Key::Tally, state))
                    .into_iter()
                    .collect(),
                is_archived: false,
            });
        }
        if bytes >= SAVED_BYTES {
            listing.at = Some(key.clone());
            return (
                streams,
                Some(Bookmark::Message(key, replica.history().position(after))),
            );
        }
        next = listing.later.pop().map(|Reverse(key)| (key, 0));
    }
    // All messages are saved, so continue with the rows.
    *listing = Listing::default();
    for entry in replica.rows().after(last_entry.as_ref()) {
        let Some((saved, _)) = members::saved(replica, &entry) else {
            continue;
        };
        // The replica lacks the state from before an uncommitted change, so wait for the commit.
        if bytes >= SAVED_BYTES || members::must_wait_for(replica, &entry, committed) {
            return (streams, Some(Bookmark::Rows(last_entry)));
        }
        last_entry = Some((entry.stream, entry.key));
        bytes += saved.size();
        streams.push(saved);
    }
    (streams, None)
}

/// Returns the streams that sort after `after`, in linear time. The heap sorts them lazily.
fn streams_after(replica: &Replica, after: Option<&StreamKey>) -> BinaryHeap<Reverse<StreamKey>> {
    let keys = replica.streams().iter().map(|(key, _)| key);
    let later = keys.filter(|key| Some(*key) > after);
    later.cloned().map(Reverse).collect()
}

/// Checks that a partition can take a part now. `is_passivating` tells whether its shard has rooms
/// that are about to leave memory.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] until its rooms are active and the archive has caught up.
pub(crate) fn admit(
    tx: &mut Transaction<'_>,
    part: &RestorePart,
    is_passivating: bool,
) -> Result<(), Outcome> {
    let ctx = tx.ctx;
    let is_foreign = |saved: &SavedStream| ctx.partition(&saved.stream) != part.partition;
    if part.streams.iter().any(is_foreign) {
        return Err(Outcome::Unreachable);
    }
    if ctx.has_archive() && !tx.view().is_synced() {
        return Err(Outcome::Busy);
    }
    let budget = tx.replica().budget();
    if ctx.has_archive() && budget.feed_usage().bytes > ctx.config.feed.bytes_max / FEED_FRACTION
        || is_passivating && budget.cluster_pressure(ctx.now_ms()) >= PRESSURE_MAX
    {
        return Err(Outcome::Busy);
    }
    // Ask for all activations at once, so that one retry is enough.
    let streams = part.streams.iter();
    let inactive = streams.filter(|saved| tx.require_active(&saved.stream).is_err());
    (inactive.count() == 0).then_some(()).ok_or(Outcome::Busy)
}

/// Applies an [admitted](admit) part, and returns counts of the messages that it omits. After an
/// error, some streams may have been restored. Retrying is safe.
pub(crate) fn restore(
    tx: &mut Transaction<'_>,
    part: RestorePart,
    recollection: &Recollection,
) -> Result<Skipped, Outcome> {
    let has_archive = tx.ctx.has_archive();
    if has_archive && archive_sync::expected(tx.view()) != Some(recollection.sequence) {
        return Err(Outcome::Busy);
    }
    let mut skipped = Skipped::default();
    if !part.streams.is_empty() {
        feed::skip_archived_offsets(tx);
        tx.filter = tx.filter.for_restore();
        // Even a retry that adds nothing must wait for the first attempt to reach the disks.
        tx.require_sync();
    }
    let nothing = Recalled::default();
    let mut leaving = BTreeSet::new();
    let result = part.streams.into_iter().try_for_each(|mut saved| {
        let stream = saved.stream.clone();
        let recalled = recollection.streams.get(&stream).unwrap_or(&nothing);
        // Passivation drops messages, whose mentions only the members that are there by then keep.
        let may_leave = saved.messages.is_empty();
        if has_archive {
            skipped += omit_known(tx, &mut saved, recalled);
        }
        if saved.is_archived {
            skipped += bypass_memory(tx, &mut saved);
        }
        let marked = saved.rows.iter().filter(|row| row.receipt.is_some());
        let marked: Vec<_> = marked.cloned().collect();
        skipped += restore_portion(tx, saved)?;
        for row in &marked {
            tx.append_all(receipts::restore_operation(
                tx.replica(),
                &stream,
                row,
                recalled,
            ));
        }
        if has_archive && may_leave && tx.replica().rows().is_conversation(&stream) {
            leaving.insert(stream);
        }
        Ok(())
    });
    for room in leaving {
        passivation::request(tx, room);
    }
    result.map(|()| skipped)
}

/// Removes from a portion what the archive has removed, or has already.
fn omit_known(tx: &Transaction<'_>, saved: &mut SavedStream, recalled: &Recalled) -> Skipped {
    let is_tombstone = |row: &SavedRow| matches!(row.state.value, Value::Removed | Value::Leaving);
    let is_kept = |row: &SavedRow| is_tombstone(row) || !recalled.removes_row(row);
    saved.rows.retain(is_kept);

    let namesakes = Namesakes::find(tx, saved, recalled);
    let tally = tx.replica().rows().tally(&saved.stream);
    let mut skipped = Skipped::default();
    for message in std::mem::take(&mut saved.messages) {
        let Some(mut message) = recalled.unless_removed(message) else {
            skipped.removed += 1;
            continue;
        };
        // Only conversations are loaded from the archive. Other messages must return to memory.
        let is_counted = tally.is_some_and(|tally| message.number <= tally.number);
        if (saved.is_archived || is_counted) && namesakes.contains(&message) {
            continue;
        }
        if namesakes.deletes(&message) {
            message.message = message.message.deleted();
            message.reactions = Reactions::NONE;
        }
        saved.messages.push(message);
    }
    skipped
}

/// Adds an [archived](SavedStream::is_archived) portion to the feed. Only the tombstones that may
/// cover something in memory remain in the portion.
fn bypass_memory(tx: &mut Transaction<'_>, saved: &mut SavedStream) -> Skipped {
    let stream = &saved.stream;
    let mut skipped = Skipped::default();
    for saved in std::mem::take(&mut saved.messages) {
        let position = tx.view().position(tx.replica().end() + 1);
        let record = MessageRecord {
            reactions: saved.reactions,
            // The feed has the only copy, so it must not drop the event.
            is_in_conversation: true,
            ..MessageRecord::new(saved.message, position, saved.version)
        };
        events::append(tx, stream, EventKind::Message(record));
        tx.owner.verified = Verified::new(tx.replica().end());
        skipped.expired += u64::from(!tx.ctx.has_archive());
    }

    let rows = tx.replica().rows();
    let has_data = tx.replica().stream(stream).is_some() || rows.of(stream, None).next().is_some();
    let covers_nothing = |row: &mut SavedRow| match row.key {
        Key::Member(_) | Key::Table(_) | Key::Tally => rows.get(stream, &row.key).is_none(),
        // If the source still had these in memory, they appear again later.
        Key::Sent | Key::Rooms => true,
        _ => !has_data,
    };
    let unused: Vec<_> = saved.rows.extract_if(.., covers_nothing).collect();
    for SavedRow { key, state, .. } in unused {
        let version = state.version;
        let kind = match key {
            Key::Messages | Key::MessagesFrom(_) | Key::Sent => EventKind::Removed { key, version },
            _ => {
                let row = Row {
                    stream: stream.clone(),
                    key,
                    state,
                    offset: tx.replica().end() + 1,
                };
                EventKind::Rows([row].into())
            }
        };
        events::append(tx, stream, kind);
    }
    skipped
}

/// Restores a portion into memory.
fn restore_portion(tx: &mut Transaction<'_>, saved: SavedStream) -> Result<Skipped, Outcome> {
    let ctx = tx.ctx;
    let stream = saved.stream.clone();
    let is_conversation = saved.has_tally() || tx.replica().rows().is_conversation(&stream);
    let limits = ctx.limits_as(&stream, is_conversation);
    // The archive keeps the messages that are too old for memory, so they pass through it.
    let age_max_ms = if ctx.has_archive() {
        Millis::MAX
    } else {
        limits.age_max_ms
    };
    let versions: Vec<_> = saved.messages.iter().map(|saved| saved.version).collect();
    let (mut operations, skipped) =
        restore_operations(tx.replica(), saved, ctx.unix_ms(), age_max_ms, ctx.sent)?;
    for operation in &mut operations {
        if let Operation::Append {
            key,
            age_ms,
            is_restored,
            ..
        } = operation
            && ctx.has_archive()
            && is_conversation
            && *age_ms >= ctx.config.ids_ms
        {
            (*key, *is_restored) = (MessageKey::NONE, true);
        }
    }
    // Without an archive, memory has a conversation's only copy, so all of it must fit.
    if is_conversation && !ctx.has_archive() && !operations.is_empty() {
        let size = |operation: &Operation| match operation {
            Operation::Append { message, .. } => ID_BYTES + ENTRY_BYTES + message.size(),
            _ => 0,
        };
        let bytes = operations.iter().map(size).sum();
        tx.replica().budget().check_backend_fits(bytes)?;
    }
    tx.append_all(operations);
    // The expired messages are the oldest ones.
    if let Some((newest, _)) = versions.into_iter().zip(0..skipped.expired).max() {
        tx.append_all(tally::note_dropped_operation(tx.replica(), &stream, newest));
    }
    let expired = tx.replica().stream(&stream).filter(|_| !is_conversation);
    if let Some(through) = expired.and_then(|all| all.expired(&stream, ctx.now_ms(), &limits)) {
        let drop = retention::drop_operation(tx.replica(), &stream, through, tx.committed());
        tx.append_all(drop);
    }
    erasure::index_sender_tombstones(tx, &[stream]);
    Ok(skipped)
}

/// Returns the operations that restore a portion of a stream, and counts of the skipped messages.
/// The operations must be appended next. Messages that are already present are not duplicated.
///
/// Stream limits and user quotas do not apply, because these messages have already been accepted.
///
/// # Errors
///
/// Returns [`Outcome::NodeFull`] if pinned data leaves no space, and [`Outcome::Busy`] until enough
/// history has been evicted.
pub fn restore_operations(
    replica: &Replica,
    saved: SavedStream,
    unix_ms: u64,
    age_max_ms: Millis,
    sent: &SenderTombstones,
) -> Result<(Vec<Operation>, Skipped), Outcome> {
    let mut pinned_bytes = saved.row_bytes();
    let has_tally = saved.has_tally();
    let SavedStream {
        stream,
        messages,
        rows,
        ..
    } = saved;
    let keys: Vec<_> = messages
        .iter()
        .map(|saved| saved.message.key(&stream))
        .collect();
    let offsets = find(replica, &stream, &messages, &keys);
    let existing = replica.stream(&stream);
    let other = existing.map_or(OtherUnread::Acked, |stream| {
        other_unread(stream, &messages, &offsets)
    });
    // If the stream has a later message from this part, the part has already been restored. Earlier
    // messages that are missing have since been evicted, and must not be appended again.
    let last_existing = offsets.iter().rposition(Option::is_some);
    let read = existing.map_or(0, |stream| stream.read);
    let mut skipped = Skipped::default();
    let mut acked = read;
    let (tally, rows): (Vec<_>, Vec<_>) =
        rows.into_iter().partition(|entry| entry.key == Key::Tally);
    let tally = tally
        .first()
        .and_then(|entry| members::restore_tally_operation(replica, &stream, &entry.state));
    let mut operations: Vec<Operation> = tally.into_iter().collect();
    let first = operations.len();
    let mut number = tally::last_number(replica, &stream);
    // A conversation keeps its last message regardless of age. If this part's last message turns
    // out not to be the room's last, the next sweep drops it.
    let pinned_index = messages.len().checked_sub(1).filter(|_| has_tally);
    let shown = pinned_index.and(
        messages
            .iter()
            .rposition(|saved| !saved.message.is_silent()),
    );
    for (index, (saved, key)) in messages.into_iter().zip(keys).enumerate() {
        let SavedMessage {
            message, version, ..
        } = saved;
        let mut offset = offsets[index];
        let age_ms = unix_ms.saturating_sub(saved.accepted_ms);
        let is_history = saved.is_acked || stream.is_room();
        let is_evicted = || {
            Some(index) < last_existing
                || existing.is_some_and(|stream| has_evicted(replica, stream, &key, version))
        };
        if offset.is_some() || (is_history && is_evicted()) {
            // Already restored, but its acknowledgment may still be missing. See below.
        } else if age_ms >= age_max_ms && ![pinned_index, shown].contains(&Some(index)) {
            skipped.expired += 1;
        } else if replica.rows().removes(&stream, &message, version)
            || sent.covers(&message, version)
        {
            skipped.removed += 1;
        } else if saved.is_acked && other == OtherUnread::Newer {
            skipped.overtaken += 1;
        } else {
            pinned_bytes += ID_BYTES;
            if !is_history || other == OtherUnread::Unsure || Some(index) == pinned_index {
                pinned_bytes += ENTRY_BYTES + message.size();
            }
            // `Entry::is_restored` only needs the flag on the first message of each part.
            let is_restored = operations.len() == first;
            let has_number = stream.is_room() && !message.is_silent();
            if has_number {
                number = saved.number.max(number + 1);
            }
            let message = replica.rows().unless_deleted(&stream, message, version);
            let is_erased = |user: &str, at| message.is_deleted() || sent.covers_from(user, at);
            let reactions = replica
                .rows()
                .visible_reactions(&stream, &saved.reactions, is_erased);
            operations.push(Operation::Append {
                stream: stream.clone(),
                key,
                message,
                reactions,
                version,
                age_ms,
                count: Count {
                    number: if has_number { number } else { 0 },
                    sender: Sender::Unchanged,
                },
                is_restored,
            });
            offset = Some(replica.end() + operations.len() as Offset);
        }
        if saved.is_acked && other == OtherUnread::Acked {
            acked = acked.max(offset.unwrap_or(0));
        }
    }
    if acked > read {
        let (stream, through) = (stream.clone(), acked);
        operations.push(Operation::Read { stream, through });
    }
    restore_rows(replica, &stream, rows, &mut operations);
    if !operations.is_empty() {
        replica
            .budget()
            .check_fits((Author::BACKEND, STREAM_BYTES + pinned_bytes))?;
    }
    Ok((operations, skipped))
}

/// Adds the operations that restore a part's rows, after those that restore its messages.
fn restore_rows(
    replica: &Replica,
    stream: &StreamKey,
    rows: Vec<SavedRow>,
    operations: &mut Vec<Operation>,
) {
    // The tombstones must also cover the messages that the earlier operations append.
    let end = replica.end() + operations.len() as Offset;
    for SavedRow { key, state, .. } in rows {
        if let Key::Member(_) = key {
            operations.extend(members::restore_member_operations(
                replica, stream, key, &state,
            ));
            continue;
        }
        // A row that did not exist when its room or user was erased has no tombstone.
        if matches!(key, Key::Table(_)) && Some(state.version) <= replica.rows().erased(stream) {
            continue;
        }
        // The message may have been saved before it was deleted.
        operations.extend(edits::delete_tombstoned_operations(
            replica,
            stream,
            &key,
            state.version,
        ));
        operations.extend(replica.put_if_newer(stream, key, &state, end));
    }
}

/// Returns whether a missing message was probably restored earlier and then evicted, which we infer
/// if it is older than everything left in the stream. A restore breaks version order, so it also
/// suffices that the stream has a newer message and this one's ID is still known.
fn has_evicted(replica: &Replica, stream: &Stream, key: &MessageKey, version: Version) -> bool {
    // A streaming response may have outlived the messages that followed it.
    let is_plain = |entry: &&Entry| !entry.is_open() && entry.ending().is_none();
    let first = stream.entries.iter().find(is_plain);
    let first = first.or(stream.entries.front());
    let last = stream.entries.back();
    let is_known = || replica.ids().get(key).is_some();
    stream.has_dropped
        && (first.is_some_and(|first| version < first.version)
            || (last.is_some_and(|last| version < last.version) && is_known()))
}

/// Returns each message's offset in the stream, if it is present. `keys` is parallel to `messages`.
/// Versions are compared too, because a sender may reuse an ID after the deduplication window.
fn find(
    replica: &Replica,
    key: &StreamKey,
    messages: &[SavedMessage],
    keys: &[MessageKey],
) -> Vec<Option<Offset>> {
    let mut offsets = vec![None; messages.len()];
    let Some(stream) = replica.stream(key).filter(|_| !messages.is_empty()) else {
        return offsets;
    };
    // IDs expire in message order, so a replica that knows the ID of the stream's first message
    // knows them all. Unknown IDs then prove that the part is new, which avoids scanning a long
    // stream once per part.
    let has_all_ids = stream
        .entries
        .front()
        .is_some_and(|first| replica.ids().get(&first.message.key(key)) == Some(first.offset));
    if has_all_ids
        && keys
            .iter()
            .all(|message_key| replica.ids().get(message_key).is_none())
    {
        return offsets;
    }
    let indexes: HashMap<_, _> = messages
        .iter()
        .enumerate()
        .map(|(index, saved)| {
            (
                (saved.version, saved.message.from(), saved.message.id()),
                index,
            )
        })
        .collect();
    let oldest = messages.iter().map(|saved| saved.version).min();
    // Nearly all entries are from earlier parts, so skip the hash lookup for them.
    for entry in stream
        .after(0)
        .filter(|entry| Some(entry.version) >= oldest)
    {
        let name = (entry.version, entry.message.from(), entry.message.id());
        if let Some(index) = indexes.get(&name) {
            offsets[*index] = Some(entry.offset);
        }
    }
    offsets
}

/// Classifies a stream's unread messages, excluding the part's own, which are at `offsets`.
fn other_unread(
    stream: &Stream,
    messages: &[SavedMessage],
    offsets: &[Option<Offset>],
) -> OtherUnread {
    let acked = messages.iter().filter(|saved| saved.is_acked);
    let Some(newest) = acked.map(|saved| saved.version).max() else {
        return OtherUnread::Acked;
    };
    let own: HashSet<Offset> = offsets.iter().flatten().copied().collect();
    // Start with the newest message, which usually decides the result.
    let unread = stream.after(stream.read).rev();
    let mut others = unread
        .filter(|entry| !own.contains(&entry.offset))
        .peekable();
    let is_unsure = stream.has_dropped && others.peek().is_some();
    if others.any(|entry| entry.version >= newest) {
        OtherUnread::Newer
    } else if is_unsure {
        OtherUnread::Unsure
    } else {
        OtherUnread::Acked
    }
}

#[cfg(test)]
mod tests;
