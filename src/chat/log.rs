//! [`PartitionLog`], one node's replica of a partition, and how it applies operations and snapshot
//! chunks.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;

use super::budget::{Budget, Usage};
use super::feed::{Feed, FeedEntry};
use super::feed_event::Consumer;
use super::history::{EpochId, History, Offset, ReplicaExtent};
use super::journal::{Recorder, ReplicaChange};
use super::keyed::{ExpiryState, Key, KeyedEntry, MessageName, Value, Versioned, size_of_entry};
use super::keyed_entries::KeyedEntries;
use super::limits::{Author, DETAILS_BYTES, ID_BYTES, LOW_WATERMARK_BYTES, Millis, shrink};
use super::message::{Message, MessageKey, StreamHash, stream_hash};
use super::operation::{Operation, Reported};
use super::reactions::Reactions;
use super::retained::{RetainedOperation, RetainedOperations};
use super::revision::ChangeStep;
use super::snapshot::{Chunk, ResumePoint, SnapshotMeta, StreamState};
use super::stream::{Entry, Stream, Streams};
use super::timeline::Timeline;
use super::version::Version;

/// Memory of an ID by which a duplicate is recognized.
const ID: Usage = Usage::pinned(ID_BYTES);

/// Returns the memory of the low watermarks of empty streams.
pub(super) const fn low_watermarks(count: usize) -> Usage {
    Usage::pinned(count * LOW_WATERMARK_BYTES)
}

/// Takes messages out of the accounts of their authors. See [`Stream::history_end`].
fn refund<'a>(budget: &Budget, removed: impl IntoIterator<Item = &'a Entry>, history_end: Offset) {
    for entry in removed {
        let (author, usage) = entry.charge(history_end);
        budget.charge(author, usage, Usage::NONE);
        budget.refund_reactions(entry.reactions().iter());
    }
}

/// Undoes [`refund`].
fn charge<'a>(budget: &Budget, added: impl IntoIterator<Item = &'a Entry>, history_end: Offset) {
    for entry in added {
        let (author, usage) = entry.charge(history_end);
        budget.charge(author, Usage::NONE, usage);
        budget.charge_reactions(entry.reactions().iter());
    }
}

/// Returns the account in which a keyed entry counts, and its memory there. Only the tombstone of a
/// deleted message and the settings of a member have one.
fn charge_of_keyed(stream: &StreamKey, key: &Key, value: &Value) -> Option<(Author, Usage)> {
    let (user, bytes) = match (key, value) {
        (Key::Message(name), _) => (name.sender(), size_of_entry(stream, key, value)),
        (Key::Member(user), Value::Member(member))
            if member.details.prefs_version != Version::default() =>
        {
            (
                user.as_str(),
                DETAILS_BYTES + member.details.prefs.data.size(),
            )
        }
        _ => return None,
    };
    Some((Author::user(user), Usage::pinned(bytes)))
}

/// Takes a keyed entry out of its account, if it has one.
fn refund_keyed(budget: &Budget, stream: &StreamKey, key: &Key, value: &Value) {
    if let Some((author, usage)) = charge_of_keyed(stream, key, value) {
        budget.charge(author, usage, Usage::NONE);
    }
}

/// The offset and the author of a message whose ID is remembered. Packed, so that an entry of the
/// table takes 28 bytes instead of 32.
#[repr(C, packed(4))]
#[derive(Debug, Clone, Copy)]
pub(super) struct Accepted {
    pub(super) at: Offset,
    author: Author,
}

/// One node's replica of a partition: the state that the operations of its history have led to.
///
/// Only the last operations themselves are kept, so a replica that is further behind catches up
/// from a snapshot. All memory of a replica counts in the node's [`Budget`] until the replica is
/// dropped.
#[derive(Debug)]
pub struct PartitionLog {
    /// The history of this replica, and the part of it that the replica has.
    pub extent: ReplicaExtent,
    pub(super) retained: RetainedOperations,
    /// The streams that have messages.
    pub(super) streams: Streams,
    /// Those of them with open messages, or with changes that are not compacted.
    pub(super) changing: BTreeSet<StreamKey>,
    /// Low watermarks of empty streams, by the hash of the stream's name.
    pub(super) low_watermarks: HashMap<StreamHash, Offset>,
    /// The *default low watermark:* the low watermark of all streams that are neither in `streams`
    /// nor in `low_watermarks`.
    pub(super) default_low_watermark: Offset,
    /// Offsets and authors of accepted messages. Nobody can choose many keys that collide, because
    /// the hash function is random and the keys are digests.
    pub(super) ids: HashMap<MessageKey, Accepted, foldhash::fast::RandomState>,
    /// What the streams store beside their messages.
    pub(super) keyed: KeyedEntries,
    /// The events that wait for the backend.
    pub feed: Feed,
    /// The tombstones and IDs that are no longer in `keyed` and `ids`.
    pub expired: ExpiryState,
    /// The highest version of all messages and keyed entries so far.
    pub(super) clock: Version,
    pub(super) timeline: Timeline,
    /// How far chunks have filled the gap, if the replica has one. The next transfer continues from
    /// there.
    pub resume_point: Option<ResumePoint>,
    /// The memory of the node, which all its replicas share.
    pub budget: Arc<Budget>,
    /// `None` if the replica is not stored on disk.
    pub(crate) recorder: Option<Recorder>,
}

impl PartitionLog {
    /// Creates an empty replica without an epoch. It takes operations once it is opened or follows
    /// an owner.
    pub fn new(budget: &Arc<Budget>) -> Self {
        Self {
            extent: ReplicaExtent::default(),
            retained: RetainedOperations::default(),
            streams: Streams::default(),
            changing: BTreeSet::new(),
            low_watermarks: HashMap::new(),
            default_low_watermark: 0,
            ids: HashMap::default(),
            keyed: KeyedEntries::default(),
            feed: Feed::new(budget),
            expired: ExpiryState::default(),
            clock: Version::default(),
            timeline: Timeline::default(),
            resume_point: None,
            budget: Arc::clone(budget),
            recorder: None,
        }
    }

    /// Returns the offset of the last operation.
    pub fn end(&self) -> Offset {
        self.extent.history.end()
    }

    /// Returns the epochs that led to this replica.
    pub fn history(&self) -> &History {
        &self.extent.history
    }

    /// Returns the operations after an offset, as far as the replica retains them; see
    /// [`Self::retained_from`].
    pub fn retained_after(&self, offset: Offset) -> impl Iterator<Item = &RetainedOperation> {
        self.retained.after(offset)
    }

    /// Returns the stream and the offset of each removal of messages after `committed`. Such a
    /// removal has already taken its messages from this replica, but another owner may still have
    /// them if it is never committed. So until the commit, no new reader may get a position after
    /// those messages.
    pub fn uncommitted_removals(
        &self,
        committed: Offset,
    ) -> impl Iterator<Item = (&StreamKey, Offset)> {
        self.retained_after(committed)
            .filter_map(|retained| match retained.operation.plain() {
                Operation::Put {
                    stream,
                    key: Key::Messages | Key::MessagesFrom(_),
                    ..
                } => Some((stream, retained.before + 1)),
                _ => None,
            })
    }

    /// Returns the offset after which the replica retains all operations. It keeps those that it
    /// does not know to be committed, and while it has a gap also the others, up to 4 MiB.
    pub fn retained_from(&self) -> Offset {
        let oldest = self.retained.after(0).next();
        oldest.map_or(self.end(), |retained| retained.before)
    }

    /// Returns true if the replica has a gap, and still keeps all operations since.
    pub fn retains_all_after_gap(&self) -> bool {
        self.retained_from() + 1 == self.extent.tail
    }

    /// Returns the approximate size of the operations that the replica retains, in bytes.
    pub fn retained_bytes(&self) -> usize {
        self.retained.bytes()
    }

    /// Returns true if the replica has everything that its owner has.
    pub fn is_complete(&self) -> bool {
        !self.extent.has_gap()
    }

    /// Returns a stream, or `None` if it has no messages.
    pub fn stream(&self, key: &StreamKey) -> Option<&Stream> {
        self.streams.get(key)
    }

    /// Returns all streams that have messages, in an order that differs from run to run.
    pub fn streams(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.streams.iter()
    }

    /// Returns the streams that have messages or keyed entries, such as members or tombstones.
    pub fn streams_with_data(&self) -> impl Iterator<Item = &StreamKey> {
        let others = self
            .keyed
            .streams()
            .filter(|key| self.stream(key).is_none());
        self.streams().map(|(key, _)| key).chain(others)
    }

    /// Returns the messages of a stream, the oldest first.
    pub fn messages(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let stream = self.stream(key).into_iter();
        stream.flat_map(|stream| stream.after(0))
    }

    /// Returns the stream, the sender and the version of everything that a removal of that sender's
    /// messages would free: messages in streams and in the feed, reactions, and the tombstones of
    /// deleted messages.
    pub fn sent(&self) -> impl Iterator<Item = (&StreamKey, &str, Version)> {
        fn parts<'a>(
            key: &'a StreamKey,
            message: &'a Message,
            version: Version,
            reactions: &'a Reactions,
        ) -> impl Iterator<Item = (&'a StreamKey, &'a str, Version)> {
            let reactions = reactions
                .iter()
                .map(move |own| (key, own.user.as_str(), own.stamp.version));
            reactions.chain([(key, message.from(), version)])
        }
        let stored = self.streams().flat_map(|(key, stream)| {
            stream
                .after(0)
                .flat_map(move |entry| parts(key, &entry.message, entry.version, entry.reactions()))
        });
        let records = self
            .feed
            .events()
            .filter_map(|event| Some((&event.stream, event.record()?)));
        let reported = records.flat_map(|(key, record)| {
            parts(key, &record.message, record.version, &record.reactions)
        });
        let deleted = self.keyed.streams().flat_map(|key| {
            self.keyed
                .deleted(key)
                .map(move |(name, version, _)| (key, name.sender(), version))
        });
        stored.chain(reported).chain(deleted)
    }

    /// Returns true if a new tombstone with this key would replace the tombstone of a deleted
    /// message.
    pub fn replaces_tombstones(&self, stream: &StreamKey, removal: &Key) -> bool {
        self.keyed
            .deleted(stream)
            .any(|(name, ..)| removal.applies_to_sender(name.sender()))
    }

    /// Returns the state of a keyed entry, which may be a tombstone.
    pub fn keyed(&self, stream: &StreamKey, key: &Key) -> Option<&Versioned> {
        self.keyed.get(stream, key)
    }

    /// Returns the keyed entries by stream and key, from the first one or from the one that follows
    /// `after`.
    pub fn keyed_entries(
        &self,
        after: Option<&(StreamKey, Key)>,
    ) -> impl Iterator<Item = KeyedEntry> + use<'_> {
        self.keyed.after(after)
    }

    /// Returns the keyed entries of one stream with their offsets, from the first one or from the
    /// one that follows `after`.
    pub fn keyed_of(
        &self,
        stream: &StreamKey,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&Key, &Versioned, Offset)> + use<'_> {
        self.keyed.of(stream, after)
    }

    /// Returns the operation that changed a keyed entry last, or 0 if there is no such entry.
    pub fn keyed_offset(&self, stream: &StreamKey, key: &Key) -> Offset {
        self.keyed.offset(stream, key)
    }

    /// Returns an offset after which neither the data of a room nor a membership has changed,
    /// except by its member's own messages.
    pub fn members_changed(&self, room: &StreamKey) -> Offset {
        self.keyed.members_changed(room)
    }

    /// Checks whether the node has memory for so many bytes of a backend's pinned data; see
    /// [`Budget::check_fits`].
    pub fn check_fits(&self, bytes: usize) -> Result<(), Outcome> {
        self.budget.check_fits((Author::BACKEND, bytes))
    }

    /// Returns the number of keyed entries that are tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.keyed.tombstone_count()
    }

    /// Returns the version for a new change, when the node's clock says `clock`.
    pub fn next_version(&self, clock: Version) -> Version {
        self.clock.next().max(clock)
    }

    /// Returns the operation that gives a keyed entry this state, or `None` if it has that or a
    /// later one.
    pub fn put_if_newer_operation(
        &self,
        stream: StreamKey,
        key: Key,
        state: &Versioned,
    ) -> Option<Operation> {
        (self.keyed(&stream, &key) < Some(state)).then(|| Operation::Put {
            stream,
            key,
            state: state.clone(),
            through: self.end(),
        })
    }

    /// Returns the last dropped message of this stream, or 0 if the replica remembers none.
    pub fn last_dropped(&self, key: &StreamKey) -> Offset {
        match self.streams.get(key) {
            Some(stream) if stream.has_dropped => stream.low_watermark,
            Some(_) => 0,
            None => self
                .low_watermarks
                .get(&stream_hash(key))
                .copied()
                .unwrap_or(0),
        }
    }

    /// Returns the low watermark of a stream. Clients with an earlier position may have missed
    /// messages.
    pub fn low_watermark(&self, key: &StreamKey) -> Offset {
        let stream = self.streams.get(key).map(|stream| stream.low_watermark);
        let low_watermark = stream.or_else(|| self.low_watermarks.get(&stream_hash(key)).copied());
        low_watermark.unwrap_or(self.default_low_watermark)
    }

    /// Returns the offset up to which the low watermarks of empty streams have to be expired, if
    /// there are more than `max`. About half of `max` are left then.
    pub(super) fn surplus_low_watermarks(&self, max: usize) -> Option<Offset> {
        (self.low_watermarks.len() > max).then(|| {
            let mut low_watermarks: Vec<Offset> = self.low_watermarks.values().copied().collect();
            let last = low_watermarks.len() - max / 2 - 1;
            *low_watermarks.select_nth_unstable(last).1
        })
    }

    /// Returns true if nothing is lost when this replica is deleted.
    pub fn is_empty(&self) -> bool {
        self.streams().len() == 0
            && self.low_watermarks.is_empty()
            && self.ids.is_empty()
            && self.keyed.is_empty()
            && self.feed.is_empty()
    }

    /// Returns true if the replica has past epochs that can eventually expire.
    pub fn has_history(&self) -> bool {
        !self.history().past().is_empty()
    }

    /// Returns the offset of an accepted message, as long as its ID is remembered.
    pub fn accepted(&self, key: &MessageKey) -> Option<Offset> {
        self.ids.get(key).map(|accepted| accepted.at)
    }

    /// Returns the offset of the message or change that this one repeats. A message is recognized
    /// as long as it is stored or its ID is remembered, and a change only by its ID. `key` is the
    /// key of the message in this stream.
    pub fn original_of(
        &self,
        stream: &StreamKey,
        key: &MessageKey,
        message: &Message,
    ) -> Option<Offset> {
        self.accepted(key).or_else(|| {
            let stream = self.stream(stream).filter(|_| !message.is_change())?;
            stream.find_through(self.expired.ids, message.from(), message.id())
        })
    }

    /// Adds a change to the journal, if the replica is stored on disk.
    fn record_change(&self, change: impl FnOnce() -> ReplicaChange) {
        if let Some(recorder) = &self.recorder {
            recorder.add(change());
        }
    }

    /// Gives the replica another history, or another gap. The retained operations go if the replica
    /// no longer ends with them.
    pub(super) fn set_extent(&mut self, extent: ReplicaExtent) {
        if extent.history.end() != self.end() {
            self.retained = RetainedOperations::default();
        }
        self.resume_point.take_if(|_| !extent.has_gap());
        self.retained.trim(extent.has_gap());
        self.extent = extent;
        self.record_change(|| ReplicaChange::Head(self.extent.clone()));
    }

    /// Begins an epoch as its owner, unless the replica is already in that epoch. `lossy` marks the
    /// epoch as beginning after a loss. If the replica has a gap, it counts as complete from now
    /// on, and the data in the gap is lost.
    pub fn open(&mut self, epoch: EpochId, lossy: bool) {
        let mut extent = self.extent.clone();
        if extent.history.position(0).epoch != epoch {
            extent.history.open(epoch, lossy);
            if extent.has_gap() {
                // Another node may have a complete replica with the same end, and so with more data
                // than this one. Skipping an offset puts that replica behind the loss, so that it
                // is reset instead of passing for equal.
                extent.history.skip_offset();
            }
        }
        extent.fill();
        self.set_extent(extent);
    }

    /// Records that the replica has everything that was in its gap.
    pub fn fill(&mut self) {
        let mut extent = self.extent.clone();
        extent.fill();
        self.set_extent(extent);
    }

    /// Moves the end of the replica forward to `start` in a history that continues its own. The
    /// operations up to there are its gap.
    pub fn skip_to(&mut self, history: &History, start: Offset) {
        debug_assert!(self.end() < start && self.history().is_prefix_of(history));
        self.set_extent(ReplicaExtent {
            history: history.through(start),
            complete_through: self.extent.complete_through,
            tail: start + 1,
        });
    }

    /// Applies those of another replica's operations that follow the end of this one, whose history
    /// must be a prefix of `history`. The replica is then in the epoch of the next operation.
    pub fn continue_with(&mut self, now: Millis, history: &History, all: &[RetainedOperation]) {
        debug_assert!(self.history().is_prefix_of(history));
        self.enter(history);
        for retained in all {
            if retained.before == self.end() && retained.before < history.end() {
                self.apply(now, &retained.operation);
                self.enter(history);
            }
        }
    }

    /// Brings this replica to the end of a later one of the same history, by the operations that
    /// `later` keeps. If they do not reach back far enough, this replica gets a gap before them.
    pub fn catch_up_with(&mut self, now: Millis, later: &Self) {
        if self.end() < later.retained_from() {
            self.skip_to(later.history(), later.retained_from());
        }
        let retained: Vec<_> = later.retained_after(self.end()).cloned().collect();
        self.continue_with(now, later.history(), &retained);
        self.commit(later.retained.committed);
    }

    /// Updates this replica's history from `history`, if the next operation is in another epoch
    /// than the replica's last one.
    fn enter(&mut self, history: &History) {
        let end = self.end();
        let next = history.0.iter().rfind(|epoch| epoch.first <= end + 1);
        if next.is_some_and(|next| next.id != self.history().position(end).epoch) {
            self.set_extent(ReplicaExtent {
                history: history.through(end),
                ..self.extent
            });
        }
    }

    /// Records that the operations up to this offset are committed, so that the replica need not
    /// keep them.
    pub fn commit(&mut self, through: Offset) {
        self.retained.committed = self.retained.committed.max(through.min(self.end()));
        self.retained.trim(self.extent.has_gap());
    }

    /// Applies the next operation of the last epoch, and returns its offset. The replica must have
    /// an epoch.
    #[expect(clippy::too_many_lines, reason = "one match arm per operation")]
    pub fn apply(&mut self, now: Millis, operation: &Operation) -> Offset {
        self.record_change(|| ReplicaChange::Apply {
            now,
            operation: operation.clone(),
            committed: self.retained.committed,
        });
        let is_complete = self.is_complete();
        let before = self.end();
        self.retained.push(RetainedOperation {
            before,
            operation: operation.clone(),
        });
        let epoch = self.extent.history.0.last_mut();
        let epoch = epoch.expect("an open replica has an epoch");
        epoch.last = operation.offset_after(before);
        let at = epoch.last;
        if is_complete {
            self.extent.complete_through = at;
        } else if let Some(point) = self
            .resume_point
            .as_mut()
            .filter(|point| point.end == before)
        {
            // The data from earlier chunks stays up to date as long as the replica applies every
            // operation, so the resume point moves along.
            point.end = at;
        }
        if let Operation::Reported(reported) = operation {
            self.add_event(at, reported);
        }
        match operation.plain() {
            Operation::Append {
                stream,
                key,
                message,
                version,
                age_ms,
                is_restored,
                count,
                reactions,
            } => {
                let at_ms = now.saturating_sub(*age_ms);
                self.record_id(*key, at, message.author);
                self.count(stream, at, message, *count);
                let mut entry = Entry::new(at, at_ms, message.clone(), *version, *is_restored);
                entry.number = count.number;
                entry.set_reactions(reactions.clone(), 0, Version::default());
                self.append(stream, entry);
            }
            Operation::Change {
                stream,
                key,
                target,
                after,
                change,
                version,
            } => {
                let step = ChangeStep {
                    offset: at,
                    version: *version,
                    change: change.clone(),
                };
                // Remember the ID only if the change was applied. Otherwise this replica would take
                // the sender's retry for a duplicate, although it lacks the change.
                if self.add_step(stream, *target, *after, step)
                    && let Some(key) = key
                {
                    self.record_id(*key, at, change.author);
                    self.change(stream, at, |stream, _| stream.count_change(change.author));
                }
            }
            Operation::Compact {
                stream,
                target,
                through,
            } => self.compact(stream, at, *target, *through),
            Operation::Read { stream, through } => self.mark_read(stream, at, *through),
            Operation::Drop { stream, through } => self.remove(stream, at, *through, |_| true),
            Operation::Put {
                stream,
                key,
                state,
                through,
            } => {
                let entry = KeyedEntry {
                    stream: stream.clone(),
                    key: key.clone(),
                    state: state.clone(),
                    offset: at,
                };
                self.remove_covered(&entry, *through);
                self.set_keyed(entry);
            }
            Operation::Evict { stream, offsets } => {
                let through = offsets.last().copied().unwrap_or_default();
                let should_remove = |entry: &Entry| offsets.binary_search(&entry.offset).is_ok();
                self.remove(stream, at, through, should_remove);
            }
            Operation::Recount { stream, recount } => {
                self.change_keyed(|keyed| {
                    keyed.change_tally(stream, at, |tally| tally.recount(recount));
                });
            }
            Operation::RememberId(id, user) => {
                let author = user.as_ref().map(|user| Author::user(user.as_str()));
                self.record_id(*id, at, author.unwrap_or(Author::BACKEND));
            }
            Operation::ExpireIds(through) => {
                self.expire_ids(*through);
                self.expire_deletes(*through);
                let recent = self
                    .streams
                    .iter_mut()
                    .filter_map(|(_, stream)| stream.recent.as_mut());
                recent.for_each(|recent| recent.next_period());
            }
            Operation::ExpireLowWatermarks(through) => {
                let before = self.low_watermarks.len();
                self.low_watermarks
                    .retain(|_, low_watermark| *low_watermark > *through);
                self.budget.replace(
                    low_watermarks(before),
                    low_watermarks(self.low_watermarks.len()),
                );
                shrink(&mut self.low_watermarks);
                self.default_low_watermark = self.default_low_watermark.max(*through);
            }
            Operation::ExpireTombstones(through) => {
                if let Some(last) = self.keyed.last_tombstone(*through) {
                    self.expire_tombstones(*through);
                    self.expired.offset = self.expired.offset.max(last);
                }
            }
            Operation::ExpireEpochs(through) => self.extent.history.expire(*through),
            Operation::Age { by_ms, longest_ms } => self.timeline.advance(*by_ms, *longest_ms, at),
            Operation::Settle {
                consumer,
                stream,
                offsets,
            } => {
                self.feed.remove(*consumer, stream, offsets);
                if let (Consumer::Readers, Some(last)) = (consumer, offsets.last()) {
                    self.raise_low_watermark(stream, at, *last);
                }
            }
            Operation::Notified(inbox) => self.change(inbox, at, |stream, _| stream.notice = at),
            Operation::Barrier | Operation::SkipTo(_) | Operation::Reported(_) => {}
        }
        at
    }

    fn add_event(&mut self, offset: Offset, reported: &Reported) {
        for &consumer in &reported.consumers {
            self.feed.insert(FeedEntry {
                consumer,
                offset,
                event: Arc::clone(&reported.event),
            });
        }
        if let Some((key, record)) = reported.key.zip(reported.event.record()) {
            self.record_id(key, offset, record.charged_message().author);
            self.clock = self.clock.max(record.revision);
        }
    }

    /// Records by the operation `at` that readers before `low_watermark` have missed something.
    fn raise_low_watermark(&mut self, key: &StreamKey, at: Offset, low_watermark: Offset) {
        let low_watermark = low_watermark.max(self.low_watermark(key));
        match self.streams.get_mut(key) {
            Some(stream) => {
                (stream.low_watermark, stream.last, stream.has_dropped) = (low_watermark, at, true);
            }
            None => self.set_low_watermark(stream_hash(key), low_watermark),
        }
    }

    fn append(&mut self, key: &StreamKey, entry: Entry) {
        self.clock = self.clock.max(entry.version);
        if self.streams.get(key).is_none() {
            let low_watermark = self.take_low_watermark(key);
            self.insert(
                key.clone(),
                Stream::new(low_watermark, self.default_low_watermark),
            );
        }
        self.change(key, entry.offset, |stream, budget| {
            charge(budget, [&entry], stream.history_end(key));
            stream.append(entry);
        });
    }

    fn mark_read(&mut self, key: &StreamKey, at: Offset, through: Offset) {
        self.change(key, at, |stream, budget| {
            for entry in stream.read_by(through) {
                let (author, before) = entry.charge(stream.history_end(key));
                budget.charge(author, before, Usage::history(before.total()));
            }
            stream.mark_read(through);
        });
    }

    /// Removes the messages that a new tombstone covers; see [`Operation::Put`].
    fn remove_covered(&mut self, tombstone: &KeyedEntry, through: Offset) {
        let Versioned { version, value } = &tombstone.state;
        let is_covered =
            |entry: &Entry| tombstone.key.applies_to(&entry.message) && entry.version <= *version;
        let is_about_messages = matches!(tombstone.key, Key::Messages | Key::MessagesFrom(_));
        if !is_about_messages || !value.is_tombstone() {
            return;
        }
        self.spare_events(tombstone, through);
        self.remove_covered_amendments(tombstone);
        if !self.messages(&tombstone.stream).any(is_covered) {
            return;
        }
        self.remove(&tombstone.stream, tombstone.offset, through, is_covered);
        // Covered messages after `through` stay. They get a version above the tombstone's, so that
        // it no longer covers them.
        self.change(&tombstone.stream, tombstone.offset, |stream, _| {
            for entry in stream.entries.iter_mut().filter(|entry| is_covered(entry)) {
                entry.version = version.next();
                entry.set_rewritten_at(tombstone.offset);
            }
            stream.lookup.take();
        });
    }

    /// Adds or replaces a keyed entry, and counts its memory.
    pub(super) fn set_keyed(&mut self, entry: KeyedEntry) {
        // Messages that a tombstone has spared have the version after it.
        self.clock = self.clock.max(entry.state.version.next());
        // A restore may bring the tombstone of a delete after a wider tombstone has removed that
        // message. In the other order the wider tombstone would have replaced it, so leave it out,
        // and both orders give the same replica.
        if let Key::Message(name) = &entry.key
            && self
                .keyed
                .removes_from(&entry.stream, name.sender(), entry.state.version)
        {
            return;
        }
        if let Some((author, usage)) =
            charge_of_keyed(&entry.stream, &entry.key, &entry.state.value)
        {
            self.budget.charge(author, Usage::NONE, usage);
        }
        if let Some(before) = self.keyed(&entry.stream, &entry.key) {
            refund_keyed(&self.budget, &entry.stream, &entry.key, &before.value);
        }
        let is_removal = matches!(entry.key, Key::Messages | Key::MessagesFrom(_));
        let removal = (is_removal && entry.state.value.is_tombstone())
            .then(|| (entry.stream.clone(), entry.key.clone(), entry.state.version));
        let is_about_members = matches!(entry.key, Key::Tally | Key::Members | Key::Member(_));
        let room = is_about_members.then(|| entry.stream.clone());
        self.change_keyed(|keyed| keyed.set(entry));
        if let Some(room) = room {
            self.update_pins_last(&room);
        }
        // A removal replaces the tombstones of the deleted messages that it covers. This is done
        // here and not in `remove_covered`, so that it also happens in a replica that gets the
        // removal in a chunk.
        if let Some((stream, removal, through)) = removal {
            let is_covered = |name: &MessageName, version| {
                version <= through && removal.applies_to_sender(name.sender())
            };
            if self
                .keyed
                .deleted(&stream)
                .any(|(name, version, _)| is_covered(name, version))
            {
                self.remove_tombstones(
                    &stream,
                    |key, version, _| matches!(key, Key::Message(name) if is_covered(name, version)),
                );
            }
        }
    }

    /// Updates [`Stream::pins_last`] and the budget, if a room has become a conversation or has
    /// ceased to be one.
    fn update_pins_last(&mut self, room: &StreamKey) {
        if let Some(stream) = self.stream(room)
            && stream.pins_last != self.is_conversation(room)
        {
            self.change(room, stream.last, |stream, _| stream.pins_last ^= true);
        }
    }

    /// Removes tombstones of a stream, and frees their memory; see
    /// [`KeyedEntries::remove_tombstones`].
    fn remove_tombstones(
        &mut self,
        stream: &StreamKey,
        should_remove: impl Fn(&Key, Version, Offset) -> bool,
    ) {
        let budget = Arc::clone(&self.budget);
        self.change_keyed(|keyed| {
            keyed.remove_tombstones(stream, |key, version, offset| {
                let should_remove = should_remove(key, version, offset);
                if should_remove {
                    refund_keyed(&budget, stream, key, &Value::Removed);
                }
                should_remove
            });
        });
    }

    /// Removes the tombstones that were set up to an offset.
    fn expire_tombstones(&mut self, through: Offset) {
        // Events in the feed may still have text that only these tombstones hide.
        self.redact_feed();
        for stream in self.keyed.with_tombstones().cloned().collect::<Vec<_>>() {
            self.remove_tombstones(&stream, |_, _, offset| offset <= through);
            // A replica with a gap may have members that only one of these tombstones has covered.
            self.update_pins_last(&stream);
        }
        self.expired.through = self.expired.through.max(through);
    }

    /// Removes the tombstones of the messages that were deleted up to an offset. A replica that has
    /// missed such a delete does not need the tombstone: its snapshot brings the deleted message
    /// and the redacted events.
    fn expire_deletes(&mut self, through: Offset) {
        let streams: Vec<_> = self.keyed.with_deletes(through).cloned().collect();
        if !streams.is_empty() {
            self.redact_feed();
        }
        for stream in streams {
            self.remove_tombstones(&stream, |key, _, offset| {
                matches!(key, Key::Message(_)) && offset <= through
            });
        }
        self.expired.ids = self.expired.ids.max(through);
    }

    /// Changes the keyed entries, and updates the node's memory count.
    pub(super) fn change_keyed<R>(&mut self, change: impl FnOnce(&mut KeyedEntries) -> R) -> R {
        let before = Usage::pinned(self.keyed.bytes());
        let result = change(&mut self.keyed);
        self.budget
            .replace(before, Usage::pinned(self.keyed.bytes()));
        result
    }

    /// Removes and returns the low watermark of an empty stream, which is about to get messages.
    fn take_low_watermark(&mut self, key: &StreamKey) -> Option<Offset> {
        if self.low_watermarks.is_empty() {
            return None;
        }
        let low_watermark = self.low_watermarks.remove(&stream_hash(key))?;
        self.budget.replace(low_watermarks(1), Usage::NONE);
        Some(low_watermark)
    }

    /// Changes a stream and updates the node's memory count; `change` updates the accounts of
    /// authors. Does nothing if the stream has no messages.
    pub(super) fn change(
        &mut self,
        key: &StreamKey,
        at: Offset,
        change: impl FnOnce(&mut Stream, &Budget),
    ) {
        let Some(stream) = self.streams.get_mut(key) else {
            return;
        };
        let before = stream.usage(key);
        let was_changing = stream.is_changing();
        stream.last = at;
        // The closure charges every message of a room as history. So count the last message of a
        // conversation as history for now, and as pinned again afterwards, when it may be another
        // message.
        self.budget.unpin(stream.pinned_message());
        change(stream, &self.budget);
        self.budget.pin(stream.pinned_message());
        match (was_changing, stream.is_changing()) {
            (false, true) => _ = self.changing.insert(key.clone()),
            (true, false) => _ = self.changing.remove(key),
            _ => {}
        }
        self.budget.replace(before, stream.usage(key));
        if stream.entries.is_empty() {
            self.remove_stream(key);
        }
    }

    /// Removes messages by the operation at `at`; see [`Stream::remove`].
    fn remove(
        &mut self,
        key: &StreamKey,
        at: Offset,
        through: Offset,
        should_remove: impl Fn(&Entry) -> bool,
    ) {
        self.change(key, at, |stream, budget| {
            let removed = stream.remove(through, should_remove);
            refund(budget, &removed, stream.history_end(key));
        });
    }

    /// Adds or replaces a stream, and counts its memory.
    pub(super) fn insert(&mut self, key: StreamKey, mut stream: Stream) {
        stream.pins_last = self.is_conversation(&key);
        if let Some(before) = self.streams.remove(&key) {
            self.release(&key, &before);
        }
        self.budget.replace(Usage::NONE, stream.usage(&key));
        charge(&self.budget, &stream.entries, stream.history_end(&key));
        self.budget.pin(stream.pinned_message());
        if stream.is_changing() {
            self.changing.insert(key.clone());
        } else {
            self.changing.remove(&key);
        }
        self.streams.insert(key, stream);
    }

    /// Removes a stream, and remembers only its low watermark.
    fn remove_stream(&mut self, key: &StreamKey) {
        if let Some(stream) = self.streams.remove(key) {
            self.release(key, &stream);
            self.changing.remove(key);
            self.set_low_watermark(stream_hash(key), stream.low_watermark);
        }
    }

    /// Takes a stream and its messages out of the budget.
    fn release(&self, key: &StreamKey, stream: &Stream) {
        self.budget.replace(stream.usage(key), Usage::NONE);
        self.budget.unpin(stream.pinned_message());
        refund(&self.budget, &stream.entries, stream.history_end(key));
    }

    fn set_low_watermark(&mut self, hash: StreamHash, low_watermark: Offset) {
        if low_watermark > self.default_low_watermark
            && self.low_watermarks.insert(hash, low_watermark).is_none()
        {
            self.budget.replace(Usage::NONE, low_watermarks(1));
        }
    }

    /// Remembers the ID of a message, and counts its memory.
    pub(super) fn record_id(&mut self, key: MessageKey, at: Offset, author: Author) {
        self.budget.charge(author, Usage::NONE, ID);
        match self.ids.insert(key, Accepted { at, author }) {
            Some(before) => self.budget.charge(before.author, ID, Usage::NONE),
            None => self.budget.replace(Usage::NONE, ID),
        }
    }

    fn expire_ids(&mut self, through: Offset) {
        for (_, expired) in self.ids.extract_if(|_, accepted| accepted.at <= through) {
            self.budget.replace(ID, Usage::NONE);
            self.budget.charge(expired.author, ID, Usage::NONE);
        }
        shrink(&mut self.ids);
    }

    /// Returns the streams that an operation after `offset` has changed, sorted.
    pub fn changed_after(&self, offset: Offset) -> Vec<StreamKey> {
        let changed = self.streams().filter(|(_, stream)| stream.last > offset);
        // The order must not depend on the hash map: simulations with the same seed have to run
        // alike.
        let mut keys: Vec<StreamKey> = changed.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns a stream with all its messages, or `None` if it has none.
    pub fn state_of(&self, now: Millis, key: &StreamKey) -> Option<StreamState> {
        let stream = self.streams.get(key)?;
        let entries = stream.entries.iter().cloned().collect();
        Some(self.part_of(now, key, 0, self.end(), entries))
    }

    /// Returns the state of a stream, which may be empty. `entries` are its messages after `after`
    /// and up to `through`.
    pub fn part_of(
        &self,
        now: Millis,
        key: &StreamKey,
        after: Offset,
        through: Offset,
        entries: Vec<Entry>,
    ) -> StreamState {
        let stream = self.streams.get(key);
        StreamState {
            key: key.clone(),
            now_ms: now,
            read: stream.map_or(0, |stream| stream.read),
            low_watermark: self.low_watermark(key),
            complete_after: stream.map_or(self.low_watermark(key), |stream| stream.complete_after),
            last: stream.map_or(self.end(), |stream| stream.last),
            has_dropped: stream.is_none_or(|stream| stream.has_dropped),
            notice: stream.map_or(0, |stream| stream.notice),
            entries,
            unchanged: Vec::new(),
            after,
            through,
        }
    }

    /// Returns the first `count` of the remembered IDs that pass `filter`, in the order of their
    /// offsets and keys.
    pub fn first_ids(
        &self,
        count: usize,
        filter: impl FnMut(&(Offset, MessageKey)) -> bool,
    ) -> Vec<(MessageKey, Offset)> {
        let all = self.ids.iter().map(|(key, accepted)| (accepted.at, *key));
        let mut ids: Vec<_> = all.filter(filter).collect();
        if count < ids.len() {
            ids.select_nth_unstable(count);
            ids.truncate(count);
        }
        ids.sort_unstable();
        ids.into_iter().map(|(offset, key)| (key, offset)).collect()
    }

    /// Returns everything except streams, keyed entries, events and IDs.
    pub fn snapshot_meta(&self) -> SnapshotMeta {
        let low_watermarks = self
            .low_watermarks
            .iter()
            .map(|(hash, low_watermark)| (*hash, *low_watermark));
        let mut meta = SnapshotMeta {
            streams: self.streams().map(|(key, _)| stream_hash(key)).collect(),
            low_watermarks: low_watermarks.collect(),
            default_low_watermark: self.default_low_watermark,
            clock: self.clock,
            expired: self.expired,
            timeline: self.timeline.clone(),
            feed: self.feed.offsets(),
        };
        meta.streams.sort_unstable();
        meta.low_watermarks.sort_unstable();
        meta
    }

    /// Adds a chunk of another node's replica. The chunk's `meta` removes the streams that the
    /// other node does not have. It comes with the first chunk, so that new operations have the
    /// same effect on both replicas from then on, and again with the last chunk.
    pub fn add(&mut self, now: Millis, chunk: Chunk) {
        self.record_change(|| ReplicaChange::Add {
            now,
            chunk: chunk.clone(),
        });
        if let Some(last) = chunk.streams.last().filter(|_| !self.is_complete())
            // The resume point only moves forward: a resumed transfer first repeats earlier streams
            // that have changed since.
            && self.resume_point.as_ref().is_none_or(|point| (&point.stream, point.through) <= (&last.key, last.through))
        {
            self.resume_point = Some(ResumePoint {
                stream: last.key.clone(),
                through: last.through,
                end: self.end(),
            });
        }
        let Some(meta) = self.add_content(now, chunk) else {
            return;
        };
        let present: HashSet<StreamHash> = meta.streams.into_iter().collect();
        let keys = self.streams().map(|(key, _)| key);
        let gone = keys.filter(|key| !present.contains(&stream_hash(key)));
        let gone: Vec<StreamKey> = gone.cloned().collect();
        for key in &gone {
            self.remove_stream(key);
        }
        let before = self.low_watermarks.len();
        // Streams that are still to come keep the low watermark that they had here.
        self.low_watermarks.retain(|hash, _| present.contains(hash));
        self.low_watermarks.extend(meta.low_watermarks);
        self.budget.replace(
            low_watermarks(before),
            low_watermarks(self.low_watermarks.len()),
        );
        self.default_low_watermark = meta.default_low_watermark;
        self.feed.retain(&meta.feed);
        self.clock = self.clock.max(meta.clock);
        self.timeline = meta.timeline;
        if meta.expired != self.expired {
            self.expire_tombstones(meta.expired.through);
            self.expire_ids(meta.expired.ids);
            self.expire_deletes(meta.expired.ids);
            self.expired = meta.expired;
        }
    }

    /// Adds the events, keyed entries, streams and IDs of a chunk, and returns its `meta`.
    pub(super) fn add_content(&mut self, now: Millis, chunk: Chunk) -> Option<SnapshotMeta> {
        self.feed.extend(chunk.feed);
        for entry in chunk.keyed {
            self.set_keyed(entry);
        }
        for state in chunk.streams {
            self.add_stream_state(now, state);
        }
        for (key, offset) in chunk.ids {
            if !self.ids.contains_key(&key) {
                self.record_id(key, offset, Author::UNKNOWN);
            }
        }
        chunk.meta
    }

    /// Gives a stream the state that it has in another replica, and replaces a range of its
    /// messages.
    ///
    /// Each operation changes each message independently of the others. So the replaced messages
    /// stay equal to those of the owner while operations arrive between the chunks, and the last
    /// part of a stream makes all of it equal.
    fn add_stream_state(&mut self, now: Millis, mut state: StreamState) {
        let key = &state.key;
        self.take_low_watermark(key);
        if self.streams.get(key).is_none() {
            self.insert(key.clone(), Stream::default());
        }
        // The times are from the sender's clock. Keep the ages, and convert them to this node's
        // clock.
        for entry in &mut state.entries {
            let age = state.now_ms.saturating_sub(entry.at_ms);
            entry.at_ms = now.saturating_sub(age);
        }
        self.change(key, state.last, |stream, budget| {
            let unchanged = state.unchanged.iter();
            state.entries.extend(
                unchanged
                    .filter_map(|offset| stream.entry(*offset))
                    .cloned(),
            );
            state.entries.sort_by_key(|entry| entry.offset);
            let old_end = stream.history_end(key);
            let moved = stream.set_read(state.read);
            let history_end = stream.history_end(key);
            for entry in stream.entries.range(moved) {
                let (author, before) = entry.charge(old_end);
                budget.charge(author, before, entry.charge(history_end).1);
            }
            charge(budget, &state.entries, history_end);
            let replaced = stream.replace(state.after, state.through, state.entries);
            refund(budget, &replaced, history_end);
            (stream.low_watermark, stream.has_dropped) = (state.low_watermark, state.has_dropped);
            (stream.complete_after, stream.notice) = (state.complete_after, state.notice);
        });
    }

    /// Marks the messages of a room up to `through` as delivered. Returns true if that is new. This
    /// is no operation, so only the owner knows it.
    pub fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        let stream = self.streams.get_mut(room);
        stream.is_some_and(|stream| stream.mark_read(through) > 0)
    }

    /// Returns a second replica with the same state, which counts in the same budget.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn duplicate(&self) -> Self {
        // No message is younger than this, so each one keeps its time.
        let now = Millis::MAX;
        let mut replica = Self::new(&self.budget);
        replica.set_extent(self.extent.clone());
        let states = self.streams().map(|(key, _)| self.state_of(now, key));
        let chunk = Chunk {
            streams: states.flatten().collect(),
            keyed: self.keyed_entries(None).collect(),
            feed: self.feed_entries(0, None).collect(),
            ids: Vec::new(),
            meta: Some(self.snapshot_meta()),
        };
        replica.add(now, chunk);
        for (key, accepted) in &self.ids {
            replica.record_id(*key, accepted.at, accepted.author);
        }
        replica
    }
}

impl Drop for PartitionLog {
    /// Releases the memory, also in the accounts of authors, and the space on disk.
    fn drop(&mut self) {
        self.streams()
            .for_each(|(key, stream)| self.release(key, stream));
        self.budget
            .replace(low_watermarks(self.low_watermarks.len()), Usage::NONE);
        self.expire_ids(Offset::MAX);
        for stream in self.keyed.streams() {
            for (key, state, _) in self.keyed.of(stream, None) {
                refund_keyed(&self.budget, stream, key, &state.value);
            }
        }
        self.change_keyed(|keyed| *keyed = KeyedEntries::default());
        self.record_change(|| ReplicaChange::End);
    }
}

#[cfg(test)]
mod tests;
