//! Checks the inbox positions that clients present.
//!
//! A client that resumes after a position skips the messages before it, and its next acknowledgment
//! covers them. But the position may be another user's, as on a shared browser, because the
//! partitions of a cluster can have equal epochs and offsets. So a position that is past an unread
//! message counts only if a session of this user can have received it:
//!
//! - The owner remembers how far it has sent each inbox, and honors positions up to there.
//! - It does not know what earlier owners have sent, so it honors a position from an earlier epoch
//!   if that is exactly the position of one of the inbox's messages or changes, or of the last one
//!   that the inbox has dropped. Any earlier dropped one is before a gap anyway.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{Offset, Position};

use crate::context::Context;
use crate::features::history;
use crate::model::{Resume, Resumed, Stream};
use crate::transaction::View;

/// Records that a stream has been sent to a reader through `offset`.
pub fn note_sent(stream: Option<&Stream>, offset: Offset) {
    if let Some(stream) = stream {
        stream.sent.update(|sent| sent.max(offset));
    }
}

/// Returns whether the inbox has a message or change in `(after, through]`.
fn has_event_in(inbox: &Stream, after: Offset, through: Offset) -> bool {
    let next = inbox.events_after(after).next();
    next.is_some_and(|(offset, _)| offset <= through)
}

/// Returns the offset through which a client that presents `at` has received the inbox. It is lower
/// than the position's only if the client cannot have received an unread message before that.
pub(super) fn received_through(view: View<'_>, inbox: &Stream, at: Position) -> Offset {
    let known = inbox.read.max(inbox.sent.get());
    let is_exact = || {
        has_event_in(inbox, at.offset - 1, at.offset)
            || inbox.has_dropped && inbox.low_watermark == at.offset
    };
    if !has_event_in(inbox, known, at.offset) || at.epoch != view.epoch() && is_exact() {
        at.offset
    } else {
        known
    }
}

/// Like [`history::subscribe`], for an inbox. A position that would skip a message that the user
/// has never been sent is treated as unknown.
///
/// # Errors
///
/// Those of [`history::subscribe`].
pub fn subscribe(
    ctx: &Context<'_>,
    view: View<'_>,
    key: &StreamKey,
    from: Resume,
    is_reader: bool,
) -> Result<Resumed, Outcome> {
    let mut resumed = history::subscribe(ctx, view, key, from, is_reader)?;
    let Some(inbox) = view.replica.stream(key) else {
        return Ok(resumed);
    };
    // A reader's position comes from its node, and not from the client.
    if let Some(at) = from.position().filter(|_| !is_reader) {
        if received_through(view, inbox, view.resolve(key, at)) < at.offset {
            resumed = history::resume(view.replica, key, Resume::Unknown, view.committed, false);
        } else if has_event_in(inbox, inbox.read, at.offset) {
            // The client keeps the position in its welcome, which the next owner must honor too.
            // If possible, it is past the gap, which would otherwise be reported again.
            let past_gap = Some(inbox.low_watermark).filter(|it| *it <= resumed.cursor);
            resumed.cursor = resumed.cursor.min(at.offset.max(past_gap.unwrap_or(0)));
        }
    }
    note_sent(Some(inbox), resumed.cursor);
    Ok(resumed)
}
