//! Saves the streams that the archive has, without activating them.
//!
//! A backup first waits until the archive has every event from before its start. It then visits the
//! archive's streams by name, and each one's owner reads it in [`Section`]s. Messages come from the
//! database. A conversation's rows come from the owner's replica, or from a [temporary one](unpack)
//! if the room is passive. Either is at least as new as the start of the backup, so it does not
//! matter when a room is passivated or activated.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_replication::{EpochId, Offset};

use super::saved::{
    Bookmark, Content, Cursor, Part, SAVED_BYTES, SavedMessage, SavedRow, SavedStream, Section,
};
use super::{members, receipts};
use crate::context::Context;
use crate::features::{activation, feed};
use crate::model::{
    ArchivedRoom, Budget, Consumer, Key, MessageRecord, Operation, Row, Value, Version, Versioned,
};
use crate::state::Replica;
use crate::transaction::View;

/// Maximum number of tombstones per portion.
const PORTION_TOMBSTONES: usize = 256;
/// Maximum number of [unresolved](ArchivedPart::unresolved) offsets per part. Each takes two index
/// scans, and all must finish within the timeout of one read.
const UNRESOLVED_MAX: usize = 64;

/// Returns the response to [`Bookmark::Backlog`], which has no `next` once the wait is over.
///
/// # Errors
///
/// Returns [`Outcome::Busy`] until the partition is in sync with the archive.
pub(crate) fn await_backlog(
    view: View<'_>,
    cursor: &Cursor,
    through: Offset,
) -> Result<Part, Outcome> {
    if !view.is_synced() || view.is_archive_behind() {
        return Err(Outcome::Busy);
    }
    let through = if through > 0 { through } else { view.committed };
    let mut lanes = view.replica.feed().lanes(Consumer::Archive);
    let is_waiting = lanes.any(|(_, lane)| lane.range(..=through).next().is_some());
    let place = Bookmark::Backlog(through);
    Ok(Part {
        next: is_waiting.then_some(Cursor { place, ..*cursor }),
        ..Part::default()
    })
}

/// Returns a temporary replica that has only a passive room, in the state that an activation would
/// give it. `end` is the end of the partition's log.
pub fn unpack(ctx: &Context<'_>, room: &StreamKey, archived: ArchivedRoom, end: Offset) -> Replica {
    let mut replica = Replica::new(&Arc::new(Budget::new(ctx.config.node_bytes_max, 100)));
    replica.open(EpochId::numbered(1), false);
    let at = replica.apply(ctx.now_ms(), &Operation::SkipTo(end)) + 1;
    let activation = activation::rebuild(ctx.sent, ctx.unix_ms(), room, archived, at);
    replica.apply(ctx.now_ms(), &Operation::Activate(Arc::new(activation)));
    replica
}

/// A part of one archived stream that is being assembled.
#[derive(Debug)]
pub struct ArchivedPart {
    stream: StreamKey,
    content: Content,
    /// The section to read next, or `None` at the end of the stream.
    section: Option<Section>,
    streams: Vec<SavedStream>,
    /// Whether the part ends in the middle of a section.
    is_full: bool,
    /// For each offset at which receipts end, the indexes in `streams` of the memberships whose
    /// last marked message may be in the archive only.
    unresolved: BTreeMap<Offset, Vec<usize>>,
}

impl ArchivedPart {
    pub fn new(stream: StreamKey, content: Content, section: Section) -> Self {
        Self {
            stream,
            content,
            section: Some(section),
            streams: Vec::new(),
            is_full: false,
            unresolved: BTreeMap::new(),
        }
    }

    /// Returns the section that the caller must add, or `None` if the part is finished.
    pub fn wanted(&self) -> Option<Section> {
        self.section.clone().filter(|_| !self.is_full)
    }

    /// Returns the offsets that the caller must [resolve](Self::resolve) before it finishes the part.
    pub fn unresolved(&self) -> impl Iterator<Item = Offset> {
        self.unresolved.keys().copied()
    }

    /// Adds the receipts that end at `marked`, given the archive's last few messages up to that
    /// offset, newest first.
    pub fn resolve(&mut self, marked: Offset, earlier: &[MessageRecord]) {
        for index in self.unresolved.remove(&marked).unwrap_or_default() {
            receipts::resolve(&mut self.streams[index].rows[0], marked, earlier);
        }
    }

    pub fn finish(self, cursor: &Cursor) -> Part {
        let next = self.section.map(|section| Cursor {
            place: Bookmark::Archived(self.stream, section),
            ..*cursor
        });
        Part {
            streams: self.streams,
            next,
            may_lack: false,
        }
    }

    /// Continues with the `rest` of the current section in the next part, or else with the next
    /// section in this one.
    fn advance(&mut self, rest: Option<Section>) {
        self.is_full = rest.is_some();
        let next = self.section.as_ref().and_then(|now| now.next(self.content));
        self.section = rest.or(next);
    }

    /// Adds a page of the archive's messages, oldest first.
    pub fn add_messages(
        &mut self,
        replica: &Replica,
        committed: Offset,
        records: &[MessageRecord],
        may_have_more: bool,
    ) {
        let key = &self.stream;
        let saved = |record: &MessageRecord| {
            // The archive receives appends and reactions with a delay.
            let entry = replica.stream(key);
            let entry = entry.and_then(|stream| stream.entry(record.position.offset));
            let entry = entry.filter(|entry| entry.version == record.version);
            SavedMessage {
                message: entry.map_or(record.message.clone(), |entry| entry.as_of(committed)),
                reactions: entry.map_or(record.reactions.clone(), |entry| {
                    entry.reactions_as_of(committed)
                }),
                version: record.version,
                accepted_ms: record.version.unix_ms(),
                is_acked: false,
                number: record.count.number,
            }
        };
        let first = first_counted(replica, key);
        // A room that was rebuilt after a loss does not know the offsets of its earlier messages.
        let created = replica.rows().get(key, &Key::Tally).map(|it| it.version);
        let is_counted = |record: &MessageRecord| {
            record.position.offset >= first || created.is_some_and(|at| record.version > at)
        };
        for run in records.chunk_by(|one, next| is_counted(one) == is_counted(next)) {
            let tally = members::opening_tally(replica, key).filter(|_| is_counted(&run[0]));
            self.streams.push(SavedStream {
                stream: key.clone(),
                messages: run.iter().map(saved).collect(),
                is_archived: tally.is_none(),
                rows: Vec::from_iter(tally.map(|state| SavedRow::new(Key::Tally, state))),
            });
        }
        let last = records.last().filter(|_| may_have_more);
        self.advance(last.map(|record| Section::Messages(record.sort_key())));
    }

    /// Adds a conversation's rows after the key `after`. Those of other streams are saved with the
    /// rest of the memory.
    pub fn add_rows(&mut self, replica: &Replica, committed: Offset, mut after: Option<Key>) {
        let room = self.stream.clone();
        if !replica.rows().is_conversation(&room) {
            return self.advance(None);
        }
        let has_all_tombstones = feed::last_unarchived_removal(replica, &room).is_none();
        let mut bytes = 0;
        for (key, state, offset) in replica.rows().of(&room, after.as_ref()) {
            let is_saved_later = has_all_tombstones
                && state.value == Value::Removed
                && !matches!(key, Key::Message(_));
            let row = Row {
                stream: room.clone(),
                key: key.clone(),
                state: state.clone(),
                offset,
            };
            let is_full = bytes >= SAVED_BYTES || self.unresolved.len() >= UNRESOLVED_MAX;
            if is_full || members::must_wait_for(replica, &row, committed) {
                return self.advance(Some(Section::Rows(after)));
            }
            after = Some(key.clone());
            if !is_saved_later && let Some((saved, unresolved)) = members::saved(replica, &row) {
                if let Some(marked) = unresolved {
                    let waiting = self.unresolved.entry(marked).or_default();
                    waiting.push(self.streams.len());
                }
                bytes += saved.size();
                self.streams.push(saved);
            }
        }
        self.advance(None);
    }

    /// Adds a page of the archive's tombstones. More may follow if it has `limit` members.
    pub fn add_tombstones(&mut self, tombstones: &[(Key, Version)], limit: usize) {
        let row = |(key, version): &(Key, Version)| {
            SavedRow::new(key.clone(), Versioned::removed(*version))
        };
        for tombstones in tombstones.chunks(PORTION_TOMBSTONES) {
            self.streams.push(SavedStream {
                stream: self.stream.clone(),
                messages: Vec::new(),
                rows: tombstones.iter().map(row).collect(),
                is_archived: true,
            });
        }
        let mut members = tombstones.iter().filter_map(|(key, _)| match key {
            Key::Member(user) => Some(user),
            _ => None,
        });
        let last = members.nth(limit - 1);
        self.advance(last.map(|user| Section::Tombstones(Some(user.clone()))));
    }
}

/// Returns the offset from which a room's tally has numbered its messages. A plain room's numbers
/// restart whenever it is empty, so restoring earlier ones would corrupt the unread counts.
fn first_counted(replica: &Replica, room: &StreamKey) -> Offset {
    let Some(tally) = replica.rows().tally(room) else {
        return Offset::MAX;
    };
    let dropped = tally.trail.first().map(|point| point.offset);
    let stored = replica.streams().messages(room).next();
    let offsets = dropped.into_iter().chain(stored.map(|entry| entry.offset));
    offsets.min().unwrap_or(Offset::MAX)
}
