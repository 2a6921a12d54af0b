//! Adding and removing reactions. See "Reactions" in `docs/internals/data-model.md`.
//!
//! A reaction is a change, like an edit: it is stored as a step on its target and compacted later,
//! once all nodes have it or after 5 s. A message with hundreds of reactions waits longer. Reaction
//! steps are kept separate from text steps, because neither depends on the other. As a result, a
//! reaction copies no text, and a thousand reactions do not slow down the search for the last edit.
//!
//! The owner checks the limits against all steps and writes the resulting count into the step,
//! which makes the step idempotent for a reader that is ahead. A reaction that changes nothing
//! stores only its ID.
//!
//! A tombstone that removes a user's messages is preceded by steps that remove the user's
//! reactions. These are compacted as soon as they commit, so that the user ID leaves memory.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::model::limits::{Author, ID_BYTES};
use crate::model::meta::NO_ID;
use crate::model::{
    ChangeKind, Entry, Key, Message, MessageChange, Meta, Operation, Outline, Reaction, Reactions,
    Stamp, Stream, Version,
};
use crate::state::Replica;
use crate::transaction::Transaction;

/// Validates a reaction to `target`, and returns its stored form, or `None` if it changes nothing.
///
/// # Errors
///
/// Returns [`Outcome::TooManyReactions`], [`Outcome::NotFound`] if the target is hidden from the
/// user, or a budget error.
pub fn accepted_reaction(
    replica: &Replica,
    room: &StreamKey,
    target: &Entry,
    change: &Message,
) -> Result<Option<Message>, Outcome> {
    let counted = change.counted(target.reactions(), target.original_offset(), target.version);
    let frees = change.kind() == Some(ChangeKind::Unreact) && matches!(counted, Ok(Some(_)));
    // Users whose reactions have filled their quota must still be able to remove them.
    if !frees {
        let member = replica.rows().member(room, &change.sender());
        if member.is_some_and(|member| target.version < member.visible_from()) {
            return Err(Outcome::NotFound);
        }
        let bytes = ID_BYTES + change.charge().1;
        replica.budget().check_fits((change.author, bytes))?;
    }
    counted
}

/// Returns the operations that remove a user's reactions, if `operation` is a tombstone for that
/// user's messages. They must be appended next, before the tombstone. They are ordinary changes, so
/// they reach readers and the archive in the usual way.
pub(super) fn unreact_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    let Operation::Put {
        stream,
        key: Key::MessagesFrom(user),
        state: tombstone,
        ..
    } = operation
    else {
        return Vec::new();
    };
    let replica = tx.replica();
    let version = tx.next_version();
    let mut operations = Vec::new();
    for entry in replica
        .streams()
        .targets(stream)
        .filter(|entry| !entry.is_deleted_as_of(Offset::MAX))
    {
        let all = entry.reactions();
        let covered = all
            .of(user)
            .filter(|own| own.stamp.version <= tombstone.version);
        let end = replica.end() + operations.len() as Offset;
        operations.extend(unreact_operations(
            stream,
            entry,
            all.clone(),
            covered,
            end,
            version,
        ));
    }
    operations
}

/// Appends a removal for each reaction that a message has lost while its room was passive. Readers
/// thus receive the same changes as if the user had been erased while the room was active.
pub(super) fn announce_erased(tx: &mut Transaction<'_>, room: &StreamKey, outline: &Outline) {
    let stream = tx.replica().stream(room);
    let Some(entry) = stream.and_then(|stream| stream.entry(outline.offset)) else {
        return;
    };
    let version = tx.next_version();
    let stamp = Stamp {
        version,
        is_from_backend: true,
    };
    let saved = outline.reactions.iter();
    let saved = saved.map(|(name, user)| Reaction { name, user, stamp });
    let is_erased = |old: &Reaction<'_>| {
        let mut kept = entry.reactions().of(old.user);
        kept.all(|reaction| reaction.name != old.name)
    };
    let erased: Vec<_> = saved.clone().filter(is_erased).collect();
    if erased.is_empty() {
        return;
    }
    let operations = unreact_operations(
        room,
        entry,
        saved.collect(),
        erased,
        tx.replica().end(),
        version,
    );
    tx.append_all(operations);
    tx.compact_soon(room, outline.offset);
}

/// Returns the operations that take the reactions `removed` from a message that has `all`. They
/// must directly follow the offset `end`.
fn unreact_operations<'a>(
    stream: &StreamKey,
    entry: &Entry,
    mut all: Reactions,
    removed: impl IntoIterator<Item = Reaction<'a>>,
    end: Offset,
    version: Version,
) -> Vec<Operation> {
    let mut operations = Vec::new();
    let mut after = entry.last_change();
    for reaction in removed {
        let change = unreaction(entry, reaction, version);
        let Ok(Some(change)) = change.counted(&all, entry.original_offset(), entry.version) else {
            continue;
        };
        all.remove(reaction.name, reaction.user);
        operations.push(Operation::Change {
            stream: stream.clone(),
            key: None,
            target: entry.offset,
            after,
            change,
            version,
        });
        after = end + operations.len() as Offset;
    }
    operations
}

/// Returns the change with which the owner removes a reaction.
fn unreaction(target: &Entry, reaction: Reaction<'_>, version: Version) -> Message {
    let change = Some(MessageChange {
        author: target.message.from(),
        ..MessageChange::new(ChangeKind::Unreact, target.message.id())
    });
    let meta = Meta {
        change,
        ..Meta::default()
    };
    let name = serde_json::Value::from(reaction.name).to_string();
    let user = reaction.user.as_str();
    let mut change = Message::joined(user, NO_ID, meta, &name, version.unix_ms(), false);
    change.author = Author::BACKEND;
    change
}

/// Compacts a stream's reactions as soon as they commit, so that the ID of an erased user leaves
/// memory.
pub(super) fn compact_soon(tx: &mut Transaction<'_>, stream: &StreamKey) {
    let changing = tx
        .replica()
        .stream(stream)
        .into_iter()
        .flat_map(Stream::changing);
    let reacted = changing.filter(|entry| !entry.reaction_steps().is_empty());
    for target in reacted.map(|entry| entry.offset).collect::<Vec<_>>() {
        tx.compact_soon(stream, target);
    }
}
