//! Fencing (rules 5 and 6 of `docs/concepts/replication.md`).
//!
//! An owner numbers the commands that it issues. Every node tracks the latest epoch and command
//! that it has accepted, and rejects older ones.

use ringpost_chat::EpochId;

use super::message::{Attempt, Command};
use super::step::Members;

/// Fences owners and their commands, for one partition.
#[derive(Debug, Default)]
pub(super) struct Fencing {
    /// The name of the generation of the map to which `epoch` belongs.
    map: u64,
    /// The highest epoch that this node has heard of, from the map or from its owner.
    epoch: EpochId,
    /// The last command of that epoch that this node has accepted.
    last_accepted: Attempt,
    /// The last command that this process has issued, in any epoch.
    last_issued: Attempt,
}

impl Fencing {
    /// Records an epoch. Returns true if it is newer than all known ones, or from another map. All
    /// work under earlier commands then has to stop.
    pub(super) fn observe_epoch(&mut self, members: &Members<'_>, epoch: EpochId) -> bool {
        let is_new = self.map != members.map || epoch > self.epoch;
        if is_new {
            (self.map, self.epoch, self.last_accepted) = (members.map, epoch, 0);
        }
        is_new
    }

    /// Returns true if this node knows no higher epoch.
    pub(super) fn is_latest(&self, epoch: EpochId) -> bool {
        epoch >= self.epoch
    }

    /// Returns true if this node has to accept a command, and takes note of it.
    ///
    /// A command proves that the map has begun its epoch, so the node accepts it even before it has
    /// seen that record. A process accepts no commands until it has joined, because only then does
    /// its map have all epochs that an earlier process of this node knew.
    pub(super) fn accept(&mut self, members: &Members<'_>, command: Command) -> bool {
        if members.me.is_none() || command.map != members.map {
            return false;
        }
        self.observe_epoch(members, command.epoch);
        let is_latest = command.epoch == self.epoch && command.attempt > self.last_accepted;
        if is_latest {
            self.last_accepted = command.attempt;
        }
        is_latest
    }

    /// Returns the number that the next command of this node will have.
    pub(super) fn next_attempt(&self) -> Attempt {
        self.last_issued.saturating_add(1)
    }

    /// Returns the next command of this node, which owns the partition in this epoch.
    pub(super) fn issue(&mut self, members: &Members<'_>, epoch: EpochId) -> Command {
        self.last_issued = self.next_attempt();
        Command {
            map: members.map,
            epoch,
            attempt: self.last_issued,
        }
    }
}
