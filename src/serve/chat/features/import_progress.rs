//! How far the [import](super::import) of a room has come.

use ringpost_replication::Offset;
use serde::{Deserialize, Serialize};

use crate::model::{ArchivedRoom, Key, Scope, Table, Value, Version, table};

/// The [`Stub::top`](crate::Stub::top) of a room that an import may be writing to the database. It
/// is the highest valid offset, so no reader takes itself to be up to date.
pub(super) const RESERVED: Offset = (1 << 53) - 1;

/// A row of every imported room. Its version is higher than that of anything imported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// A hash chain over the room's message lines so far, which is 0 before the first one.
    pub digest: u64,
    /// Whether the room's last line has been imported.
    pub is_complete: bool,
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
}

impl ArchivedRoom {
    /// Returns whether an import has yet to write the room's last line.
    pub fn is_importing(&self) -> bool {
        Progress::of(self).is_some_and(|(progress, _)| !progress.is_complete)
    }
}

/// Marks a row as complete if it is a [`Progress`]. The operator has accepted the loss of
/// the remaining lines, or the room would not be activated.
pub(super) fn complete(key: &Key, value: &mut Value) {
    if *key == table::key_of::<Progress>(&())
        && let Some(mut progress) = table::decode::<Progress>(value)
    {
        progress.is_complete = true;
        *value = table::encode::<Progress>(progress);
    }
}
