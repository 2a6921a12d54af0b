//! Reads a copy in bounded parts for a backup, and turns such parts into the operations that restore them.
//!
//! What is saved has no offsets and no times of a node's own clock, so it means the same in every cluster.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::ops::AddAssign;

use super::history::{Offset, Position};
use super::keyed::{Key, Versioned, size_of_entry};
use super::limits::{Author, ENTRY_BYTES, ID_BYTES, Millis, STREAM_BYTES};
use super::log::PartitionLog;
use super::message::Message;
use super::operation::Operation;
use super::sent::SentMarks;
use super::version::Version;
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::ring::PartitionId;

/// Size at which a part is full, in bytes. A shard is locked while one part is read or restored.
pub const SAVED_BYTES: usize = 128 * 1024;
/// What a stream or a message adds to the size of a part, besides its text. So a part has at most 1,024 of them.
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
    /// They are restored after the messages.
    pub keyed: Vec<SavedEntry>,
}

impl SavedStream {
    /// Returns a part that has only this keyed entry.
    pub fn of_entry(stream: StreamKey, key: Key, state: Versioned) -> Self {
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
            .map(|it| ITEM_BYTES + it.message.size());
        ITEM_BYTES + self.stream.as_str().len() + messages.sum::<usize>() + self.keyed_bytes()
    }

    fn keyed_bytes(&self) -> usize {
        let size = |it: &SavedEntry| size_of_entry(&self.stream, &it.key, &it.state.value);
        self.keyed.iter().map(size).sum()
    }
}

/// The place in a partition at which a backup goes on. Any owner can continue there.
///
/// Keyed entries come last, so a removal during the backup has its mark behind the messages that were saved before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bookmark {
    Start,
    /// After this message of this stream.
    Message(StreamKey, Position),
    /// After all messages, and after this keyed entry if there is one.
    Keyed(Option<(StreamKey, Key)>),
}

/// The place in a cluster at which a backup goes on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// Random, and the same for all parts of one backup.
    pub backup: u64,
    pub partition: PartitionId,
    pub place: Bookmark,
}

/// An owner's answer to a [`Cursor`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub streams: Vec<SavedStream>,
    /// `None` at the end of the partition.
    pub next: Option<Cursor>,
    /// A node that is absent may have more of this partition.
    pub may_lack: bool,
}

/// The streams of a partition that a backup has not reached. A copy has them in no order, so without this each part would
/// have to look at all of them.
#[derive(Debug, Default)]
pub struct Listing {
    /// The stream in which the last part has ended. The listing is of no use for any other place.
    at: Option<StreamKey>,
    later: BinaryHeap<Reverse<StreamKey>>,
}

/// One moment on both clocks of a node.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    pub own_ms: Millis,
    pub unix_ms: u64,
}

/// Numbers of messages that a restore has left out, by the reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skipped {
    /// They are older than their stream keeps messages.
    pub expired: u64,
    /// A mark of removal covers them.
    pub removed: u64,
    /// They are acknowledged, and would follow an unread message that has come meanwhile.
    pub overtaken: u64,
}

impl AddAssign for Skipped {
    fn add_assign(&mut self, other: Self) {
        self.expired += other.expired;
        self.removed += other.removed;
        self.overtaken += other.overtaken;
    }
}

impl PartitionLog {
    /// Returns about [`SAVED_BYTES`] of what is committed after a place, and the next place unless that was all.
    pub(crate) fn save(
        &self,
        now: Moment,
        committed: Offset,
        place: Bookmark,
        listing: &mut Listing,
    ) -> (Vec<SavedStream>, Option<Bookmark>) {
        let (mut streams, mut bytes) = (Vec::new(), 0);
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
                // In another history the offset means nothing. A restore recognises the messages that are saved twice.
                let is_known = self.history().knows(position);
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
                for entry in stream.after(after).take_while(|it| it.offset <= committed) {
                    let age_ms = now.own_ms.saturating_sub(entry.at_ms);
                    messages.push(SavedMessage {
                        message: entry.message.clone(),
                        version: entry.version,
                        accepted_ms: now.unix_ms.saturating_sub(age_ms),
                        is_acked: !key.is_room() && entry.offset <= stream.read,
                    });
                    after = entry.offset;
                    bytes += ITEM_BYTES + entry.message.size();
                    if bytes >= SAVED_BYTES {
                        break;
                    }
                }
            }
            if !messages.is_empty() {
                streams.push(SavedStream {
                    stream: key.clone(),
                    messages,
                    keyed: Vec::new(),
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
        *listing = Listing::default();
        for entry in self.keyed_entries(last_entry.clone().as_ref()) {
            // The state before an uncommitted change is gone, so the backup waits for the commit.
            if bytes >= SAVED_BYTES || entry.offset > committed {
                return (streams, Some(Bookmark::Keyed(last_entry)));
            }
            last_entry = Some((entry.stream.clone(), entry.key.clone()));
            let saved = SavedStream::of_entry(entry.stream, entry.key, entry.state);
            bytes += saved.size();
            streams.push(saved);
        }
        (streams, None)
    }

    /// Returns the streams whose keys follow `after`. That takes linear time: the heap sorts them only as they are taken.
    fn streams_after(&self, after: Option<&StreamKey>) -> BinaryHeap<Reverse<StreamKey>> {
        let keys = self.streams().map(|(key, _)| key);
        let later = keys.filter(|key| Some(*key) > after);
        later.cloned().map(Reverse).collect()
    }

    /// Returns the operations that restore a part of a stream, and the messages that they leave out. They must be the
    /// next operations of this copy. Messages that the stream has already are not added again.
    ///
    /// The limits of streams and the shares of users do not apply, because these messages were accepted before.
    ///
    /// # Errors
    /// [`Outcome::NodeFull`] if promised data leaves no space, and [`Outcome::Busy`] until history is evicted.
    pub(crate) fn restoring(
        &self,
        saved: SavedStream,
        unix_ms: u64,
        age_max_ms: Millis,
        sent: &SentMarks,
    ) -> Result<(Vec<Operation>, Skipped), Outcome> {
        let mut promised_bytes = saved.keyed_bytes();
        let SavedStream {
            stream,
            messages,
            keyed,
        } = saved;
        let (offsets, has_other_unread) = self.find(&stream, &messages);
        // History before a message that is there already was restored, and has been evicted since.
        let last_there = offsets.iter().rposition(Option::is_some);
        let read = self.stream(&stream).map_or(0, |it| it.read);
        let (mut operations, mut skipped, mut acked) = (Vec::new(), Skipped::default(), read);
        for (index, (saved, mut offset)) in messages.into_iter().zip(offsets).enumerate() {
            let SavedMessage {
                message, version, ..
            } = saved;
            let age_ms = unix_ms.saturating_sub(saved.accepted_ms);
            if offset.is_some() || (saved.is_acked && Some(index) < last_there) {
                // This is a repeat, but the acknowledgement may be missing.
            } else if age_ms >= age_max_ms {
                skipped.expired += 1;
            } else if self.keyed.removes(&stream, &message, version)
                || sent.covers(&message, version)
            {
                skipped.removed += 1;
            } else if saved.is_acked && has_other_unread {
                skipped.overtaken += 1;
            } else {
                promised_bytes += ID_BYTES;
                if !saved.is_acked && !stream.is_room() {
                    promised_bytes += ENTRY_BYTES + message.size();
                }
                operations.push(Operation::Append {
                    stream: stream.clone(),
                    key: message.key(&stream),
                    message,
                    version,
                    age_ms,
                    earlier: Vec::new(),
                });
                offset = Some(self.end() + operations.len() as Offset);
            }
            if saved.is_acked && !has_other_unread {
                acked = acked.max(offset.unwrap_or(0));
            }
        }
        if acked > read {
            let (stream, through) = (stream.clone(), acked);
            operations.push(Operation::Read { stream, through });
        }
        let end = self.end() + operations.len() as Offset;
        for SavedEntry { key, state } in keyed {
            let mut put = self.merging(stream.clone(), key, &state);
            if let Some(Operation::Put { through, .. }) = &mut put {
                *through = end;
            }
            operations.extend(put);
        }
        if !operations.is_empty() {
            self.budget
                .takes((Author::BACKEND, STREAM_BYTES + promised_bytes))?;
        }
        Ok((operations, skipped))
    }

    /// Returns the offset that each of these messages has in the stream, and whether the stream has other unread ones. A
    /// sender may use an id again after the dedupe window, so the version counts, too.
    fn find(&self, key: &StreamKey, messages: &[SavedMessage]) -> (Vec<Option<Offset>>, bool) {
        let (mut offsets, mut has_other_unread) = (vec![None; messages.len()], false);
        let Some(stream) = self.stream(key).filter(|_| !messages.is_empty()) else {
            return (offsets, false);
        };
        let indexes: HashMap<_, _> = (messages.iter().enumerate())
            .map(|(index, it)| ((it.version, it.message.from(), it.message.id()), index))
            .collect();
        let oldest = messages.iter().map(|it| it.version).min();
        for entry in stream.after(0) {
            let name = || (entry.version, entry.message.from(), entry.message.id());
            // Nearly all entries are from earlier parts, and need no lookup.
            let index = (Some(entry.version) >= oldest).then(|| indexes.get(&name()));
            match index.flatten() {
                Some(index) => offsets[*index] = Some(entry.offset),
                None => has_other_unread |= entry.offset > stream.read,
            }
        }
        (offsets, has_other_unread)
    }
}

#[cfg(test)]
mod tests;
