//! The state that an owner keeps for a partition in addition to its replica.

use std::collections::{BTreeSet, VecDeque};

use ringpost_common::id::StreamKey;
use ringpost_replication::Millis;
use ringpost_replication::Offset;

use crate::model::Version;
use crate::transaction::member_log::MemberLog;
use crate::transaction::reservations::Reservations;
use crate::transaction::room_use::RoomUse;
use crate::transaction::undo::UndoLog;
use crate::transaction::verified::Verified;

/// A request to compact the message at `target` once the operation at `offset` has committed.
#[derive(Debug)]
pub(crate) struct UrgentCompaction {
    pub offset: Offset,
    pub target: Offset,
    pub stream: StreamKey,
}

/// The unreplicated state of a served partition. A new owner starts from scratch.
#[derive(Debug)]
pub(crate) struct OwnerState {
    pub undo: UndoLog,
    pub member_log: MemberLog,
    pub reservations: Reservations,
    /// In offset order. Each entry is an uncompacted change, and those are bounded per stream.
    pub urgent: VecDeque<UrgentCompaction>,
    /// The partition's readers have yet to be told to subscribe again.
    pub is_new: bool,
    /// The rooms whose activation may be uncommitted, with its offset and the replica's clock.
    pub activating: Vec<(Offset, StreamKey, Version)>,
    /// The archive has lost some of this partition's transactions, so it must not be written to.
    pub is_archive_behind: bool,
    /// When read positions were last reported to the archive, and up to which offset.
    pub reads_reported: Option<(Millis, Offset)>,
    /// The rooms in which a member has read since then.
    pub read_rooms: BTreeSet<StreamKey>,
    /// The offset of the last [flush](crate::features::archive_flush::flush).
    pub flushed: Offset,
    pub room_use: RoomUse,
    pub verified: Verified,
    /// A room has been marked as wanted since the last sweep.
    pub wants_sweep: bool,
    /// When this partition's users may next ask for rooms to be passivated.
    pub shed_after_ms: Millis,
}

impl OwnerState {
    /// Starts after the operation at `end`, which has committed.
    pub fn new(end: Offset) -> Self {
        Self {
            undo: UndoLog::default(),
            member_log: MemberLog::new(end),
            reservations: Reservations::default(),
            urgent: VecDeque::new(),
            is_new: true,
            activating: Vec::new(),
            is_archive_behind: false,
            reads_reported: None,
            read_rooms: BTreeSet::new(),
            flushed: 0,
            room_use: RoomUse::new(),
            verified: Verified::new(end),
            wants_sweep: false,
            shed_after_ms: 0,
        }
    }
}
