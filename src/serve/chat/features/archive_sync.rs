//! Keeps a partition and the archive consistent with each other when either one loses data. See
//! "When the ring and the database disagree" in `docs/internals/passivation.md`.
//!
//! A partition uses the archive only after a *sync*, which takes three steps:
//!
//! 1. [`begin`] notes what the partition knows.
//! 2. The database starts a new generation, which fences earlier owners, and lists its rooms.
//! 3. [`finish`] reports whatever the archive may lack, and rebuilds the stubs.
//!
//! The database is where two diverged states are merged. If it may be ahead, every conversation is
//! written to it and unloaded. The database keeps the newer version of each row and message, and
//! the next activation loads the result.

use std::collections::BTreeSet;

use ringpost_common::id::{RoomName, StreamKey};
use ringpost_replication::{EpochId, Offset};

use crate::features::import_progress::RESERVED;
use crate::features::{archived_rows, events, feed};
use crate::model::{Consumer, EventKind, Key, Operation, RoomHash, Sequence, Stream, Stub};
use crate::state::Replica;
use crate::transaction::{Transaction, View};

/// A sync in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncTicket {
    /// The database must have reached this sequence.
    pub known: Sequence,
    epoch: EpochId,
}

/// The result of starting a new generation of a partition in the database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fence {
    /// The sequence before the new generation.
    pub previous: Sequence,
    pub sequence: Sequence,
    /// The highest offset of any event that the database has stored for the partition.
    pub last_offset: Offset,
    /// Whether an operator has accepted that the database is behind, and nothing has been written
    /// to the partition since.
    pub is_loss_accepted: bool,
    /// All of the partition's conversations in the database.
    pub rooms: Vec<RoomName>,
}

/// Returns whether a replica needs a sync, and has not appended one yet.
pub(crate) fn is_needed(replica: &Replica) -> bool {
    let sync = replica.sync_state();
    !sync.is_archived() || sync.synced_at < replica.history().first_after_loss()
}

/// Returns whether a replica may have lost data since its last sync. The next one then reloads all
/// of its conversations.
pub(crate) fn has_lost_data(replica: &Replica) -> bool {
    (1..replica.history().first_after_loss()).contains(&replica.sync_state().synced_at)
}

/// Starts a sync, if the partition needs one and can take it now.
pub fn begin(view: View<'_>) -> Option<SyncTicket> {
    let sync = view.replica.sync_state();
    // A replaced owner also finds itself fenced. It cannot commit, so waiting for the commit keeps
    // it from fencing its successor in turn.
    let is_ready = view.is_accepting() && sync.unsynced_at <= view.committed;
    (is_needed(view.replica) && is_ready).then(|| SyncTicket {
        known: sync.sequence,
        epoch: view.epoch(),
    })
}

/// Completes a sync, unless the partition has changed owners since [`begin`]. Returns the rooms
/// that it has unloaded, which should be activated again in the background.
pub fn finish(tx: &mut Transaction<'_>, ticket: SyncTicket, fence: &Fence) -> Vec<RoomName> {
    if begin(tx.view()) != Some(ticket) {
        return Vec::new();
    }
    let replica = tx.replica();
    let sync = replica.sync_state();
    let has_unreported_writes = !sync.is_archived() || fence.is_loss_accepted;
    // A sync that was interrupted leaves a generation without writes, which changes nothing.
    let unused = Sequence {
        generation: ticket.known.generation + 1,
        writes: 0,
    };
    let had_other_owner = fence.previous > unused && !fence.is_loss_accepted;
    let may_be_behind = had_other_owner || has_lost_data(replica);

    // Sort the streams, because simulations must be deterministic.
    let streams: BTreeSet<StreamKey> = replica.streams_with_data().cloned().collect();
    // An incomplete replica may have a room's members without its tally.
    let is_conversation = |key: &&StreamKey| {
        key.is_room() && (replica.rows().tally(key).is_some() || replica.rows().live(key) > 0)
    };
    let active: BTreeSet<StreamKey> = streams.iter().filter(is_conversation).cloned().collect();

    // The archive orders a room's rows by offset, so offsets from a lost history must not recur.
    tx.append(&Operation::SkipTo(
        feed::offset_by_clock(tx.ctx).max(fence.last_offset + 1),
    ));
    tx.filter = tx.filter.for_restore();
    for stream in &streams {
        if has_unreported_writes {
            report_messages(tx, stream);
        } else if may_be_behind && active.contains(stream) {
            report_changing(tx, stream);
        }
        if has_unreported_writes || may_be_behind && active.contains(stream) {
            events::append_rows(tx, &archived_rows::all(tx.replica(), stream));
        }
    }

    let archived = fence.rooms.iter().map(|room| StreamKey::Room(room.clone()));
    let unloaded = active.iter().filter(|_| may_be_behind);
    let passive = archived
        .filter(|room| !active.contains(room))
        .chain(unloaded.clone().cloned());
    // No reader can be sure that it has missed nothing.
    let top = tx.replica().end() + 1;
    // A room that the database lacks is missing, not new, until an operator gives it up.
    let kept = tx.replica().stubs().all().iter();
    let kept = kept
        .filter(|stub| !fence.is_loss_accepted && stub.top != RESERVED)
        .map(|stub| stub.room);
    let hashes: BTreeSet<_> = passive
        .map(|room| RoomHash::of(&room))
        .chain(kept)
        .collect();
    tx.append(&Operation::Sync {
        sequence: fence.sequence,
        stubs: hashes.into_iter().map(|room| Stub { room, top }).collect(),
    });
    tx.owner.is_archive_behind = false;
    unloaded
        .filter_map(|room| RoomName::new(room.as_str()).ok())
        .collect()
}

/// Reports a stream's removals and stored messages to the archive.
fn report_messages(tx: &mut Transaction<'_>, stream: &StreamKey) {
    let replica = tx.replica();
    let removals = replica
        .rows()
        .of(stream, None)
        .map_while(|(key, state, _)| {
            matches!(key, Key::Messages | Key::MessagesFrom(_) | Key::Sent).then(|| {
                EventKind::Removed {
                    key: key.clone(),
                    version: state.version,
                }
            })
        });
    let messages = replica
        .streams()
        .messages(stream)
        .map(|entry| EventKind::Message(events::record_of(replica, stream, entry, Offset::MAX)));
    for kind in removals.chain(messages).collect::<Vec<_>>() {
        events::append(tx, stream, kind);
    }
}

/// Reports the appends and reactions in a room that have no events yet.
pub(super) fn report_changing(tx: &mut Transaction<'_>, room: &StreamKey) {
    let replica = tx.replica();
    let changing = replica.stream(room).into_iter().flat_map(Stream::changing);
    let records = changing.map(|entry| events::record_of(replica, room, entry, Offset::MAX));
    for record in records.collect::<Vec<_>>() {
        events::append(tx, room, EventKind::Changed(record));
    }
}

/// Repeats the last sync of a partition that was synced until it expired some epochs. The epoch
/// that follows them inherits their loss, which then appears to be more recent than the sync.
pub(crate) fn reaffirm(tx: &mut Transaction<'_>) {
    let replica = tx.replica();
    if is_needed(replica) {
        tx.append(&Operation::Sync {
            sequence: replica.sync_state().sequence,
            stubs: replica.stubs().all().to_vec(),
        });
    }
}

/// Returns the stubs of the rooms that the database must have in full.
pub fn archived_stubs(view: View<'_>) -> Vec<Stub> {
    let lanes = view.replica.feed().lanes(Consumer::Archive);
    let pending: BTreeSet<_> = lanes.map(|(stream, _)| RoomHash::of(stream)).collect();
    let stubs = view.replica.stubs().all().iter().copied();
    stubs
        .filter(|stub| stub.top != RESERVED && !pending.contains(&stub.room))
        .collect()
}

/// Forgets passive rooms that the database has lost, unless they have changed. A partition that is
/// behind does so in the sync that follows the acceptance of its loss.
pub fn give_up(tx: &mut Transaction<'_>, lost: &BTreeSet<Stub>) {
    let view = tx.view();
    if let Some(sequence) =
        expected(view).filter(|_| view.is_accepting() && !view.is_archive_behind())
    {
        let stubs = view.replica.stubs().all().iter().copied();
        let stubs = stubs.filter(|stub| !lost.contains(stub)).collect();
        tx.append(&Operation::Sync { sequence, stubs });
    }
}

/// Returns the sequence that the database must have reached for this partition, or `None` if the
/// partition has not been synced.
pub fn expected(view: View<'_>) -> Option<Sequence> {
    view.is_synced().then(|| view.replica.sync_state().sequence)
}

/// Reacts to the sequence that was `found` in the database. `expected` must be from before it was
/// read, or a write in between would look like a rollback.
pub fn compare(tx: &mut Transaction<'_>, expected: Sequence, found: Sequence) {
    let sync = tx.replica().sync_state();
    if sync.sequence.generation != expected.generation || is_needed(tx.replica()) {
        return;
    }
    tx.owner.is_archive_behind = found < expected;
    if found.generation > expected.generation {
        tx.append(&Operation::Unsync);
    }
}

/// Returns the owner's epoch as a fencing token, which is higher than that of any earlier owner.
pub fn fencing_token(view: View<'_>) -> u64 {
    let epoch = view.epoch();
    u64::from(epoch.generation) << 32 | u64::from(epoch.number)
}

/// Reacts to the fencing token that was `found` in the database. If it is from a later epoch,
/// either this owner has been deposed and cannot commit anyway, or the partition's replicas were
/// restored from older disks and need a sync.
pub fn compare_tokens(tx: &mut Transaction<'_>, found: u64) {
    if found > fencing_token(tx.view()) {
        displace(tx);
    }
}

/// Removes the events that the archive has stored in the transaction `sequence`.
pub fn acknowledge(
    tx: &mut Transaction<'_>,
    stream: &StreamKey,
    offsets: Vec<Offset>,
    sequence: Sequence,
) {
    if tx.replica().sync_state().sequence.generation == sequence.generation {
        tx.append(&Operation::Archived {
            stream: stream.clone(),
            offsets,
            sequence,
        });
    }
}

/// Stops storing in the partition's rooms until the next sync, because another cluster or owner has
/// taken over the archive.
pub fn displace(tx: &mut Transaction<'_>) {
    if !is_needed(tx.replica()) {
        tx.append(&Operation::Unsync);
    }
}

/// Records that this owner has no archive, so that a later one reports what it has written.
pub(crate) fn detach(tx: &mut Transaction<'_>) {
    if !tx.ctx.has_archive() && tx.replica().sync_state().is_archived() {
        tx.append(&Operation::Unsync);
    }
}
