//! The read positions of conversation members and of inboxes.
//!
//! A client's position marks as read the longest prefix of messages that the client can have seen.

use std::collections::BTreeMap;

use ringpost_common::config::WebhookEvent;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_replication::{Millis, Offset, Position};
use serde::{Deserialize, Serialize};

use crate::features::inbox_positions::received_through;
use crate::features::{archived_rows, events, retention, tally};
use crate::model::{
    Key, MembershipRecord, Number, Operation, ReadMark, Row, Value, Version, Versioned,
};
use crate::state::Replica;
use crate::transaction::command::Command;
use crate::transaction::{Event, FollowUp, Mode, Transaction};

/// Interval between reports of read positions. With the wait for a sweep, it is under a minute.
const READS_INTERVAL_MS: Millis = 45_000;

/// Moves a member's read position forward. Replies with the number of replicas that store it.
///
/// Fails with [`Outcome::NoMember`] if the user is not a member, and with [`Outcome::NotFound`] if
/// the position is not in the room's history.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MarkRead {
    pub room: RoomName,
    pub user: UserId,
    /// `None` if the client sent a position that no node has issued.
    pub position: Option<Position>,
}

impl Rpc for MarkRead {
    const NAME: &'static str = "mark_read";
    type Reply = u8;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for MarkRead {
    const MODE: Mode = Mode::Merge;

    fn member(self) -> Option<UserId> {
        Some(self.user)
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<u8, Outcome> {
        let room = StreamKey::Room(self.room.clone());
        if let Some(follow_up) = mark_all(tx, &room, vec![self]).remove(0)? {
            tx.follow_up(follow_up);
        }
        Ok(0)
    }

    fn committed(_: u8, replicas: u8) -> u8 {
        replicas
    }
}

/// Applies reads of one room as a single operation. Returns each read's error, or else the work
/// that must precede its reply.
pub(crate) fn mark_all(
    tx: &mut Transaction<'_>,
    room: &StreamKey,
    reads: Vec<MarkRead>,
) -> Vec<Result<Option<FollowUp>, Outcome>> {
    let checked: Vec<_> = reads.into_iter().map(|read| check(tx, read)).collect();
    let mut newest = BTreeMap::new();
    for read in checked.iter().flatten() {
        let through = newest.entry(&read.user).or_default();
        *through = read.through.max(*through);
    }
    let members = newest.into_iter().filter_map(|(user, through)| {
        Some((user.clone(), advanced(tx.replica(), room, user, through)?))
    });
    let members: Vec<_> = members.collect();
    if !members.is_empty() && tx.ctx.has_archive() {
        tx.owner.read_rooms.insert(room.clone());
    }
    // An operation carries at most one event, and webhooks have one per user.
    let is_reported = tx.filter.posts(WebhookEvent::Read);
    let chunks = members.chunks(if is_reported { 1 } else { usize::MAX });
    tx.append_all(chunks.map(|members| Operation::MarkRead {
        stream: room.clone(),
        members: members.to_vec(),
    }));

    let follow_up = |read: ReadMark| {
        let is_inexact = || count_operation(tx.replica(), &read, Number::MAX).is_some();
        (tx.ctx.has_archive() && is_inexact()).then_some(FollowUp::CountRead(read))
    };
    let results = checked.into_iter().map(|read| read.map(follow_up));
    results.collect()
}

/// Checks that a read may be applied, and resolves its position.
fn check(tx: &Transaction<'_>, read: MarkRead) -> Result<ReadMark, Outcome> {
    let (room, user) = (StreamKey::Room(read.room), read.user);
    let replica = tx.replica();
    replica
        .rows()
        .member(&room, &user)
        .ok_or(Outcome::NoMember)?;
    let position = read.position.map(|at| tx.view().resolve(&room, at));
    let through = position
        .and_then(|at| read_at(replica, at, tx.committed()))
        .ok_or(Outcome::NotFound)?;
    if tx.ctx.has_archive() && advanced(replica, &room, &user, through).is_some() {
        tx.check_backlog(&room, Some(user.as_str()))?;
    }
    Ok(ReadMark {
        room,
        user,
        through,
    })
}

/// Returns the operation that corrects a member's count, given the number of the archive's `next`
/// message after the position, or `None` if it would change nothing.
pub fn count_operation(replica: &Replica, read: &ReadMark, next: Number) -> Option<Operation> {
    let key = Key::Member(read.user.clone());
    let (before, version) = replica.rows().member_record(&read.room, &key)?;
    let known = tally::number_after(replica, &read.room, read.through)?;
    let count = next.min(known).saturating_sub(1);
    (count > before.count && read.through <= before.read).then(|| {
        let record = MembershipRecord {
            count,
            details: before.details.between(count, Number::MAX),
            ..*before
        };
        Operation::put(&read.room, key, Versioned::member(record, version))
    })
}

/// Marks a user's inbox as read up to a position, but no further than it has been delivered.
/// Unknown positions are ignored.
pub fn acknowledge(tx: &mut Transaction<'_>, user: &UserId, position: Position) {
    let inbox = StreamKey::from(user);
    let through = read_at(tx.replica(), position, tx.committed());
    let Some((through, stream)) = through.zip(tx.replica().stream(&inbox)) else {
        return;
    };
    let through = through.min(received_through(tx.view(), stream, position));
    if stream.read_by(through).next().is_none() && stream.last_change(through) <= stream.read {
        return;
    }
    let to_notify = stream.read_by(through).filter(|entry| entry.message.notify);
    let notices = to_notify.map(|entry| Event::Delivered {
        sender: entry.message.sender(),
        id: entry.message.id().into(),
        reader: user.clone(),
    });
    for notice in notices.collect::<Vec<_>>() {
        tx.emit(notice);
    }
    tx.append(&Operation::Read {
        stream: inbox.clone(),
        through,
    });
    retention::trim(tx, &inbox);
}

/// Returns the last committed offset that a client at this position has read, or `None` if the
/// position is unknown.
pub fn read_at(replica: &Replica, at: Position, committed: Offset) -> Option<Offset> {
    replica
        .history()
        .contains(at)
        .then(|| at.offset.min(committed))
}

/// Returns a member's row with its read position advanced to `through`, or `None` if that would
/// change nothing.
pub(crate) fn advanced(
    replica: &Replica,
    room: &StreamKey,
    user: &UserId,
    through: Offset,
) -> Option<Versioned> {
    let key = Key::Member(user.clone());
    let (before, version) = replica.rows().member_record(room, &key)?;
    // The last offset falls back if its message is removed, but a member must still be able to mark
    // everything that it has skipped.
    let read = through.min(tally::last_offset(replica, room).max(before.read));
    // After a restore, the tally may count messages beyond the last stored one. Nobody can read
    // those, so a member who has read the last stored message has read everything.
    let last = replica.streams().numbered(room).next_back();
    let count = if last.is_some_and(|last| last.offset <= read) {
        tally::last_number(replica, room)
    } else {
        tally::number_at(replica, room, read)
    };
    let record = MembershipRecord {
        read: read.max(before.read),
        count: count.max(before.count),
        has_read: before.has_read || read >= before.read,
        details: before.details.between(count, Number::MAX),
        ..*before
    }
    .with_marked(read.max(before.marked_through()));
    (record != *before).then(|| Versioned::member(record, version))
}

/// Returns a membership whose read position has advanced over the messages up to a version, and over
/// those that are hidden from it. It may stop short of that among messages that are no longer stored.
pub(crate) fn skip(
    replica: &Replica,
    room: &StreamKey,
    member: &MembershipRecord,
    through: Version,
) -> MembershipRecord {
    let is_skipped = |version| version <= through || version < member.visible_from();
    let stored = replica.stream(room).and_then(|stream| {
        let end = stream
            .entries
            .partition_point(|entry| is_skipped(entry.version));
        Some(stream.entries[end.checked_sub(1)?].offset)
    });
    let trail = replica.rows().tally(room).map(|tally| &tally.trail[..]);
    let mut dropped = trail.unwrap_or_default().iter();
    let dropped = dropped.rfind(|point| is_skipped(point.newest));
    let read = stored.max(dropped.map(|point| point.offset)).unwrap_or(0);
    let count = tally::number_at(replica, room, read).max(member.count);
    MembershipRecord {
        read: read.max(member.read),
        count,
        details: member.details.between(count, Number::MAX),
        ..*member
    }
}

/// Calls [`report`] if that is due.
pub(super) fn report_if_due(
    tx: &mut Transaction<'_>,
    is_saved: impl Fn(&Replica, &StreamKey) -> bool,
) {
    let is_due = |(at_ms, _)| tx.ctx.now_ms() >= at_ms + READS_INTERVAL_MS;
    if tx.owner.reads_reported.is_none_or(is_due) {
        report(tx, is_saved);
    }
}

/// Archives the memberships that may have new read positions. `is_saved` tells whether an image has
/// a room's current rows. Another event would invalidate it.
pub(super) fn report(tx: &mut Transaction<'_>, is_saved: impl Fn(&Replica, &StreamKey) -> bool) {
    let (now, replica) = (tx.ctx.now_ms(), tx.replica());
    let after = match tx.owner.reads_reported {
        Some((_, offset)) => offset,
        // This leaves time for the previous owner's last report, and for a failover.
        None => replica
            .timeline()
            .older_than(4 * READS_INTERVAL_MS)
            .unwrap_or(0),
    };
    let has_read = |row: &Row| {
        row.offset > after
            && matches!(&row.state.value, Value::Member(it) if it.has_read || it.details.marked > 0)
    };
    let is_new = tx.owner.reads_reported.is_none();
    let rooms = replica.rows().with_tallies();
    let rooms = rooms.filter(|room| is_new || tx.owner.read_rooms.contains(*room));
    let changed: Vec<_> = rooms
        .filter(|room| replica.rows().members_changed(room) > after && !is_saved(replica, room))
        .flat_map(|room| {
            archived_rows::all(replica, room)
                .into_iter()
                .filter(has_read)
        })
        .collect();
    tx.owner.reads_reported = Some((now, replica.end()));
    tx.owner.read_rooms.clear();
    for rows in changed.chunk_by(|a, b| a.stream == b.stream) {
        events::append_rows(tx, rows);
    }
}
