//! Backup and restore: reads a replica in bounded parts, and converts such parts back into
//! operations.
//!
//! Saved data contains neither offsets nor monotonic timestamps, so it can be restored into any
//! cluster.

pub(crate) mod listings;
mod members;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::ops::AddAssign;

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::{Millis, Offset, Position};

use crate::features::{edits, erasure, feed, tally};
use crate::model::limits::{Author, ENTRY_BYTES, ID_BYTES, STREAM_BYTES};
use crate::model::{
    Count, Entry, Key, Message, MessageKey, Number, Operation, Reactions, Sender, Stream, Version,
    Versioned, size_of_row,
};
use crate::sender_tombstones::SenderTombstones;
use crate::state::Replica;
use crate::transaction::Transaction;

/// Target size of a part, in bytes. It bounds how long saving or restoring one locks a shard.
pub const SAVED_BYTES: usize = 128 * 1024;
/// Fixed overhead per stream or message in a part, which limits a part to 1,024 of them.
const ITEM_BYTES: usize = 128;

/// A message in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedMessage {
    pub message: Message,
    pub version: Version,
    /// The time from which its age is measured, in ms since the Unix epoch.
    pub accepted_ms: u64,
    /// Whether the user has acknowledged it. Always false in a room.
    pub is_acked: bool,
    pub number: Number,
    pub reactions: Reactions,
}

/// A row in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedRow {
    pub key: Key,
    pub state: Versioned,
}

/// A portion of a stream in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedStream {
    pub stream: StreamKey,
    /// Oldest first. Acknowledged messages precede all others.
    pub messages: Vec<SavedMessage>,
    /// Rows, which are restored after the messages. Only a tally is restored before them.
    pub rows: Vec<SavedRow>,
}

impl SavedStream {
    pub fn has_tally(&self) -> bool {
        self.rows.iter().any(|entry| entry.key == Key::Tally)
    }

    /// Creates a portion that contains a single row.
    pub fn from_entry(stream: StreamKey, key: Key, state: Versioned) -> Self {
        Self {
            stream,
            messages: Vec::new(),
            rows: vec![SavedRow { key, state }],
        }
    }

    /// Returns the size that counts toward [`SAVED_BYTES`], which exceeds the encoded size.
    pub fn size(&self) -> usize {
        let messages = self
            .messages
            .iter()
            .map(|saved| ITEM_BYTES + saved.message.size() + saved.reactions.size());
        ITEM_BYTES + self.stream.as_str().len() + messages.sum::<usize>() + self.row_bytes()
    }

    fn row_bytes(&self) -> usize {
        let size = |entry: &SavedRow| size_of_row(&self.stream, &entry.key, &entry.state.value);
        self.rows.iter().map(size).sum()
    }
}

/// A backup's progress within a partition. Any owner can resume from it.
///
/// Rows are saved last. If messages are removed during a backup, their tombstone therefore follows
/// them, and a restore removes them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bookmark {
    Start,
    /// After this message.
    Message(StreamKey, Position),
    /// After all messages, and after this row if there is one.
    Rows(Option<(StreamKey, Key)>),
}

/// A backup's progress within the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// A random ID that all parts of one backup share.
    pub backup: u64,
    pub partition: PartitionId,
    pub place: Bookmark,
}

/// An owner's response to a [`Cursor`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Part {
    pub streams: Vec<SavedStream>,
    /// `None` at the end of the partition.
    pub next: Option<Cursor>,
    /// Whether an absent node may have more of this partition's data.
    pub may_lack: bool,
}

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

/// The number of messages that a restore skipped, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skipped {
    /// Older than their stream's maximum age.
    pub expired: u64,
    /// Covered by a tombstone.
    pub removed: u64,
    /// Acknowledged, but the inbox has since received an unread message. An inbox has a single read
    /// position, so an acknowledged message cannot follow an unread one.
    pub overtaken: u64,
}

impl AddAssign for Skipped {
    fn add_assign(&mut self, other: Self) {
        self.expired += other.expired;
        self.removed += other.removed;
        self.overtaken += other.overtaken;
    }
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
                    .map(|state| SavedRow {
                        key: Key::Tally,
                        state,
                    })
                    .into_iter()
                    .collect(),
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
    let closing_tally = |(room, _): (StreamKey, Key)| {
        let state = members::closing_tally(replica, &room)?;
        Some(SavedStream::from_entry(room, Key::Tally, state))
    };
    let entries = replica.rows().after(last_entry.as_ref());
    for entry in entries.filter_map(|entry| members::saved(replica, entry)) {
        // The replica lacks the state from before an uncommitted change, so wait for the commit.
        if bytes >= SAVED_BYTES || members::must_wait_for(replica, &entry, committed) {
            return (streams, Some(Bookmark::Rows(last_entry)));
        }
        let before = last_entry.replace((entry.stream.clone(), entry.key.clone()));
        let ended = before.filter(|(stream, _)| *stream != entry.stream);
        let saved = SavedStream::from_entry(entry.stream, entry.key, entry.state);
        for saved in ended.and_then(closing_tally).into_iter().chain([saved]) {
            bytes += saved.size();
            streams.push(saved);
        }
    }
    streams.extend(last_entry.and_then(closing_tally));
    (streams, None)
}

/// Returns the streams that sort after `after`, in linear time. The heap sorts them lazily.
fn streams_after(replica: &Replica, after: Option<&StreamKey>) -> BinaryHeap<Reverse<StreamKey>> {
    let keys = replica.streams().iter().map(|(key, _)| key);
    let later = keys.filter(|key| Some(*key) > after);
    later.cloned().map(Reverse).collect()
}

/// Restores a part, and returns counts of the messages that it omits. After an error, some streams
/// may have been restored. Retrying is safe.
pub fn restore(
    tx: &mut Transaction<'_>,
    partition: PartitionId,
    streams: Vec<SavedStream>,
) -> Result<Skipped, Outcome> {
    let ctx = tx.ctx;
    if streams
        .iter()
        .any(|saved| ctx.partition(&saved.stream) != partition)
    {
        return Err(Outcome::Unreachable);
    }
    let mut skipped = Skipped::default();
    if streams.is_empty() {
        return Ok(skipped);
    }
    feed::skip_archived_offsets(tx);
    tx.filter = tx.filter.for_restore();
    // Even a retry that adds nothing must wait for the first attempt to reach the disks.
    tx.require_sync();
    for saved in streams {
        let stream = saved.stream.clone();
        let is_conversation = saved.has_tally() || tx.replica().rows().is_conversation(&stream);
        let age_max_ms = ctx.limits_as(&stream, is_conversation).age_max_ms;
        let (operations, more) =
            restore_operations(tx.replica(), saved, ctx.unix_ms(), age_max_ms, ctx.sent)?;
        skipped += more;
        tx.append_all(operations);
        erasure::index_sender_tombstones(tx, &[stream]);
    }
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
        let stream = stream.clone();
        let through = acked;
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
    for SavedRow { key, state } in rows {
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
