//! Fencing: numbers the orders that a node gives as an owner, and remembers the latest order that
//! it has obeyed.

use ringpost_chat::EpochId;

use super::message::{Attempt, Order};
use super::step::Members;

/// Fences owners and their orders, for one partition.
#[derive(Debug, Default)]
pub(super) struct Orders {
    /// The name of the generation of the map to which `epoch` belongs.
    map: u64,
    /// The highest epoch that this node has heard of, from the map or from its owner.
    epoch: EpochId,
    /// The last order of that epoch that this node has obeyed.
    obeyed: Attempt,
    /// The last order that this process has given, in any epoch.
    given: Attempt,
}

impl Orders {
    /// Records an epoch. Returns true if it is newer than all known ones, or from another map. All
    /// work under earlier orders then has to stop.
    pub(super) fn note(&mut self, members: &Members<'_>, epoch: EpochId) -> bool {
        let is_new = self.map != members.map || epoch > self.epoch;
        if is_new {
            (self.map, self.epoch, self.obeyed) = (members.map, epoch, 0);
        }
        is_new
    }

    /// Returns true if this node knows no higher epoch.
    pub(super) fn is_latest(&self, epoch: EpochId) -> bool {
        epoch >= self.epoch
    }

    /// Returns true if this node has to obey an order, and takes note of it.
    ///
    /// An order proves that the map has begun its epoch, so the node obeys it even before it has
    /// seen that record. A process obeys nobody until it has joined, because only then does its map
    /// have all epochs that an earlier process of this node knew.
    pub(super) fn obey(&mut self, members: &Members<'_>, order: Order) -> bool {
        if members.me.is_none() || order.map != members.map {
            return false;
        }
        self.note(members, order.epoch);
        let is_latest = order.epoch == self.epoch && order.attempt > self.obeyed;
        if is_latest {
            self.obeyed = order.attempt;
        }
        is_latest
    }

    /// Returns the number that the next order of this node will have.
    pub(super) fn upcoming(&self) -> Attempt {
        self.given.saturating_add(1)
    }

    /// Returns the next order of this node, which owns the partition in this epoch.
    pub(super) fn next(&mut self, members: &Members<'_>, epoch: EpochId) -> Order {
        self.given = self.upcoming();
        Order {
            map: members.map,
            epoch,
            attempt: self.given,
        }
    }
}
