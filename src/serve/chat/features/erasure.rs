//! Removes messages, and erases rooms and users, by writing tombstones.
//!
//! Erasing a room writes its "all members" and "all messages" tombstones, and erasing a user writes
//! the "all rooms" tombstone in the user's inbox. The memberships and index entries that these
//! cover end immediately, and are replaced by tombstones of their own in the background. None of
//! the partition's tombstones expire in the meantime. Triggers delete the stream's rows in every
//! [`Table`](crate::Table), and the room's tally.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_replication::Offset;
use serde::{Deserialize, Serialize};

use crate::features::{reactions, room_index};
use crate::model::{
    Entry, Key, MessageKey, Operation, Value, Version, Versioned, size_of_member, size_of_row,
};
use crate::transaction::command::Command;
use crate::transaction::{Event, FollowUp, Mode, Transaction};

/// Sender tombstones may exceed the node's budget by 1/16.
const SENT_RESERVE: usize = 16;

/// The messages that a tombstone covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TombstoneScope {
    /// All committed messages. The tombstone is assigned a new version.
    Committed {
        /// The new version is higher than this one.
        above: Version,
        /// A retry with the same ID removes nothing.
        id: Option<MessageKey>,
    },
    /// The messages up to the version of an earlier tombstone.
    UpTo(Version),
}

impl TombstoneScope {
    /// All committed messages, without deduplication.
    pub const ALL: Self = Self::Committed {
        above: Version(0),
        id: None,
    };
}

/// Removes a room's members, tables and committed messages. Replies with the number of messages.
///
/// Fails with [`Outcome::NodeFull`] if the tombstones free nothing and do not fit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EraseRoom {
    pub room: RoomName,
    /// A retry with the same ID removes nothing.
    pub id: Option<MessageKey>,
}

impl Rpc for EraseRoom {
    const NAME: &'static str = "erase_room";
    type Reply = u64;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for EraseRoom {
    const MODE: Mode = Mode::Write;

    fn id(&self) -> Option<MessageKey> {
        self.id
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<u64, Outcome> {
        let room = StreamKey::Room(self.room.clone());
        tx.require_archived(&room);
        tx.follow_up(FollowUp::Unindex(self.room));
        if tx.is_retry() {
            return Ok(0);
        }
        let replica = tx.replica();
        let messages = replica
            .streams()
            .messages(&room)
            .take_while(|entry| entry.offset <= tx.committed())
            .count();
        let frees_nothing = messages == 0 && !replica.rows().is_conversation(&room);
        if frees_nothing && replica.rows().erased(&room).is_none() {
            replica
                .budget()
                .check_backend_fits(2 * size_of_member(room.as_str()))?;
        }
        for key in [Key::Members, Key::Messages] {
            write_tombstone(tx, &room, key, tx.next_version());
        }
        Ok(messages as u64)
    }
}

/// Deletes a user's index and tables, then removes the user from the rooms that the index listed.
///
/// Fails with [`Outcome::NodeFull`] if the tombstone frees nothing and does not fit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EraseUser {
    pub user: UserId,
    /// A retry with the same ID does not affect anything that was added since.
    pub id: Option<MessageKey>,
}

impl Rpc for EraseUser {
    const NAME: &'static str = "erase_user";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for EraseUser {
    const MODE: Mode = Mode::Write;

    fn id(&self) -> Option<MessageKey> {
        self.id
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        let inbox = StreamKey::from(&self.user);
        if !tx.is_retry() {
            let rows = tx.replica().rows();
            let frees_nothing = rows.live(&inbox) == 0 && rows.table_rows(&inbox).next().is_none();
            if frees_nothing && rows.erased(&inbox).is_none() {
                tx.replica()
                    .budget()
                    .check_backend_fits(size_of_member(inbox.as_str()))?;
            }
            write_tombstone(tx, &inbox, Key::Rooms, tx.next_version());
        }
        tx.require_archived(&inbox);
        let covered = room_index::covered(tx.replica(), Offset::MAX)
            .filter(|change| change.user == self.user);
        tx.follow_up(FollowUp::Expel(covered.collect()));
        Ok(())
    }
}

/// Succeeds once the archive has all of a stream's removals. This is the last step in removing a
/// sender's messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConfirmRemovals {
    pub stream: StreamKey,
}

impl Rpc for ConfirmRemovals {
    const NAME: &'static str = "confirm_removals";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some(self.stream.clone())
    }
}

impl Command for ConfirmRemovals {
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        tx.require_archived(&self.stream);
        Ok(())
    }
}

/// The trigger that deletes the table rows of an erased room or user.
pub(super) fn erase_tables_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    let Operation::Put {
        stream,
        key: Key::Members | Key::Rooms,
        state: erased,
        ..
    } = operation
    else {
        return Vec::new();
    };
    let rows = tx.replica().rows().table_rows(stream);
    let covered = rows.filter(|(_, state)| state.version <= erased.version);
    covered
        .map(|(key, _)| Operation::put(stream, key.clone(), erased.clone()))
        .collect()
}

/// The trigger that deletes the tally of an erased room, so that it is no longer a conversation.
pub(super) fn erase_tally_trigger(tx: &Transaction<'_>, operation: &Operation) -> Vec<Operation> {
    let Operation::Put {
        stream: room,
        key: Key::Members,
        state: erased,
        ..
    } = operation
    else {
        return Vec::new();
    };
    // A restore can bring the tombstone of an erasure after which the room was used again. It
    // brings the newer members only afterward, so newer messages count as well.
    let replica = tx.replica();
    let rows = replica.rows().of(room, None).map(|(_, state, _)| state);
    let rows = rows.filter(|state| !matches!(state.value, Value::Removed | Value::Leaving));
    let messages = replica.streams().messages(room).map(|entry| entry.version);
    let mut versions = rows.map(|state| state.version).chain(messages);
    let is_covered =
        replica.rows().is_conversation(room) && versions.all(|version| version <= erased.version);
    Vec::from_iter(is_covered.then(|| Operation::put(room, Key::Tally, erased.clone())))
}

/// Writes the tombstone `key`, which removes messages from a stream. Returns their number and the
/// tombstone's version.
///
/// # Errors
///
/// Returns [`Outcome::NodeFull`] if the tombstone frees nothing and does not fit.
pub fn remove_messages(
    tx: &mut Transaction<'_>,
    stream: &StreamKey,
    key: Key,
    scope: TombstoneScope,
) -> Result<(u64, Version), Outcome> {
    let id = match scope {
        TombstoneScope::Committed { id, .. } => id,
        TombstoneScope::UpTo(_) => None,
    };
    // The search for a sender's messages needs no activation, because its tombstone also filters
    // every load.
    if key == Key::Messages {
        tx.require_active(stream)?;
    }
    // A search follows a sender tombstone, and must not wait for the database.
    if key == Key::Sent {
        tx.require_sync();
    } else {
        tx.require_archived(stream);
    }
    tx.deduplicate(id, |tx| {
        let replica = tx.replica();
        let existing = replica.rows().get(stream, &key);
        if tx.is_retry() {
            // If the tombstone is from a later removal, that one covers everything anyway.
            return Ok((0, existing.map_or_default(|tombstone| tombstone.version)));
        }
        let is_covered = |entry: &&Entry| match scope {
            TombstoneScope::Committed { .. } => entry.offset <= tx.committed(),
            TombstoneScope::UpTo(version) => entry.version <= version,
        };
        let covered = replica.streams().messages(stream).filter(is_covered);
        let count = covered
            .filter(|entry| key.applies_to(&entry.message))
            .count();
        if count == 0 && existing.is_none() && !replica.rows().replaces_tombstones(stream, &key) {
            admit_tombstone(tx, stream, &key)?;
        }

        let version = match scope {
            TombstoneScope::Committed { above, .. } => {
                let version = tx.next_version().max(above.next());
                write_tombstone(tx, stream, key, version);
                version
            }
            TombstoneScope::UpTo(version) => {
                tx.append_all(replica.put_if_newer(
                    stream,
                    key,
                    &Versioned::removed(version),
                    replica.end(),
                ));
                version
            }
        };
        reactions::compact_soon(tx, stream);
        Ok((count as u64, version))
    })
}

/// Checks whether there is memory for a tombstone that frees nothing.
fn admit_tombstone(tx: &Transaction<'_>, stream: &StreamKey, key: &Key) -> Result<(), Outcome> {
    let bytes = size_of_row(stream, key, &Value::Removed);
    let bytes_max = tx.ctx.config.node_bytes_max;
    let excess = (tx.replica().budget().usage().pinned + bytes).saturating_sub(bytes_max);
    // The search that follows a sender tombstone may free a lot, so even a full node accepts one.
    // If replicas have overfilled the node, only the tombstones themselves count.
    let partitions = usize::from(tx.ctx.view.partitions.count());
    let in_tombstones = tx.replica().rows().tombstone_count() * bytes * partitions;
    (excess == 0 || *key == Key::Sent && excess.min(in_tombstones) <= bytes_max / SENT_RESERVE)
        .then_some(())
        .ok_or(Outcome::NodeFull)
}

/// Writes a tombstone that spares uncommitted messages.
fn write_tombstone(tx: &mut Transaction<'_>, stream: &StreamKey, key: Key, version: Version) {
    tx.append(&Operation::Put {
        stream: stream.clone(),
        key,
        state: Versioned::removed(version),
        through: tx.committed(),
    });
}

/// Adds the sender tombstones in these inboxes to the node's index, and broadcasts the new ones.
pub(crate) fn index_sender_tombstones(tx: &mut Transaction<'_>, inboxes: &[StreamKey]) {
    let ctx = tx.ctx;
    let remaining_ms = ctx.config.sender_tombstones_ms(ctx.rules);
    let new = ctx
        .sent
        .add_from(ctx.now_ms(), tx.replica(), inboxes, remaining_ms);
    if !new.is_empty() {
        tx.emit(Event::SenderTombstones(new));
    }
}

/// Removes the messages that the node's index of sender tombstones covers.
pub fn remove_sent(tx: &mut Transaction<'_>) {
    for ((stream, key), version) in tx.ctx.sent.needed_by(tx.replica()) {
        let replica = tx.replica();
        tx.append_all(replica.put_if_newer(
            &stream,
            key,
            &Versioned::removed(version),
            replica.end(),
        ));
    }
}
