//! The order in which the rooms of one session catch up.

use std::time::Duration;

use crate::id::RoomName;
use crate::util::map::Set;

/// The rooms of one session that wait for their next page.
#[derive(Debug, Default)]
pub struct RoomTurns {
    /// The next one first. Only rooms that the session is in.
    pub rooms: Set<RoomName>,
    /// When the user's debt, as the waiting replay has found it, is paid.
    replay_at: Option<Duration>,
}

impl RoomTurns {
    /// Takes a room out of the order.
    pub fn remove(&mut self, room: &RoomName) {
        self.rooms.shift_remove(room);
    }

    /// Returns whether a replay may go on. It waits only for the debt that it has found, so that other sessions of the
    /// user cannot hold it up for ever.
    pub fn may_replay(&mut self, debt: Duration, now: Duration) -> bool {
        let may = debt.is_zero() || *self.replay_at.get_or_insert(now + debt) <= now;
        if may {
            self.replay_at = None;
        }
        may
    }
}
