//! Recognises joins and leaves that two owners of a room have announced. While a room changes hands, both may for a
//! moment take themselves for the owner, and a node may report a session to both before the first one has answered.

use std::time::Duration;

use ringpost_base::id::{NodeId, RoomName, SessionId};
use ringpost_base::util::map::Map;

/// A change is remembered for this long, and at most for twice as long. A guess: far more than a handover takes.
const PERIOD: Duration = Duration::from_secs(2);
/// A period ends early with so many changes. Then a repeat may go unnoticed.
const CHANGES_MAX: usize = 4096;

/// The last change of each client that this node has recently passed on to followers, for one shard.
#[derive(Debug, Default)]
pub struct Repeats {
    newer: Map<(RoomName, SessionId), Heard>,
    older: Map<(RoomName, SessionId), Heard>,
    period_ends_at: Duration,
}

#[derive(Debug)]
struct Heard {
    owner: NodeId,
    joined: bool,
}

impl Repeats {
    /// Records a change that `owner` has announced. Returns whether another owner has just announced the same.
    pub fn is_repeat(
        &mut self,
        owner: &NodeId,
        room: &RoomName,
        session: SessionId,
        joined: bool,
    ) -> bool {
        let client = (room.clone(), session);
        let last = self.newer.get(&client).or_else(|| self.older.get(&client));
        if last.is_some_and(|last| last.joined == joined && last.owner != *owner) {
            return true;
        }
        if self.newer.len() >= CHANGES_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        let owner = owner.clone();
        self.newer.insert(client, Heard { owner, joined });
        false
    }

    /// Forgets old changes.
    pub fn expire(&mut self, now: Duration) {
        if now >= self.period_ends_at {
            self.older = std::mem::take(&mut self.newer);
            self.period_ends_at = now + PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_repeat(repeats: &mut Repeats, owner: &str, session: u64, joined: bool) -> bool {
        let (owner, room) = (NodeId::new(owner).unwrap(), RoomName::new("a").unwrap());
        repeats.is_repeat(&owner, &room, SessionId(session), joined)
    }

    #[test]
    fn only_the_same_recent_change_from_another_owner_is_a_repeat() {
        let repeats = &mut Repeats::default();
        assert!(!is_repeat(repeats, "n1", 1, true) && is_repeat(repeats, "n2", 1, true));
        assert!(!is_repeat(repeats, "n2", 2, true) && !is_repeat(repeats, "n2", 1, false));
        repeats.expire(Duration::ZERO);
        assert!(is_repeat(repeats, "n1", 1, false));
        repeats.expire(PERIOD);
        assert!(!is_repeat(repeats, "n1", 1, false));
    }

    #[test]
    fn the_remembered_changes_are_bounded() {
        let repeats = &mut Repeats::default();
        for session in 0..3 * CHANGES_MAX as u64 {
            is_repeat(repeats, "n1", session, true);
        }
        assert_eq!(repeats.newer.len() + repeats.older.len(), 2 * CHANGES_MAX);
    }
}
