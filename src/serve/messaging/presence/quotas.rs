//! Limits how many joins and leaves a room's owner announces per tick, and tracks which nodes have
//! missed some.
//!
//! Announcing a change costs one *offer* (an attempt to queue an event) per client watcher, that
//! is, per session that is notified of joins and leaves. Once a room has spent its offers for the
//! tick, further changes are skipped. The affected nodes later receive a *gap* notice instead.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::{Map, Set};
use ringpost_common::id::RoomName;

/// Maximum of changes times client watchers per room and tick. Queueing this many events takes a
/// few milliseconds.
const OFFERS_MAX: usize = 64 * 1024;
/// Minimum cost of a change, in client watchers. It accounts for encoding the change and sending it
/// to their nodes.
const OFFERS_MIN: usize = 16;
/// Minimum interval between gap notices. Each one makes the client watchers resubscribe and fetch
/// the client list.
const GAP_INTERVAL: Duration = Duration::from_secs(1);

/// Announcement quotas for one shard's rooms.
#[derive(Debug, Default)]
pub struct Quotas {
    spent: Map<RoomName, usize>,
    /// Nodes whose client watchers have missed changes in a room, and have not been notified yet.
    gaps: Set<(RoomName, NodeId)>,
    gaps_due_at: Duration,
}

impl Quotas {
    /// Returns whether a room may announce `changes` changes to `watchers` client watchers, and if
    /// so deducts them from its quota. The first announcement in a tick is always allowed.
    pub fn spend(&mut self, room: &RoomName, changes: usize, watchers: usize) -> bool {
        let spent = self.spent.entry(room.clone()).or_default();
        let is_allowed = *spent < OFFERS_MAX;
        if is_allowed {
            *spent += changes * watchers.max(OFFERS_MIN);
        }
        is_allowed
    }

    /// Records that a room's client watchers on `node` have missed changes.
    pub fn add_gap(&mut self, room: &RoomName, node: &NodeId) {
        self.gaps.insert((room.clone(), node.clone()));
    }

    /// Resets all quotas. Returns the gaps to report now.
    pub fn tick(&mut self, now: Duration) -> Set<(RoomName, NodeId)> {
        self.spent = Map::default();
        if self.gaps.is_empty() || now < self.gaps_due_at {
            return Set::default();
        }
        self.gaps_due_at = now + GAP_INTERVAL;
        std::mem::take(&mut self.gaps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_changes_per_room_and_tick() {
        let mut quotas = Quotas::default();
        let passed = |quotas: &mut Quotas, room, watchers| {
            let room = RoomName::new(room).unwrap();
            (0..33_000)
                .filter(|_| quotas.spend(&room, 1, watchers))
                .count()
        };
        assert_eq!(passed(&mut quotas, "a", 1024), 64);
        assert_eq!(passed(&mut quotas, "b", 1), 4096);
        quotas.tick(Duration::ZERO);
        assert_eq!(passed(&mut quotas, "a", 100_000), 1);
    }

    #[test]
    fn gaps_are_reported_once_and_throttled() {
        let mut quotas = Quotas::default();
        let room = RoomName::new("a").unwrap();
        let node = NodeId::new("n1").unwrap();
        let reported = [0, 1, 2].map(|halves| {
            quotas.add_gap(&room, &node);
            quotas.tick(GAP_INTERVAL * halves / 2).len()
        });
        assert_eq!(reported, [1, 0, 1]);
        assert!(quotas.tick(9 * GAP_INTERVAL).is_empty());
    }
}
