//! Loads a passive room back into memory. See `docs/internals/passivation.md`.
//!
//! [`begin`] issues a ticket, the shell reads the room from the database without holding a lock,
//! and [`finish`] appends it as one operation. If anything that affects the room has happened in
//! between, the ticket no longer matches and the load is discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{self, Rpc};
use ringpost_replication::{EpochId, Millis, Offset};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::features::{
    archived_rows, edits, events, import_progress, passivation, reactions, room_index, tally,
};
use crate::model::revision::{Compacted, Ending};
use crate::model::tally::{Milestone, Recount, Run, Tally};
use crate::model::{
    Activation, ArchivedRoom, Checkpoint, Consumer, Entry, EventKind, Key, MessageRecord,
    Operation, Outline, Row, Value, Versioned,
};
use crate::sender_tombstones::SenderTombstones;
use crate::transaction::command::{Command, Reply};
use crate::transaction::{FollowUp, Mode, Residency, Transaction, View};

/// Activates a room if it is passive. The reply waits until its members' sessions listen to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ActivateRoom {
    pub room: RoomName,
    /// Leaves the room passive, and fails with [`Outcome::NoMember`], unless this user is a member.
    pub member: Option<UserId>,
}

impl Rpc for ActivateRoom {
    const NAME: &'static str = "activate_room";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for ActivateRoom {
    // Unlike a query, a write is held until the activation has reached the members' indexes.
    const MODE: Mode = Mode::Merge;

    fn member(self) -> Option<UserId> {
        self.member
    }

    fn execute(self, _: &mut Transaction<'_>) -> Result<(), Outcome> {
        Ok(())
    }
}

/// Identifies the passive state that a load is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadTicket {
    epoch: EpochId,
    generation: u64,
    /// Each passivation of a room has a different [`Stub::top`](crate::Stub::top).
    top: Offset,
    /// See [`SenderTombstones::added`].
    erasures: u64,
}

/// The next step in making a room active.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    Done,
    /// The partition's sync, or the room's events, import or activation have yet to complete.
    Wait,
    /// Read the room from the database, and pass it to [`finish`].
    Read(LoadTicket),
}

/// Returns what it takes to make a room active.
pub fn begin(ctx: &Context<'_>, view: View<'_>, room: &StreamKey) -> Load {
    let is_archived =
        || view.is_synced() && view.replica.feed().lane(Consumer::Archive, room).is_none();
    match view.residency(ctx, room) {
        Residency::Active => Load::Done,
        Residency::Passive(top) if is_archived() && top != import_progress::RESERVED => {
            let sequence = view.replica.sync_state().sequence;
            let ticket = LoadTicket {
                epoch: view.epoch(),
                generation: sequence.generation,
                top,
                erasures: ctx.sent.added(),
            };
            Load::Read(ticket)
        }
        Residency::Passive(_) | Residency::Activating | Residency::Unsynced => Load::Wait,
    }
}

impl ArchivedRoom {
    /// Returns whether a user has a live membership.
    pub fn has_member(&self, user: &UserId) -> bool {
        let key = Key::Member(user.clone());
        let mut rows = self.rows.iter();
        rows.any(|row| row.key == key && !row.state.value.is_tombstone())
    }

    /// Returns whether the archive evidently lacks some or all of a passive room. Activating it
    /// would make that loss permanent.
    pub fn is_missing(&self) -> bool {
        let keys = || self.rows.iter().map(|row| &row.key);
        let members = keys().filter(|key| matches!(key, Key::Member(_))).count() as u64;
        match self.is_conversation {
            None => true,
            Some(false) => false,
            Some(true) => {
                !keys().any(|key| *key == Key::Tally)
                    || checkpoint_of(self).is_some_and(|saved| members < saved.members)
            }
        }
    }
}

/// Activates a room. The reply's follow-up puts the room back into its members' indexes, which
/// makes their open sessions listen to it.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] if the load has been overtaken, and an error from the budget if the
/// room does not fit. Nothing has changed in either case.
pub fn finish(
    tx: &mut Transaction<'_>,
    name: &RoomName,
    ticket: LoadTicket,
    archived: ArchivedRoom,
) -> Result<Reply, Outcome> {
    let room = StreamKey::Room(name.clone());
    if is_overtaken(tx, &room, ticket, &archived) {
        return Err(Outcome::Busy);
    }
    let at = tx.replica().end() + 1;
    let outlines = checkpoint_of(&archived).unwrap_or_default().messages;
    let activation = rebuild(tx.ctx.sent, tx.ctx.unix_ms(), &room, archived, at);
    // Only the rows and the last message are pinned. Eviction makes space for the rest.
    let evictable = activation
        .entries
        .iter()
        .rev()
        .skip(1)
        .map(Entry::size)
        .sum::<usize>();
    tx.replica()
        .budget()
        .check_backend_fits(activation.size() - evictable)?;

    let activation = Arc::new(activation);
    let offset = tx.append(&Operation::Activate(Arc::clone(&activation)));
    let clock = tx.replica().clock();
    tx.ctx.counters.activations.inc();
    if tx.replica().rows().live(&room) > 0 {
        tx.append_all(tally::start_tally_operation(
            tx.replica(),
            &room,
            tx.next_version(),
        ));
    }
    // The archive has only the beginning of an open message, so appending would leave a hole.
    for open in activation.entries.iter().filter(|entry| entry.is_open()) {
        tx.append(&edits::time_out_operation(open, &room, tx.next_version()));
    }
    for outline in &outlines {
        reactions::announce_erased(tx, &room, outline);
    }
    let committed = tx.committed();
    tx.owner
        .activating
        .retain(|(offset, ..)| *offset > committed);
    tx.owner.activating.push((offset, room.clone(), clock));

    let mut changes = Vec::new();
    for (key, state) in &activation.rows {
        let Key::Member(user) = key else { continue };
        if state.value == Value::Leaving {
            events::append(
                tx,
                &room,
                EventKind::Member {
                    user: user.clone(),
                    permissions: None,
                    version: state.version,
                },
            );
            // No later operation reports this tombstone, so the archive would keep the member's
            // data for as long as the room stays active.
            let row = archived_rows::current(tx.replica(), &room, key.clone());
            events::append(tx, &room, EventKind::Rows(row.into_iter().collect()));
        }
        // The background repair indexes the rest of a large room.
        if !state.value.is_tombstone() && changes.len() < passivation::MEMBERS_MAX {
            changes.extend(room_index::index_change(tx.replica(), name, user));
        }
    }
    Ok(Reply::unit(FollowUp::Index(changes)))
}

/// Returns whether a room may have changed since a load of it began.
fn is_overtaken(
    tx: &Transaction<'_>,
    room: &StreamKey,
    ticket: LoadTicket,
    archived: &ArchivedRoom,
) -> bool {
    let Load::Read(current) = begin(tx.ctx, tx.view(), room) else {
        return true;
    };
    // Erasing a user first archives the end of all memberships, and then gives every node a sender
    // tombstone. A load that read the database before the former must not outlast the latter.
    let may_be_erased = |row: &Row| {
        matches!(&row.key, Key::Member(user)
            if tx.ctx.sent.covers_from(user.as_str(), row.state.version))
    };
    (current.epoch, current.generation, current.top)
        != (ticket.epoch, ticket.generation, ticket.top)
        || current.erasures != ticket.erasures && archived.rows.iter().any(may_be_erased)
}

/// Converts what the archive has of a room into the operation at offset `at`.
pub fn rebuild(
    sent: &SenderTombstones,
    unix_ms: Millis,
    room: &StreamKey,
    archived: ArchivedRoom,
    at: Offset,
) -> Activation {
    let checkpoint = checkpoint_of(&archived);
    let ArchivedRoom {
        rows,
        erased_users,
        mut messages,
        is_truncated,
        ..
    } = archived;
    let mut rows: BTreeMap<Key, Row> = rows.into_iter().map(|row| (row.key.clone(), row)).collect();

    // The database may not have this node's latest sender tombstones yet.
    messages.retain(|record| {
        (1..at).contains(&record.position.offset) && !sent.covers(&record.message, record.version)
    });
    messages
        .sort_unstable_by_key(|record| (record.position.offset, std::cmp::Reverse(record.version)));
    messages.dedup_by_key(|record| record.position.offset);
    for record in &mut messages {
        record.reactions = record
            .reactions
            .without(|reaction| sent.covers_from(reaction.user.as_str(), reaction.stamp.version));
    }
    if tally_in(&mut rows).is_none() {
        messages.clear();
    }

    let mut activation = Activation {
        room: room.clone(),
        rows: Vec::new(),
        entries: Vec::new(),
        unix_ms,
        // Without a checkpoint, the offsets of changes are unknown, so no reader can resume.
        low_watermark: at,
        complete_after: at,
        has_dropped: true,
        members_changed: None,
    };
    match checkpoint {
        Some(checkpoint) => restore_checkpoint(
            &mut activation,
            &mut rows,
            &checkpoint,
            &messages,
            is_truncated,
        ),
        None => replay(&mut activation, &mut rows, &messages),
    }

    for (user, erased) in erased_users {
        if let Some(row) = rows.get_mut(&Key::Member(user))
            && !row.state.value.is_tombstone()
            && row.state.version <= erased
        {
            row.state = Versioned::leaving(erased);
            activation.members_changed = None;
        }
    }
    for (key, Row { mut state, .. }) in rows {
        if let Value::Member(member) = &mut state.value {
            member.is_pending = true;
        }
        activation.rows.push((key, state));
    }
    activation
}

fn checkpoint_of(archived: &ArchivedRoom) -> Option<Checkpoint> {
    rpc::decode(archived.checkpoint.as_ref()?).ok()
}

fn tally_in(rows: &mut BTreeMap<Key, Row>) -> Option<&mut Tally> {
    match &mut rows.get_mut(&Key::Tally)?.state.value {
        Value::Tally(tally) => Some(Arc::make_mut(tally)),
        _ => None,
    }
}

fn entry_of(record: &MessageRecord, is_restored: bool) -> Entry {
    let mut entry = Entry::new(
        record.position.offset,
        record.version.unix_ms(),
        record.message.clone(),
        record.version,
        is_restored,
    );
    entry.number = record.count.number;
    entry
}

/// Rebuilds the stream exactly as it was passivated, except for the messages that have since been
/// erased or have expired. Those leave the same traces as a removal from an active room.
fn restore_checkpoint(
    activation: &mut Activation,
    rows: &mut BTreeMap<Key, Row>,
    checkpoint: &Checkpoint,
    messages: &[MessageRecord],
    is_truncated: bool,
) {
    activation.low_watermark = checkpoint.low_watermark;
    activation.complete_after = checkpoint.complete_after;
    activation.has_dropped = checkpoint.has_dropped;
    activation.members_changed = Some(checkpoint.members_changed);

    // A truncated load is contiguous from its second message on. The first may be the one that
    // room lists show, which is loaded however old it is.
    let complete_from = messages
        .get(1)
        .filter(|_| is_truncated)
        .map_or(0, |record| record.position.offset);
    let newest = messages
        .iter()
        .map(|record| record.version)
        .max()
        .unwrap_or_default();
    let mut recount = Recount::default();
    for outline in &checkpoint.messages {
        let Outline { offset, number, .. } = *outline;
        if let Ok(index) = messages.binary_search_by_key(&offset, |record| record.position.offset) {
            activation
                .entries
                .push(outlined_entry(&messages[index], outline));
            continue;
        }
        let changes = [
            outline.edited.map(|edit| edit.0),
            outline.reacted.map(|reaction| reaction.0),
        ];
        activation.low_watermark = changes
            .into_iter()
            .flatten()
            .fold(activation.low_watermark.max(offset), Offset::max);
        activation.complete_after = activation.complete_after.max(offset);
        activation.has_dropped = true;
        if number > 0 {
            recount.dropped.push(Milestone {
                number,
                offset,
                newest,
            });
            recount
                .uncounted
                .extend((offset >= complete_from).then_some(Run {
                    first: number,
                    last: number,
                }));
        }
    }
    if let Some(tally) = tally_in(rows).filter(|_| !recount.dropped.is_empty()) {
        tally.recount(&recount);
    }
}

fn outlined_entry(record: &MessageRecord, outline: &Outline) -> Entry {
    let mut entry = entry_of(record, outline.is_restored);
    entry.number = outline.number;
    let (offset, version) = outline.reacted.unwrap_or_default();
    entry.set_reactions(record.reactions.clone(), offset, version);
    if let Some((offset, version)) = outline.edited {
        let compacted = Compacted {
            offset,
            version,
            except: None,
        };
        entry.set_changes(
            compacted,
            outline
                .ended
                .map(|(offset, version)| Ending { offset, version }),
            [],
        );
    }
    entry
}

/// Rebuilds the stream of a room that was lost while it was active. Its rows may predate some of
/// its messages, whose counts are applied to them again.
fn replay(activation: &mut Activation, rows: &mut BTreeMap<Key, Row>, messages: &[MessageRecord]) {
    for record in messages {
        let mut entry = entry_of(record, false);
        entry.set_reactions(record.reactions.clone(), 0, record.revision);
        if record.revision.0 > 0 {
            // The ending decides who has read the message, so it stands in for the last change.
            let version = record.revision;
            let ended = Some(record.ended)
                .filter(|ended| (entry.offset + 1..activation.low_watermark).contains(ended));
            let compacted = Compacted {
                offset: ended.unwrap_or(0),
                version,
                except: None,
            };
            entry.set_changes(
                compacted,
                ended.map(|offset| Ending { offset, version }),
                [],
            );
        }

        let offset = entry.offset;
        if let Some(tally) = tally_in(rows).filter(|tally| tally.number < entry.number) {
            (tally.number, tally.offset) = (entry.number, offset);
        }
        if let Some(row) = rows
            .get_mut(&Key::Member(record.message.sender()))
            .filter(|row| row.offset < offset)
            && let Value::Member(member) = &mut row.state.value
        {
            member.count_own(offset, record.count);
        }
        activation.entries.push(entry);
    }

    let first = activation.entries.iter().find(|entry| entry.number > 0);
    if let Some((first, tally)) = first.filter(|first| first.number > 1).zip(tally_in(rows)) {
        let dropped = vec![tally::milestone_before(first, first.version)];
        tally.recount(&Recount {
            dropped,
            ..Recount::default()
        });
    }
}
