//! Excludes the messages that the archive has purged from a conversation's unread counts.
//!
//! A room knows neither the senders nor the ages of the messages that have left memory, so only the
//! archive can tell which of them an erasure or `--archive-age` covers. Its purge marks the room as
//! stale. The owner then calls [`begin`], asks which numbers remain, and passes them to [`finish`].

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{EpochId, Offset};

use crate::features::{events, retention, tally};
use crate::model::tally::{join, runs_of, subtract};
use crate::model::{Key, Number, Run, Version, record};
use crate::transaction::Transaction;

/// The messages that only the archive can have, as of before it is asked.
#[derive(Debug)]
pub struct Suspects {
    numbering: Option<(EpochId, Version)>,
    runs: Vec<Run>,
}

/// Identifies the assignment of numbers to a room's messages, which an erasure or a loss restarts.
fn numbering(tx: &Transaction<'_>, room: &StreamKey) -> Option<(EpochId, Version)> {
    let tally = tx.replica().rows().get(room, &Key::Tally)?;
    Some((tx.view().epoch(), tally.version))
}

/// Expires a room's stored messages. Returns the others, if any of them is unread.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] if the room is not active.
pub fn begin(tx: &mut Transaction<'_>, room: &StreamKey) -> Result<Option<Suspects>, Outcome> {
    tx.require_active(room)?;
    retention::apply_archive_age(tx, room);
    Ok(suspects(tx, room))
}

fn suspects(tx: &Transaction<'_>, room: &StreamKey) -> Option<Suspects> {
    let replica = tx.replica();
    let tally = replica.rows().tally(room)?;
    let stored = replica.streams().numbered(room).map(|entry| entry.number);
    let unarchived = events::unarchived(replica, room, Offset::MAX);
    let known = runs_of(stored.chain(unarchived.map(|record| record.count.number)));
    let all = Run {
        first: 1,
        last: tally.number,
    };
    let runs = tally.still_counted(&subtract(&[all], &known));

    let last = runs.last()?.last;
    let rows = replica.rows().of(room, Some(&Key::Members));
    let mut members = rows.filter_map(|(_, state, _)| record(Some(state), None));
    let is_unread = members.any(|(member, _)| member.count < last);
    is_unread.then(|| Suspects {
        numbering: numbering(tx, room),
        runs,
    })
}

/// Uncounts the suspects that are neither in `remaining` nor between its two lowest numbers.
/// Returns `false`, and changes nothing, if the room has since left memory or been renumbered.
pub fn finish(
    tx: &mut Transaction<'_>,
    room: &StreamKey,
    suspects: &Suspects,
    mut remaining: Vec<Number>,
) -> bool {
    if numbering(tx, room) != suspects.numbering {
        return false;
    }
    remaining.sort_unstable();
    let unchecked = remaining
        .first_chunk()
        .map(|&[first, last]| Run { first, last });
    let mut kept = runs_of(remaining);
    kept.extend(unchecked);
    join(&mut kept);
    let purged = subtract(&suspects.runs, &kept);
    tx.append_all(tally::uncount_all_operation(tx.replica(), room, &purged));
    true
}
