//! A replica's messages, grouped by stream.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use ringpost_common::id::{RoomName, StreamKey};
use ringpost_replication::{Millis, Offset};

use crate::model::limits::{LOW_WATERMARK_BYTES, shrink};
use crate::model::message::stream_hash;
use crate::model::stream::Pins;
use crate::model::{
    Budget, ChangeStep, Entry, MessageName, Operation, Row, Stream, StreamHash, Usage,
};
use crate::state::chunk::{SnapshotMeta, StreamState};
use crate::state::stream_map::StreamMap;

/// The inboxes and rooms that have messages, and the low watermarks of those that no longer do.
/// Their memory counts toward the node's [`Budget`] and their authors' quotas.
#[derive(Debug)]
pub struct Streams {
    map: StreamMap,
    /// The streams that have open messages or uncompacted changes.
    changing: BTreeSet<StreamKey>,
    /// The low watermarks of empty streams.
    low_watermarks: HashMap<StreamHash, Offset>,
    /// The low watermark of every stream that is in neither `map` nor `low_watermarks`.
    default_low_watermark: Offset,
    /// What a conversation pins, which depends on whether the partition has an archive.
    conversation_pins: Pins,
    budget: Arc<Budget>,
}

impl Streams {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            map: StreamMap::default(),
            changing: BTreeSet::new(),
            low_watermarks: HashMap::new(),
            default_low_watermark: 0,
            conversation_pins: Pins::All,
            budget: Arc::clone(budget),
        }
    }

    /// Returns a stream, or `None` if it has no messages.
    pub fn get(&self, key: &StreamKey) -> Option<&Stream> {
        self.map.get(key)
    }

    /// Returns the streams that have messages, in nondeterministic order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.map.iter()
    }

    /// Returns the rooms that have messages, sorted, starting at `first`.
    pub fn rooms_from(&self, first: &RoomName) -> impl Iterator<Item = &RoomName> + use<'_> {
        self.map.rooms().range::<RoomName, _>(first..)
    }

    /// Returns the number of streams that have messages.
    pub fn len(&self) -> usize {
        self.iter().len()
    }

    /// Returns whether there are neither messages nor low watermarks.
    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.low_watermarks.is_empty()
    }

    /// Returns the low watermarks of empty streams, in arbitrary order.
    pub fn low_watermarks(&self) -> impl Iterator<Item = (StreamHash, Offset)> {
        self.low_watermarks
            .iter()
            .map(|(hash, offset)| (*hash, *offset))
    }

    pub(super) fn default_low_watermark(&self) -> Offset {
        self.default_low_watermark
    }

    /// Returns a stream's messages, oldest first.
    pub fn messages(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let stream = self.get(key).into_iter();
        stream.flat_map(|stream| stream.after(0))
    }

    /// Like [`Self::messages`], but includes the loaded ones.
    pub fn targets(&self, key: &StreamKey) -> impl Iterator<Item = &Entry> + use<'_> {
        let stream = self.get(key).into_iter();
        stream.flat_map(|stream| stream.targets_after(0))
    }

    /// Returns a stream's [loaded](Entry::loaded_from) messages.
    pub fn loaded(&self, key: &StreamKey) -> &[Entry] {
        self.get(key).map_or(&[], |stream| &stream.loaded)
    }

    /// Returns a room's stored messages that have a sequence number, which excludes silent ones.
    pub(crate) fn numbered(
        &self,
        room: &StreamKey,
    ) -> impl DoubleEndedIterator<Item = &Entry> + use<'_> {
        let entries = self
            .get(room)
            .into_iter()
            .flat_map(|stream| stream.after(0));
        entries.filter(|entry| entry.number > 0)
    }

    /// Returns a stream's last message at or before `through`.
    pub fn last_message(&self, key: &StreamKey, through: Offset) -> Option<&Entry> {
        self.get(key)?.through(through).next_back()
    }

    /// Returns the stream and the messages that an operation drops, if `is_relevant` accepts the
    /// stream.
    pub(crate) fn dropped_by<'a>(
        &'a self,
        operation: &'a Operation,
        is_relevant: impl Fn(&Stream) -> bool,
    ) -> Option<(&'a StreamKey, impl Iterator<Item = &'a Entry>)> {
        let (key, through, offsets) = match operation {
            Operation::Drop { stream, through } => (stream, *through, &[][..]),
            Operation::Evict { stream, offsets } => (stream, 0, &offsets[..]),
            _ => return None,
        };
        let stream = self.get(key).filter(|stream| is_relevant(stream))?;
        let evicted = offsets.iter().filter_map(|offset| stream.entry(*offset));
        Some((key, stream.through(through).chain(evicted)))
    }

    /// Returns the offset of a stream's last dropped message, or 0 if none is known.
    pub fn last_dropped(&self, key: &StreamKey) -> Offset {
        match self.map.get(key) {
            Some(stream) if stream.has_dropped => stream.low_watermark,
            Some(_) => 0,
            None => self
                .low_watermarks
                .get(&stream_hash(key))
                .copied()
                .unwrap_or(0),
        }
    }

    /// Returns a stream's low watermark. Clients with an earlier position may have missed messages.
    pub fn low_watermark(&self, key: &StreamKey) -> Offset {
        let stream = self.map.get(key).map(|stream| stream.low_watermark);
        let low_watermark = stream.or_else(|| self.low_watermarks.get(&stream_hash(key)).copied());
        low_watermark.unwrap_or(self.default_low_watermark)
    }

    /// If more than `max` empty streams have a low watermark, returns the offset through which to
    /// expire them so that about `max / 2` remain.
    pub(crate) fn surplus_low_watermarks(&self, max: usize) -> Option<Offset> {
        (self.low_watermarks.len() > max).then(|| {
            let mut low_watermarks: Vec<Offset> = self.low_watermarks.values().copied().collect();
            let last = low_watermarks.len() - max / 2 - 1;
            *low_watermarks.select_nth_unstable(last).1
        })
    }

    /// Returns the streams that have open messages or uncompacted changes.
    pub fn changing(&self) -> impl Iterator<Item = (&StreamKey, &Stream)> {
        self.changing
            .iter()
            .filter_map(|key| Some((key, self.get(key)?)))
    }

    /// Returns whether any message is open or has uncompacted changes.
    pub fn is_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    /// Returns the streams that have changed after `offset`, sorted.
    pub fn changed_after(&self, offset: Offset) -> Vec<StreamKey> {
        let changed = self.iter().filter(|(_, stream)| stream.last > offset);
        // Sort the keys, because simulations must be deterministic.
        let mut keys: Vec<StreamKey> = changed.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the state of a stream, which may be empty. `entries` are its messages after `after`
    /// and through `through`. `end` is the offset of the last operation.
    pub fn part_of(
        &self,
        now: Millis,
        end: Offset,
        key: &StreamKey,
        after: Offset,
        through: Offset,
        entries: Vec<Entry>,
    ) -> StreamState {
        let stream = self.map.get(key);
        StreamState {
            key: key.clone(),
            now_ms: now,
            read: stream.map_or(0, |stream| stream.read),
            low_watermark: self.low_watermark(key),
            complete_after: stream.map_or(self.low_watermark(key), |stream| stream.complete_after),
            last: stream.map_or(end, |stream| stream.last),
            has_dropped: stream.is_none_or(|stream| stream.has_dropped),
            notice: stream.map_or(0, |stream| stream.notice),
            entries,
            unchanged: Vec::new(),
            after,
            through,
        }
    }

    // ---- Writes ---------------------------------------------------------------------------------

    /// Appends or loads a message.
    pub(super) fn append(
        &mut self,
        key: &StreamKey,
        entry: Entry,
        is_conversation: impl FnOnce() -> bool,
    ) {
        if self.map.get(key).is_none() {
            let low_watermark = self.take_low_watermark(key);
            self.insert(
                key.clone(),
                Stream::new(low_watermark, self.default_low_watermark),
                is_conversation(),
            );
        }
        self.change(key, entry.offset, |stream, budget| {
            charge(budget, [&entry], stream.history_end(key));
            if entry.is_loaded() {
                return stream.push(entry);
            }
            // Otherwise, a loaded namesake would become the target again once this one is dropped.
            if !stream.loaded.is_empty() {
                let name = MessageName::new(entry.message.from(), entry.message.id());
                let hidden = stream.remove(0, |old| name.matches(&old.message));
                refund(budget, &hidden, stream.history_end(key));
            }
            stream.append(entry);
        });
    }

    pub(super) fn mark_read(&mut self, key: &StreamKey, at: Offset, through: Offset) {
        self.change(key, at, |stream, budget| {
            for entry in stream.read_by(through) {
                let (author, before) = entry.charge(stream.history_end(key));
                budget.charge(author, before, Usage::history(before.total()));
            }
            stream.mark_read(through);
        });
    }

    /// See [`State::mark_delivered`](crate::State::mark_delivered).
    pub(super) fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        let stream = self.map.get_mut(room);
        stream.is_some_and(|stream| stream.mark_read(through) > 0)
    }

    /// Removes messages with [`Stream::remove`]. `at` is the offset of the operation.
    pub(super) fn remove(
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

    /// Removes the messages that a new tombstone covers. See [`Operation::Put`].
    pub(super) fn remove_covered(&mut self, tombstone: &Row, through: Offset) {
        let version = tombstone.state.version;
        let is_covered =
            |entry: &Entry| tombstone.key.applies_to(&entry.message) && entry.version <= version;
        if !self.targets(&tombstone.stream).any(is_covered) {
            return;
        }
        self.remove(&tombstone.stream, tombstone.offset, through, is_covered);
        // Spare the covered messages after `through`, and raise their version so that the tombstone
        // no longer covers them.
        self.change(&tombstone.stream, tombstone.offset, |stream, _| {
            for entry in stream.entries.iter_mut().filter(|entry| is_covered(entry)) {
                entry.version = version.next();
                entry.set_rewritten_at(tombstone.offset);
            }
            stream.lookup.take();
        });
    }

    /// Adds a step to the message at `target`, if `fits`. Either way, the stream counts as changed.
    pub(super) fn add_step(
        &mut self,
        key: &StreamKey,
        target: Offset,
        step: ChangeStep,
        fits: bool,
    ) {
        self.change_entry(key, step.offset, target, |stream, budget| {
            if fits {
                let user = step.change.sender();
                let reactions = |stream: &Stream| {
                    let entry = stream.target(target);
                    entry.map(Entry::reactions).cloned().unwrap_or_default()
                };
                budget.refund_reactions(reactions(stream).of(&user));
                stream.add_step(target, step);
                budget.charge_reactions(reactions(stream).of(&user));
            }
        });
    }

    /// Applies [`Operation::Compact`].
    pub(super) fn compact(&mut self, key: &StreamKey, at: Offset, target: Offset, through: Offset) {
        self.change_entry(key, at, target, |stream, budget| {
            let is_deleted =
                |entry: &&Entry| entry.is_deleted_as_of(through) && entry.can_compact(through);
            if let Some(entry) = stream.target(target).filter(is_deleted) {
                budget.refund_reactions(entry.reactions().iter());
            }
            stream.compact(target, at, through);
        });
    }

    /// Calls `change` if the stream has a message at `target`, and updates the memory budget
    /// afterwards. `at` is the offset of the operation.
    fn change_entry(
        &mut self,
        key: &StreamKey,
        at: Offset,
        target: Offset,
        change: impl FnOnce(&mut Stream, &Budget),
    ) {
        self.change(key, at, |stream, budget| {
            let usage =
                |stream: &Stream| Some(stream.target(target)?.charge(stream.history_end(key)));
            let Some((author, before)) = usage(stream) else {
                return;
            };
            change(stream, budget);
            // Compaction may move the message to another account. See `Entry::author_as_of`.
            let (next_author, after) = usage(stream).expect("a change keeps its target");
            budget.charge(next_author, Usage::NONE, after);
            budget.charge(author, before, Usage::NONE);
        });
    }

    /// Sets whether a room is a conversation.
    pub(super) fn set_conversation(&mut self, room: &StreamKey, is_conversation: bool) {
        let pins = self.pins(is_conversation);
        if let Some(stream) = self.get(room).filter(|stream| stream.pins != pins) {
            self.change(room, stream.last, |stream, budget| {
                refund(budget, stream.targets_after(0), stream.history_end(room));
                stream.pins = pins;
                charge(budget, stream.targets_after(0), stream.history_end(room));
            });
        }
    }

    /// Sets whether an archive has the partition's messages, so that conversations can drop them.
    pub(super) fn set_archived(&mut self, is_archived: bool) {
        let pins = if is_archived { Pins::Last } else { Pins::All };
        if std::mem::replace(&mut self.conversation_pins, pins) != pins {
            let conversations = self.iter().filter(|(_, stream)| stream.is_conversation());
            let rooms: Vec<_> = conversations.map(|(room, _)| room.clone()).collect();
            for room in &rooms {
                self.set_conversation(room, true);
            }
        }
    }

    fn pins(&self, is_conversation: bool) -> Pins {
        if is_conversation {
            self.conversation_pins
        } else {
            Pins::Nothing
        }
    }

    /// Starts a new period for the per-stream counts of recent IDs.
    pub(super) fn next_period(&mut self) {
        let recent = self
            .map
            .iter_mut()
            .filter_map(|(_, stream)| stream.recent.as_mut());
        recent.for_each(|recent| recent.next_period());
    }

    /// Applies [`Operation::ExpireLowWatermarks`].
    pub(super) fn expire_low_watermarks(&mut self, through: Offset) {
        self.change_low_watermarks(|all| {
            all.retain(|_, low_watermark| *low_watermark > through);
            shrink(all);
        });
        self.default_low_watermark = self.default_low_watermark.max(through);
    }

    /// Adds the low watermarks from a snapshot or checkpoint.
    pub(super) fn add_low_watermarks(&mut self, meta: &SnapshotMeta) {
        self.change_low_watermarks(|all| all.extend(meta.low_watermarks.iter().copied()));
        self.default_low_watermark = meta.default_low_watermark;
    }

    /// Removes the streams that are not in `present`, and their low watermarks. Streams that a
    /// snapshot has yet to deliver keep the low watermark that they had here.
    pub(super) fn retain(&mut self, present: &[StreamHash]) {
        let present: HashSet<_> = present.iter().copied().collect();
        let keys = self.iter().map(|(key, _)| key);
        let gone = keys.filter(|key| !present.contains(&stream_hash(key)));
        for key in gone.cloned().collect::<Vec<_>>() {
            self.remove_stream(&key);
        }
        self.change_low_watermarks(|all| all.retain(|hash, _| present.contains(hash)));
    }

    /// Installs a stream's state from another replica, and replaces a range of its messages.
    ///
    /// Operations affect each message independently. The installed messages therefore stay equal to
    /// the owner's as operations arrive between chunks, and the whole stream is equal once its last
    /// part is installed.
    pub(super) fn install(&mut self, now: Millis, mut state: StreamState, is_conversation: bool) {
        let key = &state.key;
        self.take_low_watermark(key);
        if self.map.get(key).is_none() {
            self.insert(key.clone(), Stream::default(), is_conversation);
        }
        // Convert the timestamps from the sender's clock to this node's, preserving the ages.
        for entry in &mut state.entries {
            let age = state.now_ms.saturating_sub(entry.at_ms);
            entry.at_ms = now.saturating_sub(age);
        }
        self.change(key, state.last, |stream, budget| {
            let unchanged = state.unchanged.iter();
            state.entries.extend(
                unchanged
                    .filter_map(|offset| stream.target(*offset))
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

    /// Modifies a stream and updates the node's memory usage. `change` must update the authors'
    /// accounts. This does nothing if the stream has no messages.
    pub(super) fn change(
        &mut self,
        key: &StreamKey,
        at: Offset,
        change: impl FnOnce(&mut Stream, &Budget),
    ) {
        let Some(stream) = self.map.get_mut(key) else {
            return;
        };
        let before = stream.usage(key);
        let was_changing = stream.is_changing();
        stream.last = at;
        // The closure treats an archived conversation's messages as history, so unpin the last one
        // first. Afterward, pin whichever message is then the last.
        self.budget.unpin(stream.pinned_message());
        change(stream, &self.budget);
        self.budget.pin(stream.pinned_message());
        match (was_changing, stream.is_changing()) {
            (false, true) => _ = self.changing.insert(key.clone()),
            (true, false) => _ = self.changing.remove(key),
            _ => {}
        }
        self.budget.replace(before, stream.usage(key));
        if stream.entries.is_empty() && stream.loaded.is_empty() {
            self.remove_stream(key);
        }
    }

    /// Adds an empty stream, which must not exist yet.
    fn insert(&mut self, key: StreamKey, mut stream: Stream, is_conversation: bool) {
        debug_assert!(stream.entries.is_empty() && self.get(&key).is_none());
        stream.pins = self.pins(is_conversation);
        self.budget.replace(Usage::NONE, stream.usage(&key));
        self.map.insert(key, stream);
    }

    /// Removes a stream, keeping only its low watermark.
    fn remove_stream(&mut self, key: &StreamKey) {
        if let Some(stream) = self.map.remove(key) {
            self.release(key, &stream);
            self.changing.remove(key);
            self.set_low_watermark(stream_hash(key), stream.low_watermark);
        }
    }

    /// Removes a stream without keeping its low watermark.
    pub(super) fn unload(&mut self, key: &StreamKey) {
        self.remove_stream(key);
        self.take_low_watermark(key);
    }

    /// Releases the memory charged for a stream and its messages.
    fn release(&self, key: &StreamKey, stream: &Stream) {
        self.budget.replace(stream.usage(key), Usage::NONE);
        self.budget.unpin(stream.pinned_message());
        refund(
            &self.budget,
            stream.targets_after(0),
            stream.history_end(key),
        );
    }

    /// Removes and returns the low watermark of an empty stream that is about to receive messages.
    fn take_low_watermark(&mut self, key: &StreamKey) -> Option<Offset> {
        if self.low_watermarks.is_empty() {
            return None;
        }
        let low_watermark = self.low_watermarks.remove(&stream_hash(key))?;
        self.budget.replace(low_watermarks(1), Usage::NONE);
        Some(low_watermark)
    }

    fn set_low_watermark(&mut self, hash: StreamHash, low_watermark: Offset) {
        if low_watermark > self.default_low_watermark
            && self.low_watermarks.insert(hash, low_watermark).is_none()
        {
            self.budget.replace(Usage::NONE, low_watermarks(1));
        }
    }

    fn change_low_watermarks(&mut self, change: impl FnOnce(&mut HashMap<StreamHash, Offset>)) {
        let before = low_watermarks(self.low_watermarks.len());
        change(&mut self.low_watermarks);
        self.budget
            .replace(before, low_watermarks(self.low_watermarks.len()));
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        self.iter()
            .for_each(|(key, stream)| self.release(key, stream));
        self.change_low_watermarks(HashMap::clear);
    }
}

/// Returns the memory used by `count` low watermarks.
const fn low_watermarks(count: usize) -> Usage {
    Usage::pinned(count * LOW_WATERMARK_BYTES)
}

/// Refunds the authors of messages and their reactions. See [`Stream::history_end`].
fn refund<'a>(budget: &Budget, removed: impl IntoIterator<Item = &'a Entry>, history_end: Offset) {
    for entry in removed {
        let (author, usage) = entry.charge(history_end);
        budget.charge(author, usage, Usage::NONE);
        budget.refund_reactions(entry.reactions().iter());
    }
}

/// The inverse of [`refund`].
fn charge<'a>(budget: &Budget, added: impl IntoIterator<Item = &'a Entry>, history_end: Offset) {
    for entry in added {
        let (author, usage) = entry.charge(history_end);
        budget.charge(author, Usage::NONE, usage);
        budget.charge_reactions(entry.reactions().iter());
    }
}
