//! Backup and restore of read receipts.
//!
//! A member's receipts end at an offset, which means nothing in another cluster. Its count is no
//! substitute: it includes the messages that the member has skipped, omits silent ones, and maps to
//! an exact offset only while the message is in memory. So a backup names the last marked message,
//! and a restore looks up its new offset. Both use the archive for a message that has left memory.

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use super::recall::Recalled;
use super::saved::{Receipt, SavedRow};
use crate::features::events;
use crate::model::{MembershipRecord, MessageRecord, Operation, Value, Versioned};
use crate::state::Replica;

/// What a replica knows of a member's receipt.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// `None` if the member has marked nothing, or if its count says that it has read everything.
    pub receipt: Option<Receipt>,
    /// The offset at which the receipts end, if a message that has left memory may be closer to it.
    pub unresolved: Option<Offset>,
}

/// Looks for a member's receipt in memory. A streamed message whose ending is unread does not
/// qualify, so the member's count must have been rewound to before those.
pub(super) fn find(replica: &Replica, room: &StreamKey, member: &MembershipRecord) -> Found {
    let marked = member.marked_through();
    let stored = replica.stream(room).and_then(|stream| {
        let mut earlier = stream.through(marked);
        Some((stream, earlier.rfind(|it| member.has_seen(it.number))?))
    });
    let Some((stream, entry)) = stored else {
        return Found {
            receipt: None,
            unresolved: (marked > 0).then_some(marked),
        };
    };
    let is_last = stream.after(entry.offset).next().is_none();
    if member.is_reader && is_last && entry.number > 0 && entry.number == member.count {
        return Found::default();
    }
    Found {
        receipt: Some(Receipt::of(&entry.message, entry.version)),
        unresolved: (entry.offset < marked.min(stream.complete_after)).then_some(marked),
    }
}

/// Completes a saved membership whose receipts end at `marked`. `earlier` are the archive's
/// messages before that offset, newest first.
pub(super) fn resolve(row: &mut SavedRow, marked: Offset, earlier: &[MessageRecord]) {
    let Value::Member(member) = &row.state.value else {
        return;
    };
    let is_marked =
        |it: &&MessageRecord| it.position.offset <= marked && member.has_seen(it.count.number);
    let archived = earlier.iter().find(is_marked);
    let archived = archived.map(|it| Receipt::of(&it.message, it.version));
    row.receipt = row.receipt.take().max(archived);
}

/// Returns the operation that restores a row's receipt. It must follow the row itself.
pub(super) fn restore_operation(
    replica: &Replica,
    room: &StreamKey,
    row: &SavedRow,
    recalled: &Recalled,
) -> Option<Operation> {
    let (Some(receipt), Value::Member(saved)) = (&row.receipt, &row.state.value) else {
        return None;
    };
    // A later change to the membership may have reset its receipts.
    let own = replica.rows().member_record(room, &row.key);
    let (member, version) = own.filter(|(_, version)| *version == row.state.version)?;
    let at = offset_of(replica, room, receipt, recalled)?;
    (at > member.marked_through()).then(|| {
        let member = MembershipRecord {
            read: member.read.max(at),
            ..member.clone()
        };
        let member = member.with_reader(saved.is_reader, if saved.is_reader { 0 } else { at });
        Operation::put(room, row.key.clone(), Versioned::member(member, version))
    })
}

/// Returns the offset of a receipt's message or, if that was not restored, of the one before it.
fn offset_of(
    replica: &Replica,
    room: &StreamKey,
    receipt: &Receipt,
    recalled: &Recalled,
) -> Option<Offset> {
    let stream = replica.stream(room);
    let stored = stream.and_then(|stream| {
        let mut named = stream.named(receipt.name.sender(), receipt.name.id());
        named.find(|entry| entry.version == receipt.version)
    });
    let archived = || {
        let unarchived = events::unarchived(replica, room, Offset::MAX);
        let mut records = recalled.messages.iter().chain(unarchived);
        records.find(|it| it.version == receipt.version && receipt.name.matches(&it.message))
    };
    let earlier = || stream?.after(0).rfind(|it| it.version < receipt.version);
    stored
        .map(|entry| entry.offset)
        .or_else(|| archived().map(|record| record.position.offset))
        .or_else(|| earlier().map(|entry| entry.offset))
}
