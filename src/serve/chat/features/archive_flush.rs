//! Brings the archive fully up to date before a node stops.

use ringpost_replication::Offset;

use crate::features::archive_sync::report_changing;
use crate::features::read_positions;
use crate::transaction::Transaction;

/// Adds to the feed what the archive otherwise receives late: read positions, reactions and the
/// text of open messages. A later call adds only what has changed since.
pub fn flush(tx: &mut Transaction<'_>) {
    let (after, end) = (tx.owner.flushed, tx.replica().end());
    if after == end || !tx.view().is_accepting() || !tx.view().is_synced() {
        return;
    }
    tx.filter = tx.filter.for_restore();
    read_positions::report(tx, |_, _| false);
    let changing = tx.replica().streams().changing();
    let changed = changing.filter(|(_, stream)| stream.last_change(Offset::MAX) > after);
    for stream in changed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        report_changing(tx, &stream);
    }
    tx.owner.flushed = tx.replica().end();
    if tx.owner.flushed > end {
        // The events may have invalidated an image, so the passivations in progress start over.
        tx.owner.room_use.clear();
    }
}
