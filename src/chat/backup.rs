//! Backup and restore: reads a replica in bounded parts, and converts such parts back into
//! operations.
//!
//! Saved data contains neither offsets nor monotonic timestamps, so it can be restored into any
//! cluster.

mod members;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::ops::AddAssign;

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_cluster::ring::PartitionId;

use super::history::{Offset, Position};
use super::keyed::{Key, Versioned, size_of_entry};
use super::limits::{Author, ENTRY_BYTES, ID_BYTES, Millis, STREAM_BYTES};
use super::log::PartitionLog;
use super::message::{Message, MessageKey};
use super::operation::Operation;
use super::reactions::Reactions;
use super::sender_tombstones::SenderTombstones;
use super::stream::{Entry, Stream};
use super::tally::{Count, Number, Sender};
use super::version::Version;

/// Size at which a part is full, in bytes. A shard is locked while one part is read or restored.
pub const SAVED_BYTES: usize = 128 * 1024;
/// What a stream or a message adds to the size of a part, besides its text. So a part has at most
/// 1,024 of them.
const ITEM_BYTES: usize = 128;

/// A message in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedMessage {
    pub message: Message,
    pub version: Version,
    /// The time from which its age counts, in milliseconds since the Unix epoch.
    pub accepted_ms: u64,
    /// The user has acknowledged it. Always false in a room.
    pub is_acked: bool,
    pub number: Number,
    pub reactions: Reactions,
}

/// A keyed entry in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedEntry {
    pub key: Key,
    pub state: Versioned,
}

/// A part of a stream in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedStream {
    pub stream: StreamKey,
    /// The oldest first. Those that are acknowledged precede all others.
    pub messages: Vec<SavedMessage>,
    /// A restore applies them after the messages, except for a tally, which it applies first.
    pub keyed: Vec<SavedEntry>,
}

impl SavedStream {
    /// Returns true if the part has the tally of a room.
    pub fn has_tally(&self) -> bool {
        self.keyed.iter().any(|entry| entry.key == Key::Tally)
    }

    /// Returns a part that has only this keyed entry.
    pub fn from_entry(stream: StreamKey, key: Key, state: Versioned) -> Self {
        Self {
            stream,
            messages: Vec::new(),
            keyed: vec![SavedEntry { key, state }],
        }
    }

    /// Returns the size that counts against [`SAVED_BYTES`]. The encoded form is smaller.
    pub fn size(&self) -> usize {
        let messages = self
            .messages
            .iter()
            .map(|saved| ITEM_BYTES + saved.message.size() + saved.reactions.size());
        ITEM_BYTES + self.stream.as_str().len() + messages.sum::<usize>() + self.keyed_bytes()
    }

    fn keyed_bytes(&self) -> usize {
        let size = |entry: &SavedEntry| size_of_entry(&self.stream, &entry.key, &entry.state.value);
        self.keyed.iter().map(size).sum()
    }
}

/// The place in a partition at which a backup continues. Any owner can continue there.
///
/// Keyed entries come last. So if messages are removed while the backup runs, it has their
/// tombstone after them, and a restore removes them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bookmark {
    Start,
    /// After this message of this stream.
    Message(StreamKey, Position),
    /// After all messages, and after this keyed entry if there is one.
    Keyed(Option<(StreamKey, Key)>),
}

/// The place in a cluster at which a backup continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// Random, and the same for all parts of one backup.
    pub backup: u64,
    pub partition: PartitionId,
    pub place: Bookmark,
}

/// An owner's response to a [`Cursor`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub streams: Vec<SavedStream>,
    /// `None` at the end of the partition.
    pub next: Option<Cursor>,
    /// A node that is absent may have more of this partition.
    pub may_lack: bool,
}

/// The streams of a partition that a backup has not reached yet. A replica stores its streams
/// unsorted, so without this cache each part would have to look at all of them.
#[derive(Debug, Default)]
pub struct Listing {
    /// The stream in which the last part ended. The listing is valid only for a bookmark in that
    /// stream.
    at: Option<StreamKey>,
    later: BinaryHeap<Reverse<StreamKey>>,
}

/// The same instant on the node's monotonic clock and on its wall clock.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    pub monotonic_ms: Millis,
    pub unix_ms: u64,
}

/// Numbers of messages that a restore has left out, by the reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skipped {
    /// They are older than their stream keeps messages.
    pub expired: u64,
    /// A tombstone covers them.
    pub removed: u64,
    /// They are acknowledged, but the inbox has got an unread message meanwhile. An inbox has only
    /// one read position, so an acknowledged message cannot follow an unread one.
    pub overtaken: u64,
}

impl AddAssign for Skipped {
    fn add_assign(&mut self, other: Self) {
        self.expired += other.expired;
        self.removed += other.removed;
        self.overtaken += other.overtaken;
    }
}

/// Describes the unread messages that an inbox has apart from the part that is being restored. It
/// decides whether the acknowledged messages of that part can be restored as read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherUnread {
    /// There are none, or they are from earlier parts, and the user acknowledged them while the
    /// backup ran.
    Acked,
    /// They are older than the part, but the stream has dropped messages, so the part may repeat
    /// messages that came before them. The part is restored as unread, because it is better to
    /// deliver a message twice than to skip an unread one.
    Unsure,
    /// At least one is newer than the part: it arrived meanwhile, or came from a later part.
    Newer,
}

impl PartitionLog {
    /// Returns about [`SAVED_BYTES`] of the committed data after a bookmark. Also returns the next
    /// bookmark, unless the partition has no more data.
    pub fn save(
        &self,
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
                listing.later = self.streams_after(None);
                listing.later.pop().map(|Reverse(key)| (key, 0))
            }
            Bookmark::Message(key, position) => {
                if listing.at.as_ref() != Some(&key) {
                    listing.later = self.streams_after(Some(&key));
                }
                // If this replica does not know the position, the offset is from another history,
                // and the stream is saved again from its start. A restore recognizes messages that
                // were saved twice.
                let is_known = self.history().contains(position);
                Some((key, if is_known { position.offset } else { 0 }))
            }
            Bookmark::Keyed(after) => {
                last_entry = after;
                None
            }
        };
        while let Some((key, mut after)) = next {
            bytes += ITEM_BYTES + key.as_str().len();
            let mut messages = Vec::new();
            if let Some(stream) = self.stream(&key) {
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
                    keyed: self
                        .opening_tally(&key)
                        .map(|state| SavedEntry {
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
                    Some(Bookmark::Message(key, self.history().position(after))),
                );
            }
            next = listing.later.pop().map(|Reverse(key)| (key, 0));
        }
        // All messages are saved. The keyed entries follow.
        *listing = Listing::default();
        let closing_tally = |(room, _): (StreamKey, Key)| {
            let state = self.closing_tally(&room)?;
            Some(SavedStream::from_entry(room, Key::Tally, state))
        };
        let entries = self.keyed_entries(last_entry.as_ref());
        for entry in entries.filter_map(|entry| self.saved(entry)) {
            // The replica no longer has the state before an uncommitted change, so the backup has
            // to wait for the commit.
            if bytes >= SAVED_BYTES || self.must_wait_for(&entry, committed) {
                return (streams, Some(Bookmark::Keyed(last_entry)));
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

    /// Returns the streams whose keys follow `after`. That takes linear time: the heap sorts them
    /// only as they are taken.
    fn streams_after(&self, after: Option<&StreamKey>) -> BinaryHeap<Reverse<StreamKey>> {
        let keys = self.streams().map(|(key, _)| key);
        let later = keys.filter(|key| Some(*key) > after);
        later.cloned().map(Reverse).collect()
    }

    /// Returns the operations that restore a part of a stream, and the messages that they leave
    /// out. They must be the next operations of this replica. Messages that the stream has already
    /// are not added again.
    ///
    /// The limits of streams and the quotas of users do not apply, because these messages were
    /// accepted before.
    ///
    /// # Errors
    /// [`Outcome::NodeFull`] if pinned data leaves no space, and [`Outcome::Busy`] until history is
    /// evicted.
    pub fn restore_operations(
        &self,
        saved: SavedStream,
        unix_ms: u64,
        age_max_ms: Millis,
        sent: &SenderTombstones,
    ) -> Result<(Vec<Operation>, Skipped), Outcome> {
        let mut pinned_bytes = saved.keyed_bytes();
        let has_tally = saved.has_tally();
        let SavedStream {
            stream,
            messages,
            keyed,
        } = saved;
        let keys: Vec<_> = messages
            .iter()
            .map(|saved| saved.message.key(&stream))
            .collect();
        let offsets = self.find(&stream, &messages, &keys);
        let existing = self.stream(&stream);
        let other = existing.map_or(OtherUnread::Acked, |stream| {
            other_unread(stream, &messages, &offsets)
        });
        // If the stream has a later message of this part, the part was restored before. The earlier
        // messages that it lacks were evicted since, and must not be appended again.
        let last_existing = offsets.iter().rposition(Option::is_some);
        let read = existing.map_or(0, |stream| stream.read);
        let mut skipped = Skipped::default();
        let mut acked = read;
        let (tally, keyed): (Vec<_>, Vec<_>) =
            keyed.into_iter().partition(|entry| entry.key == Key::Tally);
        let tally = tally
            .first()
            .and_then(|entry| self.restore_tally_operation(&stream, &entry.state));
        let mut operations: Vec<Operation> = tally.into_iter().collect();
        let first = operations.len();
        let mut number = self.last_number(&stream);
        // A conversation keeps its last message however old that is. This part's last message may
        // not be the room's last one, but then the next sweep drops it.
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
                    || existing.is_some_and(|stream| self.has_evicted(stream, &key, version))
            };
            if offset.is_some() || (is_history && is_evicted()) {
                // The message was restored before. Its acknowledgement may still be missing; see
                // below.
            } else if age_ms >= age_max_ms && ![pinned_index, shown].contains(&Some(index)) {
                skipped.expired += 1;
            } else if self.keyed.removes(&stream, &message, version)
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
                // The first message of each part is enough for `Entry::is_restored`.
                let is_restored = operations.len() == first;
                let has_number = stream.is_room() && !message.is_silent();
                if has_number {
                    number = saved.number.max(number + 1);
                }
                let message = self.unless_deleted(&stream, message, version);
                let is_erased = |user: &str, at| message.is_deleted() || sent.covers_from(user, at);
                let reactions = self.visible_reactions(&stream, &saved.reactions, is_erased);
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
                offset = Some(self.end() + operations.len() as Offset);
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
        self.restore_keyed(&stream, keyed, &mut operations);
        if !operations.is_empty() {
            self.budget
                .check_fits((Author::BACKEND, STREAM_BYTES + pinned_bytes))?;
        }
        Ok((operations, skipped))
    }

    /// Adds the operations that restore keyed entries to those that restore the messages of their
    /// part.
    fn restore_keyed(
        &self,
        stream: &StreamKey,
        keyed: Vec<SavedEntry>,
        operations: &mut Vec<Operation>,
    ) {
        // The tombstones must also cover the messages that the earlier operations append.
        let end = self.end() + operations.len() as Offset;
        for SavedEntry { key, state } in keyed {
            if let Key::Member(_) = key {
                operations.extend(self.restore_member_operations(stream, key, &state));
                continue;
            }
            // A room that was erased before it had data has no tombstone for that.
            if key == Key::Data && Some(state.version) <= self.erased(stream) {
                continue;
            }
            // The message may have been saved before it was deleted.
            operations.extend(self.delete_tombstoned_operations(stream, &key, state.version));
            let mut put = self.put_if_newer_operation(stream.clone(), key, &state);
            if let Some(Operation::Put { through, .. }) = &mut put {
                *through = end;
            }
            operations.extend(put);
        }
    }

    /// Returns true if a message that the stream lacks was probably restored before and then
    /// evicted: it is older than all that the stream has left. A restore breaks the order of
    /// versions, so it is also enough that the stream has a newer message and remembers this one's
    /// ID.
    fn has_evicted(&self, stream: &Stream, key: &MessageKey, version: Version) -> bool {
        // A streaming response may have outlasted the messages that followed it.
        let is_plain = |entry: &&Entry| !entry.is_open() && entry.ending().is_none();
        let first = stream.entries.iter().find(is_plain);
        let first = first.or(stream.entries.front());
        let last = stream.entries.back();
        let is_known = || self.accepted(key).is_some();
        stream.has_dropped
            && (first.is_some_and(|first| version < first.version)
                || (last.is_some_and(|last| version < last.version) && is_known()))
    }

    /// Returns the offset that each of these messages has in the stream, if it is there. `keys` are
    /// the keys of the messages. A sender may use an ID again after the dedupe window, so the
    /// versions are compared, too.
    fn find(
        &self,
        key: &StreamKey,
        messages: &[SavedMessage],
        keys: &[MessageKey],
    ) -> Vec<Option<Offset>> {
        let mut offsets = vec![None; messages.len()];
        let Some(stream) = self.stream(key).filter(|_| !messages.is_empty()) else {
            return offsets;
        };
        // IDs are expired in the order of their messages. So if the replica remembers the ID of the
        // stream's first message, it remembers all, and unknown IDs prove that the part is new.
        // This saves a scan of a long stream for each of its parts.
        let has_all_ids = stream
            .entries
            .front()
            .is_some_and(|first| self.accepted(&first.message.key(key)) == Some(first.offset));
        if has_all_ids
            && keys
                .iter()
                .all(|message_key| self.accepted(message_key).is_none())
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
        // Nearly all entries are from earlier parts, and need no lookup.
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
}

/// Compares the unread messages of a stream with a part, whose messages the stream has at
/// `offsets`.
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
