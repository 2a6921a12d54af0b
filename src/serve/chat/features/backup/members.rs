//! Backup and restore of tallies and memberships.
//!
//! A restored message keeps its sequence number, so each member's read count stays valid and the
//! restore derives the read position from it, and from its [receipt](super::receipts). Users' room
//! indexes are not saved. Instead, memberships are restored as pending, which makes the owner index
//! them again.
//!
//! A room's rows follow its messages in a backup, so the messages come with an empty tally that
//! makes the room a conversation.

use std::sync::Arc;

use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use super::receipts::{self, Found};
use super::saved::SavedStream;
use crate::features::{tally, unread_counts};
use crate::model::{
    Key, MembershipRecord, Operation, Recount, Row, Tally, Value, Version, Versioned, record,
};
use crate::state::Replica;

fn state_of(version: Version, tally: Tally) -> Versioned {
    let value = Value::Tally(Arc::new(tally));
    Versioned { version, value }
}

/// Returns the newer of the replica's own membership and the saved one. A saved membership becomes
/// pending and loses its read position, because another cluster's offsets are meaningless here.
fn restored(own: Option<&Versioned>, saved: &Versioned) -> Versioned {
    if let Some(own) = own.filter(|own| own.version >= saved.version) {
        return own.clone();
    }
    let Some((member, version)) = record(Some(saved), None) else {
        return Versioned::leaving(saved.version);
    };
    let unread = MembershipRecord {
        read: 0,
        is_reader: true,
        count: 0,
        has_read: false,
        is_pending: true,
        notice: 0,
        details: member.details.between(0, 0),
        ..*member
    };
    Versioned::member(unread, version)
}

/// Returns a portion that has only this row, with its offsets cleared, or `None` if backups omit
/// it. The offset is [`Found::unresolved`].
pub(super) fn saved(replica: &Replica, row: &Row) -> Option<(SavedStream, Option<Offset>)> {
    let mut state = row.state.clone();
    let mut found = Found::default();
    match (&row.key, &mut state.value) {
        (Key::Room(_), _) | (Key::Tally, Value::Removed) => return None,
        (Key::Member(user), Value::Member(member)) => {
            rewind(replica, &row.stream, user, member);
            found = receipts::find(replica, &row.stream, member);
            // A restore only needs to know whether the last notice covered all messages.
            let is_notified = member.notice > tally::last_offset(replica, &row.stream);
            (member.read, member.notice) = (0, is_notified.into());
            *member = member.clone().with_reader(member.is_reader, 0);
        }
        (_, Value::Tally(tally)) => {
            let tally = Arc::make_mut(tally);
            (tally.offset, tally.members_changed, tally.trail) = (0, 0, Vec::new());
        }
        _ => {}
    }
    let mut saved = SavedStream::from_entry(row.stream.clone(), row.key.clone(), state);
    saved.rows[0].receipt = found.receipt;
    Some((saved, found.unresolved))
}

/// Rewinds a member's count to before any streaming response whose end it has not read, because
/// backups omit endings. The member's receipt may keep its read position after such a response,
/// where only a recorded mention counts.
fn rewind(replica: &Replica, room: &StreamKey, user: &UserId, member: &mut MembershipRecord) {
    unread_counts::rewind_to_unread_endings(replica, room, user, member);
    let (read, count) = (member.read, member.count);
    let passed = replica.stream(room).into_iter();
    let passed = passed.flat_map(|stream| stream.through(read)).rev();
    for entry in passed.take_while(|entry| entry.number == 0 || entry.number > count) {
        if !member.has_seen(entry.number) && entry.mentions(user, Offset::MAX) {
            member.details = member.details.with(|it| it.mentioned.insert(entry.number));
        }
    }
}

/// Returns the empty tally that accompanies a conversation's messages. Without it, a restore would
/// trim them to the limits of a plain room.
pub(super) fn opening_tally(replica: &Replica, room: &StreamKey) -> Option<Versioned> {
    let state = replica.rows().get(room, &Key::Tally)?;
    (!state.value.is_tombstone()).then(|| state_of(state.version, Tally::default()))
}

/// Returns whether a backup must wait for this row to commit. It does not wait for a tally or a
/// sender's read position, which change with every message and so are never committed in a busy
/// room. As a result, they may count a message that is later lost.
pub(super) fn must_wait_for(replica: &Replica, entry: &Row, committed: Offset) -> bool {
    entry.offset > committed
        && match entry.key {
            Key::Tally => false,
            Key::Member(_) => replica.rows().members_changed(&entry.stream) > committed,
            _ => true,
        }
}

/// Returns the operation that restores a tally. It must precede its part's messages.
pub(super) fn restore_tally_operation(
    replica: &Replica,
    room: &StreamKey,
    saved: &Versioned,
) -> Option<Operation> {
    let Value::Tally(saved_tally) = &saved.value else {
        return None;
    };
    let own = replica
        .rows()
        .tally(room)
        .zip(replica.rows().get(room, &Key::Tally));
    // The conversation has ended since the backup. Any newer member starts a tally of its own.
    let tombstone = replica.rows().get(room, &Key::Tally);
    let ended = tombstone.map(|state| state.version);
    if own.is_none() && Some(saved.version) <= ended.max(replica.rows().erased(room)) {
        return None;
    }
    let version = own.map_or(saved.version, |(_, state)| state.version);
    let first = tally::first_tally(replica, room, replica.clock());
    let mut tally = own.map_or(&first, |(tally, _)| tally).clone();
    if own.is_none() {
        // A conversation that is still without members must not expire immediately.
        tally.members_changed = replica.end() + 1;
    }
    if saved_tally.number > tally.number {
        (tally.number, tally.offset) = (saved_tally.number, replica.end() + 1);
    }
    // If the room has since gained members, it may have assigned these numbers to other messages.
    let uncounted = saved_tally
        .uncounted
        .iter()
        .filter(|_| version == saved.version);
    let cleared = replica.rows().get(room, &Key::Messages);
    let is_cleared = cleared.is_some_and(|state| state.version >= saved_tally.newest_dropped);
    tally.recount(&Recount {
        uncounted: uncounted.copied().collect(),
        dropped: if tally.trail.is_empty() {
            first.trail
        } else {
            Vec::new()
        },
        stored_from: 0,
        newest_dropped: (!is_cleared)
            .then_some(tally.newest_dropped.max(saved_tally.newest_dropped)),
    });
    let is_new = own.is_none_or(|(own, _)| *own != tally);
    is_new.then(|| Operation::put(room, Key::Tally, state_of(version, tally)))
}

/// Returns the operations that restore a membership or its tombstone. They must follow the room's
/// messages and tally.
pub(super) fn restore_member_operations(
    replica: &Replica,
    room: &StreamKey,
    key: Key,
    saved: &Versioned,
) -> Vec<Operation> {
    let own = replica.rows().get(room, &key);
    let is_saved_newer = own.is_none_or(|own| own.version < saved.version);
    let mut state = restored(own, saved);
    let mut operations = Vec::new();
    if let (Value::Member(member), Some((saved, _))) = (&mut state.value, record(Some(saved), None))
    {
        operations.extend(tally::start_tally_operation(replica, room, state.version));
        let count = saved.count.min(tally::last_number(replica, room));
        if count > member.count {
            (member.count, member.has_read) = (count, saved.has_read);
            let marked = if saved.is_reader {
                0
            } else {
                member.marked_through()
            };
            *member = member.clone().with_reader(saved.is_reader, marked);
            member.read = member.read.max(tally::offset_of(replica, room, count));
        }
        if is_saved_newer {
            member.details = saved
                .details
                .between(member.count, tally::last_number(replica, room));
            // Restored messages must not trigger the same push notification again.
            member.notice = if saved.notice > 0 { replica.end() } else { 0 };
        }
    }
    if own != Some(&state) {
        operations.push(Operation::put(room, key, state));
    }
    operations
}
