//! Room memberships, read positions, and each user's room index. See "Members" in
//! `docs/concepts/data-model.md`.
//!
//! A membership is a keyed entry of the room, mirrored by an index entry in the user's inbox. The
//! two are usually in different partitions, so a membership change stays *pending* until the index
//! is known to have it. Removing a member leaves a tombstone, even if the owner knows of no such
//! member.
//!
//! - A send updates only the sender's membership, in the same operation that appends the message
//!   and advances the tally.
//! - A read is translated like an acknowledgment: it covers the longest prefix of messages that the
//!   client can have seen at its position.
//! - Erasing a room writes the "all messages" and "all members" tombstones. Each covered membership
//!   ends immediately, but remains a pending removal until the user's index has it. None of the
//!   partition's tombstones expire in the meantime.
//! - A room drops its tally along with its last member tombstone. If data loss removes the tally
//!   but leaves members, the new owner starts a new tally.

use std::sync::Arc;

use ringpost_base::id::{RoomName, StreamKey, UserId};

use super::history::Offset;
use super::keyed::{Key, Value, Versioned};
use super::limits::StreamLimits;
use super::log::PartitionLog;
use super::member::{
    Details, Grant, IndexChange, Membership, MembershipRecord, Permissions, SendCondition,
};
use super::message::Message;
use super::operation::Operation;
use super::stream::Entry;
use super::tally::{self, Count, Milestone, Number, Recount, Run, Sender, Tally};
use super::version::Version;

impl Milestone {
    /// Returns the milestone for the messages before a stored one. `newest` is at least the version
    /// of all those messages.
    pub(super) fn before(entry: &Entry, newest: Version) -> Self {
        // A restored message proves less about those before it. They may be newer, and if they were
        // not restored, they got their numbers by this very operation.
        let is_restored = entry.is_restored();
        Self {
            number: entry.number.saturating_sub(1),
            offset: entry.offset - Offset::from(!is_restored),
            newest: if is_restored { newest } else { entry.version },
        }
    }
}

impl MembershipRecord {
    fn shown(&self, version: Version) -> Membership {
        Membership {
            version,
            permissions: self.permissions,
            since: self.since,
            hides_history: self.hides_history,
            read: self.read,
        }
    }

    pub(super) fn at(self, version: Version) -> Versioned {
        let value = Value::Member(self);
        Versioned { version, value }
    }
}

/// Returns the membership in the state of a [`Key::Member`], unless the room was erased at or after
/// its version.
pub fn membership(state: Option<&Versioned>, erased: Option<Version>) -> Option<Membership> {
    record(state, erased).map(|(record, version)| record.shown(version))
}

/// Like [`membership`], but returns the stored record and its version.
pub fn record(
    state: Option<&Versioned>,
    erased: Option<Version>,
) -> Option<(&MembershipRecord, Version)> {
    let state = state.filter(|state| Some(state.version) > erased)?;
    match &state.value {
        Value::Member(record) => Some((record, state.version)),
        _ => None,
    }
}

impl PartitionLog {
    /// Returns the tally of a room, which it has from its first member on.
    pub fn tally(&self, room: &StreamKey) -> Option<&Tally> {
        match &self.keyed(room, &Key::Tally)?.value {
            Value::Tally(tally) => Some(tally),
            _ => None,
        }
    }

    /// Returns true for a room that has the limits of a conversation.
    pub fn is_conversation(&self, key: &StreamKey) -> bool {
        let awaits_members = || self.tally(key).is_some_and(|tally| tally.awaits_members);
        key.is_room() && (self.keyed.live(key) > 0 || awaits_members())
    }

    /// Returns the number of a room's members, or of the rooms in an inbox's index. Uncommitted
    /// changes count.
    pub fn count_live(&self, key: &StreamKey) -> usize {
        self.keyed.live(key)
    }

    /// Returns the version of the tombstone "all members" of a room, or "all rooms" of an inbox.
    pub fn erased(&self, key: &StreamKey) -> Option<Version> {
        self.keyed.erased(key)
    }

    /// Returns a membership, also one that is not committed.
    pub fn member(&self, room: &StreamKey, user: &UserId) -> Option<Membership> {
        let state = self.keyed(room, &Key::Member(user.clone()));
        membership(state, self.erased(room))
    }

    /// Returns whether the `sender` of a message meets its condition. Uncommitted changes count. If
    /// the replica has neither the membership nor a tombstone of its removal, it may have lost the
    /// membership, so the message is not rejected.
    pub fn meets_condition(
        &self,
        room: &StreamKey,
        sender: impl FnOnce() -> UserId,
        condition: SendCondition,
    ) -> bool {
        if condition == SendCondition::Always {
            return true;
        }
        let state = self.keyed(room, &Key::Member(sender()));
        let erased = self.erased(room);
        match membership(state, erased) {
            Some(member) => member.permissions == Permissions::ReadWrite,
            None => condition == SendCondition::NotReader || state.is_none() && erased.is_none(),
        }
    }

    pub fn member_record(
        &self,
        room: &StreamKey,
        key: &Key,
    ) -> Option<(&MembershipRecord, Version)> {
        record(self.keyed(room, key), self.erased(room))
    }

    /// Returns the number of a room's last message. A room without a tally forgets it when its last
    /// message is dropped.
    pub(super) fn last_number(&self, room: &StreamKey) -> Number {
        let stored = || {
            self.numbered(room)
                .next_back()
                .map_or(0, |entry| entry.number)
        };
        self.tally(room).map_or_else(stored, |tally| tally.number)
    }

    /// Returns the stored messages of a room that have a number: all but the silent ones.
    pub(super) fn numbered(
        &self,
        room: &StreamKey,
    ) -> impl DoubleEndedIterator<Item = &Entry> + use<'_> {
        let entries = self
            .stream(room)
            .into_iter()
            .flat_map(|stream| stream.after(0));
        entries.filter(|entry| entry.number > 0)
    }

    /// Returns the last message of a stream up to an offset.
    pub fn last_message(&self, key: &StreamKey, through: Offset) -> Option<&Entry> {
        self.stream(key)?.through(through).next_back()
    }

    /// Returns the number of the last message up to an offset. It may be too low if that message is
    /// no longer stored.
    pub(crate) fn number_at(&self, room: &StreamKey, offset: Offset) -> Number {
        let tally = self.tally(room);
        if let Some(tally) = tally.filter(|tally| tally.offset <= offset) {
            return tally.number;
        }
        let trail = tally.map_or(&[][..], |tally| &tally.trail);
        let dropped = trail.iter().rfind(|point| point.offset <= offset);
        let stream = self.stream(room);
        let stored =
            stream.and_then(|stream| stream.through(offset).rfind(|entry| entry.number > 0));
        dropped
            .map_or(0, |point| point.number)
            .max(stored.map_or(0, |entry| entry.number))
    }

    /// Returns the number of a room's first stored message, or the next number.
    pub(super) fn stored_from(&self, room: &StreamKey) -> Number {
        let first = self.numbered(room).next();
        first.map_or_else(|| self.last_number(room) + 1, |entry| entry.number)
    }

    /// Returns the last stored message of a room up to a number.
    pub(super) fn last_up_to(&self, room: &StreamKey, number: Number) -> Option<&Entry> {
        let entries = &self.stream(room)?.entries;
        let last_before = |end| entries.range(..end).rfind(|entry| entry.number > 0);
        // A binary search in which a silent message has the number of the last one before it.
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

    /// Returns the read position of a member with this count. It may be too low if that message is
    /// no longer stored.
    pub(super) fn offset_of(&self, room: &StreamKey, count: Number) -> Offset {
        let trail = self.tally(room).map_or(&[][..], |tally| &tally.trail);
        // A milestone may have the same offset as the next message; see `Milestone::before`. The
        // read position must stay before that message.
        let next = self.numbered(room).next().map(|entry| entry.offset);
        let later = trail.iter().find(|point| point.number > count);
        let is_shared =
            |offset| Some(offset) == next || later.is_some_and(|point| point.offset == offset);
        let dropped = trail.iter().rfind(|point| point.number <= count);
        let dropped =
            dropped.map(|point| point.offset.saturating_sub(is_shared(point.offset).into()));
        let stored = self.last_up_to(room, count).map(|entry| entry.offset);
        stored.or(dropped).unwrap_or(0)
    }

    /// Returns the offset up to which a stream's messages may be dropped for their age or for its
    /// limits. That is all of them, except that a conversation keeps its last committed message.
    pub fn droppable(&self, key: &StreamKey, committed: Offset) -> Offset {
        if !self.is_conversation(key) {
            return Offset::MAX;
        }
        let last = self.last_message(key, committed);
        last.map_or(0, |entry| entry.offset - 1)
    }

    /// Returns the offset of the message that the lists of a conversation show, if silent ones
    /// follow it. They must not push it out.
    fn spared(&self, key: &StreamKey, committed: Offset) -> Option<Offset> {
        let mut entries = self.stream(key)?.through(committed);
        let is_needed = entries.next_back()?.message.is_silent() && self.is_conversation(key);
        let shown = is_needed.then(|| entries.rfind(|entry| !entry.message.is_silent()))?;
        shown.map(|entry| entry.offset)
    }

    /// Returns the operation that drops the [droppable](Self::droppable) messages up to an offset,
    /// if there are any.
    pub(crate) fn drop_operation(
        &self,
        key: &StreamKey,
        through: Offset,
        committed: Offset,
    ) -> Option<Operation> {
        let last = self.last_message(key, through.min(self.droppable(key, committed)))?;
        let stream = key.clone();
        let through = last.offset;
        let Some(spared) = self
            .spared(key, committed)
            .filter(|spared| *spared <= through)
        else {
            return Some(Operation::Drop { stream, through });
        };
        let all = self.stream(key)?.through(through).map(|entry| entry.offset);
        let offsets: Vec<_> = all.filter(|offset| *offset != spared).collect();
        (!offsets.is_empty()).then_some(Operation::Evict { stream, offsets })
    }

    /// Returns the operation that brings the history of a stream back within its limits, if that is
    /// due; see [`Stream::surplus`](super::Stream::surplus).
    pub fn trim_operation(
        &self,
        key: &StreamKey,
        limits: &StreamLimits,
        user_percent: u8,
        committed: Offset,
    ) -> Option<Operation> {
        let existing = self
            .stream(key)
            .filter(|stream| stream.has_surplus(limits))?;
        let droppable = self.droppable(key, committed);
        let spared = self.spared(key, committed);
        let offsets = existing.surplus(limits, user_percent, droppable, spared);
        let stream = key.clone();
        let through = *offsets.last()?;
        let are_oldest = existing.entries[offsets.len() - 1].offset == through;
        Some(if are_oldest {
            Operation::Drop { stream, through }
        } else {
            Operation::Evict { stream, offsets }
        })
    }

    /// Returns true if a room of this replica has a tally.
    pub fn has_tallies(&self) -> bool {
        self.keyed.has_tallies()
    }

    /// Returns the operations that remove the tallies and the data of rooms that have neither
    /// members nor tombstones of members. A tally that waits for the members of a restore is
    /// removed only if it has not changed after the offset `abandoned`.
    pub(super) fn expire_tallies_operations(
        &self,
        abandoned: Option<Offset>,
    ) -> impl Iterator<Item = Operation> {
        let is_expired = move |room: &&StreamKey| {
            Some(self.keyed.offset(room, &Key::Tally)) <= abandoned || !self.is_conversation(room)
        };
        // The data goes first, because only its tally makes a room idle.
        self.keyed.idle().filter(is_expired).flat_map(|room| {
            [Key::Data, Key::Tally].into_iter().filter_map(|key| {
                let state = self
                    .keyed(room, &key)
                    .filter(|state| !state.value.is_tombstone())?;
                Some(Self::put_operation(
                    room,
                    key,
                    Versioned::removed(state.version),
                ))
            })
        })
    }

    /// Returns the offset after which a room has had no message, and no open message has ended.
    pub(super) fn last_offset(&self, room: &StreamKey) -> Offset {
        let stream = self.stream(room);
        let stored = stream.and_then(|stream| stream.entries.back());
        let counted = self.tally(room).map_or(0, |tally| tally.offset);
        let last = stored.map_or(0, |entry| entry.offset).max(counted);
        let ending = stream.and_then(|stream| stream.endings(last).next_back());
        ending.map_or(last, |ending| ending.offset)
    }

    /// Returns what a new message from a sender does to the counts of its stream.
    pub fn next_count(&self, stream: &StreamKey, message: &Message) -> Count {
        if !stream.is_room() || message.is_silent() {
            return Count::default();
        }
        let sender_state = |tally| {
            let user = message.sender();
            let (member, _) = self.member_record(stream, &Key::Member(user.clone()))?;
            Some(
                match self
                    .counter_for_one(tally, stream, member, Offset::MAX)
                    .unread(&user, member)
                {
                    0 => Sender::CaughtUp,
                    _ => Sender::Behind,
                },
            )
        };
        Count {
            number: self.last_number(stream) + 1,
            sender: self
                .tally(stream)
                .and_then(sender_state)
                .unwrap_or_default(),
        }
    }

    /// Applies the [`Count`] of the message that the operation `at` appends.
    pub(super) fn count(&mut self, room: &StreamKey, at: Offset, message: &Message, count: Count) {
        if count.number == 0 || self.keyed.is_empty() {
            return;
        }
        self.keyed.change_tally(room, at, |tally| {
            (tally.number, tally.offset) = (count.number, at);
        });
        if count.sender != Sender::Unchanged {
            self.change_keyed(|keyed| keyed.count_own(room, message.sender(), at, count));
        }
    }

    /// Returns the operation that sets a keyed entry, and removes no message.
    pub(super) fn put_operation(stream: &StreamKey, key: Key, state: Versioned) -> Operation {
        Operation::Put {
            stream: stream.clone(),
            key,
            state,
            through: 0,
        }
    }

    /// Returns a tally for a room that has none. `newest` is at least the version of all its
    /// messages.
    pub(super) fn first_tally(&self, room: &StreamKey, newest: Version) -> Tally {
        let mut trail = Vec::new();
        let mut next = 1;
        for entry in self.numbered(room) {
            if entry.number > next {
                trail.push(Milestone::before(entry, newest));
            }
            next = entry.number + 1;
        }
        tally::normalize_trail(&mut trail);
        let last = self.last_message(room, Offset::MAX);
        Tally {
            number: self.last_number(room),
            offset: last.map_or(0, |entry| entry.offset),
            trail,
            ..Tally::default()
        }
    }

    /// Returns the operation that has to precede the addition of members, if the room has no tally.
    pub fn start_tally_operation(&self, room: &StreamKey, version: Version) -> Option<Operation> {
        self.tally(room).is_none().then(|| {
            let mut tally = self.first_tally(room, version);
            // After a loss, members may know of later messages than the room. New ones need higher
            // numbers than those.
            for (_, state, _) in self.keyed_of(room, Some(&Key::Members)) {
                if let Some((member, _)) = record(Some(state), self.erased(room)) {
                    tally.number = tally.number.max(member.last_known());
                }
            }
            let value = Value::Tally(Arc::new(tally));
            Self::put_operation(room, Key::Tally, Versioned { version, value })
        })
    }

    /// Returns the operations that give a tally to each room with members. A replica that was not
    /// complete when all others were lost has the memberships that have changed lately, and may
    /// lack their tally. Nothing would be unread in such a room.
    pub fn missing_tally_operations(&self, clock: Version) -> Vec<Operation> {
        let rooms = self.keyed.streams().filter(|key| self.is_conversation(key));
        let version = self.next_version(clock);
        rooms
            .filter_map(|room| self.start_tally_operation(room, version))
            .collect()
    }

    /// Returns the operation that adds a member, or repeats its addition. The room must have a
    /// tally.
    pub fn add_member_operation(
        &self,
        room: &StreamKey,
        user: &UserId,
        grant: &Grant,
        version: Version,
    ) -> Operation {
        let key = Key::Member(user.clone());
        let new = || MembershipRecord {
            permissions: Permissions::default(),
            hides_history: false,
            since: version,
            read: self.last_offset(room),
            count: self.last_number(room),
            has_read: false,
            is_pending: true,
            notice: 0,
            details: Details::default(),
        };
        let before = self
            .member_record(room, &key)
            .map_or_else(new, |(record, _)| record.clone());
        let record = MembershipRecord {
            permissions: grant.permissions.unwrap_or(before.permissions),
            hides_history: grant.hides_history.unwrap_or(before.hides_history),
            is_pending: true,
            details: match &grant.data {
                Some(data) => before.details.with(|details| details.data = data.clone()),
                None => before.details.clone(),
            },
            ..before
        };
        Self::put_operation(room, key, record.at(version))
    }

    /// Returns the operation that removes a member, also one that this replica does not know.
    pub fn remove_member_operation(room: &StreamKey, user: &UserId, version: Version) -> Operation {
        Self::put_operation(room, Key::Member(user.clone()), Versioned::leaving(version))
    }

    /// Returns the operation that moves a member's read position to an offset, unless it is there
    /// already.
    pub fn read_operation(
        &self,
        room: &StreamKey,
        user: &UserId,
        through: Offset,
    ) -> Option<Operation> {
        let key = Key::Member(user.clone());
        let (before, version) = self.member_record(room, &key)?;
        let read = through.min(self.last_offset(room));
        // A restore may have counted messages after the last stored one. Nobody can read those, so
        // a member who has read the last stored message has read all.
        let last = self.numbered(room).next_back();
        let count = if last.is_some_and(|last| last.offset <= read) {
            self.last_number(room)
        } else {
            self.number_at(room, read)
        };
        let record = MembershipRecord {
            read: read.max(before.read),
            count: count.max(before.count),
            has_read: before.has_read || read >= before.read,
            details: before.details.between(count, Number::MAX),
            ..*before
        };
        (record != *before).then(|| Self::put_operation(room, key, record.at(version)))
    }

    /// Returns the last number that a room has given up to `committed`. `tally` is the room's tally
    /// as it was then or at any later time.
    pub(super) fn committed_number(
        &self,
        tally: &Tally,
        room: &StreamKey,
        committed: Offset,
    ) -> Number {
        let mut later = self
            .stream(room)
            .into_iter()
            .flat_map(|stream| stream.after(committed));
        let next = later.find(|entry| entry.number > 0);
        let last = next.map_or(tally.number, |entry| entry.number - 1);
        last.min(tally.number)
    }

    /// Returns the state of a membership for the user's index, or `None` if the room does not know
    /// the user.
    pub fn index_change(&self, room: &RoomName, user: &UserId) -> Option<IndexChange> {
        let stream = StreamKey::Room(room.clone());
        let state = self.keyed(&stream, &Key::Member(user.clone()))?;
        let erased = self.erased(&stream);
        Some(IndexChange {
            room: room.clone(),
            user: user.clone(),
            version: state.version.max(erased.unwrap_or_default()),
            is_member: record(Some(state), erased).is_some(),
        })
    }

    /// Returns false if [`Self::pending`] and [`Self::covered`] are empty, whatever is committed.
    /// Takes constant time.
    pub fn needs_repair(&self) -> bool {
        self.keyed.pending().next().is_some() || self.keyed.covering().next().is_some()
    }

    /// Returns the changes of memberships up to `committed` that their users' indexes are not known
    /// to have.
    pub fn pending(&self, committed: Offset) -> impl Iterator<Item = IndexChange> {
        let is_committed =
            move |room: &StreamKey, key: &Key| self.keyed.offset(room, key) <= committed;
        let erased = self.keyed.covering();
        let erased = erased.filter(move |room| room.is_room() && is_committed(room, &Key::Members));
        let covered = erased.flat_map(|room| self.keyed.covered(room).map(move |key| (room, key)));
        let pending = self.keyed.pending().map(|(room, key)| (room, key));
        pending.chain(covered).filter_map(move |place| {
            let (stream @ StreamKey::Room(room), key @ Key::Member(user)) = place else {
                return None;
            };
            let is_committed = is_committed(stream, key) && is_committed(stream, &Key::Members);
            self.index_change(room, user).filter(|_| is_committed)
        })
    }

    /// Returns the operation that ends the pending state of a change, unless the membership has
    /// changed again.
    pub fn clear_pending_operation(&self, change: &IndexChange) -> Option<Operation> {
        let room = StreamKey::Room(change.room.clone());
        let key = Key::Member(change.user.clone());
        let state = match self.member_record(&room, &key) {
            Some((record, version)) => MembershipRecord {
                is_pending: false,
                ..record.clone()
            }
            .at(version),
            None => Versioned::removed(change.version),
        };
        let is_current = self.index_change(&change.room, &change.user).as_ref() == Some(change);
        let is_new = self.keyed(&room, &key) != Some(&state);
        (is_current && is_new).then(|| Self::put_operation(&room, key, state))
    }

    /// Returns the operation that writes a change into its user's index, unless that has it or a
    /// later one.
    pub fn index_operation(&self, change: &IndexChange) -> Option<Operation> {
        let value = if change.is_member {
            Value::Indexed
        } else {
            Value::Removed
        };
        let key = Key::Room(change.room.clone());
        let version = change.version;
        self.put_if_newer_operation((&change.user).into(), key, &Versioned { version, value })
    }

    /// Returns the rooms in a user's index by name, each with the version of the membership.
    pub fn rooms_of(&self, user: &UserId) -> impl Iterator<Item = (&RoomName, Version)> + use<'_> {
        let inbox = StreamKey::from(user);
        let erased = self.erased(&inbox);
        let entries = self.keyed.of(&inbox, Some(&Key::Rooms));
        entries.filter_map(move |(key, state, _)| match (key, &state.value) {
            (Key::Room(room), Value::Indexed) if Some(state.version) > erased => {
                Some((room, state.version))
            }
            _ => None,
        })
    }

    /// Returns the memberships that still have to be removed because a committed tombstone "all
    /// rooms" covers them. Each has the version of that tombstone.
    pub fn covered(&self, committed: Offset) -> impl Iterator<Item = IndexChange> {
        let inboxes = self.keyed.covering().filter(|inbox| !inbox.is_room());
        let covered =
            inboxes.flat_map(|inbox| self.keyed.covered(inbox).map(move |key| (inbox, key)));
        covered.filter_map(move |place| {
            let (inbox @ StreamKey::Inbox(user), Key::Room(room)) = place else {
                return None;
            };
            let is_committed = self.keyed.offset(inbox, &Key::Rooms) <= committed;
            Some(IndexChange {
                room: room.clone(),
                user: user.clone(),
                version: self.erased(inbox).filter(|_| is_committed)?,
                is_member: false,
            })
        })
    }

    /// Returns the operation that updates a room's tally, if this operation drops, removes or
    /// deletes messages of the room. Call it before `operation` is applied, and apply the result
    /// afterwards.
    pub fn recount_operation(&self, operation: &Operation) -> Option<Operation> {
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
            } if change.deletes() => return self.uncount_operation(stream, *target),
            Operation::Evict { stream, offsets } => (stream, *offsets.last()?),
            _ => return None,
        };
        let tally = self.tally(room)?;
        let is_removed = |entry: &Entry| match operation {
            Operation::Evict { offsets, .. } => offsets.binary_search(&entry.offset).is_ok(),
            Operation::Put { key, state, .. } => {
                state.value.is_tombstone()
                    && key.applies_to(&entry.message)
                    && entry.version <= state.version
            }
            _ => true,
        };
        let mut recount = Recount::default();
        let mut newest = Version::default();
        for entry in self
            .numbered(room)
            .take_while(|entry| entry.offset <= through)
        {
            // Each milestone includes the versions of all earlier ones, because a replica with a
            // gap may lack those.
            let before = &tally.trail[..tally
                .trail
                .partition_point(|point| point.number < entry.number)];
            let dropped = before.last().map(|point| point.newest).unwrap_or_default();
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
            // The tombstone also covers messages that were dropped earlier. Their senders are not
            // known any more, so only a tombstone for all messages can take them out of the count.
            let is_covered =
                |point: &&Milestone| *key == Key::Messages && point.newest <= state.version;
            // Some dropped messages may lie between stored ones. So their run ends only at the
            // first message that stays.
            let is_retained = |entry: &&Entry| entry.offset > through || !is_removed(entry);
            let first = self.numbered(room).find(is_retained);
            let first = first.map_or(Number::MAX, |entry| entry.number);
            let last = tally.trail.iter().take_while(is_covered).last();
            let last = last.map(|point| point.number.min(first - 1));
            recount.uncounted.extend(
                last.filter(|offset| *offset > 0)
                    .map(|last| Run { first: 1, last }),
            );
            tally::join(&mut recount.uncounted);
        }
        tally::normalize_trail(&mut recount.dropped);
        (recount != Recount::default()).then(|| self.recount(room, recount))
    }

    /// Returns the operation by which the message at this offset stops counting, because it was
    /// deleted.
    pub fn uncount_operation(&self, room: &StreamKey, offset: Offset) -> Option<Operation> {
        let entry = self.stream(room)?.through(offset).next_back()?;
        let first = entry.number;
        let last = entry.number;
        let counts = first > 0 && self.tally(room)?.uncounted_at(first).is_none();
        let recount = Recount {
            uncounted: vec![Run { first, last }],
            ..Recount::default()
        };
        (counts && entry.offset == offset).then(|| self.recount(room, recount))
    }

    fn recount(&self, room: &StreamKey, mut recount: Recount) -> Operation {
        // Deleted messages also leave the middle of a stream, so their runs could pile up without
        // bound behind an old message that stays. There cannot be more runs about stored messages
        // than there are stored messages. So any earlier runs count as unstored, and those are
        // bounded.
        let stored = self.stream(room).map_or(0, |stream| stream.entries.len());
        let runs = self.tally(room).map_or(&[][..], |tally| &tally.uncounted);
        let surplus = runs.iter().rev().nth(stored).map_or(0, |run| run.last + 1);
        recount.stored_from = self.stored_from(room).max(surplus);
        let stream = room.clone();
        Operation::Recount { stream, recount }
    }
}
