//! Storage for a replica's rows, with counters and indexes that serve frequent queries without a
//! scan.
//!
//! A stream's *erasure tombstone* is [`Key::Members`] in a room, or [`Key::Rooms`] in an inbox. It
//! *covers* the memberships or room index entries up to its version, until each is replaced by a
//! tombstone of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use ringpost_common::id::RoomName;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_common::util::paged_map::PagedMap;
use ringpost_replication::Offset;

use crate::model::limits::{Author, DETAILS_BYTES, GROUP_BYTES, UNSETTLED_BYTES};
use crate::model::{
    Budget, Count, FeedEvent, Key, Membership, MembershipRecord, Message, MessageName,
    MessageRecord, Reactions, Recount, Row, Sender, TableKey, Tally, Usage, Value, Version,
    Versioned, membership, record, size_of_row,
};

/// A row's state, and the offset of the last operation that changed it.
type Slot = (Versioned, Offset);

/// The rows of one stream.
#[derive(Debug, Default)]
struct Group {
    entries: PagedMap<Key, Slot>,
    /// Number of memberships or room index entries that no tombstone covers.
    live: usize,
    /// Number of memberships or room index entries, including covered ones and tombstones.
    named: usize,
    tombstone_count: usize,
    /// See [`Rows::members_changed`].
    members_changed: Offset,
}

impl Group {
    /// Returns the version of the erasure tombstone.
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

    /// Returns the size of the group itself, in bytes. It is charged only if the group has
    /// memberships or room index entries, because the size of any other row already includes it.
    fn overhead(&self) -> usize {
        if self.named > 0 { GROUP_BYTES } else { 0 }
    }
}

/// Returns whether a row is an active membership or room index entry. `erased` is the version of
/// the stream's erasure tombstone.
fn is_live(state: &Versioned, erased: Option<Version>) -> bool {
    matches!(state.value, Value::Member(_) | Value::Indexed(_)) && Some(state.version) > erased
}

/// Returns whether a row is a membership change that the user's room index has yet to confirm.
fn is_pending(state: &Versioned) -> bool {
    match &state.value {
        Value::Member(record) => record.is_pending,
        Value::Leaving => true,
        _ => false,
    }
}

/// Returns whether the erasure tombstone covers a row that is not yet a tombstone itself.
fn is_covered(state: &Versioned, erased: Option<Version>) -> bool {
    matches!(
        state.value,
        Value::Member(_) | Value::Leaving | Value::Indexed(_)
    ) && Some(state.version) <= erased
}

/// Decrements the count for `at` in [`Rows::tombstone_offsets`].
fn uncount(tombstone_offsets: &mut BTreeMap<Offset, usize>, at: Offset) {
    let count = tombstone_offsets.remove(&at).filter(|count| *count > 1);
    tombstone_offsets.extend(count.map(|count| (at, count - 1)));
}

/// A replica's rows, sorted by stream and key. They outlive their streams' messages.
#[derive(Debug)]
pub struct Rows {
    groups: BTreeMap<StreamKey, Group>,
    /// Total size of the rows and groups.
    bytes: usize,
    tombstone_count: usize,
    /// Number of tombstones at each offset.
    tombstone_offsets: BTreeMap<Offset, usize>,
    /// The membership changes that room indexes have yet to confirm.
    pending: BTreeSet<(StreamKey, Key)>,
    /// The first covered key in each stream that has covered rows. The others are found on demand,
    /// so erasing a large room does not need a list of its members.
    covering: BTreeMap<StreamKey, Key>,
    /// Number of rooms that have a tally.
    tallies: usize,
    budget: Arc<Budget>,
}

impl Rows {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            groups: BTreeMap::new(),
            bytes: 0,
            tombstone_count: 0,
            tombstone_offsets: BTreeMap::new(),
            pending: BTreeSet::new(),
            covering: BTreeMap::new(),
            tallies: 0,
            budget: Arc::clone(budget),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn tombstone_count(&self) -> usize {
        self.tombstone_count
    }

    /// Returns the number of rooms that have a tally.
    pub fn tally_count(&self) -> usize {
        self.tallies
    }

    /// Returns the rooms that have a tally, sorted.
    pub fn with_tallies(&self) -> impl Iterator<Item = &StreamKey> {
        let groups = self
            .groups
            .iter()
            .filter(|(key, group)| key.is_room() && group.has_tally());
        groups.map(|(room, _)| room)
    }

    /// Like [`Self::with_tallies`], starting at `first`.
    pub fn with_tallies_from(&self, first: &RoomName) -> impl Iterator<Item = &RoomName> + use<'_> {
        let groups = self.groups.range(StreamKey::Room(first.clone())..);
        groups.filter_map(|(stream, group)| match stream {
            StreamKey::Room(room) if group.has_tally() => Some(room),
            _ => None,
        })
    }

    /// Returns whether any room has a tally.
    pub fn has_tallies(&self) -> bool {
        self.tallies > 0
    }

    fn bytes(&self) -> usize {
        self.bytes + self.pending.len() * UNSETTLED_BYTES
    }

    fn slot(&self, stream: &StreamKey, key: &Key) -> Option<&Slot> {
        self.groups.get(stream)?.entries.get(key)
    }

    pub fn get(&self, stream: &StreamKey, key: &Key) -> Option<&Versioned> {
        self.slot(stream, key).map(|(state, _)| state)
    }

    /// Returns the offset of the last operation that changed a row, or 0 if there is no such row.
    pub fn offset(&self, stream: &StreamKey, key: &Key) -> Offset {
        self.slot(stream, key).map_or(0, |(_, offset)| *offset)
    }

    /// Returns the number of members in a room, or of rooms in an inbox's room index.
    pub fn live(&self, stream: &StreamKey) -> usize {
        self.groups.get(stream).map_or(0, |group| group.live)
    }

    /// Returns whether a room has [pending](Self::pending) or [covered](Self::covered) rows.
    pub fn is_repairing(&self, room: &StreamKey) -> bool {
        let mut pending = self.pending.range((room.clone(), Key::Messages)..);
        pending.next().is_some_and(|(stream, _)| stream == room) || self.covering.contains_key(room)
    }

    /// Returns the version of a stream's [`Key::Members`] or [`Key::Rooms`] tombstone.
    pub fn erased(&self, stream: &StreamKey) -> Option<Version> {
        self.groups.get(stream)?.erased(stream)
    }

    /// Returns an offset after which none of a room's memberships or table rows have changed,
    /// except through a member's own messages.
    pub fn members_changed(&self, room: &StreamKey) -> Offset {
        self.groups
            .get(room)
            .map_or(0, |group| group.members_changed)
    }

    /// Returns the membership changes that room indexes have yet to confirm, including those that
    /// an erasure tombstone covers.
    pub fn pending(&self) -> impl Iterator<Item = &(StreamKey, Key)> {
        self.pending.iter()
    }

    /// Returns the streams that have [covered](Self::covered) rows.
    pub fn covering(&self) -> impl Iterator<Item = &StreamKey> {
        self.covering.keys()
    }

    /// Returns the rows that a stream's erasure tombstone covers, except [pending](Self::pending)
    /// ones.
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

    /// Returns the streams that have rows, sorted.
    pub fn streams(&self) -> impl Iterator<Item = &StreamKey> {
        self.groups.keys()
    }

    /// Returns a stream's rows with their offsets, sorted by key and starting after `after`.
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

    /// Returns all rows, sorted by stream and key and starting after `after`.
    pub fn after(&self, after: Option<&(StreamKey, Key)>) -> impl Iterator<Item = Row> + use<'_> {
        let rest = after.and_then(|(stream, key)| {
            let (stream, group) = self.groups.get_key_value(stream)?;
            Some((stream, group.entries.after(Some(key))))
        });
        let start = after.map_or(Bound::Unbounded, |(stream, _)| Bound::Excluded(stream));
        let later = self.groups.range((start, Bound::Unbounded));
        let later = later.map(|(stream, group)| (stream, group.entries.after(None)));
        rest.into_iter().chain(later).flat_map(|(stream, entries)| {
            entries.map(|(key, (state, offset))| Row {
                stream: stream.clone(),
                key: key.clone(),
                state: state.clone(),
                offset: *offset,
            })
        })
    }

    /// Inserts or replaces a row. The caller must update the budget.
    fn insert(&mut self, entry: Row) {
        self.bytes += entry.size();
        let Row {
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
        if matches!(key, Key::Member(_) | Key::Members | Key::Table(_)) {
            group.members_changed = group.members_changed.max(offset);
        } else if let Value::Tally(tally) = &state.value {
            group.members_changed = group.members_changed.max(tally.members_changed);
        }
        // The new state is counted above. Now subtract the state that it replaces.
        match group.entries.insert(key.clone(), (state, offset)) {
            None => group.named += usize::from(key.is_named()),
            Some((old, at)) => {
                self.bytes -= size_of_row(&stream, &key, &old.value);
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
        // A new erasure tombstone can change whether any row in the stream is live.
        if matches!(key, Key::Members | Key::Rooms) {
            return self.recount(&stream);
        }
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

    /// Sets `covering` to a stream's first covered row. There must be none at or before `after`.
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

    /// Recounts a stream's live rows after its erasure tombstone has changed.
    fn recount(&mut self, stream: &StreamKey) {
        if let Some(group) = self.groups.get_mut(stream) {
            let erased = group.erased(stream);
            let entries = group.entries.after(None);
            group.live = entries
                .filter(|(_, (state, _))| is_live(state, erased))
                .count();
            debug_assert!(group.live <= group.named);
        }
        self.find_covered(stream, None);
    }

    /// Modifies a room's tally, if it has one. `at` is the offset of the operation.
    fn change_tally(&mut self, room: &StreamKey, at: Offset, change: impl FnOnce(&mut Tally)) {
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

    /// Updates a membership for the member's own message at offset `at`.
    fn count_own(&mut self, room: &StreamKey, user: UserId, at: Offset, count: Count) {
        let group = self.groups.get_mut(room);
        if let Some((state, offset)) =
            group.and_then(|group| group.entries.get_mut(&Key::Member(user)))
            && let Value::Member(record) = &mut state.value
        {
            self.bytes -= record.details.size();
            record.count_own(at, count);
            self.bytes += record.details.size();
            *offset = at;
        }
    }

    /// Returns whether an erasure tombstone still covers any row. If so, tombstones must not
    /// expire, because that would resurrect the row.
    pub fn has_covered(&self) -> bool {
        !self.covering.is_empty()
    }

    /// Returns the offset of the last tombstone written at or before `through`.
    pub fn last_tombstone(&self, through: Offset) -> Option<Offset> {
        let mut offsets = self.tombstone_offsets.range(..=through);
        offsets.next_back().map(|(offset, _)| *offset)
    }

    /// Returns the name, version and offset of each delete tombstone in a stream.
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

    /// Returns the streams that have a delete tombstone written at or before `through`.
    pub fn with_deletes(&self, through: Offset) -> impl Iterator<Item = &StreamKey> {
        self.with_tombstones()
            .filter(move |stream| self.deleted(stream).any(|(.., offset)| offset <= through))
    }

    pub fn with_tombstones(&self) -> impl Iterator<Item = &StreamKey> {
        let groups = self
            .groups
            .iter()
            .filter(|(_, group)| group.tombstone_count > 0);
        groups.map(|(stream, _)| stream)
    }

    /// Removes the tombstones in a stream that match `should_remove`. The caller must update the
    /// budget.
    fn drop_tombstones(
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
                self.bytes -= size_of_row(stream, key, &state.value);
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
    }

    /// Returns whether a tombstone in `stream` removes a message with this version.
    pub fn removes(&self, stream: &StreamKey, message: &Message, version: Version) -> bool {
        self.removes_from(stream, message.from(), version)
    }

    /// Like [`Self::removes`], but for any message from `sender`.
    pub fn removes_from(&self, stream: &StreamKey, sender: &str, version: Version) -> bool {
        let covers = |key: &Key| {
            let state = self.get(stream, key);
            state.is_some_and(|state| state.value.is_tombstone() && version <= state.version)
        };
        let sender_key = || UserId::new(sender).map(Key::MessagesFrom);
        self.tombstone_count > 0
            && (covers(&Key::Messages) || sender_key().is_ok_and(|key| covers(&key)))
    }

    /// Returns the rows of all [tables](crate::Table) in a stream, without tombstones.
    pub fn table_rows<'a>(
        &'a self,
        stream: &StreamKey,
    ) -> impl Iterator<Item = (&'a Key, &'a Versioned)> + use<'a> {
        let rows = self.of(stream, Some(&Key::Table(TableKey::before(""))));
        let rows = rows.take_while(|(key, ..)| matches!(key, Key::Table(_)));
        rows.filter_map(|(key, state, _)| (!state.value.is_tombstone()).then_some((key, state)))
    }

    /// Returns the number of rows that a table has in a stream.
    pub fn count(&self, stream: &StreamKey, table: &str) -> usize {
        let rows = self.of(stream, Some(&Key::Table(TableKey::before(table))));
        rows.take_while(|(key, ..)| matches!(key, Key::Table(key) if key.table() == table))
            .filter(|(_, state, _)| !state.value.is_tombstone())
            .count()
    }

    // ---- Conversations --------------------------------------------------------------------------

    /// Returns a room's tally, which is created when the first member is added.
    pub fn tally(&self, room: &StreamKey) -> Option<&Tally> {
        match &self.get(room, &Key::Tally)?.value {
            Value::Tally(tally) => Some(tally),
            _ => None,
        }
    }

    /// Returns whether a stream is a conversation, which is a room that has a tally.
    pub fn is_conversation(&self, key: &StreamKey) -> bool {
        key.is_room() && self.tally(key).is_some()
    }

    /// Returns a membership, which may not be committed yet.
    pub fn member(&self, room: &StreamKey, user: &UserId) -> Option<Membership> {
        let state = self.get(room, &Key::Member(user.clone()));
        membership(state, self.erased(room))
    }

    pub fn member_record(
        &self,
        room: &StreamKey,
        key: &Key,
    ) -> Option<(&MembershipRecord, Version)> {
        record(self.get(room, key), self.erased(room))
    }

    /// Returns whether there may be [pending](Self::pending) or [covered](Self::covered) rows,
    /// committed or not. This takes constant time.
    pub fn needs_repair(&self) -> bool {
        self.pending().next().is_some() || self.covering().next().is_some()
    }

    // ---- Redaction ------------------------------------------------------------------------------

    /// Returns whether a new tombstone with the key `removal` would supersede a delete tombstone.
    pub fn replaces_tombstones(&self, stream: &StreamKey, removal: &Key) -> bool {
        self.deleted(stream)
            .any(|(name, ..)| removal.applies_to_sender(name.sender()))
    }

    /// Returns the offset of the tombstone at `key`, if it covers `record`.
    fn covering_tombstone_offset(
        &self,
        stream: &StreamKey,
        key: &Key,
        record: &MessageRecord,
    ) -> Option<Offset> {
        let tombstone = self.get(stream, key)?;
        (record.version <= tombstone.version).then(|| self.offset(stream, key))
    }

    /// Returns the offset of the earliest tombstone in `stream` that removes or deletes `record`.
    pub(crate) fn erased_at(&self, stream: &StreamKey, record: &MessageRecord) -> Option<Offset> {
        if self.tombstone_count() == 0 {
            return None;
        }
        let message = &record.message;
        let keys = [
            Key::Messages,
            Key::MessagesFrom(message.sender()),
            Key::Message(MessageName::new(message.from(), message.id())),
        ];
        keys.iter()
            .filter_map(|key| self.covering_tombstone_offset(stream, key, record))
            .min()
    }

    /// Returns an event without the text and reactions that this replica's tombstones cover.
    pub(crate) fn redacted(&self, event: &Arc<FeedEvent>) -> Arc<FeedEvent> {
        let (stream, Some(record)) = (
            &event.stream,
            event.record().filter(|_| self.tombstone_count() > 0),
        ) else {
            return Arc::clone(event);
        };
        if self.erased_at(stream, record).is_some() {
            return event.without_text();
        }
        let reactions = self.visible_reactions(stream, &record.reactions, |_, _| false);
        let is_erased = |cause: &Message| self.removes(stream, cause, record.revision);
        let has_erased_cause = record.cause.as_ref().is_some_and(is_erased);
        if reactions.size() == record.reactions.size() && !has_erased_cause {
            return Arc::clone(event);
        }
        Arc::new(event.with_record(|record| {
            record.reactions = reactions;
            if has_erased_cause {
                record.remove_cause();
            }
        }))
    }

    /// Returns the reactions that no tombstone covers. `is_erased` checks the tombstones in other
    /// partitions.
    pub(crate) fn visible_reactions(
        &self,
        stream: &StreamKey,
        all: &Reactions,
        is_erased: impl Fn(&str, Version) -> bool,
    ) -> Reactions {
        all.without(|reaction| {
            let user = reaction.user.as_str();
            let version = reaction.stamp.version;
            self.removes_from(stream, user, version) || is_erased(user, version)
        })
    }

    /// Strips the text from a restored or archived message if this replica has its delete
    /// tombstone.
    pub(crate) fn unless_deleted(
        &self,
        key: &StreamKey,
        message: Message,
        version: Version,
    ) -> Message {
        let name = || Key::Message(MessageName::new(message.from(), message.id()));
        let tombstone = (self.tombstone_count() > 0).then(|| self.get(key, &name()));
        if tombstone
            .flatten()
            .is_some_and(|tombstone| version <= tombstone.version)
        {
            message.deleted()
        } else {
            message
        }
    }

    // ---- Writes ---------------------------------------------------------------------------------

    /// Inserts or replaces a row, and updates the budget.
    pub(super) fn set(&mut self, entry: Row) {
        // A restore can deliver a delete tombstone after a broader tombstone that removes the same
        // message. In the opposite order, the broader one would have superseded it. Skip it, so
        // that both orders produce the same state.
        if let Key::Message(name) = &entry.key
            && self.removes_from(&entry.stream, name.sender(), entry.state.version)
        {
            return;
        }
        if let Some((author, usage)) = charge_of(&entry.stream, &entry.key, &entry.state.value) {
            self.budget.charge(author, Usage::NONE, usage);
        }
        if let Some(before) = self.get(&entry.stream, &entry.key) {
            refund(&self.budget, &entry.stream, &entry.key, &before.value);
        }
        let is_removal = matches!(entry.key, Key::Messages | Key::MessagesFrom(_));
        let removal = (is_removal && entry.state.value.is_tombstone())
            .then(|| (entry.stream.clone(), entry.key.clone(), entry.state.version));

        self.accounted(|rows| rows.insert(entry));

        // A removal supersedes the delete tombstones that it covers. Do this here rather than in
        // `State::remove_covered`, so that it also happens when the removal arrives in a chunk.
        if let Some((stream, removal, through)) = removal {
            let is_covered = |name: &MessageName, version| {
                version <= through && removal.applies_to_sender(name.sender())
            };
            if self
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

    /// Applies the [`Count`] of the new message at offset `at`.
    pub(super) fn apply_count(
        &mut self,
        room: &StreamKey,
        at: Offset,
        message: &Message,
        count: Count,
    ) {
        if count.number == 0 || self.is_empty() {
            return;
        }
        self.change_tally(room, at, |tally| {
            (tally.number, tally.offset) = (count.number, at);
        });
        if count.sender != Sender::Unchanged {
            self.accounted(|rows| rows.count_own(room, message.sender(), at, count));
        }
    }

    /// Applies [`Operation::Recount`](crate::Operation::Recount).
    pub(super) fn apply_recount(&mut self, room: &StreamKey, at: Offset, recount: &Recount) {
        self.accounted(|rows| rows.change_tally(room, at, |tally| tally.recount(recount)));
    }

    /// Like [`Self::drop_tombstones`], but also updates the budget.
    pub(super) fn remove_tombstones(
        &mut self,
        stream: &StreamKey,
        should_remove: impl Fn(&Key, Version, Offset) -> bool,
    ) {
        let budget = Arc::clone(&self.budget);
        self.accounted(|rows| {
            rows.drop_tombstones(stream, |key, version, offset| {
                let should_remove = should_remove(key, version, offset);
                if should_remove {
                    refund(&budget, stream, key, &Value::Removed);
                }
                should_remove
            });
        });
    }

    /// Drops a room from a user's index, without leaving a tombstone.
    pub(super) fn drop_index_entry(&mut self, inbox: &StreamKey, room: &RoomName) {
        let key = Key::Room(room.clone());
        if let Some((state, offset)) = self.slot(inbox, &key) {
            // Going through a tombstone keeps the counters and indexes in one place.
            let state = Versioned::removed(state.version);
            self.set(Row {
                stream: inbox.clone(),
                key: key.clone(),
                state,
                offset: *offset,
            });
            self.remove_tombstones(inbox, |other, _, _| *other == key);
        }
    }

    /// Drops all of a stream's rows, without leaving tombstones.
    pub(super) fn drop_stream(&mut self, stream: &StreamKey) {
        let Some(group) = self.groups.remove(stream) else {
            return;
        };
        self.accounted(|rows| {
            for (key, (state, offset)) in group.entries.after(None) {
                refund(&rows.budget, stream, key, &state.value);
                rows.bytes -= size_of_row(stream, key, &state.value);
                if state.value.is_tombstone() {
                    uncount(&mut rows.tombstone_offsets, *offset);
                } else if is_pending(state) {
                    rows.pending.remove(&(stream.clone(), key.clone()));
                }
            }
            rows.bytes -= group.overhead();
        });
        self.tombstone_count -= group.tombstone_count;
        self.tallies -= usize::from(group.has_tally());
        self.covering.remove(stream);
    }

    /// Runs `change`, and updates the node's memory usage.
    fn accounted(&mut self, change: impl FnOnce(&mut Self)) {
        let before = Usage::pinned(self.bytes());
        change(self);
        self.budget.replace(before, Usage::pinned(self.bytes()));
    }
}

impl Drop for Rows {
    fn drop(&mut self) {
        while let Some(stream) = self.groups.keys().next().cloned() {
            self.drop_stream(&stream);
        }
        let is_balanced = self.bytes() == 0 && self.tombstone_offsets.is_empty();
        debug_assert!(
            is_balanced || std::thread::panicking(),
            "the accounting has drifted"
        );
    }
}

/// Returns the user who is charged for a row, and the amount. Other rows count only toward the
/// node's total, because a backend controls how many there are.
fn charge_of(stream: &StreamKey, key: &Key, value: &Value) -> Option<(Author, Usage)> {
    let (user, bytes) = match (key, value) {
        (Key::Table(_), _) if !stream.is_room() => {
            (stream.as_str(), size_of_row(stream, key, value))
        }
        (Key::Message(name), _) => (name.sender(), size_of_row(stream, key, value)),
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

/// Refunds the user who is charged for a row, if any.
fn refund(budget: &Budget, stream: &StreamKey, key: &Key, value: &Value) {
    if let Some((author, usage)) = charge_of(stream, key, value) {
        budget.charge(author, usage, Usage::NONE);
    }
}
