//! Decides which row changes the archive receives.
//!
//! Every explicit write to a room's rows produces an event, so a new [`Table`](crate::Table) is
//! archived without any code of its own. A message also changes the tally and its sender's
//! membership, but reporting those would triple the cost of archiving it. Instead, its record
//! carries its [`Count`](crate::Count), which [activation](super::activation) replays.
//!
//! Every member reads every message, so read positions are [reported lazily](super::read_positions::report).

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost_common::id::StreamKey;

use crate::model::{
    Consumer, EventKind, FeedEvent, Key, MembershipRecord, Operation, Reported, Row, Tally, Value,
    Versioned,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// The rows that messages have changed are reported after every this many messages. It is half of
/// what an activation loads, so every count that has to be replayed is among the loaded messages.
const MESSAGES_PER_REPORT: usize = 128;

/// Returns whether the archive stores a stream's row with this key.
pub(super) fn is_archived(stream: &StreamKey, key: &Key) -> bool {
    match key {
        // The archive records a delete in the message itself, and removals have their own events.
        Key::Message(_) | Key::Messages | Key::MessagesFrom(_) | Key::Sent | Key::Restore(_) => {
            false
        }
        // An erased user's memberships in passive rooms exist nowhere else.
        Key::Rooms => true,
        _ => stream.is_room(),
    }
}

/// Returns a row's state without the progress of its index update, which activation restarts.
fn settled(state: &Versioned) -> Versioned {
    match &state.value {
        Value::Member(record) => Versioned::member(
            MembershipRecord {
                is_pending: false,
                ..record.clone()
            },
            state.version,
        ),
        Value::Leaving => Versioned::removed(state.version),
        _ => state.clone(),
    }
}

/// Returns the current state of a row as the archive stores it.
pub(super) fn current(replica: &Replica, stream: &StreamKey, key: Key) -> Option<Row> {
    Some(Row {
        stream: stream.clone(),
        state: settled(replica.rows().get(stream, &key)?),
        offset: replica.rows().offset(stream, &key),
        key,
    })
}

/// Returns all of a stream's rows that the archive stores.
pub(super) fn all(replica: &Replica, stream: &StreamKey) -> Vec<Row> {
    let rows = replica
        .rows()
        .of(stream, None)
        .filter(|(key, ..)| is_archived(stream, key));
    rows.map(|(key, state, offset)| Row {
        stream: stream.clone(),
        key: key.clone(),
        state: settled(state),
        offset,
    })
    .collect()
}

/// Returns the rows to report along with the next operation.
pub(super) fn reported_with(tx: &Transaction<'_>, operation: &Operation) -> Option<Arc<[Row]>> {
    let replica = tx.replica();
    let written = |stream: &StreamKey, key, state| {
        Arc::from([Row {
            stream: stream.clone(),
            key,
            state,
            offset: replica.end() + 1,
        }])
    };
    match operation {
        Operation::Put {
            stream, key, state, ..
        } if is_archived(stream, key) => {
            let state = settled(state);
            let before = replica.rows().get(stream, key).map(settled);
            (before.as_ref() != Some(&state)).then(|| written(stream, key.clone(), state))
        }
        // Dropping messages only extends the trail, which activation can approximate.
        Operation::Recount { stream, recount } if !recount.uncounted.is_empty() => {
            let mut tally = Tally::clone(replica.rows().tally(stream)?);
            tally.recount(recount);
            let version = replica.rows().get(stream, &Key::Tally)?.version;
            let value = Value::Tally(Arc::new(tally));
            Some(written(stream, Key::Tally, Versioned { version, value }))
        }
        _ => None,
    }
}

/// The trigger that periodically reports the rows that messages have changed.
pub(super) fn report_counts_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    let replica = tx.replica();
    let Operation::Append { stream, count, .. } = operation else {
        return Vec::new();
    };
    let is_due = count.number > 0 && count.number.is_multiple_of(MESSAGES_PER_REPORT as u64);
    if !(is_due && tx.ctx.has_archive() && replica.rows().tally(stream).is_some()) {
        return Vec::new();
    }
    let recent = replica
        .streams()
        .numbered(stream)
        .rev()
        .take(MESSAGES_PER_REPORT);
    let senders = recent.map(|entry| Key::Member(entry.message.sender()));
    let keys: BTreeSet<_> = senders.chain([Key::Tally]).collect();
    let rows = keys
        .into_iter()
        .filter_map(|key| current(replica, stream, key));
    let event = FeedEvent {
        stream: stream.clone(),
        at: tx.next_version(),
        kind: EventKind::Rows(rows.collect()),
    };
    vec![Reported::new(Operation::Barrier, event, vec![Consumer::Archive]).into()]
}
