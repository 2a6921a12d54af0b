//! Storage for a replica's keyed entries, with counters and indexes that serve frequent queries
//! without a scan.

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
    /// Number of memberships or entries of the index that no tombstone covers.
    live: usize,
    /// Number of memberships or entries of the index, including those that are covered or are
    /// tombstones.
    named: usize,
    /// Number of tombstones.
    tombstone_count: usize,
    /// No membership and no data was set after this offset. A member's own message does not count.
    members_changed: Offset,
}

impl Group {
    /// Returns the version of the tombstone that covers memberships, or entries of the index.
    fn erased(&self, stream: &StreamKey) -> Option<Version> {
        let key = if stream.is_room() {
            Key::Members
        } else {
            Key::Rooms
        };
        let tombstone = (self.tombstone_count > 0).then(|| self.entries.get(&key))?;
        tombstone.map(|(state, _)| state.version)
    }

    fn has_tally(&self) -> bool {
        let tally = self.entries.get(&Key::Tally);
        tally.is_some_and(|(state, _)| !state.value.is_tombstone())
    }

    /// Returns the memory of the group itself. It is counted only if the group has memberships or
    /// entries of an index, because the size of any other entry already includes it.
    fn overhead(&self) -> usize {
        if self.named > 0 { GROUP_BYTES } else { 0 }
    }
}

/// Returns true for a membership or an entry of an index that is in force. `erased` is the version
/// of the stream's tombstone "all members" or "all rooms".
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

/// Returns true for an entry that the tombstone "all members" or "all rooms" has ended, but that
/// has not been replaced by a tombstone of its own yet.
fn is_covered(state: &Versioned, erased: Option<Version>) -> bool {
    matches!(
        state.value,
        Value::Member(_) | Value::Leaving | Value::Indexed
    ) && Some(state.version) <= erased
}

/// Takes one tombstone out of [`KeyedEntries::tombstone_offsets`].
fn uncount(tombstone_offsets: &mut BTreeMap<Offset, usize>, at: Offset) {
    let count = tombstone_offsets.remove(&at).filter(|count| *count > 1);
    tombstone_offsets.extend(count.map(|count| (at, count - 1)));
}

/// The keyed entries of one replica, sorted by stream and key. They outlive the messages of their
/// streams.
#[derive(Debug, Default)]
pub(super) struct KeyedEntries {
    groups: BTreeMap<StreamKey, Group>,
    /// Sum of the sizes of entries and groups.
    bytes: usize,
    /// Number of entries that are tombstones.
    tombstone_count: usize,
    /// Number of tombstones at each offset.
    tombstone_offsets: BTreeMap<Offset, usize>,
    /// The memberships whose own state is pending.
    pending: BTreeSet<(StreamKey, Key)>,
    /// The streams whose tombstone "all members" or "all rooms" covers entries, each with the first
    /// covered key. The other covered entries are found on demand, so erasing a large room needs no
    /// list of its members.
    covering: BTreeMap<StreamKey, Key>,
    /// Rooms that have a tally, and neither members nor tombstones of members.
    idle: BTreeSet<StreamKey>,
    /// Number of rooms that have a tally.
    tallies: usize,
}

impl KeyedEntries {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the number of entries that are tombstones.
    pub fn tombstone_count(&self) -> usize {
        self.tombstone_count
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

    /// Returns the version of the tombstone "all members" of a room, or "all rooms" of an inbox.
    pub fn erased(&self, stream: &StreamKey) -> Option<Version> {
        self.groups.get(stream)?.erased(stream)
    }

    /// Returns an offset after which no membership of a room was set.
    pub fn members_changed(&self, room: &StreamKey) -> Offset {
        self.groups
            .get(room)
            .map_or(0, |group| group.members_changed)
    }

    /// Returns the memberships whose own state is pending. A tombstone "all members" may cover
    /// them, too.
    pub fn pending(&self) -> impl Iterator<Item = &(StreamKey, Key)> {
        self.pending.iter()
    }

    /// Returns the streams that have [covered](Self::covered) entries.
    pub fn covering(&self) -> impl Iterator<Item = &StreamKey> {
        self.covering.keys()
    }

    /// Returns the entries that a stream's tombstone "all members" or "all rooms" covers, without
    /// the [pending](Self::pending) ones.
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

    /// Returns the rooms that have a tally, and neither members nor tombstones of members.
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
        let erased = group.erased(&stream);
        let overhead = group.overhead();
        let is_tombstone = state.value.is_tombstone();
        let is_pending = is_pending(&state);
        let is_covered = is_covered(&state, erased);
        group.live += usize::from(is_live(&state, erased));
        group.tombstone_count += usize::from(is_tombstone);
        self.tallies += usize::from(matches!(state.value, Value::Tally(_)));
        if is_tombstone {
            self.tombstone_count += 1;
            *self.tombstone_offsets.entry(offset).or_default() += 1;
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
                if old.value.is_tombstone() {
                    group.tombstone_count -= 1;
                    self.tombstone_count -= 1;
                    uncount(&mut self.tombstone_offsets, at);
                }
            }
        }
        self.bytes += group.overhead() - overhead;
        // A new tombstone "all members" or "all rooms" can change which of all entries are live.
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

    /// Counts the live entries of a stream again, because its tombstone "all members" or "all
    /// rooms" has changed.
    fn recount(&mut self, stream: &StreamKey) {
        if let Some(group) = self.groups.get_mut(stream) {
            let erased = group.erased(stream);
            let entries = group.entries.after(None);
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

    /// Returns true if a tombstone "all members" or "all rooms" still covers an entry. No
    /// tombstones may be expired then, because the entry would be in force again.
    pub fn has_covered(&self) -> bool {
        !self.covering.is_empty()
    }

    /// Returns the offset of the last tombstone that was set up to an offset.
    pub fn last_tombstone(&self, through: Offset) -> Option<Offset> {
        let mut offsets = self.tombstone_offsets.range(..=through);
        offsets.next_back().map(|(offset, _)| *offset)
    }

    /// Returns the tombstones of a stream's deleted messages, each with its version and offset.
    pub fn deleted(
        &self,
        stream: &StreamKey,
    ) -> impl Iterator<Item = (&MessageName, Version, Offset)> + use<'_> {
        let group = self
            .groups
            .get(stream)
            .filter(|group| group.tombstone_count > 0);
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

    /// Returns the streams that have the tombstone of a message which was deleted up to an offset.
    pub fn with_deletes(&self, through: Offset) -> impl Iterator<Item = &StreamKey> {
        self.with_tombstones()
            .filter(move |stream| self.deleted(stream).any(|(.., offset)| offset <= through))
    }

    /// Returns the streams that have tombstones.
    pub fn with_tombstones(&self) -> impl Iterator<Item = &StreamKey> {
        let groups = self
            .groups
            .iter()
            .filter(|(_, group)| group.tombstone_count > 0);
        groups.map(|(stream, _)| stream)
    }

    /// Removes those tombstones of a stream for which `should_remove` is true. It gets the key, the
    /// version and the offset of each.
    pub fn remove_tombstones(
        &mut self,
        stream: &StreamKey,
        mut should_remove: impl FnMut(&Key, Version, Offset) -> bool,
    ) {
        let Some(group) = self.groups.get_mut(stream) else {
            return;
        };
        let erased = group.erased(stream);
        let overhead = group.overhead();
        group.entries.retain(|key, (state, offset)| {
            let should_remove =
                state.value.is_tombstone() && should_remove(key, state.version, *offset);
            if should_remove {
                self.bytes -= size_of_entry(stream, key, &state.value);
                self.tombstone_count -= 1;
                group.tombstone_count -= 1;
                group.named -= usize::from(key.is_named());
                uncount(&mut self.tombstone_offsets, *offset);
            }
            !should_remove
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

    /// Returns true if a tombstone of its stream removes a message with this version.
    pub fn removes(&self, stream: &StreamKey, message: &Message, version: Version) -> bool {
        self.removes_from(stream, message.from(), version)
    }

    /// Like [`Self::removes`], for any message of this sender.
    pub fn removes_from(&self, stream: &StreamKey, sender: &str, version: Version) -> bool {
        let covers = |key: &Key| {
            let state = self.get(stream, key);
            state.is_some_and(|state| state.value.is_tombstone() && version <= state.version)
        };
        let sender_key = || UserId::new(sender).map(Key::MessagesFrom);
        self.tombstone_count > 0
            && (covers(&Key::Messages) || sender_key().is_ok_and(|key| covers(&key)))
    }
}
