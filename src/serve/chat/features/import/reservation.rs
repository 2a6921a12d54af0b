//! The replicated part of an import.
//!
//! A reservation is a stub whose `top` is [`RESERVED`]. The database may change under such a room
//! at any time, even after a failover, so only two things end it: a later write of an import, and a
//! sync. Both fence the earlier write.

use std::ops::RangeInclusive;

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_replication::{EpochId, Offset};

use crate::features::import_progress::RESERVED;
use crate::features::{archived_rows, reactions, upkeep};
use crate::model::{Consumer, Key, Operation, Row, Stream};
use crate::state::STUB_BYTES;
use crate::transaction::{Event, Transaction, View};

/// A period in which a partition has one owner, and no sync replaces its stubs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Term {
    pub(super) epoch: EpochId,
    generation: u64,
}

impl Term {
    /// Returns `None` if the partition cannot use the archive now.
    pub fn of(view: View<'_>) -> Option<Self> {
        (view.is_synced() && !view.is_archive_behind()).then(|| Self {
            epoch: view.epoch(),
            generation: view.replica.sync_state().sequence.generation,
        })
    }
}

/// What a partition had of a room before the database was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    pub term: Term,
    stub: Option<Offset>,
    last_change: Offset,
    /// Whether the database may lack some of the room's changes.
    is_changing: bool,
    /// Whether the room is passive, or has anything in memory but the removals of users.
    pub(super) has_content: bool,
    /// The memberships of an active room, whose read positions may be ahead of the database's.
    pub(super) members: Vec<Row>,
}

impl Ticket {
    /// Returns `None` if the partition cannot use the archive now.
    pub fn new(view: View<'_>, room: &StreamKey) -> Option<Self> {
        let replica = view.replica;
        let mut members = archived_rows::all(replica, room);
        let stub = replica.stubs().top(room);
        let is_removal =
            |row: &Row| matches!(row.key, Key::Member(_)) && row.state.value.is_tombstone();
        let has_content = stub.is_some_and(|top| top != RESERVED)
            || replica.streams().messages(room).next().is_some()
            || !members.iter().all(is_removal);
        members.retain(|row| matches!(row.key, Key::Member(_)));
        Some(Self {
            term: Term::of(view)?,
            stub,
            has_content,
            last_change: replica.last_change(room),
            is_changing: replica.feed().lane(Consumer::Archive, room).is_some()
                || replica.rows().is_repairing(room)
                || replica.stream(room).is_some_and(Stream::is_changing),
            members,
        })
    }

    /// Returns whether the partition has anything of the room.
    pub fn exists(&self) -> bool {
        self.stub.is_some() || self.last_change > 0 || self.is_changing
    }

    /// Returns whether an earlier attempt has failed, and may yet write to the room.
    pub fn is_reserved(&self) -> bool {
        self.stub == Some(RESERVED)
    }
}

/// The exclusive right to write a room to the database.
#[derive(Debug)]
pub struct Reservation {
    room: RoomName,
    pub term: Term,
    /// No operation of the partition has one of these.
    pub offsets: RangeInclusive<Offset>,
    /// The users whose indexes list the room, because it was active.
    indexed: Vec<UserId>,
}

impl Reservation {
    /// Reserves a room and `count` offsets, and unloads the room if it is active. Nothing may be
    /// written to the database until this has committed.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`] if the room may have changed since its ticket, and an error from
    /// the budget.
    pub fn new(
        tx: &mut Transaction<'_>,
        name: &RoomName,
        ticket: &Ticket,
        count: u64,
    ) -> Result<Self, Outcome> {
        let room = StreamKey::Room(name.clone());
        let is_unchanged =
            !ticket.is_changing && Ticket::new(tx.view(), &room).as_ref() == Some(ticket);
        if !is_unchanged || !tx.view().status.may_advance_horizon {
            // Reactions to a popular message would wait for longer than the import retries.
            reactions::compact_soon(tx, &room);
            upkeep::compact_urgent(tx);
            return Err(Outcome::Busy);
        }
        tx.replica().budget().check_backend_fits(STUB_BYTES)?;

        // The offsets lie between those of the two operations.
        let first = tx.replica().end() + 2;
        let skip = Operation::SkipTo(first + count);
        tx.append_all([
            Operation::Passivate {
                room,
                top: RESERVED,
            },
            skip,
        ]);
        // After a crash, the room must not return in its old state and be written over the new one.
        tx.require_sync();
        let indexed = ticket.members.iter().filter_map(|row| match &row.key {
            Key::Member(user) if !row.state.value.is_tombstone() => Some(user.clone()),
            _ => None,
        });
        Ok(Self {
            room: name.clone(),
            term: ticket.term,
            offsets: first..=first + count - 1,
            indexed: indexed.collect(),
        })
    }

    /// Makes the room passive. The partition must have recorded the sequence of the write.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`] if the term has ended.
    pub fn release(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        if Term::of(tx.view()) != Some(self.term) {
            return Err(Outcome::Busy);
        }
        let (room, top) = (StreamKey::Room(self.room.clone()), *self.offsets.end());
        tx.append(&Operation::Passivate { room, top });
        if !self.indexed.is_empty() {
            // The room left memory with its reservation, which has committed.
            let sequence = tx.replica().sync_state().sequence;
            tx.emit(Event::Passivated(self.room, self.indexed, top, sequence));
        }
        Ok(())
    }
}
