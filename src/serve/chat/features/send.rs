//! The write path for messages, and for the changes that are sent like messages.
//!
//! This is the hot path, so it bypasses [`Command`](crate::Command): a sender's messages arrive in
//! batches, and each gets its own outcome.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Journal, Offset};

use crate::features::archived_targets::ArchivedTargets;
use crate::features::edits::ChangeTarget;
use crate::features::{edits, members, prefs, room_data, unread_counts};
use crate::model::{
    ChangeKind, Message, MessageKey, Operation, Reactions, SendCondition, Stream, Version,
};
use crate::state::State;
use crate::transaction::{Transaction, View};

/// One send queue's messages for a stream, in order.
#[derive(Debug)]
pub struct Batch<'a> {
    pub stream: &'a StreamKey,
    pub messages: Vec<Message>,
    /// An earlier message from the same sender, which must have been accepted before these.
    pub previous: Option<MessageKey>,
    /// The membership that the sender needs in order to send.
    pub condition: SendCondition,
}

/// How an accepted message is stored.
enum Admission {
    /// It was already accepted at this offset.
    Duplicate(Offset),
    /// It is a new message, and displaces the unread messages at these offsets.
    New(Vec<Offset>),
    /// It changes a stored message.
    Change(ChangeTarget),
    /// It is applied by these operations, the last of which records its ID.
    Other(Vec<Operation>),
}

/// Accepts or rejects each message of a batch. Returns the outcomes, each with the offset that must
/// commit before it is reported, or 0.
pub(crate) fn append(
    tx: &mut Transaction<'_>,
    targets: &mut ArchivedTargets,
    journal: Option<&Journal<State>>,
    mut batch: Batch<'_>,
) -> Vec<(Offset, Outcome)> {
    let messages = std::mem::take(&mut batch.messages);
    if let Err(outcome) = tx.require_active(batch.stream) {
        return vec![(0, outcome); messages.len()];
    }
    let accept = |message: Message| {
        let key = message.key(batch.stream);
        let admission = admit(tx, targets, &batch, key, &message).and_then(|admission| {
            let is_new = !matches!(admission, Admission::Duplicate(_));
            let is_throttled =
                |journal: &Journal<State>| !journal.admits(message.from(), message.size());
            if is_new && journal.is_some_and(is_throttled) {
                Err(Outcome::Busy)
            } else {
                Ok(admission)
            }
        });
        // Loading a change's target can advance the clock, so this must follow the admission.
        let version = tx.next_version();
        match admission {
            Ok(Admission::Duplicate(offset)) => (offset, Outcome::Repeated),
            Ok(Admission::New(displaced)) => (
                store(tx, batch.stream, key, message, version, displaced),
                Outcome::Done,
            ),
            Ok(Admission::Change(target)) => {
                (target.append(tx, batch.stream, key, version), Outcome::Done)
            }
            Ok(Admission::Other(operations)) => {
                tx.append_all(operations);
                (tx.replica().end(), Outcome::Done)
            }
            Err(outcome) => {
                // Later messages must not overtake one that the sender will retry. Nor may they
                // overtake an append that is too large, which would leave a hole in the text.
                if !outcome.is_permanent_rejection()
                    || (outcome == Outcome::TooLarge && message.is_append())
                {
                    batch.previous = Some(key);
                }
                (0, outcome)
            }
        }
    };
    messages.into_iter().map(accept).collect()
}

/// Returns whether this node owns the partition and has accepted a message.
pub fn is_accepted(view: Result<View<'_>, Outcome>, key: &MessageKey) -> bool {
    view.is_ok_and(|view| view.is_accepting() && view.replica.ids().get(key).is_some())
}

fn admit(
    tx: &mut Transaction<'_>,
    targets: &mut ArchivedTargets,
    batch: &Batch<'_>,
    key: MessageKey,
    message: &Message,
) -> Result<Admission, Outcome> {
    let stream = batch.stream;
    let listed = tx.view().status.accepting?;
    let replica = tx.replica();
    if let Some(offset) = replica.original_of(stream, &key, message) {
        return Ok(Admission::Duplicate(offset));
    }
    // These checks precede the ordering check, so that all messages of a burst are rejected for the
    // same reason.
    if !members::meets_condition(replica, stream, || message.sender(), batch.condition) {
        return Err(Outcome::NotAllowed);
    }
    tx.ctx.check_min_replicas(listed)?;

    let is_next = batch
        .previous
        .is_none_or(|previous| replica.ids().get(&previous).is_some());
    // An append has no event of its own, and a delete is a removal.
    if tx.ctx.has_archive() && !message.is_append() && !message.deletes() {
        tx.check_backlog(stream, Some(message.from()))?;
    }
    let user = || (!message.is_from_backend()).then(|| message.sender());
    let with_id = |operation: Option<Operation>| {
        let id = Operation::RememberId(key, user());
        Admission::Other(operation.into_iter().chain([id]).collect())
    };
    let admission = match message.kind() {
        None => admit_message(tx, stream, message).map(Admission::New),
        Some(ChangeKind::RoomData) => room_data::patch_operation(tx, stream, message).map(with_id),
        Some(ChangeKind::Prefs) => {
            prefs::patch_operation(replica, stream, message, tx.next_version()).map(with_id)
        }
        Some(_) => targets
            .load(tx, stream, key, message, is_next)
            .and_then(|()| edits::admit(tx, stream, message))
            .map(|target| target.map_or_else(|| with_id(None), Admission::Change)),
    };
    match admission {
        // A change may become valid once its sender's earlier messages have been accepted.
        Ok(_)
        | Err(
            Outcome::NotFound
            | Outcome::WrongForm
            | Outcome::TooLarge
            | Outcome::DataTooLarge
            | Outcome::TooManyReactions,
        ) if !is_next => Err(Outcome::OutOfOrder),
        admission => admission,
    }
}

/// Checks a new message against the limits. Returns the offsets of the messages that it displaces.
fn admit_message(
    tx: &Transaction<'_>,
    key: &StreamKey,
    message: &Message,
) -> Result<Vec<Offset>, Outcome> {
    let stream = tx.replica().stream(key);
    let last = stream.and_then(Stream::pinned_message);
    let budget = tx.replica().budget();
    budget.check_fits_replacing(message.charge(), last)?;
    budget.check_peers(tx.ctx.now_ms())?;
    let Some(stream) = stream else {
        return Ok(Vec::new());
    };
    let displaced = stream.admit(
        message,
        key.is_room(),
        &tx.ctx.limits(key),
        tx.ctx.config.quotas,
    )?;
    // An uncommitted message must not be displaced, because even a connected reader has had no
    // chance to receive it.
    if displaced.last().is_some_and(|last| *last > tx.committed()) {
        return Err(Outcome::Busy);
    }
    Ok(displaced)
}

fn store(
    tx: &mut Transaction<'_>,
    stream: &StreamKey,
    key: MessageKey,
    message: Message,
    version: Version,
    displaced: Vec<Offset>,
) -> Offset {
    if !displaced.is_empty() {
        tx.ctx
            .counters
            .unread_dropped
            .inc_by(displaced.len() as u64);
        tx.append(&Operation::Evict {
            stream: stream.clone(),
            offsets: displaced,
        });
    }
    tx.append(&Operation::Append {
        count: unread_counts::next_count(tx.replica(), stream, &message),
        stream: stream.clone(),
        key,
        message,
        version,
        age_ms: 0,
        is_restored: false,
        reactions: Reactions::default(),
    })
}
