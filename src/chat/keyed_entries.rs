//! All keyed entries of one copy, with counters and indexes that answer frequent questions without
//! a search.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use ringpost_base::id::{StreamKey, UserId};
use ringpost_base::util::paged_map::PagedMap;

use super::history::Offset;
use super::keyed::{Key, KeyedEntry, MessageName, Value, Versioned, size_of_entry};
use super::limits::{GROUP_BYTES, UNSETTLED_BYTES};
use super::message::Message;
use super::tally::{Count, Number, Sender, Tally};
use super::version::Version;

/// A state, and the operation that changed it last.
type Slot = (Versioned, Offset);

/// The entries of one stream.
#[derive(Debug, Default)]
struct Group {
    entries: PagedMap<Key, Slot>,
    /// Number of memberships or entries of the index that no mark covers.
    live: usize,
    /// Number of memberships or entries of the index, including those that are covered or are
    /// marks.
    named: usize,
    /// Number of marks.
    marks: usize,
    /// No membership and no data was set after this offset. A member's own message does not count.
    members_changed: Offset,
}

impl Group {
    /// Returns the version of the mark that covers memberships, or entries of the index.
    fn erased(&self, stream: &StreamKey) -> Option<Version> {
        let key = if stream.is_room() {
            Key::Members
        } else {
            Key::Rooms
        };
        let mark = (self.marks > 0).then(|| self.entries.get(&key))?;
        mark.map(|(state, _)| state.version)
    }

    fn has_tally(&self) -> bool {
        let tally = self.entries.get(&Key::Tally);
        tally.is_some_and(|(state, _)| !state.value.is_mark())
    }

    /// Returns the memory of the group itself. It is counted only if the group has memberships or
    /// entries of an index, because the size of any other entry already includes it.
    fn overhead(&self) -> usize {
        usize::from(self.named > 0) * GROUP_BYTES
    }
}

/// Returns true for a membership or an entry of an index that is in force. `erased` is the version
/// of the stream's mark "all members" or "all rooms".
fn is_live(state: &Versioned, erased: Option<Version>) -> bool {
    matches!(state.value, Value::Member(_) | Value::Indexed) && Some(state.version) > erased
}

/// Returns true for a change of a membership that the user's index is not known to have.
fn is_pending(state: &Versioned) -> bool {
    match &state.value {
        Value::Member(record) => record.is_pending,
        Value::Leaving => true,
        _ => false,
    }
}

/// Returns true for an entry that the mark "all members" or "all rooms" has ended, but that has not
/// been replaced by a mark of its own yet.
fn is_covered(state: &Versioned, erased: Option<Version>) -> bool {
    matches!(
        state.value,
        Value::Member(_) | Value::Leaving | Value::Indexed
    ) && Some(state.version) <= erased
}

/// Takes one mark out of [`KeyedEntries::mark_offsets`].
fn uncount(mark_offsets: &mut BTreeMap<Offset, usize>, at: Offset) {
    let count = mark_offsets.remove(&at).filter(|count| *count > 1);
    mark_offsets.extend(count.map(|count| (at, count - 1)));
}

/// The keyed entries of one copy, sorted by stream and key. They outlive the messages of their
/// streams.
#[derive(Debug, Default)]
pub(super) struct KeyedEntries {
    groups: BTreeMap<StreamKey, Group>,
    /// Sum of the sizes of entries and groups.
    bytes: usize,
    /// Number of entries that are marks.
    marks: usize,
    /// Number of marks at each offset.
    mark_offsets: BTreeMap<Offset, usize>,
    /// The memberships whose own state is pending.
    pending: BTreeSet<(StreamKey, Key)>,
    /// The streams whose mark "all members" or "all rooms" covers entries, each with the first
    /// covered key. The other covered entries are found on demand, so erasing a large room needs no
    /// list of its members.
    covering: BTreeMap<StreamKey, Key>,
    /// Rooms that have a tally, and neither members nor marks of members.
    idle: BTreeSet<StreamKey>,
    /// Number of rooms that have a tally.
    tallies: usize,
}

impl KeyedEntries {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the number of entries that are marks.
    pub fn marks(&self) -> usize {
        self.marks
    }

    /// Returns true if a room has a tally.
    pub fn has_tallies(&self) -> bool {
        self.tallies > 0
    }

    /// Returns the memory that the entries take, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes + self.pending.len() * UNSETTLED_BYTES
    }

    fn slot(&self, stream: &StreamKey, key: &Key) -> Option<&Slot> {
        self.groups.get(stream)?.entries.get(key)
    }

    pub fn get(&self, stream: &StreamKey, key: &Key) -> Option<&Versioned> {
        self.slot(stream, key).map(|(state, _)| state)
    }

    /// Returns the operation that changed an entry last, or 0 if there is no such entry.
    pub fn offset(&self, stream: &StreamKey, key: &Key) -> Offset {
        self.slot(stream, key).map_or(0, |(_, offset)| *offset)
    }

    /// Returns the number of a room's members, or of the rooms in an inbox's index.
    pub fn live(&self, stream: &StreamKey) -> usize {
        self.groups.get(stream).map_or(0, |group| group.live)
    }

    /// Returns the version of the mark "all members" of a room, or "all rooms" of an inbox.
    pub fn erased(&self, stream: &StreamKey) -> Option<Version> {
        self.groups.get(stream)?.erased(stream)
    }

    /// Returns an offset after which no membership of a room was set.
    pub fn members_changed(&self, room: &StreamKey) -> Offset {
        self.groups
            .get(room)
            .map_or(0, |group| group.members_changed)
    }

    /// Returns the memberships whose own state is pending. A mark "all members" may cover them,
    /// too.
    pub fn pending(&self) -> impl Iterator<Item = &(StreamKey, Key)> {
        self.pending.iter()
    }

    /// Returns the streams that have [covered](Self::covered) entries.
    pub fn covering(&self) -> impl Iterator<Item = &StreamKey> {
        self.covering.keys()
    }

    /// Returns the entries that a stream's mark "all members" or "all rooms" covers, without the
    /// [pending](Self::pending) ones.
    pub fn covered<'a>(&'a self, stream: &StreamKey) -> impl Iterator<Item = &'a Key> + use<'a> {
        let erased = self.erased(stream);
        let found = self.covering.get(stream).zip(self.groups.get(stream));
        let entries = found.into_iter().flat_map(|(first, group)| {
            let state = group.entries.get(first).map(|slot| (first, slot));
            let later = group.entries.after(Some(first));
            state
                .into_iter()
                .chain(later.map(|(key, slot)| (key, slot)))
        });
        let covered =
            entries.filter(move |(_, (state, _))| is_covered(state, erased) && !is_pending(state));
        covered.map(|(key, _)| key)
    }

    /// Returns the rooms that have a tally, and neither members nor marks of members.
    pub fn idle(&self) -> impl Iterator<Item = &StreamKey> {
        self.idle.iter()
    }

    /// Returns the streams that have entries, in their order.
    pub fn streams(&self) -> impl Iterator<Item = &StreamKey> {
        self.groups.keys()
    }

    /// Returns the entries of a stream with their offsets, from the first one or from the one that
    /// follows `after`.
    pub fn of(
        &self,
        stream: &StreamKey,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&Key, &Versioned, Offset)> + use<'_> {
        let entries = self
            .groups
            .get(stream)
            .map(|group| group.entries.after(after));
        entries
            .into_iter()
            .flatten()
            .map(|(key, (state, offset))| (key, state, *offset))
    }

    /// Returns the entries in their order, from the first one or from the one that follows `after`.
    pub fn after(
        &self,
        after: Option<&(StreamKey, Key)>,
    ) -> impl Iterator<Item = KeyedEntry> + use<'_> {
        let rest = after.and_then(|(stream, key)| {
            let (stream, group) = self.groups.get_key_value(stream)?;
            Some((stream, group.entries.after(Some(key))))
        });
        let start = after.map_or(Bound::Unbounded, |(stream, _)| Bound::Excluded(stream));
        let later = self.groups.range((start, Bound::Unbounded));
        let later = later.map(|(stream, group)| (stream, group.entries.after(None)));
        rest.into_iter().chain(later).flat_map(|(stream, entries)| {
            entries.map(|(key, (state, offset))| KeyedEntry {
                stream: stream.clone(),
                key: key.clone(),
                state: state.clone(),
                offset: *offset,
            })
        })
    }

    /// Adds an entry, or replaces the one with its key.
    pub fn set(&mut self, entry: KeyedEntry) {
        self.bytes += entry.size();
        let KeyedEntry {
            stream,
            key,
            state,
            offset,
        } = entry;
        let group = self.groups.entry(stream.clone()).or_default();
        let (erased, overhead) = (group.erased(&stream), group.overhead());
        let is_mark = state.value.is_mark();
        let (is_pending, is_covered) = (is_pending(&state), is_covered(&state, erased));
        group.live += usize::from(is_live(&state, erased));
        group.marks += usize::from(is_mark);
        self.tallies += usize::from(matches!(state.value, Value::Tally(_)));
        if is_mark {
            self.marks += 1;
            *self.mark_offsets.entry(offset).or_default() += 1;
        }
        if matches!(key, Key::Member(_) | Key::Members | Key::Data) {
            group.members_changed = group.members_changed.max(offset);
        }
        // The new state is counted above. Now subtract the state that it replaces.
        match group.entries.insert(key.clone(), (state, offset)) {
            None => group.named += usize::from(key.is_named()),
            Some((old, at)) => {
                self.bytes -= size_of_entry(&stream, &key, &old.value);
                self.tallies -= usize::from(matches!(old.value, Value::Tally(_)));
                group.live -= usize::from(is_live(&old, erased));
                if old.value.is_mark() {
                    group.marks -= 1;
                    self.marks -= 1;
                    uncount(&mut self.mark_offsets, at);
                }
            }
        }
        self.bytes += group.overhead() - overhead;
        // A new mark "all members" or "all rooms" can change which of all entries are live.
        if matches!(key, Key::Members | Key::Rooms) {
            return self.recount(&stream);
        }
        self.update_idle(&stream);
        // Keep `covering` at the first covered key.
        let first = self.covering.get(&stream);
        if is_covered && first.is_none_or(|first| key < *first) {
            self.covering.insert(stream.clone(), key.clone());
        } else if !is_covered && first == Some(&key) {
            self.find_covered(&stream, Some(&key));
        }
        if is_pending {
            self.pending.insert((stream, key));
        } else {
            self.pending.remove(&(stream, key));
        }
    }

    /// Updates `covering` with the first covered entry of a stream. The caller knows that there is
    /// none up to `after`.
    fn find_covered(&mut self, stream: &StreamKey, after: Option<&Key>) {
        let erased = self.erased(stream);
        let first = self
            .of(stream, after)
            .find(|(_, state, _)| is_covered(state, erased));
        match first.map(|(key, ..)| key.clone()) {
            Some(first) => self.covering.insert(stream.clone(), first),
            None => self.covering.remove(stream),
        };
    }

    /// Counts the live entries of a stream again, because its mark "all members" or "all rooms" has
    /// changed.
    fn recount(&mut self, stream: &StreamKey) {
        if let Some(group) = self.groups.get_mut(stream) {
            let (erased, entries) = (group.erased(stream), group.entries.after(None));
            group.live = entries
                .filter(|(_, (state, _))| is_live(state, erased))
                .count();
        }
        self.find_covered(stream, None);
    }

    fn update_idle(&mut self, stream: &StreamKey) {
        let group = self.groups.get(stream);
        if group.is_some_and(|group| group.named == 0 && group.has_tally()) {
            self.idle.insert(stream.clone());
        } else {
            self.idle.remove(stream);
        }
    }

    /// Changes a room's tally by the operation `at`, if it has one.
    pub fn change_tally(&mut self, room: &StreamKey, at: Offset, change: impl FnOnce(&mut Tally)) {
        let group = self.groups.get_mut(room);
        if let Some((state, offset)) = group.and_then(|group| group.entries.get_mut(&Key::Tally))
            && let Value::Tally(tally) = &mut state.value
        {
            self.bytes -= tally.size();
            change(Arc::make_mut(tally));
            self.bytes += tally.size();
            *offset = at;
        }
    }

    /// Records a member's own message, which the operation `at` appends.
    pub fn count_own(&mut self, room: &StreamKey, user: UserId, at: Offset, count: Count) {
        let group = self.groups.get_mut(room);
        if let Some((state, offset)) =
            group.and_then(|group| group.entries.get_mut(&Key::Member(user)))
            && let Value::Member(record) = &mut state.value
        {
            self.bytes -= record.details.size();
            if count.sender == Sender::CaughtUp {
                (record.read, record.count, record.has_read) = (at, count.number, true);
                record.details = record.details.between(count.number, Number::MAX);
            } else {
                record.details = record
                    .details
                    .with(|details| details.own.insert(count.number));
            }
            self.bytes += record.details.size();
            *offset = at;
        }
    }

    /// Returns true if a mark "all members" or "all rooms" still covers an entry. No marks may be
    /// forgotten then, because the entry would be in force again.
    pub fn has_covered(&self) -> bool {
        !self.covering.is_empty()
    }

    /// Returns the offset of the last mark that was set up to an offset.
    pub fn last_mark(&self, through: Offset) -> Option<Offset> {
        let mut offsets = self.mark_offsets.range(..=through);
        offsets.next_back().map(|(offset, _)| *offset)
    }

    /// Returns the marks of a stream's deleted messages, each with its version and offset.
    pub fn deleted(
        &self,
        stream: &StreamKey,
    ) -> impl Iterator<Item = (&MessageName, Version, Offset)> + use<'_> {
        let group = self.groups.get(stream).filter(|group| group.marks > 0);
        // `Key::Message` sorts last, so starting there skips the members.
        let entries = group.map(|group| {
            group
                .entries
                .after(Some(&Key::Message(MessageName::new("", ""))))
        });
        entries
            .into_iter()
            .flatten()
            .filter_map(|(key, (state, offset))| match key {
                Key::Message(name) => Some((name, state.version, *offset)),
                _ => None,
            })
    }

    /// Returns the streams that have the mark of a message which was deleted up to an offset.
    pub fn with_deletes(&self, through: Offset) -> impl Iterator<Item = &StreamKey> {
        self.with_marks()
            .filter(move |stream| self.deleted(stream).any(|(.., offset)| offset <= through))
    }

    /// Returns the streams that have marks.
    pub fn with_marks(&self) -> impl Iterator<Item = &StreamKey> {
        let marked = self.groups.iter().filter(|(_, group)| group.marks > 0);
        marked.map(|(stream, _)| stream)
    }

    /// Removes those marks of a stream for which `goes` is true. It gets the key, the version and
    /// the offset of each.
    pub fn remove_marks(
        &mut self,
        stream: &StreamKey,
        mut goes: impl FnMut(&Key, Version, Offset) -> bool,
    ) {
        let Some(group) = self.groups.get_mut(stream) else {
            return;
        };
        let (erased, overhead) = (group.erased(stream), group.overhead());
        group.entries.retain(|key, (state, offset)| {
            let goes = state.value.is_mark() && goes(key, state.version, *offset);
            if goes {
                self.bytes -= size_of_entry(stream, key, &state.value);
                self.marks -= 1;
                group.marks -= 1;
                group.named -= usize::from(key.is_named());
                uncount(&mut self.mark_offsets, *offset);
            }
            !goes
        });
        self.bytes -= overhead - group.overhead();
        let is_uncovered = erased != group.erased(stream);
        if group.entries.is_empty() {
            self.groups.remove(stream);
        }
        if is_uncovered {
            self.recount(stream);
        }
        self.update_idle(stream);
    }

    /// Returns true if a mark of its stream removes a message with this version.
    pub fn removes(&self, stream: &StreamKey, message: &Message, version: Version) -> bool {
        self.removes_from(stream, message.from(), version)
    }

    /// Like [`Self::removes`], for any message of this sender.
    pub fn removes_from(&self, stream: &StreamKey, sender: &str, version: Version) -> bool {
        let covers = |key: &Key| {
            let state = self.get(stream, key);
            state.is_some_and(|state| state.value.is_mark() && version <= state.version)
        };
        let of_sender = || UserId::new(sender).map(Key::MessagesFrom);
        self.marks > 0 && (covers(&Key::Messages) || of_sender().is_ok_and(|key| covers(&key)))
    }
}
