//! How far the [import](super::import) of a room has come.

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;
use serde::{Deserialize, Serialize};

use crate::model::{ArchivedRoom, MembershipRecord, Scope, Table, Version, table};
use crate::state::Replica;

/// The [`Stub::top`](crate::Stub::top) of a room that an import may be writing to the database. It
/// is the highest valid offset, so no reader takes itself to be up to date.
pub(super) const RESERVED: Offset = (1 << 53) - 1;

/// A row of every imported room. Its version is higher than that of anything imported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// A hash chain over the room's message lines so far, which is 0 before the first one.
    pub digest: u64,
    /// Whether the room's last line has been imported. The archive's queries look for this name.
    pub is_complete: bool,
    /// The version of the last import before someone added a member in another way, if a later
    /// import has followed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined_after: Option<Version>,
}

/// Returns whether a membership of this version began after an import, and not through one.
pub(super) fn has_joined(member: &MembershipRecord, version: Version, imported: Version) -> bool {
    imported < member.since && member.since <= version
}

impl Table for Progress {
    const NAME: &'static str = "import";
    const SCOPE: Scope = Scope::Room;
    const ROWS_MAX: usize = 1;
    const VALUE_BYTES_MAX: usize = 64;
    type Key = ();
    type Value = Self;
}

impl Progress {
    /// Returns a room's progress and its version, unless it was never imported or has been erased.
    pub fn of(room: &ArchivedRoom) -> Option<(Self, Version)> {
        let key = table::key_of::<Self>(&());
        let state = &room.rows.iter().find(|row| row.key == key)?.state;
        Some((table::decode::<Self>(&state.value)?, state.version))
    }

    /// Returns the version of an active room's last import, if it has had one.
    pub fn version(replica: &Replica, room: &StreamKey) -> Option<Version> {
        let state = replica.rows().get(room, &table::key_of::<Self>(&()))?;
        (!state.value.is_tombstone()).then_some(state.version)
    }
}

impl ArchivedRoom {
    /// Returns whether an import has yet to write the room's last line.
    pub fn is_importing(&self) -> bool {
        Progress::of(self).is_some_and(|(progress, _)| !progress.is_complete)
    }
}
