//! Turns the new lines of a room into events for the archive.
//!
//! It applies ordinary operations to a temporary replica, and takes the image that a passivation
//! would. A restore trusts the versions and numbers in a backup, while an import has only
//! timestamps:
//!
//! - A message's version is its timestamp, or just above the previous message's version.
//! - A membership's version is the timestamp of its read position, or [`READ_ALL`]. Imported
//!   messages up to that version count as read when they arrive, so a member's line may precede
//!   them. Like the messages, it is therefore covered by an erasure that races with the import.

use std::collections::VecDeque;
use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::{Log, Millis, Offset};

use super::lines::{Item, Member, READ_ALL};
use super::plan::Plan;
use super::reservation::Reservation;
use crate::context::Context;
use crate::features::backup::SavedMessage;
use crate::features::import_progress::{Progress, has_joined};
use crate::features::room_data::RoomData;
use crate::features::{
    TRIGGERS, activation, events, passivation, read_positions, tally, unread_counts,
};
use crate::model::{
    Budget, Data, EventKind, FeedEvent, FeedFilter, Key, MembershipRecord, MessageKey, Operation,
    Sender, Table, Tally, Value, Version, Versioned, record, table,
};
use crate::state::{Replica, State};
use crate::transaction::Transaction;
use crate::transaction::owner_state::OwnerState;
use crate::transaction::view::Status;

/// A log without followers, whose operations commit at once.
struct Temporary {
    replica: Replica,
    now_ms: Millis,
}

impl Log<State> for Temporary {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn committed(&self) -> Offset {
        self.replica.end()
    }

    fn append(&mut self, operation: &Operation) -> Offset {
        self.replica.apply(self.now_ms, operation)
    }

    fn commit(&mut self) {
        self.replica.commit(self.replica.end());
    }
}

/// Returns the events that write a plan, each with its offset. The last one is the room's image.
///
/// # Panics
///
/// Panics if the reservation has fewer than [`Plan::offsets`].
pub fn build(
    ctx: &Context<'_>,
    plan: &mut Plan,
    reservation: &Reservation,
) -> Vec<(Offset, FeedEvent)> {
    let room = &StreamKey::Room(plan.room.clone());
    let (first, last) = reservation.offsets.clone().into_inner();
    let budget = Arc::new(Budget::new(ctx.config.node_bytes_max, 100));
    let mut log = Temporary {
        replica: Replica::new(&budget),
        now_ms: ctx.now_ms(),
    };
    log.replica.open(reservation.term.epoch, false);
    log.append(&Operation::SkipTo(first));
    let (mut owner, mut unused) = (OwnerState::new(first), VecDeque::new());
    let tx = &mut Transaction::new(
        ctx,
        &mut log,
        &mut owner,
        Status::ALONE,
        TRIGGERS,
        &mut unused,
    );
    tx.filter = FeedFilter::default();

    start(tx, room, plan);
    let loaded = tx.replica().end();
    for (_, item) in plan.new.drain(..) {
        match item {
            Item::Room(data) if data == Data::default() => {}
            Item::Room(data) => put::<RoomData>(tx, room, data),
            Item::Member(member) => add_member(tx, room, member),
            Item::Message { saved, .. } => append(tx, room, saved),
        }
    }
    let replica = tx.replica();
    let entries = replica
        .stream(room)
        .into_iter()
        .flat_map(|stream| stream.after(loaded));
    let mut records = std::mem::take(&mut plan.repeated);
    records.extend(entries.map(|entry| events::record_of(replica, room, entry, Offset::MAX)));
    let progress = plan.progress.unwrap_or_default();
    if tally::last_offset(replica, room) > loaded {
        tx.append_all(mark_read_operations(tx.replica(), room, progress));
    }
    put::<Progress>(tx, room, progress);
    tx.append_all(passivation::trim_operation(
        tx.replica(),
        room,
        tx.committed(),
    ));
    assert!(tx.replica().end() < last, "too few offsets were reserved");

    let image = Arc::new(passivation::image_of(tx.view(), room));
    let at = tx.next_version();
    let event = |(offset, kind)| {
        (
            offset,
            FeedEvent {
                stream: room.clone(),
                at,
                kind,
            },
        )
    };
    let messages = records
        .into_iter()
        .map(|it| (it.position.offset, EventKind::Message(it)));
    messages
        .chain([(last, EventKind::Saved(image))])
        .map(event)
        .collect()
}

/// Loads the room that a plan continues, or starts a conversation.
fn start(tx: &mut Transaction<'_>, room: &StreamKey, plan: &mut Plan) {
    let base = std::mem::take(&mut plan.base);
    // Activating an empty room tells the readers of a discarded one that they cannot resume.
    if plan.discards || !base.rows.is_empty() {
        let at = tx.replica().end() + 1;
        let activation = activation::rebuild(tx.ctx.sent, tx.ctx.unix_ms(), room, base, at);
        tx.append(&Operation::Activate(Arc::new(activation)));
    }
    if tx.replica().rows().tally(room).is_none() {
        // Discarded memberships leave no tombstones from which sessions could learn of their end.
        let members_changed = tx.replica().end() + 1;
        let value = Value::Tally(Arc::new(Tally {
            members_changed,
            ..Tally::default()
        }));
        let version = tx.next_version();
        tx.append(&Operation::put(
            room,
            Key::Tally,
            Versioned { version, value },
        ));
    }
}

fn put<T: Table<Key = ()>>(tx: &mut Transaction<'_>, room: &StreamKey, value: T::Value) {
    let (version, value) = (tx.next_version(), table::encode::<T>(value));
    let key = table::key_of::<T>(&());
    tx.append(&Operation::put(room, key, Versioned { version, value }));
}

fn append(tx: &mut Transaction<'_>, room: &StreamKey, saved: SavedMessage) {
    let SavedMessage {
        message,
        version,
        reactions,
        ..
    } = saved;
    let is_deleted = message.is_deleted();
    let mut count = unread_counts::next_count(tx.replica(), room, &message);
    let key = Key::Member(message.sender());
    let sender = tx.replica().rows().member_record(room, &key);
    // Only a member's line sets the read position.
    if let Some((member, at)) = sender.filter(|_| count.number > 0) {
        count.sender = if version <= read_through(member, at) {
            Sender::Unchanged
        } else {
            Sender::Behind
        };
    }
    tx.append(&Operation::Append {
        stream: room.clone(),
        key: MessageKey::NONE,
        message,
        version,
        age_ms: 0,
        is_restored: true,
        count,
        reactions,
    });
    if is_deleted && let Some(last) = tx.replica().streams().last_message(room, Offset::MAX) {
        tx.append_all(tally::uncount_operation(tx.replica(), room, last.offset));
    }
}

/// Returns the highest version of an imported message that a member has read.
fn read_through(member: &MembershipRecord, version: Version) -> Version {
    if version == READ_ALL && !member.has_read {
        Version(u64::MAX)
    } else {
        version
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
    MembershipRecord {
        notice: replica.end() + 1,
        ..read_positions::skip(replica, room, member, through)
    }
}

/// Returns the operations that update a room's members after messages were imported.
fn mark_read_operations(replica: &Replica, room: &StreamKey, progress: Progress) -> Vec<Operation> {
    let rows = replica.rows().of(room, Some(&Key::Members));
    let update = |(key, state, _): (&Key, &Versioned, Offset)| {
        let (before, version) = record(Some(state), replica.rows().erased(room))?;
        let mut member = advanced(replica, room, before, read_through(before, version));
        let joined_after = progress.joined_after;
        if joined_after.is_some_and(|imported| has_joined(before, version, imported)) {
            // Messages from before it joined are not unread, but it has not marked them either.
            member = member.with_marked(before.marked_through());
        }
        let state = Versioned::member(member, version);
        Some(Operation::put(room, key.clone(), state))
    };
    rows.filter_map(update).collect()
}

fn add_member(tx: &mut Transaction<'_>, room: &StreamKey, line: Member) {
    let replica = tx.replica();
    let since = line.added().unwrap_or(tx.next_version());
    let Member {
        user,
        record,
        read,
        marked,
        ..
    } = line;
    let through = match replica.streams().last_message(room, Offset::MAX) {
        // Timestamps are not unique, so the line's place in the file breaks the tie.
        Some(last) if last.message.ts_ms == read.unix_ms() => last.version,
        _ => read_through(&record, read),
    };
    let mut member = advanced(
        replica,
        room,
        &MembershipRecord { since, ..record },
        through,
    );
    if let Some((version, archived_at)) = marked {
        let mut stored = replica.streams().messages(room);
        let stored = stored.find(|entry| entry.version == version);
        let offset = stored.map_or(archived_at, |entry| entry.offset);
        let offset = offset.min(member.read);
        member = member.with_reader(false, offset);
    }
    let unread = replica.streams().numbered(room).rev();
    let unread = unread.take_while(|entry| entry.number > member.count);
    let own = unread.filter(|entry| entry.message.from() == user.as_str());
    let own: Vec<_> = own.map(|entry| entry.number).collect();
    member.details = member.details.with(|details| {
        for number in own.into_iter().rev() {
            details.own.insert(number);
        }
    });
    let state = Versioned::member(member, read.min(through));
    tx.append(&Operation::put(room, Key::Member(user), state));
}
