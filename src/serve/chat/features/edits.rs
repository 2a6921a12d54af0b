//! Edits, deletes, appends and cancels of stored messages. See "Edits, deletes, and appends" in
//! `docs/internals/data-model.md`.
//!
//! A change is stored as a [step](crate::ChangeStep) in the entry of its *target*, the message it
//! modifies. It is transferred and dropped with that message, and does not count toward message
//! limits. An append therefore replicates and persists only its own text.
//!
//! # Compaction
//!
//! [`Operation::Compact`] applies committed steps to the message and keeps only the offset of the
//! last one. The owner compacts edits and deletes immediately, and appends after one to two
//! seconds. Compaction copies the whole body, so appends to a long body wait until they amount to
//! an eighth of its size. Only committed changes are compacted or shown, so a change that is lost
//! with its owner leaves no trace. Clients cannot observe compaction, except that they may receive
//! one `changed` instead of several `appended`.
//!
//! # Readers
//!
//! A reader receives `changed` for every message whose last change is after its position. Messages
//! are shown in their current state, so a reader whose page was truncated can be ahead of its
//! position. It receives `appended` only if it is known to have exactly the preceding text, meaning
//! that it got that text on the same subscription and no delivery has been truncated since. History
//! pages never contain `appended`. A room's reader is a node, so a session that joins without a
//! position receives the node's appends and must fetch the earlier text.
//!
//! When a target is dropped, the stream's low watermark advances to the target's last change.
//!
//! # Deletes
//!
//! A delete leaves a tombstone, which counts toward its user's quota and hides the text in pending
//! events and in archive rows that are being read. The tombstone expires with the delete's ID, at
//! which point those events lose their text permanently. A later tombstone that covers the sender
//! or the stream replaces it immediately.

use ringpost_common::error::{MessageState, Outcome};
use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::features::reactions;
use crate::model::message::NO_BODY;
use crate::model::meta::NO_ID;
use crate::model::stream::Pins;
use crate::model::{
    ChangeKind, Entry, Key, Message, MessageKey, MessageName, Meta, Operation, Value, Version,
    size_of_row,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Maximum size of a stream's uncompacted changes, in bytes. At half of this, changes are compacted
/// as soon as they commit. At the limit, their senders must wait.
pub(crate) const STEP_BYTES_MAX: usize = 1024 * 1024;

/// An accepted change, and the message that it modifies.
#[derive(Debug)]
pub(crate) struct ChangeTarget {
    /// The change in its stored form.
    change: Message,
    offset: Offset,
    /// The offset of the target's previous change.
    after: Offset,
    /// Whether to compact the change as soon as it commits, because it replaces text that must not
    /// stay readable or because memory is low.
    is_urgent: bool,
    /// Operations that delete older messages with the same ID, each with its target's offset.
    namesakes: Vec<(Offset, Operation)>,
}

impl ChangeTarget {
    /// Appends the change, and returns the last offset.
    pub fn append(
        self,
        tx: &mut Transaction<'_>,
        stream: &StreamKey,
        key: MessageKey,
        version: Version,
    ) -> Offset {
        // The sender's change comes last, because it carries the ID. A retry is therefore
        // recognized only if the older messages were deleted too.
        let change = Operation::Change {
            stream: stream.clone(),
            key: Some(key),
            target: self.offset,
            after: self.after,
            change: self.change,
            version,
        };
        for (target, operation) in self.namesakes.into_iter().chain([(self.offset, change)]) {
            tx.append(&operation);
            if self.is_urgent {
                tx.compact_soon(stream, target);
            }
        }
        tx.replica().end()
    }
}

/// Validates a change against its target and the limits. Returns `None` for a reaction that changes
/// nothing.
pub(super) fn admit(
    tx: &Transaction<'_>,
    key: &StreamKey,
    change: &Message,
) -> Result<Option<ChangeTarget>, Outcome> {
    let ctx = tx.ctx;
    let replica = tx.replica();
    let found = replica
        .stream(key)
        .ok_or(Outcome::NotFound)
        .and_then(|stream| {
            let member = replica.rows().member(key, &change.sender());
            let entry = stream.target_of(
                change,
                member.map_or(Version::default(), |member| member.visible_from()),
                ctx.config.message_bytes_max,
                ctx.config.open_bytes_max,
            )?;
            Ok((stream, entry))
        });
    let (stream, entry) = found?;
    let kind = change.kind();
    let mut namesakes = Vec::new();
    let mut stored = Some(change.clone());
    if kind == Some(ChangeKind::Delete) {
        let version = tx.next_version();
        let older = stream.older_with_same_id(entry);
        namesakes.extend(
            older.map(|namesake| (namesake.offset, delete_operation(namesake, key, version))),
        );
    }
    if stream.step_bytes() >= STEP_BYTES_MAX {
        return Err(Outcome::Busy);
    }
    match kind {
        // This delete frees pinned memory on the node, whoever has sent the message.
        Some(ChangeKind::Delete) if stream.pins == Pins::All && !entry.is_loaded() => {}
        // These deletes free nothing in the user's account, so their tombstones must fit.
        Some(ChangeKind::Delete) if entry.message.is_from_backend() || entry.is_loaded() => {
            let name = Key::Message(MessageName::new(entry.message.from(), entry.message.id()));
            let bytes = size_of_row(key, &name, &Value::Removed);
            replica
                .budget()
                .check_tombstone_fits(change.author, bytes)?;
        }
        // A message is deleted or canceled only once, and already counts toward its sender's quota.
        // These changes therefore need no limit, and text can be deleted even on a full node.
        Some(ChangeKind::Delete | ChangeKind::Cancel) => {}
        Some(ChangeKind::React | ChangeKind::Unreact) => {
            stored = reactions::accepted_reaction(replica, key, entry, change)?;
            stream.admit_change(key, entry, change, &ctx.limits(key), ctx.config.quotas)?;
        }
        _ => {
            replica.budget().check_fits(entry.charge_of(change))?;
            stream.admit_change(key, entry, change, &ctx.limits(key), ctx.config.quotas)?;
        }
    }
    Ok(stored.map(|change| ChangeTarget {
        change,
        offset: entry.offset,
        after: entry.last_change(),
        is_urgent: matches!(kind, Some(ChangeKind::Edit | ChangeKind::Delete))
            || stream.step_bytes() >= STEP_BYTES_MAX / 2,
        namesakes,
    }))
}

/// Returns the operations that close the open messages from before the last data loss. Each may
/// have lost an acknowledged append, so another append would leave a gap in its text.
pub fn interrupt_operations(replica: &Replica, clock: Version) -> Vec<Operation> {
    let first_intact = replica.history().first_after_loss();
    let mut operations = Vec::new();
    for (key, stream) in replica.streams().changing() {
        for entry in stream.changing() {
            if entry.is_open() && entry.offset < first_intact {
                operations.push(time_out_operation(entry, key, replica.next_version(clock)));
            }
        }
    }
    operations
}

/// Returns the operations that delete any messages that a delete's tombstone covers, but that still
/// have their text.
pub(crate) fn delete_tombstoned_operations(
    replica: &Replica,
    stream: &StreamKey,
    key: &Key,
    tombstone: Version,
) -> Vec<Operation> {
    let (Key::Message(name), Some(existing)) = (key, replica.stream(stream)) else {
        return Vec::new();
    };
    let named = existing.targets_named(name.sender(), name.id());
    let covered = named.filter(|entry| entry.version <= tombstone && !entry.is_deleted());
    covered
        .map(|entry| delete_operation(entry, stream, tombstone))
        .collect()
}

/// Returns the operation with which the owner deletes a message whose name matches another delete
/// or a tombstone.
pub fn delete_operation(entry: &Entry, stream: &StreamKey, version: Version) -> Operation {
    replace_operation(entry, stream, &entry.message.deleted(), version)
}

/// Returns the operation with which the owner closes an open message as timed out.
pub fn time_out_operation(entry: &Entry, stream: &StreamKey, version: Version) -> Operation {
    let meta = Meta {
        state: Some(MessageState::TimedOut),
        change: Some(entry.target(ChangeKind::Cancel)),
        ..Meta::default()
    };
    change_operation(
        entry,
        stream,
        entry.message.rebuilt(NO_ID, meta, NO_BODY),
        version,
    )
}

/// Returns the operation that replaces an entry's state and body with those of `message`.
pub(crate) fn replace_operation(
    entry: &Entry,
    stream: &StreamKey,
    message: &Message,
    version: Version,
) -> Operation {
    change_operation(entry, stream, entry.replacement(None, message), version)
}

fn change_operation(
    entry: &Entry,
    stream: &StreamKey,
    change: Message,
    version: Version,
) -> Operation {
    Operation::Change {
        stream: stream.clone(),
        key: None,
        target: entry.offset,
        after: entry.last_change(),
        change,
        version,
    }
}
