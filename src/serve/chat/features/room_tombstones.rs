//! Expires a room's tombstones, and the index tombstones that mirror them, after about
//! `--dedupe-window` instead of `--max-absence`.
//!
//! These might still need such a tombstone:
//!
//! - **A lagging replica.** Nothing expires while a replica is incomplete, or until all nodes have
//!   been up for a whole window. A replica that has missed a tombstone anyway is behind the
//!   horizon, and is rebuilt.
//! - **A retry, or a delayed index update.** Neither outlives the window.
//! - **A pending event.** It is redacted first.
//! - **A page of archived messages.** A tombstone stays until the archive has its removal.
//! - **A session that has missed a removal.** Its node rechecks its members, because
//!   [`Tally::members_changed`] outlives the tombstone. The check then finds no row, which by now
//!   means that the user is [not a member](super::conversation::may_have_lost_members).
//!
//! Restoring an old backup can undo a removal whose tombstone has expired.

use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::features::offset_samples::OffsetSamples;
use crate::model::{Consumer, Key, Operation, Tally, Value, Versioned};
use crate::state::Replica;
use crate::transaction::Transaction;

/// An owner's record of how old its tombstones are. A new owner starts a new window.
#[derive(Debug, Default)]
pub(super) struct RoomTombstones {
    /// Covers only the time since a node was last absent.
    samples: OffsetSamples,
    /// All nodes have been up for a whole window since this offset committed.
    old_through: Offset,
    /// No tombstone up to this offset is left to expire early.
    done_through: Offset,
}

impl RoomTombstones {
    /// Expires the tombstones that nothing can still need. Call it with every sweep.
    pub fn expire(&mut self, tx: &mut Transaction<'_>, may_advance_horizon: bool) {
        let ctx = tx.ctx;
        if ctx.placement.absent > 0 {
            *self = Self::default();
            return;
        }
        let old = self
            .samples
            .older_than(ctx.config.ids_ms, ctx.now_ms(), tx.committed());
        self.old_through = old.unwrap_or(self.old_through);

        let rows = tx.replica().rows();
        let is_due = rows.last_tombstone(self.old_through) > Some(self.done_through);
        if is_due && may_advance_horizon && !rows.has_covered() {
            let through = self.old_through.min(archived_through(tx));
            if through > self.done_through {
                tx.append_all(expire_operations(tx.replica(), through));
                self.done_through = through;
            }
        }
    }
}

/// Returns the offset through which the archive, if there is one, has all removals.
fn archived_through(tx: &Transaction<'_>) -> Offset {
    let view = tx.view();
    if !tx.ctx.has_archive() && view.replica.sync_state().synced_at == 0 {
        return Offset::MAX;
    }
    // The next sync reports the tombstones that are in memory.
    if !view.is_synced() || view.is_archive_behind() {
        return 0;
    }
    let lanes = view.replica.feed().lanes(Consumer::Archive);
    let waiting = lanes.filter_map(|(_, lane)| lane.iter().find(|(_, event)| event.is_removal()));
    let before = waiting.map(|(offset, _)| offset - 1);
    before.min().unwrap_or(Offset::MAX)
}

/// Returns the operations that expire the [room tombstones](Key::is_about_room) up to `through`.
/// They contain whole tallies, so they must be appended next.
pub(super) fn expire_operations(replica: &Replica, through: Offset) -> Vec<Operation> {
    let mut operations = Vec::new();
    let mut last = None;
    for stream in replica.rows().with_tombstones() {
        let expiring = replica.rows().of(stream, None).filter(|(key, state, at)| {
            state.value.is_tombstone() && *at <= through && key.is_about_room(stream)
        });
        if let Some(offset) = expiring.map(|(.., offset)| offset).max() {
            last = last.max(Some(offset));
            operations.extend(save_members_changed_operation(replica, stream));
        }
    }
    operations.extend(last.map(Operation::ExpireRoomTombstones));
    operations
}

/// Returns the operation that brings a conversation's [`Tally::members_changed`] up to date.
fn save_members_changed_operation(replica: &Replica, room: &StreamKey) -> Option<Operation> {
    let members_changed = replica.rows().members_changed(room);
    let tally = replica.rows().tally(room)?;
    let version = replica.rows().get(room, &Key::Tally)?.version;
    (tally.members_changed < members_changed).then(|| {
        let value = Value::Tally(Arc::new(Tally {
            members_changed,
            ..tally.clone()
        }));
        Operation::put(room, Key::Tally, Versioned { version, value })
    })
}
