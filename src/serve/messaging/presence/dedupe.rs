//! Detects joins and leaves that were announced by two different owners.
//!
//! During a handoff, both nodes may briefly consider themselves the room's owner, and a session can
//! be reported to both before the first has responded.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::Map;
use ringpost_common::id::{RoomName, SessionId};

/// A change is remembered for between one and two periods. This is an estimate, chosen to be much
/// longer than a handoff.
const PERIOD: Duration = Duration::from_secs(2);
/// A period ends early after this many changes, in which case a duplicate may go undetected.
const CHANGES_MAX: usize = 4096;

/// The latest change per client that one shard has recently forwarded to client watchers.
#[derive(Debug, Default)]
pub struct Deduplicator {
    newer: Map<(RoomName, SessionId), LastChange>,
    older: Map<(RoomName, SessionId), LastChange>,
    period_ends_at: Duration,
}

#[derive(Debug)]
struct LastChange {
    owner: NodeId,
    joined: bool,
}

impl Deduplicator {
    /// Records a change announced by `owner`. Returns whether another owner recently announced the
    /// same change.
    pub fn is_duplicate(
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
        self.newer.insert(client, LastChange { owner, joined });
        false
    }

    /// Evicts old changes.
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

    fn is_duplicate(dedupe: &mut Deduplicator, owner: &str, session: u64, joined: bool) -> bool {
        let owner = NodeId::new(owner).unwrap();
        let room = RoomName::new("a").unwrap();
        dedupe.is_duplicate(&owner, &room, SessionId(session), joined)
    }

    #[test]
    fn only_same_recent_change_from_another_owner_is_duplicate() {
        let dedupe = &mut Deduplicator::default();
        assert!(!is_duplicate(dedupe, "n1", 1, true) && is_duplicate(dedupe, "n2", 1, true));
        assert!(!is_duplicate(dedupe, "n2", 2, true) && !is_duplicate(dedupe, "n2", 1, false));
        dedupe.expire(Duration::ZERO);
        assert!(is_duplicate(dedupe, "n1", 1, false));
        dedupe.expire(PERIOD);
        assert!(!is_duplicate(dedupe, "n1", 1, false));
    }

    #[test]
    fn remembered_changes_are_bounded() {
        let dedupe = &mut Deduplicator::default();
        for session in 0..3 * CHANGES_MAX as u64 {
            is_duplicate(dedupe, "n1", session, true);
        }
        assert_eq!(dedupe.newer.len() + dedupe.older.len(), 2 * CHANGES_MAX);
    }
}
