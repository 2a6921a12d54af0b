//! Bounds the joins and leaves that the owner of a room announces in one tick, and remembers who has missed some.

use std::time::Duration;

use ringpost_base::id::{NodeId, RoomName};
use ringpost_base::util::map::{Map, Set};

/// Maximum number of changes times followers for one room in one tick. Queueing so many takes a few milliseconds.
const OFFERS_MAX: usize = 64 * 1024;
/// A change costs at least as much as this number of followers, because it is also encoded and sent to their nodes.
const OFFERS_MIN: usize = 16;
/// Time between two reports of gaps. Each makes the followers subscribe again and ask for the clients.
const GAP_INTERVAL: Duration = Duration::from_secs(1);

/// What the rooms of one shard have announced in this tick, and what they have dropped.
#[derive(Debug, Default)]
pub struct Quotas {
    spent: Map<RoomName, usize>,
    /// The nodes whose followers have missed changes of a room, and do not know yet.
    gaps: Set<(RoomName, NodeId)>,
    gaps_due_at: Duration,
}

impl Quotas {
    /// Returns whether a room may announce so many changes to so many followers, and counts them if so. The first ones of a
    /// tick always pass.
    pub fn spend(&mut self, room: &RoomName, changes: usize, followers: usize) -> bool {
        let spent = self.spent.entry(room.clone()).or_default();
        let is_allowed = *spent < OFFERS_MAX;
        if is_allowed {
            *spent += changes * followers.max(OFFERS_MIN);
        }
        is_allowed
    }

    /// Records that the followers on a node have missed changes.
    pub fn add_gap(&mut self, room: &RoomName, node: &NodeId) {
        self.gaps.insert((room.clone(), node.clone()));
    }

    /// Renews all quotas. Returns the gaps that are to be reported now.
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
    fn each_room_announces_a_bounded_number_of_changes_in_a_tick() {
        let mut quotas = Quotas::default();
        let passed = |quotas: &mut Quotas, room, followers| {
            let room = RoomName::new(room).unwrap();
            (0..33_000)
                .filter(|_| quotas.spend(&room, 1, followers))
                .count()
        };
        assert_eq!(passed(&mut quotas, "a", 1024), 64);
        assert_eq!(passed(&mut quotas, "b", 1), 4096);
        quotas.tick(Duration::ZERO);
        assert_eq!(passed(&mut quotas, "a", 100_000), 1);
    }

    #[test]
    fn gaps_are_reported_once_and_with_pauses() {
        let mut quotas = Quotas::default();
        let (room, node) = (RoomName::new("a").unwrap(), NodeId::new("n1").unwrap());
        let reported = [0, 1, 2].map(|halves| {
            quotas.add_gap(&room, &node);
            quotas.tick(GAP_INTERVAL * halves / 2).len()
        });
        assert_eq!(reported, [1, 0, 1]);
        assert!(quotas.tick(9 * GAP_INTERVAL).is_empty());
    }
}
