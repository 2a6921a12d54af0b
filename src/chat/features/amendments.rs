//! Amendments: edits, deletes and reactions whose target exists only in the archive.
//!
//! The owner rejects such a change with `Busy` until it has looked up the target. With no stored
//! message to modify, the amendment then exists only as a feed event, plus a tombstone in the case
//! of a delete. The event goes to the archive and the webhook, and is also kept for a while for the
//! stream's readers, which act as a third consumer. During that time it counts toward its sender's
//! memory quota.

use indexmap::IndexMap;
use ringpost_base::error::{MessageState, Outcome};
use ringpost_base::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use crate::context::Context;
use crate::features::archived_targets::ArchivedTargets;
use crate::features::{edits, reactions};
use crate::model::limits::USER_MESSAGES_MIN;
use crate::model::{
    ChangeKind, Consumer, Entry, EventKind, FeedEvent, FeedFilter, Key, Message, MessageKey,
    MessageName, MessageRecord, Operation, Reported, Version, Versioned, percent_of,
};
use crate::sender_tombstones::SenderTombstones;
use crate::state::{Lane, Replica};
use crate::transaction::{Lookup, Transaction, View};

/// Maximum number of amendments that a stream keeps for its readers. It bounds the cost of a
/// delivery, which scans all of them.
const AMENDMENTS_MAX: usize = 256;
/// Number of amendments to drop, oldest first, when a stream reaches the maximum.
const DROP_BATCH: usize = AMENDMENTS_MAX / 4;

/// Validates a change to an archived message, and returns its operations. There are none for a
/// reaction that changes nothing.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] until the lookup has finished, and [`Outcome::OutOfOrder`] unless the
/// change `is_next` in its sender's queue. Other errors are as for a change to a stored message.
pub(super) fn admit(
    tx: &mut Transaction<'_>,
    targets: &mut ArchivedTargets,
    lookup: &Lookup,
    change: &Message,
    is_next: bool,
) -> Result<Vec<Operation>, Outcome> {
    // Start the lookup even if the change is out of order, so that a burst runs them in parallel.
    targets.look_up(tx, lookup.clone(), is_next);
    if !is_next {
        return Err(Outcome::OutOfOrder);
    }
    let (mut target, since) = targets.take(lookup.change, &lookup.target)?;
    let Context { config, sent, .. } = tx.ctx;
    let replica = tx.replica();
    let stream = &lookup.stream;
    update_target(replica, stream, &mut target, since, sent)?;
    admit_amendment(
        replica,
        stream,
        &target,
        change,
        sent,
        config.message_bytes_max,
    )?;
    check_amendment_quota(replica, stream, change, config.shares.inbox_percent)?;
    amend_operations(
        replica,
        stream,
        &target,
        change,
        lookup.change,
        tx.next_version(),
        tx.filter,
    )
}

/// Returns the name of an edit's, delete's or reaction's target if it is not in the stream, in
/// which case the caller must look it up in the archive.
pub fn absent_target(replica: &Replica, key: &StreamKey, change: &Message) -> Option<MessageName> {
    let (kind, from, id) = change.target()?;
    let is_stored = || {
        replica
            .stream(key)
            .is_some_and(|stream| stream.named(from, id).next().is_some())
    };
    ((matches!(kind, ChangeKind::Edit | ChangeKind::Delete) || kind.is_reaction()) && !is_stored())
        .then(|| MessageName::new(from, id))
}

/// Applies the changes that the archive may have missed to the result of a lookup, which started at
/// offset `since`.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] if the stream may have dropped an amendment since then.
pub fn update_target(
    replica: &Replica,
    stream: &StreamKey,
    target: &mut MessageRecord,
    since: Offset,
    sent: &SenderTombstones,
) -> Result<(), Outcome> {
    // Passivation drops all of a conversation's amendments.
    if replica.rows().is_conversation(stream) && replica.streams().last_dropped(stream) > since {
        return Err(Outcome::Busy);
    }
    if let Some(lane) = replica.feed().amendments(stream) {
        if lane.len() > AMENDMENTS_MAX - DROP_BATCH && lane.keys().next() > Some(&since) {
            return Err(Outcome::Busy);
        }
        for later in lane.values().filter_map(|event| event.record()) {
            if later.is_same(target, 1) {
                target.update(later);
            }
        }
    }
    let is_erased = |user: &str, version| sent.covers_from(user, version);
    target.reactions = replica
        .rows()
        .visible_reactions(stream, &target.reactions, is_erased);
    Ok(())
}

/// Validates a change to an archived message. An edited message may have up to `bytes_max` bytes.
///
/// # Errors
///
/// Returns [`Outcome::NotFound`] if the message was deleted or removed, [`Outcome::TooLarge`] for
/// an oversized edit, and a budget error if the user or node is out of memory.
pub fn admit_amendment(
    replica: &Replica,
    stream: &StreamKey,
    target: &MessageRecord,
    change: &Message,
    sent: &SenderTombstones,
    bytes_max: usize,
) -> Result<(), Outcome> {
    if target.message.is_deleted()
        || replica.rows().erased_at(stream, target).is_some()
        || sent.covers(&target.message, target.version)
    {
        Err(Outcome::NotFound)
    } else if change.deletes() {
        edits::admit_tombstone(replica, stream, &target.message, change)
    } else if change.is_reaction() {
        reactions::admit_reaction(replica, stream, change, target.version)?;
        // The amendment contains the whole message, and is charged to the reacting user.
        replica.budget().check_fits((
            change.author,
            target.message.size() + target.reactions.size(),
        ))
    } else if target.message.meta_and_body().0.text_bytes() + change.body_len() > bytes_max {
        Err(Outcome::TooLarge)
    } else {
        replica.budget().check_fits(change.charge())
    }
}

/// Limits a user's edits and reactions to `user_percent` of a stream's amendments. Otherwise,
/// repeated edits could push out everyone else's amendments. Deletes are exempt, because a message
/// can be deleted only once, and a delete must not wait for older amendments to expire.
///
/// # Errors
///
/// Returns [`Outcome::RateLimited`] until the user's earlier amendments have been dropped.
pub fn check_amendment_quota(
    replica: &Replica,
    stream: &StreamKey,
    change: &Message,
    user_percent: u8,
) -> Result<(), Outcome> {
    let own_max = percent_of(AMENDMENTS_MAX, user_percent).max(USER_MESSAGES_MIN);
    if change.deletes() || change.is_from_backend() || own_max >= AMENDMENTS_MAX {
        return Ok(());
    }
    let events = replica
        .feed()
        .amendments(stream)
        .into_iter()
        .flat_map(Lane::values);
    let records = events.filter_map(|event| event.record());
    let own = records.filter(|record| record.charged_message().author == change.author);
    if own.count() < own_max {
        Ok(())
    } else {
        Err(Outcome::RateLimited)
    }
}

/// Returns the operations that apply a change to an archived message and record its `key`. They
/// must be appended next. There are none for a reaction that changes nothing.
///
/// # Errors
///
/// Returns [`Outcome::TooManyReactions`] if a reaction exceeds the message's limits.
pub fn amend_operations(
    replica: &Replica,
    stream: &StreamKey,
    target: &MessageRecord,
    change: &Message,
    key: MessageKey,
    version: Version,
    filter: FeedFilter,
) -> Result<Vec<Operation>, Outcome> {
    // The amendment must supersede all earlier states of the message, even if our clock is behind.
    let version = version.max(target.version.max(target.revision).next());
    let old = &target.message;
    let mut operation = Operation::Barrier;
    let mut record = MessageRecord {
        revision: version,
        cause: None,
        is_in_conversation: replica.rows().tally(stream).is_some(),
        ..target.clone()
    };
    if change.is_reaction() {
        record.cause = change.counted(&target.reactions, target.position.offset, target.version)?;
        if record.cause.is_none() {
            return Ok(Vec::new());
        }
        change.react(&mut record.reactions, version);
    } else if change.deletes() {
        let name = Key::Message(MessageName::new(old.from(), old.id()));
        operation = Operation::put(stream, name, Versioned::removed(version));
        record.delete();
    } else {
        let mentions = change.mentions().or(old.mentions());
        record.message = old.with_text(Some(MessageState::Edited), change.body(), mentions);
    }
    if record.cause.is_none() {
        record.message.author = change.author;
    }
    let event = |kind| FeedEvent {
        stream: stream.clone(),
        at: version,
        kind,
    };
    let mut operations: Vec<_> = limit_amendments_operation(replica, stream)
        .into_iter()
        .collect();
    let position = replica
        .history()
        .position(replica.end() + operations.len() as Offset + 1);
    let reacted = record.cause.clone().map(|change| {
        event(EventKind::Reacted(MessageRecord::new(
            change, position, version,
        )))
    });
    let changed = event(EventKind::Changed(record));
    let mut consumers = filter.consumers(&changed);
    consumers.push(Consumer::Readers);
    let mut report = Reported::new(operation, changed, consumers);
    report.key = Some(key);
    operations.push(report.into());
    operations.extend(reacted.and_then(|event| {
        let consumers = Some(filter.consumers(&event)).filter(|all| !all.is_empty())?;
        Some(Reported::new(Operation::Barrier, event, consumers).into())
    }));
    Ok(operations)
}

/// Returns the operation that makes room for another amendment, if the stream is at the limit.
fn limit_amendments_operation(replica: &Replica, key: &StreamKey) -> Option<Operation> {
    let lane = replica
        .feed()
        .amendments(key)
        .filter(|lane| lane.len() >= AMENDMENTS_MAX)?;
    Some(Operation::Settle {
        consumer: Consumer::Readers,
        stream: key.clone(),
        offsets: lane.keys().copied().take(DROP_BATCH).collect(),
    })
}

/// Returns an amendment's target if it is in the stream, which happens only after a restore.
fn stored<'a>(replica: &'a Replica, key: &StreamKey, record: &MessageRecord) -> Option<&'a Entry> {
    let mut named = replica
        .stream(key)?
        .named(record.message.from(), record.message.id());
    let offset = named.find(|entry| entry.version <= record.revision)?.offset;
    replica.stream(key)?.entry(offset)
}

/// Merges amendments into one record per message, paired with the offset of its last amendment.
fn latest_states(all: &[(Offset, &MessageRecord)]) -> Vec<(Offset, MessageRecord)> {
    let mut states = IndexMap::new();
    for &(offset, record) in all.iter().rev() {
        let state = states.entry((record.message.from(), record.message.id()));
        state
            .or_insert_with(|| (offset, record.clone()))
            .1
            .update(record);
    }
    states.into_values().collect()
}

/// Returns the committed amendments after an offset, in order, as `(offset, target, change)`. A
/// live reader receives reactions individually. All other amendments are merged into one change per
/// message, which carries its latest state.
pub(crate) fn amended(
    view: View<'_>,
    lane: Option<&Lane>,
    reader: Option<&UserId>,
    after: Offset,
    is_live: bool,
) -> Vec<(Offset, Entry, Message)> {
    let Some((lane, (_, first))) =
        lane.and_then(|lane| Some((lane, lane.range(after + 1..).next()?)))
    else {
        return Vec::new();
    };
    let replica = view.replica;
    let key = &first.stream;
    let through = view.committed;
    let all = lane
        .range(..=through)
        .filter_map(|(at, event)| Some((*at, event.record()?)));
    let (reactions, others): (Vec<_>, Vec<_>) =
        all.partition(|(_, record)| is_live && record.cause.is_some());
    let mut all = latest_states(&others);
    all.extend(
        reactions
            .into_iter()
            .map(|(at, record)| (at, record.clone())),
    );
    // Restored messages are delivered from the stream, and removed ones are not delivered at all.
    all.retain(|(offset, record)| {
        *offset > after
            && stored(replica, key, record).is_none()
            && !replica.rows().removes(key, &record.message, record.version)
    });
    all.sort_unstable_by_key(|(offset, _)| *offset);
    let for_reader = |(offset, mut record): (_, MessageRecord)| {
        if replica
            .rows()
            .erased_at(key, &record)
            .is_some_and(|at| at <= through)
        {
            record.delete();
        }
        let reaction = record.cause.take().filter(|_| is_live);
        // The entry only identifies the target, so omit the body, which `Entry::new` would parse.
        let at = record.position.offset;
        let message = record.message.without_body();
        let entry = Entry::new(at, 0, message, record.version, false);
        let change = reaction.unwrap_or_else(|| {
            record.reactions = replica
                .rows()
                .visible_reactions(key, &record.reactions, |_, _| false);
            entry.replacement(None, &record.shown(reader))
        });
        (offset, entry, change)
    };
    all.into_iter().map(for_reader).collect()
}
