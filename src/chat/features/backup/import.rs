//! Imports conversations from another system.
//!
//! `ringpost import` sends its lines as [`SavedStream`]s, in file order. A restore trusts the
//! versions and numbers in a backup, while an import has only timestamps:
//!
//! - A message's version is its timestamp, or just above the previous message's version.
//! - A membership's version is the timestamp of its read position, if it
//!   [has one](MembershipRecord::has_read). Imported messages up to that version count as read when
//!   they arrive, so a member's line may precede them. Without a position, all of them do.
//! - A row is imported only if the room has neither that row nor a tombstone for it, however old.

use std::collections::BTreeSet;

use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use super::recall::{Namesakes, Recalled};
use super::saved::{SavedMessage, SavedRow, SavedStream, Skipped};
use crate::features::{events, tally, unread_counts};
use crate::model::limits::STREAM_BYTES;
use crate::model::{
    Key, MembershipRecord, Message, MessageKey, Number, Operation, Sender, Value, Version,
    Versioned, record,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Checks a room's first message, without writing or activating anything.
///
/// # Errors
///
/// Returns [`Outcome::NotAllowed`] if the room has messages, and this is not one of them.
pub(super) fn check(
    tx: &Transaction<'_>,
    saved: &SavedStream,
    recalled: &Recalled,
) -> Result<(), Outcome> {
    let replica = tx.replica();
    let mut unarchived = events::unarchived(replica, &saved.stream, Offset::MAX);
    let has_messages = recalled.has_messages
        || replica.stream(&saved.stream).is_some()
        || unarchived.next().is_some();
    let namesakes = Namesakes::find(tx, saved, recalled);
    let is_new = |first: &SavedMessage| {
        !namesakes.contains(first) && kept(tx, &saved.stream, first.clone(), recalled).is_some()
    };
    if has_messages && saved.messages.first().is_some_and(is_new) {
        return Err(Outcome::NotAllowed);
    }
    Ok(())
}

/// Imports a portion of a room. [`Skipped::removed`] counts its rows too. If it appends a message,
/// it adds the room to `grown`, for which the caller must append [`mark_read_operations`].
///
/// # Errors
///
/// Returns [`Outcome::NotAllowed`] if the room's last message was not imported,
/// [`Outcome::TooMany`] at `--max-room-members`, and the budget's errors.
pub(super) fn import(
    tx: &mut Transaction<'_>,
    saved: SavedStream,
    recalled: &Recalled,
    grown: &mut BTreeSet<StreamKey>,
) -> Result<Skipped, Outcome> {
    if !saved.stream.is_room() {
        return Err(Outcome::WrongForm);
    }
    let budget = tx.replica().budget();
    budget.check_backend_fits(STREAM_BYTES + saved.size())?;
    let mut namesakes = Namesakes::find(tx, &saved, recalled);
    let room = &saved.stream;
    let mut skipped = Skipped::default();

    for message in saved.messages {
        let Some(message) = kept(tx, room, message, recalled) else {
            skipped.removed += 1;
            continue;
        };
        if !namesakes.contains(&message) {
            namesakes.add(&message);
            append(tx, room, message, recalled)?;
            grown.insert(room.clone());
        }
    }

    for SavedRow { key, state } in saved.rows {
        let rows = tx.replica().rows();
        let own = rows.get(room, &key).map(|own| &own.value);
        if own.is_some_and(|own| !matches!(own, Value::Removed | Value::Leaving)) {
            continue;
        }
        let has_tombstone = |key: &Key| recalled.tombstones.contains_key(key);
        if own.is_some()
            || rows.erased(room).is_some()
            || has_tombstone(&key)
            || has_tombstone(&Key::Members)
        {
            skipped.removed += u64::from(key != Key::Tally);
            continue;
        }
        start_conversation(tx, room, recalled);
        match (&key, state.value) {
            (Key::Tally, _) => {}
            (Key::Table(_), value @ Value::Encoded(_)) => {
                let version = tx.next_version();
                tx.append(&Operation::put(room, key, Versioned { version, value }));
            }
            (Key::Member(user), Value::Member(member)) => {
                add_member(tx, room, user, &member, state.version)?;
            }
            _ => return Err(Outcome::WrongForm),
        }
    }
    Ok(skipped)
}

/// Returns what the tombstones in memory and in the archive leave of a message.
fn kept(
    tx: &Transaction<'_>,
    room: &StreamKey,
    saved: SavedMessage,
    recalled: &Recalled,
) -> Option<SavedMessage> {
    let (rows, sent) = (tx.replica().rows(), tx.ctx.sent);
    let mut saved = recalled.unless_removed(saved)?;
    let is_erased = |user: &str, version| sent.covers_from(user, version);
    saved.reactions = rows.visible_reactions(room, &saved.reactions, is_erased);
    let is_removed = rows.removes(room, &saved.message, saved.version)
        || sent.covers(&saved.message, saved.version);
    (!is_removed).then_some(saved)
}

fn start_conversation(tx: &mut Transaction<'_>, room: &StreamKey, recalled: &Recalled) {
    if tx.replica().rows().is_conversation(room) {
        return;
    }
    let ended = recalled.tombstones.get(&Key::Tally).copied();
    let version = tx.next_version().max(ended.unwrap_or_default().next());
    tx.append_all(tally::start_tally_operation(tx.replica(), room, version));
}

fn append(
    tx: &mut Transaction<'_>,
    room: &StreamKey,
    saved: SavedMessage,
    recalled: &Recalled,
) -> Result<(), Outcome> {
    let last = tx.replica().streams().last_message(room, Offset::MAX);
    if last.is_some_and(|last| !last.is_restored()) {
        return Err(Outcome::NotAllowed);
    }
    let previous = last.map(|last| last.version).unwrap_or_default();
    // A removal would not cover a version from the future.
    let version = saved.version.min(tx.next_version()).max(previous.next());
    start_conversation(tx, room, recalled);

    let message = saved.message;
    let is_deleted = message.is_deleted();
    let mut count = unread_counts::next_count(tx.replica(), room, &message);
    let key = Key::Member(message.sender());
    let sender = tx.replica().rows().member_record(room, &key);
    if sender.is_some_and(|(member, at)| version <= read_through(member, at)) {
        count.sender = Sender::Unchanged;
    }
    let age_ms = tx.ctx.unix_ms().saturating_sub(message.ts_ms);
    tx.append(&Operation::Append {
        stream: room.clone(),
        key: deduplication_key(tx, room, &message, age_ms),
        message,
        version,
        age_ms,
        is_restored: true,
        count,
        reactions: saved.reactions,
    });
    if is_deleted && let Some(last) = tx.replica().streams().last_message(room, Offset::MAX) {
        tx.append_all(tally::uncount_operation(tx.replica(), room, last.offset));
    }
    Ok(())
}

fn deduplication_key(
    tx: &Transaction<'_>,
    room: &StreamKey,
    message: &Message,
    age_ms: u64,
) -> MessageKey {
    if age_ms < tx.ctx.config.ids_ms {
        message.key(room)
    } else {
        MessageKey::NONE
    }
}

/// Returns the highest version of an imported message that a member has read.
fn read_through(member: &MembershipRecord, version: Version) -> Version {
    if member.has_read {
        version
    } else {
        Version(u64::MAX)
    }
}

/// Returns a membership whose read position has advanced over the messages up to `through`. Unread
/// messages count as notified, so that they never trigger a push notification.
fn advanced(
    replica: &Replica,
    room: &StreamKey,
    member: &MembershipRecord,
    through: Version,
) -> MembershipRecord {
    let stored = replica.stream(room).and_then(|stream| {
        let end = stream
            .entries
            .partition_point(|entry| entry.version <= through);
        Some(stream.entries[end.checked_sub(1)?].offset)
    });
    let trail = replica.rows().tally(room).map(|tally| &tally.trail[..]);
    let mut dropped = trail.unwrap_or_default().iter();
    let dropped = dropped.rfind(|point| point.newest <= through);
    let read = stored.max(dropped.map(|point| point.offset)).unwrap_or(0);
    let count = tally::number_at(replica, room, read).max(member.count);
    MembershipRecord {
        read: read.max(member.read),
        count,
        notice: replica.end() + 1,
        details: member.details.between(count, Number::MAX),
        ..*member
    }
}

/// Returns the operations that update a room's members after messages were imported.
pub(super) fn mark_read_operations(replica: &Replica, room: &StreamKey) -> Vec<Operation> {
    let rows = replica.rows().of(room, Some(&Key::Members));
    let update = |(key, state, _): (&Key, &Versioned, Offset)| {
        let (member, version) = record(Some(state), replica.rows().erased(room))?;
        let member = advanced(replica, room, member, read_through(member, version));
        let state = Versioned::member(member, version);
        Some(Operation::put(room, key.clone(), state))
    };
    rows.filter_map(update).collect()
}

/// Adds a member. `read` is the lowest version for the timestamp of its read position.
fn add_member(
    tx: &mut Transaction<'_>,
    room: &StreamKey,
    user: &UserId,
    saved: &MembershipRecord,
    read: Version,
) -> Result<(), Outcome> {
    let replica = tx.replica();
    if replica.rows().live(room) >= tx.ctx.config.room_members_max {
        return Err(Outcome::TooMany);
    }
    let now = tx.next_version();
    let version = match replica.streams().last_message(room, Offset::MAX) {
        _ if !saved.has_read => now,
        // Timestamps are not unique, so the line's place in the file breaks the tie.
        Some(last) if last.message.ts_ms == read.unix_ms() => last.version,
        _ => now.min(Version(Version::at_ms(read.unix_ms() + 1).0 - 1)),
    };
    let new = MembershipRecord {
        since: saved.since.min(now),
        read: 0,
        count: 0,
        is_pending: true,
        details: saved.details.between(0, 0),
        ..*saved
    };
    let mut member = advanced(replica, room, &new, read_through(&new, version));
    let unread = replica.streams().numbered(room).rev();
    let unread = unread.take_while(|entry| entry.number > member.count);
    let own = unread.filter(|entry| entry.message.from() == user.as_str());
    let own: Vec<_> = own.map(|entry| entry.number).collect();
    member.details = member.details.with(|details| {
        for number in own.into_iter().rev() {
            details.own.insert(number);
        }
    });
    let state = Versioned::member(member, version);
    tx.append(&Operation::put(room, Key::Member(user.clone()), state));
    Ok(())
}
