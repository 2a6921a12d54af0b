//! Fencing (rules 5 and 6 of `docs/internals/replication.md`).
//!
//! An owner numbers the fencing tokens that it issues. Every node tracks the latest epoch and token
//! that it has accepted, and rejects older ones.

use ringpost_map::epoch::EpochId;

use crate::message::{Attempt, FencingToken};
use crate::step::Members;

/// Issues and validates the fencing tokens of one partition.
#[derive(Debug, Default)]
pub(super) struct Fencing {
    /// The map generation that `epoch` belongs to.
    map: u64,
    /// The highest epoch that this node has seen, in the map or in a token.
    epoch: EpochId,
    /// The last token that this node accepted in that epoch.
    last_accepted: Attempt,
    /// The last token that this process issued, in any epoch.
    last_issued: Attempt,
}

impl Fencing {
    /// Records an epoch, and returns whether it is the highest so far or belongs to another map. If
    /// so, all work under earlier tokens must stop.
    pub(super) fn observe_epoch(&mut self, members: &Members<'_>, epoch: EpochId) -> bool {
        let is_new = self.map != members.map || epoch > self.epoch;
        if is_new {
            (self.map, self.epoch, self.last_accepted) = (members.map, epoch, 0);
        }
        is_new
    }

    /// Returns whether this node knows of no higher epoch.
    pub(super) fn is_latest(&self, epoch: EpochId) -> bool {
        epoch >= self.epoch
    }

    /// Accepts a token if it is newer than all earlier ones, and returns whether it did.
    ///
    /// A token proves that the map has started its epoch, so it is valid even if this node has not
    /// seen that record yet. A process accepts no tokens until it has joined, because only then
    /// does its map contain every epoch that the node's previous process knew.
    pub(super) fn accept(&mut self, members: &Members<'_>, token: FencingToken) -> bool {
        if members.me.is_none() || token.map != members.map {
            return false;
        }
        self.observe_epoch(members, token.epoch);
        let is_latest = token.epoch == self.epoch && token.attempt > self.last_accepted;
        if is_latest {
            self.last_accepted = token.attempt;
        }
        is_latest
    }

    /// Returns the attempt that the next issued token will carry.
    pub(super) fn next_attempt(&self) -> Attempt {
        self.last_issued.saturating_add(1)
    }

    /// Issues a new token. This node must own the partition in `epoch`.
    pub(super) fn issue(&mut self, members: &Members<'_>, epoch: EpochId) -> FencingToken {
        self.last_issued = self.next_attempt();
        FencingToken {
            map: members.map,
            epoch,
            attempt: self.last_issued,
        }
    }
}
