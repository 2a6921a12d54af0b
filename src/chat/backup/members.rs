//! Backup and restore of tallies and memberships.
//!
//! A restored message keeps its sequence number, so each member's read count stays valid and the
//! restore derives the read position from it. Users' room indexes are not saved. Instead,
//! memberships are restored as pending, which makes the owner index them again.
//!
//! A room's members follow its messages in a backup. Until they arrive, [`Tally::awaits_members`]
//! applies conversation limits to the room. Because the members may be removed before the backup
//! reaches them, each room ends with an empty tally that clears the flag regardless.

use std::sync::Arc;

use ringpost_base::id::StreamKey;

use crate::history::Offset;
use crate::keyed::{Key, KeyedEntry, Value, Versioned};
use crate::log::PartitionLog;
use crate::member::MembershipRecord;
use crate::members::record;
use crate::operation::Operation;
use crate::tally::{Recount, Tally};
use crate::version::Version;

fn state_of(version: Version, tally: Tally) -> Versioned {
    let value = Value::Tally(Arc::new(tally));
    Versioned { version, value }
}

/// Returns the state of a membership after a restore: of the replica's own state and the saved one,
/// that with the higher version. A saved membership becomes pending and loses its read position,
/// because offsets from another cluster mean nothing here.
fn restored(own: Option<&Versioned>, saved: &Versioned) -> Versioned {
    if let Some(own) = own.filter(|own| own.version >= saved.version) {
        return own.clone();
    }
    let Some((member, version)) = record(Some(saved), None) else {
        return Versioned::leaving(saved.version);
    };
    let unread = MembershipRecord {
        read: 0,
        count: 0,
        has_read: false,
        is_pending: true,
        notice: 0,
        details: member.details.between(0, 0),
        ..*member
    };
    unread.at(version)
}

impl PartitionLog {
    /// Returns an entry without its offsets, or `None` if a backup leaves it out. A tally says
    /// whether members follow it.
    pub(super) fn saved(&self, mut entry: KeyedEntry) -> Option<KeyedEntry> {
        match (&entry.key, &mut entry.state.value) {
            (Key::Room(_), _) | (Key::Tally, Value::Removed) => return None,
            (Key::Member(user), Value::Member(member)) => {
                // A backup has no endings. So the count goes back before the streaming responses
                // whose end the member has not read.
                self.rewind_to_unread_endings(&entry.stream, user, member);
                // A restore needs to know only whether a notice has told the member of all
                // messages.
                let is_notified = member.notice > self.last_offset(&entry.stream);
                (member.read, member.notice) = (0, is_notified.into());
            }
            (_, Value::Tally(tally)) => {
                let tally = Arc::make_mut(tally);
                (tally.offset, tally.trail) = (0, Vec::new());
                tally.awaits_members = self.is_conversation(&entry.stream);
            }
            _ => {}
        }
        Some(entry)
    }

    /// Returns the empty tally that a backup saves with the messages of a conversation, to announce
    /// that members follow. Without it a restore would trim the messages to the limits of a room
    /// without members.
    pub(super) fn opening_tally(&self, room: &StreamKey) -> Option<Versioned> {
        let state = self.keyed(room, &Key::Tally);
        let version = state.filter(|_| self.is_conversation(room))?.version;
        let tally = Tally {
            awaits_members: true,
            ..Tally::default()
        };
        Some(state_of(version, tally))
    }

    /// Returns the empty tally that a backup saves after the last entry of a room. It says that no
    /// more members follow.
    pub(super) fn closing_tally(&self, room: &StreamKey) -> Option<Versioned> {
        let (_, state) = self.tally(room).zip(self.keyed(room, &Key::Tally))?;
        Some(state_of(state.version, Tally::default()))
    }

    /// Returns true if a backup has to wait for a commit before it saves this entry. It does not
    /// wait for a tally or for the read position of a sender: each message changes these, so in a
    /// busy room they are never committed. The price is that they may count a message that is lost
    /// afterwards.
    pub(super) fn must_wait_for(&self, entry: &KeyedEntry, committed: Offset) -> bool {
        entry.offset > committed
            && match entry.key {
                Key::Tally => false,
                Key::Member(_) => self.members_changed(&entry.stream) > committed,
                _ => true,
            }
    }

    /// Returns the operation that restores a tally. It has to precede the messages of its part.
    pub(super) fn restore_tally_operation(
        &self,
        room: &StreamKey,
        saved: &Versioned,
    ) -> Option<Operation> {
        let Value::Tally(saved_tally) = &saved.value else {
            return None;
        };
        let own = self.tally(room).zip(self.keyed(room, &Key::Tally));
        let version = own.map_or(saved.version, |(_, state)| state.version);
        let first = self.first_tally(room, self.clock);
        let mut tally = own.map_or(&first, |(tally, _)| tally).clone();
        if saved_tally.number > tally.number {
            (tally.number, tally.offset) = (saved_tally.number, self.end() + 1);
        }
        // A room that has got members meanwhile may have given these numbers to other messages.
        let uncounted = saved_tally
            .uncounted
            .iter()
            .filter(|_| version == saved.version);
        tally.recount(&Recount {
            uncounted: uncounted.copied().collect(),
            dropped: if tally.trail.is_empty() {
                first.trail
            } else {
                Vec::new()
            },
            stored_from: 0,
        });
        tally.awaits_members = saved_tally.awaits_members && self.count_live(room) == 0;
        let is_new = own.is_none_or(|(own, _)| *own != tally);
        is_new.then(|| Self::put_operation(room, Key::Tally, state_of(version, tally)))
    }

    /// Returns the operations that restore a membership or its removal, after the messages and the
    /// tally of its room.
    pub(super) fn restore_member_operations(
        &self,
        room: &StreamKey,
        key: Key,
        saved: &Versioned,
    ) -> Vec<Operation> {
        let own = self.keyed(room, &key);
        let is_saved_newer = own.is_none_or(|own| own.version < saved.version);
        let mut state = restored(own, saved);
        let mut operations = Vec::new();
        if let (Value::Member(member), Some((saved, _))) =
            (&mut state.value, record(Some(saved), None))
        {
            operations.extend(self.start_tally_operation(room, state.version));
            let count = saved.count.min(self.last_number(room));
            if count > member.count {
                (member.count, member.has_read) = (count, saved.has_read);
                member.read = member.read.max(self.offset_of(room, count));
            }
            if is_saved_newer {
                member.details = saved.details.between(member.count, self.last_number(room));
                // The restored messages must not cause the same push again.
                member.notice = if saved.notice > 0 { self.end() } else { 0 };
            }
        }
        if own != Some(&state) {
            operations.push(Self::put_operation(room, key, state));
        }
        operations
    }
}
