//! Decides which operations produce feed events, and redacts removed text from pending events.
//!
//! The archive receives a message with all its reactions once per compaction, and before a message
//! with uncompacted steps is dropped. A loaded message is reported with each reaction instead.
//!
//! A removal does not scan the feed, which can be very long. Instead, an event is *redacted*
//! whenever it leaves the replica (for a consumer, a snapshot chunk or a checkpoint), and
//! permanently before the tombstones that cover it expire.

use std::sync::Arc;

use ringpost_common::error::MessageState;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use crate::features::archived_rows;
use crate::model::{
    ChangeKind, ChangeStep, Consumer, Entry, EventKind, FeedEvent, FeedFilter, Key, Message,
    MessageRecord, Operation, Reported, Row, Stream, Version, Versioned, membership, record,
};
use crate::model::{Count, Sender};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Returns the next operation with its feed event attached, or `None` if it has no event.
pub(super) fn report(tx: &Transaction<'_>, operation: &Operation) -> Option<Operation> {
    let filter = tx.filter;
    if filter == FeedFilter::default() {
        return None;
    }
    let stream = operation.stream()?;
    let event = |kind| {
        Arc::new(FeedEvent {
            stream: stream.clone(),
            at: tx.next_version(),
            kind,
        })
    };
    let for_archive = filter.serves(Consumer::Archive).then(|| {
        let rows = archived_rows::reported_with(tx, operation).map(EventKind::Rows);
        rows.or_else(|| reacted_loaded(tx.replica(), operation).map(EventKind::Changed))
    });
    let for_archive = for_archive.flatten().map(event);
    let main = event_of(tx.replica(), operation, filter).map(event);
    let consumers = main
        .as_deref()
        .map_or_default(|event| filter.consumers(event));
    let reported = match main.filter(|_| !consumers.is_empty()) {
        Some(main) => Reported {
            for_archive,
            ..Reported::new(operation.clone(), main, consumers)
        },
        None => Reported::new(operation.clone(), for_archive?, vec![Consumer::Archive]),
    };
    Some(reported.into())
}

/// Appends an event that has no operation of its own, for the consumers that subscribe to it.
pub(super) fn append(tx: &mut Transaction<'_>, stream: &StreamKey, kind: EventKind) {
    let event = FeedEvent {
        stream: stream.clone(),
        at: tx.next_version(),
        kind,
    };
    let consumers = tx.filter.consumers(&event);
    if !consumers.is_empty() {
        tx.append(&Reported::new(Operation::Barrier, event, consumers).into());
    }
}

/// Adds events for some of a stream's rows.
pub(super) fn append_rows(tx: &mut Transaction<'_>, rows: &[Row]) {
    // Maximum number of rows per event, which keeps a large room from exceeding a batch.
    const EVENT_ROWS_MAX: usize = 256;
    for rows in rows.chunks(EVENT_ROWS_MAX) {
        append(tx, &rows[0].stream, EventKind::Rows(rows.into()));
    }
}

fn event_of(replica: &Replica, operation: &Operation, filter: FeedFilter) -> Option<EventKind> {
    let stream = operation.stream()?;
    let next = replica.end() + 1;
    match operation {
        Operation::Append {
            message,
            version,
            reactions,
            count,
            ..
        } => Some(EventKind::Message(MessageRecord {
            reactions: reactions.clone(),
            count: *count,
            is_in_conversation: replica.rows().tally(stream).is_some(),
            ..MessageRecord::new(message.clone(), replica.history().position(next), *version)
        })),
        // Reactions that the owner removes have no key. Only the removal that caused them is
        // reported.
        Operation::Change {
            key,
            change,
            version,
            ..
        } if change.is_reaction() => key.map(|_| {
            let position = replica.history().position(next);
            EventKind::Reacted(MessageRecord::new(change.clone(), position, *version))
        }),
        Operation::Compact { target, .. } if filter.serves(Consumer::Archive) => {
            record_of_reactions(replica, stream, replica.stream(stream)?.entry(*target)?)
                .map(EventKind::Changed)
        }
        Operation::Change {
            target,
            change,
            version,
            ..
        } if change.change()?.kind != ChangeKind::Append => {
            let entry = replica.stream(stream)?.target(*target)?;
            let entry = changed(replica, entry, change, *version);
            Some(EventKind::Changed(record_of(replica, stream, &entry, next)))
        }
        Operation::Put { key, state, .. } => match key {
            Key::Messages | Key::MessagesFrom(_) | Key::Sent => Some(EventKind::Removed {
                key: key.clone(),
                version: state.version,
            }),
            Key::Member(user) => member_event(replica, stream, user, state),
            _ => None,
        },
        // If these events have a consumer, each member gets an operation of its own.
        Operation::MarkRead { members, .. } => {
            let (user, state) = members.first()?;
            member_event(replica, stream, user, state)
        }
        _ => None,
    }
}

/// Returns a copy of an entry with the change that the next operation makes.
fn changed(replica: &Replica, entry: &Entry, change: &Message, version: Version) -> Entry {
    let mut entry = entry.clone();
    entry.add_step(ChangeStep {
        offset: replica.end() + 1,
        version,
        change: change.clone(),
    });
    entry
}

/// Returns the archive record for a reaction to a loaded message. It cannot wait for the
/// compaction, because pages and backups read such a message from the feed and the archive.
fn reacted_loaded(replica: &Replica, operation: &Operation) -> Option<MessageRecord> {
    match operation {
        Operation::Change {
            stream,
            target,
            change,
            version,
            ..
        } if change.is_reaction() => {
            let mut loaded = replica.streams().loaded(stream).iter();
            let entry = loaded.find(|entry| entry.offset == *target)?;
            record_of_reactions(replica, stream, &changed(replica, entry, change, *version))
        }
        _ => None,
    }
}

fn member_event(
    replica: &Replica,
    room: &StreamKey,
    user: &UserId,
    state: &Versioned,
) -> Option<EventKind> {
    let old = replica.rows().get(room, &Key::Member(user.clone()));
    let changed = |permissions| EventKind::Member {
        user: user.clone(),
        permissions,
        version: state.version,
    };
    let Some(after) = membership(Some(state), replica.rows().erased(room)) else {
        // An erased room's members are reported individually, as each gets its own tombstone.
        return membership(old, None).map(|_| changed(None));
    };
    let data = |state| record(state, None).map(|(member, _)| &member.details.data);
    match membership(old, replica.rows().erased(room)) {
        Some(before)
            if before.permissions == after.permissions && data(old) == data(Some(state)) =>
        {
            (after.read > before.read).then(|| EventKind::Read {
                user: user.clone(),
                position: replica.history().position(after.read),
            })
        }
        _ => Some(changed(Some(after.permissions))),
    }
}

/// Returns the archive record for a message with uncompacted reactions. A record contains all
/// reactions, so the archive receives one per compaction rather than one per reaction.
fn record_of_reactions(
    replica: &Replica,
    stream: &StreamKey,
    entry: &Entry,
) -> Option<MessageRecord> {
    let last = entry.reaction_steps().last();
    let last = last.filter(|_| !entry.is_deleted_as_of(Offset::MAX))?;
    Some(MessageRecord {
        cause: Some(last.change.clone()),
        ..record_of(replica, stream, entry, Offset::MAX)
    })
}

/// Returns the operations that report the unreported appends and reactions of the messages that
/// `operation` drops. They must precede it. An open message is reported as canceled.
pub(super) fn report_unfinished_trigger(
    tx: &Transaction<'_>,
    operation: &Operation,
) -> Vec<Operation> {
    let replica = tx.replica();
    let filter = tx.filter;
    // Visit only the dropped messages, not all open ones. A user could keep thousands of messages
    // open and cause a drop with each new one.
    let is_relevant = |stream: &Stream| stream.is_changing() && filter != FeedFilter::default();
    let Some((stream, dropped)) = replica.streams().dropped_by(operation, is_relevant) else {
        return Vec::new();
    };
    let cancelled = |entry: &Entry| {
        let mut record = record_of(replica, stream, entry, Offset::MAX);
        let cancelled = Some(MessageState::Cancelled);
        record.message = record.message.in_state(cancelled, record.message.body());
        record.revision = record.revision.max(record.version).next();
        record
    };
    let report = |entry: &Entry| {
        let record = entry.is_open().then(|| cancelled(entry));
        let event = FeedEvent {
            stream: stream.clone(),
            at: tx.next_version(),
            kind: EventKind::Changed(
                record.or_else(|| record_of_reactions(replica, stream, entry))?,
            ),
        };
        let consumers = filter.consumers(&event);
        (!consumers.is_empty()).then(|| Reported::new(Operation::Barrier, event, consumers).into())
    };
    dropped.filter_map(report).collect()
}

/// The trigger that reports a room's stored messages again when it becomes a conversation. A
/// conversation is reloaded from the archive, where version 0.6.0 may have left a gap for them.
pub(super) fn report_adopted_trigger(
    tx: &Transaction<'_>,
    operation: &Operation,
) -> Vec<Operation> {
    let replica = tx.replica();
    let Operation::Put {
        stream,
        key: Key::Tally,
        state,
        ..
    } = operation
    else {
        return Vec::new();
    };
    if !tx.ctx.has_archive() || state.value.is_tombstone() || replica.rows().tally(stream).is_some()
    {
        return Vec::new();
    }
    let report = |entry| {
        let event = FeedEvent {
            stream: stream.clone(),
            at: tx.next_version(),
            kind: EventKind::Message(MessageRecord {
                is_in_conversation: true,
                ..record_of(replica, stream, entry, Offset::MAX)
            }),
        };
        Reported::new(Operation::Barrier, event, vec![Consumer::Archive]).into()
    };
    replica.streams().messages(stream).map(report).collect()
}

/// Returns a stored message as of offset `through`, positioned in the epoch that appended it.
pub(crate) fn record_of(
    replica: &Replica,
    stream: &StreamKey,
    entry: &Entry,
    through: Offset,
) -> MessageRecord {
    let appended = || replica.history().operation(entry.offset);
    let position = entry.loaded_from().or_else(appended);
    let ending = entry.ending().filter(|ending| ending.offset <= through);
    MessageRecord {
        message: entry.as_of(through),
        position: position.unwrap_or_else(|| replica.history().position(entry.offset)),
        version: entry.version,
        revision: entry.version_as_of(through),
        ended: ending.map_or(0, |ending| ending.offset),
        reactions: entry.reactions_as_of(through),
        cause: None,
        count: Count {
            number: entry.number,
            sender: Sender::Unchanged,
        },
        is_in_conversation: replica.rows().tally(stream).is_some(),
    }
}

/// Returns the messages up to `through` that are waiting to be archived, newest event first.
pub fn unarchived<'a>(
    replica: &'a Replica,
    key: &StreamKey,
    through: Offset,
) -> impl Iterator<Item = &'a MessageRecord> + use<'a> {
    let lane = replica.feed().lane(Consumer::Archive, key).into_iter();
    // A message leaves its stream before that commits. Until then, only the event that precedes the
    // drop has its latest reactions.
    let stream = replica.stream(key);
    let is_dropped = move |message: &Message| {
        stream.is_none_or(|it| {
            it.targets_named(message.from(), message.id())
                .next()
                .is_none()
        })
    };
    let events = lane.flat_map(|lane| lane.iter().rev());
    events.filter_map(move |(offset, event)| {
        let record = event.record()?;
        (*offset <= through || record.cause.is_some() && is_dropped(&record.message))
            .then_some(record)
    })
}
